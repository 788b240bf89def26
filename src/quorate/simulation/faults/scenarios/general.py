"""Scripted fault sequences for elections, crashes and snapshots, with timing that random schedules rarely produce."""

from __future__ import annotations

from random import Random

from quorate.simulation.faults.base import FaultContext, FaultSequence
from quorate.simulation.faults.scenarios.membership import MEMBER_SEQUENCES
from quorate.simulation.faults.scenarios.storage import STORAGE_SEQUENCES
from quorate.simulation.runtime.plan import Injection


def _isolated_leader_then_crash(random: Random, window: FaultContext) -> list[Injection]:
    """Isolate a leader that keeps accepting writes, and crash its successor just after the partition heals."""
    cut_s = random.uniform(1.0, 2.5)
    crash_at_s = window.begin_s + cut_s + random.uniform(0.0, 0.3)
    return [
        Injection("partition-isolation", window.begin_s, cut_s, "leader"),
        Injection("crash", crash_at_s, window.end_s - crash_at_s, "leader"),
    ]


def _paused_leader_then_power_loss(random: Random, window: FaultContext) -> list[Injection]:
    """Pause the leader, and cut the power of its successor or of a majority at about the time when the pause ends."""
    pause_s = random.uniform(0.6, 2.5)
    power_loss_at_s = window.begin_s + pause_s + random.uniform(-0.1, 0.3)
    return [
        Injection("pause", window.begin_s, pause_s, "leader"),
        Injection("power-loss", power_loss_at_s, window.end_s - power_loss_at_s, random.choice(["leader", "majority"])),
    ]


def _quorum_power_loss_during_writes(random: Random, window: FaultContext) -> list[Injection]:
    """Cut the power of a majority or all nodes while each is writing entries that the others acknowledge."""
    target = random.choice(["majority", "all"])
    for_s = random.uniform(0.5, window.end_s - window.begin_s)
    return [Injection("power-loss-during-io", window.begin_s, for_s, target, float(random.randrange(8)))]


def _crash_while_catching_up(random: Random, window: FaultContext) -> list[Injection]:
    """Crash or isolate a follower until it needs a snapshot, and then crash it while it receives the snapshot."""
    follower = window.random_node(random)
    return_at_s = window.end_s - random.uniform(2.0, 3.0)
    absence_fault = random.choice(["crash", "partition-isolation"])
    fault = random.choice(["crash", "power-loss", "power-loss-during-io", "power-loss-during-io"])
    amount = 0.0
    crash_at_s = return_at_s + random.uniform(0.02, 0.2)
    if fault == "power-loss-during-io":
        # Startup takes about a dozen disk operations, and receiving and installing a snapshot another dozen.
        amount = float(random.randrange(40))
        crash_at_s = return_at_s + 0.001
    snapshot_times_s = [random.uniform(window.begin_s + 2, return_at_s) for _ in range(3)]
    return [
        Injection(absence_fault, window.begin_s, return_at_s - window.begin_s, follower),
        *(Injection("snapshot", at_s, 0.0, "all") for at_s in [*snapshot_times_s, return_at_s - 0.1]),
        Injection(fault, crash_at_s, window.end_s - crash_at_s, follower, amount),
    ]


def _power_loss_around_a_snapshot(random: Random, window: FaultContext) -> list[Injection]:
    """Cut the power while a snapshot is written or renamed, or while the log that it covers is deleted."""
    target = random.choice(["leader", "majority", "all"])
    at_s = window.begin_s + random.choice([0.0, 0.0, random.uniform(0.0, 0.05)])
    for_s = window.end_s - at_s
    return [
        Injection("snapshot", window.begin_s, 0.0, "all"),
        Injection("power-loss-during-io", at_s, for_s, target, float(random.randrange(25))),
    ]


def _repeated_crashes_during_startup(random: Random, window: FaultContext) -> list[Injection]:
    """Crash a node repeatedly while it is starting."""
    node = random.choice([window.random_node(random), "all"])
    injections = []
    at_s = window.begin_s
    while at_s < window.end_s - 0.3:
        fault = random.choice(["crash", "power-loss", "power-loss-during-io"])
        for_s = random.uniform(0.02, 0.2)
        amount = float(random.randrange(30)) if fault == "power-loss-during-io" else 0.0
        injections.append(Injection(fault, at_s, for_s, node, amount))
        at_s += for_s + random.choice([random.uniform(0.0, 0.01), random.uniform(0.0, 0.5)])
    return injections


def _power_loss_during_election(random: Random, window: FaultContext) -> list[Injection]:
    """Cut the voters' power during an election, so that they get vote requests again right after restarting."""
    at_s = window.begin_s + random.uniform(0.3, 1.0)
    injections = [Injection("crash", window.begin_s, min(3.0, window.end_s - window.begin_s), "leader")]
    for _ in range(3):
        amount = float(random.randrange(4))
        injections.append(Injection("power-loss-during-io", at_s, 0.15, "all", amount))
        at_s += 0.15 + random.uniform(0.0, 0.4)
    return injections


def _partition_successive_leaders(random: Random, window: FaultContext) -> list[Injection]:
    """Partition each successive leader, fully or in one direction, with clients on both sides."""
    injections = []
    at_s = window.begin_s
    while at_s < window.end_s - 1.0:
        for_s = random.uniform(0.5, 1.0)
        fault = random.choice(["partition-isolation", "partition-one-way"])
        injections.append(Injection(fault, at_s, for_s, "leader", float(random.random() < 0.5)))
        at_s += for_s * random.uniform(0.5, 1.5)
    return [injection for injection in injections if injection.at_s + injection.for_s <= window.end_s]


def _leader_churn_with_slow_syncs(random: Random, window: FaultContext) -> list[Injection]:
    """Depose leaders before their no-op entries, or those of their predecessors, are durable on a quorum."""
    max_sync_s = random.choice([0.02, 0.1, 0.3])
    return [
        Injection("leader-churn", window.begin_s, window.end_s - window.begin_s, "", random.choice([0.02, 0.1, 0.5])),
        Injection("slow-disk", window.begin_s, window.end_s - window.begin_s, window.random_node(random), max_sync_s),
        Injection(
            "slow-disk", window.begin_s, window.end_s - window.begin_s, window.random_victims(random), max_sync_s
        ),
    ]


def _proposals_with_gaps(random: Random, window: FaultContext) -> list[Injection]:
    """Deliver only some of a leader's slots to each follower, and block the responses to the leader.

    The nodes that elect its successor may then hold a slot although none of them holds the previous one.
    """
    injections = []
    at_s = window.begin_s
    while at_s + 1.5 <= window.end_s:
        partition_s = random.uniform(1.0, 1.5)
        injections.append(Injection("message-loss", at_s, random.uniform(0.2, 0.6), "all", random.uniform(0.3, 0.6)))
        injections.append(Injection("partition-one-way", at_s, partition_s, "leader", 1.0))
        at_s += partition_s + random.uniform(0.5, 1.5)
    return injections


SEQUENCES: tuple[FaultSequence, ...] = (
    FaultSequence(frozenset({"partition-isolation", "crash"}), (3.5, 5.0), _isolated_leader_then_crash),
    FaultSequence(frozenset({"pause", "power-loss"}), (3.5, 5.0), _paused_leader_then_power_loss),
    FaultSequence(frozenset({"power-loss-during-io"}), (1.0, 3.0), _quorum_power_loss_during_writes),
    FaultSequence(
        frozenset({"crash", "power-loss", "power-loss-during-io", "partition-isolation", "snapshot"}),
        (8.0, 14.0),
        _crash_while_catching_up,
    ),
    FaultSequence(frozenset({"snapshot", "power-loss-during-io"}), (1.0, 3.0), _power_loss_around_a_snapshot),
    FaultSequence(
        frozenset({"crash", "power-loss", "power-loss-during-io"}), (1.0, 4.0), _repeated_crashes_during_startup
    ),
    FaultSequence(frozenset({"crash", "power-loss-during-io"}), (3.0, 5.0), _power_loss_during_election),
    FaultSequence(frozenset({"partition-isolation", "partition-one-way"}), (3.0, 7.0), _partition_successive_leaders),
    FaultSequence(frozenset({"leader-churn", "slow-disk"}), (2.0, 6.0), _leader_churn_with_slow_syncs),
    FaultSequence(frozenset({"message-loss", "partition-one-way"}), (3.0, 8.0), _proposals_with_gaps, "paxos"),
    *STORAGE_SEQUENCES,
    *MEMBER_SEQUENCES,
)
