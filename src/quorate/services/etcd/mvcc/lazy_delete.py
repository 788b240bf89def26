"""Large deletions that the index by key has yet to hear of.

Of what a deletion costs, most is the index: it needs two dictionaries for each key.  All else is done at once: the
sorted keys, the history, the sizes.  So a deletion of 100,000 keys holds up the writes behind it for some hundredths of
a second, and the index follows while others are served.  Until then whoever looks up a key there asks here, too.

Nobody can tell how far the index is, so this may differ from replica to replica.
"""

from __future__ import annotations

from bisect import bisect_left

from quorate.services.etcd.mvcc.key_value import Version


class Fading:
    """What one deletion took, in the order of keys."""

    __slots__ = ("_early", "_keys", "_next", "_tombstones", "former_bytes", "revision")

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.former_bytes = 0
        """Of the values that were deleted, as far as the index has followed."""
        self._keys: list[bytes] = []
        self._tombstones: list[Version] = []
        self._next = 0
        """The index knows of those before it."""
        self._early: set[bytes] = set()
        """Those behind it that it knows of, because they were put again."""

    def add(self, keys: list[bytes], tombstones: list[Version]) -> None:
        self._keys += keys
        self._tombstones += tombstones

    def holds(self, key: bytes) -> bool:
        """The index takes the key for one that is there."""
        keys, start = self._keys, self._next
        if start == len(keys) or not keys[start] <= key <= keys[-1]:
            return False
        return keys[bisect_left(keys, key, start)] == key and key not in self._early

    def take(self, key: bytes) -> Version:
        """The tombstone of a key that it holds, and will not hold any more."""
        self._early.add(key)
        return self._tombstones[bisect_left(self._keys, key, self._next)]

    def take_some(self, max_keys: int) -> list[Version]:
        """The next ones.  None where all are taken."""
        start = self._next
        self._next = min(start + max_keys, len(self._keys))
        taken = self._tombstones[start : self._next]
        early = self._early
        return [gone for gone in taken if gone.key not in early] if early else taken

    def is_over(self) -> bool:
        return self._next == len(self._keys)
