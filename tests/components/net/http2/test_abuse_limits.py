"""Tests that known HTTP/2 denial-of-service attacks trigger a limit and that normal traffic does not."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hpack import Encoder

from quorate.net.http2 import frames
from quorate.net.http2.connection import Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import DataReceived, RequestReceived, ResponseReceived, StreamReset
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from tests.support.net.http2_endpoints import (
    REQUEST,
    REQUEST_PAIRS,
    RESPONSE,
    RESPONSE_TEMPLATE,
    Frame,
    ManualPeer,
    Pair,
    data,
    failure,
    headers,
    of_type,
    ping,
    request,
    rst,
    settings,
    window,
)

CALM = ErrorCode.ENHANCE_YOUR_CALM
LIMITS = Http2Limits(reset_burst=50, reset_rate=10.0, control_burst=100, control_rate=20.0)


def flood(peer: ManualPeer, make_frames: Callable[[int], list[Frame]], rounds: int) -> int:
    """Send frames repeatedly. Return the round in which the connection failed, or `rounds + 1` if it survived."""
    for number in range(rounds):
        failed = failure(peer.send(*make_frames(number)))
        if failed is not None:
            assert failed.code == CALM
            assert peer.take_frames()[-1].kind == frames.GOAWAY
            return number + 1
    return rounds + 1


def test_rapid_reset_ends_the_connection() -> None:
    peer = ManualPeer(limits=LIMITS)
    assert flood(peer, lambda number: [headers(2 * number + 1), rst(2 * number + 1)], 1_000) == 51


def test_provoked_resets_count_toward_reset_limit() -> None:
    """As in the "MadeYouReset" attack: a window increment of 0, a malformed request, or data on a closed stream."""
    for make_frames in (
        lambda number: [headers(2 * number + 1), window(2 * number + 1, 0)],
        lambda number: [headers(2 * number + 1, b"\x83")],
        lambda number: [*request(2 * number + 1), data(2 * number + 1, b"x")],
    ):
        assert flood(ManualPeer(limits=LIMITS), make_frames, 1_000) == 51


def test_resets_within_rate_limit_are_allowed() -> None:
    peer = ManualPeer(limits=LIMITS)

    def cancel_ten_in_a_second(number: int) -> list[Frame]:
        peer.now_s += 1.0
        ids = [20 * number + 2 * index + 1 for index in range(10)]
        return [frame for stream_id in ids for frame in (headers(stream_id), rst(stream_id))]

    assert flood(peer, cancel_ten_in_a_second, 100) == 101


def test_resets_after_a_response_are_not_limited() -> None:
    """An example is a watch that the client no longer needs."""
    peer = ManualPeer(limits=LIMITS)
    for stream_id in range(1, 1_001, 2):
        assert failure(peer.send(headers(stream_id))) is None
        peer.connection.send_headers(stream_id, RESPONSE, False)
        peer.connection.send_data(stream_id, b"created", False)
        assert failure(peer.send(rst(stream_id))) is None


def test_a_client_may_cancel_all_of_its_streams_at_once() -> None:
    peer = ManualPeer()
    ids = range(1, 2 * Http2Limits().max_streams, 2)
    assert failure(peer.send(*map(headers, ids))) is None
    events = peer.send(*map(rst, ids))
    assert failure(events) is None and len(of_type(StreamReset, events)) == 1_000


FLOODS = {
    "PING": [ping()],
    "PING acknowledgements": [ping(flags=frames.ACK)],
    "SETTINGS": [settings()],
    "SETTINGS acknowledgements": [Frame(frames.SETTINGS, frames.ACK, 0)],
    "PRIORITY": [Frame(frames.PRIORITY, 0, 1, bytes(5))],
    "connection WINDOW_UPDATE": [window(0, 1)],
    "stream WINDOW_UPDATE": [window(1, 1)],
    "WINDOW_UPDATE on a closed stream": [window(3, 1)],
    "empty DATA": [data(1)],
    "DATA that is all padding": [data(1, b"\5" + bytes(5), frames.PADDED)],
    "RST_STREAM on a closed stream": [rst(3)],
    "GOAWAY": [Frame(frames.GOAWAY, 0, 0, bytes(8))],
    "unknown frames": [Frame(99, 0, 0)],
    "DATA on a locally reset stream": [data(5, b"x")],
    "HEADERS on a locally reset stream": [headers(5)],
}


@pytest.mark.parametrize("frames_sent", FLOODS.values(), ids=FLOODS.keys())
def test_flood_of_unproductive_frames_ends_the_connection(frames_sent: list[Frame]) -> None:
    peer = ManualPeer(limits=LIMITS)
    peer.send(headers(1), *request(3), headers(5))
    peer.connection.send_response(3, RESPONSE_TEMPLATE, b"")
    peer.connection.reset(5, ErrorCode.CANCEL)
    rounds = flood(peer, lambda _: frames_sent, 1_000)
    assert 98 <= rounds <= 104
    assert len(peer.connection.take_output()) == 0


def test_flood_in_one_read_produces_bounded_output() -> None:
    peer = ManualPeer(limits=LIMITS)
    assert failure(peer.send(*[ping()] * 5_000)) is not None
    assert len(peer.take_frames()) <= 101


def test_idle_time_does_not_raise_burst_limit() -> None:
    peer = ManualPeer(limits=LIMITS)
    peer.send(ping())
    peer.now_s += 1_000_000.0
    assert flood(peer, lambda _: [ping()], 1_000) == 101


@pytest.mark.parametrize("frames_sent", [FLOODS["PING"], FLOODS["SETTINGS"], FLOODS["connection WINDOW_UPDATE"]])
def test_control_frames_within_rate_limit_are_allowed(frames_sent: list[Frame]) -> None:
    peer = ManualPeer(limits=LIMITS)

    def twenty_a_second(number: int) -> list[Frame]:
        peer.now_s += 1.0
        return frames_sent * 20

    assert flood(peer, twenty_a_second, 100) == 101


def test_window_update_per_data_frame_is_allowed() -> None:
    """Simple clients send two WINDOW_UPDATE frames for each DATA frame, and a PING to measure the round-trip time."""
    peer = ManualPeer(limits=LIMITS)
    for number in range(50):
        stream_id = 2 * number + 1
        peer.send(*request(stream_id))
        peer.connection.send_response(stream_id, RESPONSE_TEMPLATE, b"x" * 200_000)
        while sizes := [len(frame.payload) for frame in peer.take_frames() if frame.kind == frames.DATA]:
            for size in sizes:
                assert failure(peer.send(window(0, size), window(stream_id, size), ping())) is None
        assert peer.connection.open_stream_count == 0


def test_one_byte_window_updates_end_the_connection() -> None:
    peer = ManualPeer(limits=LIMITS, peer_settings=[(frames.SETTINGS_INITIAL_WINDOW_SIZE, 0)])
    peer.send(*request(1))
    peer.connection.send_response(1, RESPONSE_TEMPLATE, b"x" * 40_000)
    assert flood(peer, lambda _: [window(1, 1)], 1_000) == 100, "the initial SETTINGS frame also counts"
    assert peer.connection.total_queued_bytes() == peer.connection.open_stream_count == 0


def test_initial_window_change_is_charged_per_open_stream() -> None:
    peer = ManualPeer(limits=Http2Limits(control_burst=10_000, control_rate=20.0))
    peer.send(*map(headers, range(1, 2_000, 2)))
    assert flood(peer, lambda number: [settings((4, 1_000 + number % 2))], 1_000) == 10


def test_repeated_references_to_long_field_end_the_connection() -> None:
    """Each header block is small and unique, but decodes to 30 KB."""
    peer = ManualPeer(limits=Http2Limits(control_burst=1_000, control_rate=20.0))
    encoder = Encoder()
    fields = [*REQUEST_PAIRS, *[("long", "x" * 3_000)] * 10]

    def reference_long_field(number: int) -> list[Frame]:
        return [headers(2 * number + 1, encoder.encode(fields) + encode_headers([("number", str(number))]))]

    assert flood(peer, reference_long_field, 1_000) < 15


@pytest.mark.integration
def test_long_literal_headers_are_allowed() -> None:
    peer = ManualPeer(limits=LIMITS)
    encoder = Encoder()

    def request_with_token(number: int) -> list[Frame]:
        token = f"{number},of,a,user,with,many,groups," * 400
        return [headers(2 * number + 1, encoder.encode([*REQUEST_PAIRS, ("token", token), ("agent", "x" * 3_000)]))]

    assert flood(peer, request_with_token, 100) == 101


def test_settings_frame_adjusts_windows_only_once() -> None:
    """A single SETTINGS frame can hold 2,730 changes."""
    peer = ManualPeer()
    peer.send(headers(1))
    peer.connection.send_data(1, b"x" * 65_535, False)
    peer.connection.send_data(1, b"y" * 10, False)
    peer.send(window(0, 10))
    peer.take_frames()
    assert failure(peer.send(settings(*[(4, 0), (4, 65_540)] * 1_365))) is None
    assert [len(frame.payload) for frame in peer.take_frames() if frame.kind == frames.DATA] == [5]


def test_continuation_flood_ends_the_connection() -> None:
    for part, allowed in ((b"", 32), (b"x", 32), (bytes(16_384), 4)):
        peer = ManualPeer()
        peer.send(headers(1, b"", 0))
        rounds = flood(peer, lambda _, part=part: [Frame(frames.CONTINUATION, 0, 1, part)], 1_000)  # type: ignore[misc]
        assert rounds in (allowed, allowed + 1)


def test_continuations_within_limit_are_allowed() -> None:
    peer = ManualPeer()
    block = REQUEST + encode_headers([("n", "v")] * 200)
    parts = [block[start : start + 40] for start in range(0, len(block), 40)]
    sent = [headers(1, parts[0], 0), *(Frame(frames.CONTINUATION, 0, 1, part) for part in parts[1:])]
    sent.append(Frame(frames.CONTINUATION, frames.END_HEADERS, 1))
    assert len(sent) <= 32
    (event,) = peer.send(*sent)
    assert isinstance(event, RequestReceived) and len(event.headers.fields) == 202


def test_a_header_bomb_ends_the_connection() -> None:
    """The block adds one large entry to the HPACK table, then references it repeatedly with one byte each time."""
    bomb = b"\x40\x01n\x7f" + b"\xa1\x1e" + b"x" * 4_000 + b"\xbe" * 10_000
    peer = ManualPeer()
    failed = failure(peer.send(headers(1, REQUEST + bomb)))
    assert failed is not None and failed.code == CALM


def test_slightly_oversized_headers_reset_only_their_stream() -> None:
    limits = Http2Limits(max_header_list_bytes=1_000)
    peer = ManualPeer(limits=limits)
    block = REQUEST + encode_headers([("n", "x" * 900)])
    events = peer.send(headers(1, block), data(1, b"x", frames.END_STREAM), *request(3), headers(5))
    assert [event.stream_id for event in of_type(RequestReceived, events)] == [3, 5]
    assert peer.resets() == [(1, CALM)]
    assert peer.send(headers(5, encode_headers([("n", "x" * 1_100)]), 5)) == [StreamReset(5, CALM, False)]


def test_stream_over_limit_is_rejected_and_others_continue() -> None:
    peer = ManualPeer(limits=Http2Limits(max_streams=3))
    events = peer.send(headers(1), headers(3), headers(5), *request(7))
    assert len(of_type(RequestReceived, events)) == 3 and failure(events) is None
    assert peer.resets() == [(7, ErrorCode.REFUSED_STREAM)]
    peer.send(data(1, b"", frames.END_STREAM))
    peer.connection.send_response(1, RESPONSE_TEMPLATE, b"")
    assert len(of_type(RequestReceived, peer.send(*request(9)))) == 1


def test_flood_of_rejected_streams_ends_the_connection() -> None:
    peer = ManualPeer(limits=Http2Limits(max_streams=1, control_burst=100))
    peer.send(headers(1))
    assert flood(peer, lambda number: request(2 * number + 3), 1_000) == 50, (
        "both HEADERS and DATA count for each stream"
    )


def test_client_does_not_limit_resets_from_server() -> None:
    """Only resets from clients are limited, because a server can only reset streams that the client opened."""
    peer = ManualPeer(Role.CLIENT, LIMITS)
    for _ in range(80):
        stream_id = peer.connection.open_stream(REQUEST, True)
        assert peer.send(rst(stream_id)) == [StreamReset(stream_id, ErrorCode.CANCEL, True)]


def test_unacknowledged_data_is_bounded_by_connection_window() -> None:
    pair = Pair(server=Http2Limits(stream_window_bytes=100_000, connection_window_bytes=150_000))
    pair.auto_acknowledge = False
    ids = [pair.client.open_stream(REQUEST, False) for _ in range(3)]
    pair.run()
    for stream_id in ids:
        pair.client.send_data(stream_id, bytes(1_000_000), True)
    pair.run()
    received = [len(event.data) for event in of_type(DataReceived, pair.server_events)]
    assert sum(received) == 150_000


def test_oversized_frame_is_rejected_by_its_header() -> None:
    peer = ManualPeer()
    events = peer.connection.receive(frames.FRAME_HEADER.pack(16_385 << 8, 0, 1), 0.0)
    failed = failure(events)
    assert failed is not None and failed.code == ErrorCode.FRAME_SIZE_ERROR


@pytest.mark.integration
def test_normal_traffic_triggers_no_limit() -> None:
    """Make 10,000 calls with the default limits while the clock does not advance."""
    pair = Pair()
    pair.run()
    for _ in range(100):
        ids = [pair.client.open_stream(REQUEST, False) for _ in range(100)]
        for stream_id in ids:
            pair.client.send_data(stream_id, b"question", True)
        pair.run()
        for stream_id in ids:
            pair.server.send_response(stream_id, RESPONSE_TEMPLATE, b"answer")
        pair.run()
    assert not pair.client.has_failed and not pair.server.has_failed
    assert len(of_type(ResponseReceived, pair.client_events)) == 10_000
