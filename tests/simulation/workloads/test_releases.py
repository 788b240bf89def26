"""Tests the releases workload. The mutants in `tests.mutation.service_mutants.releases` test its checks."""

from __future__ import annotations

import sys

import pytest
from click.testing import CliRunner

from quorate.cli.lab.simulate import simulate
from quorate.lab.simulation.runner.run import run
from quorate.lab.simulation.runtime.plan import Plan
from quorate.lab.simulation.workloads.releases.deployments import DEPLOYMENT_COVERAGE


@pytest.mark.integration
def test_every_kind_of_deployment_keeps_its_guarantees() -> None:
    result = run(Plan(seed=1, service="releases", clients=3, operations_per_s=15, duration_s=38.0))
    assert result.violation is None
    assert not [name for name in DEPLOYMENT_COVERAGE if not result.coverage[name]]


def test_missing_pydantic_is_a_usage_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydantic", None)
    result = CliRunner().invoke(simulate, ["--service", "releases"])
    assert result.exit_code == 2
    assert "quorate-cluster[pydantic]" in result.output
