"""Tests `quorate exercise` with correct, wrong and defective solutions."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from quorate.cli.main import main
from quorate.lab.exercises import solution
from quorate.lab.exercises.check import EXERCISES
from tests.support.exercise_solutions import CORRECTIONS, edit, reference, starter

PAXOS, RAFT, TWO_PHASE, LOCK = EXERCISES
STUBBORN_LOOP = "exec('while True:\\n try:\\n  while True: pass\\n except BaseException: pass')"


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def run(*arguments: str, exit_code: int = 0) -> str:
    result = CliRunner().invoke(main, ["exercise", *arguments], catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result.output


def check(source: str, exit_code: int = 1) -> str:
    Path("mine.py").write_text(source)
    return run("check", "mine.py", exit_code=exit_code)


def test_exercises_are_listed() -> None:
    assert run() == run("list")
    assert all(name in run() for name in EXERCISES)


def test_start_never_overwrites() -> None:
    Path("raft_rules.py").write_text("my work")
    assert "already exists" in run("start", RAFT, exit_code=1)
    assert Path("raft_rules.py").read_text() == "my work"


@pytest.mark.integration
@pytest.mark.parametrize("name", EXERCISES)
def test_reference_solution_passes(name: str) -> None:
    assert check(reference(name), exit_code=0).startswith("Passed")
    assert os.listdir() == ["mine.py"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "change"),
    [
        (PAXOS, ("< self.promised:\n            return False,", "<= self.promised:\n            return False,")),
        (RAFT, ("== leader_term", ">= leader_term - 1 or copies == cluster_size")),
        (TWO_PHASE, (CORRECTIONS[TWO_PHASE][1][1], "None")),
        (LOCK, ("return self.on_write(token)", "return self.on_write(token) or True")),
    ],
)
def test_correct_solution_with_other_answers_passes(name: str, change: tuple[str, str]) -> None:
    check(edit(reference(name), change), exit_code=0)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "violated", "max_steps"),
    [
        (PAXOS, "agreement", 35),
        (RAFT, "leader completeness", 35),
        (TWO_PHASE, "agreement", 15),
        (LOCK, "lost update", 15),
    ],
)
def test_starter_fails_with_a_short_run_for_the_player(name: str, violated: str, max_steps: int) -> None:
    run("start", name)
    [file] = Path.cwd().iterdir()
    steps, _, verdict = run("check", file.name, exit_code=1).partition("\nFailed: ")
    assert len(steps.splitlines()) <= max_steps
    assert str(EXERCISES[name].explanations[violated]) in " ".join(verdict.split())
    page = file.with_suffix(".failure.html")
    assert page.as_uri() in verdict
    assert f"{violated}: " in page.read_text(encoding="utf-8")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "change", "violated"),
    [
        (PAXOS, CORRECTIONS[PAXOS][1][::-1], "agreement"),
        (PAXOS, ("ballot < self.promised", "True"), "progress"),
        (PAXOS, (CORRECTIONS[PAXOS][0][1], 'value != self.disk["accepted"][1]'), "report"),
        (RAFT, CORRECTIONS[RAFT][1][::-1], "leader completeness"),
        (RAFT, ("voter.voted_for not in (None, candidate.id)", "False"), "one vote per term"),
        (RAFT, ("candidate.term < voter.term", "True"), "no leader"),
        (RAFT, ("copies > cluster_size // 2", "copies == cluster_size"), "no commit"),
        (TWO_PHASE, CORRECTIONS[TWO_PHASE][1][::-1], "agreement"),
        (TWO_PHASE, ("self.disk = disk", "self.disk = globals()"), "durability"),
        (TWO_PHASE, ("if can_commit", "if True"), "vote"),
        (TWO_PHASE, ("if can_commit", "if False"), "progress"),
        (LOCK, CORRECTIONS[LOCK][1][::-1], "lost update"),
        (LOCK, ("token < ", "token <= "), "progress"),
        (LOCK, (CORRECTIONS[LOCK][1][1], "import time; self.token = time.monotonic_ns()"), "token source"),
        (LOCK, ('self.disk.get("token", 0) + 1', '__import__("time").monotonic_ns()'), "token source"),
    ],
)
def test_wrong_solution_is_explained(name: str, change: tuple[str, str], violated: str) -> None:
    output = check(edit(reference(name), change))
    assert f"Failed: {EXERCISES[name].explanations[violated]} {violated}: " in " ".join(output.split())


@pytest.mark.integration
def test_old_raft_entry_on_four_of_five_nodes_can_be_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.lab.exercises.check._shrink", lambda exercise, new_trial, failure: failure)
    source = edit(reference(RAFT), ("== leader_term", "== leader_term or copies > cluster_size // 2 + 1"))
    assert "leader completeness: node 5 was elected in term 4" in check(source)


@pytest.mark.integration
@pytest.mark.parametrize("at_import", [False, True])
@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("1 / 0", "raised ZeroDivisionError"),
        ("if if", "SyntaxError"),
        ("import sys; sys.exit(0)", "called sys.exit()"),
        ("input()", "cannot read from the terminal"),
        (STUBBORN_LOOP, "endless loop"),
        ("import itertools; sum(itertools.count())", "endless loop"),
    ],
)
def test_error_names_the_line(code: str, message: str, at_import: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(solution, "CALL_CPU_LIMIT_S", 0.3)
    source = starter(LOCK) + code if at_import else edit(starter(LOCK), ("self.token += 1", code))
    line = source.partition(code)[0].count("\n") + 1
    output = check(source)
    assert f"mine.py, line {line}: " in output
    assert message in output
    assert f"{line} | {code}" in output


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("return self.token", "return '1'", "line 20: on_grant() must return an int, not '1'"),
        ("def on_grant", "def grant", "must have the method on_grant"),
        ("class Storage", "class Store", "must define the class Storage"),
        ("EXERCISE", "NAME", "needs the line EXERCISE"),
        ("self.token += 1", "import os; os._exit(0)", "ended with exit code 0"),
        ("self.token += 1", "self.token += 1; print('hello')", "with token 1.\n      | hello\n"),
    ],
)
def test_output_helps_to_debug(old: str, new: str, message: str) -> None:
    assert message in check(edit(starter(LOCK), (old, new)))


def check_result(name: str, method: str, result: str) -> str:
    """Check a solution in which `method` returns the expression `result`."""
    return check(re.sub(rf"def {method}\(.*\n", lambda line: f"{line[0]}        return {result}\n", reference(name)))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "method"), [(PAXOS, "on_prepare"), (RAFT, "can_vote"), (TWO_PHASE, "on_prepare"), (LOCK, "on_grant")]
)
@pytest.mark.parametrize(
    ("result", "message"),
    [
        ("None", "must return .*, not None"),
        ("[{}]", "must return"),
        ("True, ((1, 1), chr(0xD800))", "must return"),
        ("10**5000", "(must return|Exceeds the limit)"),
        ("True, ((10**5000, 1), 'A')", "(must return|Exceeds the limit)"),
        ("print(chr(0xD800))", "must return"),
        ("__import__('sys').stdout.close()", "must return"),
        ("missing", "raised NameError"),
        ("exec('raise ValueError(chr(0xD800))')", "raised ValueError"),
        ("__import__('sys').exit()", "called sys.exit"),
    ],
)
def test_bad_result_names_the_method(name: str, method: str, result: str, message: str) -> None:
    assert re.search(rf"mine.py, line \d+: .*{method}\(.* {message}", check_result(name, method, result))


def test_result_that_breaks_the_protocol_is_reported() -> None:
    output = check_result(PAXOS, "on_prepare", "True, ((1, 1), type('Odd', (str,), {'encode': None})())")
    assert "mine.py: the check cannot continue with your code's results: TypeError" in output


@pytest.mark.integration
def test_ctrl_c_leaves_no_traceback_and_no_process() -> None:
    Path("mine.py").write_text("import os, signal\nos.killpg(0, signal.SIGINT)\nsignal.pause()")
    with subprocess.Popen(
        [sys.executable, "-m", "quorate", "exercise", "check", "mine.py"],
        stderr=subprocess.PIPE,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # A background job ignores it.
    ) as process:
        assert process.communicate()[1] == b""
    assert process.returncode == 130
    with pytest.raises(ProcessLookupError):
        os.killpg(process.pid, 0)
