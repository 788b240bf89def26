"""Tests for Multi-Paxos behavior beyond the golden traces: limits, bad messages, learners and flexible quorums."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState, SaveEntry, SaveState
from quorate.consensus.api.replica import (
    ChangeMembers,
    Event,
    Persisted,
    Propose,
    ReadIndex,
    Receive,
    Rejection,
    ReplicaConfig,
    Role,
    SnapshotReceived,
    Tick,
    TransferLeadership,
)
from quorate.consensus.paxos import PROTOCOL, flexible
from quorate.consensus.paxos.ballots import make_ballot, owner_of, round_of
from quorate.consensus.paxos.hard_state import (
    HardState,
    InvalidHardStateError,
    decode_hard_state,
    encode_hard_state,
)
from quorate.consensus.paxos.messages import (
    Accept,
    Accepted,
    AcceptedValue,
    Chosen,
    Missing,
    Prepare,
    PreVote,
    PreVoteResponse,
    Promise,
    ReadIndexRequest,
    ReadIndexResponse,
    Rejected,
    TimeoutNow,
)
from quorate.consensus.paxos.slots import SlotLog
from quorate.consensus.paxos.state import CHECKPOINT_SLOTS
from tests.support.consensus.group_setup import (
    BOUNDARY_NUMBERS,
    assert_handles_events,
    elect,
    entry_strategy,
    event_strategy,
    make_cluster,
    settle,
)
from tests.support.consensus.sim_cluster import Envelope

B11, B12, B23 = make_ballot(1, 1), make_ballot(1, 2), make_ballot(2, 3)
NUMBERS = BOUNDARY_NUMBERS | st.integers(-1, 6) | st.sampled_from([B11, B12, B23])
ENTRY = entry_strategy(NUMBERS)
ENTRIES = st.lists(ENTRY, max_size=3).map(tuple)
VALUES = st.lists(st.builds(AcceptedValue, ENTRY, NUMBERS), max_size=3).map(tuple)
MESSAGES = st.one_of(
    st.builds(PreVote, NUMBERS, NUMBERS),
    st.builds(PreVoteResponse, NUMBERS, st.booleans()),
    st.builds(Prepare, NUMBERS, NUMBERS, st.booleans()),
    st.builds(Promise, NUMBERS, NUMBERS, NUMBERS, NUMBERS, st.booleans(), VALUES),
    st.builds(Rejected, NUMBERS, NUMBERS),
    st.builds(Accept, NUMBERS, NUMBERS, NUMBERS, NUMBERS, ENTRIES, NUMBERS),
    st.builds(Accepted, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(Missing, NUMBERS, NUMBERS, NUMBERS),
    st.builds(Chosen, NUMBERS, NUMBERS),
    st.builds(TimeoutNow, NUMBERS),
    st.builds(ReadIndexRequest, NUMBERS, NUMBERS, NUMBERS),
    st.builds(ReadIndexResponse, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
)
EVENTS = event_strategy(MESSAGES, NUMBERS)


@pytest.mark.parametrize("state", ["follower", "pre-candidate", "candidate", "leader"])
@settings(deadline=None)
@given(events=st.lists(EVENTS, max_size=12))
def test_arbitrary_events_never_raise(state: str, events: list[Event]) -> None:
    cluster = make_cluster(PROTOCOL, 3)
    if state != "follower":
        cluster.tick(1)
    if state in ("candidate", "leader"):
        cluster.step(1, Receive(2, PreVoteResponse(B11, True)))
    if state == "leader":
        settle(cluster)
        cluster.step(1, Propose(b"a"))
    assert cluster.servers[1].running().status().protocol_state["state"] == state
    assert_handles_events(cluster, 1, events)


def test_messages_report_their_payload_size_and_kind() -> None:
    entries = (Entry(1, B11, b"abc"), Entry(2, B11, b"de"))
    assert Accept(B11, 2, 0, 0, entries).payload_bytes() == 5
    assert Chosen(B11, 1).payload_bytes() == 0
    assert Accepted(B11, 1, 1, 1).is_acknowledgement()
    assert not Accept(B11, 2, 0, 0, entries).is_acknowledgement()
    assert TimeoutNow(B11).is_leadership_transfer() and not Chosen(B11, 1).is_leadership_transfer()


def test_ballots_are_ordered_by_round_and_belong_to_one_node() -> None:
    assert make_ballot(2, 1) > make_ballot(1, 999_999_999) > make_ballot(1, 0)
    assert (round_of(B23), owner_of(B23)) == (2, 3)


def test_entries_accepted_after_a_gap_are_not_resent() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    elect(cluster, 1)
    cluster.step(1, Propose(b"lost"))
    cluster.network.clear()
    cluster.step(1, Propose(b"kept"))
    sent: list[bytes] = []
    settle(cluster, lambda envelope: not isinstance(envelope.message, Missing))
    assert cluster.servers[1].running().status().commit_index == 1
    cluster.send_observers.append(
        lambda server, send: sent.extend(entry.payload for entry in getattr(send.message, "entries", ()))
    )
    cluster.tick(1)
    settle(cluster)
    assert sent == [b"lost", b"lost"]
    assert all(len(server.applied) == 3 for server in cluster.servers.values())


def test_large_promise_is_split_into_parts() -> None:
    cluster = make_cluster(PROTOCOL, 3, max_message_bytes=8)
    elect(cluster, 1)
    for number in range(6):
        cluster.step(1, Propose(b"%04d" % number))
    settle(cluster, lambda envelope: not isinstance(envelope.message, Chosen | Accepted))
    cluster.network.clear()
    cluster.crash(1)
    parts: list[Promise] = []

    def record_promise(envelope: Envelope) -> bool:
        if isinstance(envelope.message, Promise):
            parts.append(envelope.message)
        return True

    cluster.tick(2)
    settle(cluster, record_promise)
    assert [(part.first_index, part.last_index, part.complete) for part in parts] == [
        (2, 3, False),
        (4, 5, False),
        (6, 7, True),
    ]
    assert [entry.payload for entry in cluster.servers[2].applied][1:7] == [b"%04d" % number for number in range(6)]


def test_promise_with_a_missing_part_does_not_count() -> None:
    cluster = make_cluster(PROTOCOL, 3, max_message_bytes=8)
    elect(cluster, 1)
    for number in range(6):
        cluster.step(1, Propose(b"%04d" % number))
    settle(cluster, lambda envelope: not isinstance(envelope.message, Chosen | Accepted))
    cluster.crash(1)
    cluster.tick(2)
    settle(cluster, lambda envelope: not isinstance(envelope.message, Promise) or envelope.message.first_index != 4)
    assert cluster.servers[2].running().status().protocol_state["state"] == "candidate"


def test_value_known_to_be_chosen_takes_precedence_over_any_ballot() -> None:
    """An acceptor can forget the ballot of a chosen value. The leader must not prefer a value from a later ballot."""
    own_ballot = make_ballot(5, 1)
    voters = Configuration.make(1, {1: "", 2: "", 3: ""})
    replica = PROTOCOL.build(
        ReplicaConfig(1, voters),
        RecoveredState(PROTOCOL.hard_state_for_term(own_ballot), CompactedThrough(0, 0), (Entry(1, own_ballot, b""),)),
        Random(1),
        0,
    )
    replica.step(Tick(), replica.deadline_ms())
    ballot = make_ballot(6, 1)
    ticket = replica.step(Receive(2, PreVoteResponse(ballot, True)), 1000).ticket
    replica.step(Persisted(ticket), 1000)
    chosen = Entry(1, B12, b"")
    effects = replica.step(Receive(2, Promise(ballot, 1, 1, 1, True, (AcceptedValue(chosen, B12),))), 1000)
    assert effects.leadership is not None and effects.leadership.role is Role.LEADER
    assert SaveEntry(chosen) in effects.records


@pytest.mark.integration
def test_restart_recovers_the_chosen_index_from_the_last_checkpoint() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    elect(cluster, 1)
    for _ in range(CHECKPOINT_SLOTS + 10):
        cluster.step(1, Propose(b"a"))
        settle(cluster)
    cluster.crash(2)
    cluster.restart(2)
    commit = cluster.servers[2].running().status().commit_index
    assert CHECKPOINT_SLOTS - 1 <= commit <= CHECKPOINT_SLOTS + 11
    cluster.step(2, Tick())
    cluster.tick(1)
    settle(cluster)
    assert cluster.servers[2].applied == cluster.servers[1].applied


def test_snapshot_does_not_advance_the_saved_chosen_index_until_durable() -> None:
    cluster = make_cluster(PROTOCOL, 3, max_log_cache_bytes=0)
    elect(cluster, 1)
    settle(cluster)
    effects = (
        cluster.servers[3]
        .running()
        .step(SnapshotReceived(1, B11, 5, B11, Configuration.make(1, {1: "", 2: "", 3: ""}).encode()), cluster.now_ms)
    )
    assert effects.install is not None
    # A crash may preserve only the first of the next records.
    effects = cluster.servers[3].running().step(Receive(2, Prepare(make_ballot(9, 2), 9, True)), cluster.now_ms)
    (record,) = effects.records
    assert isinstance(record, SaveState) and decode_hard_state(record.data).chosen_index <= 1


def test_completed_write_does_not_make_a_replacement_value_durable() -> None:
    config = ReplicaConfig(3, Configuration.make(1, {1: "", 2: "", 3: ""}))
    replica = PROTOCOL.build(config, RecoveredState(), Random(1), 0)
    first = replica.step(Receive(1, Accept(B11, 1, 0, 1, (Entry(1, B11, b""),))), 0)
    second = replica.step(Receive(2, Accept(B12, 1, 1, 1, (Entry(1, B12, b""),))), 0)
    assert replica.step(Persisted(first.ticket), 0).committed == []
    assert replica.step(Persisted(second.ticket), 0).committed == [Entry(1, B12, b"")]


def test_learner_responds_to_prepare_with_a_promise() -> None:
    cluster = make_cluster(PROTOCOL, 2, learners=(3,))
    elect(cluster, 1)
    cluster.now_ms += 5_000
    # The learner may have become a voter without knowing it yet.
    (promised,) = cluster.step(3, Receive(1, Prepare(make_ballot(9, 1), 4))).messages_after_persist
    assert isinstance(promised.message, Promise)


def test_change_waiting_for_open_slots_blocks_other_changes_and_transfers() -> None:
    cluster = make_cluster(PROTOCOL, 2, learners=(3,))
    elect(cluster, 1)
    cluster.step(1, Propose(b"under way"))
    change = ChangeMembers(Configuration.make(2, {1: ""}))
    assert cluster.step(1, change).rejected is None
    assert cluster.step(1, change).rejected is Rejection.CHANGE_IN_PROGRESS
    assert cluster.step(1, TransferLeadership(2)).rejected is Rejection.CHANGE_IN_PROGRESS
    settle(cluster)
    assert cluster.servers[1].running().committed_config_version() == 2


def test_flexible_quorums_commit_with_two_of_five_and_elect_with_four() -> None:
    cluster = make_cluster(flexible(phase_1_size=4, phase_2_size=2), 5)
    elect(cluster, 1)
    for node in (3, 4, 5):
        cluster.crash(node)
    cluster.step(1, Propose(b"a"))
    settle(cluster)
    assert [entry.payload for entry in cluster.servers[1].applied] == [b"", b"a"]
    cluster.step(1, ReadIndex(1))
    cluster.crash(1)
    for node in (3, 4):
        cluster.restart(node)
    cluster.now_ms += 5_000
    cluster.tick(2)
    settle(cluster)
    assert cluster.leaders() == []  # A quorum of three out of five would not intersect every quorum of two.
    cluster.restart(5)
    cluster.now_ms += 5_000
    cluster.tick(3)
    settle(cluster)
    assert cluster.leaders() == [3]
    assert cluster.servers[3].applied[1].payload == b"a"
    rejection = cluster.step(3, ChangeMembers(Configuration.make(2, {2: "", 3: "", 4: ""}))).rejected
    assert rejection is Rejection.UNSUPPORTED


def test_non_intersecting_flexible_quorums_are_rejected_with_a_reason() -> None:
    with pytest.raises(ValueError, match="must add up to more than 5"):
        make_cluster(flexible(phase_1_size=3, phase_2_size=2), 5)


def test_hard_state_round_trips_and_corrupt_data_is_rejected() -> None:
    reaccepted = {(5, B11): B23, (6, B11): B23, (6, B12): B12 + 1, (9, B11): B23}
    data = encode_hard_state(B23, 4, reaccepted)
    assert decode_hard_state(data) == HardState(B23, 4, reaccepted)
    assert len(data) == len(encode_hard_state(B23, 4, {})) + 3 * 32  # Slots 5 and 6 are encoded as one run.
    assert decode_hard_state(None) == HardState()
    assert PROTOCOL.term_of(PROTOCOL.hard_state_for_term(B23)) == B23
    for corrupt in (b"", data[:12], data[:-1]):
        with pytest.raises(InvalidHardStateError):
            decode_hard_state(corrupt)


def test_recovered_log_is_chosen_up_to_its_latest_configuration() -> None:
    configuration = Configuration.make(2, {1: "", 2: "", 3: ""})
    entries = (Entry(1, B11, b""), Entry(2, B11, b"a"), Entry(3, B11, configuration.encode()), Entry(5, B11, b"b"))
    config = ReplicaConfig(1, NO_CONFIGURATION)
    replica = PROTOCOL.build(
        config, RecoveredState(PROTOCOL.hard_state_for_term(B11), CompactedThrough(0, 0), entries), Random(1), 0
    )
    status = replica.status()
    assert (status.commit_index, status.durable_index, status.last_index) == (2, 3, 5)
    assert replica.configuration() == configuration and replica.committed_config_version() == -1
    assert [entry.payload for entry in replica.step(Tick(), 0).committed] == [b"", b"a"]


def test_slots_allow_holes_and_keep_entries_after_a_snapshot() -> None:
    slots = SlotLog(0, 0, [Entry(1, B11, b"a"), Entry(3, B11, b"c"), Entry(4, B11, b"d")])
    assert slots.get(2) is None and slots.last_index == 4
    assert [entry.index for entry in slots.between(1, 4)] == [1, 3, 4]
    assert [entry.index for entry in slots.read(3, 9, 100)[0]] == [3, 4]
    assert slots.read(3, 9, 0) == ((Entry(3, B11, b"c"),), 1)
    slots.replace_through(3, 0)
    assert slots.base_index == 3 and slots.term_at(3) == 0
    assert slots.get(4) == Entry(4, B11, b"d") and slots.last_index == 4
