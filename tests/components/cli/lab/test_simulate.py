"""Tests for `quorate simulate` with a fake simulator: exit codes, messages, output files and Ctrl-C."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

import pytest
from click.testing import CliRunner, Result

from quorate.cli.lab import simulate as command
from quorate.cli.lab import simulate_campaign
from quorate.cli.lab.simulate_campaign import SimulatorApi
from quorate.cli.main import main
from quorate.simulation.runner.campaign import PlanRunner, Summary
from quorate.simulation.runner.dask_pool import ClusterError
from quorate.simulation.runner.shrink import ShrinkProgress
from quorate.simulation.runtime.plan import Injection, Plan, read_plan, write_plan
from quorate.simulation.tracing.trace import Trace
from tests.support.deadlines import scaled
from tests.support.paths import ROOT
from tests.support.simulation.fake_runs import (
    CULPRIT,
    POISON,
    harmless_injections,
    run_failing_nondeterministic,
    run_failing_some_seeds,
    run_nondeterministic,
    run_passing,
    run_poisoned,
    run_raising,
)

FAULTS = {"crash": "a node is killed", "delay": "packets are delayed", POISON: "a fault that causes a violation"}


def generate_plan(seed: int, settings: Plan) -> Plan:
    """Generate a plan. Seeds 5 and above include the poison fault if it is enabled."""
    injections = harmless_injections(8, settings.duration_s) if "delay" in settings.faults else ()
    if seed >= 5 and POISON in settings.faults:
        injections += (CULPRIT,)
    return Plan(
        seed=seed,
        protocol=settings.protocol,
        nodes=settings.nodes,
        clients=settings.clients,
        operations_per_s=settings.operations_per_s,
        duration_s=settings.duration_s,
        faults=settings.faults,
        injections=injections,
    )


def find_injection_error(injection: Injection) -> str:
    return "" if injection.fault in FAULTS else f"unknown fault {injection.fault!r}"


@dataclass
class SimulateCommand:
    """Invokes `quorate simulate` with a fake simulator whose results the test controls."""

    monkeypatch: pytest.MonkeyPatch
    simulator: SimulatorApi

    def __call__(self, *arguments: str, run: PlanRunner = run_passing, required: tuple[str, ...] = ()) -> Result:
        simulator = replace(self.simulator, run=run, required_coverage=lambda *_: required)
        self.monkeypatch.setattr(command, "load_simulator", lambda: simulator)
        return CliRunner().invoke(main, ["simulate", *arguments])


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> SimulateCommand:
    monkeypatch.chdir(tmp_path)
    return SimulateCommand(
        monkeypatch,
        SimulatorApi(run_passing, generate_plan, FAULTS, find_injection_error, ("zookeeper",), lambda *_: ()),
    )


# --- options -------------------------------------------------------------------------------------


def test_list_faults_prints_one_line_per_fault(simulate: SimulateCommand) -> None:
    result = simulate("--list-faults")
    assert result.exit_code == 0
    assert [line.split(None, 1) for line in result.output.splitlines()[1:]] == [list(pair) for pair in FAULTS.items()]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            "--faults crash,earthquake",
            "unknown fault 'earthquake'. Use `all`, `none`, or any of: crash, delay, poison.",
        ),
        ("--faults ,", "unknown fault ''"),
        ("--service etcd", "unknown service 'etcd'; expected one of: zookeeper"),
        ("--protocol telepathy", "unknown protocol 'telepathy'"),
        ("--seeds 0", "0 is not in the range"),
        ("--nodes 0", "0 is not in the range"),
        ("--duration 0", "0.0 is not in the range"),
        ("--seeds 2 --trace t.jsonl", "--trace needs a single run"),
        ("--check-determinism --diagram d.html", "--diagram needs a single run"),
        ("--no-shrink --max-shrink-runs 3", "--max-shrink-runs cannot be combined with --no-shrink"),
        ("--output nowhere", "nowhere is not a directory"),
        ("--trace nowhere/t.jsonl", "nowhere is not a directory"),
        ("--plan missing.json", "cannot read missing.json: No such file"),
        ("--plan good.json --seed 7", "--seed cannot be combined with --plan"),
        ("--plan good.json --faults all", "--faults cannot be combined with --plan"),
        ("--plan bad.json", "bad.json is not a valid simulator plan"),
        ("--rate nan", "nan is not a finite number"),
        ("--duration nan", "nan is not a finite number"),
        ("--trace x --diagram ../{directory}/x", "--trace and --diagram are the same file"),
        ("--plan good.json --trace good.json", "--plan and --trace are the same file"),
        pytest.param(
            "--output /proc",
            "cannot write to /proc: ",
            marks=pytest.mark.skipif(not Path("/proc").exists(), reason="needs /proc"),
        ),
        ("--plan strange.json", "strange.json: injections[0]: unknown fault 'flood'"),
        ("--plan drawn.json", "drawn.json: faults: unknown fault 'flood'; expected one of: crash, delay, poison"),
        (
            "--plan far.json",
            "far.json: injections[0] (crash): target '7': there is no node 7; nodes are numbered from 0 to 2",
        ),
        ("--plan other.json", "protocol: unknown protocol 'telepathy': expected raft"),
        ("--plan none.json", "nodes is 0; it must be from 1 to"),
    ],
)
def test_invalid_options_print_one_error(simulate: SimulateCommand, arguments: str, message: str) -> None:
    write_plan(Plan(seed=1), Path("good.json"))
    Path("bad.json").write_text('{"seed": "one"}')
    write_plan(Plan(seed=1, injections=(Injection("flood", 1.0, 1.0),)), Path("strange.json"))
    write_plan(Plan(seed=1, faults=("flood",)), Path("drawn.json"))
    write_plan(Plan(seed=1, injections=(Injection("crash", 1.0, 1.0, "7"),)), Path("far.json"))
    write_plan(Plan(seed=1, protocol="telepathy"), Path("other.json"))
    write_plan(Plan(seed=1, nodes=0), Path("none.json"))
    result = simulate(*arguments.format(directory=Path.cwd().name).split())
    assert result.exit_code == 2, result.output
    assert message in " ".join(result.output.split())
    assert "Traceback" not in result.output


# --- passing runs --------------------------------------------------------------------------------


@pytest.mark.integration
def test_run_prints_coverage(simulate: SimulateCommand) -> None:
    result = simulate("--faults", "none")
    assert result.exit_code == 0, result.output
    assert re.search(r"^operations +100 +1$", result.output, re.MULTILINE)
    assert re.search(r"^1 run, 60 simulated s in .*: no violation$", result.output, re.MULTILINE)


@pytest.mark.integration
def test_only_a_campaign_lists_zero_counters(simulate: SimulateCommand) -> None:
    assert "watches fired" not in simulate("--faults", "none").output
    assert "watches fired" in simulate("--faults", "none", "--seeds", "2", "--jobs", "1").output
    assert json.loads(simulate("--faults", "none", "--json").stdout)["coverage"]["watches fired"] == 0


@pytest.mark.integration
def test_campaign_result_is_independent_of_job_count(simulate: SimulateCommand) -> None:
    def campaign(jobs: str) -> dict[str, object]:
        result = simulate("--seeds", "8", "--seed", "40", "--jobs", jobs, "--faults", "none", "--json")
        assert result.exit_code == 0
        data: dict[str, object] = json.loads(result.stdout)
        assert cast(float, data.pop("elapsed_s")) > 0
        return data

    single_job = campaign("1")
    assert single_job == campaign("2")
    assert list(cast("dict[str, str]", single_job["digests"])) == [str(seed) for seed in range(40, 48)]
    assert single_job["runs"] == 8
    assert single_job["failures"] == single_job["missing_coverage"] == []
    assert cast("dict[str, int]", single_job["coverage"])["operations"] == 800


@pytest.mark.integration
def test_passing_run_writes_trace_and_diagram(simulate: SimulateCommand) -> None:
    result = simulate("--trace", "run.jsonl", "--diagram", "run.html", "--faults", "crash")
    assert result.exit_code == 0, result.output
    with Path("run.jsonl").open("rb") as file:
        assert len(Trace.read(file).events) == 3
    assert "quorate simulate --seed 0 --faults crash" in Path("run.html").read_text(encoding="utf-8")


@pytest.mark.integration
def test_unwritable_output_file_is_an_error(simulate: SimulateCommand) -> None:
    Path("taken").mkdir()
    result = simulate("--trace", "taken", "--faults", "none")
    assert result.exit_code == 2
    assert "Error: cannot write taken: Is a directory\n" in result.stderr
    if not Path("/dev/full").exists():
        pytest.skip("needs /dev/full")
    result = simulate("--trace", "/dev/full", "--diagram", "run.html", "--faults", "none", "--json")
    assert result.exit_code == 2
    assert json.loads(result.stdout)["write_errors"] == ["cannot write /dev/full: No space left on device"]
    assert result.stderr.endswith("Error: cannot write /dev/full: No space left on device\n")
    assert Path("run.html").exists()


@pytest.mark.integration
def test_violation_exit_code_takes_precedence_over_write_error(simulate: SimulateCommand) -> None:
    Path("quorate-failure-5.plan.json").mkdir()
    result = simulate("--seed", "5", "--no-shrink", run=run_poisoned)
    assert result.exit_code == 1
    assert "Error: cannot write quorate-failure-5.plan.json: Is a directory\n" in result.stderr
    assert "  trace    quorate-failure-5.trace.jsonl\n" in result.stdout


# --- coverage ------------------------------------------------------------------------------------


@pytest.mark.integration
def test_campaign_with_all_faults_requires_full_coverage(simulate: SimulateCommand) -> None:
    arguments = ("--seeds", "20", "--faults", "all", "--jobs", "2")
    result = simulate(*arguments, required=("operations", "elections"))
    assert result.exit_code == 0, result.output
    result = simulate(*arguments, required=("operations", "watches fired", "snapshots sent"))
    assert result.exit_code == 1
    assert "NOT EXERCISED in 20 runs: watches fired, snapshots sent\n" in result.output


@pytest.mark.integration
@pytest.mark.parametrize(
    "arguments",
    [
        "--seeds 19 --faults all",
        "--seeds 20 --faults crash",
        "--seeds 20 --nodes 2",
        "--seeds 20 --nodes 1",
        "--seeds 20 --duration 59",
    ],
)
def test_small_campaigns_do_not_require_full_coverage(simulate: SimulateCommand, arguments: str) -> None:
    assert simulate(*arguments.split(), required=("snapshots sent",)).exit_code == 0


@pytest.mark.integration
def test_every_fault_must_be_injected_within_100_runs(simulate: SimulateCommand) -> None:
    """Only seeds 5 and above inject the poison fault, so only the last campaign reaches it."""
    assert simulate("--seeds", "99", "--seed", "-99").exit_code == 0
    result = simulate("--seeds", "100", "--seed", "-100")
    assert result.exit_code == 1
    assert "NOT EXERCISED in 100 runs: fault poison\n" in result.output
    assert simulate("--seeds", "100", "--seed", "-94").exit_code == 0


# --- violations ----------------------------------------------------------------------------------


@pytest.mark.integration
def test_violation_is_reported_shrunk_recorded_and_reproducible(simulate: SimulateCommand) -> None:
    failed = simulate("--seeds", "100", "--jobs", "2", run=run_poisoned)
    assert failed.exit_code == 1
    assert "VIOLATION in seed 5 after 22.500 simulated s\n  check    poisoned\n  message  somebody" in failed.output
    assert "  from     9 faults, 10 clients, 60 s\n  to       1 fault, 1 client" in failed.output
    assert "poison at 21.5 s for" in failed.output
    assert "poisoned: somebody drank it" in failed.output.partition("The last relevant events:")[2]
    repeat_seed, repeat_plan = (line.split(None, 1)[1] for line in failed.output.splitlines() if "  rerun " in line)
    assert repeat_seed == "quorate simulate --seed 5"
    assert repeat_plan == "quorate simulate --plan quorate-failure-5.plan.json"

    plan = read_plan(Path("quorate-failure-5.plan.json"))
    assert [injection.fault for injection in plan.injections] == [POISON]
    assert plan.client_numbers == (3,)
    with Path("quorate-failure-5.trace.jsonl").open("rb") as file:
        assert Trace.read(file).events[-1].kind == "violation"
    assert repeat_plan in Path("quorate-failure-5.html").read_text(encoding="utf-8")

    rerun = simulate(*shlex.split(repeat_seed)[2:], "--max-shrink-runs", "1", run=run_poisoned)
    assert "VIOLATION in seed 5 after 22.500 simulated s" in rerun.output
    write_plan(plan, Path("quorate-failure-5.plan.json"))
    rerun = simulate(*shlex.split(repeat_plan)[2:], run=run_poisoned)
    assert rerun.exit_code == 1
    assert "  check    poisoned" in rerun.output
    assert "Shrinking" not in rerun.output
    assert "The last relevant events:" in rerun.output
    assert read_plan(Path("quorate-failure-5.plan.json")) == plan


@pytest.mark.integration
def test_without_shrinking_the_whole_plan_is_written(simulate: SimulateCommand, tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    result = simulate("--seed", "5", "--no-shrink", "--output", "out", run=run_poisoned)
    assert result.exit_code == 1
    assert len(read_plan(Path("out/quorate-failure-5.plan.json")).injections) == 9
    assert sorted(file.name for file in Path("out").iterdir()) == [
        "quorate-failure-5.html",
        "quorate-failure-5.plan.json",
        "quorate-failure-5.trace.jsonl",
    ]


@pytest.mark.integration
def test_max_shrink_runs_limits_shrinking(simulate: SimulateCommand) -> None:
    result = simulate("--seed", "5", "--max-shrink-runs", "2", run=run_poisoned)
    assert "Shrunk in 2 runs:" in result.output
    assert len(read_plan(Path("quorate-failure-5.plan.json")).injections) > 1


@pytest.mark.integration
def test_keep_going_lists_all_and_shrinks_the_first_of_each_check(simulate: SimulateCommand) -> None:
    result = simulate("--seed", "10", "--seeds", "10", "--keep-going", run=run_failing_some_seeds)
    assert result.exit_code == 1
    assert re.findall(r"^ *(\d+)  (unlucky|fifteen) ", result.stdout, re.MULTILINE) == [
        ("13", "unlucky"), ("15", "fifteen"), ("17", "unlucky"),
    ]  # fmt: skip
    assert sorted(file.name for file in Path().glob("*.plan.json")) == [
        "quorate-failure-13.plan.json",
        "quorate-failure-15.plan.json",
    ]


@pytest.mark.integration
def test_failure_is_reported_as_json(simulate: SimulateCommand) -> None:
    result = simulate("--seed", "5", "--json", run=run_poisoned)
    assert result.exit_code == 1
    (failure,) = json.loads(result.stdout)["failures"]
    assert (failure["seed"], failure["check"], failure["message"]) == (5, "poisoned", "somebody drank it")
    assert failure["reproduce_command"] == "quorate simulate --seed 5"
    assert failure["reproduce_shrunk_command"] == "quorate simulate --plan quorate-failure-5.plan.json"
    assert all(Path(failure[name]).exists() for name in ("plan", "trace", "diagram"))


@pytest.mark.integration
def test_nondeterministic_run_is_a_violation(simulate: SimulateCommand) -> None:
    result = simulate(
        "--seeds", "6", "--faults", "none", "--jobs", "2", "--check-determinism", run=run_nondeterministic
    )
    assert result.exit_code == 1
    assert "  check    determinism\n" in result.output
    assert "  rerun    quorate simulate --seed 3 --faults none --check-determinism\n" in result.output
    assert not list(Path().glob("quorate-failure*"))


@pytest.mark.integration
def test_recorded_run_that_differs_prints_warning(simulate: SimulateCommand) -> None:
    """The failing run is recorded by running it again in a different process."""
    result = simulate("--seed", "3", "--faults", "none", "--no-shrink", run=run_failing_nondeterministic)
    assert "WARNING: the recorded run differs from the original" in result.output


@pytest.mark.integration
def test_exception_in_simulator_is_reported_as_violation(simulate: SimulateCommand) -> None:
    result = simulate("--seed", "2", "--faults", "none", "--no-shrink", run=run_raising)
    assert result.exit_code == 1
    assert "  check    error LookupError\n" in result.output
    assert "there is no such thing" in result.output


# --- progress and Ctrl-C -------------------------------------------------------------------------


@pytest.mark.integration
def test_ctrl_c_while_shrinking_leaves_the_smallest_plan_so_far(
    simulate: SimulateCommand, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(progress: ShrinkProgress, run: PlanRunner, jobs: int, *, on_tick: Callable[[], None]) -> None:
        progress.tries = 3
        progress.smallest = replace(progress.smallest, plan=Plan(seed=5, injections=(CULPRIT,)))
        raise KeyboardInterrupt

    monkeypatch.setattr(simulate_campaign, "shrink", interrupted)
    result = simulate("--seed", "5", run=run_poisoned)
    assert result.exit_code == 130
    assert "Shrunk in 3 runs:" in result.output
    assert "  plan     quorate-failure-5.plan.json\nInterrupted.\n" in result.output
    assert read_plan(Path("quorate-failure-5.plan.json")).injections == (CULPRIT,)


def end_campaign_after(monkeypatch: pytest.MonkeyPatch, summary: Summary, error: BaseException) -> None:
    def run_campaign(*arguments: object, **options: object) -> Iterator[Summary]:
        yield summary
        raise error

    monkeypatch.setattr(simulate_campaign, "run_campaign", run_campaign)


def test_violation_found_before_ctrl_c_is_reported(simulate: SimulateCommand, monkeypatch: pytest.MonkeyPatch) -> None:
    end_campaign_after(monkeypatch, Summary(Plan(seed=13), "unlucky", "it is 13"), KeyboardInterrupt())
    result = simulate("--seeds", "20")
    assert (result.exit_code, "VIOLATION in seed 13" in result.output) == (130, True)
    assert "rerun    quorate simulate --seed 13" in result.output and "Shrinking" not in result.output
    assert [failure["seed"] for failure in json.loads(simulate("--seeds", "20", "--json").stdout)["failures"]] == [13]


@pytest.mark.integration
def test_campaign_that_lost_its_cluster_says_that_it_is_incomplete(
    simulate: SimulateCommand, monkeypatch: pytest.MonkeyPatch
) -> None:
    end_campaign_after(monkeypatch, Summary(Plan(seed=0)), ClusterError("gone"))
    result = simulate("--seeds", "20", "--resume", "journal")
    assert result.exit_code == 69
    assert "Interrupted after 1 of 20 runs.\nRun the same command again to resume." in result.stdout


INTERRUPT_SCRIPT = """
from quorate.cli import main
from quorate.cli.common import progress
from quorate.cli.lab import simulate, simulate_campaign
from tests.components.cli.lab.test_simulate import FAULTS, find_injection_error, generate_plan
from tests.support.simulation.fake_runs import run_spinning
progress.LOG_INTERVAL_S = 0.0
simulate.load_simulator = lambda: simulate_campaign.SimulatorApi(
    run_spinning, generate_plan, FAULTS, find_injection_error, ("zookeeper",), ())
main.main(["simulate", "--seeds", "3", "--jobs", "2", "--faults", "none"], prog_name="quorate")
"""


@pytest.mark.integration
def test_ctrl_c_prints_partial_results_and_stops_workers(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", INTERRUPT_SCRIPT],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    ) as process:  # fmt: skip
        assert process.stderr is not None
        while not (line := process.stderr.readline()).startswith("2/3 seeds, 120 simulated s"):
            assert line, "the process exited before it was interrupted"
        os.killpg(process.pid, signal.SIGINT)  # Signal the workers too, as a terminal does.
        output, errors = process.communicate(timeout=scaled(60))
    # The output pipes reached EOF, so no worker process is still holding them open.
    assert process.returncode == 130, errors
    assert "Interrupted after 2 of 3 runs.\n2 runs, 120 simulated s" in output
    assert "Traceback" not in errors


@pytest.mark.integration
def test_resumed_campaign_has_the_same_results_and_repeats_no_seed(simulate: SimulateCommand, tmp_path: Path) -> None:
    journal = tmp_path / "journal"
    arguments = ("--seeds", "5", "--jobs", "1", "--json", "--resume", str(journal))
    expected = json.loads(simulate(*arguments).stdout)
    lines = journal.read_bytes().splitlines(keepends=True)
    journal.write_bytes(b"".join([lines[0], lines[3], lines[5], lines[1][:20]]))
    resumed = json.loads(simulate(*arguments, run=run_raising).stdout)  # Seeds 2 and 4 would fail if they ran again.
    assert resumed | {"elapsed_s": 0} == expected | {"elapsed_s": 0}
    refused = simulate(*arguments, "--nodes", "5")
    assert (refused.exit_code, "nodes was 3 and is now 5" in refused.stderr) == (2, True)


@pytest.mark.integration
def test_resumed_campaign_still_stops_at_its_first_violation(simulate: SimulateCommand, tmp_path: Path) -> None:
    arguments = (
        "--seed",
        "12",
        "--seeds",
        "5",
        "--jobs",
        "1",
        "--json",
        "--no-shrink",
        "--resume",
        str(tmp_path / "j"),
    )
    for _ in range(2):
        result = simulate(*arguments, run=run_failing_some_seeds)
        assert (result.exit_code, list(json.loads(result.stdout)["digests"])) == (1, ["12", "13"])
