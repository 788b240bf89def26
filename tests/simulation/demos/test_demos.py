"""Tests that every demo shows what it claims to show."""

from __future__ import annotations

import re
from xml.etree import ElementTree

import pytest

from quorate.lab.demos.api import DEMO_NAMES, load_demo
from quorate.player.text import Text, chinese_templates, to_json
from tests.support.paths import DOCS

MAX_EVENTS = 60
MAX_WIDTH_PX = 800
MAX_SVG_BYTES = 50_000


@pytest.mark.integration
@pytest.mark.parametrize("broken", [False, True], ids=["correct", "broken"])
@pytest.mark.parametrize("name", DEMO_NAMES)
def test_demo_is_deterministic_and_has_anomaly_only_if_broken(name: str, broken: bool) -> None:
    demo = load_demo(name)
    outcome = demo.run(broken)
    assert outcome.anomaly == broken, outcome.conclusion
    assert str(demo.summary).endswith("."), "the first line of the docstring must be a complete sentence"
    assert outcome.conclusion
    assert 0 < len(outcome.events) <= MAX_EVENTS
    *earlier, last = outcome.frames
    assert earlier
    assert not any(frame.violation for frame in earlier)
    assert (last.violation is not None) == broken
    numbers = [int(match[1]) for node in last.nodes if (match := re.search(r"-(\d+)$", node.name))]
    assert numbers == list(range(1, len(numbers) + 1))
    assert not re.search(
        r"(?i)(node|节点)[- ]0", to_json([outcome.frames, outcome.conclusion]).decode() + outcome.svg()
    )
    translated = {
        str(each) for each in outcome.labels if isinstance(each, Text) and each.template in chinese_templates()
    }
    phrases = {
        event.text
        for event in outcome.events
        if event.kind == "violation" or (event.message is None and " " in event.text)
    }
    assert phrases - translated == set()
    again = demo.run(broken)
    assert (again.events, again.link) == (outcome.events, outcome.link)
    assert to_json([again.frames, again.conclusion]) == to_json([outcome.frames, outcome.conclusion])

    svg = outcome.svg().encode()
    image = ElementTree.fromstring(svg)
    assert image.tag == "{http://www.w3.org/2000/svg}svg"
    assert int(image.attrib["width"]) <= MAX_WIDTH_PX
    assert len(svg) <= MAX_SVG_BYTES


@pytest.mark.parametrize("directory", ["concepts", "zh/concepts"])
def test_every_demo_appears_in_a_page(directory: str) -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in (DOCS / directory).glob("*.md"))
    assert [name for name in DEMO_NAMES if f"/{name}.svg" not in text and f"/{name}-broken.svg" not in text] == []


def test_every_demo_has_two_images() -> None:
    images = {image.stem for image in (DOCS / "images" / "concepts").glob("*.svg")}
    assert images == {*DEMO_NAMES, *(f"{name}-broken" for name in DEMO_NAMES)}
