"""Tests that the ZooKeeper workload reaches its intended coverage on a simulated cluster without violations."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest

from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import KV
from quorate.checking.zookeeper.operations import to_kv_operations
from quorate.consensus.api.replica import NodeId
from quorate.services.api import Service
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, client_host
from quorate.simulation.harness.workload import Scenario, Workload
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.tracing.trace import Trace
from quorate.simulation.workloads.registry import SERVICES
from quorate.simulation.workloads.zookeeper.observed_store import make_observed_zookeeper
from quorate.simulation.workloads.zookeeper.workload import ZooKeeperClients

CLIENTS = 10
EXPECTED_COVERAGE = (
    "get",
    "exists",
    "children",
    "set",
    "create",
    "delete",
    "multi",
    "sync",
    "close",
    "unknown outcomes",
    "sessions opened",
    "sessions closed",
    "sessions abandoned",
    "sessions expired",
    "sessions moved",
    "sessions acknowledged",
    "watches fired",
    "locks acquired",
    "fenced uses accepted",
    "fenced uses rejected",
    "ephemerals deleted with their session",
)


class WorkloadHarness:
    """Three nodes and the clients of a plan, with a fixed fault schedule."""

    def __init__(self, plan: Plan, trace: Trace | None = None) -> None:
        self.simulation = Simulation(seed=plan.seed)
        self.simulation.trace = trace
        checker = StateHashChecker(self.simulation.stop)

        def create_services(node: NodeId) -> list[Service]:
            return [make_observed_zookeeper(checker, node)]

        self.cluster = SimulatedCluster(
            self.simulation, ClusterSettings(3, create_services(0)), services=create_services
        )
        for node in self.cluster.initial_members:
            self.cluster.start(node)
        service = replace(SERVICES["zookeeper"], create_scenario=self._create_scenario)
        self.workload = Workload(self.simulation, self.cluster.client_addresses(), plan, service, checker)
        self.workload.start()

    def _create_scenario(self, workload: Workload) -> Scenario:
        clients = ZooKeeperClients(workload)
        self.history = clients.recorder.history
        return clients.scenario()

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
        deadline_s = self.simulation.now_s + 60
        while not self.workload.is_done():
            assert self.simulation.now_s < deadline_s
            self.simulation.step()


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


@pytest.mark.integration
def test_run_with_faults_is_linearizable_and_reaches_coverage() -> None:
    harness = WorkloadHarness(Plan(seed=2, clients=CLIENTS))
    harness.run_faults()
    harness.workload.require_progress()
    harness.simulation.run_until(harness.simulation.now_s + 25)  # a client may idle for longer than its session timeout
    assert harness.workload.has_progressed()
    harness.finish()
    assert list(harness.workload.violations()) == []
    coverage = harness.workload.coverage
    assert [key for key in EXPECTED_COVERAGE if not coverage[key]] == []
    result = check(to_kv_operations(harness.history), KV)
    assert result.verdict is Verdict.VALID
    assert result.keys >= 10
    assert result.operations > 1_000


@pytest.mark.integration
def test_clients_stop_at_max_operations_and_runs_are_deterministic() -> None:
    def run() -> tuple[str, int, list[str]]:
        harness = WorkloadHarness(Plan(seed=5, clients=CLIENTS, max_operations=30))
        harness.simulation.run_until(40.0)
        harness.finish()
        assert list(harness.workload.violations()) == []
        calls = [repr(call) for call in harness.history.calls]
        return harness.simulation.digest(), harness.workload.completed(), calls

    first = run()
    assert 25 * CLIENTS <= first[1] < 80 * CLIENTS
    assert first == run()


@pytest.mark.integration
def test_simulated_workload_reports_progress_traces_and_violations() -> None:
    trace = Trace()
    harness = WorkloadHarness(Plan(seed=3, clients=4, operations_per_s=40.0, client_numbers=(0, 3)), trace)
    simulation, workload = harness.simulation, harness.workload
    simulation.run_until(5.0)
    workload.require_progress()
    assert not workload.has_progressed()
    simulation.run_until(30.0)  # a client may idle for longer than its session timeout
    assert workload.has_progressed()
    assert sorted({session.client for session in harness.history.sessions}) == ["client-0", "client-3"]
    workload.stop()
    assert not workload.is_done()
    simulation.run_until(60.0)
    assert workload.is_done()
    assert workload.completed() > 100
    events = [(event.place, event.kind) for event in trace.events]
    returned = events.count(("client-0", "return"))
    assert 30 < returned == events.count(("client-0", "invoke"))
    assert list(workload.violations()) == []
    # A tampered read must fail both checks.
    read = next(call for call in harness.history.calls if call.synced and call.value and call.process)
    read.value = "never written"
    assert {violation.check for violation in workload.violations()} == {"reads", "linearizability"}
