"""Captures the HTTP requests that objects send from a test server, and lets the test choose the responses."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from quorate.objects.model.outbound import Secret, decode_headers
from quorate.objects.protocol.messages import OutboundRequest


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
        self._responses: list[int | Callable[[CapturedRequest], int]] = [200]
        self._error: BaseException | None = None

    def respond(self, *responses: int | Callable[[CapturedRequest], int]) -> None:
        """Choose the responses to the following requests, in order. The last one is repeated. The default is 200.

        Args:
            *responses: Each is an HTTP status, 0 for no response, or a function that receives the `CapturedRequest` and
                returns the status. A function runs in another thread and may call the server's objects. If it raises
                an exception, the request gets no response, and `advance_time` or `stop` raises that exception.

        Raises:
            ValueError: There is no response, or one is not a status.
        """
        if not responses:
            raise ValueError("respond() needs at least one HTTP status, such as respond(500)")
        self._responses = [response if callable(response) else _check_status(response) for response in responses]

    async def _capture(self, outbound: OutboundRequest) -> int:
        body = json.loads(outbound.body) if outbound.body else None
        request = CapturedRequest(outbound.url, body, decode_headers(outbound.headers), self._now())
        responses = self._responses
        response = responses.pop(0) if len(responses) > 1 else responses[0]
        self.requests.append(request)
        return await asyncio.to_thread(self._call, response, request) if callable(response) else response

    def _call(self, function: Callable[[CapturedRequest], int], request: CapturedRequest) -> int:
        try:
            return _check_status(function(request))
        except BaseException as error:  # `pytest.fail` does not raise an `Exception`
            self._error = self._error or error
            return 0

    def _raise_error(self) -> None:
        """Raise, once, the first exception of a function that was passed to `respond`."""
        error, self._error = self._error, None
        if error is not None:
            raise error


def _check_status(status: object) -> int:
    if not isinstance(status, int) or not (status == 0 or 200 <= status < 600):
        raise ValueError(f"expected an HTTP status from 200 to 599, or 0 for no response, but got {status!r}")
    return status
