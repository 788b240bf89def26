"""Fault scenarios that each drive the protocols into a code path that random faults almost never reach.

A campaign's summary reports how often each path was taken (see
`quorate.simulation.invariants.common.CoverageCounts`).
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from quorate.simulation.faults.base import FaultContext, FaultSequence
from quorate.simulation.runtime.plan import Injection

STOPPED_NODES = 3
BACKLOG_S = 0.2
"""Shorter than an election timeout, so that the pause causes no election."""
LEADER_CRASHES = 3
LOSS_S = 0.15
"""Shorter than an election timeout, so that the leader keeps proposing although it receives no responses."""


def _shuffled_nodes(random: Random, window: FaultContext) -> list[str]:
    return [str(node) for node in random.sample(range(window.nodes), window.nodes)]


def _read_index_response_after_restart(random: Random, window: FaultContext) -> list[Injection]:
    """Repeatedly restart a follower that the quorum needs, each time during its first read index request.

    Among three voters the leader responds at once, so only a late copy of the request gets a response after a restart.
    """
    down_node, reader, *_ = _shuffled_nodes(random, window)
    duration_s = window.end_s - window.begin_s
    return [
        Injection("crash", window.begin_s, duration_s, down_node),
        Injection("delay", window.begin_s, duration_s, "all", random.uniform(5.0, 30.0)),
        Injection("duplication", window.begin_s, duration_s, "all", 0.9),
        Injection(
            "crash-during-read", window.begin_s + 0.5, duration_s - 0.5, reader, random.choice([0.0, 0.01, 0.05])
        ),
    ]


def _responses_from_earlier_terms(random: Random, window: FaultContext) -> list[Injection]:
    """Transfer leadership back and forth, so that a returning leader receives responses from its earlier terms."""
    duration_s = window.end_s - window.begin_s
    return [
        Injection("leader-transfer", window.begin_s, duration_s, "all", random.uniform(0.05, 0.2)),
        Injection("delay", window.begin_s, duration_s, "all", random.uniform(2.0, 10.0)),
        # Each injection chooses its own maximum delay.
        *(Injection("duplication", window.begin_s + at_s, duration_s - at_s, "all", 0.3) for at_s in (0.0, 0.01, 0.02)),
    ]


def _isolated_leader_with_long_tail(random: Random, window: FaultContext) -> list[Injection]:
    """Isolate a leader whose log then extends beyond the snapshot that its successor takes and sends to it."""
    cut_at_s = window.begin_s + 0.15
    snapshot_times_s = [cut_at_s + random.uniform(1.0, 1.8) for _ in range(3)]
    return [
        Injection("write-burst", window.begin_s, 0.6, "all"),
        Injection("partition-isolation", cut_at_s, random.uniform(2.8, 3.2), "leader"),
        *(Injection("snapshot", at_s, 0.0, "all") for at_s in snapshot_times_s),
        # Discard the messages queued for the old leader, which would truncate its tail as soon as they arrived.
        Injection("crash", cut_at_s + 2.0, 0.05, "all"),
    ]


def _leader_crash_in_joint_consensus(random: Random, window: FaultContext) -> list[Injection]:
    """Crash the leader during joint consensus, so that both the old and the new voters must elect its successor."""
    return _replace_member_and_crash_leader(window, random.choice([0.0, 0.0005, 0.002]))


def _configuration_learned_from_promise(random: Random, window: FaultContext) -> list[Injection]:
    """Crash the leader during joint consensus while a node is cut off from it.

    As a candidate, that node learns from a promise which other voters it must contact.
    """
    half_s = (window.end_s - window.begin_s) / 2
    halves = (replace(window, end_s=window.begin_s + half_s), replace(window, begin_s=window.begin_s + half_s))
    return [
        injection
        for half in halves
        for injection in (
            Injection("partition-bridge", half.begin_s, half_s, "follower"),
            *_replace_member_and_crash_leader(half, random.choice([0.005, 0.05])),
        )
    ]


def _leader_crash_with_gaps(random: Random, window: FaultContext) -> list[Injection]:
    """Repeatedly lose most of a leader's proposals, and crash it before it can send them again.

    Its successor fills the slots that no member of its quorum accepted, which makes the entries after them void.
    """
    injections = []
    period_s = (window.end_s - window.begin_s) / LEADER_CRASHES
    for period in range(LEADER_CRASHES):
        at_s = window.begin_s + period * period_s
        loss_at_s = at_s + 0.05
        injections += [
            Injection("write-burst", at_s, BACKLOG_S, "all"),
            # Block the leader's inbound traffic, or a `Missing` response would repair each gap within one round trip.
            Injection("partition-one-way", loss_at_s, LOSS_S, "leader", 1.0),
            Injection("message-loss", loss_at_s, LOSS_S, "all", random.uniform(0.6, 0.8)),
            # The leader has every slot, so it must stay down during the election.
            Injection("crash", loss_at_s + LOSS_S - 0.001, period_s / 2, "leader"),
        ]
    return injections


def _stopped_with_a_backlog(random: Random, window: FaultContext) -> list[Injection]:
    """Pause up to three nodes in turn under heavy load, and stop each gracefully while it applies missed entries."""
    injections = []
    slot_s = (window.end_s - window.begin_s) / STOPPED_NODES
    for slot, node in enumerate(_shuffled_nodes(random, window)[:STOPPED_NODES]):
        at_s = window.begin_s + slot * slot_s
        injections += [
            Injection("write-burst", at_s, BACKLOG_S, "all"),
            Injection("pause", at_s, BACKLOG_S, node),
            Injection("graceful-stop", at_s + BACKLOG_S + random.uniform(0.0, 0.004), 0.3, node),
        ]
    return injections


def _replace_member_and_crash_leader(window: FaultContext, max_delay_s: float) -> list[Injection]:
    duration_s = window.end_s - window.begin_s
    return [
        Injection("replace-member", window.begin_s, duration_s, "follower"),
        Injection("crash-during-reconfig", window.begin_s, duration_s, "leader", max_delay_s),
    ]


PAXOS_GAP_SEQUENCE = FaultSequence(
    frozenset({"crash", "message-loss", "partition-one-way", "write-burst"}),
    (6.0, 7.0),
    _leader_crash_with_gaps,
    "paxos",
)
"""This scenario has its own share of the seeds. In `RARE_PATH_SEQUENCES`, it would make the others less frequent."""

RARE_PATH_SEQUENCES: tuple[FaultSequence, ...] = (
    FaultSequence(frozenset({"crash-during-reconfig", "replace-member"}), (4.0, 6.0), _leader_crash_in_joint_consensus),
    FaultSequence(
        frozenset({"crash-during-reconfig", "partition-bridge", "replace-member"}),
        (5.0, 7.0),
        _configuration_learned_from_promise,
        "paxos",
    ),
    # Only logs without gaps have their tails truncated.
    *(
        FaultSequence(
            frozenset({"crash", "write-burst", "partition-isolation", "snapshot"}),
            (3.5, 4.0),
            _isolated_leader_with_long_tail,
            protocol,
        )
        for protocol in ("raft", "zab")
    ),
    FaultSequence(frozenset({"crash", "crash-during-read", "delay"}), (3.0, 5.0), _read_index_response_after_restart),
    FaultSequence(frozenset({"write-burst", "pause", "graceful-stop"}), (3.0, 4.0), _stopped_with_a_backlog),
    FaultSequence(frozenset({"delay", "duplication", "leader-transfer"}), (2.0, 4.0), _responses_from_earlier_terms),
)
