"""The keys as they were at one moment, read while others change them.

Versions never change, so what a key was at a revision is looked up whenever it is wanted, as long as the revision is
pinned against the sweep (`Store`).  Which keys there were is found from those of the present and the changes since
then, where these are few; else every key is looked at that is there or ever was.

A moment may be amid a revision: a transaction's reads see the changes before them and none behind.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import merge

from quorate.runtime.steps import Steps, batches, sort_keys
from quorate.services.etcd.mvcc.costs import PIECE, SORTING_COST
from quorate.services.etcd.mvcc.key_value import Version
from quorate.services.etcd.mvcc.keyspace import Keyspace


class View:
    """Of the end of `revision`, and of the first changes of the next one, as many as were `advance`d over."""

    def __init__(self, keyspace: Keyspace, revision: int) -> None:
        self._keyspace = keyspace
        self._revision = revision
        self._changes = 0
        """Of the next revision that are seen."""
        self._changed: dict[bytes, Version] = {}
        """By them; the last one of each key."""

    def advance(self, changes: int) -> Steps[None]:
        """See so many changes of the next revision, no fewer than before."""
        seen, self._changes = self._changes, changes
        for batch in batches(self._keyspace.history.part(self._revision + 1, seen, changes), PIECE):
            self._changed.update((version.key, version) for version in batch)
            yield len(batch) // 4

    def at(self, key: bytes) -> Version | None:
        """None where it was not there."""
        version = self._changed.get(key)
        if version is None:
            return self._keyspace.at(key, self._revision)
        return version if version.version else None

    def find(self, keys: list[bytes]) -> list[Version]:
        """Those of the keys that were there."""
        if not self._changed:
            return self._keyspace.find(keys, self._revision)
        return [version for version in map(self.at, keys) if version is not None]

    def keys(
        self, start: bytes, end: bytes | None, limit: int | None, is_descending: bool
    ) -> Steps[tuple[Iterable[bytes], int | None]]:
        """(keys of a range in their order or the reverse, how many were there)

        All that were there are among these keys, or with a limit the first so many; there may be others.  The number is
        None where only a look at each of them can tell.
        """
        live, tombs, history = self._keyspace.live, self._keyspace.tombs, self._keyspace.history
        count = live.count(start, end)
        changes = history.count_since(self._revision + 1) - self._changes
        if not changes:
            return live.hold(start, end, count if limit is None else limit, is_descending), count
        known = count + tombs.count(start, end)
        if changes >= known:
            present = live.hold(start, end, count, is_descending)
            return merge(present, tombs.hold(start, end, known - count, is_descending), reverse=is_descending), None
        # All is noted before the first stop.  However many of the keys are new: as many others are among them as asked.
        present = live.hold(start, end, count if limit is None else min(count, limit + changes), is_descending)
        since = history.part(self._revision + 1, self._changes, self._changes + changes)
        was_there: dict[bytes, bool] = {}
        is_there: dict[bytes, bool] = {}
        for batch in batches(since, PIECE):
            for change in batch:
                key = change.key
                if key >= start and (end is None or key < end):
                    # The put of a first version is of a key that was not there.
                    was_there.setdefault(key, change.version != 1)
                    is_there[key] = change.version != 0
            if len(batch) == PIECE:
                yield PIECE // 2
        new = sum(is_there[key] and not was for key, was in was_there.items())
        gone = yield from sort_keys((key for key, was in was_there.items() if was and not is_there[key]), SORTING_COST)
        if is_descending:
            gone.reverse()
        keys = merge(present, gone, reverse=is_descending) if gone else present
        return keys, count + len(gone) - new
