"""Submits a ZooKeeper frontend's commands in batches, enforcing the quota and throttling large writes.

Large writes are throttled so that the small writes of other clients can run between them. A connection stops parsing
after a large write until that write is answered, which preserves the connection's order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container
from typing import Final

from quorate.services.api import LARGE_COMMAND_BYTES, Group
from quorate.services.zookeeper.server import quota
from quorate.services.zookeeper.server.connection import Connection, PauseReason, PendingWrite
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.pending_requests import Waiter

MAX_LARGE_BATCH_BYTES: Final = 512 << 10
"""Maximum size of a batch, unless it is a single write. The next batch waits until all nodes have applied it."""
MULTI_WEIGHT: Final = 8
"""Small multis are also queued while the write pipeline is full. Their size is multiplied by this weight."""


class LargeWriteQueue:
    """Releases large ZooKeeper writes one batch at a time, so that small writes can run between them."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._queue: deque[tuple[bytes, PendingWrite]] = deque()
        self._in_flight: list[PendingWrite] = []

    def __bool__(self) -> bool:
        """Return whether any writes are queued."""
        return bool(self._queue)

    def add(self, command: bytes, write: PendingWrite) -> None:
        """Queue a write until `release_batch` releases it."""
        self._queue.append((command, write))

    def release_batch(self, commands: list[bytes], waiters: list[Waiter]) -> None:
        """Append the next batch to `commands` and `waiters` if the previous one has completed.

        Writes of clients that have disconnected in the meantime are dropped.
        """
        if any(map(_is_pending, self._in_flight)) or not self._group.followers_caught_up():
            return
        self._in_flight.clear()
        size_bytes = 0
        while self._queue:
            command, write = self._queue[0]
            if _is_pending(write):
                size_bytes += len(command) * (1 if len(command) >= LARGE_COMMAND_BYTES else MULTI_WEIGHT)
                if self._in_flight and size_bytes > MAX_LARGE_BATCH_BYTES:
                    return
                commands.append(command)
                waiters.append(write)
                self._in_flight.append(write)
            self._queue.popleft()

    def discard(self, connections: Container[Connection]) -> None:
        """Drop the queued writes of connections that lost an earlier write."""
        self._queue = deque(item for item in self._queue if item[1].connection not in connections)


def _is_pending(write: PendingWrite) -> bool:
    return write in write.connection.in_flight


class CommandSubmitter:
    """Submits a ZooKeeper frontend's pending commands as one batch, subject to the storage quota and backpressure."""

    def __init__(self, context: ServerContext[Connection]) -> None:
        self._context = context
        self._pipeline = context.pipeline
        self.large_writes = LargeWriteQueue(context.group)
        self._paused: dict[Connection, None] = {}
        """Connections that are paused until the group accepts more commands."""
        self._failed: dict[Connection, None] = {}
        """Connections that lost a write, and whose later writes must be dropped before the next submission."""

    def submit(self) -> None:
        """Submit all pending commands in their order."""
        context, pipeline = self._context, self._pipeline
        if self._failed:
            self._drop_later_writes()
        if self.large_writes:
            self.large_writes.release_batch(pipeline.commands, pipeline.waiters)
        if pipeline.commands and quota.is_exceeded(context.store.tree, context.config.limits.quota_bytes):
            context.log_throttled("quota", "the znodes have reached limits.quota_bytes; only deletions are accepted")
            pipeline.commands, pipeline.waiters = quota.reject_growing_writes(pipeline.commands, pipeline.waiters)
        if not pipeline.commands:
            return
        batch, pipeline.commands = pipeline.commands, []
        waiters, pipeline.waiters = pipeline.waiters, []
        pipeline.submit(batch, waiters)
        if context.group.is_overloaded():
            for waiter in waiters:
                if isinstance(waiter, PendingWrite):
                    self._paused[waiter.connection] = None
                    waiter.connection.pause(PauseReason.OVERLOADED)

    def discard_writes(self, connections: dict[Connection, None]) -> None:
        """Exclude the pending writes of these connections from the next submission."""
        if self._pipeline.commands or self.large_writes:
            self._failed.update(connections)

    def _drop_later_writes(self) -> None:
        """Drop the pending writes of connections that lost an earlier write.

        A peer link can fail in the same poll that delivers the client's next write. Applying only that write would
        leave a gap in the client's sequence.
        """
        failed, self._failed = self._failed, {}
        remaining = [
            (command, waiter)
            for command, waiter in zip(self._pipeline.commands, self._pipeline.waiters, strict=True)
            if not (isinstance(waiter, PendingWrite) and waiter.connection in failed)
        ]
        self._pipeline.commands = [command for command, _ in remaining]
        self._pipeline.waiters = [waiter for _, waiter in remaining]
        self.large_writes.discard(failed)

    def resume_paused(self) -> None:
        """Resume the connections that were paused by the group's backpressure."""
        paused, self._paused = self._paused, {}
        for connection in paused:
            connection.unpause(PauseReason.OVERLOADED)

    def connection_lost(self, connection: Connection) -> None:
        """Stop tracking a closed connection."""
        self._paused.pop(connection, None)
