"""Tests that an uncommitted membership change that was later overwritten does not appear in the node's snapshots."""

from __future__ import annotations

import pytest

from quorate.consensus.api.membership import Configuration, decode_configuration
from quorate.consensus.api.replica import ChangeMembers
from quorate.node.replication.snapshot_header import read_header
from tests.support.node.simulated_cluster import ZooKeeperCluster


@pytest.mark.integration
def test_snapshot_records_the_committed_configuration() -> None:
    cluster = ZooKeeperCluster(3, seed=1, protocol="raft")
    old_leader = cluster.start_all()
    leaving, other = (node for node in (0, 1, 2) if node != old_leader)
    cluster.pass_time(1)

    def configuration(node: int) -> Configuration:
        return cluster.nodes[node].groups()[0].replica.configuration()

    before = configuration(old_leader)
    cluster.partition(old_leader, leaving)
    cluster.partition(old_leader, other)

    async def propose_removal() -> None:
        voters = {node: incarnation for node, incarnation in before.voters.items() if node != leaving}
        group = cluster.nodes[old_leader].groups()[0]
        assert group._driver.step(group.group_id, ChangeMembers(Configuration.make(2, voters))).rejected is None

    cluster.run(propose_removal())
    cluster.pass_time(0.05)
    assert configuration(old_leader).is_joint
    cluster.kill(old_leader)
    cluster.pass_time(3)
    cluster.heal(old_leader, leaving)
    cluster.heal(old_leader, other)
    cluster.start_and_wait(old_leader)
    cluster.pass_time(3)
    assert configuration(old_leader) == before

    async def take_snapshots() -> None:
        cluster.nodes[old_leader].snapshotter.request_all()

    cluster.run(take_snapshots())
    cluster.pass_time(3)
    node = cluster.nodes[old_leader]
    info = node.snapshotter.newest(node.groups()[0].group_id)
    assert info is not None
    assert decode_configuration(read_header(node.snapshotter._snapshots, info).configuration) == before
