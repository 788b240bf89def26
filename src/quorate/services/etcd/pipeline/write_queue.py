"""Batches this node's commands, submits them to the consensus group, and delivers their outcomes.

Every command gets exactly one outcome, which is either its result or one of these failures:

- Rejected, because there was no leader for too long, the disk is full or the node is stopping. The command was not
  applied and never will be.
- Outcome unknown, because the leader changed or the connection to it was lost. The command may have been applied. etcd
  reports this only when the request times out; Quorate returns the same errors sooner. No etcd client treats them as
  "not applied", since `clientv3` never retries a write that has reached a server.
- Timed out. The command may have been applied, or may still be.

Commands are submitted in batches of about `BATCH_BYTES`. While the group is overloaded, they wait here. Beyond
`MAX_QUEUED_BYTES` they are rejected with TOO_MANY_REQUESTS, etcd's error for a cluster that cannot keep up. Clients
whose commands are no larger than their requests on the wire never reach that limit, because the gRPC server stops
reading from them first.

Concurrent calls have no defined order, so small commands may overtake large ones. A batch of large commands waits until
all nodes have applied the previous one (`Group.followers_caught_up`). A small command therefore waits for at most one
large batch per node, however many large commands a client sends. Expensive transactions first pass through a
`TxnThrottle`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from quorate.consensus.api.replica import Leadership
from quorate.net.grpc.api import Call
from quorate.services.api import LARGE_COMMAND_BYTES, Group, RejectReason
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.auth.tokens import AuthRevisionAhead
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.proposer import Proposal, Waiter
from quorate.services.etcd.pipeline.txn_throttle import MAX_IN_FLIGHT_OPS, TxnThrottle
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.txn import TxnCost
from quorate.wire.etcd.errors import EtcdError, EtcdRequestError

BATCH_BYTES: Final = 512 << 10
"""Half of the group's limit for one log entry. Larger batches would stall the event loop for too long, on followers as
well.
"""
MAX_QUEUED_BYTES: Final = 128 << 20
"""Limit on the commands that wait here while the group is overloaded. The group buffers another 8 MiB."""
COMMAND_OVERHEAD_BYTES: Final = 1 << 10
"""Charged for each queued command in addition to its size, to cover its call and stream objects."""
_NEVER_MS: Final = 1 << 62
REJECTION_ERRORS: Final[Mapping[RejectReason, EtcdError]] = MappingProxyType(
    {
        RejectReason.NO_LEADER: EtcdError.NO_LEADER,
        RejectReason.DISK_FULL: EtcdError.NO_SPACE,
        RejectReason.STOPPING: EtcdError.STOPPED,
    }
)
"""The errors that a client receives for a command that was definitely not applied."""


class _InFlightBatch:
    """The waiters of etcd commands that were submitted to consensus together and are awaiting their outcomes."""

    __slots__ = ("deadline_ms", "pending_count", "source", "waiters")

    def __init__(self, waiters: Sequence[Waiter], deadline_ms: int, source: _QueuedBatch | None) -> None:
        self.source = source
        """The queued batch that the commands came from, or None if they were submitted without being queued."""
        self.waiters = waiters
        self.pending_count = len(waiters)
        """Number of waiters without an outcome. They are the last ones, because results arrive in submission order."""
        self.deadline_ms = deadline_ms


class _QueuedBatch:
    """A batch of etcd commands that has not been submitted to the consensus group yet."""

    __slots__ = ("commands", "deadline_ms", "size_bytes", "waiters", "weight_bytes")

    def __init__(self, commands: Sequence[bytes], waiters: Sequence[Waiter], deadline_ms: int) -> None:
        self.commands = commands
        self.waiters = waiters
        self.deadline_ms = deadline_ms
        self.size_bytes = _charged_bytes(commands)
        self.weight_bytes = self.size_bytes
        """The size charged when large batches are submitted together. It exceeds `size_bytes` for a transaction with
        many operations.
        """

    def drop_abandoned(self) -> int:
        """Drop the commands whose calls have already ended, so that they are never applied. Return the bytes freed."""
        before_bytes = self.size_bytes
        pairs = zip(self.commands, self.waiters, strict=True)
        live = [(command, waiter) for command, waiter in pairs if isinstance(waiter, Proposal) or not waiter.is_done]
        self.commands = [command for command, _ in live]
        self.waiters = [waiter for _, waiter in live]
        self.size_bytes = _charged_bytes(self.commands)
        return before_bytes - self.size_bytes


class WriteQueue:
    """Submits this node's etcd writes to consensus in batches, and responds to each when it is applied or fails.

    Implements `Proposer`. The frontend forwards the group's callbacks to the `on_...` methods.
    """

    def __init__(
        self,
        group: Group,
        header: HeaderWriter,
        authenticator: Authenticator,
        max_command_bytes: int,
        timeout_ms: int,
        schedule_flush: Callable[[], None],
        complete_write: Callable[[Call, Result], None],
    ) -> None:
        self._group = group
        self._header = header
        self._authenticator = authenticator
        self._auth_store = authenticator.auth_store
        self._max_command_bytes = max_command_bytes
        self._timeout_ms = timeout_ms
        self._schedule_flush = schedule_flush
        """Schedules a call of `flush` at the end of this event loop iteration."""
        self._complete_write = complete_write
        """Responds to a call whose response body still has to be read from the store."""
        self._commands: list[bytes] = []
        self._waiters: list[Waiter] = []
        """The waiter of each entry in `_commands`."""
        self._new_bytes = 0
        """Total size of `_commands`."""
        self._queued: deque[_QueuedBatch] = deque()
        self._queued_large: deque[_QueuedBatch] = deque()
        """Batches of large commands that wait for the followers to catch up."""
        self._large_in_flight: dict[_QueuedBatch, None] = {}
        """The large batches that were last submitted together, until they complete."""
        self._rate_limited_txns: TxnThrottle[_QueuedBatch] = TxnThrottle(group.now_ms, _has_waiter)
        self._bulk_txns: TxnThrottle[_QueuedBatch] = TxnThrottle(group.now_ms, _has_waiter)
        """Transactions with many puts and reads. They have their own throttle so that they do not wait for tokens."""
        self._in_flight: deque[_InFlightBatch] = deque()
        self._is_overloaded = False
        self._queued_bytes = 0
        self._has_stopped = False
        self._leadership = group.leadership
        self.proposed_count = 0
        """Number of commands accepted so far."""
        self.failed_count = 0
        """Number of accepted commands that timed out or failed without a result."""

    def propose(self, command: bytes, waiter: Waiter, cost: TxnCost | None = None) -> None:
        if self._auth_store.enabled:
            authenticated = self._attach_user(command, waiter, cost)
            if authenticated is None:
                return
            command = authenticated
        size_bytes = len(command)
        if size_bytes > self._max_command_bytes:
            _fail(waiter, EtcdError.REQUEST_TOO_LARGE)
            return
        if self._new_bytes + self._queued_bytes > MAX_QUEUED_BYTES:
            _fail(waiter, EtcdError.TOO_MANY_REQUESTS)
            return
        if self._has_stopped:
            _fail(waiter, EtcdError.STOPPED)
            return
        if not self._commands:
            self._schedule_flush()
        self.proposed_count += 1
        if cost is not None and not cost.is_unthrottled:
            self._throttle(command, waiter, cost)
            return
        self._new_bytes += size_bytes
        self._commands.append(command)
        self._waiters.append(waiter)

    def _throttle(self, command: bytes, waiter: Waiter, cost: TxnCost) -> None:
        batch = _QueuedBatch([command], [waiter], self._group.now_ms() + self._timeout_ms)
        throttle = self._rate_limited_txns if cost.is_rate_limited else self._bulk_txns
        if throttle.add("" if isinstance(waiter, Proposal) else waiter.peer, batch, cost):
            self._queued_bytes += batch.size_bytes
        else:
            _fail(waiter, EtcdError.TOO_MANY_REQUESTS)

    def _attach_user(self, command: bytes, waiter: Waiter, cost: TxnCost | None) -> bytes | None:
        """Return `command` tagged with the caller's user.

        Return None if the command was rejected or will be retried after a read index.
        """
        call = waiter.caller if isinstance(waiter, Proposal) else waiter
        if call is None:
            return command
        try:
            return self._authenticator.add_user_prefix(command, call)
        except EtcdRequestError as rejection:
            _fail(waiter, rejection.error)
        except AuthRevisionAhead:
            self._group.read_index(
                lambda succeeded: self._retry_after_read_index(command, waiter, cost, call, succeeded)
            )
        return None

    def _retry_after_read_index(
        self, command: bytes, waiter: Waiter, cost: TxnCost | None, call: Call, succeeded: bool
    ) -> None:
        """Retry a command whose auth token was ahead of this node, now that the read index has completed."""
        if not succeeded:
            _fail(waiter, EtcdError.LEADER_CHANGED)
            return
        error = self._authenticator.authentication_error(call) if self._auth_store.enabled else None
        if error is None:
            self.propose(command, waiter, cost)
        else:
            _fail(waiter, error)

    def propose_as_leader(self, commands: Sequence[bytes], waiters: Sequence[Proposal], term: int) -> None:
        """Submit the leader's own commands immediately, after a flush but ahead of anything that remains queued.

        They skip backpressure because they are few and small, and they free up space.
        """
        if self._has_stopped:
            for waiter in waiters:
                waiter.on_failed(EtcdError.STOPPED)
            return
        self.flush()
        self.proposed_count += len(commands)
        self._submit(commands, waiters, _NEVER_MS, term)

    def flush(self) -> None:
        """Submit the commands of this event loop iteration and the queued batches, as far as the group has capacity."""
        if self._commands:
            commands, self._commands = self._commands, []
            waiters, self._waiters = self._waiters, []
            new_bytes, self._new_bytes = self._new_bytes, 0
            deadline_ms = self._group.now_ms() + self._timeout_ms
            has_large = new_bytes >= LARGE_COMMAND_BYTES and max(map(len, commands)) >= LARGE_COMMAND_BYTES
            if new_bytes <= BATCH_BYTES and not (has_large or self._queued or self._is_overloaded):
                self._submit(commands, waiters, deadline_ms)
            else:
                pairs = [*zip(commands, waiters, strict=True)]
                self._enqueue([pair for pair in pairs if len(pair[0]) < LARGE_COMMAND_BYTES], deadline_ms, self._queued)
                self._enqueue(
                    [pair for pair in pairs if len(pair[0]) >= LARGE_COMMAND_BYTES], deadline_ms, self._queued_large
                )
        while self._queued and not self._is_overloaded:
            self._submit_batch(self._queued.popleft())
        if self._rate_limited_txns.queued_count:
            self._submit_throttled(self._rate_limited_txns)
        if self._bulk_txns.queued_count:
            self._submit_throttled(self._bulk_txns)
        while (
            self._queued_large
            and not (self._is_overloaded or self._large_in_flight)
            and self._group.followers_caught_up()
        ):
            self._submit_large()

    def _submit_throttled(self, throttle: TxnThrottle[_QueuedBatch]) -> None:
        while not self._is_overloaded and (batch := throttle.pop_ready()) is not None:
            if batch.size_bytes >= LARGE_COMMAND_BYTES + COMMAND_OVERHEAD_BYTES:
                # A large transaction may wait for a long time, so release its slot to keep it from blocking small ones.
                batch.weight_bytes = max(batch.size_bytes, throttle.release(batch) * BATCH_BYTES // MAX_IN_FLIGHT_OPS)
                self._queued_large.append(batch)
            else:
                self._submit_batch(batch)

    def _submit_large(self) -> None:
        """Submit the first large batch, and further ones while their total stays within `BATCH_BYTES`."""
        budget_bytes = max(BATCH_BYTES, self._queued_large[0].weight_bytes)
        while self._queued_large and self._queued_large[0].weight_bytes <= budget_bytes:
            batch = self._queued_large.popleft()
            budget_bytes -= batch.weight_bytes
            self._large_in_flight[batch] = None
            self._submit_batch(batch)

    def _submit_batch(self, batch: _QueuedBatch) -> None:
        self._queued_bytes -= batch.size_bytes
        batch.drop_abandoned()
        if batch.commands:
            self._submit(batch.commands, batch.waiters, batch.deadline_ms, source=batch)
        else:
            self._release(batch)

    def _submit(
        self,
        commands: Sequence[bytes],
        waiters: Sequence[Waiter],
        deadline_ms: int,
        term: int | None = None,
        source: _QueuedBatch | None = None,
    ) -> None:
        self._in_flight.append(_InFlightBatch(waiters, deadline_ms, source))
        self._group.submit(commands, waiters, term)
        self._is_overloaded = self._group.is_overloaded()

    def _enqueue(self, pairs: Sequence[tuple[bytes, Waiter]], deadline_ms: int, queue: deque[_QueuedBatch]) -> None:
        """Split the (command, waiter) `pairs` into batches of about `BATCH_BYTES`, and append them to `queue`."""
        start = size_bytes = 0
        for end, (command, _) in enumerate(pairs, 1):
            size_bytes += len(command)
            if size_bytes >= BATCH_BYTES or end == len(pairs):
                batch_pairs = pairs[start:end]
                batch = _QueuedBatch(
                    [command for command, _ in batch_pairs], [waiter for _, waiter in batch_pairs], deadline_ms
                )
                queue.append(batch)
                self._queued_bytes += batch.size_bytes
                start, size_bytes = end, 0

    def on_drain(self) -> None:
        """Resume submitting, because the group has capacity again or the followers have caught up."""
        self._is_overloaded = False
        if self._has_queued():
            self._schedule_flush()

    def _has_queued(self) -> bool:
        return bool(
            self._queued or self._queued_large or self._rate_limited_txns.queued_count or self._bulk_txns.queued_count
        )

    def stop(self) -> None:
        """Fail all commands that have not been submitted, and reject new ones, because the node is shutting down."""
        self._has_stopped = True
        waiters = [waiter for batch in self._all_queued() for waiter in batch.waiters] + self._waiters
        self._queued.clear()
        self._queued_large.clear()
        self._rate_limited_txns.clear()
        self._bulk_txns.clear()
        self._commands, self._waiters = [], []
        self._new_bytes = self._queued_bytes = 0
        for waiter in waiters:
            _fail(waiter, EtcdError.STOPPED)

    # --- outcomes ------------------------------------------------------------------------------

    def on_applied(self, results: Sequence[Result], waiters: Sequence[Waiter]) -> None:
        """Deliver each result to its waiter, which for a plain call means sending the response."""
        write_header = self._header.write
        for result, waiter in zip(results, waiters, strict=True):
            if isinstance(waiter, Proposal):
                waiter.on_applied(result)
                continue
            if result.error is not None:
                waiter.fail(*result.error.value)
            elif result.lazy_response is not None:
                self._complete_write(waiter, result)
            else:
                waiter.reply(write_header(result.revision) + result.body)
        self._mark_completed(len(waiters))

    def _mark_completed(self, count: int) -> None:
        """Remove the `count` oldest waiters from the in-flight batches."""
        in_flight = self._in_flight
        while count:
            oldest = in_flight[0]
            if oldest.pending_count > count:
                oldest.pending_count -= count
                return
            count -= oldest.pending_count
            in_flight.popleft()
            if oldest.source is not None:
                self._release(oldest.source)

    def _release(self, batch: _QueuedBatch) -> None:
        """Stop counting `batch` as in flight, so that queued batches can be submitted."""
        self._large_in_flight.pop(batch, None)
        self._rate_limited_txns.release(batch)
        self._bulk_txns.release(batch)
        if self._has_queued():
            self._schedule_flush()

    def on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        self._fail_in_flight(waiters, REJECTION_ERRORS[reason])

    def on_outcome_unknown(self, waiters: Sequence[Waiter]) -> None:
        # The group fails the old term's proposals before it notifies the frontend, so `_leadership` still describes the
        # old term.
        leader_changed = self._group.leadership != self._leadership
        self._fail_in_flight(
            waiters, EtcdError.TIMEOUT_LEADER_FAILED if leader_changed else EtcdError.TIMEOUT_CONNECTION_LOST
        )

    def on_leadership_change(self, leadership: Leadership) -> None:
        self._leadership = leadership

    def _fail_in_flight(self, waiters: Sequence[Waiter], error: EtcdError) -> None:
        """Fail `waiters` with `error`. They may be anywhere among the commands in flight."""
        failed_ids = {id(waiter) for waiter in waiters}
        still_in_flight: deque[_InFlightBatch] = deque()
        for submitted in self._in_flight:
            remaining = [
                waiter for waiter in submitted.waiters[-submitted.pending_count :] if id(waiter) not in failed_ids
            ]
            if remaining:
                still_in_flight.append(_InFlightBatch(remaining, submitted.deadline_ms, submitted.source))
            elif submitted.source is not None:
                self._release(submitted.source)
        self._in_flight = still_in_flight
        self.failed_count += len(waiters)
        for waiter in waiters:
            _fail(waiter, error)

    def tick(self, now_ms: int) -> None:
        """Fail the calls that have timed out. A `Proposal` has no timeout and keeps waiting for its outcome."""
        for submitted in self._in_flight:
            if submitted.deadline_ms <= now_ms:
                submitted.deadline_ms = _NEVER_MS
                self.failed_count += submitted.pending_count
                _time_out(submitted.waiters[-submitted.pending_count :])
        for batch in self._all_queued():
            if batch.deadline_ms <= now_ms:
                batch.deadline_ms = _NEVER_MS
                self.failed_count += len(batch.waiters)
                _time_out(batch.waiters)
                self._queued_bytes -= batch.drop_abandoned()
        if self._rate_limited_txns.queued_count:
            self._schedule_flush()

    def _all_queued(self) -> list[_QueuedBatch]:
        return [
            *self._queued,
            *self._queued_large,
            *self._rate_limited_txns.queued_commands(),
            *self._bulk_txns.queued_commands(),
        ]

    def pending_count(self) -> int:
        queued = sum(len(queued.waiters) for queued in self._all_queued())
        return len(self._commands) + queued + sum(submitted.pending_count for submitted in self._in_flight)


def _has_waiter(batch: _QueuedBatch) -> bool:
    return any(isinstance(waiter, Proposal) or not waiter.is_done for waiter in batch.waiters)


def _charged_bytes(commands: Sequence[bytes]) -> int:
    return sum(map(len, commands)) + COMMAND_OVERHEAD_BYTES * len(commands)


def _time_out(waiters: Sequence[Waiter]) -> None:
    for waiter in waiters:
        if not isinstance(waiter, Proposal):
            _fail(waiter, EtcdError.TIMEOUT)


def _fail(waiter: Waiter, error: EtcdError) -> None:
    if isinstance(waiter, Proposal):
        waiter.on_failed(error)
    else:
        waiter.fail(error.code, error.message)
