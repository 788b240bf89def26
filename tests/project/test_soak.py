"""Tests that `make soak` resumes its steps and keeps their results, and that the evidence page reports them."""

from __future__ import annotations

import runpy
import shutil
import subprocess
from pathlib import Path

import pytest

from quorate.simulation.faults import FAULTS
from quorate.simulation.runner.campaign import FULL_COVERAGE_MIN_RUNS
from quorate.simulation.runner.fault_generator import RARE_SCENARIO_MIN_RUN_S
from quorate.simulation.runner.run import FAULTS_START_S
from quorate.simulation.workloads.registry import SERVICES
from scripts.benchmarks.run import RunError
from scripts.soak import catalog
from scripts.soak.__main__ import main
from scripts.soak.catalog import CAMPAIGNS, FIRST_SEED, GUARANTEES, OUTSIDE_SUITES, SEEDS, STEPS, Campaign, Step
from scripts.soak.page import MISSING, PAGE
from scripts.soak.results import RESULTS_DIR, Outcome, Results, Run, current_runs, load_results
from scripts.soak.run import Recorder, command_line, portable_journal, read_journal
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


def page(root: Path) -> str:
    main(["page"], root)
    return (root / PAGE).read_text()


def link(name: str, commit: str) -> str:
    return f"[{name}](../../{RESULTS_DIR}/{commit[:12]}.json)"


def record(root: Path, name: str, outcome: Outcome, exit_code: int | None = 0, first_seed: int = FIRST_SEED) -> None:
    """Record a run of a step on the next of the commits c0, c1 and so on."""
    number, command = len(load_results(root)), next(step.command for step in STEPS if step.name == name)
    run = Run(name, command, str(2000 + number), "build", exit_codes=[exit_code], outcome=outcome)
    Results(f"c{number}", [run], first_seed).save(root)


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    commit(tmp_path, {PAGE: (ROOT / PAGE).read_text(), "resume.py": (ROOT / "tests/support/resume.py").read_text()})
    return tmp_path


def test_catalog_has_enough_distinct_seeds_and_names_existing_files() -> None:
    seeds = [seed for each in SEEDS.values() for seed in each]
    assert len(set(seeds)) == len(seeds) >= 2000 and min(seeds) >= 100_000
    assert all((ROOT / "tests/compat" / file).exists() for _, _, file in OUTSIDE_SUITES)


@pytest.mark.integration
@pytest.mark.parametrize("target", ["soak-tests", "deployment"])
def test_step_installs_its_programs_without_the_earlier_steps(target: str) -> None:
    commands = subprocess.check_output([require_program("make"), "--dry-run", target, "CI=yes"], cwd=ROOT, text=True)
    assert "scripts/install-from-conda.sh" in commands.splitlines()


def test_options_are_appended_to_the_arguments_of_a_make_target() -> None:
    assert command_line("make a ARGS=b", ["--c"]) == ["make", "a", "ARGS=b --c"]
    assert command_line("make a B=1", ["--c"]) == ["make", "a", "B=1", "ARGS= --c"]


@pytest.mark.integration
def test_killed_tests_resume_and_their_failure_stays_on_record(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scripts.soak.page.STEPS", [TESTS])
    commit(root, {"tests/compat/zookeeper/test_kazoo_suite.py": SUITE, "tests/z/test_z.py": FAIL_AND_DIE_ONCE})
    assert not Recorder(root).run([TESTS])
    compat = link("compat", Recorder(root).commit)
    assert f"{compat} incomplete, with failures" in page(root)
    for _ in range(2):
        assert not Recorder(root).run([TESTS])
        assert [run.exit_codes for run in runs(root)] == [[-9, 1]]
    (root / "ran").unlink()
    assert Recorder(root).run([TESTS], again=True)
    assert runs(root)[0].outcome.counts == {"passed": 2, "failed": 1}
    assert "def test_flaky" in (root / runs(root)[0].directory / "journal.jsonl").read_text()
    text = page(root)
    assert f"{compat} passed" in text and runs(root)[0].outcome.failures == {"tests/z/test_z.py::test_flaky": "failed"}
    assert "1 passed, 7 upstream passed" in text and f"test_nomad.py): {MISSING}" in text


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
def test_campaign_resumes_from_its_committed_record(root: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    step = Step("consul", "campaign", Campaign("--duration 1 --rate 5 --faults crash").command(range(2)))
    assert Recorder(root).run([step])
    ((source, results),) = load_results(root).items()
    (run,) = results.runs
    expected = run.outcome
    assert expected.details["faults"]["silent-nodes outages"]
    run.journal, run.outcome, run.exit_codes = portable_journal(root / run.directory)[:2], Outcome(), [None]
    results.save(root)
    name = f"{RESULTS_DIR}/{source[:12]}.json"
    assert commit(root, {name: (root / name).read_text()}) == source
    clone = tmp_path_factory.mktemp("clone")
    subprocess.run(["git", "clone", root, clone], check=True)
    assert Recorder(clone).run([step])
    assert [(each.exit_codes, each.outcome, each.journal) for each in runs(clone)] == [([None, 0], expected, [])]
    assert read_journal(clone / run.directory)[1]["real_s"] == read_journal(root / run.directory)[1]["real_s"]


@pytest.mark.integration
def test_only_a_current_pass_on_an_ancestor_is_skipped(root: Path) -> None:
    steps = [Step("good", "plain", "good"), Step("bad", "plain", "bad")]
    first = commit(root, {"good.py": "", "bad.py": "raise SystemExit(1)"})
    assert not Recorder(root).run(steps)
    for fix in ("", "# A sibling of the first fix."):
        subprocess.run(["git", "checkout", first], cwd=root, check=True)
        commit(root, {"bad.py": fix})
        assert Recorder(root).run(steps)
        assert [run.step for run in runs(root)] == ["bad"]
    commit(root, {"good.py": "raise SystemExit(1)"})
    assert not Recorder(root).run(steps[:1], again=True)
    commit(root, {"good.py": ""})
    assert Recorder(root).run([steps[0], Step("bad", "plain", "bad --longer")])
    assert [run.step for run in runs(root)] == ["good", "bad"]


@pytest.mark.parametrize(
    ("outcome", "exit_code", "has_failed"),
    [
        (Outcome(True, details={"faults": {}}), 1, True),
        (Outcome(failures={"seed 1": "stall"}), None, True),
        (Outcome(), 1, True),
        (Outcome(), 130, False),
    ],
)
def test_page_shows_the_latest_result(root: Path, outcome: Outcome, exit_code: int | None, has_failed: bool) -> None:
    passed = Outcome(True, details={"faults": {"crash": 2, "isolation outages": 1, "snapshot": 7}})
    record(root, "eventual", passed, first_seed=FIRST_SEED - 100_000)
    assert f"equal | {MISSING} |" in page(root) and "**0 of " in page(root)
    record(root, "eventual", passed)
    totals = f"with 3 faults, 7 routine operations: {link('eventual', 'c1')}."
    assert totals in page(root) and "**incomplete**: 1 of " in page(root)
    record(root, "eventual", outcome, exit_code)
    text = page(root)
    if has_failed:
        assert "equal | **failed** |" in text and f"**Failed:** {link('eventual', 'c2')}." in text
        assert "No campaign has passed" in text
    else:
        assert "equal | passed |" in text and totals in text and "Failed" not in text


def test_page_names_the_steps_without_a_full_run(root: Path) -> None:
    for step in STEPS:
        record(root, step.name, Outcome(step.name not in ("jobs", "crash")))
    assert "**No full run yet:** crash, jobs." in page(root)


@pytest.mark.parametrize("exit_code", [0, 1])
def test_page_stays_short_if_every_step_has_its_own_commit(root: Path, exit_code: int) -> None:
    recorded = current_runs(load_results(ROOT).values(), STEPS)
    for step in STEPS:
        outcome = recorded[step.name][1].outcome if step.name in recorded else Outcome(True)
        record(root, step.name, outcome, exit_code)
    assert len(page(root).split()) <= 1400


def test_guarantee_does_not_hide_skipped_tests(root: Path) -> None:
    record(root, "twophase", Outcome(True, details={"faults": {}}))
    record(root, "soak-tests", Outcome(True, {"passed": 600, "skipped": 2}))
    assert "real databases | passed, **except 2 skipped in soak-tests** |" in page(root)


def test_page_shows_the_figures_that_tests_recorded(root: Path) -> None:
    files = {"a.py": {"passed": 3}, "b.py": {"passed": 4, "machine kills": 5}}
    record(root, "virtual-machines", Outcome(True, {"passed": 7}, details=files))
    assert "passed**: 7 passed, 5 machine kills." in page(root)


def test_step_cannot_import_from_another_checkout(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(root, {"other/check.py": ""})
    monkeypatch.setenv("PYTHONPATH", str(root / "other"))
    assert not Recorder(root).run([Step("check", "plain", "check")])


def test_smoke_check_allows_for_an_emulated_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_TEST_TIME_SCALE", "10")
    assert runpy.run_path(str(ROOT / "tests/support/installation/smoke_check.py"))["TIMEOUT_S"] == 600


def test_evidence_page_matches_the_records(root: Path) -> None:
    shutil.copytree(ROOT / RESULTS_DIR, root / RESULTS_DIR)
    assert page(root) == (ROOT / PAGE).read_text(), "run `python -m scripts.soak page`"


def test_every_injected_event_is_either_a_fault_or_a_routine_operation() -> None:
    assert sorted([*catalog.FAULTS, *catalog.ROUTINE_OPERATIONS]) == sorted([*FAULTS, *catalog.OUTAGES])


def test_steps_cover_every_workload_and_guarantee() -> None:
    workloads = {campaign.options.split("--service ")[1].split()[0] for campaign in CAMPAIGNS.values()}
    assert workloads == {"all", *SERVICES}
    for _, _, names in GUARANTEES:
        assert names and {*names} <= {step.name for step in STEPS}


def test_campaigns_that_require_every_fault_are_long_enough_for_rare_scenarios() -> None:
    for name, campaign in CAMPAIGNS.items():
        options = campaign.options.split()
        if len(SEEDS[name]) >= FULL_COVERAGE_MIN_RUNS and "--duration" in options and "--faults" not in options:
            duration_s = float(options[options.index("--duration") + 1])
            assert duration_s - FAULTS_START_S >= RARE_SCENARIO_MIN_RUN_S, name
