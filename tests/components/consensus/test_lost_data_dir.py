"""Tests that quorums do not count a server that restarts with an empty data directory and so has lost its votes."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.consensus.api.replica import ChangeMembers, Propose, ReplicaConfig
from quorate.consensus.paxos import PROTOCOL as PAXOS
from quorate.consensus.registry import PROTOCOLS
from tests.support.consensus.group_setup import elect, settle
from tests.support.consensus.invariants import InvariantChecker
from tests.support.consensus.paxos_invariants import PaxosChecker
from tests.support.consensus.raft_invariants import RaftChecker
from tests.support.consensus.random_walk import DATA_LOSS_PROFILES, FaultProfile, RandomWalk, walk_until_covered
from tests.support.consensus.sim_cluster import Envelope, SimCluster
from tests.support.consensus.zab_invariants import ZabChecker
from tests.support.marks import soak


def make_walk(protocol: str, seed: int, profile: FaultProfile, initial_voters: int | None = None) -> RandomWalk:
    """Return a walk over five servers that checks all invariants of the protocol."""
    invariants = PaxosChecker if protocol == "paxos" else InvariantChecker
    walk = RandomWalk(PROTOCOLS[protocol], 5, seed, invariants, (profile,), initial_voters)
    if protocol != "paxos":
        (RaftChecker if protocol == "raft" else ZabChecker)(walk.cluster, walk.invariants)
    return walk


@pytest.mark.integration
@pytest.mark.parametrize("min_walks", [1, *soak(3)])
@pytest.mark.parametrize("profile", DATA_LOSS_PROFILES)
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_invariants_hold_when_data_dirs_are_lost(protocol: str, profile: FaultProfile, min_walks: int) -> None:
    def walk(seed: int) -> dict[str, int]:
        walk = make_walk(protocol, seed, profile)
        walk.run_random_steps(2500)
        walk.elect_with_minimal_quorum(limit_ms=30_000)
        walk.recover()
        return walk.coverage | {"lost data directories": walk.lost_data_dirs}

    walk_until_covered(map(walk, range(30)), {"changes": 6, "lost data directories": 6}, at_least=min_walks)


@pytest.mark.integration
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_voter_that_missed_a_change_does_not_count_a_wiped_server(protocol: str) -> None:
    def walk(seed: int) -> dict[str, int]:
        walk = make_walk(protocol, seed, FaultProfile(change=1, tick=20), initial_voters=3)
        walk.make_voter_miss_change()
        walk.run(300)
        return walk.coverage

    walk_until_covered(map(walk, range(90)), {"elections": 60}, at_least=30)


def test_paxos_promise_counts_only_if_it_comes_from_the_voting_incarnation() -> None:
    initial = Configuration.make(1, dict.fromkeys((1, 2, 3), ""))
    configs = [ReplicaConfig(node, initial if node < 4 else NO_CONFIGURATION) for node in range(1, 6)]
    cluster = SimCluster(PAXOS, configs, Random)
    PaxosChecker(cluster)
    elect(cluster, 1)

    # Node 3 is unreachable while nodes 4 and 5 become voters.
    target = Configuration.make(2, dict.fromkeys((1, 2, 3, 4, 5), ""))
    while cluster.servers[1].running().committed_config_version() != 2:
        cluster.step(1, ChangeMembers(target))
        settle(cluster, _without_node(3))
        cluster.tick(1)
        settle(cluster, _without_node(3))

    # A write reaches nodes 1, 4 and 5, which form a quorum.
    cluster.step(1, Propose(b"acknowledged"))
    settle(
        cluster,
        lambda envelope: envelope.sender != 1 or (envelope.to in (4, 5) and envelope.message.payload_bytes() > 0),
    )
    written = cluster.servers[1].applied[-1]
    assert written.payload == b"acknowledged"

    # Node 1 crashes, and node 5 loses its data directory.
    cluster.crash(1)
    cluster.crash(5)
    cluster.wipe(5)
    cluster.restart(5)
    cluster.now_ms += 5_000
    cluster.tick(3)
    settle(cluster, _without_node(4))
    assert not cluster.leaders()

    # Once node 4 is reachable, there is a quorum again.
    for _ in range(5):
        cluster.tick(3)
        settle(cluster)
    assert cluster.leaders() and cluster.servers[4].applied[written.index - 1] == written


def _without_node(node: int) -> Callable[[Envelope], bool]:
    return lambda envelope: node not in (envelope.sender, envelope.to)
