"""Schedules lagging (unsynced) watcher groups round-robin, and merges those that reach the same revision."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict
from typing import Final

from quorate.services.etcd.watch.watcher_group import Watcher, WatcherGroup

_PRECISION_BITS: Final = 3


def aligned_start(revision: int, synced_cursor: int) -> int:
    """Round a past start revision down, so that watchers with similar start revisions share a group.

    The watcher has at most a quarter more history to read, and any number of start revisions map to only a few cursors.
    """
    bits = (synced_cursor - revision).bit_length() - _PRECISION_BITS
    return revision >> bits << bits if bits > 0 else revision


class UnsyncedGroups:
    """A round-robin queue of the etcd watcher groups that are behind the current revision, also sorted by cursor.

    In each step, one group reads a bounded part of the history for all its watchers. When it reaches the cursor of
    another group, the two merge. No group waits for another to finish a long catch-up, and the history is read only a
    few times, wherever the watchers start. Groups that are still separate after one round merge in pairs in the next,
    so the number of passes is at most logarithmic in the number of steps.
    """

    __slots__ = ("_cursors", "_groups", "_parked", "_run_queue")

    def __init__(self) -> None:
        self._groups: dict[int, WatcherGroup] = {}
        """The groups by cursor."""
        self._cursors: list[int] = []
        """The keys of `_groups`, sorted."""
        self._run_queue: OrderedDict[WatcherGroup, None] = OrderedDict()
        """The next group comes first. A plain dict would be slow, because finding its first item scans past all removed
        ones.
        """
        self._parked: dict[WatcherGroup, None] = {}
        """Groups that are not in the run queue until `unpark` is called."""

    def has_runnable(self) -> bool:
        return bool(self._run_queue)

    def add(self, watcher: Watcher, cursor: int) -> None:
        group = self._groups.get(cursor)
        if group is None:
            group = WatcherGroup(cursor)
            group.add(watcher)
            self._insert(group)
            self._run_queue[group] = None
        else:
            group.add(watcher)

    def enqueue(self, group: WatcherGroup) -> None:
        """Put `group` at the end of the run queue, merged with any group that has the same cursor."""
        group = self.merge_existing(group)
        self._insert(group)
        self._run_queue[group] = None

    def park(self, group: WatcherGroup) -> None:
        """Add `group` like `enqueue`, but do not run it until `unpark` is called."""
        group = self.merge_existing(group)
        self._insert(group)
        self._parked[group] = None

    def unpark(self) -> None:
        self._run_queue.update(self._parked)
        self._parked.clear()

    def merge_existing(self, group: WatcherGroup) -> WatcherGroup:
        """Merge `group`, which is not queued, with the queued group at its cursor, if any. The result is not queued."""
        existing = self._groups.get(group.cursor)
        if existing is None:
            return group
        self._remove(existing)
        return existing.merge(group)

    def _insert(self, group: WatcherGroup) -> None:
        self._groups[group.cursor] = group
        insort(self._cursors, group.cursor)

    def pop_next(self) -> WatcherGroup:
        """Remove and return the next group in the run queue."""
        group = next(iter(self._run_queue))
        self._remove(group)
        return group

    def pop_before(self, cursor: int) -> list[WatcherGroup]:
        """Remove and return all groups whose cursor is less than `cursor`."""
        groups = [self._groups[group_cursor] for group_cursor in self._cursors[: bisect_left(self._cursors, cursor)]]
        for group in groups:
            self._remove(group)
        return groups

    def next_cursor(self, cursor: int, default: int) -> int:
        """Return the smallest cursor greater than `cursor`, or `default` if there is none."""
        index = bisect_left(self._cursors, cursor + 1)
        return self._cursors[index] if index < len(self._cursors) else default

    def drop_if_empty(self, group: WatcherGroup) -> None:
        if group.is_empty() and self._groups.get(group.cursor) is group:
            self._remove(group)

    def _remove(self, group: WatcherGroup) -> None:
        del self._groups[group.cursor]
        del self._cursors[bisect_left(self._cursors, group.cursor)]
        if self._parked.pop(group, self) is self:
            del self._run_queue[group]
