"""Calls that a coroutine answers.

Most calls cost no task (`net.grpc.api`).  Those here are rare and wait for several things one after the other, which
reads best as a coroutine.  It is cancelled when its call is over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeAlias, TypeVar

from google.protobuf.message import DecodeError, Message

from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.grpc.status import Code
from quorate.net.server.errors import ContainedError
from quorate.wire.etcd.errors import EtcdError

LOW_WATER_BYTES = 64 << 10
"""With more than this unsent, a streamed answer waits for its client."""

M = TypeVar("M", bound=Message)


class Failed(Exception):
    """The call ends with this status."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message

    @classmethod
    def of(cls, error: EtcdError) -> Failed:
        return cls(*error.value)


class Client:
    """The client of a call that is being answered."""

    def __init__(self, call: Call) -> None:
        self.call = call
        self._writable: asyncio.Future[None] | None = None

    async def send(self, message: Message | bytes) -> None:
        """One message of a streamed answer; returns when the client may be sent more."""
        self.call.send(message if isinstance(message, bytes) else message.SerializeToString())
        # Asking for it is what the call answers with `writable`.
        while self.call.unsent_bytes() > LOW_WATER_BYTES:
            self._writable = asyncio.get_running_loop().create_future()
            await self._writable

    def writable(self) -> None:
        if self._writable is not None and not self._writable.done():
            self._writable.set_result(None)


Answering: TypeAlias = Callable[[Client, M], Coroutine[Any, Any, Message | None]]
"""Answers a request; None where all was sent.  Raises Failed."""


def answered_by(kind: type[M], answer: Answering[M]) -> Callable[[Call], StreamHandler]:
    """`quorate.net.grpc.api.Streaming.open` for a method with one request, whether its answer is streamed or not."""
    return lambda call: _Handler(call, kind, answer)


class _Handler:
    """`quorate.net.grpc.api.StreamHandler`."""

    def __init__(self, call: Call, kind: type[M], answer: Answering[M]) -> None:
        self._call = call
        self._kind = kind
        self._answer: Answering[Any] = answer
        self._client = Client(call)
        self._task: asyncio.Task[None] | None = None

    def message(self, message: bytes) -> None:
        if self._task is not None:
            self._call.fail(Code.INTERNAL, "cardinality violation: this method has one request")
            return
        try:
            request = self._kind.FromString(message)
        except DecodeError as error:
            self._call.fail(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
            return
        self._task = asyncio.get_running_loop().create_task(self._run(request))
        self._task.add_done_callback(_raise_what_it_raised)

    async def _run(self, request: Message) -> None:
        try:
            response = await self._answer(self._client, request)
        except Failed as failed:
            self._call.fail(failed.code, failed.message)
        except Exception as error:
            self._call.fail(Code.INTERNAL, f"this is a bug of the server's: {error!r}")
            raise ContainedError(f"a call failed with an internal error: {error!r}") from error
        else:
            if response is None:
                self._call.finish()
            else:
                self._call.reply(response.SerializeToString())

    def half_closed(self) -> None:
        if self._task is None:
            self._call.fail(Code.UNKNOWN, "EOF")

    def writable(self) -> None:
        self._client.writable()

    def closed(self) -> None:
        # The task keeps its CancelledError, whose traceback refers to this handler: that would be a cycle.
        task, self._task = self._task, None
        if task is not None:
            task.cancel()


def _raise_what_it_raised(task: asyncio.Task[None]) -> None:
    """To the loop, which tells whoever looks after it."""
    if not task.cancelled():
        task.result()
