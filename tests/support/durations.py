"""A pytest plugin that records the duration and the CPU time of every test, with `--durations-file FILE`.

The CPU time includes the test's fixtures and child processes. Outside Linux, a process counts only once it has exited.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--durations-file", type=Path, help="write the duration and CPU time of every test to this file")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("durations_file"):
        config.pluginmanager.register(DurationRecorder(path))


class DurationRecorder:
    """Measures tests in the process that runs them, and writes the table in the main process."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._durations_s: defaultdict[str, float] = defaultdict(float)
        self._cpu_times_s: dict[str, float] = {}
        self._used_cpu_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._used_cpu_s = used_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            previous_s, self._used_cpu_s = self._used_cpu_s, used_cpu_s()
            # The total falls if a process is orphaned. xdist sends all attributes of a report to the main process.
            vars(report)["cpu_s"] = max(self._used_cpu_s - previous_s, 0.0)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._durations_s[report.nodeid] += report.duration
        self._cpu_times_s[report.nodeid] = getattr(report, "cpu_s", 0.0)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        if hasattr(config, "workerinput"):
            return
        costs = sorted(self._cpu_times_s.items(), key=lambda cost: -cost[1])
        rows = [f"{cpu_s:.3f}\t{self._durations_s[test]:.3f}\t{test}\n" for test, cpu_s in costs]
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text("".join(["cpu_s\tduration_s\ttest\n", *rows]), encoding="utf-8")
        terminalreporter.line(f"The tests used {sum(self._cpu_times_s.values()):.0f} s of CPU time: see {self._path}")


def used_cpu_s() -> float:
    """Return the CPU time of this process and all of its descendants so far."""
    times = os.times()
    running_s = _descendant_ticks(os.getpid()) / os.sysconf("SC_CLK_TCK")
    return time.process_time() + times.children_user + times.children_system + running_s


def _descendant_ticks(pid: int) -> int:
    """Return the clock ticks of the running descendants and of the children that those have reaped. See proc(5)."""
    ticks = 0
    with contextlib.suppress(OSError):  # The process has exited, or there is no /proc.
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            fields = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15])) + _descendant_ticks(int(child))
    return ticks
