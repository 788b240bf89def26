"""A large JSON response body, which is held in memory once and streamed to any number of clients."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

CHUNK_BYTES: Final = 64 << 10
"""Each connection may buffer a copy of one chunk."""
MIN_LARGE_BODY_BYTES: Final = 256 << 10


class LargeBody:
    """The chunks of a body. Its memory is charged to one connection: the oldest of those that still receive it."""

    def __init__(self, chunks: Sequence[bytes]) -> None:
        self._chunks = chunks
        self._size_bytes = sum(map(len, chunks))
        self._receivers: dict[object, Callable[[int], None]] = {}

    async def stream(self, set_held_bytes: Callable[[int], None]) -> AsyncIterator[bytes]:
        """Yield the chunks for one client. The argument is that of its HTTP request."""
        receiver = object()
        self._receivers[receiver] = set_held_bytes
        try:
            self._charge_oldest()
            for chunk in self._chunks:
                yield chunk
        finally:
            del self._receivers[receiver]
            self._charge_oldest()

    def _charge_oldest(self) -> None:
        if self._receivers:
            next(iter(self._receivers.values()))(self._size_bytes)
