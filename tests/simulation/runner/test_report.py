"""Tests for simulator reports: reproduction commands, tables and recorded runs."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from quorate.simulation.runner.campaign import CampaignTotals, Summary
from quorate.simulation.runner.report import (
    RecordingOptions,
    command_for_plan_file,
    command_for_seed,
    coverage_rows,
    describe_injection,
    describe_size,
    failure_rows,
    headline,
    record_run,
    render_missing_coverage,
    render_shrunk_message,
    render_totals,
    render_violation,
    totals_to_json,
)
from quorate.simulation.runtime.plan import Injection, Plan
from quorate.simulation.tracing.trace import Trace
from tests.support.simulation.fake_runs import CULPRIT, run_failing_final_check, run_passing, run_poisoned, run_raising

ALL_FAULTS = ("crash", "delay", "packet-loss")


@pytest.mark.parametrize(
    ("plan", "command"),
    [
        (Plan(seed=7, faults=ALL_FAULTS), "quorate simulate --seed 7"),
        (Plan(seed=-1), "quorate simulate --seed -1 --faults none"),
        (Plan(seed=0, faults=("crash", "packet-loss")), "quorate simulate --seed 0 --faults crash,packet-loss"),
        (
            Plan(seed=1, protocol="zab", nodes=5, clients=3, operations_per_s=2.5, duration_s=20.0, faults=ALL_FAULTS),
            "quorate simulate --seed 1 --protocol zab --nodes 5 --clients 3 --rate 2.5 --duration 20",
        ),
        (Plan(seed=1, duration_s=1234567.25, faults=ALL_FAULTS), "quorate simulate --seed 1 --duration 1234567.25"),
    ],
)
def test_reproduction_command_includes_only_non_default_options(plan: Plan, command: str) -> None:
    assert command_for_seed(plan, ALL_FAULTS) == command


def test_plan_file_command_is_shell_quoted() -> None:
    assert shlex.split(command_for_plan_file(Path("my plans/it's.plan.json")))[-1] == "my plans/it's.plan.json"


def test_plan_size_and_injection_descriptions() -> None:
    assert describe_size(Plan(seed=0)) == "0 faults, 10 clients, 60 s"
    small = Plan(seed=0, injections=(CULPRIT,), client_numbers=(3,), max_operations=1, duration_s=2.5)
    assert describe_size(small) == "1 fault, 1 client with 1 operation each, 2.5 s"
    assert describe_injection(CULPRIT) == "poison at 21.5 s for 4 s, target leader, amount 2"
    assert describe_injection(Injection("crash", 1.0, 0.0)) == "crash at 1 s"


def test_violation_report_includes_reproduction_command() -> None:
    summary = Summary(Plan(seed=3), "election safety", "two leaders\nin term 4", 12.34567)
    assert render_violation(summary, "quorate simulate --seed 3").splitlines() == [
        "VIOLATION in seed 3 after 12.346 simulated s",
        "  check    election safety",
        "  message  two leaders",
        "           in term 4",
        "  rerun    quorate simulate --seed 3",
    ]


def test_failure_table_shows_most_informative_line() -> None:
    crashed = Summary(Plan(seed=12), "error KeyError", "Traceback (most recent call last):\n  File ...\nKeyError: 3\n")
    assert failure_rows([Summary(Plan(seed=3), "liveness", "no leader\nat all", 61.5), crashed]) == [
        ["3", "liveness", "61.500", "no leader"],
        ["12", "error KeyError", "0.000", "KeyError: 3"],
    ]
    assert len(headline("x" * 1000)) == 100
    assert headline("") == ""


def test_totals_report_counts_and_missing_coverage() -> None:
    totals = CampaignTotals()
    for seed in range(2):
        coverage = {"crashes": seed, "gets": 7, "packet-loss": 3 * seed}
        totals.add(Summary(Plan(seed=seed, faults=ALL_FAULTS), coverage=coverage, simulated_s=60.0, digest="d"))
    assert coverage_rows(totals, ["crashes", "gets"]) == [["gets", "14", "2"], ["crashes", "1", "1"]]
    assert coverage_rows(totals, totals.faults) == [["packet-loss", "3", "1"], ["crash", "0", "0"], ["delay", "0", "0"]]
    assert totals_to_json(totals, 4.0)["coverage"] == {
        "crash": 0,
        "crashes": 1,
        "delay": 0,
        "gets": 14,
        "packet-loss": 3,
    }
    assert render_totals(totals, 4.0).startswith("2 runs, 120 simulated s in 4.0 s (30.0 per s), digest ")
    assert render_totals(totals, 4.0).endswith(": no violation")
    totals.add(Summary(Plan(seed=2), check="liveness"))
    assert render_totals(totals, 4.0).endswith(": 1 violation")
    assert "NOT EXERCISED in 3 runs: snapshots sent" in render_missing_coverage(["snapshots sent"], 3)


def test_recording_produces_trace_html_and_diagram(tmp_path: Path) -> None:
    plan = Plan(seed=7, injections=(CULPRIT,))
    trace, page = tmp_path / "run.jsonl", tmp_path / "run.html"
    recorded = record_run(run_poisoned, RecordingOptions(plan, "quorate simulate --seed 7", 100, trace, page))
    assert (recorded.summary.check, recorded.write_errors) == ("poisoned", ())
    assert "poisoned: somebody drank it" in recorded.diagram
    with trace.open("rb") as file:
        assert [event.kind for event in Trace.read(file).events] == ["send", "receive", "invoke", "violation"]
    text = page.read_text(encoding="utf-8")
    assert "quorate simulate --seed 7" in text
    assert "somebody drank it" in text


def test_recording_draws_end_of_passing_run(tmp_path: Path) -> None:
    page = tmp_path / "run.html"
    recorded = record_run(run_passing, RecordingOptions(Plan(seed=7), "", 100, html_path=page, ascii_only=True))
    assert recorded.summary.check == ""
    assert "write x" in recorded.diagram
    assert recorded.diagram.isascii()
    assert "write x" in page.read_text(encoding="utf-8")


def test_recording_handles_run_without_trace(tmp_path: Path) -> None:
    recorded = record_run(run_raising, RecordingOptions(Plan(seed=4), "", 100, tmp_path / "run.jsonl"))
    assert (recorded.summary.check, recorded.diagram) == ("raised", "")
    assert not (tmp_path / "run.jsonl").exists()


def test_recording_reports_unwritable_file(tmp_path: Path) -> None:
    recorded = record_run(run_passing, RecordingOptions(Plan(seed=7), "", 100, tmp_path))
    assert recorded.write_errors == (f"cannot write {tmp_path}: Is a directory",)
    assert recorded.diagram


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_recording_reports_full_disk_and_writes_other_file(tmp_path: Path) -> None:
    page = tmp_path / "run.html"
    recorded = record_run(run_passing, RecordingOptions(Plan(seed=7), "", 100, Path("/dev/full"), page))
    assert recorded.write_errors == ("cannot write /dev/full: No space left on device",)
    assert page.exists()


def test_violation_found_after_run_is_drawn_below_its_event() -> None:
    recorded = record_run(run_failing_final_check, RecordingOptions(Plan(seed=7), "", 100, ascii_only=True))
    *_, event, verdict, more, last = recorded.diagram.splitlines()
    assert event.endswith("invoke: write x")
    assert verdict.endswith("VIOLATION: linearizability: invalid as a lock:")
    assert more.endswith("client-0/1 acquire from 1.0 on: nobody knows the")
    assert last.endswith("|           outcome")
    assert verdict.index("!") == event.index("o")


def test_violation_text_is_wrapped_not_truncated() -> None:
    text = "invalid as a lock:\n" + "word " * 50 + "END"
    assert render_shrunk_message(text).splitlines()[0] == "  message  invalid as a lock:"
    assert render_shrunk_message(text).endswith("END")
    rendered = render_violation(Summary(Plan(seed=3), "linearizability", text), "repeat")
    assert "END\n  rerun    repeat" in rendered
    assert max(map(len, rendered.splitlines())) <= 111
    assert render_shrunk_message("line\n" * 50).endswith("... and 30 more lines")
    assert (
        render_shrunk_message("Traceback (most recent call last):\n  File ...\nKeyError: 3\n")
        == "  message  KeyError: 3"
    )
