"""The HTTP routes of eventually consistent classes, to which `HttpListener` passes requests that it has authorized.

`quorate-consistency` applies to GET, POST and DELETE, and a successful response names the level that was achieved:

    one, eventual     any one replica responds, and the request's `quorate-token` is not enforced
    session           one replica responds, after it has merged everything that the token names; this is the default
                      if the token has an eventual part, and otherwise the default is `one`
    quorum, all       that many replicas respond, and the token is enforced too

Replicas accept writes independently, so they cannot deduplicate retries. A write with a key or request id is therefore
rejected, unless `quorate-attempt: 1` marks it as a first attempt. A client that wrongly relies on deduplication then
gets an error instead of a second increment.

Unless this node has all slots, a response for one object names a node with a replica. That is this node if it has one,
and otherwise a node in the same zone if one is reachable:

    quorate-shard: 5; replica=2; map=17
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from types import MappingProxyType
from typing import Final, Protocol

from msgspec.structs import replace

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps, run_to_completion
from quorate.net.http1.messages import DeferredResponse, Response
from quorate.objects.protocol.causal_token import (
    OVERFLOW,
    ClientToken,
    contexts_of_slot,
    format_contexts_in_steps,
    has_overflowed,
    merge_contexts,
)
from quorate.objects.protocol.messages import (
    NO_DEDUPLICATION,
    READ_FIELDS,
    SESSION_TOO_LARGE,
    Call,
    ObjectName,
    Problem,
    ReplicaOperation,
)
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.objects.protocol.slots import key_slot
from quorate.services.objects.eventual.requests import EventualOptions, EventualPage, EventualResult, Replicas
from quorate.services.objects.execution.result import await_results
from quorate.services.objects.http.common import (
    MAX_CONCURRENT_LISTS,
    CallOptions,
    RequestError,
    encoding_failure_response,
    problem_response,
    step_timeout_s,
)
from quorate.services.objects.http.list_query import ListQuery
from quorate.services.objects.routing.locator import ShardLocator

REPLICAS_BY_LEVEL: Final[Mapping[str, Replicas]] = MappingProxyType(
    {"one": Replicas.ONE, "session": Replicas.ONE, "quorum": Replicas.QUORUM, "all": Replicas.ALL}
)
MAX_INLINE_TOKEN_CHARS: Final = 512
"""A longer or compressed token is extended as bulk work, because thousands of calls can finish at the same time."""
SESSION_TOO_LARGE_MESSAGE: Final = (
    "not executed: this session covers too many replicas of eventually consistent objects for one token; its earlier "
    "writes are unaffected; start a new session (in Python, a new client), keep one token per object, and list "
    "without a session, at the consistency level `one`, `quorum` or `all`"
)


class EventualExecutor(Protocol):
    """The operations on eventually consistent objects that the HTTP API and the console's data browser need."""

    def submit_call(
        self,
        target: ObjectName,
        call: ReplicaOperation,
        options: EventualOptions,
        on_result: Callable[[EventualResult], None],
        /,
    ) -> None: ...

    def submit_delete(
        self, target: ObjectName, options: EventualOptions, on_result: Callable[[EventualResult], None], /
    ) -> None: ...

    async def list(self, type_name: str, after_key: str, limit: int, options: EventualOptions, /) -> EventualPage: ...


class EventualHost(Protocol):
    """The parts of `ObjectsRouter` that `EventualRoutes` uses."""

    @property
    def eventual(self) -> EventualExecutor: ...

    @property
    def locator(self) -> ShardLocator: ...


class EventualRoutes:
    """Translates HTTP requests for eventually consistent objects. Its methods raise `RequestError` for a bad header."""

    def __init__(self, host: EventualHost, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._host = host
        self._locator = host.locator
        self._list_semaphores = {level: asyncio.Semaphore(MAX_CONCURRENT_LISTS) for level in REPLICAS_BY_LEVEL}
        self._last_token: tuple[ClientToken | None, object, str] = None, None, ""
        """The inputs and the text of the last response's token, which the calls of one batch usually share."""

    def call(self, target: ObjectName, call: ReplicaOperation, options: CallOptions) -> DeferredResponse:
        """Call a method, or read the object's fields."""
        if options.is_retry and isinstance(call, Call):
            raise _no_deduplication(target.type_name)
        pending, guarantees, on_result = self._prepare(target, options)
        self._host.eventual.submit_call(target, call, guarantees, on_result)
        return pending

    def delete(self, target: ObjectName, options: CallOptions) -> DeferredResponse:
        if options.is_retry:  # A second deletion would also remove the writes that followed the first.
            raise _no_deduplication(target.type_name)
        pending, guarantees, on_result = self._prepare(target, options)
        self._host.eventual.submit_delete(target, guarantees, on_result)
        return pending

    def list(self, query: ListQuery, options: CallOptions) -> Awaitable[Response]:
        level = _parse_level(query.type_name, options)
        guarantees = EventualOptions(REPLICAS_BY_LEVEL[level], _enforced_contexts(level, options.token))
        return self._list(query, level, guarantees, options)

    def _prepare(
        self, target: ObjectName, options: CallOptions
    ) -> tuple[DeferredResponse, EventualOptions, Callable[[EventualResult], None]]:
        """Return a pending response, the guarantees to request, and the callback that completes the response."""
        level = _parse_level(target.type_name, options)
        required = contexts_of_slot(_enforced_contexts(level, options.token), key_slot(target.key))
        pending = DeferredResponse()
        respond = partial(self._respond, pending, target.key, level, options.token)
        guarantees, text = (
            EventualOptions(REPLICAS_BY_LEVEL[level], required, options.timeout_s),
            options.token.contexts_text,
        )
        if len(text) <= MAX_INLINE_TOKEN_CHARS and "_" not in text:
            return pending, guarantees, lambda result: run_to_completion(respond(result))
        abandoned = asyncio.Event()
        pending.on_abandoned = abandoned.set

        def respond_as_job(result: EventualResult) -> None:
            if not abandoned.is_set():  # Otherwise, clients that disconnect could queue any number of jobs.
                pending.on_abandoned = self._scheduler.spawn(respond(result), Priority.BULK, self).cancel

        return pending, guarantees, respond_as_job

    def _respond(
        self, pending: DeferredResponse, key: str, level: str, token: ClientToken, result: EventualResult
    ) -> Steps[None]:
        """Complete a pending response. This never raises, because the caller has other work to finish."""
        try:
            response = yield from self._to_response(result, level, token)
            if not self._locator.is_all_local:
                shard = self._locator.owner(key_slot(key))
                node = self._locator.nearest_replica(shard)
                replica = "" if node is None else f"; replica={node}"
                header = "quorate-shard", f"{shard}{replica}; map={self._locator.map.version}"
                response = replace(response, headers=(*response.headers, header))
        except Exception as error:
            response = encoding_failure_response(result, error)
        pending.resolve(response)

    def _to_response(self, result: EventualResult, level: str, token: ClientToken) -> Steps[Response]:
        """Return the response for a result, with a token that includes that of the request."""
        problem = result.problem
        if problem is not None and problem.code == "session_lost":
            # This token starts a new session, so a client that sends its last token gets the error only once.
            return replace(problem_response(problem), headers=(("quorate-token", str(token.strong)),))
        if problem is not None:
            return problem_response(problem, (yield from _extend_token(token, result)))
        if token is not self._last_token[0] or result.observed is not self._last_token[1]:
            self._last_token = token, result.observed, (yield from _extend_token(token, result))
        headers: tuple[tuple[str, str], ...] = (("quorate-token", self._last_token[2]), ("quorate-consistency", level))
        if result.revision:
            headers += (("etag", f'"{result.revision}"'),)
        if result.class_version:
            headers += (("quorate-class-version", str(result.class_version)),)
        return Response(HTTPStatus.OK, "application/json", (result.value or b"null") + b"\n", headers)

    async def _list(self, query: ListQuery, level: str, guarantees: EventualOptions, options: CallOptions) -> Response:
        deadline_s = asyncio.get_running_loop().time() + options.timeout_s
        token_text = options.headers.get("quorate-token", "")
        try:
            async with asyncio.timeout_at(deadline_s), self._list_semaphores[level]:
                result = await self._build_page(query, guarantees, deadline_s)
                response = await self._scheduler.run(self._to_response(result, level, options.token), Priority.BULK)
        except TimeoutError:
            return problem_response(
                Problem("unavailable", "Unavailable", "not executed: the list timed out"), token_text
            )
        if level == "session" and has_overflowed(dict(response.headers).get("quorate-token", "")):
            # A list has no effect, so it can be refused, which keeps the session usable for single objects.
            return problem_response(Problem("invalid", SESSION_TOO_LARGE, SESSION_TOO_LARGE_MESSAGE), token_text)
        return response

    async def _build_page(self, query: ListQuery, guarantees: EventualOptions, deadline_s: float) -> EventualResult:
        executor = self._host.eventual
        guarantees = replace(guarantees, timeout_s=step_timeout_s(deadline_s))
        page = await executor.list(query.type_name, query.after, query.limit, guarantees)
        if page.problem is not None:
            return EventualResult(problem=page.problem)

        def read(key: str) -> Callable[[Callable[[EventualResult], None]], None]:
            required = contexts_of_slot(guarantees.required, key_slot(key))
            options = EventualOptions(guarantees.replicas, required, step_timeout_s(deadline_s))
            return partial(executor.submit_call, ObjectName(query.type_name, key), READ_FIELDS, options)

        states: list[EventualResult] = []
        observed = page.observed
        while batch := query.next_batch(page.keys, states):
            results = await await_results([*map(read, batch)])
            for state in results:
                if state.problem is not None:
                    return state  # fail instead of returning an incomplete list
            observed = merge_contexts([*observed, *[part for state in results for part in state.observed]])
            states += results
        return EventualResult(query.encode_page(page, states), observed=observed)


def reject_replica_count(name: str, level: str) -> None:
    """Raise `RequestError` if a request for a strongly consistent class or a transaction asks for a replica count."""
    if level in ("one", "quorum", "all"):
        raise RequestError(
            "invalid",
            f"quorate-consistency: {level}: applies only to eventually consistent classes, and {name} is strongly "
            "consistent: its writes always reach a quorum, and its reads can be strong, bounded, session or eventual",
        )


def _parse_level(type_name: str, options: CallOptions) -> str:
    """Return the key of `REPLICAS_BY_LEVEL` that a request asks for."""
    level = options.consistency
    if level is None:
        return "session" if options.token.contexts else "one"
    if level in REPLICAS_BY_LEVEL:
        return level
    if level == "eventual":
        return "one"
    raise RequestError(
        "invalid",
        f"quorate-consistency: {level[:80]}: {type_name} is eventually consistent, so use one, quorum, all or session; "
        "a quorum read sees the earlier quorum writes",
    )


def _enforced_contexts(level: str, token: ClientToken) -> tuple[SlotContext, ...]:
    """Return the dots that a request must see. Raises `RequestError` if the token could not record them."""
    if level == "one":
        return ()
    if token.contexts == OVERFLOW:
        raise RequestError("invalid", SESSION_TOO_LARGE_MESSAGE, SESSION_TOO_LARGE)
    return token.contexts


def _no_deduplication(type_name: str) -> RequestError:
    return RequestError(
        "invalid",
        f"{type_name} is eventually consistent, so a retry cannot be recognized and would run twice; "
        "omit idempotency-key and quorate-request-id, and do not resend a write whose outcome is unknown",
        NO_DEDUPLICATION,
    )


def _extend_token(token: ClientToken, result: EventualResult) -> Steps[str]:
    """Return the text of the token that adds what a result has observed."""
    if token.contexts == OVERFLOW:
        return str(token)
    contexts = merge_contexts([*token.contexts, *result.observed])
    yield len(contexts)
    return str(token.strong) + (yield from format_contexts_in_steps(contexts))
