"""Tests for the top-level `quorate` command: help, version, exit codes and startup."""

from __future__ import annotations

import subprocess
import sys

import click
import pytest
from click.testing import CliRunner

import quorate
from quorate.__main__ import CLIENT_COMMANDS, is_client_command, run
from quorate.cli.main import COMMANDS, main

SUBCOMMANDS = (
    "wal inspect",
    *(f"exercise {name}" for name in ("list", "start", "check")),
    "task resume-outbound",
    *(f"task {name}" for name in ("list", "retry", "cancel")),
    *(f"member {name}" for name in ("list", "add", "promote", "remove", "replace")),
    *(f"leader {name}" for name in ("list", "transfer")),
    *(f"snapshot {name}" for name in ("save", "inspect", "restore")),
)


def test_version_option_prints_version() -> None:
    result = CliRunner().invoke(main, ["--version"])
    assert result.output == f"quorate, version {quorate.__version__}\n"


def test_help_lists_every_command() -> None:
    result = CliRunner().invoke(main, ["--help"])
    assert result.exit_code == 0
    for command in COMMANDS:
        assert f"\n  {command} " in result.output


@pytest.mark.parametrize("command", [*COMMANDS, *SUBCOMMANDS])
def test_help_of_every_command_has_examples(command: str) -> None:
    result = CliRunner().invoke(main, [*command.split(), "--help"])
    assert result.exit_code == 0
    assert f"  quorate {command}" in result.output
    text = result.output.replace(f"quorate {command}", "").replace(f"Usage: main {command}", "")
    assert "import " not in text, "the help text contains source code"


@pytest.mark.parametrize("width", [40, 60, 78])
def test_no_summary_is_cut_off(width: int) -> None:
    def check(group: click.Group, *path: str) -> None:
        output = CliRunner().invoke(main, [*path, "--help"], terminal_width=width).output
        context = click.Context(group)
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            assert command is not None and command.help
            summary = command.help.partition("\n\n")[0]
            assert "".join([name, *summary.split()]) in "".join(output.split()), (*path, name)
            if isinstance(command, click.Group):
                check(command, *path, name)

    check(main)


def test_unknown_command_suggests_similar_one() -> None:
    result = CliRunner().invoke(main, ["upp"])
    assert result.exit_code == 2
    assert result.output.endswith("Error: No such command 'upp'. Did you mean 'up'?\n")


@pytest.mark.parametrize("patch_target", ["quorate.cli.main.importlib.import_module", "quorate.cli.main.main"])
def test_ctrl_c_during_startup_prints_no_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], patch_target: str
) -> None:
    def interrupt(*arguments: str) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(patch_target, interrupt)
    monkeypatch.setattr(sys, "argv", ["quorate", "doctor"])  # A client command would change this interpreter.
    with pytest.raises(SystemExit) as exit_info:
        run()
    assert exit_info.value.code == 130
    assert capsys.readouterr() == ("", "")


@pytest.mark.integration
def test_commands_import_only_what_they_need() -> None:
    """For fast startup, `quorate --version` and `quorate status` import no uvloop, storage or consensus code."""
    program = (
        "import sys; import quorate.cli.main; "
        "print('asyncio' in sys.modules); import quorate.cli.ops.status; "
        "heavy = ('quorate.storage', 'quorate.consensus.api.replica', 'quorate.consensus.common', 'uvloop'); "
        "print([name for name in sys.modules if name.startswith(heavy)])"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert result.stdout == "False\n[]\n"


def test_only_short_commands_without_user_code_import_lazily() -> None:
    assert {*COMMANDS} > CLIENT_COMMANDS
    assert all(is_client_command(line.split()) for line in ("", "--version", "get key", "serve --help"))
    assert not any(is_client_command(line.split()) for line in ("worker jobs", "serve app.py", "-- worker jobs"))
    assert CLIENT_COMMANDS.isdisjoint({"lock", "elect", "watch"})


@pytest.mark.integration
@pytest.mark.parametrize(("arguments", "unused"), [("--help", "quorate.cli.kv"), ("queue --help", "asyncio")])
def test_help_imports_no_client(arguments: str, unused: str) -> None:
    program = (
        "import atexit, sys; from quorate.__main__ import run; "
        "atexit.register(lambda: print(*sys.modules, file=sys.stderr)); run()"
    )
    command = [sys.executable, "-c", program, *arguments.split()]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "Examples:" in result.stdout or "Getting started:" in result.stdout
    assert unused not in result.stderr.split()


def test_package_runs_with_python_m() -> None:
    result = subprocess.run([sys.executable, "-m", "quorate", "--version"], capture_output=True, text=True, check=True)
    assert result.stdout == f"quorate, version {quorate.__version__}\n"
