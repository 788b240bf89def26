"""Tests that a node serves a write and a watch with older versions of its dependencies.

`make integration` tests the oldest versions that `pyproject.toml` allows. `make soak` adds other major versions of
protobuf.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.installation import smoke_check
from tests.support.paths import ROOT
from tests.support.programs import report_missing

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
OLDEST_DEPENDENCIES = [re.sub(r">=([\d.]+).*", r"==\1", requirement) for requirement in PROJECT["dependencies"]]


def run_smoke_check_with(packages: list[str], target_dir: Path) -> None:
    """Run the smoke check in the current environment, with `packages` taking precedence over the installed versions."""
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--only-binary", ":all:", "--target"]
    install_result = subprocess.run([*install, target_dir, *packages], capture_output=True, text=True)
    if "from versions: none" in install_result.stderr:
        report_missing("older dependencies, which pip could not fetch")
    assert install_result.returncode == 0, install_result.stderr
    environment = {**os.environ, "PYTHONPATH": str(target_dir)}
    check_result = subprocess.run(
        [sys.executable, smoke_check.__file__], capture_output=True, text=True, env=environment
    )
    assert check_result.returncode == 0, check_result.stderr


@pytest.mark.processes
@pytest.mark.integration
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="the oldest versions have no wheels for newer Pythons")
def test_smoke_check_passes_with_oldest_allowed_dependencies(tmp_path: Path) -> None:
    run_smoke_check_with(OLDEST_DEPENDENCIES, tmp_path)


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.parametrize("version", ["4.25.9", "5.29.6"])
def test_smoke_check_passes_with_protobuf_version(version: str, tmp_path: Path) -> None:
    run_smoke_check_with([f"protobuf=={version}"], tmp_path)
