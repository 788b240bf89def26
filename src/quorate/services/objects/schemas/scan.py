"""Finds out which parts of schemas have stored data on any shard, without running user code.

As in a listing, each shard reports the slots that it owned throughout its scan, and shards are queried until the
responses cover every slot. A shard that adopts slots inherits the fence of their source, so slots that move after their
scan cannot receive a fenced part either.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final, Protocol

import msgspec

from quorate.objects.protocol.schema_parts import SchemaPart, task_parts
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.api import Group, RejectReason
from quorate.services.common.schema_registry import SchemaFence
from quorate.services.common.shard_map import ShardId
from quorate.services.common.table import CHUNK_ROWS, Table
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.routing.messages import ScannedParts, ScanParts
from quorate.services.objects.routing.shard_client import RETRY_DELAY_S, ShardClient, ShardGone
from quorate.services.objects.store.commands import SetFence, object_part, parts_of
from quorate.services.objects.store.state import ApplyResult
from quorate.services.objects.store.store import ObjectsStore

NO_FENCE: Final = SchemaFence()


class ScannedShard(Protocol):
    """The parts of a `ShardFrontend` that a scan uses."""

    @property
    def store(self) -> ObjectsStore: ...

    @property
    def group(self) -> Group: ...

    async def submit(self, command: bytes, term: int | None = None) -> ApplyResult | RejectReason | None: ...

    async def read_index(self) -> bool: ...


class PartScanner:
    """Queries the leaders of all shards for the parts of schemas that they store, and serves such requests."""

    def __init__(self, locator: ShardLocator, client: ShardClient) -> None:
        self._locator: Final = locator
        self._client: Final = client
        client.register(ScanParts, _serve)

    async def find_stored(self, parts: tuple[SchemaPart, ...], fence: SchemaFence = NO_FENCE) -> set[SchemaPart]:
        """Return those of `parts` that have data. Each shard first logs `fence`. The caller must set a timeout."""
        is_missing = bytearray(b"\1" * SLOT_COUNT)
        stored: set[SchemaPart] = set()

        async def scan(shard: ShardId) -> None:
            with contextlib.suppress(ShardGone):
                response: ScannedParts = await self._client.request(shard, ScanParts(parts, fence))
                stored.update(response.parts)
                for start, end in response.slots:
                    is_missing[start:end] = bytes(end - start)

        while True:
            shard_map = self._locator.map
            ranges = [*shard_map.ranges, *shard_map.target]
            owners = {slots.shard: None for slots in ranges if is_missing.find(1, slots.start, slots.end) >= 0}
            await asyncio.gather(*map(scan, owners))
            if 1 not in is_missing:
                return stored
            self._locator.ask_next_peer(self._locator.owner(is_missing.find(1)))
            await asyncio.sleep(RETRY_DELAY_S)


async def _serve(shard: ScannedShard, request: ScanParts) -> ScannedParts | None:
    store = shard.store
    if store.fence.version < request.fence.version:
        command = msgspec.msgpack.encode(SetFence(request.fence))
        if not isinstance(await shard.submit(command, shard.group.leadership.term), int):
            return None
    elif not await shard.read_index():
        return None
    ownership_version, slots = store.ownership.version, store.ownership.ranges()
    # Prepared transactions come first, because their values move to the other tables.
    found = {
        part
        for attempt in store.prepared
        if (prepare := store.prepared.get(attempt.id)) is not None
        for part in parts_of(prepare.commit)
    }
    for part in request.parts:
        # Only the names of classes match the keys of objects.
        for keys in _chunks(store.objects, f"{part.name}\0".encode(), f"{part.name}\1".encode()):
            found.update([object_part(key, row[1]) for key in keys if (row := store.objects.get(key)) is not None])
            if part in found:
                break
            await asyncio.sleep(0)
    if request.parts:
        for keys in _chunks(store.tasks.rows, b"", None):
            found.update(*[task_parts(task.spec) for key in keys if (task := store.tasks.find(key)) is not None])
            await asyncio.sleep(0)
    if store.ownership.version != ownership_version:
        slots = ()
    return ScannedParts(tuple([part for part in request.parts if part in found]), tuple([each[:2] for each in slots]))


def _chunks(table: Table, start: bytes, end: bytes | None) -> Iterator[list[bytes]]:
    """Yield the keys in [start, end) in chunks. The table may change between them."""
    while keys := table.keys(start, end, CHUNK_ROWS):
        yield keys
        start = keys[-1] + b"\0"
