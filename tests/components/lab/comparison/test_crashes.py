"""Tests for the crash benchmark, which measures failover time and failed elections."""

from __future__ import annotations

import pytest

from quorate.consensus.api.replica import Message
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.raft import messages as raft
from quorate.consensus.zab import messages as zab
from quorate.lab.comparison.crashes import MAX_FAILOVER_S, CrashType, FailoverResult, measure_crashes
from quorate.lab.comparison.profiles import PROFILES, VARIANTS
from quorate.lab.comparison.recorder import campaign_term
from quorate.lab.comparison.testbed import BenchmarkConfig
from tests.support.marks import integration

pytestmark = pytest.mark.integration

ELECTION_TIMEOUT_S, HEARTBEAT_S = 0.300, 0.080


def run_crash_benchmark(
    variant: str, crash: CrashType, trials: int, profile: str = "rack", seed: str = "0"
) -> FailoverResult:
    return measure_crashes(BenchmarkConfig(VARIANTS[variant], 3, PROFILES[profile], seed), crash, trials)


@pytest.mark.parametrize("variant", ["raft", *integration("paxos", "zab")])
def test_process_crash_is_detected_immediately_and_power_loss_after_a_timeout(variant: str) -> None:
    killed, power_loss = (
        run_crash_benchmark(variant, CrashType.PROCESS, 4),
        run_crash_benchmark(variant, CrashType.POWER_LOSS, 4),
    )
    assert killed.worst_s < ELECTION_TIMEOUT_S / 2
    # The last heartbeat arrived at most one interval before the crash.
    assert min(power_loss.without_leader_s) > ELECTION_TIMEOUT_S - HEARTBEAT_S - 0.01
    assert power_loss.median_s < 2 * ELECTION_TIMEOUT_S + 0.1
    assert all(messages >= 2 for messages in (*killed.election_messages, *power_loss.election_messages))


@pytest.mark.soak
def test_narrow_timeouts_cause_more_failed_elections_across_continents() -> None:
    """In Paxos the highest ballot wins, and the lower ones count as failed elections."""
    normal_timeouts, narrow_timeouts = (
        run_crash_benchmark("paxos", crash, 4, "continents")
        for crash in (CrashType.POWER_LOSS, CrashType.POWER_LOSS_NARROW_TIMEOUTS)
    )
    assert sum(narrow_timeouts.failed_elections) > sum(normal_timeouts.failed_elections)
    assert narrow_timeouts.worst_s < MAX_FAILOVER_S


def test_raft_avoids_split_votes_on_slow_links() -> None:
    result = run_crash_benchmark("raft", CrashType.POWER_LOSS_NARROW_TIMEOUTS, 1, "continents", seed="1")
    assert result.failed_elections == (0,)


def test_long_election_is_reported_as_the_maximum_failover_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.lab.comparison.crashes.MAX_FAILOVER_S", 0.5)
    result = run_crash_benchmark("raft", CrashType.POWER_LOSS_NARROW_TIMEOUTS, 1, "continents", seed="1")
    assert result.without_leader_s == (0.5,)


@pytest.mark.soak
def test_zab_has_no_failed_elections_with_narrow_timeouts() -> None:
    assert sum(run_crash_benchmark("zab", CrashType.POWER_LOSS_NARROW_TIMEOUTS, 4, "continents").failed_elections) == 0


def test_results_are_determined_by_the_seed() -> None:
    first, repeated, other = (
        run_crash_benchmark("raft", CrashType.POWER_LOSS, 2, seed=seed) for seed in ("0", "0", "1")
    )
    assert first == repeated
    assert first != other


@pytest.mark.parametrize(
    ("message", "term"),
    [
        (raft.RequestVote(7, 0, 0, pre_vote=False), 7),
        (raft.RequestVote(7, 0, 0, pre_vote=True), None),
        (paxos.Prepare(7_000_000_001, 1, False), 7_000_000_001),
        (paxos.PreVote(7_000_000_001, 0), None),
        (zab.NewEpoch(7, established=False), 7),
        (zab.NewEpoch(7, established=True), None),
        (raft.RequestVoteResponse(7, True, False), None),
    ],
)
def test_only_binding_vote_requests_count_as_campaigns(message: Message, term: int | None) -> None:
    assert campaign_term(message) == term
