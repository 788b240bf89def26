"""The files of the laboratory's page, which `quorate lab` serves and the documentation site publishes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from importlib.resources import files
from typing import Final

import msgspec

from quorate.lab.demos.api import DEMO_NAMES, DEMO_TITLES, load_demo
from quorate.lab.interactive.run import Rule
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.lab.reading import ReadingLinks, reading_links
from quorate.lab.stories import STORIES, load_story
from quorate.player.page import PLAYER_DIR
from quorate.player.text import Text, to_json
from quorate.services.web import load_page

LAB_DIR: Final = files("quorate.lab") / "static"


class ProtocolInfo(msgspec.Struct, frozen=True):
    """A protocol in the page's menu. See `LabProtocol`."""

    name: str
    title: Text | str
    fault_model: Text
    rules: Sequence[Rule]
    write_hint: Text | str
    counts_votes: bool
    serves_reads: bool


class Catalog(msgspec.Struct, frozen=True):
    """The contents of the page's menus."""

    protocols: Sequence[ProtocolInfo]
    scenarios: Mapping[str, Text]
    """The summary of each demo, by name."""
    titles: Mapping[str, Text]
    """The title of each demo, by name."""
    reading: Mapping[str, ReadingLinks]
    """The links of each protocol and demo, by name."""


def page_files(links_of: Callable[[str], ReadingLinks] = reading_links) -> Mapping[str, bytes]:
    """Return the content of each file, by its URL relative to the page.

    Args:
        links_of: Returns the URLs of the lesson and the source of a protocol or scenario.
    """
    protocols = [
        ProtocolInfo(
            each.name, each.title, each.fault_model, each.rules, each.write_hint, each.counts_votes, each.serves_reads
        )
        for each in PROTOCOLS.values()
    ]
    reading = {name: links_of(name) for name in (*PROTOCOLS, *DEMO_NAMES)}
    catalog = Catalog(protocols, {name: load_demo(name).summary for name in DEMO_NAMES}, dict(DEMO_TITLES), reading)
    assets = {path[1:] or "index.html": response.body for path, response in load_page(LAB_DIR, PLAYER_DIR).items()}
    stories = {f"-/story.{name}.json": to_json(load_story(name)) for name in STORIES}
    return {**assets, **stories, "-/catalog.json": to_json(catalog)}
