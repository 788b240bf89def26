"""Tests for Raft behavior beyond the golden traces: probing, bad messages, voting, learners and snapshots."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.consensus.api.membership import CONFIG_PREFIX, NO_CONFIGURATION, Configuration
from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState
from quorate.consensus.api.replica import (
    Event,
    InstallSnapshot,
    Leadership,
    Message,
    PeerDisconnected,
    Persisted,
    Propose,
    ReadIndex,
    Receive,
    ReplicaConfig,
    Role,
    Send,
    SnapshotReceived,
)
from quorate.consensus.raft.hard_state import encode_hard_state
from quorate.consensus.raft.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesResponse,
    Commit,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from quorate.consensus.registry import PROTOCOLS
from quorate.simulation.invariants.durable_log import LogModel
from tests.support.consensus.group_setup import (
    NUMBERS,
    assert_handles_events,
    elect,
    entry_strategy,
    event_strategy,
    make_cluster,
    settle,
)
from tests.support.consensus.sim_cluster import Envelope

RAFT = PROTOCOLS["raft"]
ENTRIES = st.lists(entry_strategy(NUMBERS), max_size=3).map(tuple)
MESSAGES = st.one_of(
    st.builds(RequestVote, NUMBERS, NUMBERS, NUMBERS, st.booleans(), st.booleans()),
    st.builds(TimeoutNow, NUMBERS),
    st.builds(RequestVoteResponse, NUMBERS, st.booleans(), st.booleans()),
    st.builds(AppendEntries, NUMBERS, NUMBERS, NUMBERS, NUMBERS, NUMBERS, ENTRIES, NUMBERS),
    st.builds(AppendEntriesResponse, NUMBERS, NUMBERS, NUMBERS),
    st.builds(AppendEntriesRejection, NUMBERS, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(Commit, NUMBERS, NUMBERS),
    st.builds(ReadIndexRequest, NUMBERS, NUMBERS, NUMBERS),
    st.builds(ReadIndexResponse, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
)
EVENTS = event_strategy(MESSAGES, NUMBERS)


@pytest.mark.parametrize("state", ["follower", "pre-candidate", "candidate", "leader"])
@given(events=st.lists(EVENTS, max_size=12))
def test_arbitrary_events_never_raise(state: str, events: list[Event]) -> None:
    cluster = make_cluster(RAFT, 3)
    if state != "follower":
        cluster.tick(1)
    if state in ("candidate", "leader"):
        cluster.step(1, Receive(2, RequestVoteResponse(1, True, True)))
    if state == "leader":
        settle(cluster)
        cluster.step(1, Propose(b"a"))
    assert cluster.servers[1].running().status().protocol_state["state"] == state
    assert_handles_events(cluster, 1, events)


def test_late_response_to_an_earlier_pre_vote_does_not_raise_the_term() -> None:
    cluster = make_cluster(RAFT, 5)
    cluster.step(1, Receive(2, RequestVoteResponse(5, False, True)))
    cluster.tick(1)
    current, late = (Receive(voter, RequestVoteResponse(term, True, True)) for voter, term in ((3, 6), (4, 5)))
    cluster.step(1, current)
    cluster.step(1, late)
    assert cluster.servers[1].running().status().protocol_state["state"] == "pre-candidate"
    cluster.step(1, Receive(5, RequestVoteResponse(6, True, True)))
    assert cluster.servers[1].running().status().term == 6


def test_messages_report_their_payload_size() -> None:
    assert AppendEntries(1, 0, 0, 0, 0, (Entry(1, 1, b"abc"), Entry(2, 1, b"de"))).payload_bytes() == 5
    assert Commit(1, 1).payload_bytes() == 0


def test_probe_is_not_repeated_until_the_follower_persists_earlier_entries() -> None:
    cluster = make_cluster(RAFT, 3)
    elect(cluster, 1)

    def deliver_to_2_and_back() -> list[Message]:
        for _ in range(2):
            envelopes, cluster.network = cluster.network, []
            for envelope in envelopes:
                if 2 in (envelope.sender, envelope.to):
                    cluster.deliver(envelope)
        envelopes, cluster.network = cluster.network, []
        return [envelope.message for envelope in envelopes if envelope.to == 2]

    cluster.step(1, Propose(b"a"))
    deliver_to_2_and_back()  # The entry is received but not durable.
    cluster.step(1, Propose(b"b"))
    cluster.network.clear()
    cluster.tick(1)
    # The heartbeat is rejected, and the probe that follows is lost.
    assert [message.payload_bytes() for message in deliver_to_2_and_back()] == [1]
    cluster.tick(1)
    assert not deliver_to_2_and_back()
    cluster.persist(2)
    cluster.network.clear()
    cluster.tick(1)
    assert [message.payload_bytes() for message in deliver_to_2_and_back()] == [1]


def test_stale_rejection_does_not_lower_the_match_index() -> None:
    cluster = make_cluster(RAFT, 3)
    elect(cluster, 1)
    cluster.step(1, Propose(b"a"))
    settle(cluster)
    cluster.step(1, PeerDisconnected(2))  # Probing starts right after the last acknowledged entry.
    assert not cluster.step(1, Receive(2, AppendEntriesRejection(1, 1, 2, 1, 1))).messages
    assert cluster.servers[1].running().status().match_indexes[2] == 2


@pytest.mark.parametrize("connection_lost", [True, False])
def test_peer_that_lost_acknowledged_entries_catches_up(connection_lost: bool) -> None:
    cluster = make_cluster(RAFT, 3)
    elect(cluster, 1)
    for _ in range(3):
        cluster.step(1, Propose(b"a"))
        settle(cluster)
    cluster.crash(2)
    del cluster.servers[2].durable.entries[4]
    if connection_lost:
        cluster.step(1, PeerDisconnected(2))
    cluster.restart(2)
    cluster.tick(1)
    rejections: list[Envelope] = []

    def record_rejection(envelope: Envelope) -> bool:
        if isinstance(envelope.message, AppendEntriesRejection):
            rejections.append(envelope)
            assert len(rejections) == 1
        return True

    settle(cluster, record_rejection)
    assert cluster.servers[1].running().status().match_indexes[2] == 4
    assert sorted(cluster.servers[2].durable.entries) == [1, 2, 3, 4]
    # Deliver the rejection again, now that the peer has the entries.
    assert not cluster.step(1, Receive(2, rejections[0].message)).messages
    assert cluster.servers[1].running().status().match_indexes[2] == 4


def test_server_votes_for_and_follows_a_node_outside_its_configuration() -> None:
    replica = make_cluster(RAFT, 3).servers[1].running()
    effects = replica.step(Receive(7, RequestVote(5, 3, 4, False)), 10)
    assert effects.messages_after_persist == [Send(7, RequestVoteResponse(5, True, False))]
    replica.step(Persisted(effects.ticket), 10)
    effects = replica.step(Receive(7, AppendEntries(5, 0, 0, 0, 1, (Entry(1, 5, b"a"),))), 10)
    assert effects.messages_after_persist == [Send(7, AppendEntriesResponse(5, 1, 1))]
    assert replica.status().leader == 7


def test_vote_is_withheld_while_the_leader_is_alive_except_for_a_transfer() -> None:
    cluster = make_cluster(RAFT, 3)
    elect(cluster, 1)
    assert not cluster.step(3, Receive(2, RequestVote(2, 1, 1, False))).ticket
    effects = cluster.step(3, Receive(2, RequestVote(2, 1, 1, False, True)))
    assert effects.messages_after_persist == [Send(2, RequestVoteResponse(2, True, False))]


def test_votes_are_withheld_for_the_whole_adaptive_election_timeout() -> None:
    cluster = make_cluster(RAFT, 3, heartbeat_interval_ms=80)
    elect(cluster, 1)
    for _ in range(10):
        cluster.tick(1)
        cluster.now_ms += 60
        settle(cluster)
    cluster.now_ms += 1000
    # This keeps a node with an outdated, shorter timeout from deposing the leader.
    assert not cluster.step(2, Receive(3, RequestVote(2, 9, 1, True))).messages


def test_lower_id_yields_once_if_pre_votes_cross_on_slow_links() -> None:
    cluster = make_cluster(RAFT, 3)
    elect(cluster, 1)
    cluster.step(2, Receive(1, AppendEntries(1, 1, 1, 1, 0, (), timeout_extension_ms=160)))
    for expected_term in (1, 2):
        cluster.tick(2)
        cluster.step(2, Receive(3, RequestVote(2, 1, 1, True)))
        cluster.step(2, Receive(3, RequestVoteResponse(2, True, True)))
        assert cluster.servers[2].running().status().term == expected_term


def test_learner_grants_a_vote_request() -> None:
    cluster = make_cluster(RAFT, 2, learners=(3,))
    elect(cluster, 1)
    cluster.now_ms += 5_000
    # The learner may have become a voter without knowing it yet.
    (granted,) = cluster.step(3, Receive(1, RequestVote(9, 9, 8, False))).messages_after_persist
    assert granted == Send(1, RequestVoteResponse(9, True, False))


def test_learner_ignores_timeout_now() -> None:
    cluster = make_cluster(RAFT, 2, learners=(3,))
    elect(cluster, 1)
    effects = cluster.step(3, Receive(1, TimeoutNow(1)))
    assert effects.leadership is None and not effects.records
    assert cluster.step(2, Receive(1, TimeoutNow(1))).leadership == Leadership(Role.CANDIDATE, None, 2)


def test_invalid_configuration_in_an_entry_or_snapshot_is_ignored() -> None:
    cluster = make_cluster(RAFT, 3)
    elect(cluster, 1)
    for payload in (
        CONFIG_PREFIX,
        CONFIG_PREFIX + b"xyz",
        NO_CONFIGURATION.encode(),
        Configuration(2, {1: ""}, {1: ""}).encode(),
    ):
        effects = cluster.step(2, Receive(1, AppendEntries(1, 1, 1, 1, 1, (Entry(2, 1, payload),))))
        assert not effects.records and not effects.messages
        assert cluster.step(2, SnapshotReceived(1, 1, 5, 1, payload[:-1] + b"\xc1")).install is None


def test_responses_to_unsent_requests_confirm_no_reads_and_commit_nothing() -> None:
    cluster = make_cluster(RAFT, 3)
    elect(cluster, 1)
    cluster.step(1, Propose(b"a"))
    cluster.step(1, ReadIndex(1))
    for message in (
        AppendEntriesResponse(1, 99, 1),
        AppendEntriesResponse(1, 0, 99),
        AppendEntriesRejection(1, 99, 2, 1, 1),
    ):
        effects = cluster.step(1, Receive(2, message))
        assert not effects.reads_confirmed and not effects.committed
    settle(cluster)
    assert len(cluster.servers[1].applied) == 2


@pytest.mark.parametrize(("snapshot_term", "retained"), [(2, [3, 4]), (3, [])])
def test_snapshot_keeps_later_entries_only_if_its_term_matches_the_log(snapshot_term: int, retained: list[int]) -> None:
    entries = tuple(Entry(index, term, b"a") for index, term in enumerate((1, 2, 2, 2), start=1))
    recovered = RecoveredState(encode_hard_state(2, None), CompactedThrough(0, 0), entries)
    replica = RAFT.build(ReplicaConfig(1, Configuration.make(1, dict.fromkeys((1, 2, 3), ""))), recovered, Random(1), 0)
    effects = replica.step(SnapshotReceived(2, 3, 2, snapshot_term, b""), 10)
    assert effects.install == InstallSnapshot(2, snapshot_term)
    records = LogModel(recovered)
    for record in effects.records:
        records.write(record)
    assert sorted(records.entries) == retained
    assert replica.status().last_index == (4 if retained else 2)
    # An outdated snapshot is not installed, but the server still reports its progress to the leader.
    assert replica.step(SnapshotReceived(2, 3, 1, 1, b""), 10).install is None
    # This snapshot comes from a stale leader.
    assert replica.step(SnapshotReceived(2, 2, 9, 2, b""), 10).install is None
