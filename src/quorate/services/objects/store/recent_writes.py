"""A replica's record of the objects that it wrote last, from which watches learn which objects to read again."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import takewhile
from typing import Final

MAX_RECENT_WRITES: Final = 2_048


class RecentWrites:
    """The row keys of a store's latest writes. They belong to this node, and are not replicated.

    Recording starts with the first `keys_after` and stops when nothing reads the keys, so that a shard without watches
    does not pay for it.
    """

    def __init__(self) -> None:
        self.is_recording = False
        self.listeners: Final[dict[Callable[[], None], None]] = {}
        """Each is called after a write or a reset, in the middle of a command, so it must only schedule work."""
        self._writes: Final[deque[tuple[int, bytes]]] = deque()
        self._complete_after = 0
        """The revision after which no write is missing."""
        self._last_read = 0
        """The store's revision at the latest `keys_after`."""

    def add(self, revision: int, keys: Iterable[bytes]) -> None:
        self._writes.extend([(revision, key) for key in keys])
        while len(self._writes) > MAX_RECENT_WRITES:
            self._complete_after = self._writes.popleft()[0]
        if self._complete_after > self._last_read:
            self.reset()
        else:
            self._notify()

    def reset(self) -> None:
        """Forget all writes, so that every reader must assume that any object has changed or left the shard."""
        self.is_recording = False
        self._writes.clear()
        self._notify()

    def keys_after(self, revision: int | None, store_revision: int) -> list[bytes] | None:
        """Return the keys that were written after `revision`, or None if they are not all known."""
        if not self.is_recording:
            self.is_recording, self._complete_after = True, store_revision
        self._last_read = store_revision
        if revision is None or not self._complete_after <= revision <= store_revision:
            return None
        return [key for _, key in takewhile(lambda write: write[0] > revision, reversed(self._writes))]

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()
