"""Batches submitted commands into log entries, or forwards them to the leader, and tracks their waiters.

Commands arrive through the `AdmissionController`, and keep their order from then on.

A batch is proposed or forwarded only once, because this layer cannot know whether a write that was in flight during a
leader change took effect. Its waiters are notified through `on_outcome_unknown`. All commands still pending on this
node are rejected at the same time, so that a client's later write never overtakes an earlier one whose outcome is
unknown.

Forwarded batches stay in order because they travel on one connection, and the end of that connection or of the
leadership ends all of them. A leader accepts a batch only in the term for which the follower sent it.

Some commands are valid in only one term. For example, only the leader whose clock saw a session expire may end it,
because the next leader may have extended it. Such commands are submitted with their term and wait like any other, but
once that leadership has ended they are rejected instead of forwarded.

A large batch gets its own entry. It waits until nothing else is in flight, both on the leader and on the follower that
forwards it, and small batches from other nodes go first. Otherwise every client would wait until each node had written
all the large values that were submitted concurrently.

Before a leadership transfer, the leader asks every node, including itself, to *pause*. New commands wait while those in
flight complete, so no outcome is unknown when the leader changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from quorate.common.runtime import format_version
from quorate.common.runtime.memory import MemoryBudget
from quorate.consensus.api.replica import Leadership, NodeId, Propose, Rejection, Role
from quorate.net.peer.connection import Direction
from quorate.node.replication.admission import COMMAND_OVERHEAD_BYTES, AdmissionController, Charge
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import (
    Batch,
    Forward,
    ForwardingPaused,
    ForwardRejected,
    PauseForwarding,
    Payload,
    PayloadCodec,
    ResumeForwarding,
)
from quorate.node.replication.space_limits import NO_LIMITS, SpaceLimits
from quorate.services.api import RejectReason, Waiter

MAX_ENTRY_BYTES = 1 << 20
"""The maximum size of the commands in one entry, unless a single command is larger. It bounds the stall caused by one
append or apply.
"""
LARGE_BATCH_BYTES = MAX_ENTRY_BYTES // 2
"""A batch of at least this size gets its own entry and waits until nothing is in flight, so that smaller batches can go
in between.
"""
MAX_IN_FLIGHT_BYTES = 2 << 20
"""While at least this many bytes are in flight, all batches wait."""
PACING_BYTES_PER_MS = 50 << 10
"""The throughput that most disks and links achieve. It limits how long a batch waits, so that entries are still
pipelined to distant peers.
"""
MAX_ENTRY_COMMANDS = 1024
"""More commands than this are split into several entries of one WAL block, so that applying an entry stalls the event
loop for only milliseconds. Smaller entries are slower, because a client's responses then need several socket writes.
"""
LINGER_MIN_COMMANDS = 32
"""While an entry with at least this many commands is in flight, new commands accumulate for the next entry."""
LINGER_MS = 4
"""The maximum time that commands accumulate, so that entries are still pipelined to distant peers."""
SNAPSHOT_WAIT_MS = 5
"""How often a leader checks whether its snapshot has caught up with the log."""
MAX_LATENCY_SAMPLES = 256
MAX_PAUSE_MS = 2_000
"""A paused node resumes after this time if it learns nothing more about the leadership transfer."""


class _Submission(NamedTuple):
    """Commands that a frontend submitted together, waiting to be proposed to the log or forwarded to the leader."""

    commands: Sequence[bytes]
    waiters: Sequence[Waiter]
    weight_bytes: int
    term: int | None
    """The only term in which this node, as leader, may propose the commands, or None if any leader may."""
    charges: Sequence[Charge]


@dataclass(slots=True)
class _InFlightBatch:
    """The waiters and size of a command batch that was proposed or forwarded to the leader but not applied yet."""

    waiters: Sequence[Waiter]
    weight_bytes: int
    term: int | None
    """The term restriction of the original submission."""
    charges: Sequence[Charge]


class _TransferPause(NamedTuple):
    """The deadline and requester of a pause in proposing commands, which precedes a leadership transfer."""

    until_ms: int
    requested_by: tuple[NodeId, int] | None
    """The leader and term to notify once nothing is in flight here. It is None on the leader itself."""


@dataclass(frozen=True, slots=True)
class FrontendCallbacks:
    """The frontend's callbacks for rejected commands and unknown outcomes."""

    on_rejected: Callable[[Sequence[Waiter], RejectReason], None]
    on_outcome_unknown: Callable[[Sequence[Waiter]], None]


class ProposalQueue:
    """Batches a group's commands, proposes them or forwards them to the leader, and tracks them until applied."""

    def __init__(
        self,
        group_id: int,
        node_id: NodeId,
        boot_id: int,
        host: GroupHost,
        leader_wait_timeout_ms: int,
        max_uncommitted_bytes: int,
        may_admit_large: Callable[[], bool],
        is_cleanup: Callable[[bytes], bool],
        is_snapshot_behind: Callable[[], bool],
        budget: MemoryBudget,
    ) -> None:
        """`is_cleanup` selects the commands that a full disk still accepts (see `ShrinkableStore`).

        A leader proposes nothing while `is_snapshot_behind` returns True.
        """
        self._is_snapshot_behind = is_snapshot_behind
        self._is_cleanup = is_cleanup
        self.admission = AdmissionController(
            self._on_admitted, self._on_not_admitted, may_admit_large, host.driver.now_ms, budget
        )
        self._group_id = group_id
        self._node_id = node_id
        self._boot_id = boot_id
        self._runtime = host.runtime
        self._driver = host.driver
        self._outbox = host.outbox
        self._formats = host.formats
        self._space = host.space
        self._leader_wait_timeout_ms = leader_wait_timeout_ms
        self._max_uncommitted_bytes = max_uncommitted_bytes
        self._propose_limit_bytes = max_uncommitted_bytes
        """Propose only while fewer bytes than this are uncommitted. The limit is lowered after a rejection, until some
        are committed.
        """
        self._codec = PayloadCodec()
        self._sequence = 0
        self._last_sent_commands = 0
        """The number of commands in the entry or batch that was last proposed or forwarded."""
        self._last_sent_ms = 0
        """The time at which it was proposed or forwarded."""
        self._last_sent_bytes = 0
        self._next_large_ms = 0
        """The latest time until which the next large batch waits for those in flight."""
        self._local_batch_skipped = False
        """Whether the last entry took forwarded batches while a large local batch was waiting. The local batch then
        goes next.
        """
        self._pending: deque[_Submission] = deque()
        self._forwarded: deque[tuple[NodeId, Batch]] = deque()
        self._forwarded_format = format_version.FIRST
        """The newest format with which a follower has forwarded a batch."""
        self._in_flight: dict[int, _InFlightBatch] = {}
        self._in_flight_bytes = 0
        self._latencies_ms: deque[float] | None = None
        """Sampled batch latencies, from sending to local application. It is None until samples are first requested."""
        self._sampled_sequence = 0
        """The sequence number of the batch that is being timed. Only one batch is timed at once."""
        self._sample_start_s = 0.0
        """The time at which that batch was sent."""
        self._leaderless_since_ms: int | None = None
        """The time since which commands have been pending with no reachable leader."""
        self._pause: _TransferPause | None = None
        self._is_frozen = False
        self._callbacks: FrontendCallbacks | None = None

    def attach(self, callbacks: FrontendCallbacks) -> None:
        """Set the frontend's callbacks. The frontend does not exist yet when the group is constructed."""
        self._callbacks = callbacks

    def set_uncommitted_limit(self, limit_bytes: int) -> None:
        """Propose only while fewer bytes than this are uncommitted. One entry of any size is always allowed."""
        self._max_uncommitted_bytes = self._propose_limit_bytes = max(1, limit_bytes)

    @property
    def callbacks(self) -> FrontendCallbacks:
        assert self._callbacks is not None, "the frontend must be attached before the group accepts commands"
        return self._callbacks

    def _on_admitted(
        self, commands: Sequence[bytes], waiters: Sequence[Waiter], term: int | None, charge: Charge
    ) -> None:
        """Queue commands for the next flush, in parts that fit in an entry. The last part carries the charge."""
        for start in range(0, len(commands), MAX_ENTRY_COMMANDS):
            end = start + MAX_ENTRY_COMMANDS
            self._enqueue(commands[start:end], waiters[start:end], term, [charge] if end >= len(commands) else [])

    def _on_not_admitted(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        self.callbacks.on_rejected(waiters, reason)

    def _enqueue(
        self, commands: Sequence[bytes], waiters: Sequence[Waiter], term: int | None, charges: Sequence[Charge]
    ) -> None:
        """Queue a submission, splitting it in half until each part is small enough or is a single command."""
        weight_bytes = _weight_bytes(commands)
        if weight_bytes > LARGE_BATCH_BYTES and len(commands) > 1:
            half = len(commands) // 2
            self._enqueue(commands[:half], waiters[:half], term, [])
            self._enqueue(commands[half:], waiters[half:], term, charges)
        else:
            self._pending.append(_Submission(commands, waiters, weight_bytes, term, charges))

    def take_latencies_ms(self) -> list[float]:
        """Return the write latencies sampled since the last call.

        The first call enables sampling and returns an empty list.
        """
        samples, self._latencies_ms = self._latencies_ms, deque(maxlen=MAX_LATENCY_SAMPLES)
        return [*(samples or ())]

    # --- proposing and forwarding ------------------------------------------------------------

    def flush(self, leadership: Leadership, uncommitted_bytes: Callable[[], int]) -> None:
        """Propose or forward the pending commands, as far as leadership, disk space and backpressure allow."""
        if self.admission.needs_flush():
            self.admission.flush()
        # The frontend is notified last, because it may submit commands that have not been checked.
        rejected: list[Waiter] = []
        # This applies to followers too: a node that cannot store a write's entry could never respond to it.
        if (self._pending or self._forwarded) and (limits := self._space.limits(self._group_id)) != NO_LIMITS:
            in_flight_bytes = uncommitted_bytes() if leadership.role is Role.LEADER else self._in_flight_bytes
            self._keep_what_fits(limits, in_flight_bytes, rejected)
        self._send(leadership, uncommitted_bytes)
        if rejected:
            self.callbacks.on_rejected(rejected, self._space.storage_shortage())

    def _send(self, leadership: Leadership, uncommitted_bytes: Callable[[], int]) -> None:
        if self._pending:
            self._reject_stale_terms(leadership)
        is_paused = self._pause is not None
        has_leader = leadership.role is Role.LEADER
        if has_leader:
            if self._is_frozen:
                self._leaderless_since_ms = None
                return
            # A leader proposes nothing until its no-op entry is committed. Becoming ready triggers another flush.
            while leadership.ready and (self._forwarded or (self._pending and not is_paused)):
                in_flight_bytes = uncommitted_bytes()
                if in_flight_bytes >= self._propose_limit_bytes:
                    break
                if in_flight_bytes and (self._should_linger() or self._should_delay(0, in_flight_bytes)):
                    break
                if self._is_snapshot_behind():
                    self._driver.schedule_in(SNAPSHOT_WAIT_MS)
                    break
                if not self._propose_one(in_flight_bytes):
                    break
        elif leadership.leader is not None and self._pending and not is_paused:
            has_leader = self._forward_all(leadership.leader, leadership.term)
        if has_leader or not self._pending:
            self._leaderless_since_ms = None
        elif self._leaderless_since_ms is None:
            self._leaderless_since_ms = self._driver.now_ms()

    def _should_linger(self) -> bool:
        """Return whether the next entry should wait for the one in flight, whose commit triggers another flush.

        Each entry costs every node an fsync, a frame and several replica steps, regardless of how many commands it has.
        Under full load, a few large entries are therefore cheaper.
        """
        if self._last_sent_commands < LINGER_MIN_COMMANDS:
            return False
        commands = sum(len(pending.commands) for pending in self._pending)
        if commands + sum(len(batch.commands) for _, batch in self._forwarded) >= MAX_ENTRY_COMMANDS:
            return False
        remaining_ms = self._last_sent_ms + LINGER_MS - self._driver.now_ms()
        if remaining_ms <= 0:
            return False
        self._driver.schedule_in(remaining_ms)
        return True

    def _propose_one(self, uncommitted_bytes: int) -> bool:
        """Propose one entry of up to about `MAX_ENTRY_COMMANDS` and `MAX_ENTRY_BYTES`.

        Return False if none can be proposed now.
        """
        forwarded: list[tuple[NodeId, Batch]] = []
        size_bytes = 0
        if not self._is_local_batch_due(uncommitted_bytes):
            forwarded, size_bytes = self._take_forwarded(uncommitted_bytes)
        batches = [batch for _, batch in forwarded]
        self._local_batch_skipped = False
        budget_bytes, budget_commands = MAX_ENTRY_BYTES - size_bytes, MAX_ENTRY_COMMANDS - _count_commands(batches)
        if self._pending and self._pause is None and budget_bytes > 0 and budget_commands > 0:
            next_bytes = self._pending[0].weight_bytes
            if next_bytes >= LARGE_BATCH_BYTES and batches:
                self._local_batch_skipped = True
            elif next_bytes < LARGE_BATCH_BYTES or not self._should_delay(next_bytes, uncommitted_bytes):
                batches += self._take_local_batches(budget_bytes, budget_commands)
        if not batches:
            return False
        version = max(self._formats.format(), self._forwarded_format)
        payload = self._codec.encode(Payload(self._runtime.wall_ms(), batches, version))
        rejection = self._driver.step(self._group_id, Propose(payload)).rejected
        if rejection is None:
            self._propose_limit_bytes = self._max_uncommitted_bytes
            self._record_sent(_count_commands(batches), len(payload))
            return True
        assert rejection in (Rejection.NOT_LEADER, Rejection.OVERLOADED, Rejection.TRANSFERRING)
        # Requeue everything in order. Rejecting part of a stream and accepting later commands would leave a gap.
        self._forwarded.extendleft(reversed(forwarded))
        for local_batch in reversed(batches[len(forwarded) :]):
            self._requeue(local_batch)
        # Retrying before anything has been committed would be a busy loop.
        self._propose_limit_bytes = min(uncommitted_bytes, self._max_uncommitted_bytes)
        return False

    def _is_local_batch_due(self, uncommitted_bytes: int) -> bool:
        """Return whether a large local batch that the last entry skipped should now be proposed on its own."""
        return (
            self._local_batch_skipped
            and self._pause is None
            and bool(self._pending)
            and not self._should_delay(self._pending[0].weight_bytes, uncommitted_bytes)
        )

    def _take_forwarded(self, uncommitted_bytes: int) -> tuple[list[tuple[NodeId, Batch]], int]:
        """Dequeue the forwarded batches for one entry, preserving each sender's order. A large batch is taken alone.

        Returns:
            The batches with their senders, and the number of bytes that they use of the entry's budget.
        """
        selected: list[tuple[NodeId, Batch]] = []
        deferred: list[tuple[NodeId, Batch]] = []
        blocked_senders: dict[NodeId, None] = {}
        size_bytes = commands = 0
        while self._forwarded and size_bytes < MAX_ENTRY_BYTES and commands < MAX_ENTRY_COMMANDS:
            sender, batch = item = self._forwarded.popleft()
            batch_bytes = sum(map(len, batch.commands))
            is_large = batch_bytes >= LARGE_BATCH_BYTES
            if sender in blocked_senders or (
                is_large and (selected or self._should_delay(batch_bytes, uncommitted_bytes))
            ):
                blocked_senders[sender] = None
                deferred.append(item)
                continue
            selected.append(item)
            size_bytes += MAX_ENTRY_BYTES if is_large else batch_bytes
            commands += len(batch.commands)
        self._forwarded.extendleft(reversed(deferred))
        return selected, size_bytes

    def _record_sent(self, commands: int, size_bytes: int) -> None:
        """Record the size and time of an entry or batch that was just proposed or forwarded."""
        self._last_sent_commands, self._last_sent_bytes = commands, size_bytes
        self._last_sent_ms = self._driver.now_ms()
        if commands == 1 and size_bytes >= LARGE_BATCH_BYTES:
            self._next_large_ms = self._last_sent_ms + size_bytes // PACING_BYTES_PER_MS

    def _should_delay(self, next_bytes: int, in_flight_bytes: int) -> bool:
        """Return whether a batch of `next_bytes` should wait for those in flight, whose completion triggers a flush."""
        if next_bytes >= LARGE_BATCH_BYTES:
            until_ms = self._next_large_ms
        elif in_flight_bytes >= MAX_IN_FLIGHT_BYTES:
            until_ms = self._last_sent_ms + self._last_sent_bytes // PACING_BYTES_PER_MS
        else:
            return False
        remaining_ms = until_ms - self._driver.now_ms()
        if not in_flight_bytes or remaining_ms <= 0:
            return False
        self._driver.schedule_in(remaining_ms)
        return True

    def _take_local_batches(self, budget_bytes: int, budget_commands: int) -> list[Batch]:
        """Take the pending submissions for one entry. A new batch begins wherever their term restriction changes."""
        batches: list[Batch] = []
        before_bytes = self._in_flight_bytes
        while True:
            batch = self._take_local_batch(budget_bytes - (self._in_flight_bytes - before_bytes), budget_commands)
            batches.append(batch)
            budget_commands -= len(batch.commands)
            if not self._pending or len(self._pending[0].commands) > budget_commands:
                return batches
            total_bytes = self._in_flight_bytes - before_bytes + self._pending[0].weight_bytes
            if total_bytes >= min(budget_bytes, LARGE_BATCH_BYTES):
                return batches

    def _take_local_batch(self, budget_bytes: int, budget_commands: int) -> Batch:
        """Merge one or more pending submissions into a batch, and record the batch as in flight."""
        pending = self._pending
        first = pending.popleft()
        commands, waiters, weight_bytes = list(first.commands), list(first.waiters), first.weight_bytes
        charges = list(first.charges)
        while (
            pending
            and weight_bytes + pending[0].weight_bytes <= budget_bytes
            and max(first.weight_bytes, pending[0].weight_bytes) < LARGE_BATCH_BYTES
            and len(commands) + len(pending[0].commands) <= budget_commands
            and pending[0].term == first.term
        ):
            submission = pending.popleft()
            commands.extend(submission.commands)
            waiters.extend(submission.waiters)
            charges.extend(submission.charges)
            weight_bytes += submission.weight_bytes
        self._sequence += 1
        self._in_flight[self._sequence] = _InFlightBatch(waiters, weight_bytes, first.term, charges)
        self._in_flight_bytes += weight_bytes
        if self._latencies_ms is not None and self._sampled_sequence not in self._in_flight:
            self._sampled_sequence, self._sample_start_s = self._sequence, self._runtime.clock()
        return Batch(self._node_id, self._boot_id, self._sequence, commands)

    def _forward_all(self, leader: NodeId, term: int) -> bool:
        """Forward pending commands as far as pacing allows. Return False if the leader is unreachable."""
        while self._pending and not self._should_delay(self._pending[0].weight_bytes, self._in_flight_bytes):
            before_bytes = self._in_flight_bytes
            batch = self._take_local_batch(LARGE_BATCH_BYTES, MAX_ENTRY_COMMANDS)
            if not self._outbox.send(self._group_id, leader, Forward(term, batch, self._formats.format())):
                self._requeue(batch)
                return False
            self._record_sent(len(batch.commands), self._in_flight_bytes - before_bytes)
        return True

    def _requeue(self, batch: Batch) -> None:
        """Return a batch that could not be proposed or forwarded to the front of the pending queue."""
        in_flight = self._in_flight.pop(batch.sequence)
        self._in_flight_bytes -= in_flight.weight_bytes
        self._pending.appendleft(
            _Submission(batch.commands, in_flight.waiters, in_flight.weight_bytes, in_flight.term, in_flight.charges)
        )

    def _reject_stale_terms(self, leadership: Leadership) -> None:
        """Reject the pending commands that are restricted to a term in which this node is no longer the leader."""
        leader_term = leadership.term if leadership.role is Role.LEADER else None
        stale = [pending for pending in self._pending if pending.term not in (None, leader_term)]
        if stale:
            self._pending = deque(pending for pending in self._pending if pending.term in (None, leader_term))
            self._reject(stale, RejectReason.NO_LEADER)

    def _keep_what_fits(self, limits: SpaceLimits, in_flight_bytes: int, rejected: list[Waiter]) -> None:
        """Drop the queued commands for which the disks have no space, and add their waiters to `rejected`.

        A forwarded batch is kept or rejected as a whole. Its sender has applied the same limits to each command.
        """
        queued_bytes = sum([submission.weight_bytes for submission in self._pending])
        queued_bytes += sum([_weight_bytes(batch.commands) for _, batch in self._forwarded])
        if in_flight_bytes + queued_bytes <= limits.write_bytes:
            return
        kept_bytes = 0

        def keeps(commands: Sequence[bytes]) -> bool:
            nonlocal kept_bytes
            total_bytes = kept_bytes + _weight_bytes(commands)
            if in_flight_bytes + total_bytes > limits.write_bytes and not (
                total_bytes <= limits.cleanup_bytes and all(map(self._is_cleanup, commands))
            ):
                return False
            kept_bytes = total_bytes
            return True

        forwarded, self._forwarded = self._forwarded, deque()
        for item in forwarded:
            sender, batch = item
            if keeps(batch.commands):
                self._forwarded.append(item)
            else:
                self._outbox.send(self._group_id, sender, ForwardRejected(batch.boot_id, batch.sequence, True))
        pending, self._pending = self._pending, deque()
        for submission in pending:
            commands: list[bytes] = []
            waiters: list[Waiter] = []
            for command, waiter in zip(submission.commands, submission.waiters, strict=True):
                if keeps([command]):
                    commands.append(command)
                    waiters.append(waiter)
                else:
                    rejected.append(waiter)
            if commands:
                self._enqueue(commands, waiters, submission.term, submission.charges)
            else:
                self._release(submission.charges)

    # --- forwarded batches -------------------------------------------------------------------

    def on_forward(self, sender: NodeId, forward: Forward, leadership: Leadership) -> None:
        """Queue a follower's batch for the next flush, or reject it if this node is not the leader of that term."""
        batch = forward.batch
        if leadership.role is Role.LEADER and leadership.term == forward.term:
            self._forwarded.append((sender, batch))
            self._forwarded_format = max(self._forwarded_format, self._formats.limit(forward.format))
            self._driver.schedule()
        else:
            self.reject_forward(sender, forward)

    def reject_forward(self, sender: NodeId, forward: Forward) -> None:
        batch = forward.batch
        self._outbox.send(self._group_id, sender, ForwardRejected(batch.boot_id, batch.sequence, False))
        self._driver.schedule()

    # --- freezing for a backup ---------------------------------------------------------------

    def freeze(self) -> None:
        """Propose nothing until `unfreeze`. Unlike `pause`, this also holds back forwarded batches."""
        self._is_frozen = True

    def unfreeze(self) -> None:
        self._is_frozen = False
        self._driver.schedule()

    # --- pausing for a leadership transfer ---------------------------------------------------

    def pause(self) -> None:
        """Hold back this node's new commands until `resume` is called or the leader changes."""
        self._pause = _TransferPause(self._driver.now_ms() + MAX_PAUSE_MS, None)

    def on_pause_forwarding(self, sender: NodeId, request: PauseForwarding, leadership: Leadership) -> None:
        """Pause at the leader's request, and confirm once none of this node's batches is in flight."""
        if (leadership.leader, leadership.term) == (sender, request.term):
            self._pause = _TransferPause(self._driver.now_ms() + MAX_PAUSE_MS, (sender, request.term))
            self._confirm_pause_if_drained()

    def on_resume_forwarding(self, sender: NodeId, request: ResumeForwarding) -> None:
        if self._pause is not None and self._pause.requested_by == (sender, request.term):
            self.resume()

    def resume(self) -> None:
        """End the pause and schedule a flush for the commands that were held back."""
        self._pause = None
        # A batch that was rejected because of the transfer must be retried at the next flush, not after the next
        # commit.
        self._propose_limit_bytes = self._max_uncommitted_bytes
        self._driver.schedule()

    def has_queued(self) -> bool:
        """Return whether `flush` has commands to propose or forward, or a wait for a leader to end."""
        return (
            bool(self._pending or self._forwarded)
            or self.admission.needs_flush()
            or self._leaderless_since_ms is not None
        )

    def is_idle(self) -> bool:
        """Return whether no local batch is in flight and no forwarded batch is queued."""
        return not self._in_flight and not self._forwarded

    def _confirm_pause_if_drained(self) -> None:
        if self._pause is not None and self._pause.requested_by is not None and not self._in_flight:
            leader, term = self._pause.requested_by
            if self._outbox.send(self._group_id, leader, ForwardingPaused(term)):
                self._driver.schedule()

    def on_forward_rejected(self, rejection: ForwardRejected) -> None:
        """Fail a forwarded batch that the leader did not append."""
        in_flight = self._in_flight.pop(rejection.sequence, None) if rejection.boot_id == self._boot_id else None
        if in_flight is None:
            return
        self._in_flight_bytes -= in_flight.weight_bytes
        self._release(in_flight.charges)
        if rejection.disk_full:
            self.callbacks.on_rejected(in_flight.waiters, self._space.storage_shortage())
        else:
            # The clients of this batch get an error, so their later commands must not be applied either.
            self.callbacks.on_rejected(in_flight.waiters, RejectReason.NO_LEADER)
            self.reject_pending(RejectReason.NO_LEADER)

    # --- completion and failure --------------------------------------------------------------

    def take_waiters(self, batch: Batch) -> Sequence[Waiter] | None:
        """Complete a batch that is being applied and return its waiters, or None if it has none on this node."""
        if batch.boot_id != self._boot_id or batch.origin != self._node_id:
            return None
        in_flight = self._in_flight.pop(batch.sequence, None)
        if in_flight is None:
            return None
        self._in_flight_bytes -= in_flight.weight_bytes
        self._release(in_flight.charges)
        if self._latencies_ms is not None and batch.sequence == self._sampled_sequence:
            self._latencies_ms.append((self._runtime.clock() - self._sample_start_s) * 1000)
        self._confirm_pause_if_drained()
        if self._pending:
            self._driver.schedule()
        return in_flight.waiters

    def on_leadership_change(self, leadership: Leadership) -> None:
        """Handle a change of leader or term, which makes the outcome of all batches in flight unknown."""
        self.resume()
        self.abandon_in_flight()
        if leadership.role is not Role.LEADER:
            self._forwarded.clear()
        self._driver.schedule()

    def on_peer_lost(self, peer: NodeId, direction: Direction, leadership: Leadership) -> None:
        """Handle a closed connection to `peer`, which ends the ordering guarantee for the batches forwarded on it."""
        if direction is Direction.INCOMING:
            self._forwarded = deque(item for item in self._forwarded if item[0] != peer)
        elif leadership.role is not Role.LEADER and leadership.leader == peer:
            self.abandon_in_flight()

    def abandon_in_flight(self) -> None:
        """Report an unknown outcome for all batches in flight, and reject the pending commands that follow them."""
        if not self._in_flight:
            return
        in_flight, self._in_flight = self._in_flight, {}
        self._in_flight_bytes = 0
        for item in in_flight.values():
            self._release(item.charges)
            self.callbacks.on_outcome_unknown(item.waiters)
        self.reject_pending(RejectReason.NO_LEADER)

    def reject_pending(self, reason: RejectReason) -> None:
        """Reject all commands that have not been proposed or forwarded yet."""
        pending, self._pending = self._pending, deque()
        self._reject(pending, reason)
        self.admission.reject_queued(reason)

    def _reject(self, submissions: Collection[_Submission], reason: RejectReason) -> None:
        for pending in submissions:
            self._release(pending.charges)
            self.callbacks.on_rejected(pending.waiters, reason)

    def tick(self, now_ms: int) -> None:
        """End a pause that has expired, and reject commands that have waited too long for a reachable leader."""
        if self._pause is not None and now_ms > self._pause.until_ms:
            self.resume()
        elif self._forwarded or self._pending:
            # Retry periodically, because no event signals that the replica has abandoned a leadership transfer.
            self._propose_limit_bytes = self._max_uncommitted_bytes
            self._driver.schedule()
        if self.admission.needs_flush():
            self.admission.drop_withdrawn()
            self._driver.schedule()  # No event signals that a scan or a large command has waited long enough.
        since_ms = self._leaderless_since_ms
        if since_ms is not None and now_ms - since_ms > self._leader_wait_timeout_ms:
            self._leaderless_since_ms = None
            self.reject_pending(RejectReason.NO_LEADER)

    def _release(self, charges: Sequence[Charge]) -> None:
        self.admission.release(charges)
        if self.admission.needs_flush():
            self._driver.schedule()


def _weight_bytes(commands: Sequence[bytes]) -> int:
    return sum(map(len, commands)) + COMMAND_OVERHEAD_BYTES * len(commands)


def _count_commands(batches: Sequence[Batch]) -> int:
    """Return the total number of commands in `batches`."""
    return sum([len(batch.commands) for batch in batches])
