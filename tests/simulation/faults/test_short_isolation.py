"""Tests that a short isolation makes a running node install a snapshot, without a violation."""

from __future__ import annotations

from random import Random

import pytest

from quorate.simulation.faults import FaultContext
from quorate.simulation.faults.scenarios.storage import SHORT_ISOLATION_SEQUENCE
from quorate.simulation.runner.run import run
from quorate.simulation.runtime.plan import Plan

BEGIN_S = 3.0
END_S = BEGIN_S + SHORT_ISOLATION_SEQUENCE.duration_range_s[1]
SEEDS = {"etcd": (1,), "zookeeper": (13,)}
"""With these seeds, the snapshot contains a change that a connected client watches. Two mutants depend on that."""


@pytest.mark.integration
@pytest.mark.parametrize("service", SEEDS)
def test_running_node_installs_a_snapshot(service: str) -> None:
    for seed in SEEDS[service]:
        injections = SHORT_ISOLATION_SEQUENCE.generate(Random(seed), FaultContext(3, 10, BEGIN_S, END_S))
        result = run(Plan(seed=seed, service=service, duration_s=END_S, injections=tuple(injections)))
        assert result.violation is None, result.violation
        assert result.coverage["snapshots installed"]
        assert not result.coverage["crashes"]
