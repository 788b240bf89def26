"""Batches this node's commands, submits them to the consensus group, and delivers their outcomes.

Every command gets exactly one outcome, which is either its result or one of these failures:

- Rejected, because there was no leader for too long, the disk or the group's queue is full, or the node is stopping.
  The command was not applied and never will be.
- Outcome unknown, because the leader changed or the connection to it was lost. The command may have been applied. etcd
  reports this only when the request times out; Quorate returns the same errors sooner. No etcd client treats them as
  "not applied", since `clientv3` never retries a write that has reached a server.
- Timed out. The command may have been applied, or may still be.

Concurrent calls have no defined order, so small commands may overtake large and expensive ones, even on one connection.
A command that is still queued in the group when its call ends is never applied.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from quorate.consensus.api.replica import Leadership
from quorate.net.grpc.api import Call
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.services.api import Cost, Flows, Group, RejectReason
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.auth.tokens import AuthRevisionAhead
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.proposer import Proposal, Waiter
from quorate.services.etcd.store.result import Result

REJECTION_ERRORS: Final[Mapping[RejectReason, EtcdError]] = MappingProxyType(
    {
        RejectReason.NO_LEADER: EtcdError.NO_LEADER,
        RejectReason.DISK_FULL: EtcdError.NO_SPACE,
        RejectReason.OUT_OF_DESCRIPTORS: EtcdError.OUT_OF_DESCRIPTORS,
        RejectReason.STOPPING: EtcdError.STOPPED,
        RejectReason.OVERLOADED: EtcdError.TOO_MANY_REQUESTS,
    }
)
"""The errors that a client receives for a command that was definitely not applied."""


class WriteQueue:
    """Submits this node's etcd writes to consensus in batches, and responds to each when it is applied or fails.

    Implements `Proposer`. The frontend forwards the group's callbacks to the `on_...` methods.
    """

    def __init__(
        self,
        group: Group,
        header: HeaderWriter,
        authenticator: Authenticator,
        quota: StorageQuota,
        admits_when_full: Callable[[bytes], bool],
        max_command_bytes: int,
        timeout_ms: int,
        schedule_flush: Callable[[], None],
        complete_write: Callable[[Call, Result], None],
    ) -> None:
        self._group = group
        self._header = header
        self._authenticator = authenticator
        self._auth_store = authenticator.auth_store
        self._quota = quota
        self._admits_when_full = admits_when_full
        """Selects the commands that a full quota still accepts."""
        self._max_command_bytes = max_command_bytes
        self._timeout_ms = timeout_ms
        self._schedule_flush = schedule_flush
        """Schedules a call of `flush` at the end of this event loop iteration."""
        self._complete_write = complete_write
        """Responds to a call whose response body still has to be read from the store."""
        self._commands: list[bytes] = []
        self._waiters: list[Waiter] = []
        """The waiter of each entry in `_commands`."""
        self._deadlines_ms: dict[Call, int] = {}
        """The calls that wait for an outcome, oldest first."""
        self._batch_deadline_ms = 0
        """The deadline of the calls in `_waiters`."""
        self._pending_count = 0
        # Each connection has three flows, so that its expensive transactions do not delay its other writes.
        self._flows = Flows(_peer_of, self._is_still_wanted, False)
        self._bulk_flows = Flows(lambda waiter: (_peer_of(waiter), "bulk"), self._is_still_wanted)
        self._scan_flows = Flows(lambda waiter: (_peer_of(waiter), "scan"), self._is_still_wanted)
        self._has_stopped = False
        self._leadership = group.leadership
        self.proposed_count = 0
        """Number of commands accepted so far."""
        self.failed_count = 0
        """Number of accepted commands that timed out or failed without a result."""

    def propose(self, command: bytes, waiter: Waiter, cost: Cost | None = None) -> None:
        if self._auth_store.enabled:
            authenticated = self._attach_user(command, waiter, cost)
            if authenticated is None:
                return
            command = authenticated
        if len(command) > self._max_command_bytes:
            _fail(waiter, EtcdError.REQUEST_TOO_LARGE)
            return
        if self._has_stopped:
            _fail(waiter, EtcdError.STOPPED)
            return
        if self._quota.is_reached() and (error := self._error_when_full(command)) is not None:
            _fail(waiter, error)
            return
        if not self._commands:
            self._schedule_flush()
            self._batch_deadline_ms = self._group.now_ms() + self._timeout_ms
        self.proposed_count += 1
        self._pending_count += 1
        if not isinstance(waiter, Proposal):
            self._deadlines_ms[waiter] = self._batch_deadline_ms
        if cost is None:
            self._commands.append(command)
            self._waiters.append(waiter)
        else:
            self._submit_expensive(command, waiter, cost)

    def _error_when_full(self, command: bytes) -> EtcdError | None:
        try:
            return None if self._admits_when_full(command) else EtcdError.NO_SPACE
        except EtcdRequestError as rejection:
            return rejection.error

    def _submit_expensive(self, command: bytes, waiter: Waiter, cost: Cost) -> None:
        flows = self._scan_flows if cost.scanned else self._bulk_flows
        self._group.submit([command], [waiter], None, flows, lambda _: cost)

    def _attach_user(self, command: bytes, waiter: Waiter, cost: Cost | None) -> bytes | None:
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
        self, command: bytes, waiter: Waiter, cost: Cost | None, call: Call, succeeded: bool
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
        """Submit the leader's own commands immediately, in a flow of their own so that clients cannot delay them."""
        if self._has_stopped:
            for waiter in waiters:
                waiter.on_failed(EtcdError.STOPPED)
            return
        self.flush()
        self.proposed_count += len(commands)
        self._pending_count += len(commands)
        self._group.submit(commands, waiters, term)

    def flush(self) -> None:
        """Submit the commands of this event loop iteration."""
        if self._commands:
            commands, self._commands = self._commands, []
            waiters, self._waiters = self._waiters, []
            self._group.submit(commands, waiters, None, self._flows)

    def _is_still_wanted(self, command: bytes, waiter: Waiter) -> bool:
        """Withdraw a queued command if its call was cancelled or has timed out, or if the quota now forbids it."""
        if not isinstance(waiter, Proposal) and waiter.is_done:
            self._pending_count -= 1
            self._deadlines_ms.pop(waiter, None)
            return False
        if self._quota.is_reached() and (error := self._error_when_full(command)) is not None:
            self._fail_all([waiter], error)
            return False
        return True

    def stop(self) -> None:
        """Fail all commands that have not been submitted, and reject new ones, because the node is shutting down."""
        self._has_stopped = True
        waiters, self._commands, self._waiters = self._waiters, [], []
        self._fail_all(waiters, EtcdError.STOPPED)

    # --- outcomes ------------------------------------------------------------------------------

    def on_applied(self, results: Sequence[Result], waiters: Sequence[Waiter]) -> None:
        """Deliver each result to its waiter, which for a plain call means sending the response."""
        write_header = self._header.write
        self._pending_count -= len(waiters)
        for result, waiter in zip(results, waiters, strict=True):
            if isinstance(waiter, Proposal):
                waiter.on_applied(result)
                continue
            self._deadlines_ms.pop(waiter, None)
            if result.error is not None:
                waiter.fail(*result.error.value)
            elif result.lazy_response is not None:
                self._complete_write(waiter, result)
            else:
                waiter.reply(write_header(result.revision) + result.body)

    def on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        self._fail_all(waiters, REJECTION_ERRORS[reason])

    def on_outcome_unknown(self, waiters: Sequence[Waiter]) -> None:
        # The group fails the old term's proposals before it notifies the frontend, so `_leadership` still describes the
        # old term.
        leader_changed = self._group.leadership != self._leadership
        self._fail_all(
            waiters, EtcdError.TIMEOUT_LEADER_FAILED if leader_changed else EtcdError.TIMEOUT_CONNECTION_LOST
        )

    def on_leadership_change(self, leadership: Leadership) -> None:
        self._leadership = leadership

    def _fail_all(self, waiters: Sequence[Waiter], error: EtcdError) -> None:
        self._pending_count -= len(waiters)
        self.failed_count += len(waiters)
        for waiter in waiters:
            if not isinstance(waiter, Proposal):
                self._deadlines_ms.pop(waiter, None)
            _fail(waiter, error)

    def tick(self, now_ms: int) -> None:
        """Fail the calls that have timed out. A `Proposal` has no timeout and keeps waiting for its outcome."""
        overdue: list[Call] = []
        for call, deadline_ms in self._deadlines_ms.items():
            if deadline_ms > now_ms:
                break
            overdue.append(call)
        self.failed_count += len(overdue)
        for call in overdue:
            self._deadlines_ms.pop(call, None)
            _fail(call, EtcdError.TIMEOUT)

    def pending_count(self) -> int:
        return self._pending_count


def _peer_of(waiter: Waiter) -> Hashable:
    return "" if isinstance(waiter, Proposal) else waiter.peer


def _fail(waiter: Waiter, error: EtcdError) -> None:
    if isinstance(waiter, Proposal):
        waiter.on_failed(error)
    else:
        waiter.fail(error.code, error.message)
