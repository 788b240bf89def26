"""Tests for the workload that fills disks of a fixed size."""

from __future__ import annotations

import pytest

from quorate.simulation.runner.run import PlanOptions
from tests.support.simulation.seeds import run_seed

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("seed", "protocol", "shards"), [(0, "raft", 3), (1, "paxos", 2), (2, "zab", 1)])
def test_writes_resume_without_added_space(seed: int, protocol: str, shards: int) -> None:
    options = PlanOptions(protocol, "small-disks", clients=4, duration_s=5.0, faults=(), shards=shards)
    result = run_seed(seed, options)
    assert result.violation is None, result.violation
    assert result.coverage["writes refused for lack of space"] and result.coverage["writes resumed"]
