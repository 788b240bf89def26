"""Embeds a recording and the player in HTML that needs no server.

A recording can contain any text from a client or from a reader's code, so it is embedded only as escaped JSON. The
fragments are also valid XML.
"""

from __future__ import annotations

import base64
import html
import re
from importlib.resources import files
from typing import Final

from quorate.player.frames import Recording
from quorate.player.text import to_json
from quorate.services.web import LOGO

PLAYER_DIR: Final = files("quorate.player") / "static"

_MOUNT_SCRIPT: Final = """
for (const element of document.querySelectorAll(".quorate-recording")) {
  const language = (element.lang || navigator.language).startsWith("zh") ? "zh" : "en";
  const recording = JSON.parse(element.querySelector("script").textContent);
  QuoratePlayer.mount(element.appendChild(document.createElement("div")), recording, { language });
}
"""

_ICON_SCRIPT: Final = """
document.head.append(Object.assign(document.createElement("link"), {{ rel: "icon", href: "{url}" }}));
"""

_PAGE: Final = """<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8"/>
<meta name="viewport" content="width=device-width"/>
<title>{title}</title>
<style>
:root {{ color-scheme: light dark; }}
body {{ font: 14px/1.45 system-ui, sans-serif; max-width: 900px; margin: 0 auto; padding: 16px; }}
body > header {{ display: flex; align-items: center; gap: 8px; margin-bottom: 12px; font-size: 18px; }}
body > header svg {{ width: 28px; }}
</style>
</head>
<body>
<header>{logo}<b>Quorate</b></header>
<noscript><h1>{title}</h1><ol>{steps}</ol><p>{conclusion}</p></noscript>
{player}
<script>
// The player has chosen the browser's language, and it is the only content of this page.
document.documentElement.lang = document.querySelector(".quorate-player").lang;
document.title = document.querySelector(".qp-title").textContent;
</script>
</body>
</html>
"""


def render_page(recording: Recording) -> str:
    """Return a self-contained HTML page that plays a recording. Without JavaScript, it lists the steps."""
    steps = [f"{frame.sentence} {frame.violation.explanation if frame.violation else ''}" for frame in recording.frames]
    return _PAGE.format(
        title=html.escape(str(recording.title)),
        logo=LOGO.read_text(encoding="utf-8"),
        steps="".join(f"<li>{html.escape(step.strip())}</li>" for step in steps),
        conclusion=html.escape(str(recording.conclusion)),
        player=render_player(recording),
    )


def render_player(recording: Recording) -> str:
    """Return the HTML for a page's only player, including its style sheet, its script and the page's icon."""
    set_icon = _ICON_SCRIPT.format(url=f"data:image/svg+xml;base64,{base64.b64encode(LOGO.read_bytes()).decode()}")
    return (
        f"<style>/*<![CDATA[*/\n{player_style()}/*]]>*/</style>\n"
        f"{render_recording(recording)}\n"
        f"<script>/*<![CDATA[*/\n{player_script()}{set_icon}/*]]>*/</script>"
    )


def render_recording(recording: Recording, language: str = "") -> str:
    """Return the element that `player_script` turns into a player. The default language is the browser's."""
    data = re.sub("[<>&]", lambda match: f"\\u{ord(match[0]):04x}", to_json(recording).decode())
    return f'<div class="quorate-recording" lang="{language}"><script type="application/json">{data}</script></div>'


def player_script() -> str:
    """Return the script that starts a player for each recording that precedes it in the page."""
    return _read("player.js") + _MOUNT_SCRIPT


def player_style() -> str:
    return _read("player.css")


def _read(name: str) -> str:
    return (PLAYER_DIR / name).read_text(encoding="utf-8")
