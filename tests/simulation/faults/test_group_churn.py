"""Tests the `group-churn` fault, and the checks of the groups that it creates."""

from __future__ import annotations

import pytest

from quorate.simulation.runner.run import run
from quorate.simulation.runtime.plan import Injection, Plan
from quorate.storage.snapshots import SnapshotStore

INJECTIONS = (
    Injection("group-churn", 1.0, 6.0, "", 0.1),
    Injection("snapshot", 2.5, 0.0, "all"),
    Injection("power-loss", 4.0, 0.5, "leader"),
    Injection("snapshot", 5.5, 0.0, "all"),
)
PLAN = Plan(seed=1, service="etcd", clients=1, operations_per_s=10.0, duration_s=7.0, injections=INJECTIONS)


def test_groups_are_created_moved_and_dropped() -> None:
    result = run(PLAN, record=True)
    assert result.violation is None, result.violation
    counters = ("groups created", "groups dropped", "replicas removed", "replicas returned", "writes to created groups")
    assert [name for name in counters if not result.coverage[name]] == []
    assert result.trace is not None
    assert any("(group 100)" in event.text for event in result.trace.events)
    assert not any("Envelope" in event.text for event in result.trace.events)


@pytest.mark.thorough
def test_snapshots_that_outlive_their_replica_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotStore, "remove_all", lambda self, group: None)
    violation = run(PLAN).violation
    assert violation is not None and "still has snapshots of groups" in violation.text
