"""Caches the encoded instances of services, which clients read far more often than they change.

A hit does not weaken a read. The cache is consulted where the store would be, after the read index and after the token
has been resolved, and a response is reused only while the index of its result is unchanged.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final, NamedTuple

from quorate.common.runtime.memory import CACHE
from quorate.services.consul.api.blocking import Found
from quorate.services.consul.backend import Backend, Component

ENTRY_OVERHEAD_BYTES: Final = 600


class CacheKey(NamedTuple):
    """Everything in a request that affects its response."""

    path: str
    query: str
    token: str


class _Entry(NamedTuple):
    indexes: Sequence[int]
    found: Found
    size_bytes: int


class ResponseCache(Component):
    """The least-recently-used cache of response bodies of one node's Consul API."""

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._budget = backend.config.memory.for_use(CACHE)
        self._entries: OrderedDict[CacheKey, _Entry] = OrderedDict()

    def get(self, key: CacheKey, indexes: Sequence[int]) -> Found | None:
        """Return the result that was stored with the same key and indexes, if there is one."""
        entry = self._entries.get(key)
        if entry is None or entry.indexes != indexes:
            return None
        self._entries.move_to_end(key)
        return entry.found

    def put(self, key: CacheKey, indexes: Sequence[int], found: Found) -> None:
        """Store an encoded result. One of `indexes` must change whenever the response to the same request would."""
        if key in self._entries:
            self._remove(key)
        size_bytes = ENTRY_OVERHEAD_BYTES + sum(map(sys.getsizeof, key)) + len(found.value)
        self._entries[key] = _Entry(indexes, found, size_bytes)
        self._budget.charge(size_bytes)
        while self._budget.is_exceeded:
            self._remove(next(iter(self._entries)))

    def _remove(self, key: CacheKey) -> None:
        self._budget.charge(-self._entries.pop(key).size_bytes)
