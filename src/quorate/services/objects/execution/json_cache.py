"""Caches the JSON form of objects, so that repeated reads of an unchanged object need no worker."""

from __future__ import annotations

from typing import Final

from quorate.objects.protocol.messages import ObjectName

MAX_ENTRIES: Final = 10_000
MAX_SIZE_BYTES: Final = 64 << 20


class JsonCache:
    """A bounded FIFO cache of replicated objects' JSON, so that repeated reads of one revision need no worker."""

    def __init__(self) -> None:
        self._entries: dict[ObjectName, tuple[int, bytes]] = {}
        """Maps each object to its revision and its whole state as JSON."""
        self._size_bytes = 0

    def get(self, target: ObjectName, revision: int) -> bytes | None:
        cached_revision, body = self._entries.get(target, (0, b""))
        return body if cached_revision == revision else None

    def put(self, target: ObjectName, revision: int, body: bytes) -> None:
        self._evict(target)
        self._entries[target] = revision, body
        self._size_bytes += len(body)
        while len(self._entries) > MAX_ENTRIES or self._size_bytes > MAX_SIZE_BYTES:
            self._evict(next(iter(self._entries)))

    def _evict(self, target: ObjectName) -> None:
        _, body = self._entries.pop(target, (0, b""))
        self._size_bytes -= len(body)
