"""Builds the facts that `quorate doctor` judges, starting from a healthy cluster that a test then damages."""

from __future__ import annotations

from typing import Any

import msgspec

from quorate.cli.common.admin_client import StatusResponse
from quorate.cli.common.cluster_status.view import ClusterView, NodeQueryResult
from quorate.cli.doctor.survey import NodeReport, Survey
from quorate.net.wire.admin import Diagnostics, NodeStatus, ShardList, ShardStatus
from tests.support.cli.fake_admin_servers import make_group_status, make_node_status
from tests.support.node.status_documents import with_conditions


class FakeCluster:
    """The status documents and reports of a cluster that node 0 leads. Deleting a status makes that node silent."""

    def __init__(self, nodes: int = 3, voters: list[int] | None = None) -> None:
        self.nodes = range(nodes)
        self.statuses: dict[int, Any] = {
            node: make_node_status(node, ["127.0.0.1:1"] * nodes, voters=voters) for node in self.nodes
        }
        healthy = Diagnostics(0, 0, tuple(self.nodes), free_bytes=1 << 40, fsync_ms=1.0)
        self.reports = dict.fromkeys(self.nodes, NodeReport(healthy, clock_offset_ms=(0, 2)))
        self.shards: list[ShardStatus] = []
        for group in self.statuses[0]["groups"]:
            group["caught_up"] = [*self.nodes][1:]

    def group(self, node: int, group: int = 1) -> Any:
        return next(found for found in self.statuses[node]["groups"] if found["group"] == group)

    def set_member(self, node: int, **changes: Any) -> None:
        for status in self.statuses.values():
            status["members"][node].update(changes)

    def set_diagnostics(self, node: int, **changes: Any) -> None:
        diagnostics = self.reports[node].diagnostics
        assert diagnostics is not None
        self.reports[node] = NodeReport(msgspec.structs.replace(diagnostics, **changes), clock_offset_ms=(0, 2))

    def add_shard(self, voters: list[int], moving_to: list[int] | None = None) -> None:
        """Add a shard that its first voter leads."""
        shard, group = len(self.shards), len(self.shards) + 10
        for node in voters:
            status = make_group_status(group, "objects", node, voters, voters[0], 1)
            self.statuses[node]["groups"].append({**status, "name": f"objects/{shard}", "caught_up": voters[1:]})
        self.shards.append(ShardStatus(shard, group, 1, (), tuple(moving_to or voters), (), (), False, voters[0], {}))

    def survey(self) -> Survey:
        responses = {
            node: StatusResponse(msgspec.convert(with_conditions(raw), NodeStatus), raw)
            for node, raw in self.statuses.items()
        }
        view = ClusterView(tuple(NodeQueryResult(node, None, responses.get(node), "refused") for node in self.nodes))
        shards = ShardList(1, tuple(self.shards), (), None, 3, "") if self.shards else None
        return Survey(view, {node: self.reports[node] for node in responses}, shards)
