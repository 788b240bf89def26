"""Tracks the ZooKeeper watches of one node and determines which connections to notify of each change.

Standard watches fire once. A *data* watch is set by getData on an existing znode, or by exists on any path. It fires
when the znode is created or deleted, or its data changes. A *child* watch is set by getChildren. It fires when a child
is created or deleted, or the znode itself is deleted.

Two more kinds are set by addWatch and stay until they are removed. A *persistent* watch receives the events of both a
data watch and a child watch. A *recursive* watch receives the create, delete and data events of its path and all
descendants. A connection is notified once per change, however many of its watches fire.

A watch belongs to a connection, not to a session. After reconnecting, the client sets its watches again
(`WatchManager.restore`). Watchers are opaque to this module and only need to be hashable, so the callers check ACLs
before they deliver an event. Dicts are used as ordered sets, so that watches always fire in the order in which they
were set.

Source: `WatchManager` and `DataTree` of ZooKeeper 3.9. In 3.8, a connection can have only one kind of watch on a path,
and the newest replaces the others.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain
from operator import is_
from typing import Final, Generic, TypeVar

from quorate.common.runtime.memory import WATCHES, MemoryBudget
from quorate.common.runtime.steps import Steps
from quorate.services.zookeeper.store.permissions import OPEN_ACL
from quorate.services.zookeeper.store.tree import EventItem

W = TypeVar("W")

# Indexes into the result of `look_up` in `WatchManager.restore`.
_MZXID: Final = 0
_PZXID: Final = 1
_ACL: Final = 2

NODE_CREATED = 1
NODE_DELETED = 2
NODE_DATA_CHANGED = 3
NODE_CHILDREN_CHANGED = 4


WATCH_OVERHEAD_BYTES: Final = 600
"""Approximate memory that a watch uses in addition to its path."""
WATCH_MEMORY: Final = WATCHES._replace(share=2 * WATCHES.share)
"""Twice the usual share, because ZooKeeper clients that cache a subtree often set watches on each of its znodes."""
_DELIVERIES_PER_WORK_UNIT: Final = 64
"""A call of `apply` then causes about 16,000 deliveries of an event to a connection, which take about 5 ms."""
_DELIVERIES_PER_LOOKUP: Final = 4
_ACL_BYTES_PER_DELIVERY: Final = 64
_SENT_BYTES_PER_DELIVERY: Final = 512
"""Copying this many bytes to a socket takes as long as a delivery."""
_EVENT_OVERHEAD_BYTES: Final = 32


class WatchKind(enum.IntEnum):
    """The kind of watch that a checkWatches or removeWatches request refers to (ZooKeeper's `Watcher.WatcherType`)."""

    CHILDREN = 1
    DATA = 2
    ANY = 3
    PERSISTENT = 4
    RECURSIVE = 5


class WatchTable(Generic[W]):
    """A two-way index of the ZooKeeper watches of one kind, from paths to watchers and from watchers to paths."""

    __slots__ = ("_budget", "by_path", "by_watcher")

    def __init__(self, budget: MemoryBudget) -> None:
        self.by_path: dict[bytes, dict[W, None]] = {}
        self.by_watcher: dict[W, dict[bytes, None]] = {}
        self._budget = budget

    def add(self, path: bytes, watcher: W) -> bool:
        """Add a watch unless it already exists. Return False if the memory budget does not allow it."""
        paths = self.by_watcher.get(watcher)
        if paths is not None and path in paths:
            return True
        if not self._budget.reserve(watcher, WATCH_OVERHEAD_BYTES + len(path)):
            return False
        if paths is None:
            paths = self.by_watcher[watcher] = {}
        paths[path] = None
        self.by_path.setdefault(path, {})[watcher] = None
        return True

    def pop_watchers(self, path: bytes) -> Collection[W]:
        watchers = self.by_path.pop(path, None)
        if watchers is None:
            return ()
        for watcher in watchers:
            self._remove_from_watcher(watcher, path)
        return watchers

    def discard(self, path: bytes, watcher: W) -> bool:
        watchers = self.by_path.get(path)
        if watchers is None or watcher not in watchers:
            return False
        del watchers[watcher]
        if not watchers:
            del self.by_path[path]
        self._remove_from_watcher(watcher, path)
        return True

    def contains(self, path: bytes, watcher: W) -> bool:
        return watcher in self.by_path.get(path, ())

    def _remove_from_watcher(self, watcher: W, path: bytes) -> None:
        self._budget.release(watcher, WATCH_OVERHEAD_BYTES + len(path))
        paths = self.by_watcher[watcher]
        del paths[path]
        if not paths:
            del self.by_watcher[watcher]


class WatchManager(Generic[W]):
    """Registers, fires and removes one node's ZooKeeper watches: data, child, persistent and recursive."""

    __slots__ = (
        "_child",
        "_data",
        "_persistent",
        "_recursive",
        "budget",
        "tables",
        "watch_children",
        "watch_data",
        "watch_persistent",
        "watch_recursive",
    )

    def __init__(self, memory: MemoryBudget) -> None:
        self.budget = memory.for_use(WATCH_MEMORY)
        self._data: WatchTable[W] = WatchTable(self.budget)
        self._child: WatchTable[W] = WatchTable(self.budget)
        self._persistent: WatchTable[W] = WatchTable(self.budget)
        self._recursive: WatchTable[W] = WatchTable(self.budget)
        self.tables = (self._data, self._child, self._persistent, self._recursive)
        self.watch_data: Callable[[bytes, W], bool] = self._data.add
        """Sets a data watch for (path, watcher), as getData and exists do.

        All four `watch_*` functions are idempotent. They return False and do nothing if the memory budget is exhausted.
        """
        self.watch_children: Callable[[bytes, W], bool] = self._child.add
        """Sets a child watch for (path, watcher), as getChildren does."""
        self.watch_persistent: Callable[[bytes, W], bool] = self._persistent.add
        self.watch_recursive: Callable[[bytes, W], bool] = self._recursive.add

    def is_empty(self) -> bool:
        return not any(table.by_path for table in self.tables)

    def data_tables(self) -> tuple[WatchTable[W], ...]:
        """Return the tables of the watches that fire when data changes, which ZooKeeper's `wch*` commands report."""
        return self._data, self._persistent, self._recursive

    def count(self) -> int:
        """Return the number of (path, watcher) pairs in all tables."""
        return sum([len(paths) for table in self.tables for paths in table.by_watcher.values()])

    def fire(self, events: Iterable[EventItem]) -> Iterator[tuple[Iterable[W], list[EventItem]]]:
        """Yield the distinct watchers of each event, and remove their one-time watches.

        Consecutive events with the same watchers and the same ACL are yielded together. A multi of 1,000 operations
        under 1,000 recursive watches therefore needs a thousand deliveries instead of a million.
        """
        run: list[EventItem] = []
        run_groups: list[Collection[W]] = []
        for event in events:
            event_type, path, acl = event
            groups = [(self._child if event_type == NODE_CHILDREN_CHANGED else self._data).pop_watchers(path)]
            if event_type == NODE_DELETED:
                groups.append(self._child.pop_watchers(path))
            if self._persistent.by_path or self._recursive.by_path:
                groups.extend(self._persistent_watchers(event_type, path))
            if not (groups := [group for group in groups if group]):
                continue
            if run and not (acl == run[0][2] and _are_identical(groups, run_groups)):
                yield _distinct(run_groups), run
                run = []
            run.append(event)
            run_groups = groups
        if run:
            yield _distinct(run_groups), run

    def delivery_estimator(self) -> Callable[[Iterable[EventItem]], Iterator[int]] | None:
        """Implement `ZooKeeperStore.delivery_estimator`."""
        return self._estimate_delivery if self._persistent.by_path or self._recursive.by_path else None

    def _estimate_delivery(self, events: Iterable[EventItem]) -> Iterator[int]:
        """Yield the work of each event. One-time watches fire once, so they count only because they end a run."""
        run_groups: list[Collection[W]] = []
        run_acl = b""
        for event_type, path, acl in events:
            if event_type > NODE_CHILDREN_CHANGED:  # This is a session event.
                yield 0
                continue
            lookups = [*self._persistent_watchers(event_type, path)]
            groups = [group for group in lookups if group]
            has_one_time_watch = path in self._data.by_path or path in self._child.by_path
            deliveries = sum(map(len, groups)) * (1 + len(acl) // _ACL_BYTES_PER_DELIVERY)
            if groups and not has_one_time_watch and acl == run_acl and _are_identical(groups, run_groups):
                deliveries = sum(map(len, groups)) * (_EVENT_OVERHEAD_BYTES + len(path)) // _SENT_BYTES_PER_DELIVERY
            if groups or has_one_time_watch:
                run_groups, run_acl = [] if has_one_time_watch else groups, acl
            yield (deliveries + _DELIVERIES_PER_LOOKUP * len(lookups)) // _DELIVERIES_PER_WORK_UNIT

    def _persistent_watchers(self, event_type: int, path: bytes) -> Iterator[Collection[W]]:
        """Yield the watchers of `path`, and then those of each ancestor."""
        yield self._persistent.by_path.get(path, ())
        if event_type == NODE_CHILDREN_CHANGED:
            return
        while path:
            yield self._recursive.by_path.get(path, ())
            # Move to the parent. The root is the only path that ends with a slash.
            path = b"" if path == b"/" else path[: path.rindex(b"/")] or b"/"

    def remove_watcher(self, watcher: W) -> Steps[None]:
        """Incrementally remove all watches of a closed connection. Some may still fire until this has finished."""
        for table in self.tables:
            for removed, path in enumerate([*table.by_watcher.get(watcher, ())], 1):
                table.discard(path, watcher)
                if not removed % 100:
                    yield 50

    def has(self, kind: WatchKind, path: bytes, watcher: W) -> bool:
        return any(table.contains(path, watcher) for table in self._tables_for(kind))

    def remove(self, kind: WatchKind, path: bytes, watcher: W) -> bool:
        """Remove the watcher's watches of this kind on `path`. Return False if there were none."""
        removed = [table.discard(path, watcher) for table in self._tables_for(kind)]
        return any(removed)

    def _tables_for(self, kind: WatchKind) -> Iterable[WatchTable[W]]:
        if kind is WatchKind.ANY:
            return self.tables
        return (
            {
                WatchKind.DATA: self._data,
                WatchKind.CHILDREN: self._child,
                WatchKind.PERSISTENT: self._persistent,
                WatchKind.RECURSIVE: self._recursive,
            }[kind],
        )

    def restore(
        self,
        watcher: W,
        seen_zxid: int,
        look_up: Callable[[bytes], tuple[int, int, bytes] | None],
        data: Iterable[bytes],
        exist: Iterable[bytes],
        child: Iterable[bytes],
    ) -> Steps[list[EventItem] | None]:
        """Restore the watches of a client that has reconnected and has seen all changes up to `seen_zxid`.

        `look_up(path)` returns the (mzxid, pzxid, ACL) of a znode, or `None` if it does not exist. A watch that missed
        an event fires instead of being set. The event of a deleted znode has the open ACL.

        Returns:
            The missed events in the order of the client's lists, or `None` if the watches exceed the memory budget.
        """
        missed: list[EventItem] = []
        all_added = True
        for path in data:
            znode = look_up(path)
            if znode is None:
                missed.append((NODE_DELETED, path, OPEN_ACL))
            elif znode[_MZXID] > seen_zxid:
                missed.append((NODE_DATA_CHANGED, path, znode[_ACL]))
            else:
                all_added = self._data.add(path, watcher) and all_added
            yield 1
        for path in exist:
            znode = look_up(path)
            if znode is None:
                all_added = self._data.add(path, watcher) and all_added
            else:
                missed.append((NODE_CREATED, path, znode[_ACL]))
            yield 1
        for path in child:
            znode = look_up(path)
            if znode is None:
                missed.append((NODE_DELETED, path, OPEN_ACL))
            elif znode[_PZXID] > seen_zxid:
                missed.append((NODE_CHILDREN_CHANGED, path, znode[_ACL]))
            else:
                all_added = self._child.add(path, watcher) and all_added
            yield 1
        return missed if all_added else None


def _are_identical(groups: list[Collection[W]], others: list[Collection[W]]) -> bool:
    return len(groups) == len(others) and all(map(is_, groups, others, strict=True))


def _distinct(groups: list[Collection[W]]) -> Iterable[W]:
    return groups[0] if len(groups) == 1 else dict.fromkeys(chain.from_iterable(groups))
