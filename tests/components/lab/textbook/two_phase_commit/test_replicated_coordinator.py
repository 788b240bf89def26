"""Tests for a coordinator that is replicated on three servers, so that the crash of one does not block participants.

The group uses the coordinator's address in an `Environment`, and its records are commands in the replicated log.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass, field
from random import Random

import msgspec
import pytest

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import NodeId, Propose, ReplicaConfig
from quorate.consensus.registry import PROTOCOLS
from quorate.lab.textbook.two_phase_commit.coordinator import Coordinator, CoordinatorConfig
from quorate.lab.textbook.two_phase_commit.effects import Begin, Effects, Event, Persisted, Receive, Send, Tick
from quorate.lab.textbook.two_phase_commit.messages import Address
from quorate.lab.textbook.two_phase_commit.states import CoordinatorState
from quorate.lab.textbook.two_phase_commit.table import Add, encode_operation
from tests.support.consensus.sim_cluster import SimCluster
from tests.support.two_phase_commit.environment import (
    CLIENT,
    COORDINATOR,
    MESSAGE_DECODER,
    RECORD_DECODER,
    Environment,
    Packet,
)

TABLES: dict[Address, dict[str, int]] = {"stock": {"apples": 10}, "payment": {"ann": 100}}


class Command(msgspec.Struct, array_like=True, frozen=True):
    """A log command: the records of one ticket, and the coordinator instance that wrote them."""

    node: NodeId
    incarnation: int
    ticket: int
    records: tuple[bytes, ...]


@dataclass(slots=True)
class Member:
    """One server's applied coordinator state, and its running coordinator while it is the leader."""

    state: CoordinatorState = field(default_factory=CoordinatorState)
    applied_count: int = 0
    coordinator: Coordinator | None = None
    waiting: dict[int, Effects] = field(default_factory=dict)


class CoordinatorGroup:
    """Runs a coordinator on top of the three replicas of a `SimCluster`, as a node would."""

    def __init__(self, env: Environment, protocol: str) -> None:
        self.env = env
        voters = Configuration.make(1, {1: "", 2: "", 3: ""})
        configs = [ReplicaConfig(node_id=node, initial_configuration=voters) for node in voters.voters]
        self.cluster = SimCluster(PROTOCOLS[protocol], configs, Random)
        self.members = {node: Member() for node in voters.voters}
        self.isolated: set[NodeId] = set()
        """Servers that are cut off from their peers in both directions."""

    def settle(self) -> None:
        """Persist, deliver and apply until the group is idle."""
        while True:
            for node in self.cluster.live_nodes():
                while self.cluster.servers[node].unsynced:
                    self.cluster.persist(node)
            envelopes, self.cluster.network = self.cluster.network, []
            for envelope in envelopes:
                if envelope.sender not in self.isolated and envelope.to not in self.isolated:
                    self.cluster.deliver(envelope)
            applied = [self._apply_committed(node) for node in self.cluster.live_nodes()]
            leadership_changes = [self._update_leadership(node) for node in self.cluster.live_nodes()]
            if not (envelopes or any(applied) or any(leadership_changes) or self.cluster.network):
                return

    def _apply_committed(self, node: NodeId) -> bool:
        member, applied = self.members[node], self.cluster.servers[node].applied
        entries, member.applied_count = applied[member.applied_count :], len(applied)
        for entry in entries:
            if not entry.payload or entry.payload.startswith(b"\xc1"):
                continue
            command = msgspec.msgpack.decode(entry.payload, type=Command)
            accepted = all(member.state.apply(RECORD_DECODER.decode(record)) for record in command.records)
            coordinator = member.coordinator
            if coordinator is None or (command.node, command.incarnation) != (node, coordinator.incarnation):
                continue
            if not accepted:
                member.coordinator = None
                continue
            self._send(member.waiting.pop(command.ticket).messages_after_persist)
            self.step(node, Persisted(command.ticket))
        return bool(entries)

    def _update_leadership(self, node: NodeId) -> bool:
        """Start or stop the server's coordinator if it gained or lost leadership. Return whether anything changed."""
        member = self.members[node]
        is_leader = node in self.cluster.leaders()
        if is_leader == (member.coordinator is not None):
            return False
        member.coordinator, member.waiting = None, {}
        if is_leader:
            state = copy.deepcopy(member.state)
            member.coordinator = Coordinator(CoordinatorConfig(COORDINATOR), state, self.env.now_ms)
            self.step(node, Tick())
        return True

    def step(self, node: NodeId, event: Event) -> None:
        member = self.members[node]
        if member.coordinator is None:
            return  # A real node would redirect to the leader. Here the sender retries.
        effects = member.coordinator.step(event, self.env.now_ms)
        self._send(effects.messages)
        if effects.ticket:
            member.waiting[effects.ticket] = effects
            records = tuple(msgspec.msgpack.encode(record) for record in effects.records)
            command = Command(node, member.coordinator.incarnation, effects.ticket, records)
            assert self.cluster.step(node, Propose(msgspec.msgpack.encode(command))).rejected is None

    def _send(self, sends: list[Send]) -> None:
        packets = [Packet(COORDINATOR, send.to, msgspec.msgpack.encode(send.message)) for send in sends]
        self.env.packets.extend(packets)

    def crash(self, node: NodeId) -> None:
        self.cluster.crash(node)
        self.members[node].coordinator = None

    def elect(self, *candidates: NodeId) -> NodeId:
        """Tick `candidates` until one of them becomes the leader, and return it."""
        for _ in range(1000):
            self.cluster.tick(min(candidates, key=lambda node: self.cluster.servers[node].running().deadline_ms()))
            self.settle()
            for node in self.cluster.leaders():
                if node in candidates:
                    return node
        raise AssertionError("no leader was elected")


class ReplicatedEnvironment(Environment):
    """An environment with a replicated coordinator, whose packets are routed to the server `leader`."""

    def __init__(self, protocol: str) -> None:
        super().__init__(TABLES)
        self.hosts[COORDINATOR].instances.clear()
        self.group = CoordinatorGroup(self, protocol)
        self.leader = self.group.elect(1, 2, 3)
        self.settle()

    def deliver(self, packet: Packet, choose: object = None) -> None:
        if packet.to != COORDINATOR:
            super().deliver(packet)
            return
        self.group.step(self.leader, Receive(packet.sender, MESSAGE_DECODER.decode(packet.data)))
        self.group.settle()

    def buy(self) -> None:
        coordinator = self.group.members[self.leader].coordinator
        assert coordinator is not None
        operations = {"stock": encode_operation(Add("apples", -1)), "payment": encode_operation(Add("ann", -10))}
        self.group.step(self.leader, Begin(coordinator.next_number, CLIENT, operations))
        self.group.settle()

    def tick(self, elapsed_ms: int) -> None:
        super().tick(elapsed_ms)
        for node in self.group.cluster.live_nodes():
            self.group.step(node, Tick())
        self.group.settle()

    def in_doubt(self) -> list[Address]:
        return [name for name in TABLES if self.participant(name).in_doubt]

    def values(self) -> tuple[int, int]:
        return self.hosts["stock"].table.values["apples"], self.hosts["payment"].table.values["ann"]


def prepare_and_isolate_leader(env: ReplicatedEnvironment) -> None:
    """Let all participants vote yes while the leader is isolated, so that its decision is only in its own log."""
    env.buy()
    env.group.isolated = {env.leader}
    env.settle()
    assert env.in_doubt() == list(TABLES) and env.outcomes == []


@pytest.mark.parametrize("protocol", sorted(PROTOCOLS))
def test_transaction_commits(protocol: str) -> None:
    env = ReplicatedEnvironment(protocol)
    env.buy()
    env.settle()
    assert [outcome.committed for outcome in env.outcomes] == [True]
    assert env.values() == (9, 90)


@pytest.mark.parametrize("protocol", sorted(PROTOCOLS))
def test_permanent_leader_crash_does_not_block_participants(protocol: str) -> None:
    env = ReplicatedEnvironment(protocol)
    prepare_and_isolate_leader(env)
    env.group.crash(env.leader)
    env.pass_time(1000)
    assert env.in_doubt() == list(TABLES)
    env.leader = env.group.elect(*env.group.cluster.live_nodes())
    env.pass_time(1000)
    assert env.in_doubt() == [] and env.values() == (10, 100)
    env.buy()
    env.settle()
    assert [outcome.committed for outcome in env.outcomes] == [True] and env.values() == (9, 90)


@pytest.mark.parametrize("protocol", sorted(PROTOCOLS))
def test_replicated_decision_survives_a_leader_that_crashed_before_sending_it(protocol: str) -> None:
    env = ReplicatedEnvironment(protocol)
    env.buy()
    old_leader = env.leader
    for name in TABLES:
        host = env.hosts[name]
        for packet in [packet for packet in env.packets if packet.to == name]:
            env.deliver(packet)
        while host.instances[-1].unsynced:
            env.sync(host, host.instances[-1])
    # The votes arrive, but the messages that the leader sends in response are lost in its crash.
    votes, env.packets = [packet for packet in env.packets if packet.to == COORDINATOR], []
    for packet in votes:
        env.deliver(packet)
    assert env.packets
    env.packets = []
    env.group.crash(old_leader)
    assert env.in_doubt() == list(TABLES)
    env.leader = env.group.elect(*env.group.cluster.live_nodes())
    env.settle()
    assert env.in_doubt() == [] and env.values() == (9, 90)


@pytest.mark.parametrize("protocol", sorted(PROTOCOLS))
def test_isolated_leader_cannot_commit(protocol: str) -> None:
    env = ReplicatedEnvironment(protocol)
    prepare_and_isolate_leader(env)
    old_leader = env.leader
    others = [node for node in env.group.cluster.live_nodes() if node != old_leader]
    env.leader = env.group.elect(*others)
    env.pass_time(1000)
    assert env.in_doubt() == [] and env.values() == (10, 100)
    env.group.isolated = set()
    env.leader = env.group.elect(*others)
    env.pass_time(3000)
    assert env.outcomes == [] and env.values() == (10, 100)
