"""Tests that a client with `coalesce_responses` receives the same information as one that gets an event per frame."""

from __future__ import annotations

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import (
    CompleteResponseReceived,
    DataReceived,
    Event,
    ResponseReceived,
    StreamReset,
    TrailersReceived,
)
from quorate.net.http2.flow_control import ResponseTemplate
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits

REQUEST = encode_headers([(":method", "POST"), (":scheme", "http"), (":path", "/a"), (":authority", "b")])
HEADERS = encode_headers([(":status", "200"), ("content-type", "application/grpc")])
SIZED_HEADERS = encode_headers([(":status", "200"), ("content-length", "5")])
TRAILERS = encode_headers([("grpc-status", "0")])
TEMPLATES = (ResponseTemplate(HEADERS, TRAILERS), ResponseTemplate(SIZED_HEADERS, TRAILERS))


def normalize(event: Event) -> list[tuple[object, ...]]:
    """Convert an event to tuples that are the same for coalesced and separate events."""
    if isinstance(event, CompleteResponseReceived):
        stream_id = event.stream_id
        data = [("data", stream_id, event.data)] if event.data else []
        return [("response", stream_id, event.headers.fields), *data, ("end", stream_id, event.trailers.fields)]
    if isinstance(event, ResponseReceived):
        return [("response", event.stream_id, event.headers.fields)]
    if isinstance(event, DataReceived):
        return [("data", event.stream_id, event.data)]
    if isinstance(event, TrailersReceived):
        return [("end", event.stream_id, event.headers.fields)]
    if isinstance(event, StreamReset):
        return [("reset", event.stream_id, event.code)]
    return []


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(
    responses=st.lists(
        st.tuples(st.sampled_from(TEMPLATES), st.sampled_from((0, 5, 300, 20_000)), st.booleans()),
        min_size=1,
        max_size=8,
    ),
    sizes=st.lists(st.integers(1, 700), min_size=1),
)
def test_coalesced_responses_match_per_frame_events(
    responses: list[tuple[ResponseTemplate, int, bool]], sizes: list[int]
) -> None:
    server, coalescing, plain = (
        Http2Connection(Role.SERVER, Http2Limits()),
        *(Http2Connection(Role.CLIENT, Http2Limits()) for _ in range(2)),
    )
    coalescing.coalesce_responses = True
    for _ in responses:
        coalescing.send_request(REQUEST, b"question")
        plain.send_data(plain.open_stream(REQUEST, False), b"question", True)
    request = coalescing.take_output()
    assert request == plain.take_output()
    server.receive(request, 0.0)
    for number, (template, size, is_reset) in enumerate(responses):
        if is_reset:
            server.reset(2 * number + 1, ErrorCode.CANCEL)
        else:
            server.send_response(2 * number + 1, template, bytes(size))
    output = server.take_output()
    events: list[list[Event]] = [[], []]
    for client, seen in zip((coalescing, plain), events, strict=True):
        offset = iteration = 0
        while offset < len(output):
            size = sizes[iteration % len(sizes)] if iteration % 3 else 1 << 16
            seen += client.receive(output[offset : offset + size], 0.0)
            offset, iteration = offset + size, iteration + 1
    coalesced, separate = ([part for event in seen for part in normalize(event)] for seen in events)
    assert coalesced == separate
    assert coalescing.open_stream_count == plain.open_stream_count == 0
    assert coalescing._receive_window == plain._receive_window
    assert coalescing.take_output() == plain.take_output()


def test_responses_with_known_trailers_are_coalesced() -> None:
    server, client = Http2Connection(Role.SERVER, Http2Limits()), Http2Connection(Role.CLIENT, Http2Limits())
    client.coalesce_responses = True
    for _ in range(3):
        client.send_request(REQUEST, b"question")
    server.receive(client.take_output(), 0.0)
    for stream_id in (1, 3, 5):
        server.send_response(stream_id, TEMPLATES[0], b"answer")
    events = client.receive(server.take_output(), 0.0)
    # The first response is not coalesced, because its trailers are not cached yet.
    assert [type(event) for event in events[-2:]] == [CompleteResponseReceived, CompleteResponseReceived]
