"""Builds the HTTP/2 connection preface and validates the peer's SETTINGS (RFC 9113, section 6.5)."""

from __future__ import annotations

from quorate.net.http2 import frames
from quorate.net.http2.errors import ErrorCode, ProtocolError
from quorate.net.http2.limits import Http2Limits


def encode_preface(limits: Http2Limits, is_server: bool) -> bytes:
    """Return an endpoint's first bytes: the client preface if applicable, SETTINGS and the connection WINDOW_UPDATE."""
    values = [
        (frames.SETTINGS_INITIAL_WINDOW_SIZE, limits.stream_window_bytes),
        (frames.SETTINGS_MAX_FRAME_SIZE, limits.max_frame_bytes),
        (frames.SETTINGS_MAX_HEADER_LIST_SIZE, limits.max_header_list_bytes),
    ]
    if is_server:
        values.append((frames.SETTINGS_MAX_CONCURRENT_STREAMS, limits.max_streams))
    else:
        values.append((frames.SETTINGS_ENABLE_PUSH, 0))
    output = frames.settings(values) if is_server else frames.PREFACE + frames.settings(values)
    increment = limits.connection_window_bytes - frames.DEFAULT_WINDOW_BYTES
    return output + frames.window_update(0, increment) if increment else output


def parse_settings(payload: bytes, is_server: bool) -> dict[int, int]:
    """Return the last value of each setting in a SETTINGS payload. Raise `ProtocolError` if one is invalid.

    Only the last value is observable, and applying each would let one frame resize all windows 2,730 times. Unknown
    settings are included, and callers ignore them.
    """
    if len(payload) % frames.SETTING.size:
        raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS payload length is not a multiple of 6")
    values: dict[int, int] = {}
    for identifier, value in frames.SETTING.iter_unpack(payload):
        if identifier == frames.SETTINGS_ENABLE_PUSH and value > (1 if is_server else 0):
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "bad SETTINGS_ENABLE_PUSH")
        if identifier == frames.SETTINGS_INITIAL_WINDOW_SIZE and value > frames.MAX_WINDOW_BYTES:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "bad SETTINGS_INITIAL_WINDOW_SIZE")
        if (
            identifier == frames.SETTINGS_MAX_FRAME_SIZE
            and not frames.DEFAULT_FRAME_BYTES <= value <= frames.MAX_FRAME_BYTES
        ):
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "bad SETTINGS_MAX_FRAME_SIZE")
        values[identifier] = value
    return values
