"""A server that comes back with an empty folder has forgotten its word: nobody may count what it says now."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.consensus.api.replica import ChangeMembers, Propose, ReplicaConfig
from quorate.consensus.paxos import PROTOCOL as PAXOS
from quorate.consensus.registry import PROTOCOLS
from tests.support.consensus.group_setup import elect, settle
from tests.support.consensus.invariants import Invariants
from tests.support.consensus.lab import InFlight, Lab
from tests.support.consensus.paxos_invariants import PaxosInLab
from tests.support.consensus.raft_invariants import RaftInLab
from tests.support.consensus.random_walk import LOSING_FOLDERS, Climate, Walk, walk_until_passed
from tests.support.consensus.zab_invariants import ZabInLab


def walk_of(protocol: str, seed: int, climate: Climate, first: int | None = None) -> Walk:
    """Five servers, with every invariant that holds of the protocol."""
    invariants = PaxosInLab if protocol == "paxos" else Invariants
    walk = Walk(PROTOCOLS[protocol], 5, seed, invariants, (climate,), first)
    if protocol != "paxos":
        (RaftInLab if protocol == "raft" else ZabInLab)(walk.lab, walk.invariants)
    return walk


@pytest.mark.parametrize("climate", LOSING_FOLDERS)
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_every_invariant_holds_though_folders_are_lost(protocol: str, climate: Climate) -> None:
    def walk(seed: int) -> dict[str, int]:
        walk = walk_of(protocol, seed, climate)
        walk.stroll(2500)
        walk.elect_by_a_quorum(limit_ms=30_000)
        walk.recover()
        return walk.passed | {"lost folders": walk.lost_folders}

    walk_until_passed(map(walk, range(30)), {"changes": 6, "lost folders": 6}, at_least=3)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_who_slept_through_a_change_counts_no_emptied_folder(protocol: str) -> None:
    def walk(seed: int) -> dict[str, int]:
        walk = walk_of(protocol, seed, Climate(change=1, tick=20), first=3)
        walk.sleep_through_a_change()
        walk.run(300)
        return walk.passed

    walk_until_passed(map(walk, range(90)), {"leaderships": 60}, at_least=30)


def test_a_promise_counts_under_the_incarnation_that_votes_though_the_candidate_never_heard_of_it() -> None:
    initial = Configuration.make(1, dict.fromkeys((1, 2, 3), ""))
    configs = [ReplicaConfig(node, initial if node < 4 else NO_CONFIGURATION) for node in range(1, 6)]
    lab = Lab(PAXOS, configs, Random)
    elect(lab, 1)

    # 3 is away while 4 and 5 become voters.
    goal = Configuration.make(2, dict.fromkeys((1, 2, 3, 4, 5), ""))
    while lab.servers[1].running().committed_config_version() != 2:
        lab.step(1, ChangeMembers(goal))
        settle(lab, _but_for(3))
        lab.tick(1)
        settle(lab, _but_for(3))

    # 1, 4 and 5 hold a write, which is a quorum.
    lab.step(1, Propose(b"acknowledged"))
    settle(lab, lambda flight: flight.sender != 1 or (flight.to in (4, 5) and flight.message.payload_bytes() > 0))
    written = lab.servers[1].applied[-1]
    assert written.payload == b"acknowledged"

    # 1 is gone, and so is the folder of 5.
    lab.crash(1)
    lab.crash(5)
    lab.wipe(5)
    lab.restart(5)
    lab.now_ms += 5_000
    lab.tick(3)
    settle(lab, _but_for(4))
    assert not lab.leaders()

    # With 4 there is a quorum again.
    for _ in range(5):
        lab.tick(3)
        settle(lab)
    assert lab.leaders() and lab.servers[4].applied[written.index - 1] == written


def _but_for(away: int) -> Callable[[InFlight], bool]:
    return lambda flight: away not in (flight.sender, flight.to)
