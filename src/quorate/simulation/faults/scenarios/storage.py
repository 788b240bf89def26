"""Fault scenarios that target data which is not durable yet, and state that a snapshot replaces."""

from __future__ import annotations

from random import Random

from quorate.simulation.faults.base import FaultContext, FaultSequence, log_uniform
from quorate.simulation.faults.partitions import WITH_RESET
from quorate.simulation.runtime.plan import Injection


def _fixed_target(random: Random, window: FaultContext) -> str:
    """Return a node number or "all", so that several faults affect the same nodes."""
    return random.choice([window.random_node(random), window.random_node(random), "all"])


def _power_loss_while_syncs_are_slow(random: Random, window: FaultContext) -> list[Injection]:
    """Cut the power while syncs are slow enough to run in a thread, so that many writes are not durable yet."""
    target = _fixed_target(random, window)
    power_loss_at_s = window.begin_s + random.uniform(0.8, 2.0)
    down_s = random.uniform(0.2, window.end_s - power_loss_at_s)
    return [
        Injection(
            "slow-disk",
            window.begin_s,
            power_loss_at_s - window.begin_s + 0.1,
            target,
            log_uniform(random, 0.012, 0.12),
        ),
        Injection("power-loss", power_loss_at_s, down_s, target),
    ]


def _leaders_lost_while_syncs_are_slow(random: Random, window: FaultContext) -> list[Injection]:
    """Crash or isolate leaders while new requests queue behind a slow sync.

    Earlier requests are in flight to the leader at that time.
    """
    duration_s = window.end_s - window.begin_s
    injections = [Injection("slow-disk", window.begin_s, duration_s, "all", log_uniform(random, 0.02, 0.15))]
    at_s = window.begin_s + random.uniform(0.6, 1.2)
    while at_s < window.end_s - 0.5:
        fault = random.choice(["crash", "partition-isolation"])
        injections.append(Injection(fault, at_s, random.uniform(0.1, 0.5), "leader"))
        at_s += random.uniform(1.2, 2.0)
    return injections


def _snapshot_on_a_slow_disk(random: Random, window: FaultContext) -> list[Injection]:
    """Take a slow snapshot with many concurrent writes, and crash the node before or after it is complete."""
    target = _fixed_target(random, window)
    max_sync_s = log_uniform(random, 0.02, 0.3)
    snapshot_at_s = window.begin_s + random.uniform(0.1, 0.5)
    crash_at_s = snapshot_at_s + random.uniform(0.0, 5 * max_sync_s)
    fault = random.choice(["crash", "power-loss"])
    return [
        Injection("slow-disk", window.begin_s, crash_at_s - window.begin_s + 0.1, target, max_sync_s),
        Injection("snapshot", snapshot_at_s, 0.0, target),
        Injection(fault, crash_at_s, random.uniform(0.1, window.end_s - crash_at_s), target),
    ]


def _power_loss_during_snapshot_renames(random: Random, window: FaultContext) -> list[Injection]:
    """Cut the power as a snapshot is created or renamed, or as the old snapshot and WAL segments are removed."""
    target = random.choice([window.random_victim(random), "majority", "all"])
    for_s = random.uniform(0.5, window.end_s - window.begin_s)
    return [
        Injection("power-loss-after-dir-change", window.begin_s, for_s, target, float(random.randint(1, 6))),
        Injection("snapshot", window.begin_s + 0.001, 0.0, "all"),
    ]


def _short_isolation_needing_snapshot(random: Random, window: FaultContext) -> list[Injection]:
    """Isolate a node long enough that it needs a snapshot, but briefly enough that its clients stay connected.

    The isolation is shorter than the peer idle timeout. Without a reset, the peer connections would survive and deliver
    the missing entries afterwards. Most running clients soon leave a node without a leader, so some clients are paused.
    """
    isolation_s = random.uniform(2.0, 4.0)
    snapshot_offsets_s = sorted(isolation_s - random.uniform(0.05, 0.8) for _ in range(2))
    target = random.choice(["follower", "follower", "leader"])
    paused = Random(isolation_s).sample(range(window.clients), window.clients // 3)
    pause_s = min(isolation_s + 1.0, window.end_s - window.begin_s)
    return [
        *(Injection("pause", window.begin_s, pause_s, f"client-{client}") for client in paused),
        Injection("partition-isolation", window.begin_s, isolation_s, target, WITH_RESET),
        *(Injection("snapshot", window.begin_s + at_s, 0.0, "all") for at_s in snapshot_offsets_s),
    ]


def _one_slow_node(random: Random, window: FaultContext) -> list[Injection]:
    """Slow down one node, so that its requests arrive after later ones that were sent through other nodes."""
    target = window.random_node(random)
    for_s = window.end_s - window.begin_s
    return [
        Injection("delay", window.begin_s, for_s, target, log_uniform(random, 30.0, 200.0)),
        Injection("slow-disk", window.begin_s, for_s, target, log_uniform(random, 0.03, 0.3)),
    ]


SHORT_ISOLATION_SEQUENCE = FaultSequence(
    frozenset({"snapshot", "partition-isolation"}), (4.0, 6.0), _short_isolation_needing_snapshot
)
STORAGE_SEQUENCES: tuple[FaultSequence, ...] = (
    FaultSequence(frozenset({"slow-disk", "power-loss"}), (2.5, 4.0), _power_loss_while_syncs_are_slow),
    FaultSequence(
        frozenset({"slow-disk", "crash", "partition-isolation"}), (3.0, 6.0), _leaders_lost_while_syncs_are_slow
    ),
    FaultSequence(frozenset({"slow-disk", "snapshot", "crash", "power-loss"}), (2.5, 4.0), _snapshot_on_a_slow_disk),
    FaultSequence(
        frozenset({"snapshot", "power-loss-after-dir-change"}), (1.0, 3.0), _power_loss_during_snapshot_renames
    ),
    SHORT_ISOLATION_SEQUENCE,
    FaultSequence(frozenset({"delay", "slow-disk"}), (3.0, 6.0), _one_slow_node),
)
