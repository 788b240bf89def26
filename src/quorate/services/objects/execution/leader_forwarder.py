"""Forwards calls to the leader, and resends them until a response arrives or their deadline passes.

A message can be lost, and the leader can fail. The call is then sent again with the same request id, so it takes effect
only once.

However, one attempt may be rejected while another succeeds a moment later. Only the response to the latest attempt
therefore counts, because an earlier response proves nothing while the latest attempt can still take effect. In
addition, the leader caches the result of every retried call, even an error, so that a delayed earlier attempt finds
that result (`QueuedCall.is_retry`).

Calls with large arguments are forwarded a few at a time. Otherwise, if a hundred clients sent a megabyte each, all of
that data would be in flight at once and would be resent whenever it was slow, which would saturate both nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.consensus.api.replica import Leadership, NodeId, Role
from quorate.objects.protocol.messages import Call, ObjectName
from quorate.runtime.deadlines import DeadlineQueue
from quorate.services.api import Group
from quorate.services.objects.execution.call_queues import QueuedCall
from quorate.services.objects.execution.messages import ForwardRequest, ForwardResponse, PeerMessenger
from quorate.services.objects.execution.request_ids import RequestIdGenerator
from quorate.services.objects.execution.result import RequestResult, outcome_unknown, unavailable
from quorate.services.objects.store.commands import make_result_key
from quorate.services.objects.store.store import Store

RESEND_INTERVAL_MS: Final = 500
LARGE_CALL_BYTES: Final = 16 << 10
"""A call whose arguments exceed this size is subject to flow control."""
MAX_IN_FLIGHT_BYTES: Final = 512 << 10
"""The limit on the total size of large calls in flight. A single call may exceed it."""
MAX_ID_ATTEMPTS: Final = 3
"""How many ids are generated for one request if they are rejected because this node's clock is wrong."""


class _PendingCall:
    """A request for replicated objects that this node has accepted, and for which it awaits the leader's response."""

    __slots__ = (
        "attempts",
        "call",
        "call_id",
        "deadline_ms",
        "ids_left",
        "is_retry",
        "on_result",
        "result_key",
        "sent_ms",
        "target",
    )

    def __init__(
        self,
        call_id: int,
        target: ObjectName,
        call: Call,
        result_key: bytes,
        deadline_ms: int,
        is_retry: bool,
        on_result: Callable[[RequestResult], None],
        ids_left: int,
    ) -> None:
        self.call_id = call_id
        self.target = target
        self.call = call
        self.result_key = result_key
        self.deadline_ms = deadline_ms
        self.is_retry = is_retry
        self.attempts = 0
        self.sent_ms: int | None = None
        """When the call was last sent to a leader, or None if it was never sent."""
        self.on_result = on_result
        self.ids_left = ids_left
        """How many ids may still be generated, including the current one. It is 0 if the client supplied the id."""


class LeaderForwarder:
    """Forwards this node's calls on replicated objects to the leader with retries, and receives them as leader."""

    def __init__(
        self, store: Store, group: Group, execute: Callable[[QueuedCall], None], messenger: PeerMessenger
    ) -> None:
        """`execute` runs a call locally.

        It is used when this node is the leader, or another node believes that it is.
        """
        self._group: Final = group
        self._execute: Final = execute
        self._messenger: Final = messenger
        self._last_call_id = group.random.randrange(0, 1 << 52)
        """Starts at a random value, so that responses to an earlier process of this node match no call."""
        self.request_ids: Final = RequestIdGenerator(store, group)
        self._pending: dict[int, _PendingCall] = {}
        self.deadlines: Final = DeadlineQueue(self._expire)
        self._leader: NodeId | None = None
        self._large_in_flight: Final[dict[int, int]] = {}
        """Maps the id of each large call in flight to a remote leader to its size in bytes."""
        self._large_queue: Final[dict[int, None]] = {}
        """The large calls that wait for capacity, oldest first."""
        self._next_resend_ms = 0

    def submit(
        self,
        target: ObjectName,
        call: Call,
        timeout_s: float,
        on_result: Callable[[RequestResult], None],
        *,
        is_retry: bool = False,
    ) -> None:
        """Send a call to the leader, and generate a request id if it has none.

        `is_retry` indicates that the client may have sent the request before.

        Raises:
            ValueError: The request id is invalid.
        """
        deadline_ms = self._group.now_ms() + int(timeout_s * 1000)
        self._start(target, call, deadline_ms, on_result, is_retry, 0 if call.request_id else MAX_ID_ATTEMPTS)

    def _start(
        self,
        target: ObjectName,
        call: Call,
        deadline_ms: int,
        on_result: Callable[[RequestResult], None],
        is_retry: bool,
        ids_left: int,
    ) -> None:
        if ids_left:
            request_id, key = self.request_ids.generate()
            call = Call(call.method, call.arguments, request_id)
        else:
            key = make_result_key(call.request_id)
        self._last_call_id = call_id = self._last_call_id + 1
        pending = self._pending[call_id] = _PendingCall(
            call_id, target, call, key, deadline_ms, is_retry, on_result, ids_left
        )
        self.deadlines.add(pending, deadline_ms / 1000)
        self._send(pending)

    def _complete(self, pending: _PendingCall, attempt: int, result: RequestResult) -> None:
        """Deliver the result of a call's latest attempt, or restart the call if its generated id was too old."""
        if attempt == pending.attempts and self._pending.pop(pending.call_id, None) is not None:
            self.deadlines.remove(pending, pending.deadline_ms / 1000)
            self._release_capacity(pending.call_id)
            if attempt > 1 and result.problem is not None and result.problem.code == "too_old":
                # An earlier attempt may have been executed, and its result may have been evicted since.
                result = outcome_unknown()
            if pending.ids_left > 1 and self.request_ids.correct_clock(result):
                self._start(
                    pending.target,
                    pending.call,
                    pending.deadline_ms,
                    pending.on_result,
                    pending.is_retry,
                    pending.ids_left - 1,
                )
            else:
                pending.on_result(result)

    def _send(self, pending: _PendingCall) -> None:
        if self._leader is None or (self._leader != self._group.node_id and not self._try_admit(pending)):
            return
        now_ms = pending.sent_ms = self._group.now_ms()
        pending.attempts = attempt = pending.attempts + 1
        is_retry = pending.is_retry or attempt > 1
        if self._leader == self._group.node_id:
            on_result = partial(self._complete, pending, attempt)
            key, deadline_ms = pending.result_key, pending.deadline_ms
            self._execute(
                QueuedCall(pending.target, pending.call, key, deadline_ms, pending.call_id, on_result, b"", is_retry)
            )
        else:
            remaining_ms = pending.deadline_ms - now_ms
            self._messenger.send(
                self._leader,
                ForwardRequest(pending.call_id, pending.target, pending.call, remaining_ms, attempt, is_retry),
            )

    def _try_admit(self, pending: _PendingCall) -> bool:
        """Return whether flow control lets the call go to a remote leader now. If not, queue it."""
        if len(pending.call.arguments) <= LARGE_CALL_BYTES or pending.call_id in self._large_in_flight:
            return True
        is_first = next(iter(self._large_queue), pending.call_id) == pending.call_id
        if not (is_first and self._has_capacity(pending)):
            self._large_queue[pending.call_id] = None
            return False
        self._large_queue.pop(pending.call_id, None)
        self._large_in_flight[pending.call_id] = len(pending.call.arguments)
        return True

    def _has_capacity(self, pending: _PendingCall) -> bool:
        return (
            not self._large_in_flight
            or sum(self._large_in_flight.values()) + len(pending.call.arguments) <= MAX_IN_FLIGHT_BYTES
        )

    def _release_capacity(self, call_id: int) -> None:
        """Free the capacity of a completed or expired call, and send the queued large calls that now fit."""
        self._large_queue.pop(call_id, None)
        self._large_in_flight.pop(call_id, None)
        while self._large_queue and self._has_capacity(first := self._pending[next(iter(self._large_queue))]):
            self._send(first)

    def pending_count(self) -> int:
        return len(self._pending)

    # --- events ------------------------------------------------------------------------------

    def on_leadership_change(self, leadership: Leadership) -> None:
        """Resend all pending calls to the current leader. Call this after `CallQueues.on_leadership_change`."""
        is_unready_leader = leadership.role is Role.LEADER and not leadership.ready
        self._leader = None if is_unready_leader else leadership.leader
        self._large_in_flight.clear()
        self._large_queue.clear()
        for pending in [*self._pending.values()]:
            self._send(pending)

    def on_response(self, response: ForwardResponse) -> None:
        pending = self._pending.get(response.call_id)
        if pending is not None:
            self._complete(pending, response.attempt, RequestResult(response.value, response.problem, response.token))

    def _expire(self, expired: list[_PendingCall]) -> None:
        for pending in expired:
            self._large_queue.pop(pending.call_id, None)  # all of them first, or completing one would send the next
        for pending in expired:
            reason = (
                "there is no leader" if self._leader is None else "too many large calls are in flight to the leader"
            )
            was_never_sent = pending.sent_ms is None and not pending.is_retry
            self._complete(pending, pending.attempts, unavailable(reason) if was_never_sent else outcome_unknown())

    def tick(self, now_ms: int) -> None:
        """Resend the calls that have had no response."""
        if now_ms < self._next_resend_ms:
            return
        self._next_resend_ms = now_ms + RESEND_INTERVAL_MS
        if self._leader != self._group.node_id:
            for pending in [*self._pending.values()]:
                if pending.sent_ms is None or now_ms - pending.sent_ms >= RESEND_INTERVAL_MS:
                    self._send(pending)

    # --- on the leader ---------------------------------------------------------------------------------

    def on_request(self, sender: NodeId, request: ForwardRequest) -> None:
        """Execute a call that another node has forwarded. Raises `ValueError` if its request id is invalid."""
        deadline_ms = self._group.now_ms() + request.timeout_ms
        caller = sender, request.call_id
        key, on_result = make_result_key(request.call.request_id), self._make_responder(sender, request)
        self._execute(
            QueuedCall(request.target, request.call, key, deadline_ms, caller, on_result, b"", request.is_retry)
        )

    def _make_responder(self, sender: NodeId, request: ForwardRequest) -> Callable[[RequestResult], None]:
        def respond(result: RequestResult) -> None:
            self._messenger.send(
                sender, ForwardResponse(request.call_id, result.value, result.problem, result.token, request.attempt)
            )

        return respond
