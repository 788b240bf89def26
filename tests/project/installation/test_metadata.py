"""Tests that the package metadata claims only the platforms that the CI workflow tests, and the lock file."""

from __future__ import annotations

import json
import re
import tomllib

import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT

SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = SETTINGS["project"]
JOBS = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]
INTEL_MAC = {"sys_platform": "darwin", "platform_machine": "x86_64"}
"""The only platform that has its own versions of some dependencies."""
LINUX = {"sys_platform": "linux", "platform_machine": "x86_64"}


def classifiers(prefix: str) -> list[str]:
    return [each.rpartition(" :: ")[2] for each in PROJECT["classifiers"] if each.startswith(prefix)]


def action_inputs(name: str) -> set[str]:
    """Return every value that a step of a workflow passes as the input `name`."""
    workflows = [yaml.safe_load(file.read_text()) for file in ROOT.glob(".github/workflows/*.yml")]
    steps = [step for workflow in workflows for job in workflow["jobs"].values() for step in job.get("steps", ())]
    return {step["with"][name] for step in steps if name in step.get("with", ())}


def test_everything_is_built_and_tested_with_the_claimed_python_version() -> None:
    [version] = classifiers("Programming Language :: Python :: 3.")
    assert action_inputs("python-version") == {version}
    assert PROJECT["requires-python"] == f">={version}"
    assert SETTINGS["tool"]["cibuildwheel"]["build"].startswith(f"cp{version.replace('.', '')}-")
    assert set(re.findall(r"FROM python:([\d.]+)", (ROOT / "deploy/Containerfile").read_text())) == {version}


def test_workflows_use_the_required_version_of_node_js() -> None:
    [version] = action_inputs("node-version")
    assert json.loads((ROOT / "package.json").read_text())["engines"]["node"] == f">={version}"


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
            if wanted.marker is not None:
                platforms = [each for each in (INTEL_MAC, LINUX) if wanted.marker.evaluate(each)]
                matching = [pin for pin in matching if pin.marker is None or any(map(pin.marker.evaluate, platforms))]
            versions = [each.version for pin in matching for each in pin.specifier]
            assert versions and all(version in wanted.specifier for version in versions), f"{wanted}: run `make lock`"
