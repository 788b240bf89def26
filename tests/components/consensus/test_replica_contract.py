"""Tests for the replica contract of all protocols: limits, timing, learners, membership and leadership transfer.

The voter with the highest id is the leader in these tests, because ZAB elects that node when all logs are equal.
"""

from __future__ import annotations

from typing import Any

import pytest

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import (
    ChangeMembers,
    Effects,
    Message,
    NodeId,
    PeerDisconnected,
    Propose,
    ReadIndex,
    Receive,
    Rejection,
    Role,
    SnapshotReceived,
    Tick,
    TransferLeadership,
    Wake,
)
from quorate.consensus.common.election_timeout import LATENCY_WINDOW, AdaptiveElectionTimeout
from quorate.consensus.common.validation import MAX_TERM_JUMP, MAX_TERM_OR_INDEX
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.paxos.ballots import NODE_ID_LIMIT, make_ballot
from quorate.consensus.raft import messages as raft
from quorate.consensus.registry import PROTOCOLS
from quorate.consensus.zab import messages as zab
from tests.support.consensus.group_setup import elect, make_cluster, settle
from tests.support.consensus.sim_cluster import Envelope, SimCluster

pytestmark = pytest.mark.parametrize("protocol", PROTOCOLS)


def cluster_with_leader(protocol: str, nodes: int, learners: tuple[NodeId, ...] = (), **limits: Any) -> SimCluster:
    cluster = make_cluster(PROTOCOLS[protocol], nodes, learners, **limits)
    elect(cluster, nodes)
    return cluster


def is_not_transfer(envelope: Envelope) -> bool:
    return not envelope.message.is_leadership_transfer()


def transfer_targets(effects: Effects) -> list[NodeId]:
    return [send.to for send in effects.messages if send.message.is_leadership_transfer()]


def applied_payloads(cluster: SimCluster, node: NodeId) -> list[bytes]:
    return [entry.payload for entry in cluster.servers[node].applied]


# --- entries and limits ----------------------------------------------------------------------


def test_single_voter_leads_commits_and_reads_without_peers(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 1)
    cluster.step(1, Propose(b"a"))
    assert [read.index for read in cluster.step(1, ReadIndex(1)).reads_confirmed] == [1]
    settle(cluster)
    assert applied_payloads(cluster, 1) == [b"", b"a"]
    assert [read.index for read in cluster.step(1, ReadIndex(2)).reads_confirmed] == [2]
    assert cluster.servers[1].running().quorum_contact_ms() == cluster.now_ms


def test_single_voter_does_not_wait_for_an_election_timeout(protocol: str) -> None:
    cluster = make_cluster(PROTOCOLS[protocol], 1)
    assert cluster.servers[1].running().deadline_ms() <= cluster.now_ms
    start_ms = cluster.now_ms
    elect(cluster, 1)
    assert cluster.now_ms == start_ms
    with_learner, two_voters = (make_cluster(PROTOCOLS[protocol], *members) for members in ((1, (2,)), (2, ())))
    assert with_learner.servers[1].running().deadline_ms() <= with_learner.now_ms
    assert with_learner.servers[2].running().deadline_ms() > with_learner.now_ms
    assert two_voters.servers[1].running().deadline_ms() > two_voters.now_ms


def test_proposals_are_rejected_by_non_leaders_and_above_the_uncommitted_limit(protocol: str) -> None:
    cluster = make_cluster(PROTOCOLS[protocol], 3, max_uncommitted_bytes=10)
    assert cluster.step(3, Propose(b"a")).rejected is Rejection.NOT_LEADER
    elect(cluster, 3)
    assert cluster.step(3, Propose(bytes(50))).rejected is None  # A single proposal may exceed the limit.
    assert cluster.step(3, Propose(b"a")).rejected is Rejection.OVERLOADED
    assert cluster.servers[3].running().uncommitted_bytes() == 50
    settle(cluster)
    assert cluster.servers[3].running().uncommitted_bytes() == 0
    assert cluster.step(3, Propose(b"a")).rejected is None
    assert cluster.step(2, Propose(b"a")).rejected is Rejection.NOT_LEADER


def test_bytes_in_flight_and_message_size_are_limited(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3, max_in_flight_bytes=10, max_message_bytes=4)
    for _ in range(20):
        cluster.step(3, Propose(b"ab"))
    assert sum(envelope.message.payload_bytes() for envelope in cluster.network if envelope.to == 2) == 10
    sizes: list[int] = []
    cluster.send_observers.append(lambda server, send: sizes.append(send.message.payload_bytes()))
    settle(cluster)
    assert max(sizes) == 4
    assert all(len(server.applied) == 21 for server in cluster.servers.values())


def test_peer_that_drops_entries_is_sent_one_entry_per_heartbeat(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3, max_in_flight_bytes=64, max_message_bytes=16)
    sizes: list[int] = []

    def should_deliver(envelope: Envelope) -> bool:
        if envelope.to != 2 or not envelope.message.payload_bytes():
            return True
        sizes.append(envelope.message.payload_bytes())
        return False

    for _ in range(100):
        cluster.step(3, Propose(b"abcd"))
        settle(cluster, should_deliver)
    assert sum(sizes) == 64  # These bytes were sent before the first response.
    cluster.tick(3)
    settle(cluster, should_deliver)  # The heartbeat reveals the loss, and the first probe is dropped.
    for read_id in range(5):
        sizes.clear()
        cluster.tick(3)
        settle(cluster, should_deliver)
        cluster.step(3, ReadIndex(read_id))
        settle(cluster, should_deliver)  # This round is not a heartbeat.
        cluster.step(3, Propose(b"abcd"))
        settle(cluster, should_deliver)
        assert sizes == [4]
    assert cluster.servers[2].running().status().leader == 3
    cluster.tick(3)
    settle(cluster)
    assert cluster.servers[2].applied == cluster.servers[3].applied


def test_bytes_dropped_by_a_peer_are_proportional_to_bytes_it_accepts(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3, max_in_flight_bytes=1024, max_message_bytes=64)
    accepted = lost = 0

    def should_deliver(envelope: Envelope) -> bool:
        nonlocal accepted, lost
        size = envelope.message.payload_bytes() if envelope.to == 2 else 0
        if size > 8:  # The peer has space for one or two entries, but not for a full message.
            lost += size
            return False
        accepted += size
        return True

    def lag() -> int:
        return len(cluster.servers[3].applied) - len(cluster.servers[2].applied)

    for _ in range(300):
        cluster.step(3, Propose(b"abcd"))
        settle(cluster, lambda envelope: envelope.to != 2)
    cluster.tick(3)
    settle(cluster, should_deliver)
    while lag():
        before = lag()
        accepted = lost = 0
        cluster.tick(3)
        settle(cluster, should_deliver)
        assert 0 <= lost <= 3 * accepted
        assert lag() < before


@pytest.mark.parametrize("connection_lost", [True, False])
def test_peer_that_lost_acknowledged_entries_catches_up(protocol: str, connection_lost: bool) -> None:
    cluster = cluster_with_leader(protocol, 3)
    for _ in range(3):
        cluster.step(3, Propose(b"a"))
        settle(cluster)
    cluster.crash(2)
    del cluster.servers[2].durable.entries[4]
    if connection_lost:
        cluster.step(3, PeerDisconnected(2))
    cluster.restart(2)
    for _ in range(2):
        cluster.tick(3)
        settle(cluster)
    assert cluster.servers[3].running().status().match_indexes[2] == 4
    assert sorted(cluster.servers[2].durable.entries) == [1, 2, 3, 4]


def test_leader_reports_which_peers_are_caught_up(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3)

    def caught_up_after(ticks: int) -> tuple[int, ...]:
        for _ in range(ticks):
            cluster.step(3, Propose(b"a"))
            settle(cluster)
            cluster.tick(3)
            settle(cluster)
        return cluster.servers[3].running().status().caught_up

    assert sorted(caught_up_after(1)) == [1, 2]
    cluster.crash(2)
    assert caught_up_after(10) == (1,)
    cluster.restart(2)
    assert sorted(caught_up_after(5)) == [1, 2]


def test_a_compacted_server_restarts_from_its_snapshot(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3, max_log_cache_bytes=0)
    for _ in range(5):
        cluster.step(3, Propose(b"a"))
    settle(cluster)
    cluster.compact(2, 4)
    assert cluster.servers[2].running().status().first_index == 5
    settle(cluster)
    cluster.crash(2)
    cluster.restart(2)
    assert len(cluster.servers[2].applied) == 4
    for _ in range(2):
        cluster.tick(3)
        settle(cluster)
    assert cluster.servers[2].applied == cluster.servers[3].applied


def test_restarted_follower_ignores_the_read_index_of_its_previous_process(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3)
    to_follower: list[Message] = []

    def record(envelope: Envelope) -> bool:
        if envelope.to == 1:
            to_follower.append(envelope.message)
        return True

    cluster.step(1, ReadIndex(7))
    settle(cluster, record)
    stale_response = to_follower[-1]
    cluster.crash(1)
    cluster.restart(1)
    cluster.step(3, Propose(b"newer"))
    for _ in range(2):
        cluster.tick(3)
        settle(cluster)
    assert not cluster.step(1, ReadIndex(7)).reads_confirmed
    assert not cluster.step(1, Receive(3, stale_response)).reads_confirmed


# --- timing ------------------------------------------------------------------------------------


def test_node_heartbeats_are_not_quorum_contact(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3)
    elected_ms = cluster.now_ms
    cluster.now_ms += 10_000
    cluster.step(3, Wake({1: cluster.now_ms, 2: cluster.now_ms}))
    assert cluster.servers[3].running().quorum_contact_ms() == elected_ms


def test_quorum_contact_is_the_send_time_of_the_acknowledged_round(protocol: str) -> None:
    cluster = make_cluster(PROTOCOLS[protocol], 3)
    assert cluster.servers[3].running().quorum_contact_ms() is None
    elect(cluster, 3)
    elected_ms = cluster.now_ms
    cluster.tick(3)
    sent_ms = cluster.now_ms
    assert sent_ms > elected_ms
    cluster.now_ms += 30
    assert cluster.servers[3].running().quorum_contact_ms() == elected_ms
    settle(cluster)
    assert cluster.servers[3].running().quorum_contact_ms() == sent_ms


def test_slow_round_trips_raise_the_election_timeout_on_all_servers(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3, heartbeat_interval_ms=80)
    for _ in range(LATENCY_WINDOW - 1):
        cluster.tick(3)
        cluster.now_ms += 60
        settle(cluster)
    for server in cluster.servers.values():
        timeout_ms = server.running().status().protocol_state["election_timeout_ms"]
        assert isinstance(timeout_ms, int) and 1100 <= timeout_ms <= 1200
    cluster.now_ms += 1000
    assert not cluster.step(1, Tick()).messages and not cluster.step(2, Tick()).messages


def test_steady_latency_keeps_the_election_timeout_short_on_all_servers(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3, heartbeat_interval_ms=80)
    for _ in range(LATENCY_WINDOW + 2):
        cluster.tick(3)
        cluster.now_ms += 60
        settle(cluster)
    for server in cluster.servers.values():
        assert server.running().status().protocol_state["election_timeout_ms"] == 400 + 2 * 60


def test_follower_with_a_slow_disk_still_responds_to_a_new_leader(protocol: str) -> None:
    """After the election, node 1 persists nothing for longer than the leader would wait for contact with a quorum."""
    cluster = cluster_with_leader(protocol, 3)
    cluster.step(3, Propose(b"a"))
    settle(cluster, lambda envelope: envelope.to != 3)  # All nodes have the entry, but none knows that it is committed.
    cluster.crash(3)
    for node in cluster.live_nodes():
        cluster.step(node, PeerDisconnected(3))
    cluster.tick(2)
    while cluster.servers[2].running().status().role is not Role.LEADER:
        for node in cluster.live_nodes():
            while cluster.servers[node].unsynced:
                cluster.persist(node)
        cluster.deliver(cluster.network.pop(0))
    elected_ms = cluster.now_ms
    while cluster.now_ms < elected_ms + 2_000:
        while cluster.network:
            cluster.deliver(cluster.network.pop(0))
        cluster.tick(2)
    assert cluster.servers[2].running().status().role is Role.LEADER
    settle(cluster)
    assert applied_payloads(cluster, 1) == [b"", b"a", b""]


def test_first_quorum_check_waits_as_long_as_a_slow_election(protocol: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AdaptiveElectionTimeout, "election_multiplier", lambda self: 3)
    cluster = cluster_with_leader(protocol, 3)
    timeout_ms = cluster.servers[3].running().status().protocol_state["election_timeout_ms"]
    assert isinstance(timeout_ms, int)
    for timeouts, is_leader in ((1, True), (2, False)):
        cluster.now_ms += timeouts * timeout_ms
        cluster.tick(3)
        assert (cluster.servers[3].running().status().role is Role.LEADER) == is_leader


def test_heartbeats_are_aligned_to_multiples_of_the_interval(protocol: str) -> None:
    for timeout_ms in (401, 437, 463):
        cluster = cluster_with_leader(protocol, 1, heartbeat_interval_ms=80, election_timeout_ms=timeout_ms)
        due_ms = cluster.servers[1].running().deadline_ms()
        assert due_ms % 80 == 0 and 0 < due_ms - cluster.now_ms <= 80


# --- membership --------------------------------------------------------------------------------


def test_learner_replicates_but_does_not_count_for_commits_or_campaign(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 2, learners=(3,))
    cluster.step(2, Propose(b"a"))
    settle(cluster)
    assert applied_payloads(cluster, 3) == [b"", b"a"]
    cluster.step(3, ReadIndex(1))
    settle(cluster)
    # Without the other voter, the learner's acknowledgement commits nothing.
    cluster.crash(1)
    cluster.step(2, Propose(b"b"))
    settle(cluster)
    assert len(cluster.servers[2].applied) == 2
    learner = cluster.servers[3].running()
    cluster.now_ms += 5_000
    effects = cluster.step(3, Tick())
    assert learner.status().role is Role.LEARNER and not effects.messages
    assert learner.deadline_ms() > cluster.now_ms


def test_invalid_membership_changes_and_leadership_transfers_are_rejected(protocol: str) -> None:
    cluster = make_cluster(PROTOCOLS[protocol], 2, learners=(3,))
    change = ChangeMembers(Configuration.make(2, {2: ""}))
    assert cluster.step(2, change).rejected is Rejection.NOT_LEADER
    assert cluster.step(2, TransferLeadership(1)).rejected is Rejection.NOT_LEADER
    elect(cluster, 2)
    assert cluster.step(1, change).rejected is Rejection.NOT_LEADER
    for invalid in (
        Configuration.make(2, {}, {1: "", 2: ""}),  # There would be no voters.
        Configuration.make(2, {1: "wiped", 2: ""}),  # The old incarnation must stop being a voter first.
        Configuration.make(2, {1: ""}, {}, {1: "", 2: ""}),
    ):
        assert cluster.step(2, ChangeMembers(invalid)).rejected is Rejection.UNSUPPORTED
    assert cluster.step(2, ChangeMembers(Configuration.make(1, {1: ""}))).rejected is Rejection.OUTDATED
    assert cluster.step(2, ChangeMembers(Configuration.make(0, {1: ""}))).rejected is Rejection.OUTDATED
    for node in (2, 3, 9):
        assert cluster.step(2, TransferLeadership(node)).rejected is Rejection.NOT_A_VOTER
    assert cluster.servers[2].running().status().last_index == 1
    assert cluster.step(2, change).rejected is None
    assert cluster.step(2, change).rejected is Rejection.CHANGE_IN_PROGRESS
    settle(cluster)
    assert cluster.servers[2].running().committed_config_version() == 2
    assert cluster.step(2, TransferLeadership()).rejected is Rejection.NOT_A_VOTER  # There is no other voter.


def test_demoted_leader_can_become_a_voter_again(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 2)
    cluster.step(2, ChangeMembers(Configuration.make(2, {1: ""}, {2: ""})))
    settle(cluster, is_not_transfer)
    leader = cluster.servers[2].running()
    assert leader.committed_config_version() == 2 and leader.status().transfer_target == 1
    assert cluster.step(2, TransferLeadership(avoid=(1,))).rejected is Rejection.NOT_A_VOTER  # It remains the leader.
    assert cluster.step(2, ChangeMembers(Configuration.make(3, {1: "", 2: ""}))).rejected is None
    settle(cluster)
    assert leader.configuration().voters == {1: "", 2: ""}


def test_demoted_leader_does_not_count_as_its_own_next_incarnation(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3)
    cluster.step(3, ChangeMembers(Configuration.make(2, {1: "", 2: ""}, {3: ""})))
    settle(cluster, is_not_transfer)
    cluster.step(3, TransferLeadership(avoid=(1, 2)))
    replaced = ChangeMembers(Configuration.make(3, {3: "another incarnation", 2: "", 1: ""}))
    assert cluster.step(3, replaced).rejected is None  # The new incarnation is added as a learner first.
    settle(cluster, is_not_transfer)
    cluster.step(3, TransferLeadership(avoid=(1, 2)))
    assert cluster.step(3, replaced).rejected is Rejection.NOT_CAUGHT_UP


def test_leadership_transfer_changes_target_when_the_target_must_be_avoided(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3)
    leader = cluster.servers[3].running()
    assert leader.status().transfer_target is None
    assert transfer_targets(cluster.step(3, TransferLeadership(avoid=(2,)))) == [1]
    assert leader.status().transfer_target == 1
    assert cluster.step(3, TransferLeadership(avoid=(2,))).rejected is Rejection.TRANSFERRING
    assert cluster.step(3, TransferLeadership(2)).rejected is Rejection.TRANSFERRING
    assert cluster.step(3, Propose(b"waits")).rejected is Rejection.TRANSFERRING
    assert transfer_targets(cluster.step(3, TransferLeadership(avoid=(1,)))) == [2]
    assert leader.status().transfer_target == 2
    assert cluster.step(3, TransferLeadership(avoid=(1, 2))).rejected is Rejection.NOT_A_VOTER
    assert leader.status().transfer_target is None
    assert cluster.step(3, Propose(b"goes on")).rejected is None


MAX_TERM_MESSAGES: dict[str, list[Message]] = {
    "raft": [raft.RequestVote(MAX_TERM_OR_INDEX, 1, 1, False), raft.AppendEntries(MAX_TERM_OR_INDEX, 0, 0, 0, 0)],
    "paxos": [
        paxos.Prepare(MAX_TERM_OR_INDEX, 1),
        paxos.Rejected(MAX_TERM_OR_INDEX, 1),
        paxos.Accept(MAX_TERM_OR_INDEX, 0, 0, 0),
    ],
    "zab": [
        zab.FollowerInfo(MAX_TERM_OR_INDEX, -1),
        zab.NewEpoch(MAX_TERM_OR_INDEX, False),
        zab.Notification(1, MAX_TERM_OR_INDEX, zab.Vote(0, 0, 0, 1), True),
    ],
}


def test_group_survives_messages_with_the_maximum_term(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3)
    for message in MAX_TERM_MESSAGES[protocol]:
        for server in cluster.servers:
            cluster.step(server, Receive(server % 3 + 1, message))
    settle(cluster)
    assert cluster.leaders() == [3]
    cluster.step(3, Propose(b"goes on"))
    settle(cluster)
    cluster.tick(3)
    settle(cluster)
    assert all(server.applied[-1].payload == b"goes on" for server in cluster.servers.values())


NON_MEMBER = 9


def term_raising_messages(protocol: str, term: int) -> list[Message]:
    """Return messages with which a non-member tries to move a server to `term`."""
    if protocol == "raft":
        return [raft.RequestVote(term, MAX_TERM_OR_INDEX, term - 1, False, True)]
    if protocol == "paxos":
        return [paxos.Prepare(make_ballot(term // NODE_ID_LIMIT, NON_MEMBER), 100, True)]
    return [zab.Ping(term, 0, 0, 0, 0), zab.NewEpoch(term, False)]


def test_non_member_cannot_exhaust_terms_with_repeated_jumps(protocol: str) -> None:
    cluster = cluster_with_leader(protocol, 3)
    for _ in range(2 * MAX_TERM_OR_INDEX // MAX_TERM_JUMP):
        for node, server in cluster.servers.items():
            term = server.running().status().term
            for jump in (MAX_TERM_JUMP // 2 - NODE_ID_LIMIT, MAX_TERM_JUMP):
                for message in term_raising_messages(protocol, min(term + jump, MAX_TERM_OR_INDEX)):
                    cluster.step(node, Receive(NON_MEMBER, message))
    assert max(server.running().status().term for server in cluster.servers.values()) < MAX_TERM_JUMP
    cluster.step(1, SnapshotReceived(NON_MEMBER, MAX_TERM_OR_INDEX, 100, 1, b""))
    settle(cluster, is_for_members)
    while not cluster.leaders():
        for node in cluster.servers:
            cluster.tick(node)
            settle(cluster, is_for_members)
    [leader] = cluster.leaders()
    assert cluster.step(leader, Propose(b"goes on")).rejected is None
    settle(cluster, is_for_members)
    cluster.tick(leader)
    settle(cluster, is_for_members)
    assert all(server.applied[-1].payload == b"goes on" for server in cluster.servers.values())


def is_for_members(envelope: Envelope) -> bool:
    return envelope.to != NON_MEMBER
