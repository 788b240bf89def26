"""Changes of a znode and of all below it, by ZooKeeper's watches, each of which tells of one change only."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import TypeAlias

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import NoNode, SessionExpired
from quorate.client.zookeeper.watches import WatchEvent
from quorate.wire.zookeeper.protocol import EventType, Stat

Found: TypeAlias = tuple[str, bytes, Stat | None]
"""Path, data and stat; without a stat the znode was deleted."""


class ZnodeTree:
    """What is known of a subtree.  Of several changes in quick succession only the last may be told."""

    def __init__(self, client: ZooKeeperClient, top: str, *, below: bool, skip: str) -> None:
        self._client = client
        self._top = top
        self._below = below
        self._skip = skip
        self._revisions: dict[str, int] = {}
        """Path -> zxid of its last change that was told, for those that exist."""
        self._events: asyncio.Queue[WatchEvent] = asyncio.Queue()

    async def changes(self) -> AsyncIterator[Found]:
        """From now on.  Raises SessionExpired."""
        async for _ in self._visit(self._top):
            pass  # what is there already is no change
        while True:
            event = await self._events.get()
            path = event.path
            if event.event_type == WatchEvent.SESSION_ENDED:
                raise SessionExpired("the session has expired")
            if event.event_type == EventType.CHILDREN_CHANGED:
                found = self._visit_children(path)
            elif event.event_type == EventType.DATA_CHANGED:
                found = self._visit(path, children=False)
            else:
                if self._revisions.pop(path, None) is not None:
                    yield path, b"", None
                # It may be there again: its parent's watch cannot tell that it was away.
                found = self._visit(path)
            async for item in found:
                yield item

    async def _visit(self, path: str, *, children: bool = True) -> AsyncIterator[Found]:
        try:
            data, stat = await self._read(path)
        except NoNode:
            return
        if self._revisions.get(path) != stat.mzxid:
            self._revisions[path] = stat.mzxid
            yield path, data, stat
        if children and self._below:
            async for item in self._visit_children(path):
                yield item

    async def _read(self, path: str) -> tuple[bytes, Stat]:
        """Watched from now on; the top also while it does not exist.  Raises NoNode."""
        try:
            return await self._client.get(path, self._events.put_nowait)
        except NoNode:
            if path != self._top or await self._client.exists(path, self._events.put_nowait) is None:
                raise
        return await self._client.get(path)

    async def _visit_children(self, path: str) -> AsyncIterator[Found]:
        try:
            names = await self._client.get_children(path, self._on_children)
        except NoNode:
            return
        for name in sorted(names):
            child = f"{path.rstrip('/')}/{name}"
            if child not in self._revisions and child != self._skip:
                async for item in self._visit(child):
                    yield item

    def _on_children(self, event: WatchEvent) -> None:
        # Of a deletion the watch of the data tells, too.
        if event.event_type == EventType.CHILDREN_CHANGED:
            self._events.put_nowait(event)
