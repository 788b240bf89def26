"""A wheel brings all that a node needs, compiled modules too where it was given them, as `make dist` does."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from quorate.compilation.finder import BUILD_DIR, BuildState, build_state
from tests.support.installation import smoke_check
from tests.support.paths import ROOT

WHAT_RUNS = """
from quorate.compilation.finder import use_compiled
print(use_compiled().name)
import quorate.node.replication.driver
print(quorate.node.replication.driver.__file__)
"""


@pytest.mark.thorough
@pytest.mark.processes
def test_a_node_runs_from_a_wheel(tmp_path: Path) -> None:
    compiled = build_state() is BuildState.CURRENT
    environment = {**os.environ, "QUORATE_COMPILED_MODULES": str(BUILD_DIR) if compiled else ""}
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    build = [*pip, "wheel", "--no-deps", "--wheel-dir", str(tmp_path), str(ROOT)]
    built = subprocess.run(build, capture_output=True, text=True, env=environment)
    if "from versions: none" in built.stderr:
        pytest.skip(f"packages cannot be fetched: {built.stderr[-500:]}")
    assert built.returncode == 0, built.stderr
    (wheel,) = tmp_path.glob("quorate_cluster-*.whl")
    assert wheel.name.endswith("-py3-none-any.whl") is not compiled
    assert "quorate/py.typed" in zipfile.ZipFile(wheel).namelist()

    installed = tmp_path / "installed"
    subprocess.run([*pip, "install", "--quiet", "--no-deps", "--no-compile", "--target", installed, wheel], check=True)
    environment["PYTHONPATH"] = str(installed)
    told = subprocess.check_output([sys.executable, "-c", WHAT_RUNS], env=environment, text=True, cwd=tmp_path)
    what, file = told.split()
    assert what == (BuildState.CURRENT if compiled else BuildState.MISSING).name
    assert Path(file).is_relative_to(installed)
    done = subprocess.run([sys.executable, smoke_check.__file__], capture_output=True, text=True, env=environment)
    assert done.returncode == 0, done.stderr
