"""`quorate demo`: runs a scenario of the Concepts course and prints its space-time diagram."""

from __future__ import annotations

import os
import shutil
import sys
from difflib import get_close_matches
from pathlib import Path

import click

from quorate.cli.common.paths import UserPath
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo, supports_unicode
from quorate.lab.demos.api import DEMO_NAMES, DEMO_TITLES, load_demo
from quorate.player.text import Language, Text, translate
from quorate.simulation.tracing.diagram import wrap
from quorate.simulation.tracing.diagram_text import render_demo_text

DEFAULT_WIDTH = 120
MAX_PROSE_WIDTH = 100

EPILOG = """\b
Examples:
  quorate demo                        list the demos
  quorate demo quorums                see how a majority prevents split brain
  quorate demo quorums --broken       see what happens without a majority
  quorate demo raft --svg raft.svg    save the diagram as an image
"""


def _complete_name(ctx: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    return [name for name in DEMO_NAMES if name.startswith(prefix)]


@click.command(epilog=EPILOG)
@click.argument("name", required=False, shell_complete=_complete_name)
@click.option("--broken", is_flag=True, help="Run the same scenario without the mechanism, to show the anomaly.")
@click.option(
    "--svg", type=UserPath(dir_okay=False, path_type=Path), help="Also save the diagram to FILE as an SVG image."
)
def demo(name: str | None, broken: bool, svg: Path | None) -> None:
    """Show one idea of distributed systems in a simulated run.

    Runs the demo NAME, then prints a space-time diagram and a conclusion. In the diagram, each column is a node or a
    client, each arrow is a message, and time runs downward. Without NAME, lists the demos.

    A demo needs no cluster and always gives the same result, with the same digest as in `quorate lab`. The exit code
    is 0, also with --broken.

    The output is in Chinese if the locale is, as with LANG=zh_CN.UTF-8.
    """
    encoding = sys.stdout.encoding or "ascii"
    language = _language_for(encoding)

    def say(text: Text) -> str:
        return translate(text, language).encode(encoding, "replace").decode(encoding)

    if name is None:
        if broken or svg is not None:
            raise click.UsageError("--broken and --svg need the NAME of a demo. Run 'quorate demo' to list the demos.")
        headers = (Text("demo"), Text("description"))
        rows = [
            (each, say(Text("{name}: {text}", name=title, text=load_demo(each).summary)))
            for each, title in DEMO_TITLES.items()
        ]
        echo(render_table([*map(say, headers)], rows))
        return
    if name not in DEMO_NAMES:
        raise click.UsageError(f"No such demo '{name}'. {_suggest(name)}")
    outcome = load_demo(name).run(broken)
    width = shutil.get_terminal_size((DEFAULT_WIDTH, 24)).columns
    ascii_only = not supports_unicode(sys.stdout)
    events = outcome.events_in(language)
    diagram = render_demo_text(events, width, show_clocks=outcome.show_clocks, ascii_only=ascii_only, language=language)
    title = Text("{title} (broken)", title=DEMO_TITLES[name]) if broken else DEMO_TITLES[name]
    echo(f"{diagram}\n\n{say(title)}")
    for line in say(outcome.conclusion).splitlines():
        echo("\n".join(wrap(line, min(width, MAX_PROSE_WIDTH))))
    command = f"quorate lab {name}{' --broken' if broken else ''}"
    echo()
    echo(say(Text("Digest: {digest}", digest=outcome.digest())))
    echo(say(Text("Step through this run in the browser: {command}", command=command)))
    if svg is not None:
        svg.write_text(outcome.svg(language), encoding="utf-8")
        echo(say(Text("Saved the diagram to {file}.", file=svg)), err=True)


def _language_for(encoding: str) -> Language:
    """Return the language that the locale asks for, or English if `encoding` cannot represent Chinese.

    The variables have the same precedence as in GNU gettext, but the locale need not be installed.
    """
    locale = os.environ.get("LC_ALL") or os.environ.get("LC_MESSAGES") or os.environ.get("LANG", "")
    if locale in ("C", "POSIX") or not "节".encode(encoding, "ignore"):
        return "en"
    names = [*os.environ.get("LANGUAGE", "").split(":"), locale]
    preferred = next((name for name in names if name.startswith(("en", "zh"))), "en")
    return "zh" if preferred.startswith("zh") else "en"


def _suggest(name: str) -> str:
    matches = [known for known in DEMO_NAMES if name.lower() in known] or get_close_matches(name.lower(), DEMO_NAMES, 1)
    return f"Did you mean '{matches[0]}'?" if matches else "Run 'quorate demo' to list the demos."
