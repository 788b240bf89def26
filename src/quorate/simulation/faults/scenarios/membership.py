"""Fault scenarios that inject otherwise harmless faults at the worst moments of a membership change."""

from __future__ import annotations

from random import Random

from quorate.simulation.faults.base import FaultContext, FaultSequence
from quorate.simulation.runtime.plan import Injection

CRASH_DELAYS_S = (0.0, 0.02, 0.3)
"""Choices for the maximum delay between a configuration change and the crash."""


def _for_whole_window(fault: str, window: FaultContext, target: str, amount: float = 0.0) -> Injection:
    return Injection(fault, window.begin_s, window.end_s - window.begin_s, target, amount)


def _random_change(random: Random, window: FaultContext) -> Injection:
    fault = random.choice(["add-member", "replace-member", "replace-member", "remove-member"])
    if fault == "add-member":
        return _for_whole_window(fault, window, "", 1.0)
    return _for_whole_window(fault, window, window.random_victim(random))


def _leader_crash_during_change(random: Random, window: FaultContext) -> list[Injection]:
    """Crash each leader during joint consensus, before it can complete the change."""
    return [
        _random_change(random, window),
        _for_whole_window("crash-during-reconfig", window, "leader", random.choice(CRASH_DELAYS_S)),
    ]


def _learner_crash_during_catch_up(random: Random, window: FaultContext) -> list[Injection]:
    """Repeatedly crash a learner that is catching up and has a partial snapshot on its disk."""
    wipe = Injection(
        "wipe", window.begin_s, random.uniform(0.05, 0.5), window.random_victim(random), float(random.random() < 0.5)
    )
    first = random.choice([wipe, _for_whole_window("add-member", window, "", 1.0)])
    return [first, _for_whole_window("crash-during-reconfig", window, "follower", random.choice([0.02, 0.3, 1.0]))]


def _partition_during_change(random: Random, window: FaultContext) -> list[Injection]:
    fault = random.choice(["partition-isolation", "partition-one-way"])
    cut_s = random.uniform(0.5, 4.0)
    at_s = random.uniform(window.begin_s, window.end_s - cut_s)
    return [
        _random_change(random, window),
        Injection(fault, at_s, cut_s, window.random_victim(random), float(random.random() < 0.5)),
    ]


def _successive_data_losses(random: Random, window: FaultContext) -> list[Injection]:
    """Destroy a second node's data during the first one's resync, if a quorum remains, or soon afterwards."""
    nodes = random.sample(range(window.nodes), min(window.nodes, 3))
    at_s, injections = window.begin_s, []
    for node in nodes:
        fault = random.choice(["wipe", "wipe", "corruption"])
        injections.append(Injection(fault, at_s, random.uniform(0.05, 0.5), str(node), 1.0))
        at_s += random.uniform(0.3, 4.0)
    return [injection for injection in injections if injection.at_s + injection.for_s <= window.end_s]


def _data_loss_during_elections(random: Random, window: FaultContext) -> list[Injection]:
    """Wipe a node while its vote is being counted, and force repeated elections."""
    node = window.random_node(random)
    injections = [Injection("wipe", window.begin_s, random.uniform(0.02, 0.2), node, 1.0)]
    at_s = window.begin_s
    while at_s < window.end_s - 0.6:
        injections.append(Injection(random.choice(["crash", "partition-isolation"]), at_s, 0.5, "leader"))
        at_s += random.uniform(0.4, 1.5)
    return injections


def _leader_removed(random: Random, window: FaultContext) -> list[Injection]:
    """Add a voter and then remove the leader. The leader may also crash during the removal."""
    half_s = (window.end_s - window.begin_s) / 2
    injections = [
        Injection("add-member", window.begin_s, half_s, "", 1.0),
        Injection("remove-member", window.begin_s + half_s, half_s, "leader"),
    ]
    if random.random() < 0.5:
        injections.append(
            Injection("crash-during-reconfig", window.begin_s + half_s, half_s, "leader", random.choice(CRASH_DELAYS_S))
        )
    return injections


def _transfers_under_faults(random: Random, window: FaultContext) -> list[Injection]:
    """Transfer leadership despite lagging targets, lost messages or slow disks.

    Some transfers fail, but no write may be lost.
    """
    return [
        _for_whole_window("leader-transfer", window, "all", random.choice([0.2, 0.6])),
        random.choice(
            [
                _for_whole_window("slow-disk", window, window.random_node(random), random.uniform(0.1, 0.5)),
                _for_whole_window("message-loss", window, "all", random.uniform(0.1, 0.5)),
                Injection("partition-isolation", window.begin_s, 1.0, "follower"),
                Injection("pause", window.begin_s + 0.5, 1.0, window.random_victim(random)),
            ]
        ),
    ]


def _stale_voter_returns_during_resync(random: Random, window: FaultContext) -> list[Injection]:
    """Bring back a voter that missed the addition of new voters, when one of those is wiped and there is no leader.

    Some nodes restart in the meantime, and so know nothing about the elections so far.
    """
    at_s, end_s = window.begin_s, window.end_s
    wipe_at_s = at_s + random.uniform(6.0, 7.0)
    # Use a kill and not a power loss, so that the peers notice immediately instead of waiting for a timeout.
    wipe = Injection("wipe", wipe_at_s, 0.05, str(window.nodes + random.randrange(2)), 0.0)
    return [
        Injection("crash-during-reconfig", at_s, end_s - at_s, window.random_node(random)),
        *(Injection("add-member", at_s + offset_s, wipe_at_s - at_s - 0.3, "", 1.0) for offset_s in (0.1, 0.2)),
        wipe,
        *(Injection("crash", wipe_at_s + random.uniform(2.0, 4.5), 0.1, window.random_node(random)) for _ in range(2)),
    ]


MEMBER_SEQUENCES: tuple[FaultSequence, ...] = (
    FaultSequence(
        frozenset({"add-member", "replace-member", "remove-member", "crash-during-reconfig"}),
        (4.0, 9.0),
        _leader_crash_during_change,
    ),
    FaultSequence(
        frozenset({"wipe", "add-member", "crash-during-reconfig"}), (5.0, 9.0), _learner_crash_during_catch_up
    ),
    FaultSequence(
        frozenset({"add-member", "replace-member", "remove-member", "partition-isolation", "partition-one-way"}),
        (5.0, 9.0),
        _partition_during_change,
    ),
    FaultSequence(frozenset({"wipe", "corruption"}), (4.0, 9.0), _successive_data_losses),
    FaultSequence(frozenset({"wipe", "crash", "partition-isolation"}), (3.0, 6.0), _data_loss_during_elections),
    FaultSequence(frozenset({"add-member", "remove-member", "crash-during-reconfig"}), (8.0, 14.0), _leader_removed),
    FaultSequence(
        frozenset({"leader-transfer", "slow-disk", "message-loss", "partition-isolation", "pause"}),
        (2.0, 5.0),
        _transfers_under_faults,
    ),
    *(
        FaultSequence(
            frozenset({"add-member", "wipe", "crash", "crash-during-reconfig"}),
            (12.0, 14.0),
            _stale_voter_returns_during_resync,
            protocol,
        )
        for protocol in ("paxos", "zab")
    ),
)
