"""Tests that the commands on the page of instructive bugs name existing tests and mutants."""

from __future__ import annotations

import re

from tests.mutation.catalog import MUTANTS
from tests.support.paths import DOCS, ROOT


def test_every_command_names_an_existing_test_or_mutant() -> None:
    page = (DOCS / "internals" / "bugs.md").read_text(encoding="utf-8")
    commands = re.findall(r"\| `(.*)` \|$", page, re.MULTILINE)
    assert commands
    for command in commands:
        if mutant := re.fullmatch(r"make mutants ARGS='--only (\w+)'", command):
            assert mutant[1] in MUTANTS, command
        else:
            test = re.fullmatch(r"pytest (\S+) -k (\w+)", command)
            assert test, command
            assert re.search(rf"def test\w*{test[2]}", (ROOT / test[1]).read_text(encoding="utf-8")), command
