"""Captures the HTTP requests that objects send from a test server, and lets the test choose the responses."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, TypeAlias

from quorate.objects.model.outbound import Secret, decode_headers
from quorate.objects.protocol.messages import OutboundRequest
from quorate.objects.worker.outbound import OutboundError, OutboundResponse

Response: TypeAlias = int | tuple[int, Any]
"""An HTTP status, or a status and a body that can be encoded as JSON."""


@dataclass(frozen=True)
class CapturedRequest:
    """One attempt to send the HTTP request of a task."""

    url: str
    """The URL that was passed to `post`."""
    body: Any
    """The decoded JSON body, or `None` if the body is empty."""
    headers: dict[str, str | Secret]
    """The headers that were passed to `post`, and `Idempotency-Key`. Secrets are not read."""
    time: datetime
    """The server's time at the attempt."""


class Outbound:
    """The HTTP requests that a `quorate.Server` has captured instead of sending them. Use it as `server.outbound`.

    Tasks run in the background, so call `server.advance_time(0)` before inspecting the requests.

    Example:
        ```python
        server.outbound.respond(500, 200)
        shop.call(Cart.check_out, "ann")
        server.advance_time(1)
        assert len(server.outbound.requests) == 2
        ```
    """

    def __init__(self, now: Callable[[], datetime]) -> None:
        self.requests: list[CapturedRequest] = []
        """All attempts, including retries, oldest first. A test may clear the list."""
        self._now = now
        self._responses: list[OutboundResponse | Callable[[CapturedRequest], Response]] = [OutboundResponse(200)]
        self._error: BaseException | None = None

    def respond(self, *responses: Response | Callable[[CapturedRequest], Response]) -> None:
        """Choose the responses to the following requests, in order. The last one is repeated. The default is 200.

        Args:
            *responses: Each is an HTTP status, a tuple of a status and a JSON body, 0 for no response, or a function
                that receives the `CapturedRequest` and returns one of those. A function runs in another thread and may
                call the server's objects. If it raises an exception, the request gets no response, and `advance_time`
                or `stop` raises that exception.

        Raises:
            ValueError: There is no response, or one is not a status.
        """
        if not responses:
            raise ValueError("respond() needs at least one HTTP status, such as respond(500)")
        self._responses = [response if callable(response) else _encode_response(response) for response in responses]

    async def _capture(self, outbound: OutboundRequest) -> OutboundResponse:
        body = json.loads(outbound.body) if outbound.body else None
        request = CapturedRequest(outbound.url, body, decode_headers(outbound.headers), self._now())
        responses = self._responses
        response = responses.pop(0) if len(responses) > 1 else responses[0]
        self.requests.append(request)
        if callable(response):
            response = await asyncio.to_thread(self._call, response, request)
        if not response.status:
            raise OutboundError("no response was received")
        return response

    def _call(self, function: Callable[[CapturedRequest], Response], request: CapturedRequest) -> OutboundResponse:
        try:
            return _encode_response(function(request))
        except BaseException as error:  # `pytest.fail` does not raise an `Exception`
            self._error = self._error or error
            return OutboundResponse(0)

    def _raise_error(self) -> None:
        """Raise, once, the first exception of a function that was passed to `respond`."""
        error, self._error = self._error, None
        if error is not None:
            raise error


def _encode_response(response: Response) -> OutboundResponse:
    status, body = response if isinstance(response, tuple) else (response, None)
    if not isinstance(status, int) or not (status == 0 or 200 <= status < 600):
        raise ValueError(f"expected an HTTP status from 200 to 599, or 0 for no response, but got {status!r}")
    return OutboundResponse(status, b"" if body is None else json.dumps(body).encode())
