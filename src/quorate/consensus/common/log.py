"""The in-memory suffix of a replicated log without gaps, used by Raft and ZAB.

Terms never decrease along the log, so conflict hints can be found by binary search.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Protocol

from quorate.consensus.api.records import Entry


def _entry_term(entry: Entry) -> int:
    return entry.term


class MemoryLog(Protocol):
    """The interface of the part of a replicated log that is kept in memory."""

    base_index: int
    """The index of the last entry that has been compacted or evicted from memory."""
    last_index: int

    def term_at(self, index: int) -> int | None: ...

    def between(self, first: int, last: int) -> Sequence[Entry]: ...

    def compact(self, index: int, keep_bytes: int) -> None: ...


class Log:
    """The in-memory suffix of a Raft or ZAB log: the contiguous entries from `base_index + 1` to `last_index`.

    The entry at `base_index` has been compacted. Only its term, `base_term`, is retained.
    """

    __slots__ = ("_entries", "base_index", "base_term", "last_index", "last_term")

    def __init__(self, base_index: int, base_term: int, entries: Iterable[Entry] = ()) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self.last_index = base_index
        self.last_term = base_term
        self._entries: list[Entry] = []
        for entry in entries:
            self.append(entry)

    def append(self, entry: Entry) -> None:
        assert entry.index == self.last_index + 1, f"gap in the log: index {entry.index} after {self.last_index}"
        assert entry.term >= self.last_term, f"term decreased: {entry.term} after {self.last_term}"
        self._entries.append(entry)
        self.last_index = entry.index
        self.last_term = entry.term

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or `None` if `index` is before the base index or past the end."""
        offset = index - self.base_index - 1
        if 0 <= offset < len(self._entries):
            return self._entries[offset].term
        return self.base_term if offset == -1 else None

    def between(self, first: int, last: int) -> list[Entry]:
        """Return the entries from `first` to `last` inclusive, all of which must be in memory."""
        assert self.base_index < first and last <= self.last_index, (first, last, self.base_index)
        return self._entries[first - self.base_index - 1 : last - self.base_index]

    def read(self, first: int, max_bytes: int) -> tuple[tuple[Entry, ...], int]:
        """Return entries starting at `first`, up to `max_bytes` of payload, together with their payload size.

        The first entry is returned even if it exceeds `max_bytes`.
        """
        entries = self._entries
        start = end = first - self.base_index - 1
        assert start >= 0, f"entry {first} has been compacted (base index {self.base_index})"
        size = 0
        while end < len(entries):
            new_size = size + len(entries[end].payload)
            if new_size > max_bytes and end > start:
                break
            size = new_size
            end += 1
        return tuple(entries[start:end]), size

    def find_conflict_by_term(self, index: int, term: int) -> int:
        """Return the highest index, up to `index`, at which this log could match a log that has `term` at `index`.

        The other log has no term above `term` up to that index, so local entries with higher terms are skipped. An
        index before `base_index` is returned unchanged, because the terms there are unknown.
        """
        if index < self.base_index:
            return index
        end_offset = min(index, self.last_index) - self.base_index
        return self.base_index + bisect_right(self._entries, term, 0, end_offset, key=_entry_term)

    def truncate_from(self, index: int) -> None:
        """Discard the entries at and after `index`."""
        assert self.base_index < index <= self.last_index, (index, self.base_index, self.last_index)
        del self._entries[index - self.base_index - 1 :]
        self.last_index = index - 1
        self.last_term = self._entries[-1].term if self._entries else self.base_term

    def compact(self, index: int, keep_bytes: int) -> None:
        """Discard the entries up to and including `index`, except for the newest `keep_bytes` of payload among them."""
        offset = index - self.base_index - 1
        retained_bytes = 0
        while offset >= 0:
            retained_bytes += len(self._entries[offset].payload)
            if retained_bytes > keep_bytes:
                break
            offset -= 1
        if offset >= 0:
            self.base_index = self._entries[offset].index
            self.base_term = self._entries[offset].term
            del self._entries[: offset + 1]
