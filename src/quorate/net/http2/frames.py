"""HTTP/2 frame types, flags and settings, and encoders for simple frames (RFC 9113, sections 4 and 6)."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA: Final = 0x0
HEADERS: Final = 0x1
PRIORITY: Final = 0x2
RST_STREAM: Final = 0x3
SETTINGS: Final = 0x4
PUSH_PROMISE: Final = 0x5
PING: Final = 0x6
GOAWAY: Final = 0x7
WINDOW_UPDATE: Final = 0x8
CONTINUATION: Final = 0x9

ACK: Final = 0x1
END_STREAM: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
HAS_PRIORITY: Final = 0x20

SETTINGS_HEADER_TABLE_SIZE: Final = 0x1
SETTINGS_ENABLE_PUSH: Final = 0x2
SETTINGS_MAX_CONCURRENT_STREAMS: Final = 0x3
SETTINGS_INITIAL_WINDOW_SIZE: Final = 0x4
SETTINGS_MAX_FRAME_SIZE: Final = 0x5
SETTINGS_MAX_HEADER_LIST_SIZE: Final = 0x6

DEFAULT_WINDOW_BYTES: Final = 65_535
DEFAULT_FRAME_BYTES: Final = 16_384
MAX_FRAME_BYTES: Final = (1 << 24) - 1
MAX_WINDOW_BYTES: Final = (1 << 31) - 1
MAX_STREAM_ID: Final = (1 << 31) - 1

FRAME_HEADER: Final = struct.Struct(">IBI")
"""The 9-byte frame header: `length << 8 | type`, flags, and the stream id, whose top bit is reserved."""
FRAME_HEADER_BYTES: Final = FRAME_HEADER.size
UINT32: Final = struct.Struct(">I")
SHORT_DATA_BYTES: Final = 256
"""Frame prefixes are precomputed for DATA payloads shorter than this, which covers most responses."""
SETTING: Final = struct.Struct(">HI")
_WINDOW_UPDATE: Final = struct.Struct(">IBII")
_GOAWAY: Final = struct.Struct(">IBIII")


def settings(values: Iterable[tuple[int, int]]) -> bytes:
    payload = b"".join(SETTING.pack(identifier, value) for identifier, value in values)
    return FRAME_HEADER.pack(len(payload) << 8 | SETTINGS, 0, 0) + payload


SETTINGS_ACK: Final = FRAME_HEADER.pack(SETTINGS, ACK, 0)


def frame_prefix(size: int, frame_type: int, flags: int) -> bytes:
    """Return a frame header without its stream id."""
    return FRAME_HEADER.pack(size << 8 | frame_type, flags, 0)[:5]


def ping(payload: bytes, flags: int = 0) -> bytes:
    return FRAME_HEADER.pack(8 << 8 | PING, flags, 0) + payload


def rst_stream(stream_id: int, code: int) -> bytes:
    return FRAME_HEADER.pack(4 << 8 | RST_STREAM, 0, stream_id) + UINT32.pack(code)


def window_update(stream_id: int, increment: int) -> bytes:
    return _WINDOW_UPDATE.pack(4 << 8 | WINDOW_UPDATE, 0, stream_id, increment)


def goaway(last_stream_id: int, code: int, debug_data: bytes = b"") -> bytes:
    return _GOAWAY.pack((8 + len(debug_data)) << 8 | GOAWAY, 0, 0, last_stream_id, code) + debug_data


def header_frames(stream_id: int, block: bytes, end_stream: bool, max_frame_bytes: int) -> bytes:
    """Encode a header block as a HEADERS frame, followed by CONTINUATION frames if it does not fit."""
    flags = END_STREAM if end_stream else 0
    if len(block) <= max_frame_bytes:
        return FRAME_HEADER.pack(len(block) << 8 | HEADERS, flags | END_HEADERS, stream_id) + block
    parts = [FRAME_HEADER.pack(max_frame_bytes << 8 | HEADERS, flags, stream_id), block[:max_frame_bytes]]
    for start in range(max_frame_bytes, len(block), max_frame_bytes):
        fragment = block[start : start + max_frame_bytes]
        is_last = start + max_frame_bytes >= len(block)
        parts += (
            FRAME_HEADER.pack(len(fragment) << 8 | CONTINUATION, END_HEADERS if is_last else 0, stream_id),
            fragment,
        )
    return b"".join(parts)
