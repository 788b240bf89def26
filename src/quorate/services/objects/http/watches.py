"""Serves watches as server-sent events, for requests that `HttpListener` has authorized.

A browser's `EventSource` reconnects when a stream ends, but gives up after any status other than 200. An outage is
therefore reported as the last event of a stream, even if it is also the first.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from http import HTTPStatus
from typing import Final

from quorate.common.runtime.fair_share import ClientId, FairShare
from quorate.net.http1.messages import NO_PROXY_BUFFERING, Request, Response, StreamingResponse, Subscription
from quorate.objects.protocol.messages import ObjectName, Problem
from quorate.objects.protocol.watch_events import (
    EVENT_STREAM,
    HEARTBEAT,
    HEARTBEAT_INTERVAL_S,
    MISSING,
    PROBLEM,
    STATE,
    WatchEvent,
)
from quorate.services.api import FrontendConfig
from quorate.services.objects.execution.result import RequestResult
from quorate.services.objects.http.common import problem_response
from quorate.services.objects.routing.watches import Watcher, WatchHub, is_failure

MAX_CONNECTION_SHARE: Final = 0.75
"""The fraction of the listener's connections that watches may use, so that calls always have room."""
STALL_TIMEOUT_S: Final = 10.0
_HEADERS: Final = (("cache-control", "no-store"), NO_PROXY_BUFFERING)
"""Without the second header, nginx would hold events back until its buffer is full."""
_TOO_SLOW: Final = Problem(
    "unavailable",
    "WatcherTooSlow",
    f"the watch was closed because the client is too slow: it did not read its events for {STALL_TIMEOUT_S:g} s; "
    "reconnect to receive the latest state",
)
_TOO_MANY: Final = Problem(
    "unavailable",
    "TooManyWatches",
    "this node has too many watches, and this client has the largest share: close some, use another node, or raise "
    "limits.max_connections",
)
_STOPPING: Final = Problem("unavailable", "Unavailable", "this node is stopping")


def is_watch(request: Request) -> bool:
    return request.method == "GET" and EVENT_STREAM in request.headers.get("accept", "").lower()


def outage_response(problem: Problem) -> Response:
    """Return a stream that only reports an outage, after which a browser reconnects."""
    return Response(HTTPStatus.OK, EVENT_STREAM, _encode_problem(problem), _HEADERS)


class WatchRoutes:
    """Admits watches, and streams their events."""

    def __init__(
        self, hub: WatchHub, config: FrontendConfig, find_refusal: Callable[[str], Awaitable[Problem | None]]
    ) -> None:
        """`find_refusal` returns why a class cannot be read now. The rules can change while a stream is open."""
        self._find_refusal = find_refusal
        self._hub = hub
        self._config = config
        self._watchers: FairShare[Watcher] = FairShare()

    def watch(self, target: ObjectName, request: Request) -> StreamingResponse:
        """Return an object's event stream."""
        client = self._config.connections.client_at(request.peer)
        subscription = Subscription(STALL_TIMEOUT_S, _encode_problem(_TOO_SLOW))
        events = self._stream(target, request, client)
        return StreamingResponse(EVENT_STREAM, events, _HEADERS, subscription=subscription)

    def stop(self) -> None:
        for watcher in self._watchers.holders():
            watcher.deliver(RequestResult(problem=_STOPPING))

    def _make_room(self, client: ClientId) -> bool:
        """Return whether the client may add a watch. If necessary, end one of a client that has more."""
        max_connections = self._config.connections.limit(self._config.limits.max_connections)
        if len(self._watchers) < MAX_CONNECTION_SHARE * max_connections:
            return True
        if (victim := self._watchers.find_victim(client)) is not None:
            self._watchers.remove(victim)
            victim.deliver(RequestResult(problem=_TOO_MANY))
        return victim is not None

    async def _stream(self, target: ObjectName, request: Request, client: ClientId) -> AsyncIterator[bytes]:
        if not self._make_room(client):
            yield _encode_problem(_TOO_MANY)
            return
        last_id = request.headers.get("last-event-id")
        with self._hub.watch(target) as watcher:
            self._watchers.add(watcher, client)
            try:
                result = await watcher.next(None)
                while result is None or not is_failure(result):
                    if result is None or str(result.revision) == last_id:
                        yield HEARTBEAT
                    elif (refusal := await self._find_refusal(target.type_name)) is not None:
                        result = RequestResult(problem=refusal)
                        break
                    else:
                        last_id = str(result.revision)
                        # While the client is slow, the node holds this state, its event and the next state.
                        request.set_held_bytes(3 * len(result.value))
                        yield _encode_state(result)
                        request.set_held_bytes(0)
                    del result
                    result = await watcher.next(HEARTBEAT_INTERVAL_S)
            finally:
                self._watchers.remove(watcher)
        assert result.problem is not None
        yield _encode_problem(result.problem)


def _encode_state(result: RequestResult) -> bytes:
    if result.problem is None:
        return WatchEvent(STATE, result.value, result.revision, result.class_version).encode()
    return WatchEvent(MISSING, problem_response(result.problem).body, 0).encode()


def _encode_problem(problem: Problem) -> bytes:
    return WatchEvent(PROBLEM, problem_response(problem).body).encode()
