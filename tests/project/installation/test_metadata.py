"""Tests that the package metadata claims only the platforms that the CI workflow tests, and the lock file."""

from __future__ import annotations

import tomllib

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT

SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = SETTINGS["project"]
JOBS = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]
INTEL_MAC = {"sys_platform": "darwin", "platform_machine": "x86_64"}
"""The only platform that has its own versions of some dependencies."""


def classifiers(prefix: str) -> list[str]:
    return [each.rpartition(" :: ")[2] for each in PROJECT["classifiers"] if each.startswith(prefix)]


@pytest.mark.parametrize("job", ["test", "wheels"])
def test_workflow_covers_every_claimed_python_version(job: str) -> None:
    versions = JOBS[job]["strategy"]["matrix"]["python"]
    assert classifiers("Programming Language :: Python :: 3.") == versions
    assert PROJECT["requires-python"] == f">={versions[0]}"


def test_release_compiles_for_every_claimed_python_version() -> None:
    minors = ",".join(each.removeprefix("3.") for each in classifiers("Programming Language :: Python :: 3."))
    assert SETTINGS["tool"]["cibuildwheel"]["build"].startswith(f"cp3{{{minors}}}-")


def test_workflow_covers_every_claimed_operating_system() -> None:
    assert classifiers("Operating System") == ["MacOS", "Linux"]
    assert {job["runs-on"].partition("-")[0] for job in JOBS.values()} == {"macos", "ubuntu"}


def test_lock_file_pins_an_allowed_version_of_every_dependency() -> None:
    lines = (ROOT / "requirements-dev.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]  # This rejects options such as an index.
    assert all(pin.url is None and str(pin.specifier).startswith("==") for pin in pins)
    for group in (PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()):
        for wanted in (Requirement(text) for text in group if not text.startswith(PROJECT["name"])):
            matching = [pin for pin in pins if pin.name == canonicalize_name(wanted.name)]
            if wanted.marker is not None and wanted.marker.evaluate(INTEL_MAC):
                matching = [pin for pin in matching if pin.marker is None or pin.marker.evaluate(INTEL_MAC)]
            versions = [each.version for pin in matching for each in pin.specifier]
            assert versions and all(version in wanted.specifier for version in versions), f"{wanted}: run `make lock`"
