"""Tests for `quorate demo`. The scenarios themselves are tested in `tests/simulation/demos`."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from quorate.lab.demos.api import DEMO_NAMES, load_demo


def demo(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["demo", *arguments])


def test_demos_are_listed_in_course_order() -> None:
    rows = [line.split(maxsplit=1) for line in demo().stdout.splitlines()[1:]]
    assert rows == [[name, str(load_demo(name).summary)] for name in DEMO_NAMES]


@pytest.mark.parametrize("options", [(), ("--broken",)])
def test_demo_prints_diagram_and_conclusion_and_saves_svg(options: tuple[str, ...], tmp_path: Path) -> None:
    file = tmp_path / "paxos.svg"
    result = demo("paxos", *options, "--svg", str(file))
    outcome = load_demo("paxos").run(bool(options))
    assert result.exit_code == 0
    assert "node-1" in result.stdout.splitlines()[0]
    assert " ".join(str(outcome.conclusion).split()) in " ".join(result.stdout.split())
    assert file.read_text(encoding="utf-8") == outcome.svg()


@pytest.mark.parametrize("options", [(), ("--broken",)])
@pytest.mark.parametrize("name", ["paxos", "logical-clocks"])
def test_demo_ends_with_a_laboratory_command_that_gives_the_same_digest(name: str, options: tuple[str, ...]) -> None:
    *_, digest, hint = demo(name, *options).stdout.splitlines()
    replay = CliRunner().invoke(main, [*shlex.split(hint.partition(": quorate ")[2]), "--replay"])
    assert digest.startswith("Digest: ")
    assert replay.stdout.splitlines()[-1] == digest


@pytest.mark.parametrize(
    ("argument", "hint"),
    [
        ("paxso", "Did you mean 'paxos'?"),
        ("clocks", "Did you mean 'logical-clocks'?"),
        ("xyz", "Run 'quorate demo' to list the demos."),
        ("--broken", "need the NAME of a demo"),
    ],
)
def test_wrong_or_missing_name_gets_a_hint(argument: str, hint: str) -> None:
    result = demo(argument)
    assert result.exit_code == 2
    assert hint in result.output


def test_unwritable_svg_is_reported_without_traceback(tmp_path: Path) -> None:
    result = demo("paxos", "--svg", str(tmp_path / "missing" / "paxos.svg"))
    assert result.exit_code == 1
    assert "Error: cannot use" in result.output
