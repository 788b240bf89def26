"""A fake call that records its responses, for testing frontend components without a server."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

from google.protobuf.message import Message

from quorate.common.security.principal import ANONYMOUS
from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.status import Code

M = TypeVar("M", bound=Message)


class RecordedCall:
    """A fake `quorate.net.grpc.api.Call` that lets the test decide when the client reads."""

    def __init__(self) -> None:
        self.path = ""
        self.metadata: Mapping[str, str] = {}
        self.peer = "test"
        self.principal = ANONYMOUS
        self.deadline_s: float | None = None
        self.sent: list[bytes] = []
        self.failure: tuple[Code, str] | None = None
        self.finished = False
        self.is_reading = True
        """If false, sent messages accumulate as unsent bytes."""
        self.unsent = 0
        self.peak_unsent = 0
        self.handler: StreamHandler | None = None
        """Notified when the client reads again or the call fails."""

    @property
    def is_done(self) -> bool:
        return self.finished or self.failure is not None

    def reply(self, message: bytes) -> None:
        self.send(message)
        self.finish()

    def reply_chunked(self, message: ChunkedMessage) -> None:
        self.reply(message.read_all())

    def fail(self, code: Code, message: str) -> None:
        if not self.is_done:
            self.failure = (code, message)
            if self.handler is not None:
                self.handler.on_close()

    def send(self, message: bytes) -> None:
        if not self.is_done:
            self.sent.append(message)
            if not self.is_reading:
                self.unsent += len(message)
                self.peak_unsent = max(self.peak_unsent, self.unsent)

    def send_chunked(self, message: ChunkedMessage) -> None:
        self.send(message.read_all())

    def finish(self) -> None:
        self.finished = True

    def unsent_bytes(self) -> int:
        return self.unsent

    def defer_if_backlogged(self, resume: Callable[[Call], None]) -> bool:
        return False

    def read_all(self) -> None:
        """Simulate the client reading everything sent so far. This does not change `is_reading`."""
        self.unsent = 0
        if self.handler is not None:
            self.handler.on_writable()

    def take(self, response_type: type[M]) -> list[M]:
        """Parse and return the messages sent since the previous call."""
        sent, self.sent = self.sent, []
        return [response_type.FromString(message) for message in sent]
