"""Tests the reconciliation of slots after a shard recovery, on stores without replication."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import msgspec

from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.shard_map import ShardMap, SlotMove, SlotRange
from quorate.services.objects.resharding.reconciliation import on_reconcile, reconcile_shards
from quorate.services.objects.routing.messages import ReconcileSlots
from quorate.services.objects.store.commands import Adopt, Command, Commit, EnableOutbound, Release, object_key
from quorate.services.objects.store.state import ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.sharded import Reconciliation

KEY = object_key(ObjectName("cell", "apples"))
FIRST_INDEX = 1_000
MAP = ShardMap({0: 5, 1: 6}, 1, target=(SlotRange(0, SLOT_COUNT, 1),))
MOVE = SlotMove(2, 0, 1, 0, SLOT_COUNT)


def apply(store: ObjectsStore, command: Command) -> ApplyResult:
    return store.apply([msgspec.msgpack.encode(command)], 1)[0]


class Shards:
    """The stores of a map's shards, which stand in for a `ShardClient`."""

    def __init__(self, shard_map: ShardMap = MAP) -> None:
        self.map = shard_map
        self.stores = {shard: ObjectsStore(shard) for shard in shard_map.groups}
        self.in_flight = self.max_in_flight = 0

    async def request(self, shard: int, request: ReconcileSlots) -> Any:
        async def submit(command: bytes, term: int) -> ApplyResult:
            return self.stores[shard].apply([command], 1)[0]

        self.in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self.in_flight)
        await asyncio.sleep(0)
        self.in_flight -= 1
        group = SimpleNamespace(leadership=SimpleNamespace(term=1))
        return await on_reconcile(
            cast(Any, SimpleNamespace(store=self.stores[shard], group=group, submit=submit)), request
        )

    def move_without_recording(self) -> None:
        """Write an object on shard 0, and let shard 1 adopt it."""
        source, target = self.stores[0], self.stores[1]
        apply(source, Commit((), ((KEY, b"1"),)))
        apply(source, Release(MOVE))
        apply(target, Adopt(MOVE, [(KEY, 1, b"1")], source=source.source_state()))
        assert target.ownership.owns_all

    def recover(self, shard: int, version: int, *, has_data: bool = True) -> Reconciliation:
        if not has_data:
            self.stores[shard] = ObjectsStore(shard)
        self.stores[shard].start_epoch(FIRST_INDEX, version, has_data=has_data)
        return asyncio.run(reconcile_shards(cast(Any, self), self.map, [shard], version))


def test_source_that_takes_slots_back_does_not_reuse_the_revisions_of_the_target() -> None:
    shards = Shards()
    shards.move_without_recording()
    assert shards.recover(1, 3, has_data=False) == Reconciliation(None, ())
    revision = apply(shards.stores[0], Commit((), ((KEY, b"2"),)))
    assert isinstance(revision, int) and revision > FIRST_INDEX


def test_source_keeps_its_rows_in_case_the_target_is_lost_before_the_recovery_has_finished() -> None:
    shards = Shards()
    shards.move_without_recording()
    assert shards.recover(1, 3) == Reconciliation(MOVE, ())
    assert shards.stores[0].ownership.released == MOVE and not shards.stores[0].ownership.slot_count
    assert shards.recover(1, 4, has_data=False) == Reconciliation(None, ())
    assert shards.stores[0].ownership.owns_all and shards.stores[0].objects.get(KEY) == (FIRST_INDEX, b"1")


def test_outbound_requests_of_a_recovered_shard_stay_paused_when_the_reshard_moves_them() -> None:
    shards = Shards(ShardMap({0: 5, 1: 6, 2: 7}, 1, target=(SlotRange(0, 10, 1), SlotRange(10, SLOT_COUNT, 2))))
    for store in shards.stores.values():
        apply(store, EnableOutbound())  # After an earlier restore.
    shards.recover(0, 3)
    for move in (SlotMove(4, 0, 1, 0, 10), SlotMove(5, 0, 2, 10, SLOT_COUNT)):
        apply(shards.stores[move.target], Adopt(move, source=shards.stores[0].source_state()))
        assert shards.stores[move.target].outbound_paused


def test_shards_are_reconciled_concurrently_so_that_many_distant_ones_fit_into_a_round() -> None:
    shards = Shards(ShardMap({shard: shard + 5 for shard in range(20)}, 1))
    asyncio.run(reconcile_shards(cast(Any, shards), shards.map, [*shards.stores], 3))
    assert shards.max_in_flight == 20


def test_lost_slots_are_reported_by_the_recovery_that_lost_them_even_if_it_needs_a_second_epoch() -> None:
    shards = Shards(ShardMap({0: 5}, 1))
    assert shards.recover(0, 3, has_data=False).lost_slots == ((0, SLOT_COUNT),)
    assert shards.recover(0, 5).lost_slots == ((0, SLOT_COUNT),)
    shards.map = ShardMap({0: 5}, 5)  # The recovery has finished.
    assert not shards.recover(0, 8).lost_slots
