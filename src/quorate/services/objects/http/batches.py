"""Serves `POST /-/batch`, by passing each of its requests to the handler that serves ordinary ones.

A call costs less than the system calls, parsing and timers of the HTTP exchange around it. See `net.http1.batch`.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from http import HTTPStatus
from time import perf_counter
from typing import Final

import msgspec
from msgspec.structs import replace

from quorate.net.http1.batch import MAX_BATCH_BYTES, MAX_BATCH_REQUESTS, BatchedRequest, BatchedResponse
from quorate.net.http1.messages import (
    NO_PROXY_BUFFERING,
    AnyResponse,
    DeferredResponse,
    HandlerResult,
    Request,
    Response,
    StreamingResponse,
    json_response,
)
from quorate.net.http1.server import error_response
from quorate.net.server.request_metrics import OperationMetrics
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.http.common import RequestError
from quorate.services.objects.http.watches import is_watch

MAX_IN_FLIGHT: Final = 4_096
"""The connection limit bounds ordinary requests, and this bounds batched ones. Beyond it, clients send them singly."""
MAX_HOLD_S: Final = 0.005
MAX_HELD_BYTES: Final = 256 << 10
"""A finished response waits for the rest of its batch within these limits. After that, the responses are streamed."""
CONTENT_TYPE: Final = "application/x-ndjson"
TOKEN_TOO_LARGE: Final = json_response(
    {"problem": "the session token is too large for a batch: send these requests one by one"},
    HTTPStatus.TOO_MANY_REQUESTS,
)
"""Each response of a batch would encode the token again."""

_SEGMENT: Final = r"/[!-.0->@-~]+"
_POST_PATH: Final = re.compile(rf"(?!/-){_SEGMENT}(?:{_SEGMENT}{_SEGMENT})?")
_GET_PATH: Final = re.compile(rf"(?!/-){_SEGMENT}{_SEGMENT}")
_decode_requests: Final = msgspec.json.Decoder(list[BatchedRequest]).decode


class BatchRoute:
    """Executes batches of calls, transactions and reads, and records each of those in the request metrics."""

    def __init__(self, find_operation: Callable[[Request], OperationMetrics]) -> None:
        self._find_operation: Final = find_operation
        self._tasks: Final = BackgroundTasks()
        self._in_flight_count = 0

    def stop(self) -> None:
        self._tasks.cancel()

    def handle(self, request: Request, handler: Callable[[Request], HandlerResult]) -> HandlerResult:
        """Start the requests of a batch. Raises `RequestError`, before any has started, if the batch is invalid."""
        items = _parse(request)
        if self._in_flight_count + len(items) > MAX_IN_FLIGHT:
            problem = "too many batched requests are in flight: send these requests one by one"
            return json_response({"problem": problem}, HTTPStatus.TOO_MANY_REQUESTS)
        self._in_flight_count += len(items)
        batch, received_s = _PendingBatch(len(items), request.set_held_bytes), perf_counter()
        for index, item in enumerate(items):
            headers = {**request.headers, "quorate-request-id": item.request_id} if item.request_id else request.headers
            if item.idempotency_key:
                headers = {**headers, "idempotency-key": item.idempotency_key}
            part = replace(request, method=item.method, path=item.path, headers=headers, body=item.body.encode())
            on_response = partial(self._on_response, batch, index, self._find_operation(part), received_s)
            try:
                result = handler(part)
            except Exception as error:
                result = error_response(part, error)
            if isinstance(result, DeferredResponse):
                result.set_callback(on_response)
            elif isinstance(result, (Response, StreamingResponse)):
                on_response(result)
            else:
                self._tasks.spawn(_await_response(part, result, on_response))
        return batch.response

    def _on_response(
        self, batch: _PendingBatch, index: int, operation: OperationMetrics, received_s: float, response: AnyResponse
    ) -> None:
        assert isinstance(response, Response), "only a watch has a streaming response"
        self._in_flight_count -= 1
        operation.record(received_s)
        if (status := int(response.status)) >= 400:
            operation.count_error(str(status), status >= 500)
        batch.add(BatchedResponse(index, status, response.headers, msgspec.Raw(response.body)))


def _parse(request: Request) -> list[BatchedRequest]:
    has_id = "idempotency-key" in request.headers or "quorate-request-id" in request.headers
    if request.query or has_id or is_watch(replace(request, method="GET")):
        raise RequestError("invalid", "a batch has no query, idempotency-key or request id, and cannot be watched")
    if len(request.body) > MAX_BATCH_BYTES:
        raise RequestError("too_large", f"a batch has at most {MAX_BATCH_BYTES} bytes, not {len(request.body)}")
    try:
        items = _decode_requests(request.body)
    except msgspec.DecodeError as error:
        raise RequestError("invalid", f"expected an array of [method, path, idempotency key, body]: {error}") from None
    if not 0 < len(items) <= MAX_BATCH_REQUESTS:
        raise RequestError("invalid", f"a batch has 1 to {MAX_BATCH_REQUESTS} requests, not {len(items)}")
    for item in items:
        if (_GET_PATH if item.method == "GET" else _POST_PATH).fullmatch(item.path) is None:
            raise RequestError(
                "invalid", f"{item.path[:80]!r}: a batch may contain only calls, transactions and reads of one object"
            )
    return items


async def _await_response(
    request: Request, pending: Awaitable[AnyResponse], on_response: Callable[[AnyResponse], None]
) -> None:
    try:
        response = await pending
    except Exception as error:
        response = error_response(request, error)
    on_response(response)


class _PendingBatch:
    """Collects the responses of one batch. It streams them if some are slow, so that those do not delay the others."""

    def __init__(self, count: int, set_held_bytes: Callable[[int], None]) -> None:
        self.response: Final = DeferredResponse()
        self.response.on_abandoned = self._discard
        self._missing_count = count
        self._set_held_bytes: Final = set_held_bytes
        self._held: list[BatchedResponse] = []
        self._held_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._has_more: asyncio.Event | None = None
        """None unless the responses are streamed."""
        self._is_discarded = False

    def add(self, response: BatchedResponse) -> None:
        if self._is_discarded:
            return
        self._held.append(response)
        self._held_bytes += len(response.body)
        self._missing_count -= 1
        if self._has_more is not None:
            self._has_more.set()
            self._set_held_bytes(self._held_bytes)
        elif self._held_bytes > MAX_HELD_BYTES:
            self._start_stream()
        elif not self._missing_count:
            self._resolve(Response(HTTPStatus.OK, CONTENT_TYPE, self._take_line()))
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(MAX_HOLD_S, self._start_stream)

    def _discard(self) -> None:
        self._is_discarded, self._held = True, []
        if self._timer is not None:
            self._timer.cancel()

    def _resolve(self, response: AnyResponse) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.response.resolve(response)

    def _start_stream(self) -> None:
        self._has_more = asyncio.Event()
        self._set_held_bytes(self._held_bytes)
        headers = (NO_PROXY_BUFFERING,)
        self._resolve(StreamingResponse(CONTENT_TYPE, self._stream(self._has_more), headers, self._discard))

    async def _stream(self, has_more: asyncio.Event) -> AsyncIterator[bytes]:
        while self._held or self._missing_count:
            if not self._held:
                has_more.clear()
                await has_more.wait()
            line = self._take_line()
            self._set_held_bytes(self._held_bytes)
            yield line

    def _take_line(self) -> bytes:
        """Remove and encode the held responses, or only the first if they are large."""
        if self._held_bytes > MAX_HELD_BYTES:
            taken = [self._held.pop(0)]
            self._held_bytes -= len(taken[0].body)
        else:
            taken, self._held, self._held_bytes = self._held, [], 0
        return msgspec.json.encode(taken).replace(b"\n", b"") + b"\n"  # In JSON, a line break is always whitespace.
