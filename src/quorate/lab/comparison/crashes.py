"""Simulated benchmark of the failover time and the number of failed elections after the leader crashes."""

from __future__ import annotations

import enum
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from quorate.lab.comparison.testbed import BenchmarkConfig, ClusterTestbed, deterministic, running_testbed

NARROW_TIMEOUT_SPREAD = 0.01
"""Use only 1% of the election timeout range, so that all followers campaign at almost the same time."""
MAX_FAILOVER_S = 60.0
"""After this long without a leader, normal timeouts are restored, since narrow ones can split the vote forever."""
PAUSE_RANGE_S = (1.0, 2.0)
"""The pause before each crash lets the leader measure its round trips, and randomizes the crash relative to its
heartbeats.
"""


class CrashType(enum.Enum):
    """The way in which the simulated failover benchmark crashes the leader."""

    PROCESS = "process killed"
    """The kernel closes the leader's connections, so the other nodes notice immediately."""
    POWER_LOSS = "power lost"
    """The leader goes silent, so the other nodes wait for an election timeout."""
    POWER_LOSS_NARROW_TIMEOUTS = "power lost, similar timeouts"
    """A power loss with almost equal election timeouts, so that the other nodes campaign simultaneously."""


@dataclass(frozen=True, slots=True)
class FailoverResult:
    """Failover measurements for one protocol variant, network profile and crash type, with one value per crash."""

    kind: str
    without_leader_s: tuple[float, ...]
    """Time from each crash until the next leader was ready for writes, capped at `MAX_FAILOVER_S`."""
    failed_elections: tuple[int, ...]
    """Number of candidacies, each a node and a term, ballot or epoch, that did not result in a leadership."""
    election_messages: tuple[int, ...]
    """Number of messages sent to elect the next leader."""

    @property
    def median_s(self) -> float:
        return statistics.median(self.without_leader_s)

    @property
    def worst_s(self) -> float:
        return max(self.without_leader_s)


@deterministic
def measure_crashes(config: BenchmarkConfig, crash: CrashType, trials: int) -> FailoverResult:
    """Crash the current leader `trials` times, restarting it and letting it catch up after each crash."""
    with running_testbed(config) as testbed:
        random = Random(f"{config.seed}/crashes")
        samples = [_crash_once(testbed, crash, random) for _ in range(trials)]
    without_leader_s, failed_elections, messages = zip(*samples, strict=True)
    return FailoverResult(crash.value, without_leader_s, failed_elections, messages)


def _crash_once(testbed: ClusterTestbed, crash: CrashType, random: Random) -> tuple[float, int, int]:
    """Crash the leader once. Return the failover time in seconds, the failed elections and the election messages."""
    recorder = testbed.recorder
    recorder.timeout_spread = NARROW_TIMEOUT_SPREAD if crash is CrashType.POWER_LOSS_NARROW_TIMEOUTS else 1.0
    leader = testbed.leader()
    testbed.advance(random.uniform(*PAUSE_RANGE_S))
    earlier_candidacies, earlier_leaderships, earlier_messages = (
        set(recorder.candidacies),
        len(recorder.leaderships),
        recorder.election_messages,
    )
    crashed_at_s = testbed.simulation.now_s
    testbed.cluster.kill(leader, power_loss=crash is not CrashType.PROCESS)
    testbed.wait_for(
        lambda: (
            len(recorder.leaderships) > earlier_leaderships or testbed.simulation.now_s >= crashed_at_s + MAX_FAILOVER_S
        )
    )
    failed_elections = _count_failed_elections(testbed, earlier_candidacies)
    election_messages = recorder.election_messages - earlier_messages
    recorder.timeout_spread = 1.0
    testbed.wait_for(lambda: len(recorder.leaderships) > earlier_leaderships)
    without_leader_s = min(recorder.leaderships[earlier_leaderships].at_s - crashed_at_s, MAX_FAILOVER_S)
    testbed.cluster.start(leader)
    testbed.wait_for(testbed.is_converged)
    return without_leader_s, failed_elections, election_messages


def _count_failed_elections(testbed: ClusterTestbed, earlier_candidacies: set[tuple[int, int]]) -> int:
    won = {(record.node, record.term) for record in testbed.recorder.leaderships}
    return len(
        [
            candidacy
            for candidacy in testbed.recorder.candidacies
            if candidacy not in earlier_candidacies and candidacy not in won
        ]
    )


def mean(values: Sequence[int]) -> float:
    return statistics.fmean(values)
