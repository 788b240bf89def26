"""HTTP/2 test helpers: frame builders, a connected client and server, and a manual peer that can break the protocol."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeVar

from quorate.net.http2 import frames
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import ConnectionFailed, DataReceived, Event, RequestReceived
from quorate.net.http2.flow_control import ResponseTemplate
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits

REQUEST_PAIRS = (
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/etcdserverpb.KV/Range"),
    (":authority", "localhost"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
)
REQUEST = encode_headers(REQUEST_PAIRS)
RESPONSE = encode_headers([(":status", "200"), ("content-type", "application/grpc")])
TRAILERS = encode_headers([("grpc-status", "0")])
RESPONSE_TEMPLATE = ResponseTemplate(RESPONSE, TRAILERS)

E = TypeVar("E")


@dataclass(frozen=True)
class Frame:
    """A raw HTTP/2 frame."""

    kind: int
    flags: int
    stream_id: int
    payload: bytes = b""

    def __bytes__(self) -> bytes:
        return frames.FRAME_HEADER.pack(len(self.payload) << 8 | self.kind, self.flags, self.stream_id) + self.payload


def parse(output: bytes) -> list[Frame]:
    """Parse one endpoint's output into frames, skipping the client preface if present."""
    output = output.removeprefix(frames.PREFACE)
    parsed, offset = [], 0
    while offset < len(output):
        head, flags, stream_id = frames.FRAME_HEADER.unpack_from(output, offset)
        offset += 9 + (head >> 8)
        assert offset <= len(output), "the output ends in the middle of a frame"
        parsed.append(Frame(head & 0xFF, flags, stream_id, output[offset - (head >> 8) : offset]))
    return parsed


def headers(stream_id: int, block: bytes = REQUEST, flags: int = frames.END_HEADERS) -> Frame:
    return Frame(frames.HEADERS, flags, stream_id, block)


def data(stream_id: int, payload: bytes = b"", flags: int = 0) -> Frame:
    return Frame(frames.DATA, flags, stream_id, payload)


def request(stream_id: int, body: bytes = b"body") -> list[Frame]:
    return [headers(stream_id), data(stream_id, body, frames.END_STREAM)]


def rst(stream_id: int, code: int = ErrorCode.CANCEL) -> Frame:
    return Frame(frames.RST_STREAM, 0, stream_id, code.to_bytes(4, "big"))


def window(stream_id: int, increment: int) -> Frame:
    return Frame(frames.WINDOW_UPDATE, 0, stream_id, increment.to_bytes(4, "big"))


def settings(*values: tuple[int, int]) -> Frame:
    return Frame(frames.SETTINGS, 0, 0, b"".join(frames.SETTING.pack(*value) for value in values))


def ping(payload: bytes = b"12345678", flags: int = 0) -> Frame:
    return Frame(frames.PING, flags, 0, payload)


class ManualPeer:
    """Sends hand-built frames to an `Http2Connection` that has completed its handshake."""

    def __init__(
        self, role: Role = Role.SERVER, limits: Http2Limits | None = None, peer_settings: Iterable[tuple[int, int]] = ()
    ) -> None:
        self.connection = Http2Connection(role, limits or Http2Limits())
        self.now_s = 0.0
        self.initial_frames = parse(self.connection.take_output())
        preface = frames.PREFACE if role is Role.SERVER else b""
        self.connection.receive(preface + bytes(settings(*peer_settings)), self.now_s)
        self.connection.take_output()

    def send(self, *sent: Frame) -> list[Event]:
        return self.connection.receive(b"".join(map(bytes, sent)), self.now_s)

    def take_frames(self) -> list[Frame]:
        return parse(self.connection.take_output())

    def resets(self) -> list[tuple[int, int]]:
        """Consume the output and return the stream ID and error code of each RST_STREAM frame."""
        return [
            (frame.stream_id, int.from_bytes(frame.payload, "big"))
            for frame in self.take_frames()
            if frame.kind == frames.RST_STREAM
        ]


def failure(events: list[Event]) -> ConnectionFailed | None:
    return next((event for event in events if isinstance(event, ConnectionFailed)), None)


def of_type(kind: type[E], events: Iterable[object]) -> list[E]:
    return [event for event in events if isinstance(event, kind)]


class Pair:
    """A connected client and server.

    `run` exchanges bytes until both are idle, and by default acknowledges all data.
    """

    def __init__(
        self, client: Http2Limits | None = None, server: Http2Limits | None = None, chunk_bytes: int = 1 << 30
    ) -> None:
        self.client = Http2Connection(Role.CLIENT, client or Http2Limits())
        self.server = Http2Connection(Role.SERVER, server or Http2Limits())
        self.client_events: list[Event] = []
        self.server_events: list[Event] = []
        self.auto_acknowledge = True
        self.chunk_bytes = chunk_bytes
        self.now_s = 0.0

    def run(self) -> None:
        while self._deliver(self.client, self.server, self.server_events) + self._deliver(
            self.server, self.client, self.client_events
        ):
            pass

    def _deliver(self, source: Http2Connection, target: Http2Connection, events: list[Event]) -> int:
        output = source.take_output()
        for start in range(0, len(output), self.chunk_bytes):
            for event in target.receive(output[start : start + self.chunk_bytes], self.now_s):
                events.append(event)
                if self.auto_acknowledge and isinstance(event, DataReceived | RequestReceived):
                    target.acknowledge_data(event.stream_id, len(event.data))
        return len(output)


def body_of(stream_id: int, events: Iterable[Event]) -> bytes:
    parts = [event.data for event in events if isinstance(event, DataReceived | RequestReceived)
             if event.stream_id == stream_id]  # fmt: skip
    return b"".join(parts)
