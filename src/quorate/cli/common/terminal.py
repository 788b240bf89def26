"""Prints text without control codes, detects what a stream can display, and creates rich consoles for terminals.

Importing rich takes tens of milliseconds, so the CLI imports it only when it draws on a terminal.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, TextIO

import click

from quorate.common.addresses import has_password, hide_passwords
from quorate.common.text import escape_controls

if TYPE_CHECKING:
    from rich.console import Console


_INPUTS_KEY: Final = f"{__name__}.inputs"


def remember_inputs(context: click.Context, arguments: Sequence[str]) -> None:
    """Record the arguments and variables for `without_passwords`. An address may be in any of them by mistake."""
    inputs = [*arguments, *(value for name, value in os.environ.items() if name.startswith(("QUORATE_", "CONSUL_")))]
    context.meta[_INPUTS_KEY] = inputs


def without_passwords(message: str) -> str:
    """Return an error message without the passwords in the running command's arguments and variables."""
    context = click.get_current_context(silent=True)
    inputs: list[str] = [] if context is None else context.meta.get(_INPUTS_KEY, [])
    message = hide_passwords(message, inputs)
    for start, text in enumerate(inputs):
        if has_password(text) and "@" not in text:  # The shell may have split a password at its spaces.
            end = next((end for end in range(start, len(inputs)) if "@" in inputs[end]), start)
            for piece in inputs[start + 1 : end + 1]:
                message = re.sub(rf"(?<!\w){re.escape(piece)}(?!\w)", "***", message) if piece else message
    return message


def echo(message: object = "", *, err: bool = False, nl: bool = True) -> None:
    """Print like `click.echo`, but escape the control characters, because any message may repeat a client's text.

    Only the lines that were passed to `allow_styles` keep their escape sequences.
    """
    styled = _styled_lines()
    text = without_passwords(str(message)) if err else str(message)
    lines = (line if line.strip() in styled else escape_controls(line, keep="\t") for line in text.split("\n"))
    click.echo("\n".join(lines), err=err, nl=nl)


def allow_styles(text: str) -> str:
    """Let `echo` print the lines of `text` unchanged, and return it. Its content was escaped before it was styled."""
    _styled_lines().update(line.strip() for line in text.split("\n"))
    return text


def _styled_lines() -> set[str]:
    context = click.get_current_context(silent=True)
    return set() if context is None else context.meta.setdefault(__name__, set())


def supports_unicode(stream: TextIO) -> bool:
    """Return whether the stream can print box-drawing characters and arrows."""
    return (stream.encoding or "").lower().replace("-", "") == "utf8"


def is_styled_terminal(stream: TextIO | None) -> bool:
    """Return whether the stream is a terminal that understands escape sequences. A closed standard stream is `None`."""
    return stream is not None and stream.isatty() and os.environ.get("TERM", "").lower() not in ("dumb", "unknown")


def create_console(stream: TextIO) -> Console:
    """Return a console for a styled terminal. It prints text literally, and uses no color if `NO_COLOR` is set."""
    from rich.console import Console

    return Console(file=stream, force_terminal=True, markup=False, emoji=False, highlight=False)
