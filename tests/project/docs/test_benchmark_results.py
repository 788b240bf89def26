"""Tests how `make bench` records its results, and that the documentation shows the recorded ones."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from scripts.benchmarks import run
from scripts.benchmarks.results import RESULTS_FILE, Build, Measurement, Results, Round, Setup
from scripts.benchmarks.tables import Comparison, page_table, updated_pages

SETUP = Setup("commit", "machine", "host", {"etcd": "3.5.16"}, is_trial=False)


def test_pages_show_the_recorded_results() -> None:
    for path, text in updated_pages(Results.load(RESULTS_FILE)).items():
        assert path.read_text(encoding="utf-8") == text, "run: python -m scripts.benchmarks --render"


@pytest.mark.parametrize(
    ("unit", "values", "ratio", "verdict"),
    [
        ("/s", [200, 900, 300], "3.0 (2.0–9.0)", "win"),
        ("MiB", [200, 900, 300], "3.0 (2.0–9.0)", "**loss**"),
        ("/s", [70, 120, 80], "0.80 (0.70–1.20)", "**loss**, varies"),
        ("s", [50], "0.50", "win"),
        ("/s", [104], "1.04", "tie"),
    ],
)
def test_ratio_and_verdict(unit: str, values: list[float], ratio: str, verdict: str) -> None:
    comparison = Comparison(unit, [Measurement(value) for value in values], [Measurement(100)] * len(values))
    assert (comparison.ratio_cell(), comparison.verdict_cell()) == (ratio, verdict)


def test_failed_requests_are_shown() -> None:
    measurement = run.parse_measurement({"per_second": 12_345, "p99_ms": 4, "failed": 7})
    assert Comparison("/s", [measurement], [Measurement(1)]).page_cells()[0] == "12,300/s, **7 failed** (4.0 ms)"


def test_failed_step_loses_no_other_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_round(name: str, build: Build, is_trial: bool) -> Round:
        if name == "consul":
            raise run.RunError("no leader")
        return Round(name, build, "", 1, run.parse_output({"Quorate": {"workflow": 2}, "DBOS": {"workflow": 1}}))

    monkeypatch.setattr(run, "run_round", run_round)
    monkeypatch.setattr(run, "check_source", lambda setup: None)
    progress_file, steps = tmp_path / "progress.json", ["consul", "workflows"]
    run.run_pending(run.resume(progress_file, SETUP), steps, progress_file)

    results = run.resume(progress_file, SETUP)
    assert run.pending_rounds(results, steps) == [("consul", "compiled")] * 3
    table = "\n".join(page_table(results))
    assert "instances** (not measured)" in table
    assert "**DBOS on PostgreSQL** (3 rounds)" in table


@pytest.mark.parametrize(
    ("field", "value"),
    [("commit", "other"), ("machine", "other"), ("host_digest", "other"), ("versions", {}), ("is_trial", True)],
)
def test_run_is_not_resumed_with_another_setup(field: str, value: object, tmp_path: Path) -> None:
    Results(SETUP, "date").save(tmp_path / "progress.json")
    with pytest.raises(run.RunError, match=f"unfinished run has {field}"):
        run.resume(tmp_path / "progress.json", replace(SETUP, **{field: value}))


def test_failover_without_recovery_fails_the_round() -> None:
    output = {"faults": {"Quorate moderate SIGKILL": [{"last_ms": 20.0}, {"last_ms": None}]}}
    with pytest.raises(run.RunError, match="Quorate has no valid result for 'SIGKILL'"):
        run.check_complete("failover", "compiled", run.parse_output(output))
