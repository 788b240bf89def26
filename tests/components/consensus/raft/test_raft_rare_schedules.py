"""Scripted Raft schedules that random runs rarely reach, with the simulator's invariants checked after each step."""

from __future__ import annotations

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import ChangeMembers, NodeId, Propose, ReadIndex, TransferLeadership
from quorate.consensus.raft.messages import AppendEntries
from quorate.consensus.registry import PROTOCOLS
from tests.support.consensus.group_setup import elect, make_cluster, settle
from tests.support.consensus.invariants import InvariantChecker
from tests.support.consensus.raft_invariants import RaftChecker
from tests.support.consensus.sim_cluster import Envelope, SimCluster

LEADER_CONTACT_EXPIRY_MS = 5_000


def checked_cluster(learners: tuple[NodeId, ...] = ()) -> SimCluster:
    """Return three voters whose leader, node 1, has committed index 1 in term 1."""
    cluster = make_cluster(PROTOCOLS["raft"], 3, learners, max_log_cache_bytes=0)
    RaftChecker(cluster, InvariantChecker(cluster))
    elect(cluster, 1)
    return cluster


def settle_among(cluster: SimCluster, *nodes: NodeId) -> None:
    settle(cluster, lambda envelope: envelope.sender in nodes and envelope.to in nodes)


def start_pre_vote(cluster: SimCluster, node: NodeId) -> None:
    cluster.now_ms += LEADER_CONTACT_EXPIRY_MS
    cluster.tick(node)


def take_response(cluster: SimCluster, node: NodeId) -> Envelope:
    """Deliver the request that is in flight to `node`, and return its response. All other messages are lost."""
    [request] = [envelope for envelope in cluster.network if envelope.to == node]
    cluster.network.clear()
    cluster.deliver(request)
    return cluster.network.pop()


def cluster_with_conflicting_tail() -> SimCluster:
    """Leave node 1 with uncommitted entries 2 to 5 of term 1, while node 2 commits index 2 in term 2."""
    cluster = checked_cluster()
    for _ in range(4):
        cluster.step(1, Propose(b"never committed"))
    start_pre_vote(cluster, 2)
    settle_among(cluster, 2, 3)
    assert cluster.leaders() == [1, 2]
    return cluster


def send_only_heartbeats(cluster: SimCluster, leader: NodeId) -> None:
    cluster.tick(leader)
    settle(cluster, lambda envelope: not (isinstance(envelope.message, AppendEntries) and envelope.message.entries))


def test_longer_log_of_an_earlier_term_gets_no_vote() -> None:
    cluster = cluster_with_conflicting_tail()
    send_only_heartbeats(cluster, 2)
    start_pre_vote(cluster, 1)
    settle_among(cluster, 1, 3)
    assert cluster.leaders() == [2]


def test_heartbeat_commits_no_conflicting_entry() -> None:
    cluster = cluster_with_conflicting_tail()
    send_only_heartbeats(cluster, 2)
    status = cluster.servers[1].running().status()
    assert (status.leader, status.last_index, status.commit_index) == (2, 5, 1)


def test_snapshot_removes_a_conflicting_tail_from_disk() -> None:
    cluster = cluster_with_conflicting_tail()
    cluster.step(2, Propose(b"in the snapshot"))
    settle_among(cluster, 2, 3)
    cluster.compact(2, 3)
    for _ in range(2):
        send_only_heartbeats(cluster, 2)
    [transfer] = cluster.transfers
    cluster.finish_transfer(transfer)
    cluster.step(2, Propose(b"after the snapshot"))
    settle(cluster)
    assert list(cluster.servers[1].durable.entries) == [4]


def test_pre_vote_for_an_earlier_term_is_not_counted() -> None:
    cluster = checked_cluster()
    start_pre_vote(cluster, 2)
    late_grant = take_response(cluster, 3)
    start_pre_vote(cluster, 3)
    settle_among(cluster, 2, 3)
    start_pre_vote(cluster, 2)
    cluster.deliver(late_grant)
    assert cluster.servers[2].running().status().term == 2


def test_new_voters_alone_elect_no_leader_during_joint_consensus() -> None:
    cluster = checked_cluster(learners=(4,))
    cluster.step(1, ChangeMembers(Configuration.make(2, dict.fromkeys((2, 3, 4), ""))))
    settle(cluster, lambda envelope: envelope.sender == 1)
    cluster.crash(1)
    start_pre_vote(cluster, 2)
    settle_among(cluster, 2, 4)
    assert cluster.servers[2].running().status().term == 1
    start_pre_vote(cluster, 2)
    settle(cluster)
    assert cluster.leaders() == [2]


def test_acknowledgement_of_an_earlier_term_confirms_no_read() -> None:
    cluster = checked_cluster()
    late_acks = []
    for _ in range(5):  # Rounds restart in each term, so one of these has the round of the later read.
        cluster.tick(1)
        late_acks.append(take_response(cluster, 2))
        cluster.deliver(late_acks[-1])
    for leader, target in ((1, 2), (2, 1)):
        cluster.step(leader, TransferLeadership(target))
        settle(cluster)
        assert cluster.leaders() == [target]
    cluster.step(1, ReadIndex(1))
    for ack in late_acks:
        cluster.deliver(ack)


def test_response_to_a_previous_process_confirms_no_read() -> None:
    cluster = checked_cluster()
    cluster.step(2, ReadIndex(1))
    late_response = take_response(cluster, 1)
    cluster.crash(2)
    cluster.restart(2)
    send_only_heartbeats(cluster, 1)
    cluster.step(2, ReadIndex(1))
    cluster.deliver(late_response)
