"""A gRPC echo service with unary and streaming methods, and a server that runs it in a thread."""

from __future__ import annotations

import asyncio
import json
import queue
import ssl
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import uvloop

from quorate.net.grpc.api import Call, Method, ServerOptions, StreamingMethod, UnaryMethod
from quorate.net.grpc.framing import PREFIX_BYTES
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.grpc.status import Code
from tests.support.deadlines import scaled

T = TypeVar("T")
HOST = "127.0.0.1"
TIMEOUT_S = scaled(30.0)
"""Timeout for every wait. A test that reaches it has failed."""


class EchoService:
    """Implements the methods of `test.Echo`. Handlers record callbacks in `events`, so that tests can wait for them."""

    def __init__(self) -> None:
        self.events: queue.Queue[tuple[str, bytes]] = queue.Queue()
        self.held_calls: list[Call] = []
        """Calls to `Keep`, which stay open until the test replies."""
        self.streamed_bytes = 0
        """The size of the messages that `Flood` and `Heedless` have sent, including their prefixes."""

    def methods(self) -> dict[str, Method]:
        unary = {"Echo": self.echo, "Later": self.later, "Metadata": self.metadata, "Fail": self.fail}
        unary |= {"Large": self.large, "Principal": self.principal}
        streaming: dict[str, Callable[[Call, EchoService], _Stream]] = {
            "Join": _Join,
            "Repeat": _Repeat,
            "Bidi": _Bidi,
            "Flood": _Flood,
            "Heedless": _Heedless,
        }
        methods: dict[str, Method] = {f"/test.Echo/{name}": UnaryMethod(handle) for name, handle in unary.items()}
        methods["/test.Echo/Keep"] = UnaryMethod(self.keep)
        for name, factory in streaming.items():
            methods[f"/test.Echo/{name}"] = StreamingMethod(lambda call, factory=factory: factory(call, self))  # type: ignore[misc]
        return methods

    def echo(self, call: Call, message: bytes) -> None:
        call.reply(message)

    def later(self, call: Call, message: bytes) -> None:
        asyncio.get_running_loop().call_later(0.01, call.reply, message)

    def metadata(self, call: Call, message: bytes) -> None:
        call.reply(json.dumps(dict(call.metadata)).encode())

    def fail(self, call: Call, message: bytes) -> None:
        code, _, text = message.decode("utf-8", "replace").partition(" ")
        call.fail(Code(int(code)) if code.isdecimal() and 0 < int(code) <= 16 else Code.INVALID_ARGUMENT, text)

    def principal(self, call: Call, message: bytes) -> None:
        call.reply(call.principal.name.encode())

    def large(self, call: Call, message: bytes) -> None:
        """Reply with 1 MB in the next event loop iteration, or later if the client has a backlog of responses."""
        asyncio.get_running_loop().call_soon(self._reply_large, call)

    def _reply_large(self, call: Call) -> None:
        if not call.defer_if_backlogged(self._reply_large):
            call.reply(bytes(1_000_000))

    def keep(self, call: Call, message: bytes) -> None:
        self.held_calls.append(call)
        self.events.put(("kept", message))
        self._poll_until_done(call)

    def _poll_until_done(self, call: Call) -> None:
        """Poll for the end of the call, because unary methods get no callback for it."""
        if call.is_done:
            self.events.put(("over", b""))
        else:
            asyncio.get_running_loop().call_later(0.01, self._poll_until_done, call)

    def wait_for(self, event_name: str) -> bytes:
        """Discard events up to the named one and return its message. Raise `queue.Empty` on timeout."""
        while True:
            name, message = self.events.get(timeout=TIMEOUT_S)
            if name == event_name:
                return message


class _Stream:
    """Base stream handler that finishes the call when the client half-closes it."""

    def __init__(self, call: Call, service: EchoService) -> None:
        self.call = call
        self.service = service
        self.close_count = 0
        service.events.put(("opened", b""))

    def on_message(self, message: bytes) -> None:
        assert not self.close_count, "a closed call must not receive callbacks"
        self.handle_message(message)

    def handle_message(self, message: bytes) -> None:
        raise AssertionError("subclasses must override this method")

    def send_zeros(self, size_bytes: int) -> None:
        self.service.streamed_bytes += PREFIX_BYTES + size_bytes
        self.call.send(bytes(size_bytes))

    def on_half_close(self) -> None:
        assert not self.close_count, "a closed call must not receive callbacks"
        self.end()

    def end(self) -> None:
        self.call.finish()

    def on_writable(self) -> None:
        self.service.events.put(("writable", b""))

    def on_close(self) -> None:
        self.close_count += 1
        assert self.close_count == 1
        assert self.call.is_done
        self.service.events.put(("closed", type(self).__name__.encode()))


class _Join(_Stream):
    """Replies once with the concatenation of all request messages."""

    def __init__(self, call: Call, service: EchoService) -> None:
        super().__init__(call, service)
        self.messages: list[bytes] = []

    def handle_message(self, message: bytes) -> None:
        self.messages.append(message)

    def end(self) -> None:
        self.call.reply(b"".join(self.messages))


class _Repeat(_Stream):
    """Responds to `b"3 x"` with three messages `b"x"`."""

    def handle_message(self, message: bytes) -> None:
        count, _, payload = message.partition(b" ")
        if count.isdigit():
            for _ in range(int(count)):
                self.call.send(payload)
        else:
            self.call.fail(Code.INVALID_ARGUMENT, "expected a repeat count")


class _Bidi(_Stream):
    """Echoes each message, and aborts the call on `b"fail"`."""

    def handle_message(self, message: bytes) -> None:
        if message == b"fail":
            self.call.fail(Code.ABORTED, "as you say")
        else:
            self.call.send(message)


class _Flood(_Stream):
    """Sends the requested number of 10,000-byte messages and respects backpressure."""

    def __init__(self, call: Call, service: EchoService) -> None:
        super().__init__(call, service)
        self.remaining = 0
        self.max_unsent_bytes = 0

    def handle_message(self, message: bytes) -> None:
        if message.isdigit():
            self.remaining = int(message)
            self._send_more()
        else:
            self.call.fail(Code.INVALID_ARGUMENT, "expected a message count")

    def end(self) -> None:
        """Ignore the half-close. The call finishes when all messages have been sent."""

    def on_writable(self) -> None:
        super().on_writable()
        self._send_more()

    def _send_more(self) -> None:
        while self.remaining and not self.call.is_done:
            if self.call.unsent_bytes() > ServerOptions().low_water_bytes:
                self.service.events.put(("full", str(self.call.unsent_bytes()).encode()))
                return
            self.remaining -= 1
            self.send_zeros(10_000)
        if not self.call.is_done:
            self.call.finish()


class _Heedless(_Stream):
    """Responds to each message with 100,000 bytes and ignores backpressure."""

    def handle_message(self, message: bytes) -> None:
        self.send_zeros(100_000)


class ServerThread:
    """Runs the echo server on an event loop in a separate thread, for tests with blocking clients."""

    def __init__(
        self,
        options: ServerOptions | None = None,
        tls: ssl.SSLContext | None = None,
        *,
        service: EchoService | None = None,
        on_uvloop: bool = False,
    ) -> None:
        self.service = service or EchoService()
        self.port = 0
        self.loop: asyncio.AbstractEventLoop = uvloop.new_event_loop() if on_uvloop else asyncio.new_event_loop()
        self.errors: list[str] = []
        """Errors reported to the event loop's exception handler."""
        self._options = options or ServerOptions()
        self._tls = tls
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> ServerThread:
        self.loop.set_exception_handler(lambda _, context: self.errors.append(str(context)))
        self._thread.start()
        self.run_coroutine(self._start())
        return self

    def __exit__(self, *_: object) -> None:
        self.run_coroutine(self.server.stop())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(TIMEOUT_S)
        self.loop.close()
        assert not self.errors

    async def _start(self) -> None:
        self.server = GrpcServer(self.service.methods(), self._options)
        await self.server.start(HOST, 0, self._tls)
        self.port = self.server.listener.port

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()

    def run_coroutine(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the server's event loop and return its result."""
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(TIMEOUT_S)

    def call(self, function: Callable[[], T]) -> T:
        """Call `function` on the server's event loop and return its result."""

        async def work() -> T:
            return function()

        return self.run_coroutine(work())

    @property
    def target(self) -> str:
        return f"{HOST}:{self.port}"
