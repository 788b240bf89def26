"""Runs on a shard's leader during a reshard, and transfers the shard's outgoing slots and their rows to other shards.

The slots move in batches that are small enough for a short freeze. For each batch the mover:

1. asks the target whether it can take the rows, because a `Release` cannot be undone;
2. logs `Release`, after a `Drain` if prepared transactions hold locks in the slots;
3. sends the rows to the target in `Adopt` commands;
4. records the move in the slot map;
5. purges the rows.

The mover keeps no progress of its own. A new leader finds an unfinished batch in `Ownership.released`, and repeats the
steps from the third, which are idempotent (see `store.slot_moves`). The slots are frozen meanwhile, so followers keep a
`SlotIndex` too. Only a replica that has just restarted or installed a snapshot must scan the shard first.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from functools import partial
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from quorate.common.backoff import RetryDelays
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.services.api import STORAGE_SHORTAGES, Group, RejectReason
from quorate.services.common.shard_map import MoveObstacle, ShardId, SlotMove
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.quota import Quota
from quorate.services.objects.resharding.slot_index import SlotIndex
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.routing.messages import OfferOutcome, OfferSlots, SubmitCommand
from quorate.services.objects.routing.shard_client import ShardClient, ShardGone
from quorate.services.objects.store.commands import Adopt, Drain, MoveCommand, Purge, Release
from quorate.services.objects.store.ownership import SlotState
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.sharded import RouterHost

_log = logging.getLogger(__name__)

RETRY_DELAY_S: Final = 0.05
BLOCKED_DELAY_S: Final = 0.5
"""The time between two offers to a target that has no room."""
LOCK_POLL_INTERVAL_S: Final = 0.005
PATIENCE_S: Final = 2.0
"""A wait for the target or for locks counts as an obstacle after this time."""
REPORT_TIMEOUT_MS: Final = 1000
"""How long an offer waits for the usage reports of peers, which are due every half second."""
COUNTERS: Final = ("moved_slots", "moved_rows", "moved_bytes", "moves_delayed_by_locks")


class MovingShard(Protocol):
    """The part of `ShardFrontend` that the mover needs."""

    @property
    def shard_id(self) -> ShardId: ...

    @property
    def store(self) -> ObjectsStore: ...

    @property
    def group(self) -> Group: ...

    @property
    def quota(self) -> Quota: ...

    async def submit(
        self, command: bytes, term: int | None = None, rows: int = 0
    ) -> ApplyResult | RejectReason | None: ...


class SlotMover:
    """Runs the slot moves whose source is this shard while this node leads it, and responds to other shards' offers."""

    def __init__(
        self, shard: MovingShard, host: RouterHost, client: ShardClient, locator: ShardLocator, scheduler: Scheduler
    ) -> None:
        self._shard: Final = shard
        self._store: Final = shard.store
        self._host: Final = host
        self._client: Final = client
        self._locator: Final = locator
        self._scheduler: Final = scheduler
        self._tasks: Final = BackgroundTasks()
        self._task: asyncio.Task[None] | None = None
        self._term: int | None = None
        """The term in which `_task` was started, or None if this node did not lead the shard."""
        self._index: SlotIndex | None = None
        self._map_changed: Final = asyncio.Event()
        self._obstacle = MoveObstacle.NONE
        self._blocked_target = 0
        self._delayed_version = 0
        """The version of the last move that had to wait for a lock."""
        self._counts: Final = Counter(dict.fromkeys(COUNTERS, 0))

    @property
    def is_active(self) -> bool:
        return self._task is not None and not self._task.done()

    def wake(self) -> None:
        """Start moving or, on a follower, indexing the slots that leave this shard. Call it when the map changes."""
        self._map_changed.set()
        if self.is_active:
            return
        self._term = self._leading_term()
        if self._remaining_moves():
            self._task = self._tasks.spawn(self._run())
        else:
            self._close_index()

    def on_leadership_change(self) -> None:
        if self._term != self._leading_term():
            self._cancel()
        self.wake()

    def stop(self) -> None:
        self._cancel()
        self._close_index()

    def _cancel(self) -> None:
        self._tasks.cancel()
        self._task, self._obstacle, self._blocked_target = None, MoveObstacle.NONE, 0

    def _leading_term(self) -> int | None:
        return self._shard.group.leadership.term if self._locator.is_leading(self._shard.shard_id) else None

    def stats(self) -> dict[str, int]:
        """Return the counts of what this replica has moved as the leader, and the reason why it is waiting."""
        return {**self._counts, "move_obstacle": int(self._obstacle), "move_obstacle_shard": self._blocked_target}

    # --- on the source ---------------------------------------------------------------------------------

    def _remaining_moves(self) -> list[SlotMove]:
        released = None if self._term is None else self._store.ownership.released
        moves = [move for move in self._locator.map.pending_moves() if move.source == self._shard.shard_id]
        return moves if released is None else [released, *moves]

    async def _run(self) -> None:
        while moves := self._remaining_moves():
            ownership, move = self._store.ownership, moves[0]
            is_next = move == self._locator.map.next_move()
            if not is_next and move != ownership.released:
                await self._wait_for_map()
            elif self._index is None or not self._index.covers(move):
                self._close_index()
                self._index = SlotIndex(self._store, moves)
            elif not self._index.is_built:
                await self._scheduler.run(self._index.build(), Priority.BULK)
            elif self._term is None:
                await self._wait_for_map()
            elif move == ownership.released:
                await self._complete(self._index, move)
            elif move.version > ownership.version:
                await self._try_release(self._index, move)
            else:
                await self._wait_for_map()
        self._close_index()

    async def _wait_for_map(self) -> None:
        self._map_changed.clear()
        await self._map_changed.wait()

    def _close_index(self) -> None:
        if self._index is not None:
            self._scheduler.spawn(self._index.close(), Priority.BACKGROUND)
            self._index = None

    async def _try_release(self, index: SlotIndex, move: SlotMove) -> None:
        """Release the first slots of a move, or else do something that brings this closer."""
        if self._locator.map.is_cancelled:
            self._report(MoveObstacle.NONE, move)
            if not await self._submit(Release(replace(move, end=move.start))):
                await asyncio.sleep(RETRY_DELAY_S)
            return
        store = self._store
        draining_count = store.ownership.count(move.start, move.end, SlotState.DRAINING)
        # A draining batch must not grow, because the additional slots may have new locks.
        batch = index.first_batch(replace(move, end=move.start + draining_count) if draining_count else move)
        offered_bytes = index.quota_bytes(batch)
        obstacle = await self._offer(batch, offered_bytes)
        # The offer may have waited for the target's first election, while clients kept writing to the slots.
        if self._can_abandon_batch() or index.has_outgrown(batch, offered_bytes):
            return
        if obstacle is not MoveObstacle.NONE:
            self._report(obstacle, batch)
            if draining_count:
                await self._submit(Drain(replace(batch, end=batch.start)))
            has_no_room = obstacle in (MoveObstacle.QUOTA, MoveObstacle.DISK_FULL)
            await asyncio.sleep(BLOCKED_DELAY_S if has_no_room else RETRY_DELAY_S)
            return
        if not draining_count:
            has_copied = False
            for part in index.shared_parts(batch):
                await self._send(part)
                if self._can_abandon_batch():
                    return  # The part may not have arrived.
                has_copied = True
            if has_copied:
                return  # That may have taken long, so the offer is out of date.
        if not store.prepared.touches(batch.start, batch.end) and await self._submit(Release(batch)):
            self._report(MoveObstacle.NONE, batch)
        elif draining_count or await self._submit(Drain(batch)):
            await self._wait_for_locks(batch)

    def _can_abandon_batch(self) -> bool:
        return self._locator.map.is_cancelled and self._store.ownership.released is None

    async def _offer(self, batch: SlotMove, size_bytes: int) -> MoveObstacle:
        try:
            async with asyncio.timeout(PATIENCE_S):
                outcome: OfferOutcome = await self._client.request(batch.target, OfferSlots(batch, size_bytes))
        except TimeoutError, ShardGone:
            return MoveObstacle.NO_LEADER
        return outcome.obstacle

    async def _wait_for_locks(self, batch: SlotMove) -> None:
        if self._delayed_version != batch.version and self._store.prepared.touches(batch.start, batch.end):
            self._delayed_version = batch.version
            self._counts["moves_delayed_by_locks"] += 1
        deadline_ms = self._host.now_ms() + PATIENCE_S * 1000
        backoff = RetryDelays(LOCK_POLL_INTERVAL_S, RETRY_DELAY_S, self._host.random)
        while self._store.prepared.touches(batch.start, batch.end):
            if self._host.now_ms() >= deadline_ms:
                self._report(MoveObstacle.LOCKS, batch)
                return
            await backoff.sleep()

    async def _complete(self, index: SlotIndex, batch: SlotMove) -> None:
        """Transfer released slots to the target, record that in the map, and purge them."""
        if self._locator.map.version < batch.version:
            if batch.start < batch.end:
                for part in index.parts(batch):
                    await self._send(part)
            # The source may be dropped as soon as the map records its last move.
            self._counts["moved_slots"] += batch.end - batch.start
            while self._locator.map.version < batch.version and not await self._host.finish_slot_move(batch):  # noqa: ASYNC110
                await asyncio.sleep(RETRY_DELAY_S)
        while self._store.ownership.released == batch:
            await self._submit(index.next_purge(batch))

    async def _send(self, part: Adopt) -> None:
        """Return once the target has applied a part, however long that takes, or the batch can be abandoned."""
        request = SubmitCommand(msgspec.msgpack.encode(part), _row_count(part))
        while True:
            if self._can_abandon_batch():
                return
            try:
                async with asyncio.timeout(5 * PATIENCE_S if self._obstacle else PATIENCE_S):
                    outcome = await self._client.request(part.move.target, request)
            except TimeoutError:
                self._report(MoveObstacle.NO_LEADER, part.move)
                continue
            except ShardGone:
                return  # A shard is dropped only by a later reshard, so this move is complete.
            if isinstance(outcome.result, int):
                break
            if obstacle := _obstacle_of(outcome.result or outcome.rejection):
                self._report(obstacle, part.move)
            elif isinstance(outcome.result, Aborted):
                _log.error(
                    "shard %d refused the rows of %s: %s", part.move.target, part.move, outcome.result.reason.value
                )
                await asyncio.sleep(PATIENCE_S)
            await asyncio.sleep(RETRY_DELAY_S)
        self._report(MoveObstacle.NONE, part.move)
        self._counts.update(moved_rows=request.rows, moved_bytes=len(request.command))

    async def _submit(self, command: MoveCommand) -> bool:
        """Log a command on this shard, and return whether it is known to have succeeded."""
        rows = _row_count(command) if isinstance(command, Purge) else 0
        outcome = await self._shard.submit(msgspec.msgpack.encode(command), self._term, rows)
        if not isinstance(outcome, int) and not _is_locked(outcome):
            await asyncio.sleep(RETRY_DELAY_S)
        return isinstance(outcome, int)

    def _report(self, obstacle: MoveObstacle, move: SlotMove) -> None:
        if obstacle is self._obstacle:
            return
        self._obstacle, self._blocked_target = obstacle, move.target if obstacle else 0
        if obstacle is MoveObstacle.NONE:
            _log.info("the move of slots from shard %d to shard %d is no longer waiting", move.source, move.target)
        else:
            level = logging.INFO if obstacle is MoveObstacle.PURGE else logging.WARNING
            _log.log(level, "%s", obstacle.describe(move.source, move.target))

    # --- on the target ---------------------------------------------------------------------------------

    async def on_offer(self, offer: OfferSlots) -> OfferOutcome | None:
        """Check the quota and the disks, and log an empty part to find out whether the shard has a quorum."""
        if not await self._has_room_for(offer):
            return OfferOutcome(MoveObstacle.QUOTA)
        # Clients keep writing until the rows arrive, so the disks need more space than the rows alone.
        if not self._shard.group.has_space_for(max(1, 2 * offer.size_bytes)):
            return OfferOutcome(MoveObstacle.DISK_FULL)
        outcome = await self._shard.submit(msgspec.msgpack.encode(Adopt(offer.move)), self._shard.group.leadership.term)
        obstacle = _obstacle_of(outcome)
        return OfferOutcome(obstacle) if obstacle or isinstance(outcome, int) else None

    async def _has_room_for(self, offer: OfferSlots) -> bool:
        """Check the quotas. If the answer depends on earlier batches, wait until the nodes have reported them.

        Batches follow each other faster than reports, and a node may have received them through its other shards.
        The cluster moves one batch at a time, so no other arrives during the wait.
        """
        host, quota, move = self._host, self._shard.quota, offer.move
        quota.node.count_offer(move.version, offer.size_bytes)
        receivers = {*filter(host.is_connected, host.replicas(move.target))} - {*host.replicas(move.source)}
        has_room = partial(quota.has_room_for, offer.size_bytes, receivers, host.node_id)
        deadline_ms = host.now_ms() + REPORT_TIMEOUT_MS
        while has_room(is_sure=False) != has_room(is_sure=True) and host.now_ms() < deadline_ms:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_DELAY_S)
        return has_room(is_sure=False)


def _obstacle_of(outcome: ApplyResult | RejectReason | None) -> MoveObstacle:
    """Return the lasting cause of an `Adopt` command's failure, if it has one."""
    if outcome in STORAGE_SHORTAGES:
        return MoveObstacle.DISK_FULL
    return MoveObstacle.PURGE if _is_locked(outcome) else MoveObstacle.NONE


def _is_locked(outcome: ApplyResult | RejectReason | None) -> bool:
    return isinstance(outcome, Aborted) and outcome.reason is AbortReason.LOCKED


def _row_count(command: Adopt | Purge) -> int:
    return len(command.objects) + len(command.results) + len(command.tasks) + len(command.decisions)
