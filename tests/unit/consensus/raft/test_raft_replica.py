"""The replica's contract where no trace shows it: limits, bad messages, learners, one server alone, refusals."""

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
from tests.support.consensus.group_setup import NUMBERS, bear, elect, entries_of, events_of, group, settle
from tests.support.consensus.lab import InFlight

RAFT = PROTOCOLS["raft"]
ENTRIES = st.lists(entries_of(NUMBERS), max_size=3).map(tuple)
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
EVENTS = events_of(MESSAGES, NUMBERS)


@pytest.mark.parametrize("state", ["follower", "pre-candidate", "candidate", "leader"])
@given(events=st.lists(EVENTS, max_size=12))
def test_no_message_makes_a_server_raise(state: str, events: list[Event]) -> None:
    lab = group(RAFT, 3)
    if state != "follower":
        lab.tick(1)
    if state in ("candidate", "leader"):
        lab.step(1, Receive(2, RequestVoteResponse(1, True, True)))
    if state == "leader":
        settle(lab)
        lab.step(1, Propose(b"a"))
    assert lab.servers[1].running().status().protocol_state["state"] == state
    bear(lab, 1, events)


def test_a_late_answer_to_an_earlier_pre_vote_raises_no_term() -> None:
    lab = group(RAFT, 5)
    lab.step(1, Receive(2, RequestVoteResponse(5, False, True)))
    lab.tick(1)
    asked, late = (Receive(voter, RequestVoteResponse(term, True, True)) for voter, term in ((3, 6), (4, 5)))
    lab.step(1, asked)
    lab.step(1, late)
    assert lab.servers[1].running().status().protocol_state["state"] == "pre-candidate"
    lab.step(1, Receive(5, RequestVoteResponse(6, True, True)))
    assert lab.servers[1].running().status().term == 6


def test_messages_say_how_many_bytes_of_entries_they_carry() -> None:
    assert AppendEntries(1, 0, 0, 0, 0, (Entry(1, 1, b"abc"), Entry(2, 1, b"de"))).payload_bytes() == 5
    assert Commit(1, 1).payload_bytes() == 0


def test_a_probe_is_not_repeated_while_the_disk_before_it_is_slow() -> None:
    lab = group(RAFT, 3)
    elect(lab, 1)

    def deliver_to_2_and_back() -> list[Message]:
        for _ in range(2):
            flights, lab.network = lab.network, []
            for flight in flights:
                if 2 in (flight.sender, flight.to):
                    lab.deliver(flight)
        flights, lab.network = lab.network, []
        return [flight.message for flight in flights if flight.to == 2]

    lab.step(1, Propose(b"a"))
    deliver_to_2_and_back()  # received, not durable
    lab.step(1, Propose(b"b"))
    lab.network.clear()
    lab.tick(1)
    # The heartbeat is rejected, the probe goes out and is lost.
    assert [message.payload_bytes() for message in deliver_to_2_and_back()] == [1]
    lab.tick(1)
    assert not deliver_to_2_and_back()
    lab.persist(2)
    lab.network.clear()
    lab.tick(1)
    assert [message.payload_bytes() for message in deliver_to_2_and_back()] == [1]


def test_a_late_rejection_is_not_taken_for_a_loss_of_what_was_acknowledged() -> None:
    lab = group(RAFT, 3)
    elect(lab, 1)
    lab.step(1, Propose(b"a"))
    settle(lab)
    lab.step(1, PeerDisconnected(2))  # the probe stands just behind what it acknowledged
    assert not lab.step(1, Receive(2, AppendEntriesRejection(1, 1, 2, 1, 1))).messages
    assert lab.servers[1].running().status().match_indexes[2] == 2


@pytest.mark.parametrize("connection_lost", [True, False])
def test_a_peer_that_came_back_with_less_than_it_acknowledged_catches_up(connection_lost: bool) -> None:
    lab = group(RAFT, 3)
    elect(lab, 1)
    for _ in range(3):
        lab.step(1, Propose(b"a"))
        settle(lab)
    lab.crash(2)
    del lab.servers[2].durable.entries[4]
    if connection_lost:
        lab.step(1, PeerDisconnected(2))
    lab.restart(2)
    lab.tick(1)
    rejections: list[InFlight] = []

    def note(flight: InFlight) -> bool:
        if isinstance(flight.message, AppendEntriesRejection):
            rejections.append(flight)
            assert len(rejections) == 1
        return True

    settle(lab, note)
    assert lab.servers[1].running().status().match_indexes[2] == 4
    assert sorted(lab.servers[2].durable.entries) == [1, 2, 3, 4]
    # The rejection once more, now that it holds the entries.
    assert not lab.step(1, Receive(2, rejections[0].message)).messages
    assert lab.servers[1].running().status().match_indexes[2] == 4


def test_a_server_follows_and_elects_whom_its_log_does_not_know() -> None:
    replica = group(RAFT, 3).servers[1].running()
    effects = replica.step(Receive(7, RequestVote(5, 3, 4, False)), 10)
    assert effects.messages_after_persist == [Send(7, RequestVoteResponse(5, True, False))]
    replica.step(Persisted(effects.ticket), 10)
    effects = replica.step(Receive(7, AppendEntries(5, 0, 0, 0, 1, (Entry(1, 5, b"a"),))), 10)
    assert effects.messages_after_persist == [Send(7, AppendEntriesResponse(5, 1, 1))]
    assert replica.status().leader == 7


def test_a_vote_is_withheld_from_a_living_leaders_rival_unless_that_leader_sent_it() -> None:
    lab = group(RAFT, 3)
    elect(lab, 1)
    assert not lab.step(3, Receive(2, RequestVote(2, 1, 1, False))).ticket
    effects = lab.step(3, Receive(2, RequestVote(2, 1, 1, False, True)))
    assert effects.messages_after_persist == [Send(2, RequestVoteResponse(2, True, False))]


def test_votes_are_withheld_as_long_as_the_most_patient_waits() -> None:
    lab = group(RAFT, 3, heartbeat_interval_ms=80)
    elect(lab, 1)
    for _ in range(20):
        lab.tick(1)
        lab.now_ms += 60
        settle(lab)
    lab.now_ms += 1000
    # So that whoever knows less does not depose the leader.
    assert not lab.step(2, Receive(3, RequestVote(2, 9, 1, True))).messages


def test_a_learner_gives_its_vote_to_whoever_asks() -> None:
    lab = group(RAFT, 2, learners=(3,))
    elect(lab, 1)
    lab.now_ms += 5_000
    # It may vote by now, which it need not know itself.
    (granted,) = lab.step(3, Receive(1, RequestVote(9, 9, 8, False))).messages_after_persist
    assert granted == Send(1, RequestVoteResponse(9, True, False))


def test_a_learner_that_is_told_to_stand_does_not() -> None:
    lab = group(RAFT, 2, learners=(3,))
    elect(lab, 1)
    effects = lab.step(3, Receive(1, TimeoutNow(1)))
    assert effects.leadership is None and not effects.records
    assert lab.step(2, Receive(1, TimeoutNow(1))).leadership == Leadership(Role.CANDIDATE, None, 2)


def test_a_configuration_that_makes_no_sense_is_not_taken_over() -> None:
    lab = group(RAFT, 3)
    elect(lab, 1)
    for payload in (
        CONFIG_PREFIX,
        CONFIG_PREFIX + b"xyz",
        NO_CONFIGURATION.encode(),
        Configuration(2, {1: ""}, {1: ""}).encode(),
    ):
        effects = lab.step(2, Receive(1, AppendEntries(1, 1, 1, 1, 1, (Entry(2, 1, payload),))))
        assert not effects.records and not effects.messages
        assert lab.step(2, SnapshotReceived(1, 1, 5, 1, payload[:-1] + b"\xc1")).install is None


def test_answers_to_what_was_never_sent_pass_no_barrier_and_commit_nothing() -> None:
    lab = group(RAFT, 3)
    elect(lab, 1)
    lab.step(1, Propose(b"a"))
    lab.step(1, ReadIndex(1))
    for message in (
        AppendEntriesResponse(1, 99, 1),
        AppendEntriesResponse(1, 0, 99),
        AppendEntriesRejection(1, 99, 2, 1, 1),
    ):
        effects = lab.step(1, Receive(2, message))
        assert not effects.reads_confirmed and not effects.committed
    settle(lab)
    assert len(lab.servers[1].applied) == 2


@pytest.mark.parametrize(("position_generation", "kept"), [(2, [3, 4]), (3, [])])
def test_a_snapshot_leaves_only_entries_that_follow_its_own(position_generation: int, kept: list[int]) -> None:
    entries = tuple(Entry(position, generation, b"a") for position, generation in enumerate((1, 2, 2, 2), start=1))
    recovered = RecoveredState(encode_hard_state(2, None), CompactedThrough(0, 0), entries)
    replica = RAFT.build(ReplicaConfig(1, Configuration.make(1, dict.fromkeys((1, 2, 3), ""))), recovered, Random(1), 0)
    effects = replica.step(SnapshotReceived(2, 3, 2, position_generation, b""), 10)
    assert effects.install == InstallSnapshot(2, position_generation)
    records = LogModel(recovered)
    for record in effects.records:
        records.write(record)
    assert sorted(records.entries) == kept
    assert replica.status().last_index == (4 if kept else 2)
    # One that is no news installs nothing, but tells the leader where this server is.
    assert replica.step(SnapshotReceived(2, 3, 1, 1, b""), 10).install is None
    assert replica.step(SnapshotReceived(2, 2, 9, 2, b""), 10).install is None  # a stale leader's
