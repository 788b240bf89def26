"""Tests the parts of the READMEs that `tests.support.doc_pages` does not run and `make bench` does not generate."""

from __future__ import annotations

import re
import shlex

import pytest
from click.testing import CliRunner

from quorate.cli.main import main
from scripts.benchmarks.catalog import STEPS
from tests.support.doc_pages import Page, output_matches
from tests.support.paths import DOCS, ROOT


def find_command(prefix: str) -> tuple[str, str]:
    """Return the README's command that starts with `prefix`, without its comment, and its documented output."""
    commands = [each for block in Page(ROOT / "README.md").blocks for each in block.commands()]
    ((command, output),) = [each for each in commands if each[0].startswith(prefix)]
    return command.partition("#")[0].strip(), output


def test_simulation_is_part_of_the_tested_guide() -> None:
    command, output = find_command("quorate simulate")
    guide = Page(DOCS / "guides" / "simulate.md")
    tested = dict(each for block in guide.blocks if block.is_runnable for each in block.commands())
    assert output_matches(output, tested[command])


def test_laboratory_example_violates_agreement() -> None:
    command, _ = find_command("quorate lab")
    result = CliRunner().invoke(main, [*shlex.split(command)[1:], "--replay"])
    assert "agreement: two values were chosen" in result.output


@pytest.mark.parametrize(("name", "heading"), [("README.md", "Performance"), ("README.zh-CN.md", "性能")])
def test_benchmark_caption_has_only_the_figures_of_the_workload(name: str, heading: str) -> None:
    caption = Page(ROOT / name).text.partition(f"## {heading}\n")[2].partition("<!--")[0]
    figure = re.compile(r"\d+(?:,\d+)*(?: \wiB)?")
    assert figure.findall(caption) == figure.findall(STEPS["etcd"].sections[0].title)
