"""Checks that every sentence of the laboratory has a Chinese version with the same arguments."""

from __future__ import annotations

import ast
import json
import re
from string import Formatter

import pytest

from quorate.lab.demos.api import DEMO_NAMES, load_demo
from quorate.lab.interactive.actions import InvalidLink
from quorate.lab.laboratory import Laboratory
from quorate.player.text import chinese_templates, to_json
from tests.support.paths import ROOT

PACKAGES = ("cli/lab", "lab", "player", "simulation")
# The checkers of each protocol's own rules run only while all rules are on, so a reader cannot make them fail.
REPORTING_MODULES = [
    *sorted(ROOT.glob("src/quorate/lab/interactive/**/[a-z]*.py")),
    *(ROOT / "src/quorate/simulation/invariants" / name for name in ("common.py", "paxos_common.py")),
]


def test_every_text_has_a_translation() -> None:
    templates = {load_demo(name).summary.template for name in DEMO_NAMES}
    for path in (path for package in PACKAGES for path in (ROOT / "src" / "quorate" / package).rglob("*.py")):
        source = path.read_text()
        if "Text(" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(func=ast.Name("Text"), args=[ast.Constant(str(template))]):
                    templates.add(template)
    assert sorted(templates - chinese_templates().keys()) == []


def test_translations_have_the_same_arguments() -> None:
    def arguments(template: str) -> set[str]:
        return {name for _, name, _, _ in Formatter().parse(template) if name}

    assert [english for english, zh in chinese_templates().items() if arguments(english) != arguments(zh)] == []


def test_every_report_that_a_reader_can_cause_is_translatable() -> None:
    for node in (node for path in REPORTING_MODULES for node in ast.walk(ast.parse(path.read_text()))):
        match node:
            case ast.Call(func=ast.Name("Violation"), args=[check, text]):
                assert not isinstance(text, ast.Constant | ast.JoinedStr), ast.unparse(node)
                assert not isinstance(check, ast.Constant) or check.value in chinese_templates()


def english_in(value: object) -> set[str]:
    """Return the strings of a view's JSON in which a reader of Chinese would see English words in a row."""
    match value:
        case {"zh": str(text)} | str(text):
            return {text} if re.search(r"\b[a-z]{2,}:? [a-z]{2,}\b", text.replace("fencing token", "")) else set()
        case dict():
            return english_in([each for key, each in value.items() if key != "content"])  # A message is shown as data.
        case list():
            return {text for each in value for text in english_in(each)}
    return set()


@pytest.mark.integration
@pytest.mark.parametrize("name", DEMO_NAMES)
def test_every_step_of_a_scenario_is_in_chinese(name: str) -> None:
    for broken in (False, True):
        outcome = load_demo(name).run(broken)
        assert english_in(json.loads(to_json([outcome.frames, outcome.conclusion]))) == set()


@pytest.mark.parametrize(
    "link", ["nodes=99", "protocol=x", "x=1", "off=x", "seed=1&seed=2", "actions=x", "actions=crash:9", "story=x"]
)
def test_invalid_link_is_explained_in_chinese(link: str) -> None:
    with pytest.raises(InvalidLink) as error:
        Laboratory().view(link)
    assert english_in(json.loads(to_json(error.value.text))) == set()
