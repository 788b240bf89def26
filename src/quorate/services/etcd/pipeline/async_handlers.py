"""Lets a gRPC method be implemented as a coroutine.

Most handlers are plain callbacks, which avoids the cost of a task (see `quorate.net.grpc.api`). A few infrequent
methods wait for several events in sequence, and are easier to read as coroutines. The coroutine is cancelled when its
call ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeAlias, TypeVar

from google.protobuf.message import DecodeError, Message

from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.grpc.status import Code
from quorate.net.server.errors import ContainedError
from quorate.net.wire.etcd.errors import EtcdError

LOW_WATER_BYTES = 64 << 10
"""A streaming response pauses while more than this many bytes are unsent."""

M = TypeVar("M", bound=Message)


class RpcError(Exception):
    """Raised by a coroutine handler to end its call with a gRPC status code and message."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message

    @classmethod
    def from_etcd_error(cls, error: EtcdError) -> RpcError:
        return cls(*error.value)


class AsyncCall:
    """Wraps a gRPC call so that a coroutine can stream responses with backpressure."""

    def __init__(self, call: Call) -> None:
        self.call = call
        self._writable: asyncio.Future[None] | None = None

    async def send(self, message: Message | bytes) -> None:
        """Send one message of a streaming response, and wait until the client is ready for more."""
        self.call.send(message if isinstance(message, bytes) else message.SerializeToString())
        # Calling `unsent_bytes` also asks the call to notify its handler when the buffer has drained.
        while self.call.unsent_bytes() > LOW_WATER_BYTES:
            self._writable = asyncio.get_running_loop().create_future()
            await self._writable

    def on_writable(self) -> None:
        if self._writable is not None and not self._writable.done():
            self._writable.set_result(None)


AsyncHandler: TypeAlias = Callable[[AsyncCall, M], Coroutine[Any, Any, Message | None]]
"""Handles a request and returns the response, or None if it has streamed its responses. Raises `RpcError` to fail the
call.
"""


def async_handler(request_type: type[M], handler: AsyncHandler[M]) -> Callable[[Call], StreamHandler]:
    """Adapt `handler` to `quorate.net.grpc.api.StreamingMethod.open`, for a method that takes a single request."""
    return lambda call: _TaskStreamHandler(call, request_type, handler)


class _TaskStreamHandler:
    """A `StreamHandler` that decodes a single request and runs a coroutine handler for it in a task."""

    def __init__(self, call: Call, request_type: type[M], handler: AsyncHandler[M]) -> None:
        self._call = call
        self._request_type = request_type
        self._handler: AsyncHandler[Any] = handler
        self._async_call = AsyncCall(call)
        self._task: asyncio.Task[None] | None = None

    def on_message(self, message: bytes) -> None:
        if self._task is not None:
            self._call.fail(Code.INTERNAL, "cardinality violation: this method has one request")
            return
        try:
            request = self._request_type.FromString(message)
        except DecodeError as error:
            self._call.fail(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
            return
        self._task = asyncio.get_running_loop().create_task(self._run(request))
        self._task.add_done_callback(_reraise_task_error)

    async def _run(self, request: Message) -> None:
        try:
            response = await self._handler(self._async_call, request)
        except RpcError as rpc_error:
            self._call.fail(rpc_error.code, rpc_error.message)
        except Exception as error:
            self._call.fail(Code.INTERNAL, f"internal server error: {error!r}")
            raise ContainedError(f"a call failed with an internal error: {error!r}") from error
        else:
            if response is None:
                self._call.finish()
            else:
                self._call.reply(response.SerializeToString())

    def on_half_close(self) -> None:
        if self._task is None:
            self._call.fail(Code.UNKNOWN, "EOF")

    def on_writable(self) -> None:
        self._async_call.on_writable()

    def on_close(self) -> None:
        # Drop the task to avoid a reference cycle: it keeps its `CancelledError`, whose traceback refers to this
        # handler.
        task, self._task = self._task, None
        if task is not None:
            task.cancel()


def _reraise_task_error(task: asyncio.Task[None]) -> None:
    """Re-raise the task's exception, so that it reaches the event loop's exception handler."""
    if not task.cancelled():
        task.result()
