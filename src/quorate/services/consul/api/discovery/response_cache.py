"""Caches the encoded instances of services, which clients read far more often than they change.

A hit does not weaken a read. The cache is consulted where the store would be, after the read index and after the token
has been resolved, and a response is reused only while the index of its result is unchanged.

A change usually affects one instance of many. The health of each instance is therefore cached too, so that the next
response encodes only those that have changed. All callers share these entries: a query reads the index of each instance
from the store, and applies its own permissions and parameters.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from quorate.common.runtime.memory import CACHE
from quorate.services.consul.api.blocking import Found
from quorate.services.consul.api.discovery.json_forms import Json
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.store.catalog_rows import Service

ENTRY_OVERHEAD_BYTES: Final = 600
_STRING_BYTES: Final = 64
_encoder: Final = msgspec.json.Encoder()


class CacheKey(NamedTuple):
    """Everything in a request that affects its response."""

    path: str
    query: str
    token: str


class _Entry(NamedTuple):
    indexes: Sequence[int]
    found: Found
    size_bytes: int


class EncodedInstance(msgspec.Struct, frozen=True, gc=False):
    """An item of /v1/health/service as JSON."""

    indexes: tuple[int, int]
    """The index of its `catalog_rows.instance_key`, and the store's `min_index`."""
    node: str
    name: str
    tags: tuple[str, ...]
    is_passing: bool
    json: bytes
    size_bytes: int


class ResponseCache(Component):
    """The least-recently-used cache of response bodies and instances of one node's Consul API."""

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._budget = backend.config.memory.for_use(CACHE)
        self._entries: OrderedDict[CacheKey, _Entry] = OrderedDict()
        self._instances: OrderedDict[bytes, EncodedInstance] = OrderedDict()
        self._instance_bytes = 0
        self._buffer = bytearray()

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
        self._evict()

    def get_instance(self, key: bytes, indexes: tuple[int, int]) -> EncodedInstance | None:
        instance = self._instances.get(key)
        if instance is None or instance.indexes != indexes:
            return None
        self._instances.move_to_end(key)
        return instance

    def put_instance(
        self, key: bytes, indexes: tuple[int, int], service: Service, is_passing: bool, item: Json
    ) -> bytes:
        """Encode and store an instance, and return its JSON."""
        _encoder.encode_into(item, self._buffer)  # The result of `encode` holds up to 1.5 times its length.
        json, node, name, tags = bytes(self._buffer), service.node, service.name, service.tags
        # The node and the name are parts of the key. A character needs up to four bytes.
        size_bytes = ENTRY_OVERHEAD_BYTES + len(json) + 5 * len(key)
        if tags:
            size_bytes += _STRING_BYTES * len(tags) + 4 * sum(map(len, tags))
        old = self._instances.pop(key, None)
        self._instances[key] = EncodedInstance(indexes, node, name, tags, is_passing, json, size_bytes)
        if old is None or old.size_bytes != size_bytes:
            self._charge_instances(size_bytes - (0 if old is None else old.size_bytes))
            self._evict()
        return json

    def _charge_instances(self, size_bytes: int) -> None:
        self._instance_bytes += size_bytes
        self._budget.charge(size_bytes)

    def _evict(self) -> None:
        """Evict from the kind that uses more memory, so that neither responses nor instances displace the other."""
        while self._budget.is_exceeded:
            if 2 * self._instance_bytes > self._budget.used_bytes:
                self._charge_instances(-self._instances.popitem(last=False)[1].size_bytes)
            else:
                self._remove(next(iter(self._entries)))

    def _remove(self, key: CacheKey) -> None:
        self._budget.charge(-self._entries.pop(key).size_bytes)
