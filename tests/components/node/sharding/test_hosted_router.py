"""Tests for running the router and the shards of a sharded service on simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
import pytest

from quorate.cli.common.admin_client import StatusResponse
from quorate.cli.common.cluster_status.view import ClusterView, NodeQueryResult
from quorate.cli.ops.status import format_status
from quorate.net.wire.admin import NodeStatus
from quorate.node.admin.health import health, readyz
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.groups.catalog import HostedService
from quorate.node.monitoring.metrics import PrometheusExporter
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import DiskStatus
from quorate.services.common.shard_map import ShardMap
from quorate.services.membership.commands import AnyCommand, CreateGroup, DropGroup, FinishSlotMove, StartReshard
from quorate.services.membership.store import ClusterStore
from quorate.services.sharded import ShardedService
from tests.support.marks import soak
from tests.support.node.multi_group_cluster import MultiGroupCluster
from tests.support.node.sharded_service import RecordingRouter, ShardJournal

pytestmark = pytest.mark.integration


PLACEMENTS: dict[int, tuple[int, ...]] = {0: (0, 1, 2), 1: (1, 2, 3), 2: (0, 1, 3)}
"""Node 4 holds no shard."""


JOURNAL = ShardedService("journal", ShardJournal, RecordingRouter)


class ShardedCluster(MultiGroupCluster):
    """Five nodes with a sharded service, whose three shards are placed as in `PLACEMENTS`."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__(5, seed)
        self.find_service = lambda node, name: HostedService(0, JOURNAL)
        self.first_group = self.execute(CreateGroup("journal", "raft")).group or 0
        self.wait_until_open()
        store = self.nodes[self.wait_for(lambda: self.leader(CLUSTER_GROUP))].members
        self.execute(StartReshard(0, store.directory.version, "journal", 3, 3, PLACEMENTS))
        assert store.shard_map is not None
        self.shard_groups = store.shard_map.groups
        for shard, group in self.shard_groups.items():
            self.wait_for(lambda: self.holders(group) == set(PLACEMENTS[shard]) or None)  # noqa: B023
            self.append(group, b"%d" % shard)

    def router(self, node: int) -> RecordingRouter:
        [hosted] = self.nodes[node].routers()
        assert isinstance(hosted.router, RecordingRouter)
        return hosted.router

    def wait_until_open(self) -> None:
        self.wait_for(lambda: all([r.is_open for r in n.routers()] == [True] for n in self.nodes.values()) or None)

    def shards(self, node: int) -> list[ReplicatedGroup]:
        return [group for group in self.nodes[node].groups() if group.shard is not None]

    def call(self, node: int, function: Any, *arguments: Any) -> Any:
        async def run() -> Any:
            return function(*arguments)

        return self.simulation.run(self.machine(node), run())


def test_router_runs_without_a_replica_until_the_service_is_disabled() -> None:
    cluster = ShardedCluster()
    routers = {node: cluster.router(node) for node in cluster.nodes}
    assert not cluster.shards(4)
    for sender, recipient in ((4, 0), (0, 4), (3, 4), (4, 4)):
        cluster.call(sender, routers[sender].host.send_message, recipient, b"hello")
        cluster.wait_for(lambda: (sender, b"hello") in routers[recipient].messages or None)  # noqa: B023
    host = routers[4].host
    move = host.shard_map().next_move()
    assert move is not None and cluster.simulation.run(cluster.machine(4), host.finish_slot_move(move))
    assert host.shard_map().version == move.version
    assert [group.name for group in cluster.call(3, cluster.nodes[3].status).groups][1:3] == [
        "journal/1",
        "journal/2",
    ]

    cluster.execute(DropGroup(cluster.first_group))
    cluster.wait_for(lambda: not any(node.routers() for node in cluster.nodes.values()) or None)
    assert all(router.calls == ["start", "open", "stop"] for router in routers.values())
    assert not any(cluster.shards(node) or "journal" in cluster.nodes[node].memory.children for node in cluster.nodes)

    cluster.execute(CreateGroup("journal", "raft"))
    cluster.wait_until_open()
    assert cluster.router(4).host.shard_map() == ShardMap({0: cluster.shards(4)[0].group_id})


def test_restarted_nodes_route_and_serve_without_the_cluster_group() -> None:
    cluster = ShardedCluster()
    host = cluster.router(4).host
    move = host.shard_map().next_move()
    assert move is not None and cluster.simulation.run(cluster.machine(4), host.finish_slot_move(move))
    shard_map = host.shard_map()
    cluster.run(asyncio.sleep(1))
    for node in [*cluster.nodes]:
        cluster.kill(node)
    for node in (3, 4):
        cluster.start_and_wait(node)
    cluster.wait_until_open()
    for node in (3, 4):
        host = cluster.router(node).host
        assert host.shard_map() == shard_map
        assert {shard: tuple(host.replicas(shard)) for shard in PLACEMENTS} == PLACEMENTS
    status = cluster.call(3, cluster.nodes[3].status)
    assert status.routers[0].serving and status.has_condition("isolated")
    assert {"journal/1", "journal/2"} <= {*health(status)[1]["leaderless"]}

    cluster.kill(4)
    cluster.start_and_wait(2)
    cluster.append(cluster.shard_groups[1], b"x")
    cluster.wait_for_data(cluster.shard_groups[1], [2, 3], b"1x")
    assert cluster.leader(CLUSTER_GROUP) is None


@pytest.mark.parametrize("seed", [0, 1, *soak(*range(2, 10))])
def test_crashes_while_shards_are_created_and_dropped_leave_no_replica_in_the_wrong_shard(seed: int) -> None:
    cluster, random = ShardedCluster(seed), Random(seed)

    def execute_and_crash(command: Callable[[ClusterStore], AnyCommand]) -> None:
        leader = cluster.wait_for(lambda: cluster.leader(CLUSTER_GROUP))
        cluster.execute(command(cluster.nodes[leader].members))
        cluster.run(asyncio.sleep(random.choice((0, 0.002, 0.01, 0.05))))
        victim = random.choice([*cluster.nodes])
        cluster.kill(victim)
        cluster.start_and_wait(victim)
        cluster.run(asyncio.sleep(2))

    def finish_moves() -> None:
        while (move := cluster.router(0).host.shard_map().next_move()) is not None:
            execute_and_crash(lambda store: FinishSlotMove(move))

    def reshard(count: int, placements: dict[int, tuple[int, ...]]) -> None:
        version = cluster.router(0).host.shard_map().version
        execute_and_crash(lambda store: StartReshard(version, store.directory.version, "journal", count, 3, placements))

    finish_moves()
    reshard(2, {})
    finish_moves()
    for node in cluster.nodes:
        host = cluster.router(node).host
        assert [host.is_dropped(shard) for shard in range(4)] == [False, False, True, False]
    execute_and_crash(lambda store: DropGroup(cluster.first_group))
    assert not any(node.routers() for node in cluster.nodes.values())
    execute_and_crash(lambda store: CreateGroup("journal", "raft"))
    reshard(3, PLACEMENTS)
    cluster.wait_until_open()
    for node in cluster.nodes:
        shard_groups = cluster.router(node).host.shard_map().groups
        assert all(shard_groups[group.shard or 0] == group.group_id for group in cluster.shards(node))
        assert all(group.opened.is_set() for group in cluster.shards(node))


def test_node_that_cannot_serve_still_replicates_its_shards() -> None:
    cluster = ShardedCluster()
    cluster.find_service = lambda node, name: HostedService(0, JOURNAL, problem="no certificate")
    for node in (3, 4):
        cluster.kill(node)
        cluster.start_and_wait(node)
        assert cluster.call(node, cluster.nodes[node].status).service_problems == {"journal": "no certificate"}
        assert not cluster.nodes[node].routers()
    cluster.append(cluster.shard_groups[1], b"x")
    cluster.wait_for_data(cluster.shard_groups[1], [3], b"1x")
    assert [group.store.shard for group in cluster.shards(3) if isinstance(group.store, ShardJournal)] == [1, 2]


def test_losing_a_peer_wakes_only_its_shards() -> None:
    cluster = ShardedCluster()
    cluster.wait_for(lambda: all(group.is_asleep for group in cluster.shards(1)) or None)
    cluster.kill(3)
    cluster.run(asyncio.sleep(0.1))
    assert {group.shard: group.is_asleep for group in cluster.shards(1)} == {0: True, 1: False, 2: False}


def test_full_disks_block_only_the_shards_that_lose_their_quorum() -> None:
    cluster = ShardedCluster()
    space = cluster.nodes[1].disk_space
    for peer in (2, 3, 4):
        space.on_disk_status(peer, DiskStatus(0, 0))
    assert [not space.limits(group).write_bytes for group in cluster.shard_groups.values()] == [False, True, False]
    assert {group.shard_count for group in cluster.shards(1)} == {3}


def test_shard_without_a_quorum_does_not_pin_the_wal() -> None:
    """The uncommitted entry is larger than the shard's share of the snapshot threshold."""
    cluster, uncommitted = ShardedCluster(), bytes(20_000)
    stuck, busy = cluster.shard_groups[1], cluster.shard_groups[0]
    leader = cluster.wait_for(lambda: cluster.leader(stuck))
    if leader != 1:
        transfer = cluster.nodes[leader].leader_transfer.transfer(cluster.replica(leader, stuck), "request", "", 1)
        assert cluster.simulation.run(cluster.machine(leader), transfer) is None
        cluster.wait_for(lambda: cluster.leader(stuck))
    cluster.kill(2)
    cluster.kill(3)
    cluster.call(1, cluster.replica(1, stuck).submit, [uncommitted], [None])
    wal = cluster.nodes[1]._wal
    cluster.append(busy, b"first")
    pinned_sequence = wal.segments()[-1].sequence
    for number in range(100):
        cluster.append(busy, b"%4000d" % number)
    assert wal.segments()[0].sequence > pinned_sequence
    busy_bytes = cluster.replica(1, busy).snapshot_bytes
    assert wal.size_bytes() <= 3 * cluster.settings.storage.snapshot_threshold_bytes + busy_bytes

    cluster.kill(1)
    for node in (1, 2):
        cluster.start_and_wait(node)
    cluster.wait_for_data(stuck, [1, 2], b"1" + uncommitted)


def test_status_and_metrics_summarize_shards_and_name_those_without_a_leader() -> None:
    cluster = ShardedCluster()

    def view() -> ClusterView:
        cluster.run(asyncio.sleep(2))
        documents = {node: cluster.call(node, cluster.nodes[node].status) for node in cluster.nodes}
        responses = {
            node: StatusResponse(msgspec.json.decode(msgspec.json.encode(status), type=NodeStatus), {})
            for node, status in documents.items()
        }
        return ClusterView(tuple(NodeQueryResult(node, None, response) for node, response in responses.items()))

    text = format_status(view())
    assert "every shard of journal has a leader (3 of 3)" in text
    rows = [line for line in text.splitlines() if line[:1].isdigit() and "journal" in line]
    assert len(rows) == 5 and " of 3 shards" in rows[1] and "holds no shard" in rows[4]
    assert readyz(cluster.call(4, cluster.nodes[4].status))[0]

    cluster.kill(2)
    cluster.kill(3)
    degraded = view()
    assert "NO QUORUM for shard 1 of journal (1 of 3)" in format_status(degraded)
    assert not degraded.all_services_have_leader()
    status = cluster.call(1, cluster.nodes[1].status)
    assert readyz(status)[0] and health(status)[1]["leaderless"] == ["journal/1"]
    node = cluster.nodes[1]
    metrics = PrometheusExporter(
        lambda: status, node._monitor.metrics, node._runtime.scheduler, node.memory, False
    ).render()
    assert {
        'quorate_has_leader{service="journal",shard="1"} 0.0',
        'quorate_has_leader{service="journal",shard="2"} 1.0',
        'quorate_has_leader{service="zookeeper"} 1.0',
        'quorate_requests_total{service="journal"} 7.0',
        'quorate_shard_known{service="journal",shard="1"} 1.0',
    } <= {*metrics.decode().splitlines()}


def test_graceful_stop_transfers_every_shard_without_waiting_for_other_nodes() -> None:
    cluster = ShardedCluster()
    for group in cluster.shard_groups.values():
        leader = cluster.wait_for(lambda: cluster.leader(group))  # noqa: B023
        if leader != 1:
            transfer = cluster.nodes[leader].leader_transfer.transfer(cluster.replica(leader, group), "request", "", 1)
            started_s = cluster.simulation.now_s
            assert cluster.simulation.run(cluster.machine(leader), transfer) is None
            assert cluster.simulation.now_s - started_s < 0.2
    shards, router = cluster.shards(1), cluster.router(1)
    cluster.simulation.run(cluster.machine(1), cluster.nodes[1].stop())
    assert all(group.leadership.leader not in (None, 1) for group in shards)
    assert router.calls == ["start", "open", "stop"]


def test_link_is_congested_while_the_peer_does_not_receive() -> None:
    cluster = ShardedCluster()
    host = cluster.router(0).host
    cluster.partition(0, 1)
    for _ in range(8):
        cluster.call(0, host.send_message, 1, bytes(1 << 20))
    cluster.pass_time(0.1)
    assert host.is_congested(1) and not host.is_congested(2)
    cluster.heal(0, 1)
    cluster.wait_for(lambda: not host.is_congested(1) or None)
