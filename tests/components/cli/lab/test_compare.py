"""Tests for the options, tables and report files of `quorate compare`."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner, Result

from quorate.cli.lab.compare import PROFILE_NAMES, VARIANT_NAMES
from quorate.cli.lab.compare_processes import RealBenchmarkResults, RealBenchmarkSize, measure_real, real_protocols
from quorate.cli.lab.compare_report import JSON_FILE, REPORT_FILE, results_to_json, write_report
from quorate.cli.lab.compare_tables import build_sections, describe_side, format_introduction
from quorate.cli.main import main
from quorate.lab.comparison.commits import CommitWorkload, Latencies
from quorate.lab.comparison.crashes import MAX_FAILOVER_S, FailoverResult
from quorate.lab.comparison.jobs import (
    BenchmarkResult,
    BenchmarkTask,
    ComparisonOptions,
    ComparisonResults,
    applicable_scenarios,
    collect_results,
    plan_tasks,
    run_task,
)
from quorate.lab.comparison.objects import LEVELS, LevelResult, ObjectsResult, ObjectsSideResult
from quorate.lab.comparison.partitions import SideResult
from quorate.lab.comparison.profiles import PROFILES, VARIANTS
from tests.support.deadlines import scaled

OPTIONS = ComparisonOptions(("rack",), ("raft", "flexible"), 3, commits=CommitWorkload(3, 30), crashes=2)
REAL_RESULTS = [
    RealBenchmarkResults(
        "raft", "raft", 5000.0, (1.0, 1.0), Latencies(1.0, 2.0), (1.0, 1.0), Latencies(0.5, 0.6), (0.1, 0.2)
    ),
    RealBenchmarkResults(
        "zab", "raft", 4500.0, (0.8, 1.0), Latencies(1.1, 2.0), (1.2, 1.0), Latencies(0.5, 0.6), (0.1, 0.4)
    ),
]


def compare(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["compare", *map(str, arguments)])


@pytest.fixture(scope="module")
def results() -> ComparisonResults:
    """A small comparison with one partition scenario.

    Crash and object results are made up, and one commit trial is reused for all variants.
    """
    task_results: list[tuple[BenchmarkTask, BenchmarkResult]] = []
    commits = run_task(BenchmarkTask(OPTIONS, "flexible", "rack"))
    for task in plan_tasks(OPTIONS):
        if task.crash is not None:
            task_results.append((task, FailoverResult(task.crash.value, (0.2, MAX_FAILOVER_S), (0, 12), (14, 120))))
        elif task.objects is not None:
            levels = {**dict.fromkeys(LEVELS, LevelResult(4, 0, None)), "one": LevelResult(4, 3, Latencies(0.2, 0.3))}
            task_results.append((task, ObjectsResult(task.objects, (ObjectsSideResult("minority", 2, levels),), 1, 2)))
        elif task.partition is None:
            task_results.append((task, commits))
        elif task.partition == 0:
            task_results.append((task, run_task(task)))
    return collect_results(task_results)


def test_option_choices_match_comparison_package() -> None:
    assert tuple(PROFILES) == PROFILE_NAMES
    assert tuple(VARIANTS) == VARIANT_NAMES


@pytest.mark.parametrize(
    "arguments",
    [("--profile", "moon"), ("--protocol", "viewstamped"), ("--nodes", 2), ("--nodes", 10), ("--seed", "x")],
)
def test_invalid_option_values_are_rejected(arguments: tuple[object, ...]) -> None:
    result = compare(*arguments)
    assert result.exit_code == 2
    assert "Error: Invalid value for" in result.output


@pytest.mark.parametrize(
    ("sizes", "problem"),
    [("paxos:4+1", "must add up to more than 5"), ("paxos:6+1", "of 6 nodes is impossible with 5 voters")],
)
def test_quorum_sizes_invalid_for_node_count_are_rejected(sizes: str, problem: str) -> None:
    result = compare("--protocol", "raft", "--protocol", sizes, "--nodes", 5)
    assert result.exit_code == 2
    assert sizes in result.output and problem in " ".join(result.output.split())


def test_custom_quorum_sizes_are_measured_with_other_variants() -> None:
    options = replace(OPTIONS, variants=("flexible", "paxos:3+3"), nodes=5)
    assert {task.variant for task in plan_tasks(options)} == {"flexible", "paxos:3+3"}
    assert "paxos:3+3: Paxos with an election quorum of 3 and a write quorum of 3" in format_introduction(options)


def test_custom_quorum_sizes_skip_partitions_with_other_node_count() -> None:
    options = replace(OPTIONS, nodes=5)
    custom = replace(options, variants=("raft", "paxos:5+1"))
    assert [
        partition.name for partition in applicable_scenarios(options) if partition not in applicable_scenarios(custom)
    ] == ["two halves"]
    assert applicable_scenarios(replace(custom, nodes=4)) == applicable_scenarios(replace(options, nodes=4))


def test_custom_quorum_sizes_run_on_real_nodes_only_if_node_count_matches() -> None:
    options = replace(OPTIONS, variants=("raft", "flexible", "paxos:2+2"))
    assert real_protocols(options) == ["raft", "paxos:3+1", "paxos:2+2"]
    assert real_protocols(replace(options, nodes=5)) == ["raft", "paxos:3+1"]


@pytest.mark.integration
def test_every_measurement_appears_in_table(results: ComparisonResults) -> None:
    tables = _tables(results)
    steps, latency, losses, duels, partitions, objects, load, kills = tables
    assert "raft" in steps and "paxos:3+1" in steps
    assert latency.splitlines()[-1].split()[:3] == ["one", "rack", "paxos:3+1"]
    assert f"> {MAX_FAILOVER_S:.0f}" in losses
    assert "12" in duels
    assert "leader cut off" in partitions
    assert " ".join(objects.split()).endswith("one rack minority cut off minority 0% - 75% 0.20 0% - 0% - 1.00 2.00")
    assert "4,500  0.90 (0.80-1.00)" in load
    assert kills.splitlines()[-1].split() == ["zab", "2", "0.250", "0.400"]
    assert all(len(line) <= 160 for table in tables for line in table.splitlines())


def _tables(results: ComparisonResults) -> list[str]:
    return [section.render() for section in build_sections(OPTIONS, results, REAL_RESULTS)]


@pytest.mark.integration
def test_partition_table_shows_flexible_quorum_tradeoff(results: ComparisonResults) -> None:
    """With three nodes, flexible quorums let an isolated leader write alone, so the majority side must not write."""
    table = next(table for table in _tables(results) if table.startswith("Partitions"))
    leader, majority = (line.split() for line in table.splitlines()[-2:])
    assert leader[-6:] == ["no", "no", "stale", "yes", "yes", "yes"]
    assert majority[-6:] == ["yes", "yes", "yes", "no", "no", "stale"]


def test_describe_side_summarizes_writes_and_reads() -> None:
    assert describe_side(SideResult("a", 2, 2, 0, 2, 0)) == ("yes", "no", "yes")
    assert describe_side(SideResult("a", 2, 1, 1, 2, 2)) == ("1 of 2", "1 of 2", "stale")
    assert describe_side(SideResult("a", 2, 0, 0, 2, 1)) == ("no", "no", "some stale")
    assert describe_side(SideResult("a", 2, 0, 0, 0, 0)) == ("no", "no", "no")


@pytest.mark.integration
def test_report_is_complete_and_self_contained(results: ComparisonResults, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    directory = tmp_path / "new" / "report"
    write_report(directory, OPTIONS, results, REAL_RESULTS)
    page = (directory / REPORT_FILE).read_text()
    assert page.startswith("<!DOCTYPE html>")
    assert page.count("<svg") == 4
    assert page.count("<table>") == 8
    assert '<td class="stale">stale</td>' in page
    assert all(word not in page for word in ("<script", "src=", "<link"))
    for name in ("latency", "messages", "without-leader", "duels"):
        assert (directory / f"{name}.png").read_bytes().startswith(b"\x89PNG\r\n")
        ElementTree.parse(directory / f"{name}.svg")
    assert (directory / JSON_FILE).read_bytes() == results_to_json(OPTIONS, results, REAL_RESULTS)


@pytest.mark.integration
def test_results_serialize_to_json(results: ComparisonResults) -> None:
    document = json.loads(results_to_json(OPTIONS, results, []))
    assert document["options"]["seed"] == 0
    assert set(document["simulated"]["commits"]["rack"]) == {"raft", "flexible"}
    assert document["simulated"]["objects"]["rack"]["leader cut off"]["sides"][0]["levels"]["one"]["acknowledged"] == 3
    assert document["real"] == []


@pytest.mark.integration
def test_unwritable_output_directory_fails_before_measuring(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    (tmp_path / "file").write_text("")
    result = compare("--output", tmp_path / "file" / "report")
    assert result.exit_code == 1
    assert result.output == f"Error: cannot use {tmp_path / 'file' / 'report'}: Not a directory\n"


def test_missing_matplotlib_prints_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "matplotlib"]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "matplotlib", None)  # `None` makes the import fail.
    result = compare("--output", tmp_path)
    assert result.exit_code == 1
    assert result.output == "Error: plots need matplotlib, which is not installed: pip install matplotlib\n"


@pytest.mark.integration
def test_ctrl_c_leaves_no_process() -> None:
    command = [sys.executable, "-u", "-c", INTERRUPT_SCRIPT]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        assert process.stderr is not None
        while "simulated: 0 of" not in (line := process.stderr.readline()):
            assert line, "the process exited before it was interrupted"
        os.killpg(process.pid, signal.SIGINT)  # Signal the workers too, as a terminal does.
        output, errors = process.communicate(timeout=scaled(60))
    # The output pipes reached EOF, so no worker process is still holding them open.
    assert (process.returncode, output) == (130, "")
    assert "Error: interrupted; all child processes have been stopped" in errors
    assert "Traceback" not in errors


INTERRUPT_SCRIPT = """
from quorate.cli import main
from quorate.cli.common import progress
progress.LOG_INTERVAL_S = 0.0
main.main(["compare", "--profile", "continents", "--no-real"], prog_name="quorate")
"""


@pytest.mark.integration
@pytest.mark.processes
def test_real_nodes_are_benchmarked_and_cleaned_up(tmp_path: Path) -> None:
    progress: list[str] = []
    size = RealBenchmarkSize(rounds=1, kills=1)
    first, second = measure_real(("raft", "paxos"), size, tmp_path, lambda text, done, total: progress.append(text))
    assert (first.protocol, second.protocol, second.reference) == ("raft", "paxos", "raft")
    assert first.writes_ratios == (1.0,)
    for result in (first, second):
        assert result.writes_per_s > 0
        assert len(result.without_leader_s) == 1
    assert len(progress) == 2
    assert not list(tmp_path.iterdir())
