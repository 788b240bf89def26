"""A minimal framed protocol through which simulated clients call the objects frontend instead of using HTTP.

The frame format is defined in `quorate.lab.simulation.harness.framed_wire`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import lru_cache
from typing import Final, Literal, cast

import msgspec

from quorate.common.runtime.framing import FrameDecoder, FrameError
from quorate.lab.simulation.harness.framed_wire import REQUEST_HEADER, ReplyStatus, encode_reply
from quorate.objects.model.schema import parse_schema
from quorate.objects.protocol.indexes import Condition, Query
from quorate.objects.protocol.messages import ObjectName, Problem
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken
from quorate.objects.protocol.task_info import TaskInfo, TaskPage
from quorate.services.api import ConsistencyLevel, FrontendConfig
from quorate.services.objects.execution.result import (
    STRONG_READ,
    KeyPage,
    ObjectReadOptions,
    RequestResult,
    unavailable,
)
from quorate.services.objects.router import ObjectsRouter
from quorate.services.objects.routing.watches import Watcher

DEADLINE_S: Final = 2.0
DELETE: Final = "delete"
"""The value of `Request.name` that deletes the object instead of calling a method."""
LIST: Final = "list"
"""The value of `Request.name` that lists keys. It takes [after key, limit] and returns [keys, has more]."""
WATCH: Final = "watch"
"""The value of `Request.name` that opens a connection's watch or, with `again`, waits for its next state."""
HEARTBEAT_S: Final = 1.0
"""A watch without a new state replies with an empty result after this time."""
QUERY: Final = "query"
"""The value of `Request.name` that pages through a query. It takes [field, minimum, order, page size], and returns the
keys, or null if the node's code does not index the field.
"""
TASKS: Final = "tasks"
"""The value of `Request.kind` for tasks. `name` is "list" with a query as the arguments, or "retry" or "cancel"."""
RESUME: Final = "resume"
"""The `name` of a request for tasks that tries to resume activities after a restore or recovery."""

_parse_schema: Final = lru_cache(maxsize=64)(parse_schema)


class Request(msgspec.Struct, frozen=True, array_like=True):
    """A simulated client's request to call an object's method or, if `key` is empty, to run a transaction.

    `request` is the request ID, `again` marks a retry after an unknown outcome, `token` is the session token, and
    `kind` is the object type.
    """

    name: str
    arguments: bytes
    key: str = ""
    request: str = ""
    again: bool = False
    level: str = ""
    """The consistency level. Only reads set it."""
    max_age_ms: int = 0
    token: SessionToken = NO_TOKEN
    kind: str = "cell"


class Reply(msgspec.Struct, frozen=True, array_like=True):
    """The reply to a simulated client's object call: a result or problem, with session token, age and revision."""

    result: bytes
    problem: Problem | None
    token: SessionToken
    age_ms: int | None
    revision: int


async def list_tasks(call: Callable[[Request], Awaitable[Reply]]) -> list[TaskInfo]:
    """Return all pages of tasks. `call` retries a request until it succeeds."""
    tasks: list[TaskInfo] = []
    after: str | None = ""
    while after is not None:
        reply = await call(Request(LIST, msgspec.json.encode({"after": after}), kind=TASKS))
        page = msgspec.json.decode(reply.result, type=TaskPage)
        tasks, after = tasks + page.tasks, page.next
    return tasks


class FramedServer:
    """A server that decodes framed requests from simulated clients and passes them to `ObjectsRouter`."""

    def __init__(self, frontend: ObjectsRouter, config: FrontendConfig) -> None:
        self.frontend: Final = frontend
        self._config: Final = config
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        config = self._config
        self._server = await loop.create_server(
            lambda: FramedConnection(self), config.host, config.port, start_serving=False
        )

    async def open(self) -> None:
        assert self._server is not None
        await self._server.start_serving()

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()

    async def handle_request(self, body: bytes, connection: FramedConnection) -> bytes:
        """Execute an encoded `Request` and return the encoded `Reply`."""
        request = msgspec.msgpack.decode(body, type=Request)
        if request.kind == TASKS:
            result = await self._handle_task_request(request)
        elif request.name == QUERY:
            result = await self._query(request)
        elif request.name == LIST:
            after_key, limit = msgspec.json.decode(request.arguments, type=tuple[str, int])
            options = ObjectReadOptions(ConsistencyLevel(request.level), request.max_age_ms, request.token)
            page = await self.frontend.list(request.kind, after_key, limit, options, DEADLINE_S)
            result = msgspec.structs.replace(page.result, value=msgspec.json.encode((page.keys, page.has_more)))
        elif request.name == WATCH:
            result = await connection.watch(request)
        elif not request.key:
            result = await self.frontend.run(
                request.name,
                request.arguments,
                request_id=request.request,
                is_retry=request.again,
                timeout_s=DEADLINE_S,
            )
        elif request.name == DELETE:
            target = ObjectName(request.kind, request.key)
            result = await self.frontend.delete(
                target, request_id=request.request, is_retry=request.again, timeout_s=DEADLINE_S
            )
        else:
            read_options = (
                ObjectReadOptions(ConsistencyLevel(request.level), request.max_age_ms, request.token)
                if request.level
                else None
            )
            result = await self.frontend.call(
                ObjectName(request.kind, request.key),
                request.name,
                request.arguments,
                request_id=request.request,
                is_retry=request.again,
                read_options=read_options,
                timeout_s=DEADLINE_S,
            )
        reply = Reply(result.value, result.problem, result.token, result.age_ms, result.revision)
        return msgspec.msgpack.encode(reply)

    async def _query(self, request: Request) -> RequestResult:
        field, minimum, order_by, limit = msgspec.json.decode(request.arguments, type=tuple[str, int, str, int])
        if (catalogue := self.frontend.catalogue) is None:
            return unavailable("the code is not loaded")
        if (index := _parse_schema(catalogue.schema).classes[request.kind].indexes.get(field)) is None:
            return RequestResult(b"null")
        condition = Condition(index.id, index.encode(minimum))
        query = Query(request.kind, (condition,), condition if field in order_by else None, order_by.startswith("-"))
        keys: list[str] = []
        page = KeyPage((), RequestResult(), has_more=True)
        while page.has_more:
            page = await self.frontend.lister.list(query, page.last_position, limit, STRONG_READ, DEADLINE_S)
            keys += page.keys
        return msgspec.structs.replace(page.result, value=msgspec.json.encode(keys))

    async def _handle_task_request(self, request: Request) -> RequestResult:
        if request.name == RESUME:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.frontend.enable_outbound(), DEADLINE_S)
            return RequestResult()
        if request.name != LIST:
            action: Literal["retry", "cancel"] = "retry" if request.name == "retry" else "cancel"
            return RequestResult(problem=await self.frontend.change_task(action, request.key, DEADLINE_S))
        page = await self.frontend.list_tasks(msgspec.json.decode(request.arguments), DEADLINE_S)
        return RequestResult(problem=page) if isinstance(page, Problem) else RequestResult(msgspec.json.encode(page))


class FramedConnection(asyncio.Protocol):
    """The server side of a simulated objects client's connection, which handles each request in its own task."""

    transport: asyncio.Transport

    def __init__(self, server: FramedServer) -> None:
        self._server = server
        self._frames = FrameDecoder(min_frame_bytes=REQUEST_HEADER.size)
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._watcher: Watcher | None = None
        self._cleanup = ExitStack()

    async def watch(self, request: Request) -> RequestResult:
        if not request.again:
            target = ObjectName(request.kind, request.key)
            self._watcher = self._cleanup.enter_context(self._server.frontend.watches.watch(target))
        if self._watcher is None:
            return unavailable("the watch was on another connection")
        return await self._watcher.next(HEARTBEAT_S if request.again else None) or RequestResult()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._frames.frames(data):
                (request_id,) = REQUEST_HEADER.unpack_from(body)
                task = asyncio.get_running_loop().create_task(self._respond(request_id, body[REQUEST_HEADER.size :]))
                self._tasks[task] = None
                task.add_done_callback(self._tasks.pop)
        except FrameError:
            self.transport.abort()

    async def _respond(self, request_id: int, body: bytes) -> None:
        reply = await self._server.handle_request(body, self)
        self.transport.write(encode_reply(request_id, ReplyStatus.DONE, reply))

    def connection_lost(self, exc: Exception | None) -> None:
        self._cleanup.close()
        for task in [*self._tasks]:
            task.cancel()
