"""Checks that every sentence of the laboratory has a Chinese version with the same arguments."""

from __future__ import annotations

import ast
from string import Formatter

from quorate.lab.demos.api import DEMO_NAMES, load_demo
from quorate.player.text import chinese_templates
from tests.support.paths import ROOT

PACKAGES = ("cli/lab", "lab", "player", "simulation")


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
