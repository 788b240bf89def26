"""Formats the fields of a protocol's message for a reader, under the names that they have in the source."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final

from quorate.consensus.paxos.ballots import describe_ballot
from quorate.player.frames import ContentView

MAX_ITEMS: Final = 8
"""A longer collection is cut off, because each frame repeats all messages in flight."""


def view_content(message: object) -> ContentView:
    """Describe a struct, a named tuple or a dataclass."""
    return ContentView(type(message).__name__.lstrip("_"), _format_fields(message))


def _format_fields(value: Any) -> dict[str, str]:
    names = getattr(value, "__struct_fields__", None) or getattr(value, "_fields", ())
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    return {name: _format(getattr(value, name), name) for name in names}


def _format(value: object, name: str = "") -> str:
    """Return a text like that of `repr`, but the same in every process, because it is part of a run's digest."""
    if fields := _format_fields(value):
        return f"{type(value).__name__}({', '.join(f'{field}={text}' for field, text in fields.items())})"
    match value:
        case int() if name.endswith("ballot"):  # Multi-Paxos packs the round and the node into one number.
            return f"{value} ({describe_ballot(value)})"
        case Mapping():
            return f"{{{_join(sorted(f'{_format(key)}: {_format(item)}' for key, item in value.items()))}}}"
        case set() | frozenset():
            return f"{{{_join(sorted(map(_format, value)))}}}"
        case tuple() | list():
            return f"[{_join(map(_format, value))}]"
    return repr(value)


def _join(items: Iterable[str]) -> str:
    shown = [*islice(items, MAX_ITEMS + 1)]
    return ", ".join(shown if len(shown) <= MAX_ITEMS else [*shown[:-1], "…"])
