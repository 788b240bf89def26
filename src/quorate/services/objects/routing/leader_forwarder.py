"""Forwards calls to their shard's leader, and resends them until a response arrives or their deadline passes.

A message can be lost, and the leader can fail. The call is then sent again with the same request id, so it takes effect
only once.

However, one attempt may be rejected while another succeeds a moment later. Only the response to the latest attempt
therefore counts, because an earlier response proves nothing while the latest attempt can still take effect. In
addition, the leader caches the result of every retried call, even an error, so that a delayed earlier attempt finds
that result (`QueuedCall.is_retry`).

An attempt can be *refused*: the node is not the leader, the shard does not own the slot, or it is overloaded. The call
is then sent again, to the slot's new shard if it has moved. Cached results move with their slot, so this is just
another retry. A refused attempt cannot take effect, so it does not make the outcome unknown.

A generated id names the primary slot of a transaction (`PrimaryChooser`). While no attempt can have been executed and
that slot's shard has no leader, the id is replaced: by this node if it generated the id, and otherwise by the client.

Calls with large arguments are forwarded a few at a time. Otherwise, if a hundred clients sent a megabyte each, all of
that data would be in flight at once and would be resent whenever it was slow, which would saturate both nodes.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from quorate.common.runtime.deadlines import DeadlineQueue
from quorate.consensus.api.replica import NodeId, Role
from quorate.objects.protocol.messages import LeaderOperation, ObjectName, TransactionCall
from quorate.objects.protocol.request_id import named_slot, naming_slot
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken
from quorate.objects.protocol.slots import PrimaryChooser, key_slot, primary_slot
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.objects.execution.call_queues import QueuedCall
from quorate.services.objects.execution.result import (
    MAYBE_EXECUTED,
    REFUSED,
    WRONG_SHARD,
    RequestResult,
    is_recorded,
    no_quorum_reason,
    outcome_unknown,
    refused,
    shard_failure,
    stale_map_reason,
    too_old_in_doubt,
    with_shard,
)
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.routing.messages import ForwardRequest, ForwardResponse, PeerMessenger
from quorate.services.objects.store.commands import make_result_key, timestamped_result_key
from quorate.services.sharded import RouterHost

RESEND_INTERVAL_MS: Final = 500
"""A call is first resent after this time. The time then doubles, or no response of a slow leader would ever count."""
LARGE_CALL_BYTES: Final = 16 << 10
"""A call whose arguments exceed this size is subject to flow control."""
MAX_IN_FLIGHT_BYTES: Final = 512 << 10
"""The limit on the total size of large calls in flight to one shard. A single call may exceed it."""
MAX_ID_ATTEMPTS: Final = 3
"""How many ids are generated for one request if they are rejected because this node's clock is wrong."""


def request_slot(target: ObjectName, call: LeaderOperation) -> int:
    """Return the slot whose shard executes a request: the object's slot, or a transaction's primary slot."""
    return primary_slot(call.arguments, call.request_id) if isinstance(call, TransactionCall) else key_slot(target.key)


class _Route:
    """The pending calls for one shard. Each shard has its own flow control, so that it cannot hold up the others."""

    __slots__ = ("calls", "large_in_flight", "large_queue", "shard")

    def __init__(self, shard: ShardId) -> None:
        self.shard = shard
        self.calls: dict[int, _PendingCall] = {}
        self.large_in_flight: dict[int, int] = {}
        """Maps the id of each large call in flight to a remote leader to its size in bytes."""
        self.large_queue: dict[int, None] = {}
        """The large calls that wait for capacity, oldest first."""

    def try_admit(self, pending: _PendingCall) -> bool:
        """Return whether flow control lets the call go to a remote leader now. If not, queue it."""
        if len(pending.call.arguments) <= LARGE_CALL_BYTES or pending.call_id in self.large_in_flight:
            return True
        is_first = next(iter(self.large_queue), pending.call_id) == pending.call_id
        if not (is_first and self.has_capacity(pending)):
            self.large_queue[pending.call_id] = None
            return False
        self.large_queue.pop(pending.call_id, None)
        self.large_in_flight[pending.call_id] = len(pending.call.arguments)
        return True

    def has_capacity(self, pending: _PendingCall) -> bool:
        return (
            not self.large_in_flight
            or sum(self.large_in_flight.values()) + len(pending.call.arguments) <= MAX_IN_FLIGHT_BYTES
        )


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
        "open_attempts",
        "refusal",
        "resend_after_ms",
        "result_key",
        "route",
        "sent_ms",
        "slot",
        "target",
    )

    def __init__(
        self,
        call_id: int,
        route: _Route,
        target: ObjectName,
        call: LeaderOperation,
        result_key: bytes,
        deadline_ms: int,
        is_retry: bool,
        on_result: Callable[[RequestResult], None],
        ids_left: int,
    ) -> None:
        self.call_id = call_id
        self.route = route
        self.target = target
        self.call = call
        self.result_key = result_key
        self.deadline_ms = deadline_ms
        self.is_retry = is_retry
        self.attempts = 0
        self.open_attempts = 0
        """The number of attempts that may have taken effect, or still may."""
        self.sent_ms: int | None = None
        """When the latest attempt was sent, or None if there is none or it was refused."""
        self.resend_after_ms = RESEND_INTERVAL_MS
        self.refusal = ""
        """The problem code of the latest refusal, or empty if an attempt has had no response since."""
        self.slot = -1
        """The request's slot, or -1 until `find_slot` has computed it."""
        self.on_result = on_result
        self.ids_left = ids_left
        """How many ids may still be generated, including the current one. It is 0 if the client supplied the id."""

    def find_slot(self) -> int:
        """Return the request's slot. It is computed once, because searching large arguments for a hash tag is slow."""
        if self.slot < 0:
            self.slot = request_slot(self.target, self.call)
        return self.slot


class RequestIdGenerator:
    """Generates timestamped request ids for object calls without an idempotency key, correcting for clock error."""

    def __init__(self, host: RouterHost, locator: ShardLocator) -> None:
        self._host: Final = host
        self._locator: Final = locator
        self._process_tag = f"{host.random.randrange(0, 1 << 40):010x}"
        """A random string that distinguishes this process's ids from those that others generate in the same
        millisecond.
        """
        self._count = 0
        self._clock_offsets_ms: Final[dict[ShardId, int]] = {}
        """The estimated time of each shard minus this node's time. Each shard has the time of its own leaders."""
        self._last_offset_ms = 0
        """The latest estimate, which is used for the shards that have none."""

    def generate(self, shard: ShardId, primary: int | None = None) -> tuple[str, bytes]:
        """Return a new request id for a shard, and its result key. The id names the `primary` slot, if one is given."""
        self._count += 1
        timestamp_ms = self._host.wall_ms() + self._clock_offsets_ms.get(shard, self._last_offset_ms)
        local = self._locator.local.get(shard)
        if local is not None:
            timestamp_ms = local.store.valid_timestamp_ms(timestamp_ms)
        request_id = f"{timestamp_ms:013}-{self._process_tag}{self._count}"
        if primary is not None:
            request_id = naming_slot(request_id, primary)
        return request_id, timestamped_result_key(timestamp_ms, request_id)

    def correct_clock(self, shard: ShardId, result: RequestResult) -> bool:
        """Adopt the time that the shard's error reports, if any. Return whether the error is "too_old".

        Only then may the call be repeated with a new id.
        """
        problem = result.problem
        if problem is None or problem.code not in ("too_old", "unknown"):
            return False
        if now_ms := json.loads(problem.details).get("now_ms"):
            self._clock_offsets_ms[shard] = self._last_offset_ms = now_ms - self._host.wall_ms()
        return problem.code == "too_old"


class LeaderForwarder:
    """Forwards this node's calls on replicated objects to their leaders with retries, and receives them as leader."""

    def __init__(self, host: RouterHost, locator: ShardLocator, messenger: PeerMessenger) -> None:
        self._host: Final = host
        self._locator: Final = locator
        self._messenger: Final = messenger
        self._last_call_id = host.random.randrange(0, 1 << 52)
        """Starts at a random value, so that responses to an earlier process of this node match no call."""
        self.request_ids: Final = RequestIdGenerator(host, locator)
        self._primaries: Final = PrimaryChooser(host.random, lambda slot: locator.map.range_of(slot))
        self._pending: dict[int, _PendingCall] = {}
        self._routes: Final[dict[ShardId, _Route]] = {}
        self._delayed: dict[_PendingCall, None] = {}
        """The calls that were refused or found no leader, and are tried again on the next tick."""
        self.deadlines: Final = DeadlineQueue(self._expire)
        self._next_resend_ms = 0
        self._map_version = locator.map.version
        locator.listeners.append(self._on_leader_change)

    def submit(
        self,
        target: ObjectName,
        call: LeaderOperation,
        timeout_s: float,
        on_result: Callable[[RequestResult], None],
        *,
        is_retry: bool = False,
    ) -> None:
        """Send a call to its shard's leader, and generate a request id if it has none.

        `is_retry` indicates that the client may have sent the request before.

        Raises:
            ValueError: The request id is invalid.
        """
        deadline_ms = self._host.now_ms() + int(timeout_s * 1000)
        self._start(target, call, deadline_ms, on_result, is_retry, 0 if call.request_id else MAX_ID_ATTEMPTS)

    def _start(
        self,
        target: ObjectName,
        call: LeaderOperation,
        deadline_ms: int,
        on_result: Callable[[RequestResult], None],
        is_retry: bool,
        ids_left: int,
    ) -> None:
        primary: int | None = None
        if ids_left and not self._locator.is_all_local and isinstance(call, TransactionCall):
            primary = self._primaries.choose(target.key, call.arguments, self._may_have_leader)
        shard = self._shard_of(target, call) if primary is None else self._locator.owner(primary)
        if ids_left:
            request_id, key = self.request_ids.generate(shard, primary)
            call = replace(call, request_id=request_id)
        else:
            key = make_result_key(call.request_id)
        route = self._route(shard)
        self._last_call_id = call_id = self._last_call_id + 1
        pending = _PendingCall(call_id, route, target, call, key, deadline_ms, is_retry, on_result, ids_left)
        self._pending[call_id] = route.calls[call_id] = pending
        self.deadlines.add(pending, deadline_ms / 1000)
        self._send(pending)

    def _shard_of(self, target: ObjectName, call: LeaderOperation) -> ShardId:
        return FIRST_SHARD if self._locator.is_all_local else self._locator.owner(request_slot(target, call))

    def _may_have_leader(self, slot: int) -> bool:
        return not self._locator.is_leaderless(self._locator.owner(slot))

    def _route(self, shard: ShardId) -> _Route:
        route = self._routes.get(shard)
        if route is None:
            route = self._routes[shard] = _Route(shard)
        return route

    def _send(self, pending: _PendingCall) -> None:
        route = pending.route
        leader = self._locator.find_leader(route.shard)
        if leader is None:
            self._delayed[pending] = None
            return
        is_local = leader == self._host.node_id
        if not is_local and not route.try_admit(pending):
            return
        if self._delayed:
            self._delayed.pop(pending, None)
        now_ms = pending.sent_ms = self._host.now_ms()
        pending.attempts = attempt = pending.attempts + 1
        is_retry = pending.is_retry or pending.open_attempts > 0
        pending.open_attempts += 1
        target, call, deadline_ms = pending.target, pending.call, pending.deadline_ms
        if is_local:
            on_result = partial(self._on_result, pending, attempt)
            self._locator.local[route.shard].execute(
                QueuedCall(target, call, pending.result_key, deadline_ms, pending.call_id, on_result, b"", is_retry)
            )
        else:
            self._messenger.send(
                leader,
                ForwardRequest(pending.call_id, target, call, deadline_ms - now_ms, attempt, is_retry, route.shard),
            )

    def _on_result(self, pending: _PendingCall, attempt: int, result: RequestResult) -> None:
        """Handle the response to an attempt. It is ignored unless that attempt is the latest."""
        if attempt != pending.attempts or pending.call_id not in self._pending:
            return
        problem = result.problem
        if problem is not None:
            if problem.code in (REFUSED, WRONG_SHARD):
                self._on_refusal(pending, problem.code, problem.name == MAYBE_EXECUTED)
                return
            if pending.open_attempts > 1 and problem.code != "unknown" and not is_recorded(problem):
                # This error says nothing about the earlier attempts. A wrong clock is corrected for later calls anyway,
                # because every call to a slow leader is resent.
                has_time = self.request_ids.correct_clock(pending.route.shard, result)
                result = too_old_in_doubt(result) if has_time else outcome_unknown()
            result = with_shard(result, pending.route.shard)
        elif result.key_parameter is not None:
            self._primaries.learn(pending.target.key, result.key_parameter)
        self._complete(pending, result)

    def _on_refusal(self, pending: _PendingCall, code: str, maybe_executed: bool) -> None:
        pending.sent_ms, pending.refusal = None, code
        pending.attempts += 1  # An attempt can be refused only once.
        if not maybe_executed:
            pending.open_attempts -= 1
        self._delayed[pending] = None
        has_new_guess = code == WRONG_SHARD and self._locator.on_wrong_shard(pending.find_slot(), pending.route.shard)
        if has_new_guess and self._reroute(pending):
            self._send(pending)

    def _reroute(self, pending: _PendingCall) -> bool:
        """Assign the call to the shard that now seems to own its slot. Return whether that is a different one."""
        shard = FIRST_SHARD if self._locator.is_all_local else self._locator.owner(pending.find_slot())
        if shard == pending.route.shard:
            return False
        self._leave_route(pending)
        pending.route = self._route(shard)
        pending.route.calls[pending.call_id] = pending
        return True

    def _complete(self, pending: _PendingCall, result: RequestResult) -> None:
        """Deliver a call's result, or restart the call if its generated id was too old."""
        self._remove(pending)
        if pending.ids_left > 1 and self.request_ids.correct_clock(pending.route.shard, result):
            self._restart(pending, pending.ids_left - 1)
        else:
            pending.on_result(result)

    def _remove(self, pending: _PendingCall) -> None:
        del self._pending[pending.call_id]
        if self._delayed:
            self._delayed.pop(pending, None)
        self.deadlines.remove(pending, pending.deadline_ms / 1000)
        self._leave_route(pending)

    def _restart(self, pending: _PendingCall, ids_left: int) -> None:
        """Start a removed call again with a new id. None of its attempts may have been executed."""
        self._start(pending.target, pending.call, pending.deadline_ms, pending.on_result, pending.is_retry, ids_left)

    def _needs_other_primary(self, pending: _PendingCall) -> bool:
        """Return whether a transaction waits for a shard without a leader, although a new id could name another."""
        if not isinstance(pending.call, TransactionCall):
            return False
        if pending.is_retry or pending.open_attempts or len(self._locator.map.groups) == 1:
            return False
        return named_slot(pending.call.request_id) is not None and self._locator.is_leaderless(pending.route.shard)

    def _leave_route(self, pending: _PendingCall) -> None:
        """Free the capacity that a call used, and send the queued large calls that now fit."""
        route = pending.route
        del route.calls[pending.call_id]
        if len(pending.call.arguments) <= LARGE_CALL_BYTES:
            return
        route.large_queue.pop(pending.call_id, None)
        route.large_in_flight.pop(pending.call_id, None)
        while route.large_queue and route.has_capacity(first := route.calls[next(iter(route.large_queue))]):
            self._send(first)
            route.large_queue.pop(first.call_id, None)

    def _expire(self, expired: list[_PendingCall]) -> None:
        for pending in expired:
            # All of them first, or completing one would send the next.
            pending.route.large_queue.pop(pending.call_id, None)
        for pending in expired:
            if pending.call_id in self._pending:
                self._complete(pending, self._timeout_result(pending))

    def _timeout_result(self, pending: _PendingCall) -> RequestResult:
        shard, is_in_doubt = pending.route.shard, pending.is_retry or pending.open_attempts > 0
        if self._locator.known_leader(shard) is None:
            reason = no_quorum_reason(shard)
        elif pending.refusal == WRONG_SHARD:
            reason = stale_map_reason(shard, pending.find_slot(), self._locator.map.version)
        elif pending.sent_ms is not None:
            reason = f"shard {shard} did not respond in time"
        elif pending.refusal:
            reason = f"shard {shard} is overloaded"
        else:
            reason = f"too many large calls are in flight to the leader of shard {shard}"
        return shard_failure(shard, reason, is_in_doubt)

    def pending_count(self) -> int:
        return len(self._pending)

    def awaited_shards(self) -> list[ShardId]:
        return [shard for shard, route in self._routes.items() if route.calls]

    # --- events ------------------------------------------------------------------------------

    def _on_leader_change(self, shard: ShardId) -> None:
        """Resend the shard's pending calls to its current leader."""
        route = self._routes.get(shard)
        if route is None:
            return
        route.large_in_flight.clear()
        route.large_queue.clear()
        for pending in [*route.calls.values()]:
            if pending.call_id in route.calls:
                self._send(pending)

    def on_response(self, response: ForwardResponse) -> None:
        pending = self._pending.get(response.call_id)
        if pending is not None:
            token = response.sharded_token
            if token is None:
                token = SessionToken(0, ((FIRST_SHARD, response.token),)) if response.token else NO_TOKEN
            result = RequestResult(response.value, response.problem, token, key_parameter=response.key_parameter)
            self._on_result(pending, response.attempt, result)

    def on_topology_change(self) -> None:
        """Send the delayed calls at once if the slot map has changed, because their slots may have arrived."""
        if self._map_version != self._locator.map.version:
            self._map_version = self._locator.map.version
            self._send_delayed()

    def _send_delayed(self) -> None:
        delayed, self._delayed = self._delayed, {}
        locator = self._locator
        for pending in delayed:
            if pending.call_id not in self._pending:
                continue
            self._reroute(pending)
            shard, needs_other_primary = pending.route.shard, self._needs_other_primary(pending)
            if needs_other_primary and not pending.ids_left:
                self._complete(pending, shard_failure(shard, no_quorum_reason(shard)))
            elif needs_other_primary and not all(map(locator.is_leaderless, locator.map.groups)):
                self._remove(pending)
                self._restart(pending, pending.ids_left)
            else:
                self._send(pending)

    def tick(self, now_ms: int) -> None:
        """Send the delayed calls, and resend those that have had no response."""
        self._send_delayed()
        if now_ms < self._next_resend_ms:
            return
        self._next_resend_ms = now_ms + RESEND_INTERVAL_MS
        for pending in [*self._pending.values()]:
            shard = pending.route.shard
            is_overdue = pending.sent_ms is None or now_ms - pending.sent_ms >= RESEND_INTERVAL_MS
            if is_overdue and pending.call_id in self._pending and not self._locator.is_leading(shard):
                self._locator.query(shard)
                if pending.sent_ms is not None:
                    pending.refusal = ""
                    if now_ms - pending.sent_ms < pending.resend_after_ms:
                        continue
                    pending.resend_after_ms *= 2
                self._reroute(pending)
                self._send(pending)

    # --- on the leader ---------------------------------------------------------------------------------

    def on_request(self, sender: NodeId, request: ForwardRequest) -> None:
        """Execute a call that another node has forwarded. Raises `ValueError` if its request id is invalid."""
        local = self._locator.local.get(request.shard)
        on_result = partial(self._respond, sender, request)
        # A leader that is not ready yet keeps the call.
        if local is not None and local.group.leadership.role is Role.LEADER:
            key, deadline_ms = make_result_key(request.call.request_id), self._host.now_ms() + request.timeout_ms
            caller = sender, request.call_id
            local.execute(
                QueuedCall(request.target, request.call, key, deadline_ms, caller, on_result, b"", request.is_retry)
            )
        else:
            on_result(refused())
            self._locator.send_status(sender, request.shard)

    def _respond(self, sender: NodeId, request: ForwardRequest, result: RequestResult) -> None:
        token = result.token
        if token.version or token.era or (token.indexes and token.indexes[-1][0] != FIRST_SHARD):
            response = ForwardResponse(
                request.call_id, result.value, result.problem, 0, request.attempt, token, result.key_parameter
            )
        else:
            index = token.indexes[0][1] if token.indexes else 0
            response = ForwardResponse(request.call_id, result.value, result.problem, index, request.attempt)
        self._messenger.send(sender, response)
