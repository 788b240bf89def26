"""Tests that the etcd workload reaches its intended coverage on a simulated cluster without violations."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import msgspec
import pytest

from quorate.checking.etcd.operations import to_kv_operations
from quorate.checking.etcd.records import Call
from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import KV
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.simulation.faults import FAULTS
from quorate.simulation.harness.workload import Scenario, Workload
from quorate.simulation.runner.run import run
from quorate.simulation.runtime.plan import Injection, Plan, RunResult
from quorate.simulation.workloads.etcd.workload import EtcdClients
from quorate.simulation.workloads.registry import SERVICES

pytestmark = pytest.mark.integration


EXPECTED_COVERAGE = (
    "Range",
    "Put",
    "DeleteRange",
    "Txn",
    "Compaction",
    "txns succeeded",
    "txns failed",
    "historical reads",
    "watches created",
    "watches resumed",
    "watches cancelled",
    "watch events",
    "progress notifications",
    "LeaseGrant",
    "LeaseRevoke",
    "leases kept alive",
    "leased keys deleted",
    "locks acquired",
    "unknown outcomes",
    "fenced writes accepted",
    "fenced uses accepted",
    "client switched member",
    "RangeStream",
)
INJECTIONS = (
    Injection("crash", 4.0, 2.0, "leader"),
    Injection("partition-isolation", 8.0, 3.0, "leader"),
    Injection("power-loss", 12.0, 2.0, "0"),
    Injection("pause", 13.0, 3.0, "client-2"),
)
PLAN = Plan(seed=3, service="etcd", duration_s=16.0, faults=tuple(FAULTS), injections=INJECTIONS)


def run_and_keep_clients(plan: Plan) -> tuple[RunResult, EtcdClients]:
    created: list[EtcdClients] = []

    def create_scenario(workload: Workload) -> Scenario:
        created.append(EtcdClients(workload))
        return created[0].scenario()

    return run(plan, service=replace(SERVICES["etcd"], create_scenario=create_scenario)), created[0]


@pytest.fixture(scope="module")
def faulty_run() -> tuple[EtcdClients, Counter[str], str]:
    """Return the workload, coverage and digest of a run in which leaders crash and are partitioned."""
    result, workload = run_and_keep_clients(PLAN)
    assert result.violation is None, result.violation
    return workload, result.coverage, result.digest


def test_run_with_faults_is_linearizable_and_reaches_coverage(
    faulty_run: tuple[EtcdClients, Counter[str], str],
) -> None:
    workload, coverage, _ = faulty_run
    assert [key for key in EXPECTED_COVERAGE if not coverage[key]] == []
    result = check(to_kv_operations(workload.recorder.history), KV)
    assert (result.verdict, result.keys) == (Verdict.VALID, 5)
    assert result.operations > 300


def test_tampered_history_is_detected(faulty_run: tuple[EtcdClients, Counter[str], str]) -> None:
    workload, _, _ = faulty_run

    def is_read(call: Call) -> bool:
        response = call.response
        return bool(call.process) and isinstance(response, pb.RangeResponse) and len(response.kvs) == 1

    read = next(call for call in workload.recorder.history.calls if is_read(call))
    assert isinstance(read.response, pb.RangeResponse)
    value, read.response.kvs[0].value = read.response.kvs[0].value, b"what nobody wrote"
    try:
        assert {violation.check for violation in workload.violations()} == {"reads", "linearizability"}
    finally:
        read.response.kvs[0].value = value


def test_recording_does_not_change_the_run(
    faulty_run: tuple[EtcdClients, Counter[str], str],
) -> None:
    result = run(PLAN, record=True)
    assert (result.violation, result.digest) == (None, faulty_run[2])
    assert result.trace is not None
    texts = [event.text for event in result.trace.events]
    assert any("HEADERS" in text for text in texts)
    assert any(text.startswith("put 'registers/") for text in texts)


def test_run_works_with_few_clients_and_operations() -> None:
    """As in a shrunk plan, one of the remaining clients must act as the history watcher."""
    plan = msgspec.structs.replace(PLAN, duration_s=10.0, injections=(), client_numbers=(4, 7), max_operations=40)
    result, workload = run_and_keep_clients(plan)
    assert result.violation is None, result.violation
    clients = {call.client for call in workload.recorder.history.calls}
    assert clients == {"client-4", "client-7", "client-10"}
    assert 60 < result.coverage["operations"] < 200


def test_auth_is_enabled_while_clients_run() -> None:
    result = run(Plan(seed=1, service="etcd", duration_s=8.5, clients=5))
    assert result.violation is None, result.violation
    assert result.coverage["auth enabled"] == 1
    assert result.coverage["permissions revoked"] >= 3
