"""A client's calls: streams, and the unary ones whose answer did not come in one piece."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from quorate.net.grpc.framing import IDENTITY, MAX_MESSAGE_BYTES, MessageDecoder, encode_message
from quorate.net.grpc.headers import code_of_http_status, decode_status_message, is_grpc, parse_status
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http2.codes import ErrorCode
from quorate.net.http2.headers import Headers

if TYPE_CHECKING:
    from quorate.net.grpc.client_connection import ClientConnection


class NotSentError(GrpcError):
    """The call certainly had no effect: it did not leave, or the server says that it has not looked at it."""


class ClientStream:
    """One call.  Made by `Channel.stream`."""

    def __init__(self, connection: ClientConnection, stream_id: int) -> None:
        self._connection = connection
        self._stream_id = stream_id
        self._decoder = MessageDecoder(MAX_MESSAGE_BYTES, IDENTITY)
        self._messages: deque[bytes] = deque()
        self._uncredited_bytes = 0
        """Received, and not given back to the server's window: the messages are waiting for `receive`."""
        self._half_closed = False
        self._status: GrpcError | None = None
        """How the call ended, also with OK."""
        self._waiter: asyncio.Future[None] | None = None

    def send(self, message: bytes) -> None:
        """Queue one message; no effect where the call is over."""
        self._send(encode_message(message), end_stream=False)

    def half_close(self) -> None:
        """Say that no more messages come."""
        if not self._half_closed:
            self._send(b"", end_stream=True)

    def send_last(self, message: bytes) -> None:
        """`send` and `half_close`."""
        self._send(encode_message(message), end_stream=True)

    def _send(self, data: bytes, *, end_stream: bool) -> None:
        assert not self._half_closed, "nothing can be sent after half_close"
        self._half_closed = end_stream
        if self._status is None:
            self._connection.http2.send_data(self._stream_id, data, end_stream)
            self._connection.schedule()

    def cancel(self) -> None:
        """End the call; no effect where it is over.  `receive` raises CANCELLED behind the messages that have come."""
        self.end(GrpcError(Code.CANCELLED, "cancelled by the client"))

    async def receive(self) -> bytes | None:
        """The next message; None where the call has ended with OK.  Raises GrpcError where it has not."""
        while not self._messages and self._status is None:
            assert self._waiter is None, "one receives at a time"
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        if self._messages:
            message = self._messages.popleft()
            self._give_credit()
            return message
        assert self._status is not None
        if self._status.code is Code.OK:
            return None
        raise self._status

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (message := await self.receive()) is not None:
            yield message

    # --- the connection's side ---------------------------------------------------------------

    def response(self, headers: Headers, end_stream: bool) -> None:
        if end_stream or headers.status != "200":
            self.trailers(headers)
        elif not is_grpc(dict(headers.fields).get("content-type", "")):
            self.end(GrpcError(Code.UNKNOWN, "the answer is not gRPC"))

    def data(self, data: bytes, end_stream: bool) -> None:
        self._uncredited_bytes += len(data)
        try:
            self._messages += self._decoder.feed(data)
        except GrpcError as error:
            self.end(error)
            return
        self._give_credit()
        if end_stream:
            self.end(GrpcError(Code.INTERNAL, "the answer ended without a status"))
        else:
            self._wake()

    def trailers(self, headers: Headers) -> None:
        self.end(status_of(headers))

    def end(self, status: GrpcError) -> None:
        """By the server, or for a reason of our own; no effect where it is over."""
        if self._status is not None:
            return
        if status.code is Code.OK and self._decoder.buffered_bytes:
            status = GrpcError(Code.INTERNAL, "the answer ended amid a message")
        self._status = status
        # No effect where both sides have ended theirs.
        self._connection.http2.reset(self._stream_id, ErrorCode.CANCEL)
        self._connection.forget(self._stream_id)
        self._give_credit()
        self._wake()

    def _give_credit(self) -> None:
        """The server may send more once all messages were taken; also where it is still amid the first."""
        if self._uncredited_bytes and (not self._messages or self._status is not None):
            self._connection.http2.consumed(self._stream_id, self._uncredited_bytes)
            self._uncredited_bytes = 0
            self._connection.schedule()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class UnaryAnswer(ClientStream):
    """The answer to a unary call, as it comes in pieces.  `future` gets its one message."""

    def __init__(self, connection: ClientConnection, stream_id: int, future: asyncio.Future[bytes]) -> None:
        super().__init__(connection, stream_id)
        self._half_closed = True
        self._future = future

    def _wake(self) -> None:
        if self._status is None:
            if len(self._messages) > 1:
                self.end(GrpcError(Code.OK, ""))
        elif not self._future.done():
            if self._status.code is not Code.OK:
                self._future.set_exception(self._status)
            elif len(self._messages) == 1:
                self._future.set_result(self._messages[0])
            else:
                words = "cardinality violation: a unary answer has one message"
                self._future.set_exception(GrpcError(Code.INTERNAL, words))


def status_of(headers: Headers) -> GrpcError:
    """How a call has ended, also with OK, by its trailers or by the only headers of its answer."""
    fields = dict(headers.fields)
    message = decode_status_message(fields.get("grpc-message", ""))
    status = fields.get("grpc-status")
    if status is not None:
        return GrpcError(parse_status(status), message)
    if headers.status:
        return GrpcError(code_of_http_status(headers.status), f"HTTP status {headers.status}")
    return GrpcError(Code.INTERNAL, "the answer ended without a status")
