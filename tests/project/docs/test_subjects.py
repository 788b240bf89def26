"""Tests the course's table that maps each subject to its lesson, a command and its source.

`test_links.py` checks the links, and `tests/e2e` runs the example programs.
"""

from __future__ import annotations

import re
import shlex
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from quorate.cli.main import main
from tests.support.paths import DOCS, ROOT

ROW = re.compile(r"^\| \[.+?\]\(([\w-]+)\.md\S*\) \| `(.+?)` \| (.+) \|$", re.MULTILINE)


class Subject(NamedTuple):
    lesson: str
    command: str
    sources: list[str]


def read_subjects(page: str) -> list[Subject]:
    rows = ROW.findall((DOCS / page).read_text(encoding="utf-8"))
    return [Subject(lesson, command, re.findall(r"\]\([./]+(.+?)\)", sources)) for lesson, command, sources in rows]


SUBJECTS = read_subjects("concepts/index.md")


def test_both_languages_have_the_same_subjects() -> None:
    assert SUBJECTS
    assert read_subjects("zh/concepts/index.md") == SUBJECTS


@pytest.mark.parametrize("command", [subject.command for subject in SUBJECTS])
def test_command_is_valid(command: str) -> None:
    match shlex.split(command):
        case ["quorate", "demo", name]:
            assert CliRunner().invoke(main, ["demo", name]).exit_code == 0
        case ["quorate", "lab", link]:
            assert CliRunner().invoke(main, ["lab", link, "--replay"]).exit_code == 0
        case ["python", "-m", module]:
            assert (ROOT / f"{module.replace('.', '/')}.py").is_file()
        case ["python", script]:
            assert (ROOT / script).is_file()
        case _:
            pytest.fail(f"this test cannot check `{command}`")
