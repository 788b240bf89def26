"""Tests that the commit benchmark measures the latencies and message counts that follow from each protocol."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.lab.comparison.commits import (
    CommitBenchmarkResult,
    CommitWorkload,
    _CommitBenchmark,
    measure_commits,
    quantile,
)
from quorate.lab.comparison.profiles import CONTINENTS, PROFILES, SLOW_NODE, STEPS, VARIANTS, NetworkProfile
from quorate.lab.comparison.testbed import BenchmarkConfig, NoLeaderError
from quorate.net.grpc.status import Code, GrpcError

SMALL_WORKLOAD = CommitWorkload(requests=6, loaded_writes=80)
MAX_CPU_TIME_MS = 1.0
"""An upper bound on the processing time of one request."""


def run_commit_benchmark(
    variant: str, nodes: int = 3, profile: NetworkProfile = STEPS, seed: str = "0"
) -> CommitBenchmarkResult:
    return measure_commits(BenchmarkConfig(VARIANTS[variant], nodes, profile, seed), SMALL_WORKLOAD)


@pytest.mark.integration
@pytest.mark.parametrize("variant", VARIANTS)
def test_each_request_type_takes_the_expected_number_of_round_trips(variant: str) -> None:
    """A round trip takes 100 ms.

    The leader needs one to reach a quorum, and a follower needs another to reach the leader. A follower's read needs
    only the latter, because the follower and the leader are a quorum.
    """
    # With three nodes, the flexible write quorum would be the leader alone, which needs no round trip.
    result = run_commit_benchmark(variant, nodes=5 if variant == "flexible" else 3)
    for latencies, round_trips in (
        (result.write_at_leader, 1),
        (result.write_at_follower, 2),
        (result.read_at_leader, 1),
        (result.read_at_follower, 1),
        (result.stale_read, 0),
    ):
        assert 0 <= latencies.p50_ms - 100 * round_trips < MAX_CPU_TIME_MS


@pytest.mark.integration
def test_leader_that_is_a_quorum_alone_does_not_wait_for_followers() -> None:
    result = run_commit_benchmark("flexible", nodes=3)
    assert result.quorum_round_trip_ms == 0
    assert result.write_at_leader.p50_ms < MAX_CPU_TIME_MS


@pytest.mark.integration
@pytest.mark.parametrize("variant", ["raft", "paxos", "zab"])
def test_single_write_takes_three_messages_per_follower(variant: str) -> None:
    """The messages are the entry, the acknowledgement and the commit.

    Heartbeats are subtracted based on their rate, so the count may be off by one round of heartbeats.
    """
    nodes = 4
    result = run_commit_benchmark(variant, nodes)
    assert result.messages == pytest.approx(3 * (nodes - 1), abs=2 * (nodes - 1) / SMALL_WORKLOAD.requests + 0.01)
    assert result.message_bytes > 100 * (nodes - 1)
    assert result.idle_messages_per_s == pytest.approx(2 * (nodes - 1) / 0.080, rel=0.02)
    assert result.loaded_messages < result.messages / 2  # Many writes share one entry.


@pytest.mark.integration
def test_leader_and_followers_sync_in_parallel() -> None:
    """A write takes one round trip and one sync, although both the leader and the followers sync."""
    result = run_commit_benchmark("raft", profile=replace(STEPS, sync_s=(0.02, 0.02)))
    # With this profile, the client's own round trip to its node adds 100 ms (50 ms each way).
    assert result.write_at_leader.p50_ms - 100 == pytest.approx(100 + 20, abs=MAX_CPU_TIME_MS)


@pytest.mark.integration
def test_smaller_quorum_commits_with_nearby_nodes() -> None:
    result = {name: run_commit_benchmark(name, 5, CONTINENTS) for name in ("paxos", "flexible")}
    # Two nodes are in Europe, and the third is in America.
    assert result["paxos"].quorum_round_trip_ms == pytest.approx(85)
    assert result["flexible"].quorum_round_trip_ms == pytest.approx(0.2)
    assert result["paxos"].write_at_leader.p50_ms > 80
    assert result["flexible"].write_at_leader.p50_ms < 2


@pytest.mark.integration
def test_slow_node_does_not_delay_commits() -> None:
    slow, rack = run_commit_benchmark("zab", profile=SLOW_NODE), run_commit_benchmark("zab", profile=PROFILES["rack"])
    assert slow.write_at_leader.p50_ms < 1.5 * rack.write_at_leader.p50_ms


@pytest.mark.integration
def test_results_are_determined_by_the_seed() -> None:
    first, repeated, other = (
        run_commit_benchmark("paxos", profile=PROFILES["rack"], seed=seed) for seed in ("0", "0", "1")
    )
    assert first == repeated
    assert first != other


def test_quantiles() -> None:
    values = [float(value) for value in range(1, 101)]
    assert (quantile(values, 0.5), quantile(values, 0.99), quantile([7.0], 0.99)) == (50.0, 99.0, 7.0)


@pytest.mark.parametrize("nodes", range(3, 10))
def test_flexible_quorums_always_intersect(nodes: int) -> None:
    sizes = VARIANTS["flexible"].sizes(nodes)
    assert sizes is not None
    assert sum(sizes) == nodes + 1
    assert sizes[1] == (nodes // 2 + 1) - 1
    VARIANTS["flexible"].build(nodes)


@pytest.mark.integration
@pytest.mark.parametrize("failure_mode", ["with an error", "unnoticed"])
def test_trial_is_retried_with_a_new_seed_after_a_leader_change(
    failure_mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    measure, seeds = _CommitBenchmark.run, []

    def run_with_leader_change(trial: _CommitBenchmark) -> CommitBenchmarkResult:
        testbed = trial._testbed
        seeds.append(testbed.config.seed)
        result = measure(trial)
        if len(seeds) == 1:
            testbed.make_leader(1)
            if failure_mode == "with an error":
                raise GrpcError(Code.UNAVAILABLE, "etcdserver: leader changed")
            testbed.make_leader(0)
        return result

    monkeypatch.setattr(_CommitBenchmark, "run", run_with_leader_change)
    assert run_commit_benchmark("raft").quorum_round_trip_ms == 100
    assert seeds == ["0", "0/1"]


@pytest.mark.integration
def test_benchmark_fails_if_the_leader_changes_in_every_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    def always_fail(trial: _CommitBenchmark) -> CommitBenchmarkResult:
        raise GrpcError(Code.UNAVAILABLE, "etcdserver: leader changed")

    monkeypatch.setattr(_CommitBenchmark, "run", always_fail)
    monkeypatch.setattr("quorate.lab.comparison.commits.MAX_ATTEMPTS", 2)
    with pytest.raises(NoLeaderError, match="2 trials"):
        run_commit_benchmark("raft")
