"""Tests how `make bench` records its results, and that the documentation shows the recorded ones."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from scripts.benchmarks import run
from scripts.benchmarks.catalog import STEPS
from scripts.benchmarks.results import RESULTS_FILE, Build, Measurement, Results, Round, Setup, StepRecord
from scripts.benchmarks.tables import Comparison, page_table, setup_list, updated_pages

SETUP = Setup("commit", "machine", "host", {"etcd": "3.5.16"})


def test_pages_show_the_recorded_results() -> None:
    for path, text in updated_pages(Results.load(RESULTS_FILE)).items():
        assert path.read_text(encoding="utf-8") == text, "run: python -m scripts.benchmarks --render"


@pytest.mark.parametrize(
    ("unit", "values", "ratio", "verdict"),
    [
        ("/s", [200, 900, 300], "3.0 (2.0–9.0)", "win"),
        ("MiB", [200, 900, 300], "3.0 (2.0–9.0)", "**loss**"),
        ("/s", [70, 120, 80], "0.80 (0.70–1.20)", "tie"),
        ("/s", [100, 150, 150], "1.50 (1.00–1.50)", "tie"),
        ("s", [50, 50, 100], "0.50 (0.50–1.00)", "tie"),
        ("s", [50, 50, 99.9], "0.50 (0.50–0.9990)", "win"),
        ("s", [50], "0.50", "no verdict"),
        ("/s", [200, 400], "3.0 (2.0–4.0)", "no verdict"),
    ],
)
def test_ratio_and_verdict(unit: str, values: list[float], ratio: str, verdict: str) -> None:
    comparison = Comparison(unit, [Measurement(value) for value in values], [Measurement(100)] * len(values))
    assert (comparison.ratio_cell(), comparison.verdict()) == (ratio, verdict)


def test_failed_requests_are_shown() -> None:
    measurement = run.parse_measurement({"per_second": 12_345, "p99_ms": 4, "failed": 7})
    assert Comparison("/s", [measurement], [Measurement(1)]).page_cells()[0] == "12,300/s, **7 failed** (4.0 ms)"


def test_only_a_complete_step_replaces_its_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_round(name: str, build: Build) -> Round:
        if name == "consul" and progress.rounds_of(name, build):
            raise run.RunError("no leader")
        return Round(build, "", 1, run.parse_output({"Quorate": {"workflow": 2}, "DBOS": {"workflow": 1}}))

    monkeypatch.setattr(run, "run_round", run_round)
    monkeypatch.setattr(run, "check_source", lambda setup: None)
    progress_file, results_file, steps = tmp_path / "progress.json", tmp_path / "results.json", ["consul", "workflows"]
    earlier = StepRecord(replace(SETUP, commit="earlier"), "date")
    Results(dict.fromkeys([*steps, "etcd"], earlier)).save(results_file)
    progress = run.resume(progress_file, SETUP, steps)
    run.run_pending(progress, steps, progress_file, results_file)

    assert run.pending_rounds(run.resume(progress_file, SETUP, steps), steps) == [("consul", "compiled")] * 2
    results = Results.load(results_file)
    assert results.steps["consul"] == results.steps["etcd"] == earlier
    table = "\n".join(page_table(results))
    assert "instances, uncached |  |  | not measured |" in table
    assert "**DBOS on PostgreSQL** (3 rounds, `commit`)" in table
    assert "2.0 (2.0), win | 2.0/s (2.0), win |" in table


def test_setup_names_only_the_programs_of_its_steps() -> None:
    setup = replace(SETUP, versions={"Python": "3", "etcd": "4", "ZooKeeper": "5", "Consul": "6"})
    record, other = StepRecord(setup, "date"), StepRecord(replace(setup, commit="other"), "date")
    assert list(setup_list(Results({"etcd": record, "zookeeper": other, "consul": record}))) == [
        "- Commit `commit`, date (machine): Python 3, etcd 4, Consul 6.",
        "- Commit `other`, date (machine): Python 3, ZooKeeper 5.",
    ]


def test_every_program_of_a_step_has_a_recorded_version() -> None:
    for name, record in Results.load(RESULTS_FILE).steps.items():
        assert set(STEPS[name].programs) <= record.setup.versions.keys(), name


@pytest.mark.parametrize("change", [{"commit": "other"}, {"machine": "other"}, {"host_digest": "x"}, {"versions": {}}])
def test_step_is_not_resumed_with_another_setup(change: dict[str, object], tmp_path: Path) -> None:
    Results({"queue": StepRecord(SETUP, "date", [Round("compiled", "", 1, {})])}).save(tmp_path / "progress.json")
    progress = run.resume(tmp_path / "progress.json", replace(SETUP, **change), ["queue"])
    assert run.pending_rounds(progress, ["queue"]) == [("queue", "compiled")] * 3


def test_failover_without_recovery_fails_the_round() -> None:
    output = {"faults": {"Quorate moderate SIGKILL": [{"last_ms": 20.0}, {"last_ms": None}]}}
    with pytest.raises(run.RunError, match="Quorate has no valid result for 'SIGKILL'"):
        run.check_complete("failover", "compiled", run.parse_output(output))
