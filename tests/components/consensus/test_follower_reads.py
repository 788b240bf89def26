"""Scripted traces that show when a follower's request for a read index may replace the heartbeat round."""

from __future__ import annotations

import pytest

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import (
    ChangeMembers,
    ConsensusProtocol,
    NodeId,
    Propose,
    ReadIndex,
    Receive,
    TransferLeadership,
)
from quorate.consensus.paxos import flexible
from quorate.consensus.registry import PROTOCOLS
from quorate.simulation.invariants.leader_reads import READ_REQUESTS, READ_RESPONSES, ROUND_ACKS
from tests.support.consensus.group_setup import elect, make_cluster, settle
from tests.support.consensus.sim_cluster import Envelope

each_protocol = pytest.mark.parametrize("protocol", PROTOCOLS.values(), ids=list(PROTOCOLS))


class Script:
    """A cluster whose highest voter has been elected, and has committed its no-op entry at index 1."""

    def __init__(self, protocol: ConsensusProtocol, voters: int = 3, learners: tuple[NodeId, ...] = ()) -> None:
        self.cluster = make_cluster(protocol, voters, learners)
        self.confirmed: dict[int, int] = {}
        """The read indexes by read ID."""
        self._read_id = 0
        self.cluster.step_observers.append(
            lambda _, __, effects: self.confirmed.update({read.read_id: read.index for read in effects.reads_confirmed})
        )
        elect(self.cluster, voters)

    def request(self, node: NodeId) -> Envelope:
        """Start a read on a follower, and take its request from the network."""
        self._read_id += 1
        self.cluster.step(node, ReadIndex(self._read_id))
        request = self.cluster.network.pop()
        assert isinstance(request.message, READ_REQUESTS)
        return request

    def read(self, node: NodeId) -> int | None:
        """Return the read index that a follower gets in one round trip, if any. All other messages are lost."""
        self.cluster.deliver(self.request(node))
        settle(self.cluster, lambda envelope: isinstance(envelope.message, READ_RESPONSES))
        return self.confirmed.get(self._read_id)

    def settle_among(self, *nodes: NodeId) -> None:
        settle(self.cluster, lambda envelope: envelope.sender in nodes and envelope.to in nodes)

    def heartbeat(self, leader: NodeId) -> None:
        self.cluster.tick(leader)
        settle(self.cluster)

    def depose(self) -> None:
        """Let node 1 elect node 2, which commits index 2. Node 3 does not learn of it."""
        self.cluster.step(3, TransferLeadership(2))
        self.cluster.deliver(self.cluster.network.pop())
        self.settle_among(1, 2)
        assert self.cluster.leaders() == [3, 2] and len(self.cluster.servers[2].applied) == 2


@each_protocol
def test_read_needs_only_a_request_and_a_response(protocol: ConsensusProtocol) -> None:
    script = Script(protocol)
    script.cluster.deliver(script.request(1))
    [response] = script.cluster.network
    script.cluster.deliver(response)
    assert script.confirmed == {1: 1}


@each_protocol
def test_two_of_five_voters_need_a_round(protocol: ConsensusProtocol) -> None:
    script = Script(protocol, 5)
    assert script.read(1) is None
    script.heartbeat(5)
    assert script.confirmed == {1: 1}


def test_flexible_paxos_needs_a_phase_2_quorum() -> None:
    assert Script(flexible(2, 4), 5).read(1) is None
    assert Script(flexible(1, 3), 3).read(1) is None
    assert Script(flexible(4, 2), 5).read(1) == 1


@each_protocol
def test_joint_configuration_needs_both_majorities(protocol: ConsensusProtocol) -> None:
    script = Script(protocol, learners=(4,))
    script.cluster.step(3, ChangeMembers(Configuration.make(2, dict.fromkeys((2, 3, 4), ""))))
    assert [script.read(node) for node in (1, 2, 4)] == [None, 1, None]
    for _ in range(3):
        script.heartbeat(3)
    assert [script.read(node) for node in (1, 2, 4)] == [None, 3, 3]


@each_protocol
def test_leader_that_is_being_removed_does_not_count_itself(protocol: ConsensusProtocol) -> None:
    script = Script(protocol)
    script.cluster.step(3, ChangeMembers(Configuration.make(2, {1: "", 2: ""})))
    assert script.read(1) is None


@each_protocol
def test_learner_gets_no_read_index_from_a_deposed_leader(protocol: ConsensusProtocol) -> None:
    script = Script(protocol, learners=(4,))
    script.depose()
    assert script.read(4) is None


@each_protocol
def test_wiped_voter_gets_no_read_index_from_a_deposed_leader(protocol: ConsensusProtocol) -> None:
    script = Script(protocol)
    cluster, old_request = script.cluster, script.request(1)
    script.depose()
    # Having forgotten its vote for node 2, node 1 would send the same request under a new incarnation.
    effects = cluster.step(3, Receive(1, old_request.message, "wiped"))
    assert not any(isinstance(send.message, READ_RESPONSES) for send in effects.messages)


@each_protocol
def test_new_leader_first_commits_an_entry_of_its_term(protocol: ConsensusProtocol) -> None:
    script = Script(protocol)
    cluster = script.cluster
    cluster.step(3, Propose(b"only node 3 knows that this is committed"))
    settle(cluster, lambda envelope: not envelope.message.is_commit_notification())
    cluster.step(3, TransferLeadership(2))
    settle(cluster, lambda envelope: envelope.to != 3 and not isinstance(envelope.message, ROUND_ACKS))
    assert cluster.servers[1].running().status().leader == 2
    assert script.read(1) is None
    for _ in range(2):
        script.heartbeat(2)
    assert script.confirmed == {1: 3}


@each_protocol
def test_request_from_another_term_is_not_confirmed(protocol: ConsensusProtocol) -> None:
    script = Script(protocol)
    earlier = script.request(1)
    script.depose()
    later = script.request(1)
    for leader, request in ((2, earlier), (3, later)):
        effects = script.cluster.step(leader, Receive(1, request.message))
        assert not any(isinstance(send.message, READ_RESPONSES) for send in effects.messages)


@each_protocol
def test_delayed_request_confirms_nothing_else(protocol: ConsensusProtocol) -> None:
    script = Script(protocol)
    cluster, request = script.cluster, script.request(1)
    script.depose()
    leader = cluster.servers[3].running()
    contact_ms = leader.quorum_contact_ms()
    cluster.step(3, ReadIndex(100))
    for _ in range(20):
        cluster.tick(3)
        cluster.deliver(request)
        assert not script.confirmed and leader.quorum_contact_ms() in (contact_ms, None)
    assert cluster.leaders() == [2]


@each_protocol
def test_response_commits_entries_whose_acknowledgement_is_still_in_flight(protocol: ConsensusProtocol) -> None:
    script = Script(protocol)
    script.cluster.step(3, Propose(b"x"))
    settle(script.cluster, lambda envelope: envelope.sender != 1)
    assert script.read(1) == len(script.cluster.servers[1].applied) == 2


@each_protocol
def test_response_commits_no_conflicting_entry(protocol: ConsensusProtocol) -> None:
    script = Script(protocol)
    cluster = script.cluster
    cluster.step(3, Propose(b"never committed"))
    while cluster.leaders() == [3]:
        cluster.tick(min((1, 2), key=lambda node: cluster.servers[node].running().deadline_ms()))
        script.settle_among(1, 2)
    leader, follower = cluster.leaders()[-1], cluster.servers[3].running()
    term = cluster.servers[leader].running().status().term
    while follower.status().leader != leader:
        cluster.tick(leader)
        settle(cluster, lambda envelope: envelope.sender != 3 or follower.status().term < term)
    assert script.read(3) == 2
    assert (follower.status().last_index, follower.status().commit_index) == (2, 1)


@each_protocol
def test_duplicates_of_an_earlier_read_confirm_no_later_one(protocol: ConsensusProtocol) -> None:
    """In etcd issue 20418, a repeated request and old heartbeat responses let a deposed leader confirm new reads."""
    script = Script(protocol, learners=(4,))
    cluster = script.cluster
    messages = [script.request(1), script.request(4)]
    for envelope in messages:  # The list grows until both reads are confirmed.
        cluster.deliver(envelope)
        messages.extend(cluster.network)
        cluster.network.clear()
    script.depose()
    cluster.step(3, ReadIndex(100))
    cluster.deliver(script.request(4))
    for envelope in messages:
        cluster.deliver(envelope)
    script.settle_among(3, 4)
    assert script.confirmed == {1: 1, 2: 1}
