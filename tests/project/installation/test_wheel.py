"""Tests that a wheel contains everything that a node needs, including compiled modules if built as in `make dist`."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from quorate.common.compilation.finder import BUILD_DIR, BuildState, build_state
from quorate.lab.reading import COURSE_FILES
from tests.support.installation import smoke_check
from tests.support.paths import ROOT
from tests.support.programs import report_missing

BUILD_STATE_SCRIPT = """
from quorate.common.compilation.finder import use_compiled
print(use_compiled().name)
import quorate.node.replication.driver
print(quorate.node.replication.driver.__file__)
"""
LESSON_SCRIPT = """
from quorate.lab.reading import read_page
assert read_page("/docs/zh/concepts/raft.md").status == read_page("/src/quorate/crdt/replica.py").status == 200
"""


@pytest.mark.integration
@pytest.mark.processes
def test_node_runs_from_a_wheel(tmp_path: Path) -> None:
    compiled = build_state() is BuildState.CURRENT
    environment = {**os.environ, "QUORATE_COMPILED_MODULES": str(BUILD_DIR) if compiled else ""}
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    build = [*pip, "wheel", "--no-deps", "--wheel-dir", str(tmp_path), str(ROOT)]
    build_result = subprocess.run(build, capture_output=True, text=True, env=environment)
    if "from versions: none" in build_result.stderr:
        report_missing("hatchling, which pip could not fetch")
    assert build_result.returncode == 0, build_result.stderr
    (wheel,) = tmp_path.glob("quorate_cluster-*.whl")
    assert wheel.name.endswith("-py3-none-any.whl") is not compiled
    assert "quorate/py.typed" in zipfile.ZipFile(wheel).namelist()

    install_dir = tmp_path / "installed"
    subprocess.run(
        [*pip, "install", "--quiet", "--no-deps", "--no-compile", "--target", install_dir, wheel], check=True
    )
    environment["PYTHONPATH"] = str(install_dir)
    output = subprocess.check_output(
        [sys.executable, "-c", BUILD_STATE_SCRIPT], env=environment, text=True, cwd=tmp_path
    )
    state_name, file = output.split()
    assert state_name == (BuildState.CURRENT if compiled else BuildState.MISSING).name
    assert Path(file).is_relative_to(install_dir)
    for file_pattern in COURSE_FILES:
        assert any((install_dir / "quorate/lab/docs").glob(file_pattern)), file_pattern
    subprocess.run([sys.executable, "-c", LESSON_SCRIPT], check=True, env=environment, cwd=tmp_path)
    check_result = subprocess.run(
        [sys.executable, smoke_check.__file__], capture_output=True, text=True, env=environment
    )
    assert check_result.returncode == 0, check_result.stderr
