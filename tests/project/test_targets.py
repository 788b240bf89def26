"""Tests the rules of the test targets, by running pytest on small test files."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.targets import summarize_skips

pytestmark = pytest.mark.integration

NEEDS_MISSING_PROGRAM = """
import pytest

@pytest.mark.needs("no-such-program")
def test_program(): ...
"""

SIGNALS_A_CHILD = """
import os, signal, subprocess

def test_signals():
    os.kill(os.getpid(), signal.SIGHUP)
    for name in ("INT", "HUP"):
        assert subprocess.run(["sh", "-c", f"kill -{name} $$"]).returncode < 0
"""

LEAVES_A_BUSY_CHILD = r"""
import subprocess, sys

def test_nothing(): ...

def test_child():
    global child
    program = "import sys, time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\nsys.stdin.read()"
    child = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    child.stdout.readline()
"""


def run_pytest(directory: Path, source: str, shell_command: str) -> str:
    """Run `source` as a test file, and return the output. `"$@"` in `shell_command` stands for pytest."""
    (directory / "test_sample.py").write_text(source)
    command = ["bash", "-c", shell_command, "bash", sys.executable, "-m", "pytest", "-p", "tests.support.targets"]
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True).stdout


def test_missing_program_skips_an_integration_test(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, NEEDS_MISSING_PROGRAM, '"$@" -m integration')
    assert "1 not installed: no-such-program" in output and "1 skipped" in output


def test_missing_program_is_a_failure_in_ci(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, NEEDS_MISSING_PROGRAM, 'QUORATE_REQUIRE_PROGRAMS=1 "$@"')
    assert "not installed: no-such-program" in output and "1 error" in output


def test_children_of_a_background_run_receive_signals(tmp_path: Path) -> None:
    assert "1 passed" in run_pytest(tmp_path, SIGNALS_A_CHILD, 'nohup "$@" & wait $!')


def test_skip_summary_is_short_and_counts_every_test() -> None:
    *lines, hint = summarize_skips(f"not installed: program {number % 20}\ndetails" for number in range(100))
    assert len(lines) <= 8 and "make peers" in hint
    assert sum(int(line.split()[0]) for line in lines) == 100


def test_time_limit_is_scaled(tmp_path: Path) -> None:
    source = "def test_limit(request): assert request.node.get_closest_marker('timeout').args == (750,)"
    assert "1 passed" in run_pytest(tmp_path, source, 'QUORATE_TEST_TIME_SCALE=2.5 "$@" -p timeout')


def test_recorded_cpu_time_includes_a_child_that_still_runs(tmp_path: Path) -> None:
    run_pytest(tmp_path, LEAVES_A_BUSY_CHILD, '"$@" -p tests.support.durations --durations-file=costs.tsv')
    _, (cpu_s, _, test), _ = (line.split("\t") for line in (tmp_path / "costs.tsv").read_text().splitlines())
    assert test == "test_sample.py::test_child" and float(cpu_s) >= 0.2
