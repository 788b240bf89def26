"""Tests for the handling of protocol violations, by section of RFC 9113."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from quorate.net.http2 import frames
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import ConnectionFailed, RequestReceived, StreamReset
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from tests.support.net.http2_endpoints import (
    REQUEST,
    RESPONSE,
    TRAILERS,
    Frame,
    ManualPeer,
    data,
    failure,
    headers,
    of_type,
    parse,
    ping,
    request,
    rst,
    settings,
    window,
)

END = frames.END_STREAM
END_HEADERS_AND_STREAM = frames.END_HEADERS | END
SIZED_REQUEST = REQUEST + encode_headers([("content-length", "4")])
"""A request with a `content-length` of 4."""


@dataclass(frozen=True)
class Violation:
    """Frames that violate a section of the RFC, and the expected error."""

    section: str
    description: str
    sent: tuple[Frame, ...]
    code: ErrorCode
    stream_id: int = 0
    """The stream that must be reset, or 0 for a connection error."""


def literal(name: bytes, value: bytes) -> bytes:
    """Encode a literal field without the validation that `encode_headers` performs."""
    return b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value


CLIENT_VIOLATIONS = [
    Violation("4.2", "oversized frame", (data(1, bytes(16_385)),), ErrorCode.FRAME_SIZE_ERROR),
    Violation("4.2", "RST_STREAM too short", (headers(1), Frame(3, 0, 1, bytes(3))), ErrorCode.FRAME_SIZE_ERROR),
    Violation("4.3", "invalid HPACK", (headers(1, b"\xff\xff\xff"),), ErrorCode.COMPRESSION_ERROR),
    Violation("4.3", "table index out of range", (headers(1, b"\xfe"),), ErrorCode.COMPRESSION_ERROR),
    Violation("4.3", "truncated string", (headers(1, b"\x00\x7f"),), ErrorCode.COMPRESSION_ERROR),
    Violation(
        "4.3", "invalid block on a closed stream", (*request(1), headers(1, b"\xfe")), ErrorCode.COMPRESSION_ERROR
    ),
    Violation(
        "4.3", "a table larger than allowed", (headers(1, b"\x3f\xe2\x1f" + REQUEST),), ErrorCode.COMPRESSION_ERROR
    ),
    Violation("4.3", "three table size updates", (headers(1, b"\x20\x20\x20" + REQUEST),), ErrorCode.COMPRESSION_ERROR),
    Violation("4.3", "table size update after a field", (headers(1, REQUEST + b"\x20"),), ErrorCode.COMPRESSION_ERROR),
    Violation("4.3", "DATA within a block", (headers(1, REQUEST, 0), data(1)), ErrorCode.PROTOCOL_ERROR),
    Violation(
        "4.3", "an unknown frame within a block", (headers(1, REQUEST, 0), Frame(99, 0, 1)), ErrorCode.PROTOCOL_ERROR
    ),
    Violation("5.1", "DATA on an idle stream", (data(1, b"x"),), ErrorCode.PROTOCOL_ERROR),
    Violation("5.1", "RST_STREAM on an idle stream", (rst(1),), ErrorCode.PROTOCOL_ERROR),
    Violation("5.1", "WINDOW_UPDATE on an idle stream", (window(1, 1),), ErrorCode.PROTOCOL_ERROR),
    Violation("5.1", "DATA on a half-closed stream", (*request(1), data(1, b"x")), ErrorCode.STREAM_CLOSED, 1),
    Violation("5.1", "trailers on a half-closed stream", (*request(1), headers(1)), ErrorCode.STREAM_CLOSED, 1),
    Violation("5.1", "DATA after RST_STREAM", (headers(1), rst(1), data(1, b"x")), ErrorCode.STREAM_CLOSED, 1),
    Violation("5.1", "HEADERS after RST_STREAM", (headers(1), rst(1), headers(1)), ErrorCode.STREAM_CLOSED),
    Violation("5.1.1", "even stream ID", (headers(2),), ErrorCode.PROTOCOL_ERROR),
    Violation("5.1.1", "skipped stream ID", (headers(5), headers(3)), ErrorCode.PROTOCOL_ERROR),
    Violation(
        "5.1.1",
        "skipped stream ID between two streams",
        (*request(1), headers(9), headers(7)),
        ErrorCode.PROTOCOL_ERROR,
    ),
    Violation(
        "5.1.1",
        "reused stream ID",
        (headers(3), rst(3), headers(7), headers(3)),
        ErrorCode.STREAM_CLOSED,
    ),
    Violation("5.1.1", "DATA on a skipped stream", (headers(5), rst(5), data(3, b"x")), ErrorCode.STREAM_CLOSED, 3),
    Violation("5.1.1", "headers on stream 0", (headers(0),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.1", "DATA on stream 0", (data(0, b"x"),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.1", "padding longer than the frame", (headers(1), data(1, b"\5abc", 8)), ErrorCode.PROTOCOL_ERROR),
    Violation("6.1", "padded without a length", (headers(1), data(1, b"", 8)), ErrorCode.PROTOCOL_ERROR),
    Violation("6.2", "padding longer than the block", (headers(1, b"\x09abc", 12),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.2", "truncated priority fields", (headers(1, bytes(4), 36),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.3", "PRIORITY on stream 0", (Frame(2, 0, 0, bytes(5)),), ErrorCode.PROTOCOL_ERROR),
    Violation(
        "6.3", "PRIORITY of a wrong length", (headers(1), Frame(2, 0, 1, bytes(4))), ErrorCode.FRAME_SIZE_ERROR, 1
    ),
    Violation("6.4", "RST_STREAM on stream 0", (rst(0),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.5", "an acknowledgement with content", (Frame(4, 1, 0, bytes(6)),), ErrorCode.FRAME_SIZE_ERROR),
    Violation("6.5", "SETTINGS on a stream", (Frame(4, 0, 1),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.5", "truncated SETTINGS", (Frame(4, 0, 0, bytes(5)),), ErrorCode.FRAME_SIZE_ERROR),
    Violation("6.5.2", "ENABLE_PUSH of 2", (settings((2, 2)),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.5.2", "a window of 2^31", (settings((4, 1 << 31)),), ErrorCode.FLOW_CONTROL_ERROR),
    Violation("6.5.2", "MAX_FRAME_SIZE too small", (settings((5, 16_383)),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.5.2", "MAX_FRAME_SIZE too large", (settings((5, 1 << 24)),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.5.2", "invalid value before a valid one", (settings((5, 1), (5, 16_384)),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.6", "PUSH_PROMISE", (headers(1), Frame(5, 4, 1, bytes(4) + REQUEST)), ErrorCode.PROTOCOL_ERROR),
    Violation("6.7", "PING on a stream", (Frame(6, 0, 1, bytes(8)),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.7", "PING of seven bytes", (ping(bytes(7)),), ErrorCode.FRAME_SIZE_ERROR),
    Violation("6.8", "GOAWAY on a stream", (Frame(7, 0, 1, bytes(8)),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.8", "truncated GOAWAY", (Frame(7, 0, 0, bytes(7)),), ErrorCode.FRAME_SIZE_ERROR),
    Violation("6.9", "WINDOW_UPDATE of a wrong length", (Frame(8, 0, 0, bytes(3)),), ErrorCode.FRAME_SIZE_ERROR),
    Violation("6.9", "connection window increment of 0", (window(0, 0),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.9", "stream window increment of 0", (headers(1), window(1, 0)), ErrorCode.PROTOCOL_ERROR, 1),
    Violation("6.9.1", "connection window overflow", (window(0, 2**31 - 1),), ErrorCode.FLOW_CONTROL_ERROR),
    Violation("6.9.1", "stream window overflow", (headers(1), window(1, 2**31 - 1)), ErrorCode.FLOW_CONTROL_ERROR, 1),
    Violation(
        "6.9.2",
        "window overflow through SETTINGS",
        (headers(1), window(1, 2**31 - 1 - 65_535), settings((4, 65_536))),
        ErrorCode.FLOW_CONTROL_ERROR,
    ),
    Violation(
        "6.10", "CONTINUATION without an open block", (headers(1), Frame(9, 4, 1, REQUEST)), ErrorCode.PROTOCOL_ERROR
    ),
    Violation(
        "6.10", "CONTINUATION on another stream", (headers(1, REQUEST, 0), Frame(9, 4, 3)), ErrorCode.PROTOCOL_ERROR
    ),
    Violation("8.1", "trailers without END_STREAM", (headers(1), headers(1, TRAILERS)), ErrorCode.PROTOCOL_ERROR, 1),
    Violation(
        "8.1",
        "pseudo-headers in trailers",
        (headers(1), headers(1, RESPONSE, END_HEADERS_AND_STREAM)),
        ErrorCode.PROTOCOL_ERROR,
        1,
    ),
    Violation(
        "8.1.1",
        "content-length without content",
        (headers(1, SIZED_REQUEST, END_HEADERS_AND_STREAM),),
        ErrorCode.PROTOCOL_ERROR,
        1,
    ),
    Violation(
        "8.1.1",
        "less than content-length",
        (headers(1, SIZED_REQUEST), data(1, b"abc", END)),
        ErrorCode.PROTOCOL_ERROR,
        1,
    ),
    Violation(
        "8.1.1", "more than content-length", (headers(1, SIZED_REQUEST), data(1, b"abcde")), ErrorCode.PROTOCOL_ERROR, 1
    ),
    Violation(
        "8.1.1",
        "trailers before content-length",
        (headers(1, SIZED_REQUEST), data(1, b"abc"), headers(1, TRAILERS, END_HEADERS_AND_STREAM)),
        ErrorCode.PROTOCOL_ERROR,
        1,
    ),
]

SERVER_VIOLATIONS = [
    Violation("5.1", "headers on an idle stream", (headers(3, RESPONSE),), ErrorCode.PROTOCOL_ERROR),
    Violation("5.1.1", "even stream ID", (headers(2, RESPONSE),), ErrorCode.PROTOCOL_ERROR),
    Violation("6.5.2", "ENABLE_PUSH from a server", (settings((2, 1)),), ErrorCode.PROTOCOL_ERROR),
    Violation("8.1", "data before headers", (data(1, b"x"),), ErrorCode.PROTOCOL_ERROR, 1),
    Violation(
        "8.1",
        "1xx with END_STREAM",
        (headers(1, encode_headers([(":status", "100")]), 5),),
        ErrorCode.PROTOCOL_ERROR,
        1,
    ),
    Violation("8.4", "PUSH_PROMISE while disabled", (Frame(5, 4, 1, bytes(4) + REQUEST),), ErrorCode.PROTOCOL_ERROR),
    Violation("8.3.2", "no status", (headers(1, TRAILERS),), ErrorCode.PROTOCOL_ERROR, 1),
    Violation(
        "8.3.2", "non-numeric status", (headers(1, encode_headers([(":status", "abc")])),), ErrorCode.PROTOCOL_ERROR, 1
    ),
    Violation("8.3.2", "a request as response", (headers(1),), ErrorCode.PROTOCOL_ERROR, 1),
    Violation(
        "8.6", "switching protocols", (headers(1, encode_headers([(":status", "101")])),), ErrorCode.PROTOCOL_ERROR, 1
    ),
]

MALFORMED_REQUESTS = {
    "8.2.1 upper case": REQUEST + literal(b"Name", b"x"),
    "8.2.1 a space in a name": REQUEST + literal(b"na me", b"x"),
    "8.2.1 no name": REQUEST + literal(b"", b"x"),
    "8.2.1 a colon within a name": REQUEST + literal(b"na:me", b"x"),
    "8.2.1 a non-ASCII name": REQUEST + literal(b"n\xc3\xa4me", b"x"),
    "8.2.1 a line feed in a value": REQUEST + literal(b"name", b"x\ny"),
    "8.2.1 a NUL in a value": REQUEST + literal(b"name", b"x\0y"),
    "8.2.1 a space before a value": REQUEST + literal(b"name", b" x"),
    "8.2.1 a tab after a value": REQUEST + literal(b"name", b"x\t"),
    "8.2.2 connection": REQUEST + literal(b"connection", b"close"),
    "8.2.2 transfer-encoding": REQUEST + literal(b"transfer-encoding", b"chunked"),
    "8.2.2 upgrade": REQUEST + literal(b"upgrade", b"h2c"),
    "8.2.2 te other than trailers": REQUEST + literal(b"te", b"gzip"),
    "8.3 an unknown pseudo-header": literal(b":protocol", b"x") + REQUEST,
    "8.3 a pseudo-header after a regular field": encode_headers(
        [(":method", "GET"), (":scheme", "http"), ("n", "v"), (":path", "/a")]
    ),
    "8.3 a response's pseudo-header": RESPONSE + REQUEST,
    "8.3.1 no method": encode_headers([(":scheme", "http"), (":path", "/a")]),
    "8.3.1 no scheme": encode_headers([(":method", "POST"), (":path", "/a")]),
    "8.3.1 no path": encode_headers([(":method", "POST"), (":scheme", "http")]),
    "8.3.1 an empty path": encode_headers([(":method", "POST"), (":scheme", "http"), (":path", "")]),
    "8.3.1 two paths": encode_headers([(":path", "/b")]) + REQUEST,
    "8.5 CONNECT": encode_headers([(":method", "CONNECT"), (":authority", "x")]),
    "8.1.1 two content-lengths": REQUEST + literal(b"content-length", b"1") + literal(b"content-length", b"2"),
    "8.1.1 a non-numeric content-length": REQUEST + literal(b"content-length", b"x"),
    "8.1.1 a negative content-length": REQUEST + literal(b"content-length", b"-1"),
    "no headers at all": b"",
}


def check(violation: Violation, peer: ManualPeer) -> None:
    events = peer.send(*violation.sent)
    if violation.stream_id:
        assert failure(events) is None
        assert peer.resets() == [(violation.stream_id, violation.code)]
        assert failure(peer.send(ping())) is None and peer.take_frames() == [ping(flags=frames.ACK)]
        assert peer.connection.open_stream_count == 0
    else:
        failed = events[-1]
        assert isinstance(failed, ConnectionFailed) and failed.code == violation.code, failed
        goaway = peer.take_frames()[-1]
        assert (goaway.kind, goaway.payload[4:8]) == (frames.GOAWAY, violation.code.to_bytes(4, "big"))
        assert goaway.payload[8:].decode() == failed.reason
        assert peer.send(ping()) == []
        assert peer.take_frames() == []


@pytest.mark.parametrize(
    "violation", CLIENT_VIOLATIONS, ids=lambda violation: f"{violation.section} {violation.description}"
)
def test_server_detects_client_violation(violation: Violation) -> None:
    check(violation, ManualPeer())


@pytest.mark.parametrize(
    "violation", SERVER_VIOLATIONS, ids=lambda violation: f"{violation.section} {violation.description}"
)
def test_client_detects_server_violation(violation: Violation) -> None:
    peer = ManualPeer(Role.CLIENT)
    assert peer.connection.open_stream(REQUEST, True) == 1
    peer.take_frames()
    check(violation, peer)


@pytest.mark.parametrize("block", MALFORMED_REQUESTS.values(), ids=MALFORMED_REQUESTS.keys())
def test_malformed_request_resets_only_its_stream(block: bytes) -> None:
    peer = ManualPeer()
    events = peer.send(headers(1, block), data(1, b"x", END), *request(3))
    assert [event.stream_id for event in of_type(RequestReceived, events)] == [3]
    assert len(events) == 1, "the application must get no event for the malformed request"
    assert peer.resets() == [(1, ErrorCode.PROTOCOL_ERROR)]


def test_stream_error_is_reported_once() -> None:
    peer = ManualPeer()
    peer.send(headers(1))
    assert peer.send(window(1, 0), window(1, 0)) == [StreamReset(1, ErrorCode.PROTOCOL_ERROR, False)]


@pytest.mark.parametrize(
    "harmless",
    [
        pytest.param((settings((99, 1), (2, 0)),), id="6.5.2 unknown settings"),
        pytest.param((Frame(99, 255, 7, b"?"),), id="4.1 unknown frames"),
        pytest.param((Frame(2, 0, 7, bytes(5)),), id="6.3 PRIORITY on an idle stream"),
        pytest.param(
            (*request(1), rst(1), rst(1), window(1, 5)), id="5.1 RST_STREAM and WINDOW_UPDATE on a closed stream"
        ),
        pytest.param(
            (headers(1, REQUEST + literal(b"te", b"trailers"), END_HEADERS_AND_STREAM),), id="8.2.2 te: trailers"
        ),
        pytest.param(
            (headers(1, SIZED_REQUEST), data(1, b"ab"), data(1, b"cd", END)), id="8.1.1 content in several frames"
        ),
        pytest.param(
            (headers(1, SIZED_REQUEST), data(1, b"abcd"), headers(1, TRAILERS, END_HEADERS_AND_STREAM)),
            id="8.1.1 content followed by trailers",
        ),
        pytest.param(
            (headers(1, SIZED_REQUEST), data(1, b"abcd"), data(1, b"", END)), id="8.1.1 content followed by empty DATA"
        ),
        pytest.param((headers(1), data(1, b"\0", 8)), id="6.1 only padding"),
        pytest.param((headers(101), headers(103)), id="5.1.1 skipped stream IDs"),
    ],
)
def test_valid_edge_cases_cause_no_error(harmless: tuple[Frame, ...]) -> None:
    peer = ManualPeer()
    events = peer.send(*harmless)
    assert failure(events) is None and peer.resets() == []
    assert peer.send(ping()) == [] and peer.take_frames() == [ping(flags=frames.ACK)]


@pytest.mark.parametrize(("skipped_id", "code"), [(803, ErrorCode.PROTOCOL_ERROR), (3, ErrorCode.STREAM_CLOSED)])
def test_only_recent_gaps_in_stream_ids_are_tracked(skipped_id: int, code: ErrorCode) -> None:
    peer = ManualPeer()
    for stream_id in range(1, 1_000, 4):
        peer.send(headers(stream_id))
    failed = failure(peer.send(headers(skipped_id)))
    assert failed is not None and failed.code == code


def test_the_reserved_bit_of_a_stream_id_is_ignored() -> None:
    peer = ManualPeer()
    events = peer.send(headers(1 | 1 << 31), data(1 | 1 << 31, b"x", END))
    assert {event.stream_id for event in of_type(RequestReceived, events)} == {1}
    assert peer.resets() == [] and failure(events) is None


@pytest.mark.parametrize(
    "garbage",
    [b"GET / HTTP/1.1\r\n\r\n", b"G", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\rX", b"\x16\x03\x01\x02\x00"],
)
def test_invalid_preface_is_a_protocol_error(garbage: bytes) -> None:
    connection = Http2Connection(Role.SERVER, Http2Limits())
    connection.take_output()
    assert failure(connection.receive(garbage, 0.0)) == ConnectionFailed(
        ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface"
    )
    assert [frame.kind for frame in parse(connection.take_output())] == [frames.GOAWAY]


@pytest.mark.parametrize("first", [ping(), settings((5, 1)), Frame(frames.SETTINGS, frames.ACK, 0), headers(1)])
def test_the_first_frame_is_settings(first: Frame) -> None:
    connection = Http2Connection(Role.SERVER, Http2Limits())
    assert failure(connection.receive(frames.PREFACE + bytes(first), 0.0)) is not None
    assert not connection.has_started


def test_window_overrun_resets_stream_or_fails_connection() -> None:
    limits = Http2Limits(stream_window_bytes=65_535, connection_window_bytes=131_070)
    peer = ManualPeer(limits=limits)
    peer.send(headers(1), headers(3), headers(5))
    full = [data(1, bytes(16_384))] * 3 + [data(1, bytes(16_383))]
    peer.send(*full)
    assert peer.send(data(1, b"x"))[-1] == StreamReset(1, ErrorCode.FLOW_CONTROL_ERROR, False)
    assert peer.resets() == [(1, ErrorCode.FLOW_CONTROL_ERROR)]
    assert failure(peer.send(*(data(3, frame.payload) for frame in full[:3]))) is None
    failed = failure(peer.send(*(data(5, frame.payload) for frame in full)))
    assert failed is not None and failed.code == ErrorCode.FLOW_CONTROL_ERROR


def test_a_request_whose_body_overruns_the_connections_window_ends_it() -> None:
    """The fast path for a complete request in one read also enforces the window."""
    peer = ManualPeer(limits=Http2Limits(stream_window_bytes=65_535, connection_window_bytes=65_535))
    for stream_id in (1, 3, 5, 7):
        events = peer.send(*request(stream_id, bytes(16_384)))
    assert failure(events) is not None
