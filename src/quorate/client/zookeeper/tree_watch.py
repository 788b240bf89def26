"""A continuous watch of a znode subtree, built from ZooKeeper's one-shot watches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import TypeAlias

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ConnectionLoss, NoNode, SessionExpired
from quorate.client.zookeeper.watches import WatchEvent
from quorate.net.wire.zookeeper.protocol import EventType, Stat

ZnodeChange: TypeAlias = tuple[str, bytes, Stat | None]
"""A znode's path, data and stat. The stat is `None` if the znode was deleted."""


class SubtreeWatch:
    """Reports the changes of a znode and, optionally, its descendants. Rapid changes may be coalesced."""

    def __init__(self, client: ZooKeeperClient, root: str, *, recursive: bool, excluded_path: str) -> None:
        self._client = client
        self._root = root
        self._recursive = recursive
        self._excluded_path = excluded_path
        self._revisions: dict[str, int] = {}
        """The zxid of the last reported change of each existing znode, by path."""
        self._events: asyncio.Queue[WatchEvent] = asyncio.Queue()

    async def changes(self) -> AsyncIterator[ZnodeChange]:
        """Yield each change after the initial state. Raises `SessionExpired` when the session ends."""
        async for _ in self._visit(self._root):
            pass  # the initial state is not reported
        while True:
            event = await self._events.get()
            path = event.path
            if event.event_type == WatchEvent.SESSION_ENDED:
                raise SessionExpired("the session has expired")
            if event.event_type == EventType.CHILDREN_CHANGED:
                changes = self._visit_children(path)
            elif event.event_type == EventType.DATA_CHANGED:
                changes = self._visit(path, children=False)
            else:
                if self._revisions.pop(path, None) is not None:
                    yield path, b"", None
                # The znode may have been recreated, which its parent's list of children would not reveal.
                changes = self._visit(path)
            async for item in changes:
                yield item

    async def _visit(self, path: str, *, children: bool = True) -> AsyncIterator[ZnodeChange]:
        try:
            data, stat = await _repeat(lambda: self._read(path))
        except NoNode:
            return
        if self._revisions.get(path) != stat.mzxid:
            self._revisions[path] = stat.mzxid
            yield path, data, stat
        if children and self._recursive:
            async for item in self._visit_children(path):
                yield item

    async def _read(self, path: str) -> tuple[bytes, Stat]:
        """Read a znode and set a watch on it. The root is watched even if it is missing. Raises `NoNode`."""
        try:
            return await self._client.get(path, self._events.put_nowait)
        except NoNode:
            if path != self._root or await self._client.exists(path, self._events.put_nowait) is None:
                raise
        return await self._client.get(path)

    async def _visit_children(self, path: str) -> AsyncIterator[ZnodeChange]:
        try:
            names = await _repeat(lambda: self._client.get_children(path, self._on_children))
        except NoNode:
            return
        for name in sorted(names):
            child = f"{path.rstrip('/')}/{name}"
            if child not in self._revisions and child != self._excluded_path:
                async for item in self._visit(child):
                    yield item

    def _on_children(self, event: WatchEvent) -> None:
        # Ignore deletions, because the data watch reports them too.
        if event.event_type == EventType.CHILDREN_CHANGED:
            self._events.put_nowait(event)


async def _repeat[R](read: Callable[[], Awaitable[R]]) -> R:
    """Repeat a read after each lost connection. It has no deadline, because a watch lasts as long as its session."""
    while True:
        with suppress(ConnectionLoss):
            return await read()
