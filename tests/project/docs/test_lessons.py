"""Tests that the lessons agree with the code that they explain. `test_examples.py` runs their programs."""

from __future__ import annotations

import re
from math import comb
from pathlib import Path
from types import ModuleType
from typing import get_args

import pytest

from quorate.consensus.paxos import messages as multi_paxos
from quorate.consensus.raft import messages as raft
from quorate.consensus.zab import messages as zab
from quorate.lab.interactive.actions import parse_actions
from quorate.lab.interactive.link import Settings
from quorate.lab.interactive.session import Session
from quorate.lab.textbook.single_decree_paxos import messages as paxos
from quorate.lab.textbook.two_phase_commit import messages as two_phase_commit
from quorate.player.text import Text
from tests.support.paths import DOCS

ENGLISH, CHINESE = DOCS / "concepts", DOCS / "zh" / "concepts"
ACTIONS = "write:X,step:100,partition:1,write:1:X,write:X,step:100,heal,step:50,crash:3,write:X,step:100"

pytestmark = pytest.mark.parametrize("course", [ENGLISH, CHINESE], ids=["en", "zh"])


def documented_messages(course: Path, lesson: str) -> str:
    """Return the first column of a lesson's tables of messages."""
    text = (course / f"{lesson}.md").read_text(encoding="utf-8")
    section = re.split(r"\n## (?:Messages|消息)\n", text)[1].partition("\n## ")[0]
    return "\n".join(re.findall(r"^\| (`.*?) \|", section, re.MULTILINE))


@pytest.mark.parametrize(
    ("lesson", "modules"),
    [("paxos", [paxos, multi_paxos]), ("raft", [raft]), ("zab", [zab]), ("two-phase-commit", [two_phase_commit])],
)
def test_lesson_lists_exactly_the_message_classes(course: Path, lesson: str, modules: list[ModuleType]) -> None:
    classes = {message.__name__ for module in modules for message in get_args(module.AnyMessage)}
    assert set(re.findall(r"`(\w+)`", documented_messages(course, lesson))) == classes


@pytest.mark.parametrize("protocol", ["paxos", "multi-paxos", "raft", "zab", "two-phase-commit"])
def test_lesson_lists_each_label_of_a_run_next_to_its_class(course: Path, protocol: str) -> None:
    session = Session(Settings(protocol, 3, 0))
    for action in parse_actions(ACTIONS, 3):
        session.apply(action)
    rows = documented_messages(course, protocol.removeprefix("multi-")).splitlines()
    assert session.runs[0].sent
    for envelope in session.runs[0].sent:
        label, class_name = envelope.label, type(envelope.message).__name__
        shown = label.in_chinese() if course == CHINESE and isinstance(label, Text) else str(label)
        name = re.split(r"[,，]| [\d(\[X]", shown)[0]  # Omit the numbers and the value.
        assert any(f"`{class_name}`" in row and name in row for row in rows), f"{class_name}: {shown}"


def test_every_lesson_links_to_its_source(course: Path) -> None:
    lessons = re.findall(r"^\d+\. \[.*?\]\((.*?)\)", (course / "index.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert lessons
    assert [name for name in lessons if "../src/quorate/" not in (course / name).read_text(encoding="utf-8")] == []


def test_table_of_response_probabilities_follows_the_formula(course: Path) -> None:
    text = (course / "quorums.md").read_text(encoding="utf-8")
    for n in (1, 3, 5, 7):
        majority = sum(comb(n, k) * 0.9**k * 0.1 ** (n - k) for k in range(n // 2 + 1, n + 1))
        assert f"| {n} | {0.9**n:.1%} | {majority:.1%} |" in text
