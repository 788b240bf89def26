"""A change of members that only one log ever held, and that gave way, is not to be found in that node's snapshots."""

from __future__ import annotations

from quorate.consensus.api.membership import Configuration, decode_configuration
from quorate.consensus.api.replica import ChangeMembers
from quorate.node.replication.snapshot_header import read_header
from tests.support.node.simulated_cluster import WholeNodes


def test_a_snapshot_says_who_decided_and_not_who_was_to() -> None:
    cluster = WholeNodes(3, seed=1, protocol="raft")
    first = cluster.start_all()
    one, other = (node for node in (0, 1, 2) if node != first)
    cluster.pass_time(1)

    def configuration(node: int) -> Configuration:
        return cluster.nodes[node].groups()[0].replica.configuration()

    before = configuration(first)
    cluster.part(first, one)
    cluster.part(first, other)

    async def have_one_leave() -> None:
        voters = {node: incarnation for node, incarnation in before.voters.items() if node != one}
        group = cluster.nodes[first].groups()[0]
        assert group._host.step(group.group_id, ChangeMembers(Configuration.make(2, voters))).refused is None

    cluster.run(have_one_leave())
    cluster.pass_time(0.05)
    assert configuration(first).is_joint
    cluster.kill(first)
    cluster.pass_time(3)
    cluster.mend(first, one)
    cluster.mend(first, other)
    cluster.start_and_wait(first)
    cluster.pass_time(3)
    assert configuration(first) == before

    async def take_snapshots() -> None:
        cluster.nodes[first].snapshotter.ask()

    cluster.run(take_snapshots())
    cluster.pass_time(3)
    node = cluster.nodes[first]
    info = node.newest_snapshot(node.groups()[0])
    assert info is not None
    assert decode_configuration(read_header(node.snapshotter._snapshots, info).configuration) == before
