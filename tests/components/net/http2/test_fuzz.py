"""Fuzz tests that `Http2Connection` never raises, sends only well-formed frames and uses bounded memory."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from quorate.net.http2 import frames
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import ConnectionFailed, DataReceived, Event, RequestReceived
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from tests.support.net.http2_endpoints import (
    REQUEST,
    RESPONSE,
    RESPONSE_TEMPLATE,
    TRAILERS,
    Frame,
    data,
    headers,
    parse,
    ping,
    rst,
    settings,
    window,
)

LIMITS = Http2Limits(
    max_streams=8, stream_window_bytes=65_535, connection_window_bytes=65_535, reset_burst=20, control_burst=60
)

stream_ids = st.sampled_from([0, 1, 3, 5, 7, 2, 9, 101, 2**31 - 1])
blocks = st.one_of(
    st.sampled_from([REQUEST, RESPONSE, TRAILERS, b"", b"\xbe", REQUEST + encode_headers([("content-length", "3")])]),
    st.binary(max_size=40),
)
settings_lists = st.lists(st.tuples(st.integers(0, 8), st.sampled_from([0, 1, 16_384, 70_000])))
plausible_frames = st.one_of(
    st.builds(headers, stream_ids, blocks, st.sampled_from([0, 1, 4, 5, 12, 36, 45])),
    st.builds(data, stream_ids, st.binary(max_size=300) | st.just(bytes(5_000)), st.sampled_from([0, 1, 8, 9])),
    st.builds(window, stream_ids, st.sampled_from([0, 1, 1_000, 2**31 - 1])),
    st.builds(rst, stream_ids, st.integers(0, 2**32 - 1)),
    st.builds(Frame, st.just(frames.CONTINUATION), st.sampled_from([0, 4]), stream_ids, blocks),
    settings_lists.map(lambda values: settings(*values)),
    st.builds(Frame, st.integers(0, 11), st.integers(0, 255), stream_ids, st.binary(max_size=20)),
    st.just(ping()),
)


def handle_events(connection: Http2Connection, events: list[Event]) -> None:
    """Act as an application that responds to requests with unary responses, streamed data and resets."""
    for event in events:
        if isinstance(event, RequestReceived | DataReceived):
            connection.acknowledge_data(event.stream_id, len(event.data))
        if isinstance(event, RequestReceived):
            kind = event.stream_id % 3
            if kind == 0:
                connection.send_response(event.stream_id, RESPONSE_TEMPLATE, b"x" * 30_000)
            elif kind == 1:
                connection.send_headers(event.stream_id, RESPONSE, False)
                connection.send_data(event.stream_id, b"y" * 20_000, False)
            else:
                connection.reset(event.stream_id, ErrorCode.CANCEL)


def feed_and_check(connection: Http2Connection, wire: bytes, chunk_sizes: list[int]) -> None:
    queued_before_failure = 0
    offset = iteration = 0
    while offset < len(wire):
        size = chunk_sizes[iteration % len(chunk_sizes)]
        iteration += 1
        events = connection.receive(wire[offset : offset + size], iteration * 0.001)
        offset += size
        for index, event in enumerate(events):
            assert index == len(events) - 1 or not isinstance(event, ConnectionFailed)
        handle_events(connection, events)
        parse(connection.take_output())
        assert connection.open_stream_count <= LIMITS.max_streams
        queued_before_failure = max(queued_before_failure, connection.total_queued_bytes())
        if connection.has_failed:
            assert connection.open_stream_count == connection.total_queued_bytes() == 0
    assert queued_before_failure <= LIMITS.max_streams * 30_000


@hypothesis_settings(deadline=None)
@given(st.lists(plausible_frames, max_size=60), st.lists(st.integers(1, 3_000), min_size=1, max_size=10))
def test_server_handles_random_frames(sent: list[Frame], chunk_sizes: list[int]) -> None:
    connection = Http2Connection(Role.SERVER, LIMITS)
    feed_and_check(connection, frames.PREFACE + bytes(settings()) + b"".join(map(bytes, sent)), chunk_sizes)


@hypothesis_settings(deadline=None)
@given(st.lists(plausible_frames, max_size=60), st.lists(st.integers(1, 3_000), min_size=1, max_size=10))
def test_client_handles_random_frames(sent: list[Frame], chunk_sizes: list[int]) -> None:
    connection = Http2Connection(Role.CLIENT, LIMITS)
    for number in range(4):
        stream_id = connection.open_stream(REQUEST, number % 2 == 0)
        connection.send_data(stream_id, b"x" * 30_000, number == 1)
    feed_and_check(connection, bytes(settings()) + b"".join(map(bytes, sent)), chunk_sizes)


@hypothesis_settings(deadline=None)
@given(st.binary(max_size=200), st.booleans())
def test_server_handles_random_bytes(garbage: bytes, with_preface: bool) -> None:
    connection = Http2Connection(Role.SERVER, LIMITS)
    feed_and_check(connection, frames.PREFACE + bytes(settings()) + garbage if with_preface else garbage, [7])


def valid_traffic() -> bytes:
    """Return valid client bytes: the handshake, various calls, a cancellation, window updates and a CONTINUATION."""
    client = Http2Connection(Role.CLIENT, LIMITS)
    for number in range(6):
        stream_id = client.open_stream(REQUEST, number == 0)
        client.send_data(stream_id, b"body" * 50 * number, number != 3)
        if number == 3:
            client.send_headers(stream_id, TRAILERS, True)
        if number == 4:
            client.reset(stream_id, ErrorCode.CANCEL)
    client.ping(b"12345678")
    parts = [
        headers(101, REQUEST[:9], 0),
        Frame(frames.CONTINUATION, 4, 101, REQUEST[9:]),
        window(0, 9),
        window(101, 5),
    ]
    return client.take_output() + b"".join(map(bytes, parts))


@pytest.mark.integration
@hypothesis_settings(deadline=None)
@given(
    st.lists(st.tuples(st.integers(0, 10**6), st.integers(0, 255)), min_size=1, max_size=8),
    st.lists(st.integers(1, 400), min_size=1, max_size=10),
    st.sampled_from(["change", "delete", "insert"]),
)
def test_server_handles_mutated_traffic(
    mutations: list[tuple[int, int]], chunk_sizes: list[int], operation: str
) -> None:
    wire = bytearray(valid_traffic())
    for offset, value in mutations:
        offset %= len(wire)
        if operation == "change":
            wire[offset] = value
        elif operation == "delete":
            del wire[offset]
        else:
            wire.insert(offset, value)
    feed_and_check(Http2Connection(Role.SERVER, LIMITS), bytes(wire), chunk_sizes)


def test_unmutated_traffic_is_valid() -> None:
    connection = Http2Connection(Role.SERVER, LIMITS)
    events = connection.receive(valid_traffic(), 0.0)
    assert not connection.has_failed and sum(isinstance(event, RequestReceived) for event in events) == 7


@hypothesis_settings(deadline=None)
@given(st.binary(max_size=60))
def test_server_handles_random_header_blocks(block: bytes) -> None:
    connection = Http2Connection(Role.SERVER, LIMITS)
    feed_and_check(
        connection, frames.PREFACE + bytes(settings()) + bytes(headers(1, block)) + bytes(headers(3)), [10_000]
    )


def test_state_kept_for_closed_streams_is_bounded() -> None:
    """The bound holds regardless of how many streams were opened and how they ended."""
    connection = Http2Connection(Role.SERVER, Http2Limits(reset_burst=10**6))
    connection.receive(frames.PREFACE + bytes(settings()), 0.0)
    for number in range(5_000):
        stream_id = 2 * number + 1
        ends = (rst(stream_id), headers(stream_id, TRAILERS, 5), window(stream_id, 0))
        connection.receive(bytes(headers(stream_id)) + bytes(ends[number % 3]), number * 1.0)
        connection.send_response(stream_id, RESPONSE_TEMPLATE, b"x")
        connection.take_output()
    tables = [value for name in dir(connection) if isinstance(value := getattr(connection, name), dict)]
    assert tables and max(map(len, tables)) <= 1_000
