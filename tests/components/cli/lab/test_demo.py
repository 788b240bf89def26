"""Tests for `quorate demo`. The scenarios themselves are tested in `tests/simulation/demos`."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from rich.cells import cell_len

from quorate.cli.main import main
from quorate.lab.demos.api import DEMO_NAMES, DEMO_TITLES, load_demo


def demo(*arguments: str, encoding: str = "utf-8", **variables: str) -> Result:
    environment = {"LC_ALL": "", "LC_MESSAGES": "", "LANG": "", **variables}
    return CliRunner(encoding, environment).invoke(main, ["demo", *arguments], catch_exceptions=False)


def test_demos_are_listed_in_course_order() -> None:
    rows = [line.split(maxsplit=1) for line in demo().stdout.splitlines()[1:]]
    assert rows == [[name, f"{DEMO_TITLES[name]}: {load_demo(name).summary}"] for name in DEMO_NAMES]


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


@pytest.mark.parametrize(
    ("variables", "encoding", "is_chinese"),
    [
        ({"LANG": "zh_CN.UTF-8"}, "utf-8", True),
        ({"LANG": "zh_CN.GBK"}, "gbk", True),
        ({"LANG": "en_US", "LC_MESSAGES": "zh_CN"}, "utf-8", True),
        ({"LANG": "en_US", "LANGUAGE": "fr:zh:en"}, "utf-8", True),
        ({"LANG": "zh_CN", "LANGUAGE": "zh", "LC_ALL": "C"}, "utf-8", False),
        ({"LANG": "de_DE"}, "utf-8", False),
        ({"LANG": "zh_CN"}, "latin-1", False),
        ({"LANG": "zh_TW.BIG5"}, "big5", False),
    ],
)
def test_language_follows_the_locale_if_it_can_be_encoded(
    variables: dict[str, str], encoding: str, is_chinese: bool
) -> None:
    output = demo("logical-clocks", encoding=encoding, **variables).stdout
    for words in ("发往", "写入 draft", "逻辑时钟", "根据向量时钟", "在浏览器中"):
        assert (words in output) == is_chinese
    assert load_demo("logical-clocks").run(False).digest() in output


def test_quotation_marks_do_not_crash_a_latin_1_terminal() -> None:
    assert demo("cap", encoding="latin-1").exit_code == 0


def test_chinese_list_has_aligned_columns() -> None:
    header, *lines = demo(LANG="zh_CN").stdout.splitlines()
    starts = {
        cell_len(line[: line.index(DEMO_TITLES[name].in_chinese())])
        for name, line in zip(DEMO_NAMES, lines, strict=True)
    }
    assert starts == {cell_len(header.removesuffix("说明"))}


def test_chinese_diagram_is_wrapped_and_saved(tmp_path: Path) -> None:
    file = tmp_path / "quorums.svg"
    output = demo("quorums", "--svg", str(file), LANG="zh_CN", COLUMNS="50").stdout
    assert max(map(cell_len, output.splitlines())) <= 50
    assert "…" not in output
    assert "客户端写入" in file.read_text(encoding="utf-8")
