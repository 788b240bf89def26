"""Tests for the workload that fills a small storage quota with jobs."""

from __future__ import annotations

import pytest

from quorate.simulation.runner.run import PlanOptions
from quorate.simulation.workloads.recipes.small_quota import REQUIRED_COVERAGE
from tests.support.simulation.seeds import run_seed

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("seed", "protocol"), [(2, "raft"), (3, "zab")])
def test_full_queue_is_drained_after_faults(seed: int, protocol: str) -> None:
    result = run_seed(seed, PlanOptions(protocol, "small-quota", clients=4, duration_s=5.0))
    assert result.violation is None, result.violation
    assert all(result.coverage[name] for name in REQUIRED_COVERAGE)
