"""MkDocs hook that adds a player to each diagram of a demo.

A page shows a run as the image `images/concepts/NAME.svg` or `NAME-broken.svg`, which also works on GitHub. This hook
runs that demo, and embeds its recording in the page. The diagram stays below the player, and is folded away only once
the player has started.
"""

from __future__ import annotations

import html
import re
from functools import cache

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

from quorate.lab.demos.api import Outcome, load_demo
from quorate.player.frames import Recording
from quorate.player.page import player_script, player_style, render_recording

DIAGRAM = re.compile(
    r'<p><img alt="(?P<title>[^"]*)" src="[./]*images/concepts/(?P<name>[\w-]+?)(?P<broken>-broken)?\.svg" ?/?></p>'
)
SCRIPT_URI, STYLE_URI = "assets/player.js", "assets/player.css"
FOLD_SCRIPT = 'for (const diagram of document.querySelectorAll("details.fallback")) diagram.open = false;\n'


def on_files(files: Files, config: MkDocsConfig) -> Files:
    files.append(File.generated(config, SCRIPT_URI, content=player_script() + FOLD_SCRIPT))
    files.append(File.generated(config, STYLE_URI, content=player_style()))
    return files


def on_post_page(output: str, page: Page, config: MkDocsConfig) -> str:
    """Add the players to the finished page, so that the search does not index their recordings."""
    output, count = DIAGRAM.subn(lambda match: add_player(match, page), output)
    if not count:
        return output
    style = f'<link rel="stylesheet" href="{get_relative_url(STYLE_URI, page.url)}">'
    script = f'<script defer src="{get_relative_url(SCRIPT_URI, page.url)}"></script>'
    return output.replace("</head>", f"{style}{script}</head>", 1)


def add_player(diagram: re.Match[str], page: Page) -> str:
    outcome = run_demo(diagram["name"], bool(diagram["broken"]))
    recording = Recording(html.unescape(diagram["title"]), outcome.frames, outcome.conclusion)
    language, summary = ("zh", "时空图") if page.file.src_uri.startswith("zh/") else ("en", "Space-time diagram")
    # The index explains how to read a diagram, and only a diagram shows vector clocks.
    classes = "diagram" if page.is_index or outcome.show_clocks else "diagram fallback"
    details = f'<details class="{classes}" open><summary>{summary}</summary>{diagram[0]}</details>'
    return render_recording(recording, language) + details


@cache
def run_demo(name: str, broken: bool) -> Outcome:
    return load_demo(name).run(broken)
