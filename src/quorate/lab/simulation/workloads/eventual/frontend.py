"""Extends the framed protocol of the objects workload with requests for eventually consistent objects."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from quorate.lab.simulation.workloads.eventual.fixtures import BOARD
from quorate.lab.simulation.workloads.objects.frontend import DELETE, LIST, FramedConnection, FramedServer
from quorate.objects.protocol.messages import Call, ObjectName
from quorate.services.api import FrontendConfig
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult
from quorate.services.objects.execution.result import await_result
from quorate.services.objects.router import ObjectsRouter

PREFIX: Final = b"E"
"""Distinguishes these requests from those for strongly consistent objects."""


class EventualRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for a board. `name` is a method, `DELETE`, `LIST`, or empty to read the fields."""

    id: int
    name: str
    key: str
    arguments: bytes
    options: EventualOptions

    def encode(self) -> bytes:
        return PREFIX + msgspec.msgpack.encode(self)


class EventualServer(FramedServer):
    """A server that passes requests for boards to `ObjectsRouter.eventual`, and responds with an `EventualResult`."""

    def __init__(
        self,
        on_start: Callable[[], None],
        on_request: Callable[[EventualRequest], Callable[[EventualResult], None]],
        frontend: ObjectsRouter,
        config: FrontendConfig,
    ) -> None:
        """`on_request` is called before each request, and returns a function that checks its result."""
        super().__init__(frontend, config)
        self._on_start: Final = on_start
        self._on_request: Final = on_request

    async def start(self) -> None:
        self._on_start()
        await super().start()

    async def handle_request(self, body: bytes, connection: FramedConnection) -> bytes:
        if not body.startswith(PREFIX):
            return await super().handle_request(body, connection)
        request = msgspec.msgpack.decode(body[len(PREFIX) :], type=EventualRequest)
        check_result = self._on_request(request)
        eventual, target, options = self.frontend.eventual, ObjectName(BOARD, request.key), request.options
        if request.name == LIST:
            page = await eventual.list(BOARD, request.key, int(request.arguments), options)
            result = EventualResult(msgspec.json.encode((page.keys, page.has_more)), page.problem, page.observed)
        elif request.name == DELETE:
            result = await await_result(partial(eventual.submit_delete, target, options))
        else:
            call = Call(request.name, request.arguments, "")
            result = await await_result(partial(eventual.submit_call, target, call, options))
        check_result(result)
        return msgspec.msgpack.encode(result)
