"""Large JSON response bodies, which are built in steps, held in memory once and streamed to any number of clients."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final, Self

import msgspec

from quorate.common.runtime.memory import RESPONSES, MemoryBudget
from quorate.services.consul.errors import ConsulError

CHUNK_BYTES: Final = 64 << 10
"""Each connection may buffer a copy of one chunk."""
MIN_LARGE_BODY_BYTES: Final = 256 << 10
"""A smaller body is sent in one piece, even while larger ones use up the memory for responses."""


class LargeBody:
    """The chunks of a body. Its memory is charged to one connection: the oldest of those that still receive it."""

    def __init__(self, chunks: Sequence[bytes]) -> None:
        self._chunks = chunks
        self._size_bytes = sum(map(len, chunks))
        self._receivers: dict[object, Callable[[int], None]] = {}

    def join(self) -> bytes:
        return b"".join(self._chunks)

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


class BodyWriter:
    """Encodes a list one item at a time. Inside its `with` block, the memory is charged to the budget for responses.

    Items may repeat stored data, so a list can be far larger than the store. A method that would exceed the budget
    raises `ConsulError` with `advice`.
    """

    def __init__(self, memory: MemoryBudget, advice: str, is_pretty: bool) -> None:
        self.size_bytes = 0
        self._budget = memory.for_use(RESPONSES)
        self._advice = advice
        self._is_pretty = is_pretty
        self._chunks: list[bytes] = []
        self._buffer = bytearray()
        self._delimiter = b""
        self._charged_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._budget.charge(-self._charged_bytes)

    def begin(self, opening: bytes) -> None:
        """Start a list or a map with a text that ends with its opening bracket."""
        self._write(self._delimiter + opening)
        self._delimiter = b""

    def end(self, closing: bytes) -> None:
        self._write(closing)
        self._delimiter = b","

    def add(self, item: Any, name: str | None = None) -> int:
        """Append an item to a list or, with a name, to a map. Return the size of its encoding."""
        return self.add_encoded(msgspec.json.encode(item), name)

    def add_all(self, items: Sequence[Any]) -> int:
        """Append items to a list, and return the size of their encoding."""
        if self._is_pretty or not items:
            return sum(map(self.add, items))
        return self.add_encoded(msgspec.json.encode(items)[1:-1])

    def add_encoded(self, data: bytes, name: str | None = None) -> int:
        """Like `add`, for an item that already is JSON."""
        if self._is_pretty:
            data = msgspec.json.format(data, indent=4) + b"\n"
        if name is not None:
            data = b"%b:%b" % (msgspec.json.encode(name), data)
        self._write(self._delimiter + data)
        self._delimiter = b","
        return len(data)

    def charge(self, size_bytes: int) -> None:
        """Count memory that is held for the response."""
        self._charged_bytes += size_bytes
        self._budget.charge(size_bytes)
        if self._budget.is_exceeded and self._charged_bytes >= MIN_LARGE_BODY_BYTES:
            raise ConsulError(500, f"the response is too large (limits.memory_bytes); {self._advice}")

    def finish(self) -> msgspec.Raw | LargeBody:
        chunks = [*self._chunks, bytes(self._buffer)]
        return LargeBody(chunks) if self.size_bytes >= MIN_LARGE_BODY_BYTES else msgspec.Raw(b"".join(chunks))

    def _write(self, data: bytes) -> None:
        self._buffer += data
        self.size_bytes += len(data)
        if len(self._buffer) >= CHUNK_BYTES:
            self._chunks.append(bytes(self._buffer))
            self._buffer.clear()
            self.charge(len(self._chunks[-1]))
