"""Tests that every row of the survey runs, how rows are marked, and that the page shows the recorded run."""

from __future__ import annotations

import importlib
import subprocess
import sys

import pytest

from tests.support.deadlines import scaled
from tests.support.paths import ROOT
from tests.support.programs import require_modules
from tests.support.zookeeper.reference_server import JAR

report = importlib.import_module("bench.survey_suite.report")  # mypy knows this file as survey_suite.report.


@pytest.mark.processes
@pytest.mark.needs("etcd", "etcdctl", "consul", "java", JAR, "pg_ctlcluster")
@pytest.mark.timeout(scaled(300))
def test_trial_gets_the_right_result_in_every_recorded_row() -> None:
    require_modules("psycopg")
    command = [sys.executable, str(ROOT / "bench" / "survey.py"), "--trial"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-4000:]
    names = {line.partition("  ")[0] for line in result.stdout.splitlines()[1:]}
    assert names >= {row.name for row in report.Record.load().results}


def test_page_shows_the_recorded_run() -> None:
    page = report.updated_page(report.Record.load())
    assert report.PAGE.read_text(encoding="utf-8") == page, "run: python bench/survey.py --render"


def test_page_shows_the_worst_variant_of_each_marked_operation() -> None:
    costs_us = {
        "blocking objects: get, dict": (10, 35),
        "asyncio objects: get, pydantic": (90, 80),
        "objects over HTTP: get, dict": (50, 50),
        "blocking objects: count": (20, 20),
    }
    results = [
        report.Result(name, (1, 10), "items", False, cost_us, "peer", (10, 10), "both", 3)
        for name, cost_us in costs_us.items()
    ]
    assert list(report.marked_operations(results)) == [
        ["objects: get", "1 → 10 items", "peer", "9, grows 4×"],
        ["objects over HTTP: get", "1 → 10 items", "peer", "5"],
    ]


@pytest.mark.parametrize(
    ("does_result_grow", "quorate_us", "reference_us", "start_up_limit", "marks"),
    [
        (True, (30, 300), (10, 100), None, []),
        (True, (31, 100), (10, 100), None, ["slow"]),
        (True, (10, 210), (10, 100), None, ["grows"]),
        (False, (10, 20), (10, 10), None, []),
        (False, (10, 31), (10, 10), None, ["slow", "grows"]),
        (True, (100, 129), (10, 20), 10, []),
        (True, (100, 131), (10, 20), 10, ["slow"]),
        (True, (101, 101), (10, 20), 10, ["slow"]),
    ],
)
def test_marks(
    does_result_grow: bool,
    quorate_us: tuple[int, int],
    reference_us: tuple[int, int],
    start_up_limit: int | None,
    marks: list[str],
) -> None:
    result = report.Result("", (1, 10), "", does_result_grow, quorate_us, "", reference_us, "both", 3, start_up_limit)
    assert result.marks() == marks
