"""Submits the pending commands of a ZooKeeper frontend to the replication group.

Large writes are throttled so that the small writes of other clients can run between them. A connection stops parsing
after a large write until that write is answered, which preserves the connection's order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container
from typing import Final

from quorate.services.api import LARGE_COMMAND_BYTES, Group
from quorate.services.zookeeper.server import quota
from quorate.services.zookeeper.server.connection import Connection, Stall, Write
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.pending_requests import Waiter

TOGETHER_BYTES: Final = 512 << 10
"""At most so many bytes go together, or one larger write.  The next waits until all nodes have applied them."""
MULTI_WEIGHT: Final = 8
"""Small multis wait here while the `pipeline` is full.  Each of their bytes counts so many times."""


class LargeWrites:
    """A queue of large writes that releases one batch at a time."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._waiting: deque[tuple[bytes, Write]] = deque()
        self._under_way: list[Write] = []

    def __bool__(self) -> bool:
        """Whether some wait."""
        return bool(self._waiting)

    def add(self, command: bytes, write: Write) -> None:
        """`take` brings it."""
        self._waiting.append((command, write))

    def take(self, commands: list[bytes], waiters: list[Waiter]) -> None:
        """Add those that may go now.  If its client has gone while it waited, a write is not done."""
        if any(map(_is_awaited, self._under_way)) or not self._group.is_followed():
            return
        self._under_way.clear()
        size_bytes = 0
        while self._waiting:
            command, write = self._waiting[0]
            if _is_awaited(write):
                size_bytes += len(command) * (1 if len(command) >= LARGE_COMMAND_BYTES else MULTI_WEIGHT)
                if self._under_way and size_bytes > TOGETHER_BYTES:
                    return
                commands.append(command)
                waiters.append(write)
                self._under_way.append(write)
            self._waiting.popleft()

    def drop(self, connections: Container[Connection]) -> None:
        """An earlier write of theirs was lost."""
        self._waiting = deque(item for item in self._waiting if item[1].connection not in connections)


def _is_awaited(write: Write) -> bool:
    return write in write.connection.in_flight


class Submitter:
    """Submits the commands in `Pipeline.commands` as one batch, subject to the storage quota and to backpressure."""

    def __init__(self, context: ServerContext[Connection]) -> None:
        self._context = context
        self._pipeline = context.pipeline
        self.large_writes = LargeWrites(context.group)
        self._congested: dict[Connection, None] = {}
        """Connections that are paused until the group accepts more commands."""
        self._broken: dict[Connection, None] = {}
        """Connections that lost a write, and whose later writes must be dropped before the next submission."""

    def submit(self) -> None:
        """Submit all pending commands in their order."""
        context, pipeline = self._context, self._pipeline
        if self._broken:
            self._drop_later_writes()
        if self.large_writes:
            self.large_writes.take(pipeline.commands, pipeline.waiters)
        if pipeline.commands and quota.is_used_up(context.store.tree, context.config.quota_bytes):
            context.log_once("quota", "the znodes take all of limits.quota_bytes: only deletions are done")
            pipeline.commands, pipeline.waiters = quota.refuse_growth(pipeline.commands, pipeline.waiters)
        if not pipeline.commands:
            return
        batch, pipeline.commands = pipeline.commands, []
        waiters, pipeline.waiters = pipeline.waiters, []
        pipeline.submit(batch, waiters)
        if context.group.congested():
            for waiter in waiters:
                if isinstance(waiter, Write):
                    self._congested[waiter.connection] = None
                    waiter.connection.stall(Stall.CONGESTED)

    def discard_writes(self, connections: dict[Connection, None]) -> None:
        """Exclude the pending writes of these connections from the next submission."""
        if self._pipeline.commands or self.large_writes:
            self._broken.update(connections)

    def _drop_later_writes(self) -> None:
        """A link may end in the poll that also brought the client's next write: done alone, that would leave a gap."""
        broken, self._broken = self._broken, {}
        kept = [
            (command, waiter)
            for command, waiter in zip(self._pipeline.commands, self._pipeline.waiters, strict=True)
            if not (isinstance(waiter, Write) and waiter.connection in broken)
        ]
        self._pipeline.commands = [command for command, _ in kept]
        self._pipeline.waiters = [waiter for _, waiter in kept]
        self.large_writes.drop(broken)

    def resume_congested(self) -> None:
        """Resume the connections that were paused by the group's backpressure."""
        congested, self._congested = self._congested, {}
        for connection in congested:
            connection.unstall(Stall.CONGESTED)

    def connection_lost(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self._congested.pop(connection, None)
