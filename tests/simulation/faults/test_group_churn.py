"""Tests the `group-churn` fault, and the checks of the groups that it creates."""

from __future__ import annotations

from itertools import count

import pytest
from msgspec.structs import replace

from quorate.node.groups.replica_runner import ReplicaRunner
from quorate.simulation.faults.groups import choose_late_service
from quorate.simulation.runner.run import run
from quorate.simulation.runtime.plan import Injection, Plan
from quorate.storage.snapshots import SnapshotStore

pytestmark = pytest.mark.integration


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


def plan_with_late_service(position: int) -> Plan:
    injections = (Injection("group-churn", 1.0, 2.0, "", 0.4), Injection("power-loss", 1.8, 0.3, "all"))
    plan = replace(PLAN, service="all", protocol="etcd=paxos", clients=3, duration_s=3.0, injections=injections)
    plans = (replace(plan, seed=seed) for seed in count())
    return next(plan for plan in plans if (late := choose_late_service(plan, 3)) and late.position == position)


@pytest.mark.parametrize("position", [0, 1, 2])
def test_service_is_enabled_during_the_run(position: int) -> None:
    result = run(plan_with_late_service(position))
    assert result.violation is None, result.violation
    assert result.coverage["services enabled"] == 1


def test_enabled_service_that_never_listens_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    open_group = ReplicaRunner.open
    monkeypatch.setattr(
        ReplicaRunner,
        "open",
        lambda self, group, is_bound: (
            open_group(self, group, is_bound=is_bound) if is_bound or group.service_name == "scratch" else None
        ),
    )
    violation = run(plan_with_late_service(0)).violation
    assert violation is not None and "waiting for all clients to make progress" in violation.text


def test_snapshots_that_outlive_their_replica_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotStore, "remove_all", lambda self, group: None)
    violation = run(PLAN).violation
    assert violation is not None and "still has snapshots of groups" in violation.text
