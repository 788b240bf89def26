"""Tests that `make soak` resumes its steps and keeps their results, and that the evidence page reports them."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from quorate.simulation.runner.campaign import FULL_COVERAGE_MIN_RUNS
from quorate.simulation.runner.fault_generator import RARE_SCENARIO_MIN_RUN_S
from quorate.simulation.runner.run import FAULTS_START_S
from scripts.benchmarks.run import RunError
from scripts.soak.__main__ import main
from scripts.soak.catalog import CAMPAIGNS, OUTSIDE_SUITES, SEEDS, Campaign, Step
from scripts.soak.page import MISSING, PAGE
from scripts.soak.results import Outcome, Results, Run, load_results
from scripts.soak.run import Recorder, command_line
from tests.support.paths import ROOT
from tests.support.programs import require_program

TESTS = Step("compat", "tests", "pytest -p resume")
SUITE = """
def test_suite(record_property):
    open("ran", "x").close()  # A second execution fails.
    record_property("upstream passed", 7)
"""
FAIL_AND_DIE_ONCE = """
import os
def test_flaky():
    assert os.path.exists("killed")
def test_die():
    if not os.path.exists("killed"):
        open("killed", "x").close()
        os.kill(os.getpid(), 9)
"""


def commit(root: Path, files: dict[str, str]) -> str:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    git = [require_program("git"), "-c", "user.name=Test", "-c", "user.email=test@example.com"]
    for arguments in (["init"], ["add", *files], ["commit", "--no-gpg-sign", "-m", "Test"]):
        subprocess.run([*git, *arguments], cwd=root, check=True)
    return Recorder(root).commit


def runs(root: Path) -> list[Run]:
    return load_results(root)[Recorder(root).commit].runs


def page(root: Path, candidate: str) -> str:
    main(["page", candidate], root)
    return (root / PAGE).read_text()


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    commit(tmp_path, {PAGE: (ROOT / PAGE).read_text(), "resume.py": (ROOT / "tests/support/resume.py").read_text()})
    return tmp_path


def test_catalog_has_enough_distinct_seeds_and_names_existing_files() -> None:
    seeds = [seed for each in SEEDS.values() for seed in each]
    assert len(set(seeds)) == len(seeds) >= 2000 and min(seeds) >= 100_000
    assert all((ROOT / "tests/compat" / file).exists() for _, _, file in OUTSIDE_SUITES)


@pytest.mark.parametrize("target", ["soak-tests", "deployment"])
def test_step_installs_its_programs_without_the_earlier_steps(target: str) -> None:
    commands = subprocess.check_output([require_program("make"), "--dry-run", target, "CI=yes"], cwd=ROOT, text=True)
    assert "scripts/install-from-conda.sh" in commands.splitlines()


def test_options_are_appended_to_the_arguments_of_a_make_target() -> None:
    assert command_line("make a ARGS=b", ["--c"]) == ["make", "a", "ARGS=b --c"]
    assert command_line("make a B=1", ["--c"]) == ["make", "a", "B=1", "ARGS= --c"]


@pytest.mark.integration
def test_killed_tests_resume_and_their_failure_stays_on_record(root: Path) -> None:
    first = commit(root, {"tests/compat/zookeeper/test_kazoo_suite.py": SUITE, "tests/z/test_z.py": FAIL_AND_DIE_ONCE})
    assert not Recorder(root).run([TESTS])
    assert f"| compat | {MISSING}" in page(root, first)
    for _ in range(2):
        assert not Recorder(root).run([TESTS])
        assert [run.exit_codes for run in runs(root)] == [[-9, 1]]
    (root / "ran").unlink()
    assert Recorder(root).run([TESTS], again=True)
    assert runs(root)[0].outcome.counts == {"passed": 2, "failed": 1}
    text = page(root, first)
    assert "passed in the last of 2 runs" in text and "test_flaky`: failed" in text
    assert "1 passed, 7 upstream passed" in text and f"| Nomad | {MISSING}" in text and "## Defects found" in text


@pytest.mark.integration
def test_skipped_tests_and_changed_source_are_no_evidence(root: Path) -> None:
    commit(root, {"test_a.py": "import pytest\ndef test_a(): pytest.skip()"})
    assert not Recorder(root).run([TESTS])
    shutil.rmtree(root / "build")
    assert not Recorder(root).run([TESTS])
    assert [run.status for run in runs(root)] == ["incomplete"] * 2
    commit(root, {"test_a.py": "def test_a(): open(__file__, 'w').close()"})
    assert not Recorder(root).run([TESTS])
    assert [run.source_changed for run in runs(root)] == [True]
    with pytest.raises(RunError, match="differs from commit"):
        Recorder(root).run([TESTS])


@pytest.mark.soak
@pytest.mark.processes
def test_rerun_on_a_later_commit_is_listed_but_not_counted(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    campaign = Campaign("--duration 1 --rate 5 --faults crash --no-liveness")
    monkeypatch.setitem(CAMPAIGNS, "consul", campaign)
    monkeypatch.setitem(SEEDS, "consul", range(2))
    first = Recorder(root)
    assert first.run([Step("consul", "campaign", campaign.command(range(2)))])
    later = commit(root, {"fix": ""})
    assert main(["run", "--rerun", "1"], root) == 0
    assert [run.command for run in runs(root)] == [campaign.command(range(1, 2)), campaign.command(range(1))]
    assert f"The campaigns have {MISSING}" in page(root, later)
    text = page(root, first.commit)
    assert "They total 2 seeds" in text and text.count(later[:12]) == 4


def test_page_shows_the_latest_rerun_even_if_it_failed(root: Path) -> None:
    failed = Outcome(True, {"survived": 6}, dict.fromkeys("abcdef", "survived"))
    for name, step, date, outcome in (
        ("earlier", "crash", "2001", Outcome(True)),
        ("candidate", "mutants", "2002", failed),
        ("fix", "mutants", "2003", Outcome(True)),
        ("another-fix", "mutants", "2004", failed),
    ):
        Results(name, [Run(step, "make", date, "build", exit_codes=[0], outcome=outcome)]).save(root)
    reruns, history = page(root, "candidate").split("## Reruns after fixes")[1].split("## All recorded runs")
    assert reruns.strip().endswith("--- |\n| mutants | `another-fix` | failed | 6 survived |")
    assert "[6 failures](../../tests/soak-results/candidate.json)" in history


def test_campaigns_that_require_every_fault_are_long_enough_for_rare_scenarios() -> None:
    for name, campaign in CAMPAIGNS.items():
        options = campaign.options.split()
        if len(SEEDS[name]) >= FULL_COVERAGE_MIN_RUNS and "--duration" in options and "--faults" not in options:
            duration_s = float(options[options.index("--duration") + 1])
            assert duration_s - FAULTS_START_S >= RARE_SCENARIO_MIN_RUN_S, name
