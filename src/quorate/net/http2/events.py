"""The events that `Http2Connection.receive` returns. Dispatch on their type: `type(event) is DataReceived`."""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from quorate.net.http2.headers import Headers


class RequestReceived:
    """An HTTP/2 event: a client opened a stream by sending request headers (server only).

    `data` holds the part of the body that arrived with the headers, which is often all of it. It must be acknowledged
    with `Http2Connection.acknowledge_data`, like the data of a `DataReceived` event.
    """

    __slots__ = ("data", "end_stream", "headers", "stream_id")

    def __init__(self, stream_id: int, headers: Headers, data: bytes, end_stream: bool) -> None:
        self.stream_id = stream_id
        self.headers = headers
        self.data = data
        self.end_stream = end_stream


class ResponseReceived(NamedTuple):
    """An HTTP/2 event: the final response headers arrived (client only).

    If `end_stream` is set, they are the entire response, which gRPC calls Trailers-Only.
    """

    stream_id: int
    headers: Headers
    end_stream: bool


class CompleteResponseReceived:
    """An HTTP/2 event: the headers, body and trailers of a response arrived together (client only).

    This event is emitted only if `Http2Connection.coalesce_responses` is set.
    """

    __slots__ = ("data", "headers", "stream_id", "trailers")

    def __init__(self, stream_id: int, headers: Headers, data: bytes, trailers: Headers) -> None:
        self.stream_id = stream_id
        self.headers = headers
        self.data = data
        self.trailers = trailers


class DataReceived:
    """An HTTP/2 event: body data arrived, without its padding. The data may be empty if `end_stream` is set."""

    __slots__ = ("data", "end_stream", "stream_id")

    def __init__(self, stream_id: int, data: bytes, end_stream: bool) -> None:
        self.stream_id = stream_id
        self.data = data
        self.end_stream = end_stream


class TrailersReceived(NamedTuple):
    """An HTTP/2 event: trailers arrived after the body, ending the peer's side of the stream."""

    stream_id: int
    headers: Headers


class StreamReset(NamedTuple):
    """An HTTP/2 event: a stream was reset, either by the peer (`by_peer`) or locally because of a stream error.

    A client also gets this event, with REFUSED_STREAM, for each stream that a GOAWAY reports as unprocessed and thus
    safe to retry.
    """

    stream_id: int
    code: int
    by_peer: bool


class StreamDrained(NamedTuple):
    """An HTTP/2 event: all data that flow control had blocked on this stream has moved to the output buffer."""

    stream_id: int


class SettingsReceived(NamedTuple):
    """An HTTP/2 event: the peer's SETTINGS were applied. A client's `streams_available` may have changed."""


class SettingsAcknowledged(NamedTuple):
    """An HTTP/2 event: the peer acknowledged the local SETTINGS, so any timeout for them can be cancelled."""


class PingAcknowledged(NamedTuple):
    """An HTTP/2 event: the peer acknowledged a PING, echoing its 8-byte payload."""

    payload: bytes


class GoAwayReceived(NamedTuple):
    """An HTTP/2 event: the peer sent GOAWAY and accepts no new streams. Those up to `last_stream_id` continue."""

    last_stream_id: int
    code: int
    debug_data: bytes


class ConnectionFailed(NamedTuple):
    """An HTTP/2 event: the peer violated the protocol or exceeded a limit, which ends the connection.

    This is always the last event. The output contains a GOAWAY frame, so write it and close the socket.
    """

    code: int
    reason: str


Event: TypeAlias = (
    RequestReceived
    | ResponseReceived
    | CompleteResponseReceived
    | DataReceived
    | TrailersReceived
    | StreamReset
    | StreamDrained
    | SettingsReceived
    | SettingsAcknowledged
    | PingAcknowledged
    | GoAwayReceived
    | ConnectionFailed
)
