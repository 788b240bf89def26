"""Tests for ZAB behavior beyond the golden traces: bad messages, epochs, elections, learners and snapshots."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.consensus.api.records import CompactedThrough, Entry, InvalidStateError, RecoveredState
from quorate.consensus.api.replica import (
    Event,
    InstallSnapshot,
    Leadership,
    NodeId,
    PeerDisconnected,
    Persisted,
    Propose,
    ReadIndex,
    Receive,
    ReplicaConfig,
    Role,
    Send,
    SnapshotReceived,
    Tick,
)
from quorate.consensus.zab import PROTOCOL
from quorate.consensus.zab.discovery import Discovery
from quorate.consensus.zab.hard_state import HardState, decode_hard_state, encode_hard_state
from quorate.consensus.zab.messages import (
    Ack,
    AckEpoch,
    AckLeader,
    Commit,
    Diff,
    FollowerInfo,
    Leading,
    NewEpoch,
    NewLeader,
    Notification,
    OutOfSync,
    Ping,
    ReadIndexRequest,
    ReadIndexResponse,
    TakeOver,
    TransferRequest,
    Truncate,
    UpToDate,
    Vote,
)
from quorate.consensus.zab.messages import (
    Propose as ProposeMessage,
)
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
from tests.support.consensus.sim_cluster import SimCluster
from tests.support.consensus.trace_script import EvenlySpread, ScriptRunner

ENTRIES = st.lists(entry_strategy(NUMBERS), max_size=3).map(tuple)
VOTES = st.builds(Vote, NUMBERS, NUMBERS, NUMBERS, NUMBERS)
MESSAGES = st.one_of(
    st.builds(Notification, NUMBERS, NUMBERS, VOTES, st.booleans()),
    st.builds(Leading, NUMBERS),
    st.builds(FollowerInfo, NUMBERS, NUMBERS),
    st.builds(NewEpoch, NUMBERS, st.booleans()),
    st.builds(AckEpoch, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(Truncate, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(Diff, NUMBERS, NUMBERS, NUMBERS, NUMBERS, ENTRIES),
    st.builds(NewLeader, NUMBERS, NUMBERS, NUMBERS, NUMBERS, ENTRIES),
    st.builds(ProposeMessage, NUMBERS, NUMBERS, NUMBERS, NUMBERS, NUMBERS, ENTRIES),
    st.builds(Ping, NUMBERS, NUMBERS, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(UpToDate, NUMBERS, NUMBERS),
    st.builds(Commit, NUMBERS, NUMBERS),
    st.builds(Ack, NUMBERS, NUMBERS, NUMBERS),
    st.builds(AckLeader, NUMBERS, NUMBERS, NUMBERS),
    st.builds(OutOfSync, NUMBERS, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(TransferRequest, NUMBERS),
    st.builds(TakeOver, NUMBERS),
    st.builds(ReadIndexRequest, NUMBERS, NUMBERS, NUMBERS),
    st.builds(ReadIndexResponse, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
)
EVENTS = event_strategy(MESSAGES, NUMBERS)


def enter_state(cluster: SimCluster, state: str) -> None:
    """Bring server 3 of a three-server cluster into `state`."""
    if state in ("looking", "discovering"):
        cluster.tick(3)
    if state == "discovering":
        cluster.step(3, Receive(2, Notification(0, 1, Vote(0, 0, 0, 3), True)))
    if state == "joining":
        cluster.step(3, Receive(2, Leading(0)))
    if state in ("synchronising", "following"):
        cluster.step(3, Receive(2, Leading(2)))
        cluster.step(3, Receive(2, NewEpoch(2, False)))
        cluster.step(3, Receive(2, Diff(2, 1, 0, 0, (Entry(1, 1, b""),))))
    if state == "following":
        cluster.step(3, Receive(2, NewLeader(2, 1, 1, 1, (Entry(2, 2, b""),))))
    if state == "leading":
        elect(cluster, 3)
        cluster.step(3, Propose(b"a"))
    assert cluster.servers[3].running().status().protocol_state["state"] == state


STATES = ["waiting", "looking", "joining", "discovering", "synchronising", "following", "leading"]


@pytest.mark.parametrize("state", STATES)
@given(events=st.lists(EVENTS, max_size=12))
def test_arbitrary_events_never_raise(state: str, events: list[Event]) -> None:
    cluster = make_cluster(PROTOCOL, 3)
    enter_state(cluster, state)
    assert_handles_events(cluster, 3, events)


@given(st.integers(0, 1 << 63), st.none() | st.integers(0, 1 << 62), st.integers(0, 1 << 63))
def test_hard_state_round_trips(accepted: int, promised_to: int | None, current: int) -> None:
    state = HardState(max(accepted, current), promised_to, min(accepted, current))
    assert decode_hard_state(encode_hard_state(state)) == state
    assert PROTOCOL.term_of(encode_hard_state(state)) == state.accepted_epoch
    assert PROTOCOL.term_of(PROTOCOL.hard_state_for_term(accepted)) == accepted


@pytest.mark.parametrize("data", [b"", b"\x01", encode_hard_state(HardState(1, 1, 1)) + b"\0", b"\x02" + bytes(7)])
def test_corrupt_hard_state_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidStateError):
        PROTOCOL.term_of(data)
    with pytest.raises(InvalidStateError, match="current epoch 2, which is above its accepted epoch 1"):
        decode_hard_state(encode_hard_state(HardState(1, 1, 2)))


def test_messages_report_their_payload_size() -> None:
    assert ProposeMessage(1, 0, 1, 1, 0, (Entry(2, 1, b"abc"), Entry(3, 1, b"de"))).payload_bytes() == 5
    assert Diff(2, 0, 0, 0, (Entry(1, 1, b"abc"),)).payload_bytes() == 3
    assert Commit(1, 1).payload_bytes() == 0


# --- epochs and histories ------------------------------------------------------------------


def test_epoch_is_accepted_from_one_leader_and_acknowledged_on_every_retry() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    server = cluster.servers[1].running()
    server.step(Receive(2, Leading(0)), 0)
    accepted = server.step(Receive(2, NewEpoch(5, False)), 0)
    assert accepted.messages_after_persist == [Send(2, AckEpoch(5, 0, 0, 0))]
    server.step(Persisted(accepted.ticket), 0)
    assert server.step(Receive(2, NewEpoch(5, False)), 0).messages == [Send(2, AckEpoch(5, 0, 0, 0))]
    # Another leader that proposes the same epoch or an earlier one learns which epoch was accepted, and from which
    # node.
    server.step(PeerDisconnected(2), 0)
    server.step(Receive(3, Leading(5)), 0)
    assert server.step(Receive(3, NewEpoch(5, False)), 0).messages == [Send(3, FollowerInfo(5, 2))]
    assert server.step(Receive(3, NewEpoch(4, True)), 0).messages == [Send(3, FollowerInfo(5, 2))]
    # If node 3 is established in that epoch, a quorum accepted the epoch from it, and node 2 can no longer get a
    # quorum.
    assert server.step(Receive(3, NewEpoch(5, True)), 0).messages == [Send(3, AckEpoch(5, 0, 0, 0))]


def test_votes_for_a_learner_do_not_make_it_start_discovery() -> None:
    configuration = Configuration.make(1, dict.fromkeys((1, 2, 3), ""), {4: ""})
    server = PROTOCOL.build(ReplicaConfig(4, configuration), RecoveredState(), Random(1), 0)
    for sender in (1, 2, 3):
        server.step(Receive(sender, Notification(2, 7, Vote(2, 2, 9, 4), True)), 0)
    assert not isinstance(server._role, Discovery)  # type: ignore[attr-defined]
    assert server.status().leader is None


def test_deprioritized_vote_ranks_last_regardless_of_history() -> None:
    """If a better history could outrank this flag, the other servers might have no leader for minutes."""
    assert Vote(9, 9, 9, 5, deprioritized=True) < Vote(0, 0, 0, 1)
    assert Vote(9, 9, 9, 1, deprioritized=True) > Vote(9, 9, 8, 5, deprioritized=True)


class RandomTimeouts(EvenlySpread):
    """A random source that gives each server its own seeded random election timeouts."""

    def __init__(self, node: NodeId, nodes: int) -> None:
        super().__init__(node, nodes)
        self.randrange = Random(f"timeouts of {node}").randrange  # type: ignore[method-assign]


def test_majority_elects_a_leader_despite_a_partly_reachable_better_history(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nodes 1, 2 and 3 are a majority of five. Node 4 has one more entry, and node 3 relays its vote to nodes 1 and
    2.
    """
    monkeypatch.setattr("tests.support.consensus.trace_script.EvenlySpread", RandomTimeouts)
    script = ScriptRunner(PROTOCOL, PROTOCOL.hard_state_for_term)
    for command in (
        "start 5",
        "tick 5",
        "settle",
        "propose 5 a",
        "settle",
        "partition 4 | 1,2",
        "run 2000",
        "propose 5 b",
        "drop 5->1",
        "drop 5->2",
        "drop 5->3",
        "deliver 5->4",
        "persist 4",
        "crash 5",
        "disconnect 3 5",
        "disconnect 4 5",
        "deliver 4->3",
        "disconnect 1 5",
        "disconnect 2 5",
        "settle",
    ):
        script.command(f"quietly {command}")
    cluster = script.cluster
    assert cluster is not None
    start_ms = cluster.now_ms
    while not {1, 2, 3} & set(cluster.leaders()):
        assert cluster.now_ms < start_ms + 5_000
        script.command("quietly run 100")


def test_discovery_ignores_a_better_history_that_is_not_needed_for_a_quorum() -> None:
    configuration = Configuration.make(1, dict.fromkeys((1, 2, 3, 4, 5), ""))
    core = PROTOCOL.build(ReplicaConfig(3, configuration), RecoveredState(), Random(1), 0)._state  # type: ignore[attr-defined]
    discovery = Discovery(core, core.make_self_vote())
    for follower in (1, 2, 4):
        discovery.receive_follower_info(follower, FollowerInfo(0, 0))
    ticket = core.finish_step().ticket
    core.on_persisted(ticket)
    assert discovery.receive_ack_epoch(4, AckEpoch(1, 1, 1, 5))
    assert discovery.receive_ack_epoch(1, AckEpoch(1, 0, 0, 0)) and not discovery.is_complete()
    assert discovery.receive_ack_epoch(2, AckEpoch(1, 0, 0, 0)) and discovery.is_complete()
    # Once three servers have a better history, every quorum includes one of them.
    assert discovery.receive_ack_epoch(5, AckEpoch(1, 1, 1, 5))
    assert not discovery.receive_ack_epoch(1, AckEpoch(1, 1, 1, 5))


def test_accepted_epoch_survives_a_crash() -> None:
    config = ReplicaConfig(1, Configuration.make(1, dict.fromkeys((1, 2, 3), "")))
    server = PROTOCOL.build(config, RecoveredState(encode_hard_state(HardState(5, 2, 3))), Random(1), 0)
    assert server.step(Receive(3, Leading(5)), 0).messages == [Send(3, FollowerInfo(5, 2))]
    assert server.step(Receive(3, NewEpoch(5, False)), 0).messages == [Send(3, FollowerInfo(5, 2))]
    assert server.step(Receive(3, Ping(4, 1, 0, 0, 0)), 0).messages == [Send(3, FollowerInfo(5, 2))]
    assert server.status().term == 5


def test_new_epoch_is_ignored_unless_the_server_joined_that_discovery() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    elect(cluster, leader := 3)
    assert not cluster.step(1, Receive(2, NewEpoch(9, False))).records
    # This server has not joined that discovery.
    assert not cluster.step(1, Receive(leader, NewEpoch(9, False))).records


def test_discovery_is_abandoned_if_every_quorum_includes_a_better_history() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    enter_state(cluster, "discovering")
    cluster.step(3, Receive(2, FollowerInfo(6, -1)))
    cluster.persist(3)
    assert cluster.servers[3].running().status().term == 7  # The new epoch is above any that the quorum has accepted.
    cluster.step(3, Receive(2, AckEpoch(7, 1, 1, 1)))
    # A quorum is still possible with node 1.
    assert cluster.servers[3].running().status().protocol_state["state"] == "discovering"
    effects = cluster.step(3, Receive(1, AckEpoch(7, 1, 1, 1)))
    assert cluster.servers[3].running().status().protocol_state["state"] == "looking"
    assert effects.leadership is None  # The server is still not a leader.
    enter_state(cluster := make_cluster(PROTOCOL, 3), "discovering")
    cluster.step(3, Receive(2, FollowerInfo(6, -1)))
    cluster.persist(3)
    assert cluster.step(3, Receive(2, AckEpoch(7, 0, 0, 0))).leadership == Leadership(Role.LEADER, 3, 7)


def test_late_truncate_is_ignored_after_synchronization() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    enter_state(cluster, "following")
    cluster.step(3, Receive(2, ProposeMessage(2, 1, 2, 2, 0, (Entry(3, 2, b"a"),))))
    assert not cluster.step(3, Receive(2, Truncate(2, 1, 1, 1))).records
    assert cluster.servers[3].running().status().last_index == 3
    # While the history is incomplete, the truncation does take effect.
    cluster = make_cluster(PROTOCOL, 3)
    enter_state(cluster, "synchronising")
    assert cluster.step(3, Receive(2, Truncate(2, 1, 0, 0))).records
    assert cluster.servers[3].running().status().last_index == 0


def test_proposals_and_commits_are_not_accepted_before_the_no_op_entry() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    enter_state(cluster, "synchronising")
    effects = cluster.step(3, Receive(2, ProposeMessage(2, 1, 2, 2, 9, (Entry(3, 2, b"a"),))))
    assert [send.message for send in effects.messages_after_persist] == [OutOfSync(2, 1, 2, 1, 1)]
    # It also ignores commit indexes until it has accepted the whole history.
    cluster.step(3, Receive(2, Ping(2, 1, 1, 1, 1)))
    cluster.step(3, Receive(2, UpToDate(2, 1)))
    assert cluster.servers[3].running().status().commit_index == 0


def test_leader_that_learns_of_a_higher_epoch_starts_a_new_election() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    elect(cluster, leader := 3)
    effects = cluster.step(leader, Receive(1, FollowerInfo(8, 2)))
    assert effects.leadership == Leadership(Role.CANDIDATE, None, 1)
    assert not cluster.step(2, Receive(1, FollowerInfo(8, 2))).leadership
    settle(cluster)
    assert cluster.servers[cluster.leaders()[0]].running().status().term == 9
    # The same message from a non-member is ignored.
    assert cluster.step(cluster.leaders()[0], Receive(7, FollowerInfo(99, 2))).leadership is None


# --- membership ------------------------------------------------------------------------------


def test_learner_observes_and_votes_for_the_best_candidate() -> None:
    cluster = make_cluster(PROTOCOL, 2, learners=(3,))
    elect(cluster, 2)
    assert cluster.servers[3].running().status().protocol_state["state"] == "observing"
    cluster.now_ms += 5_000
    cluster.step(3, Tick())
    # The sender may know that the learner has become a voter before the learner does.
    best = Vote(9, 9, 9, 1)
    assert (
        Send(1, Notification(1, 4, best, True)) in cluster.step(3, Receive(1, Notification(1, 4, best, True))).messages
    )


def test_server_without_a_configuration_propagates_the_latest_election_round() -> None:
    server = PROTOCOL.build(ReplicaConfig(3, NO_CONFIGURATION), RecoveredState(), Random(3), 0)
    first, second = Vote(2, 2, 9, 1), Vote(2, 2, 5, 2)
    assert server.step(Receive(1, Notification(2, 7, first, True)), 0).messages
    server.step(Tick(), 5_000)
    assert server.status().protocol_state["state"] == "waiting"
    assert server.step(Receive(2, Notification(2, 1, second, True)), 9_000).messages[0] == Send(
        2, Notification(0, 7, second, True)
    )


def test_vote_for_a_previous_incarnation_does_not_advance_the_round() -> None:
    server = PROTOCOL.build(ReplicaConfig(3, NO_CONFIGURATION), RecoveredState(), Random(3), 0)
    assert not server.step(Receive(2, Notification(1, 500, Vote(1, 1, 9, 3), True)), 0).messages
    vote = Vote(1, 1, 4, 1)
    assert (
        Send(1, Notification(0, 1, vote, True)) in server.step(Receive(1, Notification(1, 1, vote, True)), 0).messages
    )


def test_joining_follower_repeats_its_vote_to_the_chosen_leader() -> None:
    server = make_cluster(PROTOCOL, 3).servers[1].running()
    server.step(Tick(), server.deadline_ms())
    choice = Vote(0, 0, 0, 3)
    server.step(Receive(2, Notification(0, 1, choice, True)), 500)
    server.step(Receive(3, Notification(0, 1, choice, True)), 500)
    assert server.status().protocol_state["state"] == "joining"
    # The first vote may have been lost. Without it, node 3 might lack a quorum, and both would wait for an election
    # timeout.
    assert server.step(Receive(3, Notification(0, 1, choice, True)), 500).messages == [
        Send(3, Notification(0, 1, choice, False))
    ]


def test_invalid_leadership_transfer_messages_are_ignored() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    elect(cluster, 3)
    assert cluster.step(3, Receive(2, TakeOver(1))).leadership is None  # A leader knows its own transfer target.
    assert cluster.step(1, Receive(2, TakeOver(7))).leadership is None
    assert cluster.step(1, Receive(2, TransferRequest(1))).leadership is None  # Node 2 is not the leader.
    assert cluster.step(1, Receive(2, TakeOver(1))).leadership == Leadership(Role.FOLLOWER, None, 1)


# --- read index and snapshots ------------------------------------------------------------------


def test_responses_to_unsent_requests_confirm_no_reads_and_commit_nothing() -> None:
    cluster = make_cluster(PROTOCOL, 3)
    elect(cluster, 3)
    cluster.step(3, Propose(b"a"))
    cluster.step(3, ReadIndex(1))
    for message in (Ack(1, 99, 1), Ack(1, 0, 99), OutOfSync(1, 99, 2, 1, 1), Ack(0, 2, 2)):
        effects = cluster.step(3, Receive(2, message))
        assert not effects.reads_confirmed and not effects.committed
    settle(cluster)
    assert len(cluster.servers[3].applied) == 2


@pytest.mark.parametrize(("snapshot_epoch", "retained"), [(2, [3, 4]), (3, [])])
def test_snapshot_keeps_later_entries_only_if_its_epoch_matches_the_log(
    snapshot_epoch: int, retained: list[int]
) -> None:
    entries = tuple(Entry(index, epoch, b"a") for index, epoch in enumerate((1, 2, 2, 2), start=1))
    recovered = RecoveredState(encode_hard_state(HardState(3, 2, 2)), CompactedThrough(0, 0), entries)
    config = ReplicaConfig(1, Configuration.make(1, dict.fromkeys((1, 2, 3), "")))
    replica = PROTOCOL.build(config, recovered, Random(1), 0)
    effects = replica.step(SnapshotReceived(2, 3, 2, snapshot_epoch, b""), 10)
    assert effects.install == InstallSnapshot(2, snapshot_epoch)
    records = LogModel(recovered)
    for record in effects.records:
        records.write(record)
    assert sorted(records.entries) == retained
    assert replica.status().last_index == (4 if retained else 2)
    # A snapshot that extends into the accepted epoch contains the whole initial history of that epoch.
    assert replica.status().protocol_state["current_epoch"] == snapshot_epoch
    # An outdated snapshot is not installed, but the server still reports its progress to the leader.
    outdated = replica.step(SnapshotReceived(2, 3, 1, 1, b""), 10)
    assert outdated.install is None and [send.to for send in outdated.messages + outdated.messages_after_persist] == [2]
    # This snapshot comes from a stale leader.
    assert replica.step(SnapshotReceived(2, 2, 9, 2, b""), 10).install is None
    # This snapshot is from an epoch that was not accepted.
    assert replica.step(SnapshotReceived(2, 4, 9, 2, b""), 10).install is None


def test_new_member_learns_the_initial_configuration_from_a_snapshot() -> None:
    """The snapshot is installed even if the server has every entry, because no log has the initial membership."""
    initial_config = Configuration.make(1, {1: ""})
    recovered = RecoveredState(PROTOCOL.hard_state_for_term(1), entries=(Entry(1, 1, b""), Entry(2, 1, b"a")))
    server = PROTOCOL.build(ReplicaConfig(2, NO_CONFIGURATION), recovered, Random(1), 0)
    server.step(Receive(1, Ping(1, 1, 0, 0, 0)), 0)
    effects = server.step(SnapshotReceived(1, 1, 2, 1, initial_config.encode()), 0)
    assert effects.install is not None
    assert server.configuration() == initial_config


@pytest.mark.parametrize(("senders", "is_deprioritized"), [((2,), True), ((2, 3), False)])
def test_server_that_hears_no_quorum_ranks_itself_last(senders: tuple[int, ...], is_deprioritized: bool) -> None:
    cluster = make_cluster(PROTOCOL, 5)
    cluster.tick(1)
    for sender in senders:
        cluster.step(1, Receive(sender, Notification(0, 1, Vote(0, 0, 0, sender), True)))
    cluster.now_ms += 1000
    vote = Vote(0, 0, 0, 1, is_deprioritized)
    assert cluster.step(1, Tick()).messages[0].message == Notification(0, 2, vote, True)
