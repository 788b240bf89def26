"""Accidents that random faults hardly ever make: each leads to a place to which the protocols seldom come.

The summary of a campaign counts how often each was passed (`quorate.simulation.invariants.common.Counts`).
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from quorate.simulation.faults.base import FaultSequence, Setting
from quorate.simulation.runtime.plan import Injection

STOPPED_NODES = 3
BACKLOG_S = 0.2
"""Shorter than an election timeout, so that the pause causes no election."""


def _shuffled_nodes(random: Random, bout: Setting) -> list[str]:
    return [str(node) for node in random.sample(range(bout.nodes), bout.nodes)]


def _barriers_outlive_their_askers(random: Random, bout: Setting) -> list[Injection]:
    """A leader needs a follower to answer it, and that one starts again and again, each time with the first barrier."""
    away, asker, *_ = _shuffled_nodes(random, bout)
    length_s = bout.end_s - bout.begin_s
    return [
        Injection("crash", bout.begin_s, length_s, away),
        Injection("delay", bout.begin_s, length_s, "all", random.uniform(5.0, 30.0)),
        Injection("crash-during-read", bout.begin_s + 0.5, length_s - 0.5, asker, random.choice([0.0, 0.01, 0.05])),
    ]


def _answers_outlive_leaderships(random: Random, bout: Setting) -> list[Injection]:
    """Leaderships go to and fro, so that who leads again hears what was said to it long ago."""
    length_s = bout.end_s - bout.begin_s
    return [
        Injection("leader-transfer", bout.begin_s, length_s, "all", random.uniform(0.05, 0.2)),
        Injection("delay", bout.begin_s, length_s, "all", random.uniform(2.0, 10.0)),
        # The longest delay is drawn for each.
        *(Injection("duplication", bout.begin_s + at_s, length_s - at_s, "all", 0.3) for at_s in (0.0, 0.01, 0.02)),
    ]


def _long_tail_of_a_leader_cut_off(random: Random, bout: Setting) -> list[Injection]:
    """Its log goes on beyond the snapshot that its successor takes at once, and sends it."""
    cut_at_s = bout.begin_s + 0.15
    taken_at_s = [cut_at_s + random.uniform(1.0, 1.8) for _ in range(3)]
    return [
        Injection("write-burst", bout.begin_s, 0.6, "all"),
        Injection("partition-isolation", cut_at_s, random.uniform(2.8, 3.2), "leader"),
        *(Injection("snapshot", at_s, 0.0, "all") for at_s in taken_at_s),
        # What was said to it meanwhile would cut the tail off as soon as it is heard.
        Injection("crash", cut_at_s + 2.0, 0.05, "all"),
    ]


def _leader_lost_while_two_sets_decide(random: Random, bout: Setting) -> list[Injection]:
    """Its successor must be elected by both: by the former voters, and by those with the new one."""
    return _replaced(bout, random.choice([0.0, 0.0005, 0.002]))


def _members_told_by_a_promise(random: Random, bout: Setting) -> list[Injection]:
    """The same, and one does not hear that leader: as a candidate it learns from an answer whom else it must ask."""
    half_s = (bout.end_s - bout.begin_s) / 2
    halves = (replace(bout, end_s=bout.begin_s + half_s), replace(bout, begin_s=bout.begin_s + half_s))
    return [
        injection
        for half in halves
        for injection in (
            Injection("partition-bridge", half.begin_s, half_s, "follower"),
            *_replaced(half, random.choice([0.005, 0.05])),
        )
    ]


def _stopped_with_a_backlog(random: Random, bout: Setting) -> list[Injection]:
    """Each node in turn is paused under heavy load, and receives SIGTERM while it applies the entries it missed."""
    injections = []
    turn_s = (bout.end_s - bout.begin_s) / STOPPED_NODES
    for turn, node in enumerate(_shuffled_nodes(random, bout)[:STOPPED_NODES]):
        at_s = bout.begin_s + turn * turn_s
        injections += [
            Injection("write-burst", at_s, BACKLOG_S, "all"),
            Injection("pause", at_s, BACKLOG_S, node),
            Injection("graceful-stop", at_s + BACKLOG_S + random.uniform(0.0, 0.004), 0.3, node),
        ]
    return injections


def _replaced(bout: Setting, longest_s: float) -> list[Injection]:
    length_s = bout.end_s - bout.begin_s
    return [
        Injection("replace-member", bout.begin_s, length_s, "follower"),
        Injection("crash-during-reconfig", bout.begin_s, length_s, "leader", longest_s),
    ]


ACCIDENTS: tuple[FaultSequence, ...] = (
    FaultSequence(
        frozenset({"crash-during-reconfig", "replace-member"}), (4.0, 6.0), _leader_lost_while_two_sets_decide
    ),
    FaultSequence(
        frozenset({"crash-during-reconfig", "partition-bridge", "replace-member"}),
        (5.0, 7.0),
        _members_told_by_a_promise,
        "paxos",
    ),
    # Only logs without holes are cut off.
    *(
        FaultSequence(
            frozenset({"crash", "write-burst", "partition-isolation", "snapshot"}),
            (3.5, 4.0),
            _long_tail_of_a_leader_cut_off,
            protocol,
        )
        for protocol in ("raft", "zab")
    ),
    FaultSequence(frozenset({"crash", "crash-during-read", "delay"}), (3.0, 5.0), _barriers_outlive_their_askers),
    FaultSequence(frozenset({"write-burst", "pause", "graceful-stop"}), (3.0, 4.0), _stopped_with_a_backlog),
    FaultSequence(frozenset({"delay", "duplication", "leader-transfer"}), (2.0, 4.0), _answers_outlive_leaderships),
)
