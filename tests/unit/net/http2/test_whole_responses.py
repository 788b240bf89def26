"""A client that takes whole answers learns the same as one that is told of each frame."""

from __future__ import annotations

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.net.http2.connection import Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import (
    AnswerReceived,
    DataReceived,
    Event,
    ResponseReceived,
    StreamReset,
    TrailersReceived,
)
from quorate.net.http2.flow_control import ResponseForm
from quorate.net.http2.headers import encode
from quorate.net.http2.limits import Limits

REQUEST = encode([(":method", "POST"), (":scheme", "http"), (":path", "/a"), (":authority", "b")])
HEADERS = encode([(":status", "200"), ("content-type", "application/grpc")])
OF_FIVE_BYTES = encode([(":status", "200"), ("content-length", "5")])
TRAILERS = encode([("grpc-status", "0")])
FORMS = (ResponseForm(HEADERS, TRAILERS), ResponseForm(OF_FIVE_BYTES, TRAILERS))


def told(event: Event) -> list[tuple[object, ...]]:
    """The same for an answer and for its parts."""
    if isinstance(event, AnswerReceived):
        number = event.stream_id
        data = [("data", number, event.data)] if event.data else []
        return [("response", number, event.headers.fields), *data, ("end", number, event.trailers.fields)]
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
    answers=st.lists(
        st.tuples(st.sampled_from(FORMS), st.sampled_from((0, 5, 300, 20_000)), st.booleans()), min_size=1, max_size=8
    ),
    sizes=st.lists(st.integers(1, 700), min_size=1),
)
def test_whole_answers_say_what_their_frames_say(
    answers: list[tuple[ResponseForm, int, bool]], sizes: list[int]
) -> None:
    server, joining, plain = Connection(Role.SERVER, Limits()), *(Connection(Role.CLIENT, Limits()) for _ in range(2))
    joining.joins_answers = True
    for _ in answers:
        joining.send_request(REQUEST, b"question")
        plain.send_data(plain.open_stream(REQUEST, False), b"question", True)
    request = joining.take_output()
    assert request == plain.take_output()
    server.receive(request, 0.0)
    for number, (form, size, is_reset) in enumerate(answers):
        if is_reset:
            server.reset(2 * number + 1, ErrorCode.CANCEL)
        else:
            server.send_response(2 * number + 1, form, bytes(size))
    output = server.take_output()
    events: list[list[Event]] = [[], []]
    for client, seen in zip((joining, plain), events, strict=True):
        position = turn = 0
        while position < len(output):
            size = sizes[turn % len(sizes)] if turn % 3 else 1 << 16
            seen += client.receive(output[position : position + size], 0.0)
            position, turn = position + size, turn + 1
    joined, separate = ([part for event in seen for part in told(event)] for seen in events)
    assert joined == separate
    assert joining.open_streams == plain.open_streams == 0
    assert joining._receive_window == plain._receive_window
    assert joining.take_output() == plain.take_output()


def test_most_answers_come_whole() -> None:
    server, client = Connection(Role.SERVER, Limits()), Connection(Role.CLIENT, Limits())
    client.joins_answers = True
    for _ in range(3):
        client.send_request(REQUEST, b"question")
    server.receive(client.take_output(), 0.0)
    for stream_id in (1, 3, 5):
        server.send_response(stream_id, FORMS[0], b"answer")
    events = client.receive(server.take_output(), 0.0)
    # The first has trailers that were not seen before.
    assert [type(event) for event in events[-2:]] == [AnswerReceived, AnswerReceived]
