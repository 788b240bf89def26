"""Tests for the output and exit codes of `quorate check-history`."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.lab.check_history import EPILOG
from quorate.cli.main import main

VALID = """\
{"type": "invoke", "process": 0, "f": "put", "key": "x", "value": 1}
{"type": "ok", "process": 0, "f": "put", "key": "x", "value": 1}
{"type": "invoke", "process": 2, "f": "put", "key": "x", "value": 2}
{"type": "invoke", "process": 1, "f": "get", "key": "x"}
{"type": "ok", "process": 1, "f": "get", "key": "x", "value": 2}
"""
INVALID = (
    VALID
    + """\
{"type": "invoke", "process": 1, "f": "get", "key": "x"}
{"type": "ok", "process": 1, "f": "get", "key": "x", "value": 1}
"""
)
HARD = "".join(
    f'{{"type": "invoke", "process": {number}, "f": "append", "key": "x", "value": "{number}"}}\n'
    for number in range(9)
)
HARD += '{"type": "invoke", "process": 10, "f": "put", "key": "x", "value": ""}\n'
HARD += '{"type": "invoke", "process": 11, "f": "get", "key": "x"}\n'
HARD += '{"type": "ok", "process": 11, "f": "get", "key": "x", "value": "z"}\n'
EDN = "{:process 0, :type :invoke, :f :write, :value [3 4]}\n{:process 0, :type :ok, :f :write, :value [3 4]}\n"


def check(*arguments: str | Path, stdin: str | bytes = "") -> Result:
    return CliRunner().invoke(main, ["check-history", *map(str, arguments)], input=stdin)


def test_valid_history_exits_with_0(tmp_path: Path) -> None:
    file = tmp_path / "history.jsonl"
    file.write_text(VALID)
    result = check(file, "--model", "kv")
    assert result.exit_code == 0
    assert result.output.startswith("valid: 3 operations of a kv, ")


def test_invalid_history_prints_counterexample() -> None:
    result = check("-", "--model", "kv", stdin=INVALID)
    assert result.exit_code == 1
    lines = result.output.splitlines()
    assert lines[0].startswith("invalid: 4 operations of a kv, ")
    assert lines[2] == 'These 4 operations on key "x" cannot be linearized, regardless of the other operations:'
    assert lines[4:9] == [
        "line  process  operation                time",
        "   1        0  put 1                    |-----|",
        "   3        2  put 2 (outcome unknown)              |-----------------------------?",
        "   4        1  get -> 2                                   |-----|",
        "   6        1  get -> 1                                               |-----|",
    ]
    assert lines[12:] == [
        "  1. put 1 (line 1)",
        "  2. put 2 (outcome unknown) (line 3)",
        "  3. get -> 2 (line 4)",
        "  Then the value is 2.",
        "  get -> 1 (line 6) cannot follow.",
    ]


def test_step_limit_leaves_history_undecided() -> None:
    result = check("-", "--model", "kv", "--max-steps", "1000", stdin=HARD)
    assert result.exit_code == 3
    assert result.output.startswith("undecided: 11 operations of a kv, ")
    assert 'The search reached the step limit on key "x".' in result.output


def test_jepsen_edn_history_is_accepted() -> None:
    assert check("-", "--model", "register", stdin=EDN).exit_code == 0
    assert check("-", "--model", "kv", "--independent", stdin=EDN.replace(":write", ":put")).exit_code == 0
    assert check("-", "--model", "register", "--format", "edn", stdin=f"[{EDN}]").exit_code == 0
    assert "line 1: invalid JSON" in check("-", "--model", "register", "--format", "jsonl", stdin=EDN).output


@pytest.mark.parametrize(
    ("stdin", "options", "message"),
    [
        (VALID + "{", ["--model", "kv"], "Error: standard input: line 6: invalid JSON"),
        (
            VALID,
            ["--model", "register"],
            'Error: standard input: line 1: "put" is not an operation of the register model',
        ),
        ("", ["--model", "kv"], "Error: standard input: line 1: no events"),
        (b"\n\xff", ["--model", "kv"], "Error: standard input: line 2: not UTF-8"),
        ("[", ["--model", "kv"], "Error: standard input: line 1: [ is never closed"),
        (
            VALID,
            ["--model", "kv", "--independent"],
            '--independent only applies to EDN; in JSON Lines, use the field "key"',
        ),
        ('[ {"type": "invoke"},\n{}]', ["--model", "kv"], "one object per line, without an enclosing array"),
        (VALID.replace("2", "[" * 985 + "]" * 985), ["--model", "kv"], "line 3: nested more than 100 levels deep"),
        (
            VALID + '{"type": "invoke", "process": 9, "f": "got", "key": "x"}\n{"type": "fail", "process": 9}',
            ["--model", "kv"],
            'line 6: "got" is not an operation of the kv model',
        ),
        (
            EDN + "{:process 9, :type :invoke, :f :get} {:process 9, :type :fail, :f :get}",
            ["--model", "register"],
            'line 3: "get" is not an operation of the register model',
        ),
        (VALID, ["--model", "tree"], "Invalid value for '--model'"),
        (VALID, [], "Missing option '--model'"),
    ],
)
def test_malformed_input_is_reported_with_reason(stdin: str | bytes, options: list[str], message: str) -> None:
    result = check("-", *options, stdin=stdin)
    assert result.exit_code == 2
    assert message in result.output


def test_internal_error_is_not_reported_as_invalid_history(monkeypatch: pytest.MonkeyPatch) -> None:
    def check_history(*_: object) -> None:
        raise RecursionError("too deep")

    monkeypatch.setattr("quorate.cli.lab.check_history.check", check_history)
    result = check("-", "--model", "kv", stdin=VALID)
    assert result.exit_code == 2
    assert (
        "Error: standard input: internal error while checking this history: RecursionError('too deep')" in result.output
    )


def test_unreadable_file_is_reported(tmp_path: Path) -> None:
    missing = check(tmp_path / "missing", "--model", "kv")
    assert (missing.exit_code, missing.output) == (
        2,
        f"Error: cannot read {tmp_path / 'missing'}: No such file or directory\n",
    )
    directory = check(tmp_path, "--model", "kv")
    assert (directory.exit_code, directory.output) == (2, f"Error: cannot read {tmp_path}: Is a directory\n")


def test_example_history_in_help_is_valid() -> None:
    events = "".join(f"{line}\n" for line in EPILOG.splitlines() if line.startswith('  {"'))
    assert check("-", "--model", "kv", stdin=events).output.startswith("valid: 2 operations of a kv")


@pytest.mark.integration
def test_progress_is_shown_on_terminal_and_ctrl_c_exits_with_130() -> None:
    """Ctrl-C must not look like an invalid history, which exits with 1."""
    master_fd, slave_fd = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "quorate", "check-history", "-", "--model", "kv", "--max-steps", "1000000000"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=slave_fd,
    )
    try:
        os.close(slave_fd)
        assert process.stdin is not None
        process.stdin.write(HARD.encode())
        process.stdin.close()
        output = b""
        while b"steps" not in output:
            output += os.read(master_fd, 1000)
        assert b"0 of 11 operations checked, " in output
        process.send_signal(signal.SIGINT)
        while b"Interrupted before reaching a verdict." not in output:
            output += os.read(master_fd, 1000)
        assert process.wait() == 130
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()
        os.close(master_fd)
