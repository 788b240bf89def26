"""Tests that the ZooKeeper workload reaches its intended coverage on a simulated cluster without violations."""

from __future__ import annotations

import asyncio
import logging

import pytest

from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import KV
from quorate.services.zookeeper.service import create_service
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, client_host
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.tracing.trace import Trace
from quorate.simulation.workloads.zookeeper.client import WorkloadOptions
from quorate.simulation.workloads.zookeeper.observed_store import SESSION_TIMEOUTS
from quorate.simulation.workloads.zookeeper.workload import SimulatedZooKeeperWorkload, ZooKeeperWorkload

CLIENTS = 10
EXPECTED_COVERAGE = (
    *("get", "exists", "children", "set", "create", "delete", "multi", "sync", "close"),
    *(
        "unknown outcomes",
        "sessions opened",
        "sessions closed",
        "sessions abandoned",
        "sessions expired",
        "sessions moved",
    ),
    "sessions acknowledged",
    *(
        "watches fired",
        "locks acquired",
        "fenced uses accepted",
        "fenced uses rejected",
        "ephemerals deleted with their session",
    ),
)


class WorkloadHarness:
    """Three nodes and ten workload clients, with a fixed fault schedule."""

    def __init__(self, seed: int, *, max_operations: int | None = None) -> None:
        self.simulation = Simulation(seed=seed)
        self.cluster = SimulatedCluster(self.simulation, ClusterSettings(3, create_service(SESSION_TIMEOUTS)))
        for node in self.cluster.initial_members:
            self.cluster.start(node)
        options = WorkloadOptions(seed, CLIENTS, max_operations=max_operations)
        self.workload = ZooKeeperWorkload(self.cluster.client_addresses(), options, lambda: self.simulation.now_s)
        self.tasks: list[asyncio.Task[None]] = []
        for number in range(CLIENTS):
            machine = self.simulation.boot(client_host(number), f"client-{number}")
            self.tasks.append(self.simulation.start(machine, self.workload.run_client(number)))

    def run_faults(self) -> None:
        """Crash the leader, pause some clients for longer than their session timeout, and partition a node."""
        simulation, cluster = self.simulation, self.cluster
        simulation.run_until(4.0)
        leader = cluster.leader()
        assert leader is not None
        cluster.kill(leader, power_loss=True)
        paused = [simulation.machines[client_host(number)] for number in range(0, CLIENTS, 3)]
        for machine in paused:
            machine.pause()
        simulation.run_until(6.0)
        cluster.start(leader)
        simulation.run_until(13.0)
        for machine in paused:
            machine.resume()
        simulation.run_until(15.0)
        others = [f"10.0.0.{node + 1}" for node in (0, 2)] + [client_host(number) for number in range(0, CLIENTS, 2)]
        for host in others:
            simulation.network.cut("10.0.0.2", host)
        simulation.run_until(18.0)
        for host in others:
            simulation.network.heal("10.0.0.2", host)
        simulation.run_until(30.0)

    def finish(self) -> None:
        self.workload.stop()
        deadline_s = self.simulation.now_s + 30
        while not all(task.done() for task in self.tasks):
            assert self.simulation.now_s < deadline_s
            self.simulation.step()
        for task in self.tasks:
            task.result()
        inspector = self.simulation.boot(client_host(CLIENTS))
        self.simulation.run(inspector, self.workload.inspect())


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


@pytest.mark.thorough
def test_run_with_faults_is_linearizable_and_reaches_coverage() -> None:
    harness = WorkloadHarness(seed=2)
    harness.run_faults()
    before = harness.workload.completed()
    harness.simulation.run_until(harness.simulation.now_s + 25)  # a client may idle for longer than its session timeout
    assert all(now > then for now, then in zip(harness.workload.completed(), before, strict=True))
    harness.finish()
    assert harness.workload.findings() == []
    coverage = harness.workload.coverage()
    assert [key for key in EXPECTED_COVERAGE if not coverage[key]] == []
    result = check(harness.workload.operations(), KV)
    assert result.verdict is Verdict.VALID
    assert result.keys >= 10
    assert result.operations > 1_000


@pytest.mark.thorough
def test_clients_stop_at_max_operations_and_runs_are_deterministic() -> None:
    def run() -> tuple[str, list[int], list[str]]:
        harness = WorkloadHarness(seed=5, max_operations=30)
        harness.simulation.run_until(40.0)
        assert all(task.done() for task in harness.tasks)
        harness.finish()
        assert harness.workload.findings() == []
        calls = [repr(call) for call in harness.workload.history.calls]
        return harness.simulation.digest(), harness.workload.completed(), calls

    first = run()
    assert all(25 <= completed < 80 for completed in first[1])
    assert first == run()


@pytest.mark.thorough
def test_simulated_workload_reports_progress_traces_and_violations() -> None:
    simulation = Simulation(seed=3)
    simulation.trace = Trace()
    cluster = SimulatedCluster(simulation, ClusterSettings(3, create_service(SESSION_TIMEOUTS)))
    for node in cluster.initial_members:
        cluster.start(node)
    plan = Plan(seed=3, clients=4, operations_per_s=40.0, client_numbers=(0, 3))
    workload = SimulatedZooKeeperWorkload(simulation, cluster.client_addresses(), plan)
    workload.start()
    simulation.run_until(5.0)
    workload.require_progress()
    assert not workload.has_progressed()
    simulation.run_until(30.0)  # a client may idle for longer than its session timeout
    assert workload.has_progressed()
    assert sorted({session.client for session in workload.history.sessions}) == ["client-0", "client-3"]
    workload.stop()
    assert not workload.is_done()
    simulation.run_until(60.0)
    assert workload.is_done()
    assert workload.completed() > 100
    events = [(event.place, event.kind) for event in simulation.trace.events]
    returned = events.count(("client-0", "return"))
    assert 30 < returned == events.count(("client-0", "invoke"))
    assert list(workload.violations()) == []
    # A tampered read must fail both checks.
    read = next(call for call in workload.history.calls if call.synced and call.value and call.process)
    read.value = "never written"
    assert {violation.check for violation in workload.violations()} == {"reads", "linearizability"}
