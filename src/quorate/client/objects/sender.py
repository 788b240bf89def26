"""Sends the requests of the replicated-object client, and retries them while that is safe.

A request for a strongly consistent object carries a request id or an idempotency key, and is retried until its outcome
is known (`retry_state`).

Replicas of an eventually consistent object cannot recognize a retry, so a write to one moves to another node only if it
was certainly not executed. A frozen or powered-off machine does not close its connections, and a write that is sent to
it has an unknown outcome. The client therefore probes a node before such a write, unless it has just responded.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import (
    Any,
    Final,
    NamedTuple,
    get_args,
)
from urllib.parse import unquote

import msgspec

from quorate.client.objects.batcher import MAX_BATCHED_BYTES, Batch, Batcher
from quorate.client.objects.errors import ProblemBody, error_from_problem, parse_problem
from quorate.client.objects.loss_reports import LossReports
from quorate.client.objects.node_pool import (
    LOG,
    MAJORITY_LEVELS,
    REQUIRE_LEADER,
    EventualConsistency,
    NodePool,
    ObjectsNode,
)
from quorate.client.objects.retry_state import NextStep, RetryState
from quorate.client.objects.tracing import traced, with_trace_headers
from quorate.client.shared.causal_session import CausalSession
from quorate.client.shared.config import (
    validate_timeout,
)
from quorate.errors import (
    InvalidCommand,
    OutcomeUnknown,
    QuorateError,
    Refused,
    Unavailable,
)
from quorate.net.http1.batch import BATCH_PATH, BatchedRequest
from quorate.net.http1.client import ClientResponse, was_sent
from quorate.net.http1.failover import MAX_SILENCE_S, NodeRotation, track_service
from quorate.objects.protocol.causal_token import has_overflowed, parse_client_token
from quorate.objects.protocol.messages import (
    DISK_FULL,
    NO_DEDUPLICATION,
    OUT_OF_DESCRIPTORS,
    QUOTA_EXHAUSTED,
    TIMED_OUT,
    VERSION_MISMATCH,
)
from quorate.objects.protocol.request_id import MAX_TIMEOUT_S, id_of_key, make_request_id
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken
from quorate.objects.protocol.slots import PrimaryChooser, key_slot, primary_slot

_SHORTAGES: Final = (DISK_FULL, OUT_OF_DESCRIPTORS)
CATCH_UP_TIMEOUT_S: Final = 1.0
"""How long a node may take to catch up for a weak read, while other nodes remain to be tried."""
MIN_DEADLINE_MARGIN_S: Final = 0.1
"""The timeout that is sent to a node is at least this much shorter than the client's own, so that the node's definite
response arrives in time. A node checks its deadlines every 50 ms, and the response needs time to travel. The margin is
capped at half of the timeout.
"""
DEADLINE_MARGIN_RATIO: Final = 0.03
"""The margin as a fraction of the timeout, used if that is larger than `MIN_DEADLINE_MARGIN_S`."""


class OwnKey(NamedTuple):
    """A caller's idempotency key, and whether the request may supersede a failure that is recorded for it."""

    key: str
    retry_failed: bool = False


class StartedAttempt(NamedTuple):
    """A first attempt that a blocking caller has started in its own thread (`inline_sender`)."""

    node: ObjectsNode
    response: Awaitable[ClientResponse]
    started_s: float
    deadline_s: float


class StrongRequest:
    """A request for strongly consistent objects, with the state that outlasts each attempt."""

    __slots__ = (
        "body",
        "failed_primaries",
        "failure",
        "headers",
        "id",
        "is_transaction",
        "key",
        "method",
        "own_key",
        "path",
        "retries",
        "retry_failed",
        "start_index",
    )

    def __init__(
        self,
        method: str,
        path: str,
        key: str,
        headers: Mapping[str, str],
        body: bytes,
        start_index: int | None,
        own_key: OwnKey | None,
    ) -> None:
        self.method = method
        self.path = path
        self.key = key
        self.headers = headers
        self.body = body
        self.start_index = start_index
        self.id = ""
        """The generated id, which is empty for a read and with the caller's own key."""
        self.own_key = "" if own_key is None else own_key.key
        self.retry_failed = own_key is not None and own_key.retry_failed
        self.failure = 0
        """The number of the recorded failure that the request supersedes, or 0."""
        self.is_transaction = not key and method == "POST" and not path.startswith("/-/")
        self.retries = RetryState(
            is_write=method != "GET", is_transaction=self.is_transaction, has_own_key=own_key is not None
        )
        self.failed_primaries: dict[int, int | None] = {}
        """The primary slots that the transaction's earlier ids named, each with the shard that was unavailable."""

    def slot(self) -> int | None:
        """Return the slot whose shard executes the request, or None for a listing or a task."""
        if self.is_transaction:
            return primary_slot(self.body, self.id or id_of_key(self.own_key))
        return key_slot(self.key) if self.key else None

    def id_headers(self) -> dict[str, str]:
        if self.failure:
            return {"idempotency-key": self.own_key, "quorate-retry-failed": str(self.failure)}
        if self.own_key:
            return {"idempotency-key": self.own_key}
        return {"quorate-request-id": self.id} if self.id else {}

    def unknown_outcome(self, summary: str, last_error: QuorateError) -> OutcomeUnknown:
        if not self.retries.may_have_executed:
            summary = "not executed now, but an earlier request with this idempotency key may have been"
        return OutcomeUnknown(f"{self.method} {self.path}: {summary} ({_without_outcome(str(last_error))})")


class RequestSender:
    """Retries one client's requests until their deadline, and keeps the session tokens from their responses."""

    _is_blocking = False

    def __init__(
        self, nodes: NodePool, timeout_s: float, eventual_level: str, wall_clock: Callable[[], float] = time.time
    ) -> None:
        """Raises `ValueError` if the timeout or the default level of eventually consistent classes is invalid."""
        self._nodes: Final = nodes
        self._read_count = 0
        self._timeout_s = validate_timeout(timeout_s)
        self._margin_s = min(self._timeout_s / 2, max(MIN_DEADLINE_MARGIN_S, DEADLINE_MARGIN_RATIO * self._timeout_s))
        self._session_token = NO_TOKEN
        self._renewed_era = 0
        """The era of the latest reported loss. It is kept outside the token, where a late response would lower it."""
        self._last_token_text = ""
        """Calls that were committed together have the same token, which is merged only once."""
        self._batcher: Final = Batcher(self._send_batch)
        self._eventual_level = eventual_level
        if self._eventual_level not in get_args(EventualConsistency):
            raise ValueError(f"eventual_consistency={self._eventual_level!r}: expected one, session, quorum or all")
        self._causal_session = CausalSession()
        self._strong_losses: Final = LossReports(is_blocking=self._is_blocking)
        self._eventual_losses: Final = LossReports(is_blocking=self._is_blocking)
        self._clock_offset_ms = 0
        self._wall_clock = wall_clock
        self._random = nodes.random
        self._primaries = PrimaryChooser(self._random, nodes.slots.range_of)
        self._in_flight = 0

    async def close(self) -> None:
        await self._batcher.close()
        await self._nodes.close()

    def session_token(self) -> SessionToken:
        """Return the token that covers all responses so far."""
        return self._session_token

    def read(self, path: str, key: str, level: str) -> Awaitable[ClientResponse]:
        """Read from a strongly consistent class. Weak reads are spread over all nodes in round-robin order."""
        headers = {"quorate-consistency": level}
        if level == "strong":
            return self.request("GET", path, key, headers, b"")
        if level == "session":
            self._strong_losses.check()
        self._read_count += 1
        headers["quorate-token"] = str(self.session_token().renewed(self._renewed_era))
        return self.request("GET", path, key, headers, b"", self._read_count)

    @traced
    def request(
        self,
        method: str,
        path: str,
        key: str,
        headers: Mapping[str, str],
        body: bytes,
        start_index: int | None = None,
        own_key: OwnKey | None = None,
    ) -> Coroutine[Any, Any, ClientResponse]:
        """Send a request, retrying on other nodes until its outcome is known or the timeout expires.

        `key` is the object's key, and is empty for a transaction or a listing. `start_index` selects the first node to
        try for a read that needs no leader. With `None`, the request goes to the current node. The leader of the
        request's shard may take precedence (`NodePool.choose`). `own_key` is the caller's idempotency key.
        """
        self._nodes.check_usable()
        request = StrongRequest(method, path, key, headers, body, start_index, own_key)
        request.id = self._new_request_id(request)
        return self._execute(request)

    async def _execute(self, request: StrongRequest, started: StartedAttempt | None = None) -> ClientResponse:
        method, path, headers, body = request.method, request.path, request.headers, request.body
        loop, retries = asyncio.get_running_loop(), request.retries
        attempts, needs_leader = 0, request.start_index is None
        rotation = NodeRotation(self._nodes.failover, needs_leader=needs_leader)
        outage: QuorateError | None = None
        slot = request.slot() if self._nodes.slots else None
        if started is None:
            deadline_s = loop.time() + self._timeout_s
            node = self._nodes.choose(slot, request.start_index) or await rotation.next_node(deadline_s)
        else:
            node, deadline_s = started.node, started.deadline_s
        while node is not None:
            attempts += 1
            try:
                response = None
                if attempts == 1 and started is not None:
                    response = await self._wait(node, started.response, deadline_s, needs_leader, started.started_s)
                elif attempts == 1 and self._should_batch(request, headers):
                    shared = node, needs_leader, retries.is_in_doubt, tuple(headers.items())
                    part = BatchedRequest(
                        "GET" if method == "GET" else "POST", path, request.own_key, body.decode(), request.id
                    )
                    response = await self._batcher.add(shared, part, deadline_s)
                if response is None:
                    own = self._request_headers(request, deadline_s - loop.time(), attempts)
                    exchange = node.client.request(method, path, own, body, None)
                    response = await self._wait(node, exchange, deadline_s, needs_leader)
                self._learn(node, response, None)
            except OSError as error:  # includes TimeoutError
                rotation.on_error(node, error)
                retries.on_no_response(was_sent=was_sent(error))
            else:
                self._nodes.discover_if_due(node, loop.time())  # Even a node without a leader knows the other nodes.
                if response.status == 200:
                    if request.is_transaction:
                        self._learn_key_parameter(path, response)
                    return response
                problem = parse_problem(response)
                # A recorded refusal concerns the versions of that time, so it must not use up the caller's key.
                may_supersede = request.retry_failed or problem.code == VERSION_MISMATCH
                if problem.failure and may_supersede and not request.failure:
                    request.failure = problem.failure  # All further attempts name it, so they record one result.
                    continue
                if problem.code == "session_lost":
                    self._renew_strong_session(response)
                refusal = error_from_problem(problem)
                # The last attempt may have had almost no time. Its timeout must not hide the cause of the retries.
                if outage is None or not problem.detail.endswith(TIMED_OUT):
                    outage = refusal
                if self._prepare_retry(request, problem, refusal) is not NextStep.CORRECT_CLOCK:
                    rotation.on_refusal(node, problem.code)
                    is_full = _is_over_quota(refusal) or (problem.error in _SHORTAGES and not retries.is_in_doubt)
                    if is_full and rotation.stays_full(node):
                        break
                    if slot is not None and attempts == 1:
                        self._nodes.slots.on_unavailable(slot)
            # Do not retry just before the deadline. That attempt would time out and make a known outcome unknown.
            node = await rotation.next_node(deadline_s - self._margin_s)
        last_error = _refusal(outage, rotation)
        if retries.is_in_doubt:
            summary = f"no response within {self._timeout_s:g} s"
            if _is_over_quota(outage):
                summary = "not executed now, but an earlier attempt may have been"
            raise request.unknown_outcome(summary, last_error) from last_error
        raise last_error

    def _request_headers(self, request: StrongRequest, remaining_s: float, attempt: int) -> Mapping[str, str]:
        shared = self._attempt_headers(remaining_s, attempt, request.start_index is None, request.retries.is_in_doubt)
        return with_trace_headers({**shared, **request.id_headers(), **request.headers})

    def _attempt_headers(self, remaining_s: float, attempt: int, needs_leader: bool, in_doubt: bool) -> dict[str, str]:
        node_timeout_s = min(max(remaining_s - self._margin_s, 0), MAX_TIMEOUT_S)
        if not needs_leader and attempt < len(self._nodes):
            # A partitioned node may never catch up far enough to serve this read.
            node_timeout_s = min(node_timeout_s / 2, CATCH_UP_TIMEOUT_S)
        return {
            **(REQUIRE_LEADER if needs_leader else {}),
            **self._nodes.auth_headers,
            "content-type": "application/json",
            # Marks the request as a retry only if an earlier attempt may have been executed.
            "quorate-attempt": "2" if in_doubt else "1",
            "quorate-timeout": f"{node_timeout_s:.3f}",
        }

    def _should_batch(self, request: StrongRequest, headers: Mapping[str, str]) -> bool:
        """Return whether a request should wait for others to join its batch. A traced one needs headers of its own."""
        return bool(
            (self._in_flight or self._batcher.expects_more)
            and (request.is_transaction or (request.key and request.method != "DELETE"))
            and len(request.path) + len(request.body) <= MAX_BATCHED_BYTES
            and "traceparent" not in with_trace_headers(headers)
        )

    def _send_batch(self, batch: Batch) -> Awaitable[ClientResponse]:
        node, needs_leader, in_doubt, shared_headers = batch.key
        remaining_s = batch.deadline_s - asyncio.get_running_loop().time()
        headers = self._attempt_headers(remaining_s, 1, needs_leader, in_doubt) | dict(shared_headers)
        exchange = node.client.request("POST", BATCH_PATH, headers, msgspec.json.encode(batch.requests), batch.on_data)
        return self._wait(node, exchange, batch.deadline_s, needs_leader)

    def _prepare_retry(self, request: StrongRequest, problem: ProblemBody, error: QuorateError) -> NextStep:
        """Raise the request's final error if there is one. Otherwise, replace the request id if that helps."""
        if problem.now_ms:  # Later requests need the cluster's time, even if this one must keep its id.
            self._clock_offset_ms = problem.now_ms - self._now_ms()
        step = request.retries.on_problem(problem)
        if step is NextStep.RAISE:
            raise error
        if step is NextStep.GIVE_UP:
            if problem.error == NO_DEDUPLICATION:
                raise _unknown_eventual_write(request.method, request.path, "the first attempt was not confirmed")
            raise request.unknown_outcome("the cluster cannot tell whether it was executed", error) from error
        if step is NextStep.CHANGE_PRIMARY:
            request.failed_primaries[primary_slot(request.body, request.id)] = problem.shard
        if step is not NextStep.RETRY:
            request.id = self._new_request_id(request)
        return step

    def _renew_strong_session(self, response: ClientResponse) -> None:
        """Enter the era of a `session_lost` response, unless another request has already reported that loss."""
        era = parse_client_token(response.headers.get("quorate-token", "0")).strong.era
        if era > self._renewed_era:
            self._renewed_era = era
            LOG.warning("writes to strongly consistent objects may be lost; continuing in a new session")
            self._strong_losses.on_session_ended()
        self._strong_losses.on_reported()

    def _renew_causal_session(self, lost: CausalSession) -> None:
        if self._causal_session is lost:
            self._causal_session = CausalSession()
            LOG.warning("writes to eventually consistent objects were lost; continuing in a new session")
            self._eventual_losses.on_session_ended()
        self._eventual_losses.on_reported()

    def _learn_key_parameter(self, path: str, response: ClientResponse) -> None:
        _, has_key, parameter = response.headers.get("quorate-shard", "").partition("; key=")
        if has_key:
            self._primaries.learn(path, unquote(parameter))

    @traced
    async def request_eventual(
        self, method: str, path: str, key: str, level: str | None, body: bytes, headers: Mapping[str, str] = {}
    ) -> ClientResponse:
        """Send a request for an eventually consistent class, and try other nodes while that cannot apply it twice."""
        self._nodes.check_usable()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        level, slot, session = level or self._eventual_level, key_slot(key) if key else None, self._causal_session
        headers = {
            **headers,
            **self._nodes.auth_headers,
            "content-type": "application/json",
            "quorate-consistency": level,
        }
        if level == "session" or (self._eventual_level == "session" and level in ("quorum", "all")):
            self._eventual_losses.check()
            headers["quorate-token"] = str(session.token(slot))
        needs_majority = level in MAJORITY_LEVELS
        rotation = NodeRotation(self._nodes.failover, needs_leader=needs_majority)
        attempts = 0
        outage: QuorateError | None = None
        node = first = self._nodes.choose_eventual(slot, level)
        if node is None or (method != "GET" and not await self._may_receive_write(node)):
            node = await rotation.next_node(deadline_s)
        while node is not None:
            attempts += 1
            try:
                # A node on the minority side may wait for replicas until its timeout, so leave time for the others.
                node_timeout_s = (deadline_s - loop.time() - self._margin_s) / (2 if attempts < len(self._nodes) else 1)
                headers["quorate-timeout"] = f"{min(max(node_timeout_s, 0), MAX_TIMEOUT_S):.3f}"
                exchange = node.client.request(method, path, with_trace_headers(headers), body, None)
                response = await self._wait(node, exchange, deadline_s, needs_majority, can_repeat=method == "GET")
                if method == "GET" and self._eventual_level == "session":
                    _check_fits_session(path, response)
                self._learn(node, response, session)
            except OSError as error:  # includes TimeoutError
                rotation.on_error(node, error)
                if method != "GET" and was_sent(error):
                    raise _unknown_eventual_write(method, path, rotation.describe()) from error
            else:
                self._nodes.discover_if_due(node, loop.time())
                if response.status == 200:
                    if node is not first:
                        self._nodes.prefer_eventual(level, node)
                    return response
                problem = parse_problem(response)
                outage = error_from_problem(problem)
                if problem.code == "session_lost":
                    self._renew_causal_session(session)
                if problem.code not in ("unavailable", "unknown"):
                    raise outage
                if problem.code == "unknown" and method != "GET":
                    raise _unknown_eventual_write(method, path, problem.detail)
                rotation.on_refusal(node, problem.code)
                if (problem.error in _SHORTAGES or _is_over_quota(outage)) and rotation.stays_full(node):
                    break
            node = await rotation.next_node(deadline_s - self._margin_s)
        raise _refusal(outage, rotation)

    async def _may_receive_write(self, node: ObjectsNode) -> bool:
        """Return whether a node has just responded, after probing it if necessary and if the timeout leaves time."""
        if node.is_responsive or self._timeout_s <= MAX_SILENCE_S:
            return True
        await asyncio.wait([self._nodes.failover.probe(node)], timeout=min(MAX_SILENCE_S, self._timeout_s / 2))
        return node.is_responsive

    async def _wait(
        self,
        node: ObjectsNode,
        exchange: Awaitable[ClientResponse],
        deadline_s: float,
        needs_leader: bool,
        started_s: float | None = None,
        *,
        can_repeat: bool = True,
    ) -> ClientResponse:
        """Return the response to one attempt, which may have started earlier. Raises `OSError` if there is none."""
        failover = self._nodes.failover
        attempt = failover.attempt(node, can_repeat=can_repeat, needs_leader=needs_leader)
        if started_s is not None:
            attempt.started_s = started_s
            if node not in failover.nodes:  # It was removed meanwhile, so no probe would notice its silence.
                deadline_s = min(deadline_s, asyncio.get_running_loop().time())
        self._in_flight += 1
        try:
            async with asyncio.timeout_at(deadline_s):
                with attempt:
                    return await track_service(failover, node, exchange, attempt.started_s)
        finally:
            self._in_flight -= 1

    def _learn(self, node: ObjectsNode, response: ClientResponse, session: CausalSession | None) -> None:
        """Learn from a response's headers.

        A request for an eventually consistent class passes the session in which it began. Its response repeats that
        session's token, which must not enter a newer session.
        """
        # An error such as "out of stock" also reveals a state that later session reads must not precede.
        if (text := response.headers.get("quorate-token")) and (text != self._last_token_text or session is not None):
            self._last_token_text = text
            token = parse_client_token(text)
            self._session_token = self._nodes.slots.without_dropped_shards(self._session_token.merge(token.strong))
            (session or self._causal_session).observe(token.contexts)
        if (shard := response.headers.get("quorate-shard")) and not self._nodes.is_closed:
            self._nodes.slots.on_response(node, shard)

    def _new_request_id(self, request: StrongRequest) -> str:
        if request.method == "GET" or request.own_key:
            return ""
        slot = None
        if request.is_transaction:
            slots, failed = self._nodes.slots, request.failed_primaries

            def is_untried(slot: int) -> bool:
                return slot not in failed and not (slots and slots.shard_of(slot) in failed.values())

            slot = self._primaries.choose(request.path, request.body, is_untried)
        return make_request_id(self._now_ms() + self._clock_offset_ms, self._random.randrange(0, 1 << 64), slot)

    def _now_ms(self) -> int:
        return int(self._wall_clock() * 1000)


def _check_fits_session(path: str, response: ClientResponse) -> None:
    """Raise `InvalidCommand` for a read that the session cannot record. Returning its result would end the session."""
    if response.status == 200 and has_overflowed(response.headers.get("quorate-token", "")):
        raise InvalidCommand(
            f"GET {path} covers too many replicas for this client's session: list without a session, in a separate "
            'client whose eventual_consistency is not "session"'
        )


def _is_over_quota(error: QuorateError | None) -> bool:
    return QUOTA_EXHAUSTED in str(error)


def _refusal(outage: QuorateError | None, rotation: NodeRotation[ObjectsNode]) -> Refused:
    """Return the error for a request that no node has served, with the last problem that a node has reported."""
    if _is_over_quota(outage):
        return Refused(str(outage))
    return Unavailable(f"{outage or 'no node responded'}; {rotation.describe()}")


def _unknown_eventual_write(method: str, path: str, reason: str) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"{method} {path} may have been executed, and was not sent again, because an eventually consistent object "
        f"would apply it twice ({_without_outcome(reason)})"
    )


def _without_outcome(reason: str) -> str:
    """Remove a node's claim that it did not execute the request, because another attempt may have been executed."""
    return reason.removeprefix("not executed: ")
