"""Tests for the log limiter and the server statistics that the ZooKeeper frontend uses."""

from __future__ import annotations

import pytest

from quorate.common.runtime.log_throttle import LogLimiter
from quorate.services.zookeeper.server.stats import ServerStats


def test_limiter_allows_first_lines_of_an_interval_and_counts_the_rest() -> None:
    limiter = LogLimiter(interval_ms=1_000, max_lines=2)
    assert [limiter.allow("a", 0) for _ in range(5)] == [0, 0, None, None, None]
    assert limiter.allow("b", 10) == 0
    assert limiter.allow("a", 999) is None
    assert limiter.allow("a", 1_000) == 4
    assert limiter.allow("a", 1_001) == 0


def test_latency_is_measured_for_the_sampled_command() -> None:
    stats = ServerStats()
    stats.record_submitted(3, now_ms=100)
    stats.record_submitted(2, now_ms=150)
    stats.record_completed(2, now_ms=160)
    assert stats.latency_samples == 0
    stats.record_completed(1, now_ms=170)
    assert (stats.latency_samples, stats.latency_max_ms) == (1, 70)
    stats.record_completed(2, now_ms=180)
    stats.record_submitted(1, now_ms=200)
    stats.record_completed(1, now_ms=210)
    assert (stats.latency_min_ms, stats.latency_max_ms, stats.latency_average_ms()) == (10, 70, 40)


@pytest.mark.parametrize("count", [0, 1])
def test_average_latency_is_zero_without_samples(count: int) -> None:
    stats = ServerStats()
    stats.record_submitted(count, now_ms=0)
    assert stats.latency_average_ms() == 0
