"""Detects what an output stream can display, and creates rich consoles for terminals.

Importing rich takes tens of milliseconds, so the CLI imports it only when it draws on a terminal.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, TextIO

if TYPE_CHECKING:
    from rich.console import Console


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
