"""Follows the objects that one node's clients watch, wherever their shards are.

Every state that a watcher receives comes from an ordinary strong read. The reads of one object run one after another,
and a watcher gets only the results of reads that began after it joined. So a watch never goes backwards, even if it
continues on another node. All watchers of an object share these reads.

To learn when to read again, the node long-polls each watched shard for the keys that were written since its last poll.
Idle watches thus cost one poll per shard, and replicas keep no state about them. Whenever the keys are not known, the
node reads all watched objects of the shard again: after a snapshot installation, a slot move, a recovery, or several
unanswered polls. A replica responds only after a read index, so a node that is cut off cannot mistake that for an
idle shard. If it also knows no leader, it ends the watches with an error, so that their clients try another node.

A poll for each object would make idle watches expensive, and subscriptions on the replicas would have to survive
failovers and move with their slots.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from quorate._stored_names import error_name
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.errors import ObjectNotFound
from quorate.objects.protocol.messages import READ_FIELDS, ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.result import (
    STRONG_READ,
    ObjectReadOptions,
    RequestResult,
    await_result,
    no_quorum_reason,
    shard_failure,
)
from quorate.services.objects.routing.locator import LocalShard, ShardLocator
from quorate.services.objects.routing.messages import PolledWrites, PollWrites
from quorate.services.objects.routing.reads import ReadRouter
from quorate.services.objects.routing.shard_client import RESEND_INTERVAL_S, ShardClient, ShardGone
from quorate.services.objects.store.commands import object_key

POLL_HOLD_S: Final = 0.8 * RESEND_INTERVAL_S
"""How long a replica waits for a write. It responds before the poll would be sent to the next replica."""
POLL_TIMEOUT_S: Final = 2.0
TIMEOUTS_PER_READ: Final = 2
"""A poll that times out loses no keys, because the next one covers the same writes. Reading all objects only reveals an
outage, and would add to an overload, so it takes this many timeouts in a row.
"""
POLL_PAUSE_S: Final = 0.025
"""The pause between two polls, which limits how often a frequently written object is read and sent."""
PAUSE_PER_WATCHER_S: Final = 0.001
MAX_PAUSE_S: Final = 1.0
"""An object with many watchers is sent less often. Without a pause, 1,000 of them make its calls six times slower."""
HOLD_PER_WATCHER_S: Final = 0.0004
"""Four times the cost of sending. If this adds up to more than the pause, only new watchers get a state meanwhile."""
READ_TIMEOUT_S: Final = 3.0
_CLIENT_READ: Final = ObjectReadOptions(is_client=True)
WAKE_WORK: Final = 100
"""The scheduler is charged this much for each task that is woken to read or to send a state."""
BYTES_PER_WAKE: Final = 32 << 10
"""Sending this much of a state counts as one more watcher, for the scheduler and for the pause."""


def is_failure(result: RequestResult) -> bool:
    """Return whether a result ends a watch. The absence of an object is one of its states."""
    return result.problem is not None and result.problem.name != error_name(ObjectNotFound)


class Watcher:
    """One client's watch. It holds only the latest result, so a slow client skips states."""

    def __init__(self) -> None:
        self._revision: int | None = None
        self._unread: RequestResult | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._has_failed = False

    @property
    def is_new(self) -> bool:
        return self._revision is None

    def needs(self, result: RequestResult) -> bool:
        return not self._has_failed and (result.revision != self._revision or is_failure(result))

    def deliver(self, result: RequestResult) -> None:
        if self.needs(result):
            self._revision, self._unread, self._has_failed = result.revision, result, is_failure(result)
            self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def next(self, timeout_s: float | None) -> RequestResult | None:
        """Return the next result, or None if there is none in time. No result follows one that `is_failure`."""
        if self._unread is None:
            # Every heartbeat is a timeout, and `asyncio.timeout` would raise two exceptions for it.
            loop = asyncio.get_running_loop()
            self._waiter = loop.create_future()
            timer = None if timeout_s is None else loop.call_later(timeout_s, self._wake)
            try:
                await self._waiter
            finally:
                if timer is not None:
                    timer.cancel()
        result, self._unread = self._unread, None
        return result


class _WatchedObject:
    """An object that has watchers on this node."""

    def __init__(self, target: ObjectName) -> None:
        self.target: Final = target
        self.key: Final = object_key(target)
        self.watchers: Final[dict[Watcher, None]] = {}
        self.needs_read: Final = asyncio.Event()
        self.held_until_s = 0.0
        """The time before which changes are not sent. See `HOLD_PER_WATCHER_S`."""


class WatchHub:
    """Delivers the states of objects to one node's watchers, and responds to the polls of all nodes."""

    def __init__(
        self,
        locator: ShardLocator,
        client: ShardClient,
        reads: ReadRouter,
        scheduler: Scheduler,
        tasks: BackgroundTasks,
    ) -> None:
        self._locator: Final = locator
        self._client: Final = client
        self._reads: Final = reads
        self._scheduler: Final = scheduler
        self._tasks: Final = tasks
        self._objects: Final[dict[ObjectName, _WatchedObject]] = {}
        self._polled: Final[dict[ShardId, dict[bytes, _WatchedObject]]] = {}
        """The watched objects of each shard that is being polled, by row key."""
        self.watcher_count = 0
        client.register(PollWrites, self._serve, needs_leader=False)

    @contextlib.contextmanager
    def watch(self, target: ObjectName) -> Iterator[Watcher]:
        """Watch an object for the duration of a block. The first result is its current state."""
        watched = self._objects.get(target)
        if watched is None:
            watched = self._objects[target] = _WatchedObject(target)
            self._tasks.spawn(self._follow(watched))
        watcher = Watcher()
        watched.watchers[watcher] = None
        watched.needs_read.set()
        self.watcher_count += 1
        try:
            yield watcher
        finally:
            self.watcher_count -= 1
            del watched.watchers[watcher]
            if not watched.watchers:
                watched.needs_read.set()  # Lets `_follow` end.

    async def _follow(self, watched: _WatchedObject) -> None:
        shard = self._locator.owner(key_slot(watched.target.key))
        while watched.watchers:
            if shard not in self._polled:
                self._polled[shard] = {}
                self._tasks.spawn(self._poll(shard))
            # This precedes the read, so that the polls report every write that the read does not see.
            self._polled[shard][watched.key] = watched
            watched.needs_read.clear()
            owner = await self._read(watched)
            if owner is None or owner == shard:
                await watched.needs_read.wait()
            del self._polled[shard][watched.key]
            shard = shard if owner is None else owner
        del self._objects[watched.target]

    async def _read(self, watched: _WatchedObject) -> ShardId | None:
        """Deliver the object's current state. Return the shard that has served it, or None after a failure."""
        watchers = [*watched.watchers]  # A watcher that joins later may have seen a newer state on another node.
        read = partial(self._reads.submit, watched.target, READ_FIELDS, _CLIENT_READ, READ_TIMEOUT_S)
        result = await await_result(read)
        assert result is not None, "reading the fields has no effects"
        watchers = [watcher for watcher in watchers if watcher.needs(result)]
        weight = 1 + len(result.value) // BYTES_PER_WAKE
        loop = asyncio.get_running_loop()
        held_s = 0.0 if is_failure(result) else watched.held_until_s - loop.time()
        if held_s > 0:
            watchers = [watcher for watcher in watchers if watcher.is_new]
            watched.needs_read.set()
        await self._wake((partial(watcher.deliver, result) for watcher in watchers), weight)
        hold_s = len(watchers) * weight * HOLD_PER_WATCHER_S
        if held_s <= 0 and hold_s > MAX_PAUSE_S:
            watched.held_until_s = loop.time() + hold_s
        if (pause_s := max(held_s, len(watchers) * weight * PAUSE_PER_WATCHER_S)) > POLL_PAUSE_S or held_s > 0:
            await asyncio.sleep(min(pause_s, MAX_PAUSE_S))
        return None if is_failure(result) else result.token.indexes[0][0]

    async def _poll(self, shard: ShardId) -> None:
        objects = self._polled[shard]
        revision: int | None = None
        timeout_count = 0
        while objects:
            try:
                async with asyncio.timeout(POLL_TIMEOUT_S):
                    polled: PolledWrites = await self._client.request_any(shard, PollWrites(revision))
                revision, keys = polled.revision, polled.keys
                timeout_count = 0
            except ShardGone:
                keys = None
            except TimeoutError:
                timeout_count += 1
                keys = () if timeout_count % TIMEOUTS_PER_READ else None
                if self._locator.is_leaderless(shard):
                    await self._end_watches(shard)
            changed = [*objects.values()] if keys is None else [objects[key] for key in keys if key in objects]
            if changed:
                await self._wake(watched.needs_read.set for watched in changed)
            await asyncio.sleep(POLL_PAUSE_S)
        del self._polled[shard]

    async def _end_watches(self, shard: ShardId) -> None:
        """End the watches of a shard without a leader. A read would delay that error by `READ_TIMEOUT_S`."""
        failure = shard_failure(shard, no_quorum_reason(shard))
        watchers = [watcher for watched in self._polled[shard].values() for watcher in watched.watchers]
        await self._wake(partial(watcher.deliver, failure) for watcher in watchers)

    async def _wake(self, callbacks: Iterable[Callable[[], None]], weight: int = 1) -> None:
        def steps() -> Steps[None]:
            for callback in callbacks:
                callback()
                yield weight * WAKE_WORK

        await self._scheduler.run(steps(), Priority.FOREGROUND if weight == 1 else Priority.BULK, self)

    async def _serve(self, shard: LocalShard, request: PollWrites) -> PolledWrites | None:
        if not shard.has_caught_up:
            return None
        store, writes = shard.store, shard.store.recent_writes
        if writes.keys_after(request.revision, store.revision) == []:
            was_written = asyncio.Event()
            writes.listeners[was_written.set] = None
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_HOLD_S):
                        await was_written.wait()
            finally:
                del writes.listeners[was_written.set]
        if await shard.read_gate.wait(STRONG_READ) is None:
            return None
        keys = writes.keys_after(request.revision, store.revision)
        if keys is None:
            return PolledWrites(store.revision, None)
        # The transaction that holds a lock may have committed on another shard. A read waits for its outcome, or fails.
        keys += store.locks.write_locked_keys(b"", b"\xff")
        return PolledWrites(store.revision, tuple(dict.fromkeys(keys)))
