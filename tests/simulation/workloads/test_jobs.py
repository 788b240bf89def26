"""Tests the jobs workload. The mutants in `tests.mutation.service_mutants.jobs` test its checks."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from quorate.simulation.runner.run import PlanOptions
from tests.support.simulation.seeds import run_seed

pytestmark = pytest.mark.integration
OPTIONS = PlanOptions(service="jobs", clients=3, operations_per_s=20.0, duration_s=10.0, liveness=False)


def test_every_job_is_accounted_for_under_faults() -> None:
    coverage = Counter[str]()
    for seed, protocol in enumerate(("raft", "raft", "paxos", "zab")):
        result = run_seed(seed, replace(OPTIONS, protocol=protocol))
        assert result.violation is None, (seed, result.violation)
        coverage += result.coverage
    expected = {"jobs prefetched", "jobs succeeded", "jobs dead", "attempts failed", "attempts lost"}
    assert expected <= (+coverage).keys()


def test_run_is_deterministic() -> None:
    first, second = (run_seed(0, replace(OPTIONS, duration_s=4.0)) for _ in range(2))
    assert (first.digest, first.coverage) == (second.digest, second.coverage)
