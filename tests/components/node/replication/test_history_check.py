"""Tests that nodes report a disk rollback, and that a replica with conflicting committed entries keeps its data."""

from __future__ import annotations

from copy import deepcopy
from random import Random

import pytest

from quorate.cli.common.admin_client import StatusResponse
from quorate.cli.common.cluster_status.diagnosis import partition_warnings
from quorate.cli.common.cluster_status.view import ClusterView, NodeQueryResult
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.consensus.api.replica import SendSnapshot
from quorate.net.wire.admin import GroupStatus, HealthCheck
from quorate.node.config.config import ReplicationConfig
from quorate.services.membership.commands import Remove, SetReplicas
from tests.support.node.multi_group_cluster import MultiGroupCluster
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])]


class RollbackCluster(ZooKeeperCluster):
    """Three nodes, of which `survivor` leads at first, and `restored` can be rolled back to a copy of its disk."""

    def __init__(self, protocol: str) -> None:
        super().__init__(3, seed=1, protocol=protocol, replication=ReplicationConfig(max_log_cache_bytes=1 << 11))
        self.survivor = self.start_all()
        self.absent, self.restored = (self.survivor + 1) % 3, (self.survivor + 2) % 3
        self.write(self.survivor, "common", 1)
        self.kill(self.restored)
        self._copy = deepcopy(self.disks[self.restored])
        self.start_and_wait(self.restored)
        self.pass_time(1)
        self.reports: list[str] = []

    def write(self, node: int, prefix: str, count: int) -> None:
        async def create() -> None:
            async with ZooKeeperClient([endpoint_of(node)], Random(1)) as client:
                for number in range(count):
                    await client.create(f"/{prefix}{number}", bytes(200))

        self.wait_for(lambda: self.is_ready(node) or None)
        if count:
            self.run(create())
        self.pass_time(0.6)

    def roll_back(self) -> None:
        self.on_lost_history = self.reports.append
        self.kill(self.restored)
        self.disks[self.restored] = self._copy
        self.start_and_wait(self.restored)

    def compact(self) -> None:
        async def start(node: int) -> None:
            self.nodes[node].start_snapshots()

        for node in self.nodes:
            self.simulation.run(self.machine(node), start(node))
        self.pass_time(1)

    def restart(self, *nodes: int) -> None:
        for node in nodes:
            self.kill(node)
        for node in nodes:
            self.start_and_wait(node)

    def is_ready(self, node: int) -> bool:
        return not self.nodes[node].status().failing(HealthCheck.READY)

    def replica(self, node: int) -> GroupStatus:
        return self.nodes[node].status().groups[0]

    def check_survivor(self, digest: object) -> None:
        self.pass_time(4)
        failing = self.nodes[self.survivor].status().failing(HealthCheck.READY)
        assert any(each.code == "history_conflict" and "disaster-recovery" in each.advice for each in failing)
        assert self.stores[self.survivor].digest() == digest
        assert self.is_ready(self.absent) and self.is_ready(self.restored)


@pytest.mark.parametrize("is_compacted", [False, True])
def test_rolled_back_voter_is_reported_and_catches_up(protocol: str, is_compacted: bool) -> None:
    cluster = RollbackCluster(protocol)
    cluster.write(cluster.survivor, "before", 20)
    if is_compacted:
        cluster.compact()
    cluster.roll_back()
    cluster.write(cluster.restored, "after", 1)
    assert len(cluster.store_digests()) == 1
    for node in (cluster.survivor, cluster.absent):
        replica = cluster.replica(node)
        assert (replica.history_losses, replica.voters_with_lost_history) == (1, (cluster.restored,))
        assert cluster.nodes[node].status().has_condition("history_lost") and cluster.is_ready(node)
    assert all(f"node {cluster.restored} has lost history" in report for report in cluster.reports)


@pytest.mark.parametrize("leader_log", ["shorter", "longer", "compacted"])
def test_survivor_keeps_its_data_until_it_is_wiped(protocol: str, leader_log: str) -> None:
    cluster = RollbackCluster(protocol)
    survivor, others = cluster.survivor, (cluster.absent, cluster.restored)
    cluster.kill(cluster.absent)
    cluster.write(survivor, "before", 10)
    digest = cluster.stores[survivor].digest()
    for node in others:
        cluster.partition(survivor, node)
    cluster.roll_back()
    cluster.start_and_wait(cluster.absent)
    cluster.write(cluster.absent, "after", 0 if leader_log == "shorter" else 30)
    if leader_log == "compacted":
        cluster.compact()
        cluster.restart(*others)
    for node in others:
        cluster.heal(survivor, node)
    cluster.check_survivor(digest)
    assert cluster.replica(survivor).voters_with_lost_history == (cluster.restored,)
    if leader_log == "compacted":
        leader = cluster.wait_for_leader()
        led = cluster.replica(leader)
        assert led.snapshot_index > cluster.replica(survivor).commit_index
        transfer = cluster.nodes[leader].snapshot_transfers.send(led.group, SendSnapshot(survivor, led.term))
        cluster.simulation.run(cluster.machine(leader), transfer)

    cluster.write(cluster.absent, "later", 15)
    cluster.restart(survivor, *others)
    cluster.check_survivor(digest)

    cluster.reports.clear()
    cluster.kill(survivor)
    cluster.wipe(survivor)
    cluster.start(survivor)
    cluster.wait_for(lambda: cluster.is_settled(2) or None)
    cluster.write(survivor, "resynced", 1)
    assert len(cluster.store_digests()) == 1
    assert not cluster.reports
    assert not any(node.status().has_condition("history_conflict") for node in cluster.nodes.values())


@pytest.mark.parametrize(("elections", "writes"), [(1, 0), (1, 20), (3, 20)])
def test_survivor_with_the_same_or_a_later_term_keeps_its_data(protocol: str, elections: int, writes: int) -> None:
    cluster = RollbackCluster(protocol)
    cluster.kill(cluster.absent)
    for _ in range(elections):
        cluster.restart(cluster.survivor, cluster.restored)
        cluster.wait_for_leader()
    cluster.write(cluster.survivor, "before", 10)
    digest = cluster.stores[cluster.survivor].digest()
    cluster.kill(cluster.survivor)
    cluster.roll_back()
    cluster.start_and_wait(cluster.absent)
    cluster.write(cluster.absent, "after", writes)
    cluster.start_and_wait(cluster.survivor)
    cluster.check_survivor(digest)


def test_survivor_is_neither_partitioned_nor_working_and_is_forgotten_once_removed(protocol: str) -> None:
    cluster = RollbackCluster(protocol)
    survivor = cluster.survivor
    cluster.kill(cluster.absent)
    cluster.write(survivor, "before", 10)
    cluster.kill(survivor)
    cluster.roll_back()
    cluster.start_and_wait(cluster.absent)
    cluster.write(cluster.absent, "after", 3)
    cluster.start_and_wait(survivor)
    cluster.pass_time(4)
    results = [NodeQueryResult(key, None, StatusResponse(node.status(), {})) for key, node in cluster.nodes.items()]
    assert not partition_warnings(ClusterView(tuple(results)))
    assert not cluster.nodes[survivor].status().has_condition("leader_unreachable")
    node = cluster.nodes[cluster.absent]
    assert {*node.peer_status.working_nodes()} == {cluster.absent, cluster.restored}

    cluster.kill(survivor)
    cluster.pass_time(2)
    cluster.change_membership(Remove(node.members.version, survivor))
    cluster.pass_time(5)
    cluster.kill(cluster.restored)
    cluster.pass_time(3)
    assert not node.status().has_condition("history_conflict")


def test_survivor_keeps_a_replica_that_moves_away_and_back(protocol: str) -> None:
    cluster = MultiGroupCluster(4)
    cluster.on_lost_history = lambda report: None
    group = cluster.create((0, 1, 2), protocol=protocol)
    cluster.append(group, b"common")
    cluster.pass_time(1)
    cluster.kill(2)
    old_disk = deepcopy(cluster.disks[2])
    cluster.start_and_wait(2)
    cluster.kill(1)
    cluster.pass_time(2)
    cluster.append(group, b"lost")
    cluster.pass_time(1.5)
    cluster.kill(0)
    cluster.kill(2)
    cluster.disks[2] = old_disk
    cluster.start_and_wait(1)
    cluster.start_and_wait(2)
    cluster.pass_time(2)
    cluster.append(group, b"new")
    cluster.start_and_wait(0)
    cluster.pass_time(3)
    for nodes in (1, 2, 3), (0, 1, 2):
        cluster.execute(SetReplicas(group, nodes))
        cluster.pass_time(5)
        assert group in cluster.stored_groups(0)
        assert cluster.nodes[0].status().has_condition("history_conflict")
