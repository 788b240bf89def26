"""The one place that persists, then sends, then applies, for all groups of a node.

What happens in one turn of the event loop becomes one *block*: the records of all groups go
into the log in one write with one sync, and each peer gets one frame or two.  While a block is
under way arriving commands gather for the next one: group commit falls out by itself.

    step      replica.step(event)      effects are gathered, nothing leaves
    flush     outbox.flush             what steps left for which a peer waits: answers, in the first place
              group.flush              what the doors submitted is proposed
              outbox.flush             messages that need not wait: the leader's peers write while it does
              log.write                one block
              log.sync                 inline on a fast disk, aside on a slow one (storage.sync_policy)
              Persisted, outbox.flush  what waited for the disk leaves: acknowledgements and votes
              group.apply              committed entries, results to the doors
    later     outbox.flush             news of the commit, if they have not left with something else by then

A turn that brought no records applies first: replies do not wait for the next block's sync.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from quorate.consensus.api.replica import Effects, Event, Persisted, Send, SendSnapshot, Tick
from quorate.node.monitoring.stall_detector import StallDetector
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.outbox import AT_ONCE, LATER, Outbox
from quorate.storage.disk.api import DiskFull
from quorate.storage.wal.log import Log
from quorate.storage.wal.sync_policy import SyncPolicy

_log = logging.getLogger(__name__)

FULL_RETRY_S = 1.0
LATE_TICK_MS = 50
"""A tick that comes this late lets the sockets speak first: the leader's messages may be in them."""


@dataclass(slots=True)
class _Block:
    """What becomes true together when one sync has returned."""

    has_records: bool = False
    """Without any, everything that the rest waits for is durable already."""
    tickets: dict[int, int] = field(default_factory=dict)
    """Per group, the newest ticket in the block."""
    messages: list[tuple[int, Send]] = field(default_factory=list)
    """(group, message) that must not leave earlier."""
    when_durable: list[Callable[[], None]] = field(default_factory=list)
    sync_ms: int = 0
    """How long the sync took."""


class Driver:
    """Carries out effects.  A failure of the disk, or a bug, ends the node through `on_failure`."""

    def __init__(
        self,
        log: Log,
        outbox: Outbox,
        stalls: StallDetector,
        clock: Callable[[], float],
        send_snapshot: Callable[[int, SendSnapshot], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._log = log
        self._outbox = outbox
        self._policy = SyncPolicy()
        self._stalls = stalls
        self._clock = clock
        """Seconds, for durations within a turn: a loop's own clock may stand still until the turn ends."""
        self._send_snapshot = send_snapshot
        self._on_failure = on_failure
        self._groups: Mapping[int, ReplicatedGroup] = {}
        self._gathering = _Block()
        """What steps have left since the last write of the log."""
        self._scheduled = False
        self._seen_to = False
        """A flush is under way that sees to what steps leave: they do not schedule another."""
        self._resting: set[int] = set()
        """Groups that have applied some of a long entry in this turn of the loop."""
        self._syncing: asyncio.Task[None] | None = None
        """A sync that is made aside."""
        self._allocating: asyncio.Task[None] | None = None
        """The log's next segment is."""
        self._failed = False
        self._full_handle: asyncio.TimerHandle | None = None
        self._later: asyncio.TimerHandle | None = None
        """A flush for commands that gather, at ..."""
        self._later_ms = 0
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = 0

    def start(self, groups: Mapping[int, ReplicatedGroup]) -> None:
        self._groups = groups
        self.schedule()

    def halt(self) -> None:
        """Carry nothing out any more."""
        self._failed = True
        self._outbox.close()

    async def stop(self) -> None:
        """Halt, and wait for a sync that is under way."""
        self.halt()
        for handle in (self._timer, self._later, self._full_handle):
            if handle is not None:
                handle.cancel()
        for task in (self._syncing, self._allocating):
            if task is not None:
                await asyncio.wait([task])

    def when_durable(self, done: Callable[[], None]) -> None:
        """Call `done` once every record that was asked for before this call is durable."""
        self._gathering.when_durable.append(done)
        self.schedule()

    def describe(self) -> dict[str, Any]:
        """The log's part of the node's status."""
        log, policy = self._log, self._policy
        return {
            "wal_bytes": log.size_bytes(),
            "wal_segments": len(log.segments()),
            "disk_full": log.full,
            "wal_fsync_ms": round(policy.estimate_ms, 3),
            "wal_fsync_in_thread": policy.aside,
        }

    # --- GroupHost ---------------------------------------------------------------------------

    def now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    def step(self, group_id: int, event: Event) -> Effects:
        """Feed an event; gather what it wants.  Nothing leaves before the flush that this schedules.

        A bug ends the node here, whoever called: no later step may vouch for what this one left undone.
        """
        if self._failed:
            return Effects()
        try:
            return self._step(group_id, event)
        except Exception as error:
            self._fail(error)
            return Effects()

    def _step(self, group_id: int, event: Event) -> Effects:
        group = self._groups[group_id]
        now_ms = self.now_ms()
        effects = group.replica.step(event, now_ms)
        block, outbox = self._gathering, self._outbox
        if effects.records:
            self._log.append(group_id, effects.records)
            block.has_records = True
            block.tickets[group_id] = effects.ticket
        for send in effects.messages_after_persist:
            block.messages.append((group_id, send))
        for send in effects.messages:
            outbox.put(group_id, send, now_ms)
        for wanted in effects.snapshots:
            self._send_snapshot(group_id, wanted)
        group.take(effects)
        if not (self._scheduled or self._seen_to):
            self.schedule()
        return effects

    def schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._flush_if_due)

    def schedule_in(self, delay_ms: int) -> None:
        due_ms = self.now_ms() + delay_ms
        if self._later is not None:
            if self._later_ms <= due_ms:
                return
            self._later.cancel()
        self._later_ms = due_ms
        self._later = self._loop.call_later(delay_ms / 1000, self._later_came)

    def _later_came(self) -> None:
        self._later = None
        self.schedule()

    def flush_now(self) -> None:
        """Flush in this very turn what is scheduled, where nothing more can be expected to join it."""
        if self._scheduled:
            self._flush()

    # --- the cycle ---------------------------------------------------------------------------

    def _flush_if_due(self) -> None:
        if self._scheduled:
            self._flush()

    def _flush(self) -> None:
        self._scheduled = False
        if self._failed:
            return
        try:
            if self._syncing is None:
                self._make_block()
            # While the disk is slow, what a quorum without this node has committed need not wait for it.
            self._apply()
            if self._outbox.due > LATER:
                self._outbox.flush()
            else:
                self._outbox.flush_later()
            self._arm_timer()
        except Exception as error:
            self._fail(error)

    def _make_block(self) -> None:
        outbox = self._outbox
        if outbox.due == AT_ONCE:
            outbox.flush()
        if not self._gathering.has_records:
            self._apply()
        self._seen_to = True
        for group in self._groups.values():
            group.flush()
        self._seen_to = False
        block = self._gathering
        if block.has_records or outbox.due > LATER:
            # Before our own write, so that the peers write while we do.  Nothing here vouches for it.
            outbox.flush()
        if block.has_records and not self._write():
            return
        self._gathering = _Block()
        if not block.has_records:
            self._persisted(block)
            return
        if self._policy.aside:
            self._syncing = self._loop.create_task(self._sync_aside(block), name="log-sync")
            self._syncing.add_done_callback(self._sync_ended)
        else:
            began_s = self._clock()
            self._log.sync()
            self._synced(block, (self._clock() - began_s) * 1000)
            self._persisted(block)
            self._allocate()

    async def _sync_aside(self, block: _Block) -> None:
        began_s = self._clock()
        self._stalls.sync_began(self.now_ms())
        await self._log.sync_aside()
        self._synced(block, (self._clock() - began_s) * 1000)
        if not self._failed:
            self._persisted(block)
            self._allocate()

    def _synced(self, block: _Block, duration_ms: float) -> None:
        block.sync_ms = int(duration_ms)
        self._policy.observe(duration_ms)
        self._stalls.sync_ended(self.now_ms(), duration_ms)

    def _sync_ended(self, task: asyncio.Task[None]) -> None:
        self._syncing = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._fail(error)
        else:
            self.schedule()

    def _allocate(self) -> None:
        """The log's next segment, if there is none: it may take longer than many syncs, and nobody waits for it."""
        if self._allocating is None and self._log.wants_spare():
            self._allocating = self._loop.create_task(self._log.allocate_aside(), name="log-segment")
            self._allocating.add_done_callback(self._allocated)

    def _allocated(self, task: asyncio.Task[None]) -> None:
        self._allocating = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._fail(error)

    def _persisted(self, block: _Block) -> None:
        """The block is durable: what waited for it may leave, and the replicas count it."""
        if block.messages:
            now_ms = self.now_ms()
            for group_id, send in block.messages:
                self._outbox.put(group_id, send, now_ms)
            # At once: somebody waits for these, and for what comes below nobody does.
            self._outbox.flush()
        self._seen_to = True
        has_moved = False
        for group_id, ticket in block.tickets.items():
            effects = self.step(group_id, Persisted(ticket, block.sync_ms))
            has_moved |= effects.leadership is not None or bool(effects.committed)
        self._seen_to = False
        if has_moved or self._gathering.has_records or self._gathering.messages:
            # What the groups held back may go on now.
            self.schedule()
        for done in block.when_durable:
            done()

    def _apply(self) -> None:
        """A group that is amid a long entry goes on with it once in a turn of the loop, and flushes are many."""
        more = False
        for group_id, group in self._groups.items():
            if group_id in self._resting:
                continue
            has_more = group.apply()
            more |= has_more
            if has_more and group.is_amid_entry():
                if not self._resting:
                    self._loop.call_soon(self._rested)
                self._resting.add(group_id)
        if more and not self._resting:
            self.schedule()

    def _rested(self) -> None:
        self._resting.clear()
        self._flush()

    def _write(self) -> bool:
        """Write the block.  False where the disk has no room even for it: what rests on it waits and is retried."""
        try:
            self._log.write()
        except DiskFull as error:
            if self._full_handle is None:
                _log.error("the disk is full, nothing can be made durable until there is room: %s", error)
                self._full_handle = self._loop.call_later(FULL_RETRY_S, self._retry_write)
            return False
        return True

    def _retry_write(self) -> None:
        self._full_handle = None
        self.schedule()

    def _fail(self, error: BaseException) -> None:
        if not self._failed:
            self.halt()
            self._on_failure(error)

    # --- time --------------------------------------------------------------------------------

    def _arm_timer(self) -> None:
        """Have a tick at the earliest deadline.  A deadline that moved away is found out when the old one comes."""
        if not self._groups:
            return
        deadline_ms = min(group.replica.deadline_ms() for group in self._groups.values())
        if self._timer is not None:
            if self._timer_ms <= deadline_ms:
                return
            self._timer.cancel()
        self._timer_ms = deadline_ms
        self._timer = self._loop.call_at(deadline_ms / 1000, self._timer_rang)

    def _timer_rang(self) -> None:
        self._timer = None
        if self.now_ms() - self._timer_ms > LATE_TICK_MS:
            # The loop stood still.  One more turn reads what came in meanwhile.
            self._loop.call_soon(self._loop.call_soon, self._tick)
        else:
            self._tick()

    def _tick(self) -> None:
        if self._failed:
            return
        try:
            now_ms = self.now_ms()
            for group_id, group in self._groups.items():
                if group.replica.deadline_ms() <= now_ms:
                    self.step(group_id, Tick())
            self._arm_timer()
        except Exception as error:
            self._fail(error)
