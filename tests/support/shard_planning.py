"""A sharded cluster store, and the inputs with which the planner's tests drive it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from quorate.node.sharding.decisions import NodeHealth, Plan, Request, Reshard, plan
from quorate.services.common.quota import NodeUsage, Usage
from quorate.services.membership.commands import FinishSlotMove, StartReshard
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.sharding import replica_sets
from tests.support.membership_store import MembershipHarness


class View(NamedTuple):
    """A `NodeHealth` and a `Usage`, in which every node reports the same sizes."""

    live: frozenset[int]
    full: frozenset[int] = frozenset()
    stuck: frozenset[int] = frozenset()
    lost: frozenset[int] = frozenset()
    quota_bytes: Mapping[int, int] = {}
    """The other nodes have no limit."""
    shard_bytes: Mapping[int, int] = {}
    awaited: frozenset[int] = frozenset()
    at_quota: frozenset[int] = frozenset()


HEALTHY = View(frozenset(range(10)))


class RefusedError(Exception):
    """The planner has refused a request."""


class Sharded(MembershipHarness):
    def __init__(self, voters: int, placements: dict[int, tuple[int, ...]] | None = None) -> None:
        super().__init__(voters, [GroupRecord(0, "cluster", "raft"), GroupRecord(1, "objects", "raft")])
        if placements is not None:
            self.apply_ok(StartReshard(0, 1, "objects", len(placements), len(placements[0]), placements))
            self.finish()

    def plan(self, view: View, request: Request | None = None) -> Plan:
        quotas = dict.fromkeys(view.live, 1 << 60) | {**view.quota_bytes}
        nodes = {node: NodeUsage(quota, shard_bytes=view.shard_bytes) for node, quota in quotas.items()}
        return plan(self.store, NodeHealth(*view[:4], view.at_quota), Usage(nodes, view.awaited), request)

    def command(self, view: View, request: Request | None = None) -> Any:
        """Return the planned command. Raises `RefusedError`."""
        result = self.plan(view, request)
        if result.refusal is not None:
            raise RefusedError(result.refusal)
        return result.command

    def reshard(self, shards: int) -> Any:
        return self.command(HEALTHY, Reshard(shards))

    def finish(self) -> None:
        """Finish all slot moves and replica moves."""
        while self.store.shard_map is not None and (move := self.store.shard_map.next_move()) is not None:
            self.apply_ok(FinishSlotMove(move))
            assert not self.apply(FinishSlotMove(move)).changed
        for report in filter(None, map(self.store.progress_report, self.store.groups)):
            self.apply_ok(report)

    def nodes(self) -> list[tuple[int, ...]]:
        return [replica_set.nodes for replica_set in replica_sets(self.store).values()]
