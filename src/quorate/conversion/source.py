"""Describes the old data that is being converted."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from msgspec import MsgspecError

from quorate.common.runtime.format_version import undecodable_error


@dataclass(frozen=True, slots=True)
class Source:
    """The context of one snapshot, command or local record that is converted.

    A conversion raises `ValueError` for a layout that it does not know. Its caller then refuses the data as a whole.
    """

    format: int
    """The format with which the data was written. Data from before formats had numbers counts as format 3."""
    report: Callable[[str], object]
    """Tells the operator about data that is kept, but has no counterpart in this release."""
    protocol: str = ""
    """The `protocol` in a backup's header. Before format 5, nothing else recorded the protocol of each group."""


@contextmanager
def converting(subject: str) -> Iterator[None]:
    """Raise `UnknownFormatError` if a conversion in the block meets a layout that it does not know."""
    try:
        yield
    except (MsgspecError, ValueError, LookupError, TypeError, AttributeError, struct.error) as error:
        raise undecodable_error(subject, error) from error
