"""`quorate lab`: serves the laboratory to the browser, or replays one of its runs in the terminal."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import sys
import threading
import webbrowser
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from urllib.parse import urlencode

import click

from quorate.cli.common.terminal import echo
from quorate.lab.demos.api import DEMO_NAMES
from quorate.lab.interactive.actions import InvalidLink
from quorate.lab.interactive.link import Link, parse_link, split_fields
from quorate.lab.interactive.session import Session
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.lab.laboratory import Laboratory
from quorate.lab.server import LabServer
from quorate.lab.stories import resolve_story
from quorate.player.frames import Frame
from quorate.services.settings import HOST_NAME_PATTERN

DEFAULT_PORT = 7420

EPILOG = """\b
Examples:
  quorate lab                            open the laboratory with the Raft story
  quorate lab story=paxos                open another story: paxos, zab or two-phase-commit
  quorate lab figure-8                   open a scenario; `quorate demo` lists them
  quorate lab paxos --broken             open a scenario without its safety rule
  quorate lab multi-paxos                open a protocol
  quorate lab 'protocol=zab&nodes=3'     open a link, or a URL that was shared with you
  quorate lab --replay 'seed=7&actions=step:60,write,crash:1,step:40'
"""


@click.command(epilog=EPILOG)
@click.argument("link", default="")
@click.option("--broken", is_flag=True, help="Open the scenario without the mechanism, to show the anomaly.")
@click.option(
    "--port", type=click.IntRange(0, 65535), default=DEFAULT_PORT, show_default=True, help="0 picks a free port."
)
@click.option(
    "--allowed-host",
    "allowed_hosts",
    multiple=True,
    metavar="NAME",
    help="Also serve this host name, which a reverse proxy forwards. Can be repeated.",
)
@click.option("--no-browser", is_flag=True, help="Only print the URL.")
@click.option("--replay", is_flag=True, help="Print the steps and the digest of LINK instead of serving the page.")
def lab(link: str, broken: bool, port: int, allowed_hosts: tuple[str, ...], no_browser: bool, replay: bool) -> None:
    """Watch and break Paxos, Raft, ZAB and more in the browser.

    The laboratory runs the real protocol code one step at a time, and needs no cluster. It listens only on loopback.
    LINK is the name of a scenario or a protocol, or a URL from the laboratory's address bar. A name that is both, such
    as raft, opens the scenario.

    With --replay, the exit code is 1 if the run ends in a violation.
    """
    for name in allowed_hosts:
        if not re.fullmatch(HOST_NAME_PATTERN, name):
            problem = f"{name!r} must be a host name, without a scheme, port or wildcard"
            raise click.BadParameter(problem, param_hint="--allowed-host")
    if replay and not link:
        raise click.UsageError("--replay needs a LINK. Copy it from the laboratory's address bar.")
    link = _resolve_link(link, broken)
    try:
        if replay:
            sys.exit(_replay(link))
        Laboratory().view(link)
    except InvalidLink as error:
        raise click.UsageError(str(error)) from error
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(port, allowed_hosts, link, not no_browser and _has_display()))


def _resolve_link(argument: str, broken: bool) -> str:
    """Return the link for a name or a URL. A broken protocol is the scenario of its first safety rule."""
    name = argument.partition("#")[2] if "#" in argument or "://" in argument else argument
    if not name or "=" in name:
        if broken:
            raise click.UsageError("--broken needs the name of a scenario or a protocol: quorate lab paxos --broken")
        return name
    if name in DEMO_NAMES:
        return f"scenario={name}{'&broken=1' if broken else ''}"
    if name in PROTOCOLS:
        return f"scenario={PROTOCOLS[name].rules[0].scenario}&broken=1" if broken else f"protocol={name}"
    matches = get_close_matches(name.lower(), [*DEMO_NAMES, *PROTOCOLS], 1)
    suggestion = f" Did you mean '{matches[0]}'?" if matches else ""
    raise click.UsageError(
        f"unknown scenario or protocol {name!r}.{suggestion}\n"
        f"The protocols are {', '.join(PROTOCOLS)}. Run 'quorate demo' to list the scenarios."
    )


def _replay(link: str) -> int:
    """Print each step up to the link's position, or to the end if it has none. Return the exit code."""
    fields = resolve_story(split_fields(link))
    frames, digest = _replay_scenario(fields) if "scenario" in fields else _replay_actions(parse_link(fields))
    violations = [frame.violation for frame in frames if frame.violation is not None]
    for violation in violations:
        echo(f"Violation: {violation.explanation}\n{violation.report}".strip())
    echo(f"Digest: {digest}")
    return 1 if violations else 0


def _replay_scenario(fields: Mapping[str, str]) -> tuple[Sequence[Frame], str]:
    laboratory = Laboratory()
    view = laboratory.view(urlencode(fields))
    for at in range(1, (view.at if "at" in fields else view.length) + 1):
        view = laboratory.view(urlencode({**fields, "at": at}))
        _print_step(at, view.frames[0].time_ms, str(view.frames[0].sentence))
    return view.frames, view.digest


def _replay_actions(link: Link) -> tuple[Sequence[Frame], str]:
    """Use a session directly, because a view of each step would take minutes for a long run."""
    session = Session(link.settings)
    for at, action in enumerate(link.actions[: link.at], 1):
        for run in session.apply(action):
            name = f"{run.protocol.name}: " if link.settings.compare else ""
            _print_step(at, run.now_ms, f"{name}{run.sentence}")
    return [run.frame() for run in session.runs], session.digest()


def _print_step(at: int, time_ms: float, sentence: str) -> None:
    echo(f"{at:4} {time_ms:6.0f} ms  {sentence}")


def _has_display() -> bool:
    """Return whether a browser would get its own window. A text browser would take over the terminal."""
    return sys.platform != "linux" or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))


async def _serve(port: int, allowed_hosts: Sequence[str], link: str, opens_browser: bool) -> None:
    server = LabServer(allowed_hosts)
    try:
        url = await server.start(port) + (f"#{link}" if link else "")
    except OSError as error:
        is_in_use = error.errno == errno.EADDRINUSE
        problem = f"cannot listen on port {port}: it is in use" if is_in_use else error.strerror
        raise click.ClickException(f"{problem}. Choose another with --port.") from error
    try:
        echo(f"The laboratory is at {url}\nPress Ctrl-C to stop it.")
        if opens_browser:
            threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
        await asyncio.Event().wait()
    finally:
        await server.stop()
