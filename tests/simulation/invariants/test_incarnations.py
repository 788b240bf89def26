"""Tests for how the invariants count a node that has lost its data directory.

Acknowledgements and votes of the old incarnation still count, but those of the new one do not.
"""

from __future__ import annotations

import pytest

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.consensus.api.records import Entry, RecoveredState, SaveEntry, SaveState
from quorate.consensus.api.replica import Effects, Leadership, Persisted, ReplicaConfig, Role, Status, Tick
from quorate.consensus.raft.hard_state import encode_hard_state
from quorate.consensus.registry import PROTOCOLS
from quorate.simulation.invariants.common import GroupInvariants
from quorate.simulation.invariants.raft import RaftInvariants
from quorate.simulation.runtime.violation import Violation

INITIAL = Configuration.make(1, {0: "a", 1: "b", 2: "c"})
ENTRY = Entry(1, 1, b"entry")


class FakeGroup:
    """Three nodes whose replica effects are scripted by the test."""

    def __init__(self) -> None:
        self.group = GroupInvariants((0, 1, 2), clock_slack_s=0.002)
        self.raft = RaftInvariants(self.group)
        for node, incarnation in INITIAL.voters.items():
            self.group.on_start(node, RecoveredState(), 0, INITIAL, incarnation)

    def restart_wiped(self, node: int, incarnation: str = "new") -> None:
        self.group.on_data_lost(node)
        self.group.on_start(node, RecoveredState(), 0, NO_CONFIGURATION, incarnation)

    def persist_entry(self, node: int) -> None:
        self.group.on_step(node, Tick(), Effects(records=[SaveEntry(ENTRY)], ticket=1), 0, 0.0)
        self.group.on_step(node, Persisted(1), Effects(), 0, 0.0)

    def deliver(self, node: int) -> None:
        self.group.on_step(node, Tick(), Effects(committed=[ENTRY]), 0, 0.0)

    def vote(self, node: int, candidate: int) -> None:
        effects = Effects(records=[SaveState(encode_hard_state(1, candidate))], ticket=1)
        self.group.on_step(node, Tick(), effects, 0, 0.0)
        self.raft.on_step(node, Tick(), effects, status)
        self.group.on_step(node, Persisted(1), Effects(), 0, 0.0)

    def lead(self, node: int) -> None:
        effects = Effects(leadership=Leadership(Role.LEADER, node, 1))
        self.group.on_step(node, Tick(), effects, 0, 0.0)
        self.raft.on_step(node, Tick(), effects, status)


def status() -> Status:
    config = ReplicaConfig(0, INITIAL, "a")

    class ZeroRandom:
        """A random source that always returns the smallest value."""

        def randrange(self, start: int, stop: int) -> int:
            return start

        def getrandbits(self, bits: int) -> int:
            return 0

    return PROTOCOLS["raft"].build(config, RecoveredState(), ZeroRandom(), 0).status()


def test_ack_of_lost_incarnation_counts_toward_commit() -> None:
    nodes = FakeGroup()
    nodes.persist_entry(0)
    nodes.persist_entry(1)
    nodes.restart_wiped(1)
    nodes.deliver(0)
    assert nodes.group.committed == [ENTRY]


def test_entries_of_new_incarnation_do_not_count_until_it_is_a_voter() -> None:
    nodes = FakeGroup()
    nodes.persist_entry(0)
    nodes.restart_wiped(1)
    nodes.persist_entry(1)
    with pytest.raises(Violation, match="durable quorum"):
        nodes.deliver(0)


def test_vote_of_new_incarnation_does_not_count() -> None:
    nodes = FakeGroup()
    nodes.vote(0, 0)
    nodes.restart_wiped(1)
    nodes.vote(1, 0)
    with pytest.raises(Violation, match="election by votes"):
        nodes.lead(0)


def test_vote_cast_before_data_loss_still_counts() -> None:
    nodes = FakeGroup()
    nodes.vote(0, 0)
    nodes.vote(1, 0)
    nodes.restart_wiped(1)
    nodes.lead(0)


def test_votes_of_two_incarnations_cannot_elect_a_second_leader() -> None:
    nodes = FakeGroup()
    nodes.vote(0, 0)
    nodes.vote(1, 0)
    nodes.lead(0)
    nodes.restart_wiped(1)
    nodes.vote(2, 2)
    nodes.vote(1, 2)
    with pytest.raises(Violation, match="election"):
        nodes.lead(2)


def test_uncommitted_configuration_is_inactive_after_data_loss() -> None:
    nodes = FakeGroup()
    assert nodes.group.active_configurations() == [INITIAL]
    later = Configuration.make(1, INITIAL.voters, {3: "d"})
    entry = Entry(1, 1, later.encode())
    nodes.group.on_step(0, Tick(), Effects(records=[SaveEntry(entry)], ticket=1), 0, 0.0)
    assert nodes.group.active_configurations() == [INITIAL, later]
    nodes.group.on_data_lost(0)
    assert nodes.group.active_configurations() == [INITIAL]
