"""Serves the requests whose session tokens are large, without letting them delay other requests.

The largest valid token takes tens of milliseconds to parse, and then holds about 2 MB. An old cluster with many shards
issues such tokens, so they cannot be refused, but any client can also make one up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakValueDictionary

from quorate.common.runtime.fair_share import ClientId
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.net.http1.messages import AnyResponse, HandlerResult, Request
from quorate.objects.protocol.messages import Problem
from quorate.services.objects.http.common import (
    RequestError,
    RequestToken,
    parse_request_token,
    parse_timeout_s,
    problem_response,
)

MAX_IN_FLIGHT_PER_CLIENT: Final = 16
_TIMED_OUT: Final = Problem(
    "unavailable",
    "Unavailable",
    "not executed: timed out behind this client's other requests with large session tokens",
)


class LargeTokenGate:
    """Parses large tokens as bulk work, and makes a client's requests wait while it has too many in flight."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler: Final = scheduler
        self._slots: Final[WeakValueDictionary[ClientId, asyncio.Semaphore]] = WeakValueDictionary()
        self._running: Final[dict[asyncio.Task[AnyResponse], asyncio.Semaphore]] = {}

    def stop(self) -> None:
        for task in self._running:
            task.cancel()

    async def serve(
        self, request: Request, client: ClientId, handler: Callable[[RequestToken], HandlerResult]
    ) -> AnyResponse:
        """Return the response of `handler` for the request's parsed token."""
        slots = self._slots.setdefault(client, asyncio.Semaphore(MAX_IN_FLIGHT_PER_CLIENT))
        try:
            async with asyncio.timeout(parse_timeout_s(request)):
                await slots.acquire()
        except TimeoutError:
            return problem_response(_TIMED_OUT)
        task = asyncio.create_task(self._run(request.headers["quorate-token"], client, handler))
        self._running[task] = slots
        task.add_done_callback(lambda done: self._running.pop(done).release())
        return await asyncio.shield(task)  # A call keeps its token, and so its slot, even if the client disconnects.

    async def _run(self, text: str, client: ClientId, handler: Callable[[RequestToken], HandlerResult]) -> AnyResponse:
        try:
            token = await self._scheduler.run(parse_request_token(text), Priority.BULK, (self, client))
        except RequestError as error:
            return problem_response(error.problem)
        response = handler(token)
        return await response if isinstance(response, Awaitable) else response
