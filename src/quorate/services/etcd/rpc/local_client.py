"""The door's own methods, called for a client.

etcd's Lock and Election are clients of the server that they are in, and so are ours.  An inner call has the metadata of
the client's call: what the client may not do by itself, it may not do through them either.  Errors keep their words and
lose their code, as with etcd.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from google.protobuf.message import Message

from quorate.net.grpc.api import Call, Method, Streaming, Unary
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.status import Code
from quorate.security.principal import Principal
from quorate.services.etcd.pipeline.async_handlers import LOW_WATER_BYTES, Failed, M
from quorate.wire.etcd import etcd_pb2 as pb

WATCH: Final = "/etcdserverpb.Watch/Watch"
MAX_RESPONSE_BYTES: Final = 32 << 20
"""Limit for a watch response that the server itself decodes, which blocks the event loop."""


class InnerClient:
    """Calls methods in the name of whoever made a call."""

    def __init__(self, methods: Mapping[str, Method], call: Call) -> None:
        self._methods = methods
        self._call = _Inner(call)  # now: once it is over, nobody knows whose it was

    async def ask(self, path: str, request: Message, kind: type[M]) -> M:
        """A unary method.  Raises Failed."""
        call = _Asked(self._call)
        self._begin(path, request, call)
        answer = await call.answer
        if isinstance(answer, str):
            raise Failed(Code.UNKNOWN, answer)
        return kind.FromString(answer)

    def tell(self, path: str, request: Message) -> None:
        """As `ask`, where nobody waits for the answer."""
        self._begin(path, request, _Told(self._call))

    def _begin(self, path: str, request: Message, call: _Inner) -> None:
        method = self._methods[path]
        assert isinstance(method, Unary)
        method.handle(call, request.SerializeToString())

    def watch(self, key: bytes, range_end: bytes, start_revision: int) -> InnerWatch:
        """Events of a key (`range_end` empty) or a range from a revision on.  Close it."""
        method = self._methods[WATCH]
        assert isinstance(method, Streaming)
        return InnerWatch(method, _Streamed(self._call), key, range_end, start_revision)


class InnerWatch:
    """A watch by which the server itself hears of changes.  Close it."""

    def __init__(self, method: Streaming, call: _Streamed, key: bytes, range_end: bytes, start_revision: int) -> None:
        self._call = call
        self._handler = method.open(call)
        create = pb.WatchCreateRequest(key=key, range_end=range_end, start_revision=start_revision)
        self._handler.message(pb.WatchRequest(create_request=create).SerializeToString())

    async def next(self) -> pb.WatchResponse | None:
        """The next response with events; None if a compaction took what comes next.  Raises Failed."""
        while True:
            response = pb.WatchResponse.FromString(await self._call.next())
            if self._call.was_full and not self._call.unsent_bytes():
                self._call.was_full = False
                self._handler.writable()
            if response.compact_revision:
                return None
            if response.canceled:
                raise Failed(Code.UNKNOWN, response.cancel_reason)
            if response.events:
                return response

    def close(self) -> None:
        self._call.is_over = True
        self._handler.closed()


class _Inner:
    """`quorate.net.grpc.api.Call`, but for the answer."""

    def __init__(self, by: Call) -> None:
        self.metadata: Mapping[str, str] = by.metadata
        self.peer: str = by.peer
        self.principal: Principal = by.principal
        self.is_over: bool = False

    def reply(self, message: bytes) -> None:
        self.is_over = True

    def reply_in_parts(self, message: ChunkedMessage) -> None:
        self.reply(message.read_all())

    def fail(self, code: Code, message: str) -> None:
        self.is_over = True

    def send(self, message: bytes) -> None:
        raise AssertionError("a unary method answers by reply")

    def send_in_parts(self, message: ChunkedMessage) -> None:
        if message.size_bytes > MAX_RESPONSE_BYTES:
            self.fail(Code.UNKNOWN, "etcdserver: too many keys of this lock or election changed at once; try again")
        else:
            self.send(message.read_all())

    def finish(self) -> None:
        self.is_over = True

    def unsent_bytes(self) -> int:
        return 0

    def must_wait(self, resume: Callable[[Call], None]) -> bool:
        return False


class _Told(_Inner):
    """Nobody wants the answer."""


class _Asked(_Inner):
    """Over as soon as nobody waits for the answer any more."""

    def __init__(self, by: Call) -> None:
        super().__init__(by)
        self.answer: asyncio.Future[bytes | str] = asyncio.get_running_loop().create_future()
        """The response, or the text of the error.  An exception's traceback would refer to this call, in a cycle."""
        self.answer.add_done_callback(self._end)

    def _end(self, _: object) -> None:
        self.is_over = True

    def reply(self, message: bytes) -> None:
        if not self.answer.done():
            self.answer.set_result(message)

    def fail(self, code: Code, message: str) -> None:
        if not self.answer.done():
            self.answer.set_result(message)


class _Streamed(_Inner):
    """Keeps messages until somebody takes them."""

    def __init__(self, by: Call) -> None:
        super().__init__(by)
        self._messages: deque[bytes] = deque()
        self._unsent_bytes = 0
        self.was_full = False
        """The method has seen that much waits, and is owed a `writable`."""
        self._error: str | None = None
        self._woken: asyncio.Future[None] | None = None

    async def next(self) -> bytes:
        """Raises Failed once the method has ended the call."""
        while not self._messages:
            if self._error is not None:
                raise Failed(Code.UNKNOWN, self._error)
            self._woken = asyncio.get_running_loop().create_future()
            await self._woken
        message = self._messages.popleft()
        self._unsent_bytes -= len(message)
        return message

    def send(self, message: bytes) -> None:
        self._messages.append(message)
        self._unsent_bytes += len(message)
        self._wake()

    def fail(self, code: Code, message: str) -> None:
        self.is_over = True
        self._error = message
        self._wake()

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    def unsent_bytes(self) -> int:
        self.was_full = self.was_full or self._unsent_bytes > LOW_WATER_BYTES
        return self._unsent_bytes
