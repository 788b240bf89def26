"""Compares the pages of keys, queries and tasks with a sorted list, while the rows are spread unevenly over shards.

Hashing spreads keys so evenly that a shard rarely exceeds its share of a page, unless the keys share a hash tag.
"""

from __future__ import annotations

from itertools import product
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from quorate.objects.protocol.indexes import Condition, Query, with_entries
from quorate.objects.protocol.messages import TaskSpec
from quorate.objects.protocol.session_token import NO_TOKEN
from quorate.objects.protocol.slots import SLOT_COUNT, extend_to_slot
from quorate.services.api import ConsistencyLevel
from quorate.services.common.shard_map import SlotRange
from quorate.services.objects.execution.result import STRONG_READ
from quorate.services.objects.routing import listing
from quorate.services.objects.store import indexes
from quorate.services.objects.store.commands import AttemptFailure, Commit, StoredTask
from quorate.services.objects.store.ownership import Ownership, SlotState
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import task_key
from quorate.services.objects.tasks import task_manager
from quorate.services.objects.tasks.task_manager import OPERATOR_ACCESS, TaskManager, TaskQuery
from tests.support.objects.store_helpers import apply
from tests.support.zookeeper.frontend_cluster import on_simulated_loop

pytestmark = pytest.mark.parametrize("layout", ["0000000000", "1000000002", "0000011111", "0001020111", "0----1-000"])
"""The shard of each row, in the order of the keys. A dash is a deleted row of which shard 0 still has an old copy."""

RANGES = [SlotRange(start=n * SLOT_COUNT // 4, end=(n + 1) * SLOT_COUNT // 4, shard=n) for n in range(4)]
LIMITS = (2, 5, 10)


@pytest.fixture(autouse=True)
def _small_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "MIN_ROWS_PER_SHARD", 1)
    monkeypatch.setattr(listing, "session_token", lambda *_: NO_TOKEN)
    monkeypatch.setattr(task_manager, "MAX_SCAN_ROWS", 3)


def value_of(number: int) -> bytes:
    return b"\x04%d" % (number % 3)


class Shards:
    """Real stores with one object and one task for each row, behind a fake `ShardLocator` and `ShardClient`."""

    map = SimpleNamespace(version=1, groups=range(len(RANGES)), ranges=RANGES, target=())

    def __init__(self, layout: str) -> None:
        self.numbers = [number for number, shard in enumerate(layout) if shard != "-"]
        self._handlers: dict[type, Any] = {}
        self._stores = [ObjectsStore() for _ in RANGES]
        for number, shard in enumerate(layout):
            holder, owner = (0, 3) if shard == "-" else (int(shard), int(shard))
            key = b"box\0" + extend_to_slot(str(number), RANGES[owner].start).encode()
            state = with_entries(b"\x94\0\0\0\x90", msgspec.msgpack.encode({"size 1": value_of(number)}))
            apply(self._stores[holder], Commit((), ((key, state),)))
            failure = AttemptFailure("error", 0, is_permanent=number % 3 > 0)
            task = StoredTask(TaskSpec(0, "activity:charge", b"%d" % number), key, failure=failure)
            self._stores[holder].tasks.add(task, task_key(0, number + 1, 0, 0), 1)
        for store, slots in zip(self._stores, RANGES, strict=True):
            store.ownership = Ownership([(slots.start, slots.end, SlotState.OWNED)])

    def register(self, request_type: type, handler: Any, **_: object) -> None:
        self._handlers[request_type] = handler

    async def request_any(self, shard: int, request: object, *_: object, **__: object) -> Any:
        replica = SimpleNamespace(
            store=self._stores[shard], has_caught_up=True, group=SimpleNamespace(wall_ms=int), read_gate=self
        )
        return await self._handlers[type(request)](replica, request)

    async def wait(self, options: object) -> object:
        return SimpleNamespace(level=ConsistencyLevel.STRONG, age_ms=0)


@pytest.mark.parametrize("page_end", ["count", "bytes", "time"])
def test_pages_list_every_object_once_and_in_order(layout: str, page_end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if page_end == "bytes":
        monkeypatch.setattr(listing, "MAX_PAGE_BYTES", 80)
    elif page_end == "time":
        monkeypatch.setattr(listing, "SEARCH_TIME_FRACTION", -1)
        monkeypatch.setattr(indexes, "MAX_EXAMINED", 3)
    shards: Any = Shards(layout)
    lister, large = listing.KeyLister(shards, shards), Condition("size 1", value_of(1), b"\x05")
    matches = [number for number in shards.numbers if value_of(number) >= large.start]
    expected = {
        Query("box"): shards.numbers,
        Query("box", (large,)): matches,
        Query("box", (large,), large): sorted(matches, key=value_of),
    }

    async def scenario() -> None:
        for ascending, direction, limit in product(expected, (1, -1), LIMITS if page_end == "count" else [5]):
            query = msgspec.structs.replace(ascending, is_descending=direction < 0)
            numbers, after = list[int](), b""
            for _ in layout:
                page = await lister.list(query, after, limit, STRONG_READ, 5)
                numbers, after = numbers + [int(key[0]) for key in page.keys], page.last_position
                assert len(page.keys) <= limit
                if not page.has_more:
                    break
                assert len(page.keys) == limit or page_end != "count"
            assert numbers == expected[ascending][::direction] and not page.has_more, (query, limit)

    on_simulated_loop(scenario)


@pytest.mark.parametrize(("limit", "max_scans"), [(2, 20), (10, 2)])
def test_pages_list_every_task_once_and_in_order(
    layout: str, limit: int, max_scans: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_manager, "MAX_SCANS_PER_PAGE", max_scans)
    shards: Any = Shards(layout)
    manager = TaskManager(shards, listing.KeyLister(shards, shards))

    async def scenario() -> None:
        for state, remainders in (("", (0, 1, 2)), ("pending", (0,)), ("failed", (1, 2))):
            ids, after = list[str](), ""
            for _ in layout:
                query = TaskQuery.parse({"state": state, "after": after, "limit": limit})
                tasks, after = msgspec.structs.astuple(await manager.list(query, OPERATOR_ACCESS, 5))
                ids += [task.id for task in tasks]
                if not after:
                    break
            assert ids == [task_key(0, n + 1, 0, 0).decode() for n in shards.numbers if n % 3 in remainders], state

    on_simulated_loop(scenario)
