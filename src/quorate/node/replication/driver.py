"""The node's main loop, which persists, then sends, then applies the effects of all consensus groups.

The effects of one event loop iteration form one *block*. The records of all groups go to the WAL with one write and one
fsync, and each peer receives one or two frames. Commands that arrive while a block is being synced accumulate for the
next block, which results in group commit without further effort.

    step      replica.step(event)      collect the effects; send nothing yet
    flush     outbox.flush             send the messages that peers are waiting for, mainly responses
              group.flush              propose the commands that the frontends submitted
              outbox.flush             send entries, so that followers write in parallel with the leader
              wal.write                write one block
              wal.sync                 inline on a fast disk, in a thread on a slow one (`SyncPolicy`)
              Persisted, outbox.flush  send the messages that required durability: acknowledgements and votes
              group.apply              apply committed entries and pass the results to the frontends
    later     outbox.flush             send commit notifications that no other frame has carried yet

An iteration that produced no records applies entries first, so that responses do not wait for the next block's fsync.

With many shards, that is not enough: each receives so few commands that every command would get an entry of its own.
The shards of a busy node therefore propose in *rounds* (`_ProposalRounds`).

A flush visits only the *ready set*: the groups that were stepped since the last flush, or that have commands, reads or
entries queued. The replicas' deadlines share one heap and one timer. Neither costs anything for the other groups.

A service's applied index is saved with the next block, or in a block of its own once the WAL is idle. A node that
restarts without a quorum can then apply its log up to that index, as etcd does with `HardState.Commit`. Nothing waits
for this record, and losing it only makes such a node serve older data.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from quorate.consensus.api.replica import Effects, Event, NodeId, Persisted, Send, Tick
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.config import TimingConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.monitoring.stall_detector import StallDetector
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.outbox import IMMEDIATE, LATER, Outbox
from quorate.node.replication.quiescence import Quiescence
from quorate.node.runtime import NodeRuntime
from quorate.storage.disk.api import DiskFullError
from quorate.storage.wal.format import AppliedThrough, WalRecord
from quorate.storage.wal.log import WriteAheadLog
from quorate.storage.wal.sync_policy import SyncPolicy

_log = logging.getLogger(__name__)

DISK_FULL_RETRY_S = 1.0
WAL_IDLE_S = 0.25
"""Unsaved applied indexes get a block of their own after one to two times this period without another block."""
ROUND_MIN_SHARDS = 2
"""A node counts as busy if at least this many of its shards propose in one flush."""
MAX_ROUND_S = 0.02
"""A round ends after this time even without a commit, so that entries are still pipelined to distant peers."""
ROUND_GAP_ITERATIONS = 16
"""The event loop iterations between two rounds, in which the results of one lead to the commands of the next. Unlike a
timer, they take only microseconds if the node has nothing else to do.
"""
MAX_ROUND_GAP_S = 0.1
"""The next round begins after this time even if other work, such as another API's load, makes the iterations long.
With 20 ms, the cross-shard transfers of a saturated node need a quarter more entries.
"""
LATE_TICK_MS = 50
"""A tick that is later than this is deferred until the sockets have been read, because they may hold messages from the
leader.
"""


@dataclass(slots=True)
class _FsyncBatch:
    """The records that one WAL fsync makes durable, and the messages and callbacks that wait for it."""

    has_records: bool = False
    """If this is false, everything that the messages and callbacks wait for is already durable."""
    tickets: dict[int, int] = field(default_factory=dict)
    """The newest ticket in the block, by group ID."""
    messages: list[tuple[int, Send]] = field(default_factory=list)
    """The messages, with their group IDs, that must not be sent before the block is durable."""
    durable_callbacks: list[Callable[[], None]] = field(default_factory=list)
    sync_ms: int = 0
    """The duration of the fsync."""


class _ProposalRounds:
    """Makes the shards of a busy node propose together, so that their commands share entries, frames and fsyncs.

    A round ends when any of its shards commits, so a shard without a quorum does not hold up the others.
    """

    def __init__(self, on_open: Callable[[], None]) -> None:
        self.is_open = True
        """Whether shards may propose."""
        self._loop = asyncio.get_running_loop()
        self._on_open = on_open
        self._group_ids: list[int] = []
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, group_ids: list[int]) -> None:
        """Record that these shards have proposed in one flush. If that shows load, hold back further proposals."""
        if len(group_ids) >= ROUND_MIN_SHARDS:
            self.is_open, self._group_ids = False, group_ids
            self._timer = self._loop.call_later(MAX_ROUND_S, self._end)

    def on_commit(self, group_id: int) -> None:
        if group_id in self._group_ids:
            self._end()

    def _end(self) -> None:
        assert self._timer is not None
        self._timer.cancel()
        self._group_ids = []
        self._open_after(ROUND_GAP_ITERATIONS, self._loop.time() + MAX_ROUND_GAP_S)

    def _open_after(self, iterations: int, deadline_s: float) -> None:
        if iterations and self._loop.time() < deadline_s:
            self._loop.call_soon(self._open_after, iterations - 1, deadline_s)
        else:
            self.is_open = True
            self._on_open()


class Driver:
    """A node's main loop, which writes the WAL, sends messages and applies entries for all its consensus replicas.

    A disk failure or a bug fails the node. Any failure of the node halts the driver.
    """

    def __init__(
        self,
        *,
        runtime: NodeRuntime,
        wal: WriteAheadLog,
        outbox: Outbox,
        stall_detector: StallDetector,
        timing: TimingConfig,
        links: PeerTransport,
        connectivity: Connectivity,
        unrelated_peers: Callable[[], Collection[NodeId]],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._wal = wal
        self._outbox = outbox
        self.quiescence = Quiescence(
            driver=self,
            outbox=outbox,
            timing=timing,
            links=links,
            connectivity=connectivity,
            unrelated_peers=unrelated_peers,
        )
        """Decides which groups sleep. It is part of the driver, because each calls the other."""
        self.sync_policy = SyncPolicy()
        self._stall_detector = stall_detector
        self._clock = runtime.clock
        """Returns seconds, for durations within one event loop iteration, during which the loop's own clock may not
        advance.
        """
        self._runtime = runtime
        self._groups: dict[int, ReplicatedGroup] = {}
        self._ready: dict[int, ReplicatedGroup] = {}
        """The groups that the next flush visits."""
        self._rounds = _ProposalRounds(self.schedule)
        self._deadlines_ms: dict[int, int] = {}
        """The time at which to check each group's replica for a tick. Its real deadline may have been postponed."""
        self._deadline_heap: list[tuple[int, int]] = []
        """Pairs of a time and a group ID. A pair that is not in `_deadlines_ms` is obsolete."""
        self._written_block = _FsyncBatch()
        """The block of the last WAL write, whose fsync may still be in flight."""
        self._next_block = _FsyncBatch()
        """The effects that have accumulated since the last WAL write."""
        self._lazy_records: list[tuple[int, Callable[[], Sequence[WalRecord]]]] = []
        """The group IDs and functions that were passed to `persist_lazily` for the next block."""
        self._unsaved_applied_indexes: dict[int, int] = {}
        """The applied indexes that have advanced since the last WAL write, by group ID."""
        self._idle_timer: asyncio.TimerHandle | None = None
        self._flush_scheduled = False
        self._suppress_scheduling = False
        """Set while the current flush will handle the effects of further steps, so that they do not schedule another
        flush.
        """
        self._yielded_groups: set[int] = set()
        """The groups that have applied part of a long entry in this event loop iteration and wait for the next
        iteration.
        """
        self._sync_task: asyncio.Task[None] | None = None
        """The fsync that is running in a thread, if any."""
        self._allocate_task: asyncio.Task[None] | None = None
        """The allocation of the next WAL segment that is running in a thread, if any."""
        self._halted = False
        self._write_retry_timer: asyncio.TimerHandle | None = None
        self._flush_timer: asyncio.TimerHandle | None = None
        """The timer for a delayed flush of accumulating commands. It expires at `_flush_timer_ms`."""
        self._flush_timer_ms = 0
        self._tick_timer: asyncio.TimerHandle | None = None
        self._tick_timer_ms = 0
        runtime.halt_on_failure(self.halt)

    def add_group(self, group: ReplicatedGroup) -> None:
        """Start driving a group."""
        assert group.group_id not in self._groups, group.group_id
        self._groups[group.group_id] = group
        self.quiescence.add_group(group)
        self.mark_ready(group.group_id)

    def remove_group(self, group_id: int) -> None:
        """Stop driving a group, which the caller must have stopped. Later events for it are ignored.

        Its records are still written, but the messages and tickets that wait for them are dropped, so that they cannot
        be attributed to a later replica of the same group. `when_durable` callbacks still run.
        """
        self.quiescence.remove_group(group_id)
        del self._groups[group_id]
        self._ready.pop(group_id, None)
        self._deadlines_ms.pop(group_id, None)
        self._unsaved_applied_indexes.pop(group_id, None)
        for block in (self._written_block, self._next_block):
            block.tickets = {other: ticket for other, ticket in block.tickets.items() if other != group_id}
            block.messages = [item for item in block.messages if item[0] != group_id]

    def halt(self) -> None:
        """Stop executing effects immediately and permanently."""
        self._halted = True
        self._outbox.close()
        self.quiescence.stop()

    def is_halted(self) -> bool:
        return self._halted

    async def stop(self) -> None:
        """Halt, cancel the timers, and wait for any fsync or segment allocation in progress."""
        if not (self._halted or self._wal.is_full):
            self._append_applied_indexes()  # Closing the WAL writes them.
        self.halt()
        for handle in (self._tick_timer, self._flush_timer, self._write_retry_timer, self._idle_timer):
            if handle is not None:
                handle.cancel()
        for task in (self._sync_task, self._allocate_task):
            if task is not None:
                await asyncio.wait([task])

    def persist(self, group_id: int, records: Sequence[WalRecord]) -> None:
        """Append records of the node's own to the next block, and schedule its write."""
        self._wal.append(group_id, records)
        self._next_block.has_records = True
        self.schedule()

    def persist_lazily(self, group_id: int, take_records: Callable[[], Sequence[WalRecord]]) -> None:
        """Like `persist`, but ask for the records just before the write, so that the caller can keep adding to them."""
        self._lazy_records.append((group_id, take_records))
        self._next_block.has_records = True
        self.schedule()

    def when_durable(self, callback: Callable[[], None]) -> None:
        """Invoke `callback` once all records that were appended before this call are durable."""
        self._next_block.durable_callbacks.append(callback)
        self.schedule()

    # --- GroupDriver -------------------------------------------------------------------------

    def now_ms(self) -> int:
        """Return the event loop's time in whole milliseconds."""
        return int(self._loop.time() * 1000)

    def step(self, group_id: int, event: Event) -> Effects:
        """Pass an event to a replica and collect its effects. Nothing is sent until the flush that this schedules.

        An exception stops the node here, regardless of the caller, because no later step may acknowledge work that this
        step left incomplete.
        """
        if self._halted:
            return Effects()
        try:
            return self._step(group_id, event)
        except Exception as error:
            self._fail(error)
            return Effects()

    def _step(self, group_id: int, event: Event) -> Effects:
        group = self._groups.get(group_id)
        if group is None or (group.is_asleep and not self.quiescence.wake_for(group, event)):
            return Effects()
        self._ready[group_id] = group
        now_ms = self.now_ms()
        effects = group.replica.step(event, now_ms)
        block, outbox = self._next_block, self._outbox
        if effects.records:
            self._wal.append(group_id, effects.records)
            block.has_records = True
            block.tickets[group_id] = effects.ticket
        for send in effects.messages_after_persist:
            block.messages.append((group_id, send))
        for send in effects.messages:
            outbox.put(group_id, send, now_ms)
        if effects.committed:
            self._rounds.on_commit(group_id)
        group.handle_effects(effects)
        if not (self._flush_scheduled or self._suppress_scheduling):
            self.schedule()
        return effects

    def mark_ready(self, group_id: int) -> None:
        """Schedule a flush, and include the group in every flush until it has nothing queued."""
        group = self._groups.get(group_id)
        if group is not None:
            self._ready[group_id] = group
            if group.is_asleep:
                self.quiescence.keep_awake(group_id)
        self.schedule()

    def schedule(self) -> None:
        """Schedule a flush for the next event loop iteration, unless one is already scheduled."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush_if_scheduled)

    def schedule_in(self, delay_ms: int) -> None:
        """Schedule a flush to run within `delay_ms`."""
        due_ms = self.now_ms() + delay_ms
        if self._flush_timer is not None:
            if self._flush_timer_ms <= due_ms:
                return
            self._flush_timer.cancel()
        self._flush_timer_ms = due_ms
        self._flush_timer = self._loop.call_later(delay_ms / 1000, self._on_flush_timer)

    def _on_flush_timer(self) -> None:
        self._flush_timer = None
        self.schedule()

    def flush_now(self) -> None:
        """Run a scheduled flush immediately. Call this when no more work is expected to join it."""
        if self._flush_scheduled:
            self._flush()

    # --- flushing ----------------------------------------------------------------------------

    def _flush_if_scheduled(self) -> None:
        if self._flush_scheduled:
            self._flush()

    def _flush(self) -> None:
        self._flush_scheduled = False
        if self._halted:
            return
        try:
            if self._sync_task is None:
                self._write_block()
            else:
                for group in [*self._ready.values()]:
                    group.flush(may_propose=False)  # A read index request writes nothing, so it need not wait.
            # Entries that a quorum has committed without this node need not wait for a slow local fsync.
            self._apply()
            if self._outbox.urgency > LATER:
                self._outbox.flush()
            else:
                self._outbox.flush_later()
            for group in [*self._ready.values()]:
                self._track_deadline(group)
                if not group.has_queued_work():
                    del self._ready[group.group_id]
            self._arm_tick_timer()
        except Exception as error:
            self._fail(error)

    def _write_block(self) -> None:
        """Propose the pending commands, then write and sync the accumulated records as one block."""
        outbox = self._outbox
        if outbox.urgency == IMMEDIATE:
            outbox.flush()
        if not self._next_block.has_records:
            self._apply()
        self._suppress_scheduling = True
        self._flush_groups()
        self._suppress_scheduling = False
        block = self._next_block
        if block.has_records or outbox.urgency > LATER:
            # Send before the local write, so that the peers write in parallel. None of these messages acknowledges that
            # write.
            outbox.flush()
        if not (block.has_records or block.messages or block.durable_callbacks):
            return
        if block.has_records and not self._try_write():
            return
        self._written_block, self._next_block = block, _FsyncBatch()
        if not block.has_records:
            self._on_block_durable(block)
            return
        if self.sync_policy.use_thread or self._stall_detector.is_disk_suspect():
            self._sync_task = self._loop.create_task(self._sync_in_thread(block), name="log-sync")
            self._sync_task.add_done_callback(self._on_sync_done)
        else:
            start_s = self._clock()
            self._wal.sync()
            self._record_sync_duration(block, (self._clock() - start_s) * 1000)
            self._on_block_durable(block)
            self._preallocate_segment()

    def _flush_groups(self) -> None:
        """Let the ready groups propose, except for shards that must wait for the next round."""
        proposers: list[int] = []
        is_open = self._rounds.is_open
        for group in [*self._ready.values()]:
            if group.shard_count == 1 or not group.proposals.has_queued():
                group.flush(True)
            elif is_open:
                before_bytes = group.replica.uncommitted_bytes()
                group.flush(True)
                if group.replica.uncommitted_bytes() > before_bytes:
                    proposers.append(group.group_id)
            else:
                group.flush(False)
        if proposers:
            self._rounds.begin(proposers)

    async def _sync_in_thread(self, block: _FsyncBatch) -> None:
        start_s = self._clock()
        self._stall_detector.on_sync_started(self.now_ms())
        await self._wal.sync_async()
        self._record_sync_duration(block, (self._clock() - start_s) * 1000)
        if not self._halted:
            self._on_block_durable(block)
            self._preallocate_segment()

    def _record_sync_duration(self, block: _FsyncBatch, duration_ms: float) -> None:
        block.sync_ms = int(duration_ms)
        self.sync_policy.observe(duration_ms)
        self._stall_detector.on_sync_finished(self.now_ms(), duration_ms)

    def _on_sync_done(self, task: asyncio.Task[None]) -> None:
        self._sync_task = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._fail(error)
        else:
            self.schedule()

    def _preallocate_segment(self) -> None:
        """Allocate the next WAL segment in the background if needed, because that can take longer than many fsyncs."""
        if self._allocate_task is None and self._wal.needs_spare():
            self._allocate_task = self._loop.create_task(self._wal.allocate_async(), name="log-segment")
            self._allocate_task.add_done_callback(self._on_preallocate_done)

    def _on_preallocate_done(self, task: asyncio.Task[None]) -> None:
        self._allocate_task = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._fail(error)

    def _on_block_durable(self, block: _FsyncBatch) -> None:
        """Send the messages that waited for the block to become durable, and notify the replicas."""
        if block.messages:
            now_ms = self.now_ms()
            for group_id, send in block.messages:
                self._outbox.put(group_id, send, now_ms)
            # Send these first, because peers are waiting for them, whereas the work below is not urgent.
            self._outbox.flush()
        self._suppress_scheduling = True
        made_progress = False
        for group_id, ticket in block.tickets.items():
            effects = self.step(group_id, Persisted(ticket, block.sync_ms))
            made_progress |= effects.leadership is not None or bool(effects.committed)
        self._suppress_scheduling = False
        if made_progress or self._next_block.has_records or self._next_block.messages:
            # The groups may now be able to propose commands that they held back.
            self.schedule()
        for callback in block.durable_callbacks:
            callback()

    def _apply(self) -> None:
        """Apply committed entries in the ready groups.

        One event loop iteration can contain many flushes, so a group that is partway through a long entry continues it
        only once per iteration.
        """
        any_has_more = False
        for group in [*self._ready.values()]:
            group_id = group.group_id
            if group_id in self._yielded_groups:
                continue
            previous_index = group.applied_index
            has_more = group.apply()
            if group.applied_index != previous_index:
                self._save_applied_index_later(group)
            any_has_more |= has_more
            if has_more and group.is_mid_entry():
                if not self._yielded_groups:
                    self._loop.call_soon(self._resume_yielded_groups)
                self._yielded_groups.add(group_id)
        if any_has_more and not self._yielded_groups:
            self.schedule()

    def _resume_yielded_groups(self) -> None:
        self._yielded_groups.clear()
        self._flush()

    def _try_write(self) -> bool:
        """Write the block to the WAL. If the disk has no space even for that, schedule a retry and return False."""
        self._append_applied_indexes()
        if self._lazy_records:
            for group_id, take_records in self._lazy_records:
                self._wal.append(group_id, take_records())
            self._lazy_records.clear()
        try:
            self._wal.write()
        except DiskFullError as error:
            if self._write_retry_timer is None:
                _log.error("nothing can be persisted until the WAL can grow: %s", error)
                self._write_retry_timer = self._loop.call_later(DISK_FULL_RETRY_S, self._retry_write)
            return False
        return True

    def _retry_write(self) -> None:
        self._write_retry_timer = None
        self.schedule()

    def _fail(self, error: BaseException) -> None:
        if not self._halted:
            self.halt()
            self._runtime.fail(error)

    # --- applied indexes ---------------------------------------------------------------------

    def _save_applied_index_later(self, group: ReplicatedGroup) -> None:
        """Queue the group's applied index for the next block. The cluster group has no clients that would need it."""
        if group.group_id != CLUSTER_GROUP:
            self._unsaved_applied_indexes[group.group_id] = group.applied_index
            if self._idle_timer is None:
                self._idle_timer = self._loop.call_later(WAL_IDLE_S, self._on_idle_timer, self._next_block)

    def _on_idle_timer(self, block: _FsyncBatch) -> None:
        """Force a write of the unsaved applied indexes if `block` is still the next block, or else keep waiting."""
        self._idle_timer = None
        if not self._unsaved_applied_indexes:
            return
        if block is self._next_block:
            block.has_records = True
            self.schedule()
        else:
            self._idle_timer = self._loop.call_later(WAL_IDLE_S, self._on_idle_timer, self._next_block)

    def _append_applied_indexes(self) -> None:
        for group_id, index in self._unsaved_applied_indexes.items():
            self._wal.append(group_id, [AppliedThrough(index)])
        self._unsaved_applied_indexes.clear()

    # --- timers ------------------------------------------------------------------------------

    def _track_deadline(self, group: ReplicatedGroup) -> None:
        """Put the replica's deadline on the heap. A postponed deadline is noticed when the old one expires."""
        deadline_ms = group.replica.deadline_ms()
        tracked_ms = self._deadlines_ms.get(group.group_id)
        if tracked_ms is None or deadline_ms < tracked_ms:
            self._deadlines_ms[group.group_id] = deadline_ms
            heapq.heappush(self._deadline_heap, (deadline_ms, group.group_id))

    def _arm_tick_timer(self) -> None:
        """Schedule a tick for the earliest deadline on the heap."""
        if not self._deadline_heap:
            return
        deadline_ms = self._deadline_heap[0][0]
        if self._tick_timer is not None:
            if self._tick_timer_ms <= deadline_ms:
                return
            self._tick_timer.cancel()
        self._tick_timer_ms = deadline_ms
        self._tick_timer = self._loop.call_at(deadline_ms / 1000, self._on_tick_timer)

    def _on_tick_timer(self) -> None:
        self._tick_timer = None
        if self.now_ms() - self._tick_timer_ms > LATE_TICK_MS:
            # The event loop stalled. Run one more iteration first, to read the messages that arrived in the meantime.
            self._loop.call_soon(self._loop.call_soon, self._tick)
        else:
            self._tick()

    def _tick(self) -> None:
        if self._halted:
            return
        try:
            now_ms, heap = self.now_ms(), self._deadline_heap
            while heap and heap[0][0] <= now_ms:
                deadline_ms, group_id = heapq.heappop(heap)
                if self._deadlines_ms.get(group_id) != deadline_ms:
                    continue
                del self._deadlines_ms[group_id]
                group = self._groups[group_id]
                if group.is_asleep:
                    continue  # The flush that follows its `Wake` event tracks its deadline again.
                if group.replica.deadline_ms() <= now_ms:
                    self.step(group_id, Tick())  # The flush that follows tracks the next deadline.
                else:
                    self._track_deadline(group)
            self._arm_tick_timer()
        except Exception as error:
            self._fail(error)
