"""Tests for adding, removing, replacing and resyncing members of a simulated cluster under write load."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ZooKeeperError
from quorate.services.membership.commands import Add, Promote, Remove
from quorate.simulation.harness.cluster import client_host
from quorate.storage.wal.segments import segment_path
from tests.support.node.simulated_cluster import ZooKeeperCluster

pytestmark = pytest.mark.integration


class ClusterUnderLoad(ZooKeeperCluster):
    """A cluster with one client that writes continuously and records the acknowledged writes."""

    def __init__(self, count: int = 3, spares: int = 2, seed: int = 0) -> None:
        super().__init__(count, seed, spares=spares)
        self.acknowledged: list[str] = []
        for node in self.initial_members:
            self.start(node)
        self.wait_for_leader()
        self.wait_for(lambda: self.is_settled(1) or None)
        machine = self.simulation.boot(client_host(1), "client-1")
        self.simulation.start(machine, self._write())

    async def _write(self) -> None:
        number = 0
        while True:
            client = ZooKeeperClient(self.client_addresses(), Random(number), 4_000)
            try:
                await client.start()
                while True:
                    number += 1
                    path = f"/{number}"
                    await client.create(path, bytes(200))
                    self.acknowledged.append(path)
                    await asyncio.sleep(0.01)
            except ZooKeeperError:
                client.abandon()
                await asyncio.sleep(0.05)

    def add(self, node: int, *, replaces: int = -1) -> None:
        self.start(node)
        self.change_membership(Add(0, node, self.peer_address(node), replaces))

    def add_voter(self, node: int) -> None:
        self.add(node)
        self.change_membership(Promote(0, node))

    def wipe_and_restart(self, node: int) -> None:
        self.kill(node)
        self.wipe(node)
        self.start(node)

    def is_resyncing(self, node: int) -> bool:
        records = [running.members.member(node) for running in self.nodes.values()]
        return any(member is not None and member.auto_promote for member in records)

    def wait_for_voters(self, *voters: int) -> None:
        self.wait_for(lambda: (self.is_settled() and self.voters() == sorted(voters)) or None, 60.0)

    def assert_no_writes_lost(self) -> None:
        self.wait_for(lambda: len(self.acknowledged) > 100 or None)
        acknowledged = [*self.acknowledged]
        self.wait_for(lambda: len(self.acknowledged) > len(acknowledged) + 10 or None)
        self.pass_time(1.0)
        for node in self.nodes.keys() & {*self.voters()}:
            tree = self.stores[node].tree
            missing = [path for path in acknowledged if tree.get(path.encode()) is None]
            assert not missing, f"node {node} is missing {missing[:5]}"


def test_cluster_grows_from_one_node_to_three_and_shrinks_back() -> None:
    cluster = ClusterUnderLoad(1)
    cluster.add_voter(1)
    cluster.add_voter(2)
    assert cluster.voters() == [0, 1, 2]
    cluster.change_membership(Remove(0, 0))
    cluster.wait_for(lambda: 0 in cluster.exit_errors or None)
    cluster.change_membership(Remove(0, 2))
    assert cluster.voters() == [1]
    cluster.assert_no_writes_lost()


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_members_that_joined_after_the_last_snapshot_form_a_quorum_after_a_restart(protocol: str) -> None:
    """Without a leader, the cluster store stays at its snapshot, in which neither node has heard of the other."""
    cluster = ZooKeeperCluster(1, 0, spares=2, protocol=protocol)
    cluster.start_all()

    async def take_snapshots() -> None:
        cluster.nodes[0].snapshotter.request_all()

    cluster.pass_time(1)
    cluster.run(take_snapshots())
    cluster.pass_time(1)
    cluster.kill(0)  # The restart discards the entries before the snapshot, so the new members must install it.
    cluster.start_all()
    for node in (1, 2):
        cluster.start(node)
        cluster.change_membership(Add(0, node, cluster.peer_address(node)))
        cluster.change_membership(Promote(0, node))
    for node in range(3):
        cluster.kill(node)
    for node in (1, 2):
        cluster.start(node)
    assert cluster.wait_for_leader() in (1, 2)


def test_leader_can_be_replaced() -> None:
    cluster = ClusterUnderLoad()
    leader = cluster.wait_for_leader()
    cluster.add(3, replaces=leader)
    remaining = [node for node in range(4) if node != leader]
    cluster.wait_for_voters(*remaining)
    cluster.wait_for(lambda: leader in cluster.exit_errors or None)
    assert "was removed" in str(cluster.exit_errors[leader])
    cluster.assert_no_writes_lost()


def test_removed_node_can_rejoin_only_with_an_empty_data_dir() -> None:
    cluster = ClusterUnderLoad()
    cluster.add_voter(3)
    cluster.change_membership(Remove(0, 1))
    cluster.wait_for(lambda: 1 in cluster.exit_errors or None)
    del cluster.exit_errors[1]
    cluster.start(1)
    cluster.wait_for(lambda: 1 in cluster.exit_errors or None)
    cluster.wipe(1)
    cluster.add_voter(1)
    assert cluster.voters() == [0, 1, 2, 3]
    cluster.assert_no_writes_lost()


def test_node_removed_while_down_exits_after_restart() -> None:
    cluster = ClusterUnderLoad()
    cluster.add_voter(3)
    cluster.kill(1)
    cluster.change_membership(Remove(0, 1))
    cluster.start(1)
    cluster.wait_for(lambda: 1 in cluster.exit_errors or None)
    cluster.assert_no_writes_lost()


@pytest.mark.parametrize("seed", [0, 1, 2])
def test_cluster_survives_losing_each_data_dir_in_sequence(seed: int) -> None:
    cluster = ClusterUnderLoad(seed=seed)
    for node in Random(seed).sample(range(3), 3):
        cluster.pass_time(1.0)
        before = cluster.nodes[node].local_identity().incarnation
        cluster.wipe_and_restart(node)
        cluster.wait_for(lambda: not cluster.is_settled() or None)
        cluster.wait_for_voters(0, 1, 2)
        assert cluster.nodes[node].local_identity().incarnation != before
    cluster.assert_no_writes_lost()


def test_cluster_survives_losing_two_of_five_data_dirs_together() -> None:
    cluster = ClusterUnderLoad(5, 0)
    cluster.pass_time(1.0)
    for node in (1, 3):
        cluster.wipe_and_restart(node)
    cluster.wait_for_voters(0, 1, 2, 3, 4)
    cluster.assert_no_writes_lost()


def test_node_recovers_from_repeated_data_loss_during_resync() -> None:
    cluster = ClusterUnderLoad()
    cluster.pass_time(1.0)
    for _ in range(4):
        cluster.wipe_and_restart(2)
        cluster.wait_for(
            lambda: (
                any(m.auto_promote for m in cluster.nodes[cluster.wait_for_leader()].members.members.values()) or None
            )
        )
    cluster.wait_for_voters(0, 1, 2)
    cluster.assert_no_writes_lost()


def test_stale_incarnation_does_not_replace_a_newer_one() -> None:
    """A node loses its data directory twice before it is readmitted. One member sees only the first new incarnation."""
    cluster = ClusterUnderLoad(5, 0)
    cluster.pass_time(1.0)
    cluster.wipe_and_restart(2)
    cluster.pass_time(0.5)
    for other in (0, 2, 3, 4):
        cluster.partition(1, other)
    cluster.wipe_and_restart(2)
    cluster.wait_for(lambda: cluster.is_resyncing(2) or None)
    incarnation = cluster.nodes[2].local_identity().incarnation
    for other in (0, 3, 4):
        cluster.heal(1, other)
    cluster.pass_time(6.0)
    cluster.heal(1, 2)
    cluster.wait_for_voters(0, 1, 2, 3, 4)
    assert not cluster.exit_errors and cluster.nodes[2].local_identity().incarnation == incarnation
    cluster.assert_no_writes_lost()


def test_wiped_node_rejoins_when_the_leader_is_not_in_its_config() -> None:
    """The node's join request must reach a member that can admit it."""
    cluster = ClusterUnderLoad()
    cluster.add_voter(3)
    for node in (0, 1):
        cluster.change_membership(Remove(0, node))
    cluster.add_voter(4)
    cluster.wait_for_voters(2, 3, 4)
    cluster.wipe_and_restart(2)
    cluster.wait_for(lambda: not cluster.is_settled() or None)
    cluster.wait_for_voters(2, 3, 4)
    cluster.assert_no_writes_lost()


def test_node_with_a_corrupt_wal_segment_is_resynced() -> None:
    cluster = ClusterUnderLoad()
    cluster.pass_time(2.0)
    cluster.kill(1)
    cluster.disks[1].flip_bit(segment_path("log", 1), 8 * 70)
    cluster.start(1)
    cluster.wait_for(lambda: not cluster.is_settled() or None)
    cluster.wait_for_voters(0, 1, 2)
    assert "damaged-1" in cluster.disks[1].list("")
    cluster.assert_no_writes_lost()


def test_graceful_leader_shutdown_loses_no_writes() -> None:
    cluster = ClusterUnderLoad()
    cluster.pass_time(2.0)
    leader = cluster.wait_for_leader()
    stopped: list[bool] = []
    cluster.stop(leader, lambda: stopped.append(True))
    cluster.wait_for(lambda: bool(stopped) or None)
    assert cluster.wait_for_leader(0.2) != leader
    cluster.assert_no_writes_lost()
