"""Tests for the mutation runner, using fake workers that print canned results."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from quorate.simulation.runtime.violation import Violation
from tests.mutation import report
from tests.mutation.__main__ import EXIT_NOT_FINISHED, exit_status, journal_path, run_until_stopped
from tests.mutation.campaign import to_finding
from tests.mutation.mutant import Mutant
from tests.mutation.records import Journal, SeedResult, read_seeds
from tests.mutation.runner import MAX_FAILED_CONTROLS, Job, MutantSearch
from tests.mutation.worker import CONTROL_PREFIX
from tests.support.paths import ROOT

pytestmark = pytest.mark.integration


CONTROL = CONTROL_PREFIX + "raft/zookeeper"
FAKE_WORKER = """
import json, os, signal, sys
name, seeds, time_slice_s, actions = json.loads(sys.argv[1])
for count, seed in enumerate(seeds, 1):
    action = actions.get(str(seed), "pass")
    if action == "exit":
        sys.exit("no such module")
    if action.startswith("SIG"):
        os.kill(os.getppid(), signal.Signals[action])
    if action not in ("pass", "fail", "crash"):
        signal.pause()
    check = {"fail": "safety", "crash": "node failed"}.get(action)
    finding = check and {"seed": seed, "check": check, "text": "two leaders"}
    print(json.dumps({"name": name, "seed": seed, "cpu_s": 5, "finding": finding}), flush=True)
    if finding or 5 * count >= time_slice_s:
        break
"""
"""A seed passes unless its action is "fail", "crash", "exit", "block", or a signal to send to the runner."""


def search(
    directory: Path,
    actions: Mapping[str, Mapping[int, str]],
    *,
    recorded: Mapping[str, int] | None = None,
    workers: int = 1,
    time_limit_s: float = 600,
) -> MutantSearch:
    def command(job: Job) -> list[str]:
        arguments = [job.name, job.seeds, job.time_slice_s, actions.get(job.name, {})]
        return [sys.executable, "-I", "-S", "-c", FAKE_WORKER, json.dumps(arguments)]

    (directory / "seeds").write_text(json.dumps(recorded or {}))
    mutants = [Mutant(name, "", (), check="safety") for name in actions if name != CONTROL]
    result = MutantSearch(mutants, 6, directory / "seeds", Journal(directory / "journal"), command, print)
    asyncio.run(run_until_stopped(result, workers, time_limit_s))
    return result


def descriptions(result: MutantSearch) -> list[str]:
    return [report.describe(result.outcome(mutant)) for mutant in result.mutants]


def finished_runs(directory: Path) -> list[tuple[str, int]]:
    return [(run["name"], run["seed"]) for run in map(json.loads, (directory / "journal").read_text().splitlines())]


@pytest.mark.parametrize("workers", [1, 4])
def test_found_seeds_are_saved_in_order_and_share_control_runs(tmp_path: Path, workers: int) -> None:
    actions = {"c": {0: "fail"}, "b": {0: "fail"}, "a": {5: "fail"}, "never": {}}
    result = search(tmp_path, actions, recorded={"other": 9}, workers=workers)
    assert list(read_seeds(tmp_path / "seeds").items()) == [("a", 5), ("b", 0), ("c", 0), ("other", 9)]
    assert [seed for name, seed in finished_runs(tmp_path) if name == CONTROL] == [0, 5]
    assert report.summary(result).endswith(
        "3 found, 1 survived, 0 wrong check, 0 not finished (14 runs, 2 control runs, 80 CPU s)\nsurvived: never"
    )
    assert exit_status(result) == 1


def test_recorded_seed_is_tried_first_and_replaced_if_outdated(tmp_path: Path) -> None:
    result = search(tmp_path, {"a": {0: "fail", 4: "fail"}, "b": {0: "fail"}}, recorded={"a": 4, "b": 77})
    assert finished_runs(tmp_path) == [("a", 4), (CONTROL, 4), ("b", 77), ("b", 4), ("b", 0), (CONTROL, 0)]
    assert read_seeds(tmp_path / "seeds") == {"a": 4, "b": 0}
    assert exit_status(result) == 0


def test_only_the_named_check_finds_a_mutant(tmp_path: Path) -> None:
    result = search(tmp_path, {"a": {0: "crash", 1: "fail"}, "b": {0: "crash"}})
    assert descriptions(result) == ["found by seed 1: safety", "wrong check: expected safety, but got node failed"]
    assert read_seeds(tmp_path / "seeds") == {"a": 1}
    assert exit_status(result) == 1


@pytest.mark.parametrize(
    ("error", "check"),
    [(NameError("x"), "error NameError"), (TypeError("x"), "error TypeError"), (OSError("x"), "node failed")],
)
def test_broken_code_is_not_attributed_to_the_check_that_reports_it(error: Exception, check: str) -> None:
    for violation in (Violation("node failed", "").caused_by(error), Violation("node failed", repr(error))):
        assert to_finding(0, violation.check, violation).check == check


def test_search_is_breadth_first(tmp_path: Path) -> None:
    search(tmp_path, {"hard": {}, "easy": {1: "fail"}})
    assert finished_runs(tmp_path)[:5] == [("hard", 0), ("easy", 0), ("hard", 1), ("easy", 1), (CONTROL, 1)]


def test_time_limit_is_neither_a_finding_nor_a_survival(tmp_path: Path) -> None:
    result = search(tmp_path, {"slow": {0: "block"}, "waiting": {}}, time_limit_s=0.2)
    assert descriptions(result) == ["not finished", "not finished"]
    assert exit_status(result) == EXIT_NOT_FINISHED


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_search_resumes_without_repeating_a_seed(tmp_path: Path, signum: signal.Signals) -> None:
    actions = {"a": {0: "fail"}, "b": {1: "fail"}}
    result = search(tmp_path, actions | {CONTROL: {1: signum.name}})
    assert descriptions(result) == ["found by seed 0: safety", "not finished: seed 1 fails, but has no control run"]
    assert read_seeds(tmp_path / "seeds") == {"a": 0}
    assert exit_status(search(tmp_path, actions)) == 0
    assert finished_runs(tmp_path) == [("a", 0), (CONTROL, 0), ("b", 0), ("b", 1), (CONTROL, 1)]


def test_journal_discards_torn_line(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    path.write_text('{"name": "a", "seed": 0, "cpu_s": 1}\n{"name": "a", "se')
    Journal(path).append(SeedResult("a", 1, 1.0))
    assert list(Journal(path).results["a"]) == [0, 1]


def test_journal_is_not_reused_for_other_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.mutation.__main__.ROOT", tmp_path)
    (tmp_path / "src/quorate").mkdir(parents=True)
    before = journal_path(tmp_path, None)
    assert before == journal_path(tmp_path, None) != journal_path(tmp_path, 5.0)
    (tmp_path / "src/quorate/new.py").touch()
    assert journal_path(tmp_path, None) != before


def test_seed_that_fails_without_the_mutant_is_skipped_and_reported(tmp_path: Path) -> None:
    result = search(tmp_path, {"a": {0: "fail", 1: "fail"}, CONTROL: {0: "fail"}})
    assert descriptions(result) == ["found by seed 1: safety"]
    assert "the unmutated code fails seed 0" in report.summary(result)
    assert exit_status(result) == 1


def test_broken_campaign_is_abandoned(tmp_path: Path) -> None:
    always = dict.fromkeys(range(20), "fail")
    assert descriptions(search(tmp_path, {"a": always, CONTROL: always})) == ["not finished"]
    assert len(finished_runs(tmp_path)) == 2 * MAX_FAILED_CONTROLS
    assert read_seeds(tmp_path / "seeds") == {}


def test_worker_failure_is_not_a_finding(tmp_path: Path) -> None:
    result = search(tmp_path, {"bad": {1: "exit"}})
    assert descriptions(result) == ["not finished"]
    assert "no such module" in report.summary(result)
    assert exit_status(result) == 1


HANGING_WORKER = """
import sys, time
from tests.mutation import campaign, worker
def run(name, seed, duration_s):
    if seed == 0:
        time.sleep(2 * worker.SEED_CPU_LIMIT_S)
    while seed == 1 and not name.startswith(worker.CONTROL_PREFIX):
        pass
worker.SEED_CPU_LIMIT_S, worker.load, campaign.run = 0.2, str, run
worker.run_seeds(sys.argv[1], list(map(int, sys.argv[2:])), 60, None)
"""
"""The real worker with a campaign whose seed 0 gets no CPU for a while, and whose seed 1 loops with the mutant."""


def test_only_cpu_time_counts_towards_a_hang(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def command(job: Job) -> list[str]:
        return [sys.executable, "-c", HANGING_WORKER, job.name, *map(str, job.seeds)]

    monkeypatch.chdir(ROOT)
    (tmp_path / "seeds").write_text("{}")
    mutant = Mutant("loops", "", (), check="hang")
    result = MutantSearch([mutant], 2, tmp_path / "seeds", Journal(tmp_path / "journal"), command, print)
    asyncio.run(result.run(1))
    assert descriptions(result) == ["found by seed 1: hang"]
