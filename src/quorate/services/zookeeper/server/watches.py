"""The watches of one node: who waits for which change of which path.

Most watches fire once.  *Data* watches are set by getData on a node that is there and by
exists on any path; they fire on creation, deletion and change of data.  *Child* watches are
set by getChildren; they fire when a child comes or goes, and when the node itself is deleted.

Two kinds are set by addWatch and stay until they are removed.  A *persistent* watch is told
what a data and a child watch together would be.  A *recursive* one is told of creation,
deletion and change of data of its path and of all below it.

A connection is told once of each change, however many of its watches fire.

A watch belongs to a connection, not to a session: when the connection is lost the client
sets it again on the next one (`set_again`).  Watchers are opaque here; they need only be
hashable.  Dictionaries stand in for sets so that watchers fire in the order in which they
were set, on every run.

Source: `WatchManager` and `DataTree` of ZooKeeper 3.9.  In 3.8 a connection can have only one
kind of watch on a path: the newest replaces the others.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Generic, TypeAlias, TypeVar

from quorate.runtime.steps import Steps

W = TypeVar("W")

NODE_CREATED = 1
NODE_DELETED = 2
NODE_DATA_CHANGED = 3
NODE_CHILDREN_CHANGED = 4

Event: TypeAlias = tuple[int, bytes]
"""(event type, path)"""


WATCH_BYTES: Final = 600
"""What a watch takes beside its path."""


class WatchKind(enum.IntEnum):
    """What checkWatches and removeWatches ask about (`Watcher.WatcherType`)."""

    CHILDREN = 1
    DATA = 2
    ANY = 3
    PERSISTENT = 4
    RECURSIVE = 5


class Load(Generic[W]):
    """What watches take in memory, of each watcher and together.  More than is allowed are not set."""

    __slots__ = ("_of", "_total", "most", "most_of_one")

    def __init__(self) -> None:
        self.most = 512 << 20
        self.most_of_one = 128 << 20
        self._total = 0
        self._of: dict[W, int] = {}

    def add(self, watcher: W, path: bytes) -> bool:
        size = WATCH_BYTES + len(path)
        of_one = self._of.get(watcher, 0) + size
        if of_one > self.most_of_one or self._total + size > self.most:
            return False
        self._of[watcher] = of_one
        self._total += size
        return True

    def remove(self, watcher: W, path: bytes) -> None:
        size = WATCH_BYTES + len(path)
        self._total -= size
        self._of[watcher] -= size
        if not self._of[watcher]:
            del self._of[watcher]


class PathTable(Generic[W]):
    """Watchers by path and paths by watcher, always in step."""

    __slots__ = ("_load", "by_path", "by_watcher")

    def __init__(self, load: Load[W]) -> None:
        self.by_path: dict[bytes, dict[W, None]] = {}
        self.by_watcher: dict[W, dict[bytes, None]] = {}
        self._load = load

    def add(self, path: bytes, watcher: W) -> bool:
        """False where there are too many."""
        paths = self.by_watcher.get(watcher)
        if paths is not None and path in paths:
            return True
        if not self._load.add(watcher, path):
            return False
        if paths is None:
            paths = self.by_watcher[watcher] = {}
        paths[path] = None
        self.by_path.setdefault(path, {})[watcher] = None
        return True

    def take(self, path: bytes) -> Iterable[W]:
        watchers = self.by_path.pop(path, None)
        if watchers is None:
            return ()
        for watcher in watchers:
            self._forget_path(watcher, path)
        return watchers

    def discard(self, path: bytes, watcher: W) -> bool:
        watchers = self.by_path.get(path)
        if watchers is None or watcher not in watchers:
            return False
        del watchers[watcher]
        if not watchers:
            del self.by_path[path]
        self._forget_path(watcher, path)
        return True

    def holds(self, path: bytes, watcher: W) -> bool:
        return watcher in self.by_path.get(path, ())

    def _forget_path(self, watcher: W, path: bytes) -> None:
        self._load.remove(watcher, path)
        paths = self.by_watcher[watcher]
        del paths[path]
        if not paths:
            del self.by_watcher[watcher]


class Watches(Generic[W]):
    """All watches of one node's connections."""

    __slots__ = (
        *("_child", "_data", "_persistent", "_recursive", "load"),
        *("tables", "watch_children", "watch_data", "watch_persistently", "watch_recursively"),
    )

    def __init__(self) -> None:
        self.load: Load[W] = Load()
        self._data = PathTable(self.load)
        self._child = PathTable(self.load)
        self._persistent = PathTable(self.load)
        self._recursive = PathTable(self.load)
        self.tables = (self._data, self._child, self._persistent, self._recursive)
        self.watch_data: Callable[[bytes, W], bool] = self._data.add
        """(path, watcher): as getData and exists do.  Setting it twice is setting it once.

        This and the next ones are False where there are too many, and then do nothing.
        """
        self.watch_children: Callable[[bytes, W], bool] = self._child.add
        """(path, watcher): as getChildren does."""
        self.watch_persistently: Callable[[bytes, W], bool] = self._persistent.add
        self.watch_recursively: Callable[[bytes, W], bool] = self._recursive.add

    def is_empty(self) -> bool:
        return not any(table.by_path for table in self.tables)

    def count(self) -> int:
        """Pairs of path and watcher, all tables together."""
        return sum([len(paths) for table in self.tables for paths in table.by_watcher.values()])

    def fire(self, event_type: int, path: bytes) -> Iterable[W]:
        """Who is to be told of this change, each once; their one-shot watches are gone afterwards."""
        told = (self._child if event_type == NODE_CHILDREN_CHANGED else self._data).take(path)
        also: Iterable[W] = self._child.take(path) if event_type == NODE_DELETED else ()
        if self._persistent.by_path or self._recursive.by_path:
            also = [*also, *self._staying(event_type, path)]
        return dict.fromkeys([*told, *also]) if also else told

    def _staying(self, event_type: int, path: bytes) -> Iterator[W]:
        yield from self._persistent.by_path.get(path, ())
        if event_type == NODE_CHILDREN_CHANGED:
            return
        while path:
            yield from self._recursive.by_path.get(path, ())
            # Up to the root, whose path alone ends with a slash.
            path = b"" if path == b"/" else path[: path.rindex(b"/")] or b"/"

    def forget(self, watcher: W) -> Steps[None]:
        """The connection is gone.  Until this has ended, some of its watches may still fire."""
        for table in self.tables:
            for number, path in enumerate([*table.by_watcher.get(watcher, ())], 1):
                table.discard(path, watcher)
                if not number % 100:
                    yield 50

    def has(self, kind: WatchKind, path: bytes, watcher: W) -> bool:
        return any(table.holds(path, watcher) for table in self._of_kind(kind))

    def remove(self, kind: WatchKind, path: bytes, watcher: W) -> bool:
        """False where there was no such watch."""
        removed = [table.discard(path, watcher) for table in self._of_kind(kind)]
        return any(removed)

    def _of_kind(self, kind: WatchKind) -> Iterable[PathTable[W]]:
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

    def set_again(
        self,
        watcher: W,
        seen_zxid: int,
        zxids_of: Callable[[bytes], tuple[int, int] | None],
        data: Iterable[bytes],
        exist: Iterable[bytes],
        child: Iterable[bytes],
    ) -> Steps[list[Event] | None]:
        """Take over the watches of a client that was connected elsewhere until `seen_zxid`.

        `zxids_of(path)` is the (mzxid, pzxid) of a node that is there, else None.  Returns
        the events that the client missed, in the order of its lists; those watches are
        spent.  All others are set; None where they are too many.
        """
        missed: list[Event] = []
        fits = True
        for path in data:
            zxids = zxids_of(path)
            if zxids is None:
                missed.append((NODE_DELETED, path))
            elif zxids[0] > seen_zxid:
                missed.append((NODE_DATA_CHANGED, path))
            else:
                fits = self._data.add(path, watcher) and fits
            yield 1
        for path in exist:
            if zxids_of(path) is None:
                fits = self._data.add(path, watcher) and fits
            else:
                missed.append((NODE_CREATED, path))
            yield 1
        for path in child:
            zxids = zxids_of(path)
            if zxids is None:
                missed.append((NODE_DELETED, path))
            elif zxids[1] > seen_zxid:
                missed.append((NODE_CHILDREN_CHANGED, path))
            else:
                fits = self._child.add(path, watcher) and fits
            yield 1
        return missed if fits else None
