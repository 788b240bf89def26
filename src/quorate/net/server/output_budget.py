"""What one listener holds for clients that do not read their answers, or do not end their requests, all together.

Each may leave some megabytes.  Thousands that do so would fill the machine, so there is a limit for all of them.
"""

from __future__ import annotations

from typing import Final, Protocol

MAX_UNSENT_BYTES: Final = 256 << 20


class Reader(Protocol):
    """A connection that has answers to read."""

    def fall_behind(self) -> None:
        """It has not read for longer than others that hold as much, and too much waits: close it."""
        ...


class Unsent:
    """Bytes by connection."""

    def __init__(self) -> None:
        self.most_bytes = MAX_UNSENT_BYTES
        self._total_bytes = 0
        self._bytes_of: dict[Reader, int] = {}
        """Who has not read for the longest time stands first."""

    def note(self, reader: Reader, unsent_bytes: int) -> None:
        """So much waits for this one now."""
        before_bytes = self._bytes_of.get(reader, 0)
        if unsent_bytes < before_bytes:
            del self._bytes_of[reader]
        if unsent_bytes:
            self._bytes_of[reader] = unsent_bytes
        self._total_bytes += unsent_bytes - before_bytes
        while self._total_bytes > self.most_bytes:
            slowest = self._find_slowest()
            self.note(slowest, 0)
            slowest.fall_behind()

    def _find_slowest(self) -> Reader:
        """Of those that hold half of their share or more: to close the others would win little."""
        share_bytes = self._total_bytes // len(self._bytes_of)
        for reader, held_bytes in self._bytes_of.items():
            if 2 * held_bytes >= share_bytes:
                return reader
        raise AssertionError("nobody holds as much as the average")
