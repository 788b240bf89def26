"""Tests that the slot map plans even assignments, and reaches them batch by batch."""

from __future__ import annotations

from msgspec.structs import replace

from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.shard_map import ShardMap, balanced_ranges


def test_reshards_move_as_few_slots_as_possible_and_reach_an_even_assignment() -> None:
    shard_map = ShardMap({0: 0})
    for shards in ([0, 1, 2], [*range(7)], [0, 2, 7], [0]):
        before, target = shard_map.slot_counts(), balanced_ranges(shard_map.ranges, shards)
        shard_map = replace(shard_map, groups=dict.fromkeys([*before, *shards], 0), target=target)
        moved_count = 0
        while (move := shard_map.next_move()) is not None:
            batch = replace(move, end=min(move.end, move.start + 1_000))
            assert (shard_map.owner(batch.start), batch.version) == (batch.source, shard_map.version + 1)
            shard_map = shard_map.with_move(batch)
            assert shard_map.owner(batch.start) == shard_map.owner(batch.end - 1) == batch.target
            moved_count += batch.end - batch.start
        after = shard_map.slot_counts()
        assert (shard_map.ranges, shard_map.target) == (target, ())
        assert sum(after.values()) == SLOT_COUNT
        assert all(after[shard] - SLOT_COUNT // len(shards) in (0, 1) for shard in shards)
        assert moved_count == sum(max(count - after[shard], 0) for shard, count in before.items())
        assert balanced_ranges(target, shards) == target
