"""Tests that the package metadata claims only the platforms that the CI workflow tests."""

from __future__ import annotations

import tomllib

import pytest
import yaml

from tests.support.paths import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
JOBS = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]


def classifiers(prefix: str) -> list[str]:
    return [each.rpartition(" :: ")[2] for each in PROJECT["classifiers"] if each.startswith(prefix)]


@pytest.mark.parametrize("job", ["test", "wheels"])
def test_workflow_covers_every_claimed_python_version(job: str) -> None:
    versions = JOBS[job]["strategy"]["matrix"]["python"]
    assert classifiers("Programming Language :: Python :: 3.") == versions
    assert PROJECT["requires-python"] == f">={versions[0]}"


def test_only_linux_is_claimed_and_tested() -> None:
    assert classifiers("Operating System") == ["Linux"]
    assert all(job["runs-on"].startswith("ubuntu") for job in JOBS.values())
