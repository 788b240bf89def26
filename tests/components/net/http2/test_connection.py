"""Tests for `Http2Connection`: exchanges between a client and a server, and the frames that each sends."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from quorate.net.http2 import frames
from quorate.net.http2.connection import CannotOpenStreamError, Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import (
    DataReceived,
    GoAwayReceived,
    PingAcknowledged,
    RequestReceived,
    ResponseReceived,
    SettingsAcknowledged,
    SettingsReceived,
    StreamDrained,
    StreamReset,
    TrailersReceived,
)
from quorate.net.http2.flow_control import ResponseTemplate
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from tests.support.net.http2_endpoints import (
    REQUEST,
    RESPONSE,
    RESPONSE_TEMPLATE,
    TRAILERS,
    Frame,
    ManualPeer,
    Pair,
    body_of,
    data,
    failure,
    headers,
    of_type,
    parse,
    ping,
    request,
    settings,
    window,
)

SMALL = Http2Limits(stream_window_bytes=65_535, connection_window_bytes=65_535)


def test_client_and_server_exchange_settings() -> None:
    pair = Pair()
    assert not pair.server.has_started
    pair.run()
    assert pair.server.has_started and pair.client.has_started
    assert pair.server_events == pair.client_events == [SettingsReceived(), SettingsAcknowledged()]


def test_golden_bytes_of_connection_prefaces() -> None:
    limits = Http2Limits(max_streams=10, connection_window_bytes=1 << 20, max_header_list_bytes=4_096)
    window_update = "000004 08 00 00000000 000f0001"
    common = "0004 00100000  0005 00004000  0006 00001000"
    assert Http2Connection(Role.SERVER, limits).take_output() == bytes.fromhex(
        f"000018 04 00 00000000 {common} 0003 0000000a {window_update}"
    )
    assert Http2Connection(Role.CLIENT, limits).take_output() == frames.PREFACE + bytes.fromhex(
        f"000018 04 00 00000000 {common} 0002 00000000 {window_update}"
    )


def test_golden_bytes_of_unary_response() -> None:
    peer = ManualPeer()
    peer.send(*request(1))
    peer.connection.send_response(1, ResponseTemplate(b"\x88", b"\x00\x01x\x01y"), b"hi")
    assert peer.connection.take_output() == bytes.fromhex(
        "000001 01 04 00000001 88"  # HEADERS, END_HEADERS
        "000002 00 00 00000001 6869"  # DATA
        "000005 01 05 00000001 0001780179"  # HEADERS, END_HEADERS and END_STREAM
    )


def test_response_larger_than_maximum_frame_size_is_delivered() -> None:
    payload = bytes((1 << 24) + 1)
    pair = Pair()
    stream_id = pair.client.open_stream(REQUEST, True)
    pair.run()
    pair.server.send_response(stream_id, RESPONSE_TEMPLATE, payload)
    pair.run()
    parts = [event.data for event in pair.client_events if isinstance(event, DataReceived)]
    assert b"".join(parts) == payload


def test_a_unary_call() -> None:
    pair = Pair()
    pair.run()
    stream_id = pair.client.open_stream(REQUEST, False)
    pair.client.send_data(stream_id, b"question", True)
    pair.run()
    (received,) = of_type(RequestReceived, pair.server_events)
    assert (received.stream_id, received.data, received.end_stream) == (1, b"question", True)
    assert (received.headers.method, received.headers.path) == ("POST", "/etcdserverpb.KV/Range")
    assert received.headers.fields == (("content-type", "application/grpc"), ("te", "trailers"))
    pair.server.send_response(stream_id, RESPONSE_TEMPLATE, b"answer")
    pair.run()
    response, body, trailers = pair.client_events[-3:]
    assert isinstance(response, ResponseReceived) and response.headers.status == "200" and not response.end_stream
    assert isinstance(body, DataReceived)
    assert (body.stream_id, body.data, body.end_stream) == (stream_id, b"answer", False)
    assert isinstance(trailers, TrailersReceived) and trailers.headers.fields == (("grpc-status", "0"),)
    assert pair.client.open_stream_count == pair.server.open_stream_count == 0


def test_a_response_may_be_headers_alone() -> None:
    pair = Pair()
    stream_id = pair.client.open_stream(REQUEST, True)
    pair.run()
    pair.server.send_headers(stream_id, RESPONSE, True)
    pair.run()
    (response,) = of_type(ResponseReceived, pair.client_events)
    assert response.end_stream and pair.client.open_stream_count == 0


def test_bidirectional_streaming_with_trailers() -> None:
    pair = Pair()
    stream_id = pair.client.open_stream(REQUEST, False)
    pair.run()
    pair.server.send_headers(stream_id, RESPONSE, False)
    for number in range(5):
        pair.client.send_data(stream_id, b"c%d" % number, False)
        pair.server.send_data(stream_id, b"s%d" % number, False)
        pair.run()
    pair.server.send_headers(stream_id, TRAILERS, True)
    pair.run()
    assert pair.server.open_stream_count == 1, "the client has not ended the stream yet"
    pair.client.send_headers(stream_id, encode_headers([("checksum", "1")]), True)
    pair.run()
    assert body_of(stream_id, pair.server_events) == b"c0c1c2c3c4"
    assert body_of(stream_id, pair.client_events) == b"s0s1s2s3s4"
    assert of_type(TrailersReceived, pair.server_events)[0].headers.fields == (("checksum", "1"),)
    assert pair.client.open_stream_count == pair.server.open_stream_count == 0


@pytest.mark.parametrize("size", [0, 1, 16_384, 16_385, 65_535, 65_536, 1_000_000])
def test_responses_of_any_size_are_delivered_intact(size: int) -> None:
    pair = Pair(client=SMALL)
    stream_id = pair.client.open_stream(REQUEST, True)
    pair.run()
    payload = bytes(number % 251 for number in range(size))
    pair.server.send_response(stream_id, RESPONSE_TEMPLATE, payload)
    assert pair.server.queued_bytes(stream_id) == pair.server.total_queued_bytes() == max(0, size - 65_535)
    pair.run()
    assert body_of(stream_id, pair.client_events) == payload
    assert isinstance(pair.client_events[-1], TrailersReceived)
    assert (StreamDrained(stream_id) in pair.server_events) == (size > 65_535)
    assert pair.server.total_queued_bytes() == pair.server.open_stream_count == pair.client.open_stream_count == 0


def test_end_stream_is_sent_after_queued_data() -> None:
    pair = Pair(server=SMALL)
    pair.run()
    stream_id = pair.client.open_stream(REQUEST, False)
    pair.client.send_data(stream_id, b"a" * 60_000, False)
    pair.client.send_data(stream_id, b"b" * 60_000, False)
    pair.client.send_data(stream_id, b"", True)
    assert pair.client.queued_bytes(stream_id) == 120_000 - 65_535
    pair.run()
    assert body_of(stream_id, pair.server_events) == b"a" * 60_000 + b"b" * 60_000
    (end,) = [event for event in of_type(DataReceived, pair.server_events) if event.end_stream]
    assert end is pair.server_events[-1]


def test_unacknowledged_data_blocks_sender() -> None:
    pair = Pair(client=SMALL)
    pair.auto_acknowledge = False
    first, second = (pair.client.open_stream(REQUEST, True) for _ in range(2))
    pair.run()
    for stream_id in (first, second):
        pair.server.send_response(stream_id, RESPONSE_TEMPLATE, b"x" * 100_000)
    pair.run()
    assert len(body_of(first, pair.client_events)) == 65_535, "the connection window limits both streams"
    assert body_of(second, pair.client_events) == b""
    pair.client.acknowledge_data(first, 65_535)
    pair.auto_acknowledge = True
    pair.run()
    assert len(body_of(first, pair.client_events)) == len(body_of(second, pair.client_events)) == 100_000


def test_small_responses_consume_connection_window() -> None:
    peer = ManualPeer()
    for stream_id in range(1, 141, 2):
        peer.send(*request(stream_id))
        peer.connection.send_response(stream_id, RESPONSE_TEMPLATE, b"x" * 1_000)
    assert sum(len(frame.payload) for frame in peer.take_frames() if frame.kind == frames.DATA) == 65_535
    assert peer.connection.total_queued_bytes() == 70_000 - 65_535
    events = peer.send(window(0, 70_000))
    assert events == [StreamDrained(stream_id) for stream_id in range(131, 141, 2)]
    assert peer.connection.open_stream_count == 0


def test_streams_share_connection_window_round_robin() -> None:
    peer = ManualPeer(peer_settings=[(frames.SETTINGS_INITIAL_WINDOW_SIZE, 1 << 20)])
    peer.send(headers(1), headers(3))
    peer.connection.send_response(1, RESPONSE_TEMPLATE, b"1" * 100_000)
    peer.connection.send_response(3, RESPONSE_TEMPLATE, b"3" * 100_000)
    peer.take_frames()
    peer.send(window(0, 50_000))
    sent = [(frame.stream_id, len(frame.payload)) for frame in peer.take_frames()]
    assert sent == [(1, 16_384), (3, 16_384), (1, 16_384), (3, 848)]


def test_a_smaller_initial_window_makes_windows_negative() -> None:
    """RFC 9113, section 6.9.2: data that was already sent counts against the new window."""
    peer = ManualPeer()
    peer.send(headers(1))
    peer.connection.send_data(1, b"x" * 60_000, False)
    peer.send(settings((frames.SETTINGS_INITIAL_WINDOW_SIZE, 16_384)))
    peer.take_frames()
    peer.connection.send_data(1, b"y" * 10, False)
    assert peer.send(window(1, 60_000 - 16_384)) == [] and peer.take_frames() == []
    assert peer.send(window(1, 4)) == [] and peer.take_frames() == [data(1, b"yyyy")]
    assert peer.send(settings((frames.SETTINGS_INITIAL_WINDOW_SIZE, 16_390))) == [SettingsReceived(), StreamDrained(1)]
    assert peer.take_frames()[-1] == data(1, b"y" * 6)


def test_stream_window_can_close_while_blocked_on_connection_window() -> None:
    peer = ManualPeer(peer_settings=[(frames.SETTINGS_INITIAL_WINDOW_SIZE, 100_000)])
    peer.send(headers(1))
    peer.connection.send_data(1, b"x" * 65_545, False)
    peer.send(settings((frames.SETTINGS_INITIAL_WINDOW_SIZE, 10)))
    peer.take_frames()
    assert peer.send(window(0, 1_000)) == [] and peer.take_frames() == []
    assert peer.send(window(1, 65_535)) == [StreamDrained(1)] and peer.take_frames() == [data(1, b"x" * 10)]


def test_larger_initial_window_releases_queued_data() -> None:
    peer = ManualPeer(peer_settings=[(frames.SETTINGS_INITIAL_WINDOW_SIZE, 0)])
    peer.send(*request(1))
    peer.connection.send_response(1, RESPONSE_TEMPLATE, b"answer")
    assert peer.take_frames() == [headers(1, RESPONSE)]
    assert peer.send(settings((frames.SETTINGS_INITIAL_WINDOW_SIZE, 3)))[1:] == []
    assert peer.take_frames()[1:] == [data(1, b"ans")]
    assert peer.send(settings((frames.SETTINGS_INITIAL_WINDOW_SIZE, 6)))[1:] == [StreamDrained(1)]
    assert peer.take_frames()[1:] == [data(1, b"wer"), headers(1, TRAILERS, frames.END_HEADERS | frames.END_STREAM)]
    assert peer.connection.open_stream_count == 0


def test_frame_size_is_capped_even_if_peer_allows_more() -> None:
    peer = ManualPeer(
        peer_settings=[(frames.SETTINGS_INITIAL_WINDOW_SIZE, 1 << 20), (frames.SETTINGS_MAX_FRAME_SIZE, 1 << 20)]
    )
    peer.send(window(0, 1 << 20), *request(1))
    peer.connection.send_response(1, RESPONSE_TEMPLATE, b"x" * 100_000)
    assert [len(frame.payload) for frame in peer.take_frames() if frame.kind == frames.DATA] == [65_536, 34_464]


def test_window_updates_are_batched() -> None:
    peer = ManualPeer(limits=SMALL)
    peer.send(headers(1))
    for _ in range(40):
        peer.send(data(1, b"x" * 1_000))
        peer.connection.acknowledge_data(1, 1_000)
    assert peer.take_frames() == [window(0, 33_000), window(1, 33_000)]


def test_padding_is_acknowledged_automatically() -> None:
    peer = ManualPeer(limits=SMALL)
    peer.send(headers(1))
    padded = data(1, b"\xff" + b"x" * 10 + bytes(255), frames.PADDED)
    for _ in range(400):
        (event,) = peer.send(padded)
        assert isinstance(event, DataReceived)
        assert (event.stream_id, event.data, event.end_stream) == (1, b"x" * 10, False)
        peer.connection.acknowledge_data(1, 10)
    assert failure(peer.send(ping())) is None


def test_padding_and_priority_are_stripped_from_headers() -> None:
    peer = ManualPeer()
    block = b"\x03" + b"\x80\x00\x00\x07\x10" + REQUEST + bytes(3)
    (event,) = peer.send(headers(1, block, frames.END_HEADERS | frames.PADDED | frames.HAS_PRIORITY))
    assert isinstance(event, RequestReceived) and event.headers.path == "/etcdserverpb.KV/Range"


def test_long_headers_are_sent_in_continuation_frames() -> None:
    pair = Pair(server=Http2Limits(max_header_list_bytes=60_000))
    value = "v" * 40_000
    stream_id = pair.client.open_stream(REQUEST + encode_headers([("long", value)]), False)
    sent = parse(pair.client.take_output())
    assert [frame.kind for frame in sent[-3:]] == [frames.HEADERS, frames.CONTINUATION, frames.CONTINUATION]
    events = pair.server.receive(frames.PREFACE + b"".join(map(bytes, sent)), 0.0)
    (event,) = of_type(RequestReceived, events)
    assert event.stream_id == stream_id and event.headers.fields[-1] == ("long", value)


def test_body_after_continuation_is_included_in_request_event() -> None:
    peer = ManualPeer()
    (event,) = peer.send(
        headers(1, REQUEST[:5], 0),
        Frame(frames.CONTINUATION, frames.END_HEADERS, 1, REQUEST[5:]),
        data(1, b"body", frames.END_STREAM),
    )
    assert isinstance(event, RequestReceived) and (event.data, event.end_stream) == (b"body", True)


def test_table_size_update_is_sent_when_peer_disables_dynamic_table() -> None:
    """RFC 7541, section 4.2 requires this update, and both nghttp2 and hpack enforce it."""
    peer = ManualPeer(peer_settings=[(frames.SETTINGS_HEADER_TABLE_SIZE, 0)])
    for stream_id in (1, 3):
        peer.send(*request(stream_id))
        peer.connection.send_response(stream_id, RESPONSE_TEMPLATE, b"x")
    blocks = [frame.payload for frame in peer.take_frames() if frame.kind == frames.HEADERS]
    assert blocks == [b"\x20" + RESPONSE, TRAILERS, RESPONSE, TRAILERS]


def test_interim_responses_are_ignored() -> None:
    peer = ManualPeer(Role.CLIENT)
    stream_id = peer.connection.open_stream(REQUEST, True)
    events = peer.send(headers(stream_id, encode_headers([(":status", "103")])), headers(stream_id, RESPONSE))
    assert [event.headers.status for event in of_type(ResponseReceived, events)] == ["200"]


def test_ping_is_acknowledged() -> None:
    pair = Pair()
    pair.client.ping(b"abcdefgh")
    pair.run()
    assert PingAcknowledged(b"abcdefgh") in pair.client_events


def test_reset_closes_stream_on_both_sides_and_drops_queued_data() -> None:
    pair = Pair(client=SMALL)
    pair.auto_acknowledge = False
    stream_id = pair.client.open_stream(REQUEST, False)
    pair.run()
    pair.server.send_response(stream_id, RESPONSE_TEMPLATE, b"x" * 100_000)
    pair.run()
    pair.client.reset(stream_id, ErrorCode.CANCEL)
    pair.run()
    assert pair.server_events[-1] == StreamReset(stream_id, ErrorCode.CANCEL, True)
    assert pair.server.total_queued_bytes() == pair.server.open_stream_count == pair.client.open_stream_count == 0


def test_sends_on_closed_stream_are_dropped() -> None:
    """The application may respond to a request whose RST_STREAM arrived in the same read."""
    peer = ManualPeer()
    peer.send(*request(1), Frame(frames.RST_STREAM, 0, 1, bytes(4)))
    for stream_id in (1, 99):
        peer.connection.send_response(stream_id, RESPONSE_TEMPLATE, b"x")
        peer.connection.send_headers(stream_id, RESPONSE, False)
        peer.connection.send_data(stream_id, b"x", True)
        peer.connection.reset(stream_id, ErrorCode.CANCEL)
        peer.connection.acknowledge_data(stream_id, 2)
        assert peer.connection.queued_bytes(stream_id) == 0
    assert peer.take_frames() == []


def test_nothing_is_sent_after_end_stream() -> None:
    peer = ManualPeer()
    peer.send(headers(1))
    peer.connection.send_headers(1, RESPONSE, True)
    peer.take_frames()
    peer.connection.send_data(1, b"more", False)
    peer.connection.send_response(1, RESPONSE_TEMPLATE, b"more")
    assert peer.take_frames() == []


def test_in_flight_frames_on_locally_reset_stream_are_ignored() -> None:
    peer = ManualPeer(limits=SMALL)
    peer.send(headers(1))
    peer.connection.reset(1, ErrorCode.CANCEL)
    peer.take_frames()
    events = peer.send(data(1, b"x" * 16_384), data(1, b"x" * 16_384), window(1, 5), headers(1, TRAILERS))
    assert events == []
    assert peer.take_frames() == [window(0, 32_768)], "the connection window must be replenished"


def test_goaway_drains_open_streams_and_prevents_new_ones() -> None:
    pair = Pair()
    first = pair.client.open_stream(REQUEST, True)
    pair.run()
    pair.server.go_away()
    pair.server.go_away()
    late = pair.client.open_stream(REQUEST, True)  # The client has not received the GOAWAY yet.
    pair.run()
    assert [event.last_stream_id for event in of_type(GoAwayReceived, pair.client_events)] == [2**31 - 1, late]
    assert pair.server.open_stream_count == 2, "streams opened before the second GOAWAY must be served"
    with pytest.raises(CannotOpenStreamError):
        pair.client.open_stream(REQUEST, True)
    assert not pair.server.is_drained
    for stream_id in (first, late):
        pair.server.send_response(stream_id, RESPONSE_TEMPLATE, b"")
    assert pair.server.is_drained


def test_stream_after_final_goaway_is_rejected() -> None:
    peer = ManualPeer()
    peer.send(*request(1))
    peer.connection.go_away()
    first, ping_frame = peer.take_frames()
    assert first.kind == frames.GOAWAY and first.payload[:4] == b"\x7f\xff\xff\xff"
    peer.send(ping(ping_frame.payload, frames.ACK))
    (last,) = peer.take_frames()
    assert last.payload == (1).to_bytes(4, "big") + bytes(4)
    assert peer.send(*request(3)) == []
    assert peer.resets() == [(3, ErrorCode.REFUSED_STREAM)]


def test_streams_above_goaway_last_id_are_reported_as_rejected() -> None:
    peer = ManualPeer(Role.CLIENT)
    first, second = (peer.connection.open_stream(REQUEST, False) for _ in range(2))
    goaway = Frame(frames.GOAWAY, 0, 0, first.to_bytes(4, "big") + bytes(4) + b"bye")
    assert peer.send(goaway) == [GoAwayReceived(first, 0, b"bye"), StreamReset(second, ErrorCode.REFUSED_STREAM, True)]
    assert peer.connection.open_stream_count == 1 and peer.connection.streams_available == 0


def test_client_sends_single_goaway() -> None:
    pair = Pair()
    stream_id = pair.client.open_stream(REQUEST, True)
    pair.client.go_away()
    assert not pair.client.is_drained
    pair.run()
    pair.server.send_response(stream_id, RESPONSE_TEMPLATE, b"")
    pair.run()
    assert of_type(GoAwayReceived, pair.server_events) == [GoAwayReceived(0, 0, b"")]
    assert pair.client.is_drained


def test_client_respects_server_stream_limit() -> None:
    pair = Pair(server=Http2Limits(max_streams=2))
    pair.run()
    first, _ = (pair.client.open_stream(REQUEST, True) for _ in range(2))
    assert pair.client.streams_available == 0
    with pytest.raises(CannotOpenStreamError):
        pair.client.open_stream(REQUEST, True)
    pair.run()
    pair.server.send_response(first, RESPONSE_TEMPLATE, b"")
    pair.run()
    assert pair.client.streams_available == 1


def test_terminated_connection_sends_nothing() -> None:
    peer = ManualPeer()
    peer.send(headers(1))
    peer.connection.terminate(ErrorCode.NO_ERROR, "stopping")
    (goaway,) = peer.take_frames()
    assert goaway.payload == (1).to_bytes(4, "big") + bytes(4) + b"stopping"
    peer.connection.ping(b"12345678")
    peer.connection.go_away()
    peer.connection.terminate(ErrorCode.NO_ERROR, "again")
    assert peer.send(*request(3), ping()) == [] and peer.connection.has_failed
    peer.connection.send_response(1, RESPONSE_TEMPLATE, b"")
    peer.connection.acknowledge_data(1, 1 << 30)
    assert peer.take_frames() == []


@pytest.mark.integration
@hypothesis_settings(deadline=None)
@given(
    st.lists(st.binary(max_size=40_000), min_size=1, max_size=8),
    st.lists(st.integers(1, 5_000), min_size=1, max_size=20),
    st.integers(0, 2**32),
)
def test_exchange_is_independent_of_chunk_boundaries(bodies: list[bytes], chunk_sizes: list[int], seed: int) -> None:
    """The server echoes every body, and the byte stream is split at arbitrary offsets in both directions."""
    pair = Pair(client=SMALL, server=SMALL)
    pair.run()
    stream_ids = []
    for number, body in enumerate(bodies):
        stream_ids.append(pair.client.open_stream(REQUEST, False))
        pair.client.send_data(stream_ids[-1], body, number % 2 == 0)
        if number % 2:
            pair.client.send_headers(stream_ids[-1], encode_headers([("odd", "yes")]), True)
    iteration = seed
    completed: set[int] = set()
    while True:
        pair.chunk_bytes = chunk_sizes[iteration % len(chunk_sizes)]
        iteration += 1
        before = len(pair.server_events) + len(pair.client_events)
        pair.run()
        for event in list(pair.server_events):
            is_end = isinstance(event, TrailersReceived) or getattr(event, "end_stream", False)
            stream_id = getattr(event, "stream_id", 0)
            if is_end and stream_id not in completed:
                completed.add(stream_id)
                pair.server.send_response(stream_id, RESPONSE_TEMPLATE, body_of(stream_id, pair.server_events))
        if before == len(pair.server_events) + len(pair.client_events) and len(completed) == len(bodies):
            break
    assert [body_of(stream_id, pair.client_events) for stream_id in stream_ids] == bodies
    assert len(of_type(TrailersReceived, pair.client_events)) == len(bodies)
    assert pair.client.open_stream_count == pair.server.open_stream_count == 0
