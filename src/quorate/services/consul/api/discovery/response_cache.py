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
    summary: Service
    """Only the fields that `Listing.is_visible` needs."""
    is_passing: bool
    json: bytes
    size_bytes: int

    @classmethod
    def create(cls, indexes: tuple[int, int], service: Service, is_passing: bool, item: Json) -> EncodedInstance:
        # Copy the JSON, because msgspec's encoder returns an object that holds up to 1.5 times its length.
        json = memoryview(msgspec.json.encode(item)).tobytes()
        node, name, tags = service.node, service.name, service.tags
        # A character needs up to four bytes.
        text_bytes = _STRING_BYTES * len(tags) + 4 * sum(map(len, (node, name, *tags)))
        size_bytes = ENTRY_OVERHEAD_BYTES + len(json) + text_bytes
        return cls(indexes, Service(node, "", name, tags), is_passing, json, size_bytes)


class ResponseCache(Component):
    """The least-recently-used cache of response bodies and instances of one node's Consul API."""

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._budget = backend.config.memory.for_use(CACHE)
        self._entries: OrderedDict[CacheKey, _Entry] = OrderedDict()
        self._instances: OrderedDict[bytes, EncodedInstance] = OrderedDict()
        self._instance_bytes = 0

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

    def put_instance(self, key: bytes, instance: EncodedInstance) -> None:
        if key in self._instances:
            self._charge_instance(key, self._instances.pop(key), -1)
        self._instances[key] = instance
        self._charge_instance(key, instance, 1)
        self._evict()

    def _charge_instance(self, key: bytes, instance: EncodedInstance, sign: int) -> None:
        size_bytes = sign * (len(key) + instance.size_bytes)
        self._instance_bytes += size_bytes
        self._budget.charge(size_bytes)

    def _evict(self) -> None:
        """Evict from the kind that uses more memory, so that neither responses nor instances displace the other."""
        while self._budget.is_exceeded:
            if 2 * self._instance_bytes > self._budget.used_bytes:
                self._charge_instance(*self._instances.popitem(last=False), -1)
            else:
                self._remove(next(iter(self._entries)))

    def _remove(self, key: CacheKey) -> None:
        self._budget.charge(-self._entries.pop(key).size_bytes)
