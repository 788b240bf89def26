"""How simulated clients reach the door: requests and answers in frames (`quorate.simulation.harness.framed_wire`)."""

from __future__ import annotations

import asyncio
from typing import Final, cast

import msgspec

from quorate.objects.protocol.messages import ObjectName, Problem
from quorate.services.api import DoorConfig, Freshness, Level
from quorate.services.objects.frontend import ObjectsDoor
from quorate.simulation.harness.framed_wire import REQUEST_HEAD, BadFrame, Frames, Status, encode_reply

DEADLINE_S: Final = 2.0
DELETE: Final = "delete"
"""In place of a method's name."""


class Request(msgspec.Struct, frozen=True, array_like=True):
    """A call of an object's method, or of a transaction where there is no `key`."""

    name: str
    arguments: bytes
    key: str = ""
    request: str = ""
    again: bool = False
    level: str = ""
    """Of what only reads."""
    max_age_ms: int = 0
    token: int = 0
    kind: str = "cell"


class Reply(msgspec.Struct, frozen=True, array_like=True):
    """`quorate.services.objects.execution.result.Outcome`."""

    answer: bytes
    problem: Problem | None
    token: int
    age_ms: int | None
    revision: int


class SimulatedFront:
    """`quorate.services.objects.frontend.Front`."""

    def __init__(self, door: ObjectsDoor, config: DoorConfig) -> None:
        self.door: Final = door
        self._config: Final = config
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        config = self._config
        self._server = await loop.create_server(lambda: _Link(self), config.host, config.port, start_serving=False)

    async def open(self) -> None:
        assert self._server is not None
        await self._server.start_serving()

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()

    async def answer(self, body: bytes) -> bytes:
        request = msgspec.msgpack.decode(body, type=Request)
        if not request.key:
            outcome = await self.door.run(
                request.name, request.arguments, request=request.request, again=request.again, deadline_s=DEADLINE_S
            )
        elif request.name == DELETE:
            target = ObjectName(request.kind, request.key)
            outcome = await self.door.delete(target, request=request.request, deadline_s=DEADLINE_S)
        else:
            freshness = Freshness(Level(request.level), request.max_age_ms, request.token) if request.level else None
            outcome = await self.door.call(
                ObjectName(request.kind, request.key),
                request.name,
                request.arguments,
                request=request.request,
                again=request.again,
                freshness=freshness,
                deadline_s=DEADLINE_S,
            )
        reply = Reply(outcome.answer, outcome.problem, outcome.token, outcome.age_ms, outcome.revision)
        return msgspec.msgpack.encode(reply)


class _Link(asyncio.Protocol):
    """One client."""

    transport: asyncio.Transport

    def __init__(self, front: SimulatedFront) -> None:
        self._front = front
        self._frames = Frames(REQUEST_HEAD)
        self._answering: dict[asyncio.Task[None], None] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._frames.feed(data)
        try:
            while (body := self._frames.take()) is not None:
                (request_id,) = REQUEST_HEAD.unpack_from(body)
                task = asyncio.get_running_loop().create_task(self._answer(request_id, body[REQUEST_HEAD.size :]))
                self._answering[task] = None
                task.add_done_callback(self._answering.pop)
        except BadFrame:
            self.transport.abort()

    async def _answer(self, request_id: int, body: bytes) -> None:
        reply = await self._front.answer(body)
        self.transport.write(encode_reply(request_id, Status.DONE, reply))

    def connection_lost(self, exc: Exception | None) -> None:
        for task in [*self._answering]:
            task.cancel()
