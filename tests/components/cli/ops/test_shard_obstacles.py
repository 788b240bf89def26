"""Tests the reasons that `quorate shard` gives for a change that is waiting."""

from __future__ import annotations

from quorate.cli.ops.shard import _obstacles
from quorate.net.wire.admin import ShardList, ShardStatus


def test_blocked_slot_move_names_both_shards_and_the_reason() -> None:
    shards = tuple(
        ShardStatus(n, n, 0, (), (1,), (), (), False, 1, {"move_obstacle_shard": 1}, move_obstacle=obstacle)
        for n, obstacle in enumerate([None, "from_a_newer_release", "quota"])
    )
    assert _obstacles(ShardList(1, shards, (), None, 1, "")) == [
        "slots cannot move from shard 2 to shard 1 yet: they would exceed the storage quota of shard 1"
    ]
