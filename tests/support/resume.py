"""A pytest plugin that journals each result with `--resume FILE`, and skips the files that an earlier run finished.

An unfinished file starts again, because its tests may build on each other. `make soak` gives each commit its own
journal, and reads the results from there. They include the counts that a test passes to `record_property`, and the
text of each failure, which pytest itself prints only at the end of a run.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--resume", type=Path, help="record results in this journal, and skip the files that it holds")


def pytest_configure(config: pytest.Config) -> None:
    if (path := config.getoption("resume")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Journal(path.absolute()), "resume-journal")


@pytest.hookimpl(trylast=True)  # after `-m` has deselected tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    journal: Any = config.pluginmanager.get_plugin("resume-journal")
    if earlier := journal.earlier if journal else getattr(config, "workerinput", {}).get("earlier_outcomes"):
        outcomes = [(item.path, earlier.get(without_group(item.nodeid))) for item in items]
        finished = {path for path, outcome in outcomes if outcome != "skipped"}
        finished -= {path for path, outcome in outcomes if outcome is None}
        config.hook.pytest_deselected(items=[item for item in items if item.path in finished])
        items[:] = [item for item in items if item.path not in finished]


def without_group(node_id: str) -> str:
    """Remove the suffix that xdist adds to a test's id."""
    return re.sub(r"@[^\]]*$", "", node_id)


class Journal:
    """Appends the results to a JSON Lines file, in pytest's main process."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._running: dict[str, str] = {}
        with path.open("a+b") as file:
            file.seek(0)
            *lines, torn_line = file.read().split(b"\n")
            file.truncate(file.tell() - len(torn_line))
        results = [(entry["test"], entry["outcome"]) for entry in map(json.loads, lines) if "test" in entry]
        self.earlier = dict(results) | {test: outcome for test, outcome in results if outcome == "failed"}

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """Give all xdist workers the same selection, including one that replaces a crashed worker."""
        node.workerinput["earlier_outcomes"] = self.earlier

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._append(test=report.nodeid, outcome=report.outcome, figures={})

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = without_group(report.nodeid)
        if report.when == "call" or not report.passed:
            self._running[test] = report.outcome
        if (report.failed or report.when == "teardown") and test in self._running:
            outcome, figures = self._running.pop(test), dict(report.user_properties)
            self._append(test=test, outcome=outcome, figures=figures, text=report.longreprtext)

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        is_nothing_left = self.earlier and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
        if is_nothing_left or exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
            session.exitstatus = int(exitstatus == pytest.ExitCode.TESTS_FAILED or "failed" in self.earlier.values())
            self._append(end=True)

    def _append(self, **entry: object) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(entry) + "\n")
