"""Tests for complete simulation runs: a small campaign, and determinism.

`make soak` runs the long campaigns, and `make mutants` verifies that the checks can fail.
"""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from quorate.node.replication.group import ReplicatedGroup
from quorate.simulation.faults import FAULTS
from quorate.simulation.runner.campaign import run_and_summarize
from quorate.simulation.runner.report import render_violation
from quorate.simulation.runner.run import PlanOptions, generate_plan, required_coverage, run
from quorate.simulation.runtime.gc_control import isolated_run
from quorate.simulation.runtime.plan import Injection, Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.registry import SERVICES
from tests.support.deadlines import scaled
from tests.support.simulation.seeds import run_seed

SHORT = PlanOptions(duration_s=10.0)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("service", "seeds", "required", "max_missing"),
    [
        ("zookeeper", 6, required_coverage(Plan(seed=0), 6), 3),
        ("etcd", 1, SERVICES["etcd"].required_coverage, 1),  # a single run need not cover all node behavior
    ],
)
def test_campaign_passes_and_reaches_required_coverage(
    service: str, seeds: int, required: tuple[str, ...], max_missing: int
) -> None:
    """Run more seeds if the first ones cover too little, because any code change alters what a seed covers."""
    missing = set(required)
    for first in range(0, 3 * seeds, seeds):
        report = run_cli_campaign("--service", service, "--seed", str(first), "--seeds", str(seeds))
        missing -= {name for name, count in report["coverage"].items() if count}
        if len(missing) <= max_missing:
            return
    raise AssertionError(f"no run covered {sorted(missing)}")


@pytest.mark.integration
@pytest.mark.parametrize("service", ["zookeeper", "etcd"])
def test_runs_are_deterministic(service: str) -> None:
    liveness = "--liveness" if service == "zookeeper" else "--no-liveness"
    report = run_cli_campaign("--service", service, "--duration", "4", liveness, "--check-determinism")
    assert report["coverage"]["operations"] > 200


def run_cli_campaign(*options: str) -> Any:
    """Run a campaign that must pass, and return its JSON report."""
    command = [sys.executable, "-m", "quorate", "simulate", *options, "--json"]
    process = subprocess.run(command, capture_output=True, text=True, check=False, timeout=scaled(280))
    assert process.returncode == 0, process.stdout + process.stderr
    return json.loads(process.stdout)


@pytest.mark.integration
def test_five_node_run_passes() -> None:
    result = run_seed(1, replace(SHORT, nodes=5))
    assert result.violation is None
    assert result.coverage["operations"] > 500


@pytest.mark.integration
@pytest.mark.parametrize(
    "protocol",
    ["zab", "paxos", "cluster=raft,zookeeper=paxos"],
)
def test_run_passes_with_every_protocol(protocol: str) -> None:
    result = run_seed(2, replace(SHORT, protocol=protocol))
    assert result.violation is None
    assert result.coverage["elections"] > 1


@pytest.mark.integration
def test_flexible_quorums_run_without_membership_changes() -> None:
    result = run_seed(4, replace(SHORT, protocol="paxos:3+1"))
    assert result.violation is None
    assert result.coverage["elections"] > 1
    assert result.coverage["configuration changes"] == 0
    assert not any(FAULTS[name].changes_membership for name in result.plan.faults)


@pytest.mark.integration
@pytest.mark.parametrize("nodes", [1, 2])
def test_small_cluster_passes_without_faults(nodes: int) -> None:
    assert run_seed(1, replace(SHORT, nodes=nodes, duration_s=5.0, faults=())).violation is None


@pytest.mark.integration
def test_recording_does_not_change_the_run() -> None:
    plan = generate_plan(3, replace(SHORT, operations_per_s=50))
    recorded, plain = run(plan, record=True), run(plan)
    assert recorded.digest == plain.digest
    assert recorded.coverage == plain.coverage
    assert recorded.trace is not None and len(recorded.trace.events) > 1000
    assert plain.trace is None


@pytest.mark.integration
def test_different_seeds_give_different_runs() -> None:
    short = replace(SHORT, duration_s=2.0, faults=())
    assert run_seed(1, short).digest != run_seed(2, short).digest


@pytest.mark.integration
def test_run_is_independent_of_earlier_runs_in_process() -> None:
    options = replace(SHORT, duration_s=6.0)
    first = run_seed(7, options).digest
    run_seed(8, options)
    gc.collect()
    assert run_seed(7, options).digest == first


@pytest.mark.integration
def test_run_is_independent_of_hash_seed() -> None:
    script = (
        "from quorate.simulation.runner.run import PlanOptions, generate_plan, run; "
        "print(run(generate_plan(5, PlanOptions(duration_s=8.0, operations_per_s=50))).digest)"
    )
    digests = {
        subprocess.run(
            [sys.executable, "-c", script],
            capture_output=True,
            text=True,
            check=True,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(digests) == 1


@pytest.mark.integration
def test_run_restores_global_state_and_prints_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    was_enabled, hook = gc.isenabled(), sys.unraisablehook
    run_seed(3, replace(SHORT, duration_s=6.0))
    gc.collect()
    assert (gc.isenabled(), sys.unraisablehook) == (was_enabled, hook)
    assert capfd.readouterr() == ("", "")


@pytest.mark.integration
def test_run_is_freed_even_if_a_finalizer_refers_to_it_again(monkeypatch: pytest.MonkeyPatch) -> None:
    class Payload:
        owner: object = None

    def abandoned_coroutine(payload: Payload) -> Iterator[None]:
        try:
            yield
        finally:
            payload.owner = [payload]  # Like a callback that a `finally` block schedules on a dead machine's loop.

    def digest(self: Simulation) -> str:
        payload = Payload()
        payload.owner = coroutine = abandoned_coroutine(payload)
        next(coroutine)
        return ""

    monkeypatch.setattr(Simulation, "digest", digest)
    with isolated_run():  # Keep automatic collections from hiding the leak.
        run_seed(3, replace(SHORT, duration_s=2.0, faults=()))
        assert not any(type(each) is Payload for each in gc.get_objects())


def test_violation_caused_by_an_exception_shows_the_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    def failing_tick(self: ReplicatedGroup, now_ms: int) -> None:
        assert not self.opened.is_set()

    monkeypatch.setattr(ReplicatedGroup, "tick", failing_tick)
    summary = run_and_summarize(run, Plan(seed=0, duration_s=2.0))
    assert summary.check == "node failed"
    rendered = render_violation(summary, "quorate simulate")
    assert "Traceback" in rendered and "in failing_tick" in rendered


def test_unknown_fault_is_rejected() -> None:
    with pytest.raises(KeyError, match="earthquake"):
        generate_plan(1, replace(SHORT, faults=("earthquake",)))


def test_injections_lie_within_the_safety_phase() -> None:
    for seed in range(30):
        plan = generate_plan(seed, PlanOptions())
        assert all(
            injection.at_s > 0 and injection.at_s + injection.for_s <= plan.duration_s for injection in plan.injections
        )


@pytest.mark.integration
def test_all_services_run_together_with_their_own_groups_clients_and_protocols() -> None:
    injections = (Injection("power-loss", 1.5, 0.5, "leader"),)
    result = run(Plan(seed=1, service="all", clients=6, duration_s=3.0, injections=injections), record=True)
    assert result.violation is None, result.violation
    assert all(result.coverage[name] for name in ("sessions opened", "Put", "calls completed", "power losses"))
    assert result.trace is not None
    roles = [event.text for event in result.trace.events if event.kind == "role"]
    assert {text.partition(":")[0] for text in roles} == {f"group {group_id}" for group_id in range(5)}
    assert {text.partition(":")[0] for text in roles if "epoch" in text} == {"group 1"}  # ZooKeeper runs on ZAB.
