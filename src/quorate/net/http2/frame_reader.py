"""Parses an HTTP/2 byte stream into frames and complete header blocks (RFC 9113, section 4)."""

from __future__ import annotations

from typing import Protocol

from quorate.net.http2 import frames
from quorate.net.http2.errors import ErrorCode, ProtocolError
from quorate.net.http2.limits import Http2Limits


class FrameHandler(Protocol):
    """The callbacks through which a `FrameReader` delivers HTTP/2 header blocks, DATA frames and control frames.

    Header blocks come without padding and priority fields, while DATA payloads are unmodified. Every other frame is a
    control frame. Each callback may raise `ProtocolError`.
    """

    def on_header_block(self, block: bytes, stream_id: int, end_stream: bool, data: bytes, offset: int) -> int:
        """Handle a complete header block that ends at `data[offset]`.

        Returns:
            The offset at which parsing continues. It is greater than `offset` if the handler consumed following frames
            too.
        """
        ...

    def on_data(self, payload: bytes, flags: int, stream_id: int) -> None: ...

    def on_control(self, frame_type: int, payload: bytes, flags: int, stream_id: int) -> None: ...


class FrameReader:
    """Splits HTTP/2 input into frames and complete header blocks for a `FrameHandler`, enforcing size limits."""

    def __init__(self, limits: Http2Limits, is_server: bool) -> None:
        self._limits = limits
        self._buffer = bytearray()
        self._needed_bytes = frames.FRAME_HEADER_BYTES
        self._expects_preface = is_server
        self._expects_settings = True

        # The incomplete header block. While there is one, only its CONTINUATION frames are allowed.
        self._partial_block: bytearray | None = None
        self._block_frames = 0
        self._block_stream_id = 0
        self._block_ends_stream = False

    def read(self, data: bytes, handler: FrameHandler) -> None:
        """Deliver all frames that `data` completes. After a `ProtocolError`, the reader must not be used again."""
        # Parse the buffer only once it has the needed size, so that each byte is copied just twice however small the
        # reads are.
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed_bytes and not self._expects_preface:
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        offset = 0
        if self._expects_preface:
            if not frames.PREFACE.startswith(data[: len(frames.PREFACE)]):
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface")
            if len(data) < len(frames.PREFACE):
                self._buffer += data
                return
            self._expects_preface = False
            offset = len(frames.PREFACE)
        offset = self._read_frames(data, offset, handler)
        if offset < len(data):
            self._buffer += data[offset:]

    def _read_frames(self, data: bytes, offset: int, handler: FrameHandler) -> int:
        """Deliver all complete frames, and return the offset of the first incomplete one."""
        end = len(data)
        unpack = frames.FRAME_HEADER.unpack_from
        oversize_threshold = (self._limits.max_frame_bytes + 1) << 8
        while end - offset >= frames.FRAME_HEADER_BYTES:
            length_and_type, flags, stream_id = unpack(data, offset)
            if length_and_type >= oversize_threshold:
                raise ProtocolError(
                    ErrorCode.FRAME_SIZE_ERROR, f"frame of {length_and_type >> 8} bytes exceeds the maximum frame size"
                )
            start = offset + frames.FRAME_HEADER_BYTES
            stop = start + (length_and_type >> 8)
            if stop > end:
                self._needed_bytes = stop - offset
                return offset
            frame_type = length_and_type & 0xFF
            stream_id &= frames.MAX_STREAM_ID  # the top bit is reserved
            if self._partial_block is not None or self._expects_settings:
                self._check_expected(frame_type, flags, stream_id)
            if frame_type == frames.HEADERS:
                if flags == frames.END_HEADERS:
                    # Fast path: a request whose body follows.
                    offset = handler.on_header_block(data[start:stop], stream_id, False, data, stop)
                else:
                    offset = self._on_headers(data, start, stop, flags, stream_id, handler)
            elif frame_type == frames.DATA:
                handler.on_data(data[start:stop], flags, stream_id)
                offset = stop
            elif frame_type == frames.CONTINUATION:
                offset = self._on_continuation(data, start, stop, flags, handler)
            else:
                handler.on_control(frame_type, data[start:stop], flags, stream_id)
                offset = stop
        self._needed_bytes = frames.FRAME_HEADER_BYTES
        return offset

    def _check_expected(self, frame_type: int, flags: int, stream_id: int) -> None:
        """Check that the first frame is SETTINGS, and that only CONTINUATION follows an incomplete header block."""
        if self._expects_settings:
            if frame_type != frames.SETTINGS or flags & frames.ACK:
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "the first frame must be SETTINGS")
            self._expects_settings = False
        elif frame_type != frames.CONTINUATION or stream_id != self._block_stream_id:
            raise ProtocolError(
                ErrorCode.PROTOCOL_ERROR, "expected a CONTINUATION frame for the incomplete header block"
            )

    def _on_headers(self, data: bytes, start: int, stop: int, flags: int, stream_id: int, handler: FrameHandler) -> int:
        frame_end = stop
        if flags & (frames.PADDED | frames.HAS_PRIORITY):
            start, stop = content_bounds(data, start, stop, flags)
        end_stream = flags & frames.END_STREAM != 0
        if flags & frames.END_HEADERS:
            return handler.on_header_block(data[start:stop], stream_id, end_stream, data, frame_end)
        self._partial_block = bytearray(data[start:stop])
        self._block_frames = 1
        self._block_stream_id = stream_id
        self._block_ends_stream = end_stream
        return frame_end

    def _on_continuation(self, data: bytes, start: int, stop: int, flags: int, handler: FrameHandler) -> int:
        if self._partial_block is None:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without a preceding HEADERS frame")
        self._partial_block += data[start:stop]
        self._block_frames += 1
        limits = self._limits
        if len(self._partial_block) > limits.max_block_bytes or self._block_frames > limits.max_block_frames:
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "header block too long")
        if not flags & frames.END_HEADERS:
            return stop
        block = bytes(self._partial_block)
        self._partial_block = None
        return handler.on_header_block(block, self._block_stream_id, self._block_ends_stream, data, stop)


def content_bounds(data: bytes, start: int, stop: int, flags: int) -> tuple[int, int]:
    """Return the start and end of a frame's content, excluding the pad length, priority fields and padding."""
    if flags & frames.PADDED:
        padding = data[start] if start < stop else 0
        start += 1
        stop -= padding
    if flags & frames.HAS_PRIORITY:
        start += 5
    if start > stop:
        raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "padding exceeds the frame payload")
    return start, stop
