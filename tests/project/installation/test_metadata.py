"""Tests that the package metadata claims only the platforms that the CI workflow tests, and the lock file."""

from __future__ import annotations

import tomllib

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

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


def test_lock_file_pins_an_allowed_version_of_every_dependency() -> None:
    lines = (ROOT / "requirements-dev.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]  # This rejects options such as an index.
    assert all(pin.url is None and str(pin.specifier).startswith("==") for pin in pins)
    for group in (PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()):
        for wanted in (Requirement(text) for text in group if not text.startswith(PROJECT["name"])):
            versions = [
                each.version for pin in pins if pin.name == canonicalize_name(wanted.name) for each in pin.specifier
            ]
            assert versions and all(version in wanted.specifier for version in versions), f"{wanted}: run `make lock`"
