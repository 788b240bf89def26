"""What holds behind the interface whatever the protocol: limits, learners, members, handing over, one server alone.

Node 3 leads, of two voters node 2: of equal histories ZAB elects that of the highest id.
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
)
from quorate.consensus.common.validation import MAX_TERM_JUMP, MAX_TERM_OR_INDEX
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.paxos.ballots import NODE_ID_LIMIT, make_ballot
from quorate.consensus.raft import messages as raft
from quorate.consensus.registry import PROTOCOLS
from quorate.consensus.zab import messages as zab
from tests.support.consensus.group_setup import elect, group, settle
from tests.support.consensus.lab import InFlight, Lab

pytestmark = pytest.mark.parametrize("protocol", PROTOCOLS)


def led(protocol: str, nodes: int, learners: tuple[NodeId, ...] = (), **limits: Any) -> Lab:
    lab = group(PROTOCOLS[protocol], nodes, learners, **limits)
    elect(lab, nodes)
    return lab


def keeps_leading(flight: InFlight) -> bool:
    return not flight.message.is_leadership_transfer()


def handed_to(effects: Effects) -> list[NodeId]:
    return [send.to for send in effects.messages if send.message.is_leadership_transfer()]


def payloads(lab: Lab, node: NodeId) -> list[bytes]:
    return [entry.payload for entry in lab.servers[node].applied]


# --- entries and limits ----------------------------------------------------------------------


def test_a_server_alone_leads_commits_and_reads_by_itself(protocol: str) -> None:
    lab = led(protocol, 1)
    lab.step(1, Propose(b"a"))
    assert [barrier.index for barrier in lab.step(1, ReadIndex(1)).reads_confirmed] == [1]
    settle(lab)
    assert payloads(lab, 1) == [b"", b"a"]
    assert [barrier.index for barrier in lab.step(1, ReadIndex(2)).reads_confirmed] == [2]
    assert lab.servers[1].running().quorum_contact_ms() == lab.now_ms


def test_a_server_alone_waits_for_no_election_timeout(protocol: str) -> None:
    lab = group(PROTOCOLS[protocol], 1)
    assert lab.servers[1].running().deadline_ms() <= lab.now_ms
    began_ms = lab.now_ms
    elect(lab, 1)
    assert lab.now_ms == began_ms
    with_a_learner, of_two = (group(PROTOCOLS[protocol], *members) for members in ((1, (2,)), (2, ())))
    assert with_a_learner.servers[1].running().deadline_ms() <= with_a_learner.now_ms
    assert with_a_learner.servers[2].running().deadline_ms() > with_a_learner.now_ms
    assert of_two.servers[1].running().deadline_ms() > of_two.now_ms


def test_proposals_are_refused_without_a_ready_leader_and_above_the_limit(protocol: str) -> None:
    lab = group(PROTOCOLS[protocol], 3, max_uncommitted_bytes=10)
    assert lab.step(3, Propose(b"a")).rejected is Rejection.NOT_LEADER
    elect(lab, 3)
    assert lab.step(3, Propose(bytes(50))).rejected is None  # one alone may be larger than the limit
    assert lab.step(3, Propose(b"a")).rejected is Rejection.OVERLOADED
    assert lab.servers[3].running().uncommitted_bytes() == 50
    settle(lab)
    assert lab.servers[3].running().uncommitted_bytes() == 0
    assert lab.step(3, Propose(b"a")).rejected is None
    assert lab.step(2, Propose(b"a")).rejected is Rejection.NOT_LEADER


def test_bytes_in_flight_are_bounded_and_messages_are_cut(protocol: str) -> None:
    lab = led(protocol, 3, max_in_flight_bytes=10, max_message_bytes=4)
    for _ in range(20):
        lab.step(3, Propose(b"ab"))
    assert sum(flight.message.payload_bytes() for flight in lab.network if flight.to == 2) == 10
    sizes: list[int] = []
    lab.send_watchers.append(lambda server, send: sizes.append(send.message.payload_bytes()))
    settle(lab)
    assert max(sizes) == 4
    assert all(len(server.applied) == 21 for server in lab.servers.values())


def test_a_peer_that_drops_entries_is_sent_one_entry_a_heartbeat(protocol: str) -> None:
    lab = led(protocol, 3, max_in_flight_bytes=64, max_message_bytes=16)
    sizes: list[int] = []

    def accepts(flight: InFlight) -> bool:
        if flight.to != 2 or not flight.message.payload_bytes():
            return True
        sizes.append(flight.message.payload_bytes())
        return False

    for _ in range(100):
        lab.step(3, Propose(b"abcd"))
        settle(lab, accepts)
    assert sum(sizes) == 64  # what went out before there was an answer
    lab.tick(3)
    settle(lab, accepts)  # the heartbeat shows it, and the first probe is lost
    for barrier_id in range(5):
        sizes.clear()
        lab.tick(3)
        settle(lab, accepts)
        lab.step(3, ReadIndex(barrier_id))
        settle(lab, accepts)  # a round that is no heartbeat
        lab.step(3, Propose(b"abcd"))
        settle(lab, accepts)
        assert sizes == [4]
    assert lab.servers[2].running().status().leader == 3
    lab.tick(3)
    settle(lab)
    assert lab.servers[2].applied == lab.servers[3].applied


def test_a_peer_that_takes_a_little_loses_no_more_than_it_takes(protocol: str) -> None:
    lab = led(protocol, 3, max_in_flight_bytes=1024, max_message_bytes=64)
    taken = lost = 0

    def accepts(flight: InFlight) -> bool:
        nonlocal taken, lost
        size = flight.message.payload_bytes() if flight.to == 2 else 0
        if size > 8:  # room for an entry or two, but not for a whole message
            lost += size
            return False
        taken += size
        return True

    def lag() -> int:
        return len(lab.servers[3].applied) - len(lab.servers[2].applied)

    for _ in range(300):
        lab.step(3, Propose(b"abcd"))
        settle(lab, lambda flight: flight.to != 2)
    lab.tick(3)
    settle(lab, accepts)
    while lag():
        before = lag()
        taken = lost = 0
        lab.tick(3)
        settle(lab, accepts)
        assert 0 <= lost <= 3 * taken
        assert lag() < before


@pytest.mark.parametrize("connection_lost", [True, False])
def test_a_peer_that_came_back_with_less_than_it_acknowledged_catches_up(protocol: str, connection_lost: bool) -> None:
    lab = led(protocol, 3)
    for _ in range(3):
        lab.step(3, Propose(b"a"))
        settle(lab)
    lab.crash(2)
    del lab.servers[2].durable.entries[4]
    if connection_lost:
        lab.step(3, PeerDisconnected(2))
    lab.restart(2)
    for _ in range(2):
        lab.tick(3)
        settle(lab)
    assert lab.servers[3].running().status().match_indexes[2] == 4
    assert sorted(lab.servers[2].durable.entries) == [1, 2, 3, 4]


def test_a_leader_tells_which_peers_keep_up(protocol: str) -> None:
    lab = led(protocol, 3)

    def caught_up_after(ticks: int) -> tuple[int, ...]:
        for _ in range(ticks):
            lab.step(3, Propose(b"a"))
            settle(lab)
            lab.tick(3)
            settle(lab)
        return lab.servers[3].running().status().caught_up

    assert sorted(caught_up_after(1)) == [1, 2]
    lab.crash(2)
    assert caught_up_after(10) == (1,)
    lab.restart(2)
    assert sorted(caught_up_after(5)) == [1, 2]


def test_a_compacted_server_restarts_from_its_snapshot(protocol: str) -> None:
    lab = led(protocol, 3, max_log_cache_bytes=0)
    for _ in range(5):
        lab.step(3, Propose(b"a"))
    settle(lab)
    lab.compact(2, 4)
    assert lab.servers[2].running().status().first_index == 5
    settle(lab)
    lab.crash(2)
    lab.restart(2)
    assert len(lab.servers[2].applied) == 4
    for _ in range(2):
        lab.tick(3)
        settle(lab)
    assert lab.servers[2].applied == lab.servers[3].applied


# --- time --------------------------------------------------------------------------------------


def test_quorum_contact_is_when_the_answered_round_was_sent(protocol: str) -> None:
    lab = group(PROTOCOLS[protocol], 3)
    assert lab.servers[3].running().quorum_contact_ms() is None
    elect(lab, 3)
    elected_ms = lab.now_ms
    lab.tick(3)
    sent_ms = lab.now_ms
    assert sent_ms > elected_ms
    lab.now_ms += 30
    assert lab.servers[3].running().quorum_contact_ms() == elected_ms
    settle(lab)
    assert lab.servers[3].running().quorum_contact_ms() == sent_ms


def test_slow_round_trips_make_everybody_more_patient(protocol: str) -> None:
    lab = led(protocol, 3, heartbeat_interval_ms=80)
    for _ in range(20):
        lab.tick(3)
        lab.now_ms += 60
        settle(lab)
    for server in lab.servers.values():
        patience_ms = server.running().status().protocol_state["election_timeout_ms"]
        assert isinstance(patience_ms, int) and 1100 <= patience_ms <= 1200
    lab.now_ms += 1000
    assert not lab.step(1, Tick()).messages and not lab.step(2, Tick()).messages


def test_a_new_leader_is_answered_by_a_follower_whose_disk_is_slow(protocol: str) -> None:
    """Nothing becomes durable at node 1 after the election, for longer than a leader waits to hear from anybody."""
    lab = led(protocol, 3)
    lab.step(3, Propose(b"a"))
    settle(lab, lambda flight: flight.to != 3)  # it is with all, and nobody knows that it is committed
    lab.crash(3)
    for node in lab.up():
        lab.step(node, PeerDisconnected(3))
    lab.tick(2)
    while lab.servers[2].running().status().role is not Role.LEADER:
        for node in lab.up():
            while lab.servers[node].unsynced:
                lab.persist(node)
        lab.deliver(lab.network.pop(0))
    led_since_ms = lab.now_ms
    while lab.now_ms < led_since_ms + 2_000:
        while lab.network:
            lab.deliver(lab.network.pop(0))
        lab.tick(2)
    assert lab.servers[2].running().status().role is Role.LEADER
    settle(lab)
    assert payloads(lab, 1) == [b"", b"a", b""]


def test_heartbeats_of_all_groups_are_due_at_once(protocol: str) -> None:
    for timeout_ms in (401, 437, 463):
        lab = led(protocol, 1, heartbeat_interval_ms=80, election_timeout_ms=timeout_ms)
        due_ms = lab.servers[1].running().deadline_ms()
        assert due_ms % 80 == 0 and 0 < due_ms - lab.now_ms <= 80


# --- members -----------------------------------------------------------------------------------


def test_a_learner_gets_everything_and_decides_nothing(protocol: str) -> None:
    lab = led(protocol, 2, learners=(3,))
    lab.step(2, Propose(b"a"))
    settle(lab)
    assert payloads(lab, 3) == [b"", b"a"]
    lab.step(3, ReadIndex(1))
    settle(lab)
    # Without the other voter what the learner acknowledges commits nothing.
    lab.crash(1)
    lab.step(2, Propose(b"b"))
    settle(lab)
    assert len(lab.servers[2].applied) == 2
    learner = lab.servers[3].running()
    lab.now_ms += 5_000
    effects = lab.step(3, Tick())
    assert learner.status().role is Role.LEARNER and not effects.messages
    assert learner.deadline_ms() > lab.now_ms


def test_changes_and_transfers_that_lead_nowhere_are_refused(protocol: str) -> None:
    lab = group(PROTOCOLS[protocol], 2, learners=(3,))
    change = ChangeMembers(Configuration.make(2, {2: ""}))
    assert lab.step(2, change).rejected is Rejection.NOT_LEADER
    assert lab.step(2, TransferLeadership(1)).rejected is Rejection.NOT_LEADER
    elect(lab, 2)
    assert lab.step(1, change).rejected is Rejection.NOT_LEADER
    for nonsense in (
        Configuration.make(2, {}, {1: "", 2: ""}),  # nobody would vote
        Configuration.make(2, {1: "wiped", 2: ""}),  # it must stop voting in between
        Configuration.make(2, {1: ""}, {}, {1: "", 2: ""}),
    ):
        assert lab.step(2, ChangeMembers(nonsense)).rejected is Rejection.UNSUPPORTED
    assert lab.step(2, ChangeMembers(Configuration.make(1, {1: ""}))).rejected is Rejection.OUTDATED
    assert lab.step(2, ChangeMembers(Configuration.make(0, {1: ""}))).rejected is Rejection.OUTDATED
    for node in (2, 3, 9):
        assert lab.step(2, TransferLeadership(node)).rejected is Rejection.NOT_A_VOTER
    assert lab.servers[2].running().status().last_index == 1
    assert lab.step(2, change).rejected is None
    assert lab.step(2, change).rejected is Rejection.CHANGE_IN_PROGRESS
    settle(lab)
    assert lab.servers[2].running().committed_config_version() == 2
    assert lab.step(2, TransferLeadership()).rejected is Rejection.NOT_A_VOTER  # there is no other


def test_a_leader_that_is_out_of_the_voters_can_be_asked_to_vote_again(protocol: str) -> None:
    lab = led(protocol, 2)
    lab.step(2, ChangeMembers(Configuration.make(2, {1: ""}, {2: ""})))
    settle(lab, keeps_leading)
    leader = lab.servers[2].running()
    assert leader.committed_config_version() == 2 and leader.status().transfer_target == 1
    assert lab.step(2, TransferLeadership(avoid=(1,))).rejected is Rejection.NOT_A_VOTER  # it stays
    assert lab.step(2, ChangeMembers(Configuration.make(3, {1: "", 2: ""}))).rejected is None
    settle(lab)
    assert leader.configuration().voters == {1: "", 2: ""}


def test_a_leader_that_is_out_of_the_voters_does_not_stand_for_its_next_incarnation(protocol: str) -> None:
    lab = led(protocol, 3)
    lab.step(3, ChangeMembers(Configuration.make(2, {1: "", 2: ""}, {3: ""})))
    settle(lab, keeps_leading)
    lab.step(3, TransferLeadership(avoid=(1, 2)))
    replaced = ChangeMembers(Configuration.make(3, {3: "another folder", 2: "", 1: ""}))
    assert lab.step(3, replaced).rejected is None  # a learner first
    settle(lab, keeps_leading)
    lab.step(3, TransferLeadership(avoid=(1, 2)))
    assert lab.step(3, replaced).rejected is Rejection.NOT_CAUGHT_UP


def test_a_hand_over_goes_to_another_where_its_target_leaves(protocol: str) -> None:
    lab = led(protocol, 3)
    leader = lab.servers[3].running()
    assert leader.status().transfer_target is None
    assert handed_to(lab.step(3, TransferLeadership(avoid=(2,)))) == [1]
    assert leader.status().transfer_target == 1
    assert lab.step(3, TransferLeadership(avoid=(2,))).rejected is Rejection.TRANSFERRING
    assert lab.step(3, TransferLeadership(2)).rejected is Rejection.TRANSFERRING
    assert lab.step(3, Propose(b"waits")).rejected is Rejection.TRANSFERRING
    assert handed_to(lab.step(3, TransferLeadership(avoid=(1,)))) == [2]
    assert leader.status().transfer_target == 2
    assert lab.step(3, TransferLeadership(avoid=(1, 2))).rejected is Rejection.NOT_A_VOTER
    assert leader.status().transfer_target is None
    assert lab.step(3, Propose(b"goes on")).rejected is None


NONSENSE: dict[str, list[Message]] = {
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


def test_a_number_behind_which_none_is_left_ends_no_group(protocol: str) -> None:
    lab = led(protocol, 3)
    for message in NONSENSE[protocol]:
        for server in lab.servers:
            lab.step(server, Receive(server % 3 + 1, message))
    settle(lab)
    assert lab.leaders() == [3]
    lab.step(3, Propose(b"goes on"))
    settle(lab)
    lab.tick(3)
    settle(lab)
    assert all(server.applied[-1].payload == b"goes on" for server in lab.servers.values())


STRANGER = 9


def seize(protocol: str, generation: int) -> list[Message]:
    """By which a server that nobody knows takes others to a generation of its own."""
    if protocol == "raft":
        return [raft.RequestVote(generation, MAX_TERM_OR_INDEX, generation - 1, False, True)]
    if protocol == "paxos":
        return [paxos.Prepare(make_ballot(generation // NODE_ID_LIMIT, STRANGER), 100, True)]
    return [zab.Ping(generation, 0, 0, 0, 0), zab.NewEpoch(generation, False)]


def test_a_stranger_that_leaps_again_and_again_leaves_enough_generations(protocol: str) -> None:
    lab = led(protocol, 3)
    for _ in range(2 * MAX_TERM_OR_INDEX // MAX_TERM_JUMP):
        for node, server in lab.servers.items():
            generation = server.running().status().term
            for leap in (MAX_TERM_JUMP // 2 - NODE_ID_LIMIT, MAX_TERM_JUMP):
                for message in seize(protocol, min(generation + leap, MAX_TERM_OR_INDEX)):
                    lab.step(node, Receive(STRANGER, message))
    assert max(server.running().status().term for server in lab.servers.values()) < MAX_TERM_JUMP
    lab.step(1, SnapshotReceived(STRANGER, MAX_TERM_OR_INDEX, 100, 1, b""))
    settle(lab, is_for_members)
    while not lab.leaders():
        for node in lab.servers:
            lab.tick(node)
            settle(lab, is_for_members)
    [leader] = lab.leaders()
    assert lab.step(leader, Propose(b"goes on")).rejected is None
    settle(lab, is_for_members)
    lab.tick(leader)
    settle(lab, is_for_members)
    assert all(server.applied[-1].payload == b"goes on" for server in lab.servers.values())


def is_for_members(flight: InFlight) -> bool:
    return flight.to != STRANGER
