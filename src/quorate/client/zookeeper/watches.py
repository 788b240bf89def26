"""The registry of a ZooKeeper client's watches, used to dispatch events and to restore watches on reconnect."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import ClassVar, Final, TypeAlias

import msgspec

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import EventType, Op, SetWatches

SET_WATCHES_BYTES: Final = 128 << 10
"""The size at which a setWatches request is full. By default, a server closes the connection if one exceeds 1 MiB."""


class WatchEvent(msgspec.Struct, frozen=True):
    """The event type and znode path that the ZooKeeper client passes to a watch callback.

    Attributes:
        SESSION_ENDED: The event type that says that the watch will never fire.
        event_type: An `EventType`, or `SESSION_ENDED`.
        path: The path of the znode.
    """

    SESSION_ENDED: ClassVar[int] = int(EventType.NONE)

    event_type: int
    path: str


Watcher: TypeAlias = Callable[[WatchEvent], None]
"""A watch callback, which runs on the event loop."""

_DATA: Final = 0
_EXIST: Final = 1
_CHILD: Final = 2
_KINDS_BY_EVENT: Final[Mapping[int, tuple[int, ...]]] = MappingProxyType(
    {
        EventType.CREATED: (_DATA, _EXIST),
        EventType.DATA_CHANGED: (_DATA, _EXIST),
        EventType.DELETED: (_DATA, _EXIST, _CHILD),
        EventType.CHILDREN_CHANGED: (_CHILD,),
    }
)


class WatchRegistry:
    """Stores a ZooKeeper client's watch callbacks, to dispatch events and restore watches on reconnect."""

    def __init__(self) -> None:
        self._watchers: tuple[dict[str, list[Watcher]], ...] = ({}, {}, {})
        self._persistent: dict[str, list[Watcher]] = {}
        self._recursive: dict[str, list[Watcher]] = {}

    @property
    def is_empty(self) -> bool:
        return not (any(self._watchers) or self._persistent or self._recursive)

    def make_registrar(self, op: Op, path: str, watcher: Watcher) -> Callable[[int], None]:
        """Return a callback that takes a read's error code and registers `watcher` if the server has set the watch."""

        def register(code: int) -> None:
            if code == ErrorCode.OK:
                kind = _CHILD if op in (Op.GET_CHILDREN, Op.GET_CHILDREN2) else _DATA
            elif code == ErrorCode.NO_NODE and op is Op.EXISTS:
                kind = _EXIST
            else:
                return
            self._watchers[kind].setdefault(path, []).append(watcher)

        return register

    def make_persistent_registrar(self, path: str, watcher: Watcher, recursive: bool) -> Callable[[int], None]:
        """Like `make_registrar`, but for an addWatch request."""

        def register(code: int) -> None:
            if code == ErrorCode.OK:
                (self._recursive if recursive else self._persistent).setdefault(path, []).append(watcher)

        return register

    def pop_triggered(self, event_type: int, path: str) -> list[Watcher]:
        """Return the watchers that this event triggers, and remove the one-shot watchers among them."""
        triggered: list[Watcher] = []
        for kind in _KINDS_BY_EVENT.get(event_type, ()):
            triggered += self._watchers[kind].pop(path, [])
        triggered += self._persistent.get(path, [])
        if event_type != EventType.CHILDREN_CHANGED:
            for root, watchers in self._recursive.items():
                if path == root or path.startswith(root.removesuffix("/") + "/"):
                    triggered += watchers
        return triggered

    def encode_set_watches(self, last_zxid: int) -> Iterator[tuple[Op, bytes]]:
        """Yield the requests that restore the watches on a new connection."""
        op = Op.SET_WATCHES2 if self._persistent or self._recursive else Op.SET_WATCHES
        lists: list[list[bytes]] = [[] for _ in self._tables()]
        size_bytes = 0
        for kind, table in enumerate(self._tables()):
            for path in map(str.encode, table):
                if size_bytes >= SET_WATCHES_BYTES:
                    yield op, SetWatches(last_zxid, *lists).encode(op)
                    lists, size_bytes = [[] for _ in lists], 0
                lists[kind].append(path)
                size_bytes += 4 + len(path)  # A string starts with its length.
        if size_bytes:
            yield op, SetWatches(last_zxid, *lists).encode(op)

    def _tables(self) -> tuple[dict[str, list[Watcher]], ...]:
        return (*self._watchers, self._persistent, self._recursive)

    def drain(self) -> Iterator[tuple[Watcher, str]]:
        """Remove all watchers, and yield each with its path."""
        for table in self._tables():
            while table:
                path, watchers = table.popitem()
                for watcher in watchers:
                    yield watcher, path
