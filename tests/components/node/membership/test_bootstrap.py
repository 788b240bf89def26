"""Tests for cluster bootstrap on simulated nodes. One member list must never produce two clusters."""

from __future__ import annotations

import gc
from collections.abc import Mapping
from dataclasses import replace
from itertools import count, takewhile
from pathlib import Path

import pytest

from quorate.consensus.registry import PROTOCOLS
from quorate.node.config.address import Address
from quorate.node.config.config import ListenConfig, NodeConfig
from quorate.node.membership.peer_admission import ADDRESS_ROTATION_MS, SINGLE_NODE_WAIT_MS, JoinState, PeerAdmission
from quorate.services.membership.commands import Add, FormCluster, Member, Promote
from quorate.services.membership.store import ClusterStore
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.simulation.runtime.gc_control import isolated_run
from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME, Identity
from quorate.storage.snapshots import SnapshotStore
from tests.support.membership_store import RECORDS
from tests.support.node.multi_group_cluster import MultiGroupCluster
from tests.support.node.simulated_cluster import ZooKeeperCluster


def join_states(cluster: ZooKeeperCluster) -> dict[int, str]:
    return {node: running.status().state for node, running in cluster.nodes.items()}


def cluster_ids(cluster: ZooKeeperCluster) -> set[str]:
    """Return the IDs of the clusters that have been formed."""
    return {running.local_identity().cluster_id for running in cluster.nodes.values()} - {""}


def test_cluster_forms_only_after_all_founding_members_have_met() -> None:
    cluster = ZooKeeperCluster(3)
    cluster.start(0)
    cluster.start(1)
    cluster.pass_time(2)
    cluster.partition(0, 1)
    cluster.partition(1, 2)
    cluster.start(2)
    cluster.pass_time(5)
    # Nodes 0 and 2 have met all members. Node 1 has not met node 2, so it would mistake a replacement data directory of
    # node 2 for the original.
    assert join_states(cluster) == {0: "forming", 1: "forming", 2: "forming"}
    assert "have not met each other" in str(cluster.nodes[0].status().waiting_for)
    cluster.heal(1, 2)
    cluster.wait_for_leader()
    assert len(cluster_ids(cluster)) == 1
    cluster.heal(0, 1)
    cluster.close()


@pytest.mark.integration
def test_data_loss_during_bootstrap_does_not_create_a_second_cluster() -> None:
    cluster = ZooKeeperCluster(3)
    cluster.start(0)
    cluster.start(1)
    cluster.pass_time(2)
    cluster.partition(0, 1)
    cluster.partition(1, 2)
    cluster.start(2)
    cluster.pass_time(2)
    cluster.kill(2)
    cluster.wipe(2)
    cluster.partition(0, 2)
    cluster.heal(1, 2)
    cluster.start(2)
    cluster.pass_time(10)
    cluster.heal(0, 1)
    cluster.heal(0, 2)
    cluster.pass_time(10)
    assert len(cluster_ids(cluster)) <= 1
    # Node 0 has seen the lost data directory, so an operator has to intervene. The status explains this.
    reason = "changed its data directory while the cluster was forming"
    cluster.wait_for(lambda: reason in str(cluster.nodes[2].status().waiting_for) or None, 3)
    cluster.close()


class MismatchedProtocolCluster(ZooKeeperCluster):
    """A cluster in which `mismatched_node`, if set, is configured with a different protocol from the other nodes."""

    def __init__(self, mismatched_node: int) -> None:
        super().__init__(3, protocol="paxos")
        self.mismatched_node: int | None = mismatched_node

    def config(self, node: int) -> NodeConfig:
        config = super().config(node)
        return replace(config, protocol="zookeeper=raft") if node == self.mismatched_node else config


def test_protocol_mismatch_blocks_bootstrap_and_is_reported() -> None:
    cluster = MismatchedProtocolCluster(2)
    for node in cluster.initial_members:
        cluster.start(node)
    cluster.pass_time(5)
    assert join_states(cluster) == {0: "forming", 1: "forming", 2: "forming"}
    waiting_for = str(cluster.nodes[2].status().waiting_for)
    assert "node 2 runs the protocol raft, but node 0 runs paxos" in waiting_for
    assert "give a new node the same `protocol`" in waiting_for
    cluster.kill(2)
    cluster.mismatched_node = None
    cluster.start(2)
    cluster.wait_for_leader()
    assert len(cluster_ids(cluster)) == 1
    cluster.close()


@pytest.mark.integration
def test_wal_without_an_identity_file_is_quarantined() -> None:
    cluster = ZooKeeperCluster(3)
    cluster.start_all()
    cluster.wait_for(lambda: cluster.is_settled(1) or None)
    cluster.kill(0)
    disk = cluster.disks[0]
    disk.rename(IDENTITY_FILE_NAME, "gone")
    disk.sync_directory("")
    cluster.start(0)
    cluster.wait_for(lambda: (cluster.is_settled(3) and len(cluster.voters()) == 3) or None)
    assert "damaged-1" in {name.split("/")[0] for name in disk.list("")}
    assert len(cluster_ids(cluster)) == 1
    cluster.close()


@pytest.mark.integration
def test_snapshots_without_a_wal_and_an_identity_file_are_quarantined() -> None:
    cluster = MultiGroupCluster()
    cluster.take_snapshots(0)
    disk = cluster.disks[0]
    cluster.wait_for(lambda: SnapshotStore(disk).groups() or None)
    cluster.kill(0)
    for path in (IDENTITY_FILE_NAME, *(f"log/{name}" for name in disk.list("log"))):
        disk.remove(path)
    cluster.start(0)
    cluster.wait_for(lambda: (cluster.is_settled(3) and len(cluster.voters()) == 3) or None)
    assert disk.list("damaged-1/snapshots")
    cluster.close()


@pytest.mark.integration
def test_wiped_sole_founder_rejoins_its_grown_cluster() -> None:
    cluster = ZooKeeperCluster(1, spares=2)
    cluster.start_all()
    cluster.wait_for(lambda: cluster.is_settled(1) or None)
    for node in (1, 2):
        cluster.start(node)
        cluster.change_membership(Add(0, node, cluster.peer_address(node)))
        cluster.change_membership(Promote(0, node))
    cluster.kill(0)
    cluster.wipe(0)
    cluster.start(0)
    cluster.pass_time(SINGLE_NODE_WAIT_MS / 1000 + 15)
    assert len(cluster_ids(cluster)) == 1 and cluster.voters() == [0, 1, 2]
    cluster.close()


class ExplicitBootstrapCluster(ZooKeeperCluster):
    """A cluster whose founding members are configured with `join = false`."""

    def config(self, node: int) -> NodeConfig:
        return replace(super().config(node), join=False)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_explicitly_bootstrapped_single_node_serves_immediately(protocol: str) -> None:
    cluster = ExplicitBootstrapCluster(1, protocol=protocol)
    cluster.start_all()
    assert cluster.simulation.now_s < 0.1
    cluster.close()


class AdmissionHarness:
    """One node's `PeerAdmission` with a manual clock and without the rest of the node."""

    def __init__(self, members: Mapping[int, str]) -> None:
        self.now_ms = 0
        self.store = ClusterStore()
        addresses = {node: Address("10.0.0.9", int(port)) for node, port in members.items()}
        listen = ListenConfig(addresses[0], Address("10.0.0.9", 1), {"zookeeper": Address("10.0.0.9", 2)})
        config = NodeConfig("paris", 0, Path("unused"), addresses, listen)
        identity = Identity.open(SimulatedDisk(), "paris", 0, "0" * 32, "raft")
        identity.record_join("c" * 32)
        self.admission = PeerAdmission(
            config,
            identity,
            self.store,
            ["zookeeper"],
            "1",
            False,
            lambda: self.now_ms,
            lambda: None,
            lambda error: None,
            lambda: None,
        )


def test_peer_is_dialed_at_its_registered_and_configured_addresses() -> None:
    harness = AdmissionHarness({0: "100", 1: "201"})
    assert harness.admission.state is JoinState.MEMBER
    members = [Member(node, f"10.0.0.9:{100 + node}", "", f"{node:032x}", voter=True) for node in (0, 1)]
    assert harness.store.execute(FormCluster("c" * 32, members, RECORDS[:1])).problem is None
    dialed = set()
    for _ in range(2):
        dialed.add(harness.admission.addresses()[1])
        harness.now_ms += ADDRESS_ROTATION_MS
    assert dialed == {"10.0.0.9:101", "10.0.0.9:201"}


@pytest.mark.integration
def test_cluster_forms_after_a_power_loss_at_any_step() -> None:
    """All nodes lose power at a disk operation of node 0, counted from the moment at which it has a cluster ID."""

    def survives_before_formation(operation_count: int) -> bool:
        cluster = ZooKeeperCluster(3)
        for node in range(3):
            cluster.start(node)
        cluster.simulation.step_while(lambda: 0 in cluster.starting or not cluster.nodes[0].local_identity().cluster_id)
        members = cluster.nodes[0].members
        cluster.disks[0].ops_until_power_loss = operation_count
        cluster.simulation.step_while(lambda: cluster.is_up(0) and not members.version)
        cluster.disks[0].ops_until_power_loss = None
        for node in [*cluster.nodes]:
            cluster.lose_power(node)
        cluster.start_all()
        cluster.wait_for(lambda: all(node.members.groups == [0, 1] for node in cluster.nodes.values()) or None)
        assert len(cluster_ids(cluster)) == 1
        return not members.version

    with isolated_run():
        assert len([*takewhile(survives_before_formation, count())]) > 5
        gc.collect(0)
