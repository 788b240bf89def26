"""Tests the releases workload. The mutants in `tests.mutation.service_mutants.releases` test its checks."""

from __future__ import annotations

import sys

import pytest
from click.testing import CliRunner

from quorate.cli.lab.simulate import simulate
from quorate.node.membership.reconciler import MembershipReconciler
from quorate.services.membership.commands import AnyCommand
from quorate.simulation.runner.run import run
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.workloads.releases.deployments import DEPLOYMENT_COVERAGE, Deployments, Steps
from quorate.simulation.workloads.releases.shop import CLOSED


@pytest.mark.integration
def test_every_kind_of_deployment_keeps_its_guarantees() -> None:
    result = run(Plan(seed=1, service="releases", clients=3, operations_per_s=15, duration_s=48.0))
    assert result.violation is None
    assert not [name for name in (*DEPLOYMENT_COVERAGE, "resets refused") if not result.coverage[name]]


@pytest.mark.integration
def test_operator_confirms_access_only_after_a_slow_removal(monkeypatch: pytest.MonkeyPatch) -> None:
    submit = MembershipReconciler._submit

    def try_closed_canary(deployments: Deployments) -> Steps:
        def delay_removal(reconciler: MembershipReconciler, command: AnyCommand, now_ms: int) -> None:
            if not reconciler._store.leaving or deployments._world.simulation.now_s > 12:
                submit(reconciler, command, now_ms)

        monkeypatch.setattr(MembershipReconciler, "_submit", delay_removal)
        yield from deployments._deploy_everywhere()
        yield from deployments._try_canary(CLOSED)

    monkeypatch.setattr(Deployments, "_run_procedures", try_closed_canary)
    monkeypatch.setattr(Deployments, "_choose_node", lambda self, new_probability: self._world.start_spare())
    result = run(Plan(seed=1, service="releases", clients=3, operations_per_s=15, duration_s=14.0))
    assert result.violation is None
    assert result.coverage["canaries removed"] == result.coverage["looser rules confirmed"] == 1


def test_missing_pydantic_is_a_usage_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydantic", None)
    result = CliRunner().invoke(simulate, ["--service", "releases"])
    assert result.exit_code == 2
    assert "quorate-cluster[pydantic]" in result.output
