"""Encodes and decodes gRPC's length-prefixed messages: a compressed flag, a 4-byte length and the payload.

See Length-Prefixed-Message under "Requests" in the "gRPC over HTTP2" specification. HTTP/2 frame boundaries are
unrelated to message boundaries.
"""

from __future__ import annotations

import zlib
from struct import Struct
from typing import Final

from quorate.net.grpc.status import Code, GrpcError

PREFIX: Final = Struct(">BI")
PREFIX_BYTES: Final = PREFIX.size
MAX_MESSAGE_BYTES: Final = (1 << 32) - 1
"""The largest length that the prefix can express."""
_SHORT_PREFIXES: Final = tuple(PREFIX.pack(0, size) for size in range(256))
"""Precomputed prefixes for short messages, which make up most responses."""
IDENTITY: Final = "identity"
GZIP: Final = "gzip"
ENCODINGS: Final = (IDENTITY, GZIP)
_GZIP_WINDOW_BITS: Final = 31  # zlib's largest window, with a gzip header and trailer


def encode_message(message: bytes) -> bytes:
    """Return `message` uncompressed, with its length prefix."""
    size = len(message)
    if size < len(_SHORT_PREFIXES):
        return _SHORT_PREFIXES[size] + message
    return PREFIX.pack(0, size) + message


class MessageDecoder:
    """Incrementally decodes the length-prefixed gRPC messages in one direction of a call."""

    __slots__ = ("_buffer", "_encoding", "_max_message_bytes", "_needed_bytes")

    def __init__(self, max_message_bytes: int, encoding: str = IDENTITY) -> None:
        """Create a decoder for the call's `grpc-encoding`, which must be one of `ENCODINGS`."""
        assert encoding in ENCODINGS
        self._max_message_bytes = max_message_bytes
        self._encoding = encoding
        self._buffer = bytearray()
        self._needed_bytes = PREFIX_BYTES

    def feed(self, data: bytes) -> list[bytes]:
        """Return the messages that `data` completes.

        Raises:
            GrpcError: The call must end. The code is RESOURCE_EXHAUSTED as soon as a prefix declares an oversized
                message, and INTERNAL for an invalid prefix or corrupt gzip data.
        """
        buffer = self._buffer
        buffer += data
        if len(buffer) < self._needed_bytes:
            return []
        messages = []
        offset, size = 0, len(buffer)
        while size - offset >= PREFIX_BYTES:
            length = int.from_bytes(buffer[offset + 1 : offset + PREFIX_BYTES], "big")
            compressed_flag = buffer[offset]
            if compressed_flag > 1:
                raise GrpcError(Code.INTERNAL, f"grpc: received unexpected payload format {compressed_flag}")
            if length > self._max_message_bytes:
                raise message_too_large_error(length, self._max_message_bytes)
            end = offset + PREFIX_BYTES + length
            if end > size:
                self._needed_bytes = end - offset
                break
            message = bytes(buffer[offset + PREFIX_BYTES : end])
            messages.append(self._decompress(message) if compressed_flag else message)
            offset = end
        else:
            self._needed_bytes = PREFIX_BYTES
        del buffer[:offset]
        return messages

    @property
    def buffered_bytes(self) -> int:
        """Number of bytes buffered for an incomplete message."""
        return len(self._buffer)

    def _decompress(self, message: bytes) -> bytes:
        if self._encoding == IDENTITY:
            reason = "grpc: compressed flag set with identity or empty encoding"
            raise GrpcError(Code.INTERNAL, reason)
        limit_bytes = self._max_message_bytes
        decompressor = zlib.decompressobj(_GZIP_WINDOW_BITS)
        try:
            decompressed = decompressor.decompress(message, limit_bytes + 1)
        except zlib.error as error:
            raise GrpcError(Code.INTERNAL, f"grpc: failed to decompress the received message {error}") from error
        if len(decompressed) > limit_bytes:
            raise message_too_large_error(len(decompressed), limit_bytes)
        if not decompressor.eof:
            raise GrpcError(Code.INTERNAL, "grpc: failed to decompress the received message: unexpected EOF")
        return decompressed


def message_too_large_error(length: int, limit_bytes: int) -> GrpcError:
    """Return the error for an oversized message, with the same text as in grpc-go."""
    return GrpcError(Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({length} vs. {limit_bytes})")
