"""An in-process client that calls this node's gRPC handlers on behalf of a remote client.

As in etcd, the Lock and Election services are clients of the server that they run in. A local call carries the metadata
of the original call, so it has exactly the permissions of the remote client. Errors keep their message but lose their
status code, which also matches etcd.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from google.protobuf.message import Message

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.security.principal import Principal
from quorate.net.grpc.api import Call, Method, StreamingMethod, UnaryMethod
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.pipeline.async_handlers import LOW_WATER_BYTES, M, RpcError

WATCH_PATH: Final = "/etcdserverpb.Watch/Watch"
MAX_RESPONSE_BYTES: Final = 32 << 20
"""Limit for a watch response that the server itself decodes, which blocks the event loop."""
MAX_UNCHARGED_BYTES: Final = 1 << 10
"""Messages up to this size are not charged, because the call and its watch cost more than they do."""
COPIES_PER_MESSAGE: Final = 3
"""A waiting call keeps its request and its last responses, and copies of the keys and values in them."""


class MemoryReservation:
    """Charges a waiting call to its connection, in proportion to the largest message that the call has handled.

    One small Observe request holds a copy of the leader's value for as long as it is open, and a connection can have
    thousands of them.
    """

    def __init__(self, budget: MemoryBudget, peer: str) -> None:
        self._budget = budget
        self._peer = peer
        self._reserved_bytes = 0

    def cover(self, message_bytes: int) -> bool:
        """Grow the reservation to cover a message. Return False if the budget has no room for it."""
        missing_bytes = COPIES_PER_MESSAGE * (message_bytes - MAX_UNCHARGED_BYTES) - self._reserved_bytes
        if missing_bytes > 0:
            if not self._budget.reserve(self._peer, missing_bytes):
                return False
            self._reserved_bytes += missing_bytes
        return True

    def release(self) -> None:
        if self._reserved_bytes:
            self._budget.release(self._peer, self._reserved_bytes)
            self._reserved_bytes = 0


class LocalClient:
    """Calls this node's etcd gRPC handlers in process, on behalf of a remote client and with its credentials."""

    def __init__(self, methods: Mapping[str, Method], call: Call, memory: MemoryReservation | None = None) -> None:
        """Create a client. A call that can wait indefinitely must pass `memory`, which is charged for its responses."""
        self._methods = methods
        self._memory = memory
        self._caller = _LocalCall(call)  # copy the credentials now, because they are lost when the call ends

    async def call(self, path: str, request: Message, response_type: type[M]) -> M:
        """Call a unary method and return its response. Raises `RpcError` if it fails."""
        call = _UnaryCall(self._caller)
        self._start_unary(path, request, call)
        outcome = await call.outcome
        if isinstance(outcome, str):
            raise RpcError(Code.UNKNOWN, outcome)
        if self._memory is not None and not self._memory.cover(len(outcome)):
            raise RpcError.from_etcd_error(EtcdError.TOO_MANY_REQUESTS)
        return response_type.FromString(outcome)

    def call_nowait(self, path: str, request: Message) -> None:
        """Call a unary method and ignore its outcome."""
        self._start_unary(path, request, _FireAndForgetCall(self._caller))

    def _start_unary(self, path: str, request: Message, call: _LocalCall) -> None:
        method = self._methods[path]
        assert isinstance(method, UnaryMethod)
        method.handle(call, request.SerializeToString())

    def watch(self, *requests: pb.WatchCreateRequest) -> LocalWatch:
        """Start a watch of one or more key ranges, which the caller must close."""
        method = self._methods[WATCH_PATH]
        assert isinstance(method, StreamingMethod) and self._memory is not None
        return LocalWatch(method, _StreamingCall(self._caller, self._memory), *requests)


class LocalWatch:
    """An in-process watch through which the server waits for changes to keys. It must be closed after use."""

    def __init__(self, method: StreamingMethod, call: _StreamingCall, *creates: pb.WatchCreateRequest) -> None:
        self._call = call
        self._handler = method.open(call)
        for create in creates:
            self._handler.on_message(pb.WatchRequest(create_request=create).SerializeToString())

    async def next_response(self) -> pb.WatchResponse | None:
        """Return the next response that has events, or None if they were compacted. Raises `RpcError` on failure."""
        while True:
            response = pb.WatchResponse.FromString(await self._call.next_message())
            if self._call.must_notify_writable and not self._call.unsent_bytes():
                self._call.must_notify_writable = False
                self._handler.on_writable()
            if response.compact_revision:
                return None
            if response.canceled:
                raise RpcError(Code.UNKNOWN, response.cancel_reason)
            if response.events:
                return response

    def close(self) -> None:
        self._call.close()
        self._handler.on_close()


class _LocalCall:
    """Base class for in-process gRPC calls with a remote client's credentials, whose response methods do nothing."""

    def __init__(self, caller: Call) -> None:
        self.metadata: Mapping[str, str] = caller.metadata
        self.peer: str = caller.peer
        self.principal: Principal = caller.principal
        self.is_done: bool = False

    def reply(self, message: bytes) -> None:
        self.is_done = True

    def reply_chunked(self, message: ChunkedMessage) -> None:
        self.reply(message.read_all())

    def fail(self, code: Code, message: str) -> None:
        self.is_done = True

    def send(self, message: bytes) -> None:
        raise AssertionError("a unary method must respond with reply, not send")

    def send_chunked(self, message: ChunkedMessage) -> None:
        if message.size_bytes > MAX_RESPONSE_BYTES:
            self.fail(Code.UNKNOWN, "etcdserver: too many keys of this lock or election changed at once; try again")
        else:
            self.send(message.read_all())

    def finish(self) -> None:
        self.is_done = True

    def unsent_bytes(self) -> int:
        return 0

    def defer_if_backlogged(self, resume: Callable[[Call], None]) -> bool:
        return False


class _FireAndForgetCall(_LocalCall):
    """An in-process unary call whose outcome is ignored."""


class _UnaryCall(_LocalCall):
    """An in-process unary call that delivers its outcome through a future, and ends if that is cancelled."""

    def __init__(self, caller: Call) -> None:
        super().__init__(caller)
        self.outcome: asyncio.Future[bytes | str] = asyncio.get_running_loop().create_future()
        """The response or the error message. An exception would create a reference cycle through its traceback."""
        self.outcome.add_done_callback(self._mark_done)

    def _mark_done(self, _: object) -> None:
        self.is_done = True

    def reply(self, message: bytes) -> None:
        if not self.outcome.done():
            self.outcome.set_result(message)

    def fail(self, code: Code, message: str) -> None:
        if not self.outcome.done():
            self.outcome.set_result(message)


class _StreamingCall(_LocalCall):
    """An in-process streaming call that buffers its responses until they are read."""

    def __init__(self, caller: Call, memory: MemoryReservation) -> None:
        super().__init__(caller)
        self._memory = memory
        self._messages: deque[bytes] = deque()
        self._unsent_bytes = 0
        self.must_notify_writable = False
        """The handler saw the buffer above the low-water mark, and is waiting for `on_writable`."""
        self._error: str | None = None
        self._wakeup: asyncio.Future[None] | None = None

    async def next_message(self) -> bytes:
        """Return the next message. Raises `RpcError` once the buffer is empty and the handler has failed the call."""
        while not self._messages:
            if self._error is not None:
                raise RpcError(Code.UNKNOWN, self._error)
            self._wakeup = asyncio.get_running_loop().create_future()
            await self._wakeup
        message = self._messages.popleft()
        self._unsent_bytes -= len(message)
        return message

    def send(self, message: bytes) -> None:
        if self.is_done:
            return
        if self._memory.cover(self._unsent_bytes + len(message)):
            self._messages.append(message)
            self._unsent_bytes += len(message)
            self._wake()
        else:
            self.fail(*EtcdError.TOO_MANY_REQUESTS.value)

    def fail(self, code: Code, message: str) -> None:
        self.is_done = True
        self._error = message
        self._wake()

    def close(self) -> None:
        """End the call and drop its unread messages, because the interceptors keep ended calls for a while."""
        self.is_done = True
        self._messages.clear()

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def unsent_bytes(self) -> int:
        self.must_notify_writable = self.must_notify_writable or self._unsent_bytes > LOW_WATER_BYTES
        return self._unsent_bytes
