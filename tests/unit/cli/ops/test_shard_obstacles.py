"""Tests the reasons that `quorate shard` gives for a change that is waiting."""

from __future__ import annotations

from quorate.cli.ops.shard import _obstacles
from quorate.net.wire.admin import ShardList, ShardStatus
from quorate.services.common.shard_map import MoveObstacle


def test_blocked_slot_move_names_both_shards_and_the_reason() -> None:
    stats = [{}, {"move_obstacle": 0}, {"move_obstacle": int(MoveObstacle.QUOTA), "move_obstacle_shard": 1}]
    shards = tuple(ShardStatus(n, n, 0, (), (1,), (), (), False, 1, stats[n]) for n in range(3))
    assert _obstacles(ShardList(1, shards, (), None, 1, "")) == [
        "slots cannot move from shard 2 to shard 1 yet: they would exceed the storage quota of shard 1"
    ]
