"""Splits the lists that people type, forms plurals, and escapes control characters in text from users or clients."""

from __future__ import annotations

import logging
import re
from contextlib import suppress
from typing import Final

INDENT: Final = "    "
"""Starts every line of a log record but the first, so that no text within a record passes for another record."""
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""C0, DEL, C1, Unicode's line separators and direction overrides, and the surrogates that stand for invalid bytes."""


def split_list(text: str) -> list[str]:
    """Return the items of a comma-separated list, without the spaces around them. It may end with a comma.

    Any other empty item is kept for the caller to reject, because it may be a variable that a template did not fill in.
    """
    items = [part.strip() for part in text.split(",")]
    return items if items[-1] else items[:-1]


def pluralize(count: int, singular: str, plural: str = "") -> str:
    """Return the form of a noun or phrase that agrees with `count`. The default plural adds an "s"."""
    return singular if count == 1 else plural or f"{singular}s"


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Return a number and its noun, as in "1 key" or "2,500 keys"."""
    return f"{count:,} {pluralize(count, singular, plural)}"


def escape_controls(text: str, keep: str = "") -> str:
    """Replace the characters that could start a line or control a terminal, except `keep`, with escape sequences.

    A JSON document keeps its meaning: JSON has already escaped C0, and the other characters get its `\\uXXXX` form.
    """

    def escape(match: re.Match[str]) -> str:
        character = match[0]
        if character in keep:
            return character
        return repr(character)[1:-1] if character < " " else f"\\u{ord(character):04x}"

    return _CONTROL.sub(escape, text)


def escape_record(text: str) -> str:
    """Escape a log record that may have several lines, and indent all but the first."""
    return escape_controls(text, keep="\n\t").replace("\n", f"\n{INDENT}")


def get_logger(name: str) -> logging.Logger:
    """Return a logger whose records are escaped for any handler, for code that can run in an application's process."""
    logger = logging.getLogger(name)
    logger.addFilter(_escape_log_record)
    return logger


def _escape_log_record(record: logging.LogRecord) -> bool:
    # An argument may have a broken `__str__`, or memory may have run out. The handler reports that without raising.
    if record.exc_info:
        with suppress(Exception):
            record.exc_text = INDENT + escape_record(logging.Formatter().formatException(record.exc_info))
    with suppress(Exception):
        message = record.getMessage()
        if (escaped := escape_controls(message)) != message:
            record.msg, record.args = escaped, ()
    return True
