"""A large gRPC message that is encoded chunk by chunk, as the client reads it.

gRPC sends the length of a message before its content. The size of every part is therefore known in advance, but the
bytes of a part do not have to exist until they are sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from quorate.net.grpc.status import Code, GrpcError

CHUNK_BYTES: Final = 64 << 10
PART_OVERHEAD_BYTES: Final = 256
"""Approximate memory use of a `DeferredPart` or a `memoryview` itself."""
REFERENCE_BYTES: Final = 8


class DeferredPart:
    """A part of a large gRPC response that is encoded only when it is sent, from immutable items already stored."""

    __slots__ = ("encode", "held_bytes", "size_bytes")

    def __init__(self, encode: Callable[[], bytes], size_bytes: int, item_count: int) -> None:
        self.encode: Final = encode
        """Returns exactly `size_bytes` bytes, and takes less than about a millisecond."""
        self.size_bytes: Final = size_bytes
        self.held_bytes: Final = PART_OVERHEAD_BYTES + REFERENCE_BYTES * item_count

    def __len__(self) -> int:
        return self.size_bytes


Part: TypeAlias = bytes | memoryview | DeferredPart
"""A `memoryview` refers to a value that the service already stores, so its content is not counted as held memory."""


def part_held_bytes(part: Part) -> int:
    """Return the memory that a part occupies until it is sent."""
    if isinstance(part, bytes):
        return len(part)
    return part.held_bytes if isinstance(part, DeferredPart) else PART_OVERHEAD_BYTES


def encode_part(part: Part) -> bytes | memoryview:
    return part.encode() if isinstance(part, DeferredPart) else part


class ChunkedMessage:
    """The unsent remainder of a large gRPC message, which can be read once, chunk by chunk."""

    __slots__ = ("__weakref__", "_error", "_offset", "_parts", "held_bytes", "size_bytes")

    def __init__(self, parts: Iterable[Part]) -> None:
        self._parts = deque(parts)
        self._offset = 0
        """Bytes of the first part that were already read."""
        self._error: tuple[Code, str] | None = None
        self.size_bytes = sum(map(len, self._parts))
        """Bytes that remain to be read."""
        self.held_bytes = sum(map(part_held_bytes, self._parts))
        """Memory that the remaining parts occupy."""

    def read_chunk(self) -> bytes:
        """Return up to `CHUNK_BYTES` more bytes, encoding at most one deferred part. Return b"" at the end.

        Raises:
            GrpcError: The message was aborted.
        """
        if self._error is not None:
            raise GrpcError(*self._error)
        parts = self._parts
        slices: list[bytes | memoryview] = []
        remaining_bytes = CHUNK_BYTES
        has_encoded = False
        while parts and remaining_bytes:
            part = parts[0]
            if isinstance(part, DeferredPart):
                if has_encoded:
                    break
                has_encoded = True
                encoded = part.encode()
                assert len(encoded) == part.size_bytes > 0, (
                    "the encoded part does not match the declared message length"
                )
                self.held_bytes += len(encoded) - part.held_bytes
                parts[0] = part = encoded
            is_whole = not self._offset and len(part) <= remaining_bytes
            if remaining_bytes < CHUNK_BYTES and not is_whole:
                break  # A chunk that consists of one whole part needs no copy.
            part_slice = part if is_whole else memoryview(part)[self._offset : self._offset + remaining_bytes]
            slices.append(part_slice)
            remaining_bytes -= len(part_slice)
            self._offset += len(part_slice)
            if self._offset == len(part):
                self.held_bytes -= part_held_bytes(parts.popleft())
                self._offset = 0
        self.size_bytes -= CHUNK_BYTES - remaining_bytes
        return b"".join(slices)

    def read_all(self) -> bytes:
        """Return the whole remainder. Use this only for a message that is known to be small."""
        return b"".join(iter(self.read_chunk, b""))

    def abort(self, code: Code, message: str) -> None:
        """Release the remaining parts. The call ends with this status when the next chunk is read."""
        if self.size_bytes:
            self._error = (code, message)
            self._parts.clear()
            self.held_bytes = 0
