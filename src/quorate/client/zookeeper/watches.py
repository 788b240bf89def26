"""The registry of a ZooKeeper client's watches, used to dispatch events and to restore watches on reconnect."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import ClassVar, Final, TypeAlias

import msgspec

from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.protocol import EventType, Op, SetWatches


class WatchEvent(msgspec.Struct, frozen=True):
    """The event type and znode path that the ZooKeeper client passes to a watch callback.

    `event_type` is an `EventType`, or `SESSION_ENDED` if the watch will never fire.
    """

    SESSION_ENDED: ClassVar[int] = int(EventType.NONE)

    event_type: int
    path: str


Watcher: TypeAlias = Callable[[WatchEvent], None]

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
    """Stores a ZooKeeper client's one-shot watch callbacks, to dispatch events and restore watches on reconnect."""

    def __init__(self) -> None:
        self._watchers: tuple[dict[str, list[Watcher]], ...] = ({}, {}, {})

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

    def pop_triggered(self, event_type: int, path: str) -> list[Watcher]:
        """Remove and return the watchers that this event triggers."""
        triggered: list[Watcher] = []
        for kind in _KINDS_BY_EVENT.get(event_type, ()):
            triggered += self._watchers[kind].pop(path, [])
        return triggered

    def encode_set_watches(self, last_zxid: int) -> bytes | None:
        """Return the setWatches record for a new connection, or `None` if there are no watches."""
        data, exist, child = [[path.encode() for path in table] for table in self._watchers]
        if not (data or exist or child):
            return None
        return SetWatches(last_zxid, data, exist, child).encode(Op.SET_WATCHES)

    def drain(self) -> Iterator[tuple[Watcher, str]]:
        """Remove all watchers, and yield each with its path."""
        for table in self._watchers:
            while table:
                path, watchers = table.popitem()
                for watcher in watchers:
                    yield watcher, path
