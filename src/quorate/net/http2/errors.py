"""HTTP/2 error codes (RFC 9113, section 7) and the exception for connection errors."""

from __future__ import annotations

import enum


class ErrorCode(enum.IntEnum):
    """The HTTP/2 error code in an RST_STREAM or GOAWAY frame.

    Peers may send unknown codes, so events carry plain integers.
    """

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    INTERNAL_ERROR = 0x2
    FLOW_CONTROL_ERROR = 0x3
    SETTINGS_TIMEOUT = 0x4
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    CANCEL = 0x8
    COMPRESSION_ERROR = 0x9
    CONNECT_ERROR = 0xA
    ENHANCE_YOUR_CALM = 0xB
    INADEQUATE_SECURITY = 0xC
    HTTP_1_1_REQUIRED = 0xD


class ProtocolError(Exception):
    """An HTTP/2 connection error caused by the peer. It is always caught within this package."""

    def __init__(self, code: ErrorCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code
        self.reason = reason
