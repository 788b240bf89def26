"""Lays out trace events, message arrows and downtimes as a space-time diagram, independent of the output format.

There is one column per place (a node or client), and one row per event in recording order. Rows are not to scale,
because a run consists of bursts with long gaps between them, and the bursts would be unreadable.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from quorate.player.text import Language, Text, translate
from quorate.simulation.tracing.trace import FAULTS_PLACE, TraceEvent

_KIND_NAMES: Final = MappingProxyType(
    {
        "fault": Text("fault"),
        "crash": Text("crash"),
        "start": Text("start"),
        "role": Text("role"),
        "commit": Text("commit"),
        "violation": Text("VIOLATION"),
    }
)
_LINE_BREAK: Final = re.compile("(?= )|(?<=[一-鿿，。；：、？）])(?![，。；：、？）”])")
"""A line may end before a space, or after a Chinese character unless punctuation follows."""


@dataclass(frozen=True, slots=True)
class Arrow:
    """A message's arrow in the space-time diagram of a simulated run, from its sender to one delivery or none."""

    message: int
    source: str
    """The sender's place, or "" if it is unknown (a late duplicate in a bounded trace)."""
    target: str
    sent_row: int | None
    """None if the message was sent before the first row."""
    arrival_row: int | None
    """None if the message was never received."""


@dataclass(frozen=True, slots=True)
class DiagramLayout:
    """The rows, columns, message arrows and downtimes in the space-time diagram of a simulated run."""

    events: tuple[TraceEvent, ...]
    """One event per row."""
    places: tuple[str, ...]
    """One place per column, excluding the `faults` pseudo-place."""
    arrows: tuple[Arrow, ...]
    """Sorted by their last row."""
    downtimes: tuple[tuple[str, int, int], ...]
    """Tuples (place, first, last) for a place that is down between two rows. -1 and `len(events)` lie outside the
    diagram.
    """

    def is_down(self, place: str, row: int) -> bool:
        return any(place == down_place and first < row < last for down_place, first, last in self.downtimes)


def lay_out(events: Iterable[TraceEvent]) -> DiagramLayout:
    """Return the layout of a diagram that shows `events`."""
    rows = tuple(sorted(events, key=lambda event: event.number))
    places = sorted({event.place for event in rows} - {FAULTS_PLACE}, key=column_key)
    return DiagramLayout(rows, tuple(places), tuple(_arrows(rows)), tuple(_downtimes(rows, places)))


def column_key(place: str) -> tuple[int, str, int, str]:
    """Sort nodes first, then clients, then other places, each in numeric order."""
    match = re.fullmatch(r"(.*?)([0-9]{0,9})", place, re.DOTALL)
    assert match is not None, "the pattern matches every string"
    name, digits = match.groups()
    rank = next((rank for rank, prefix in enumerate(("node-", "client-")) if name == prefix), 2)
    return rank, name, int(digits or 0), place


def _arrows(rows: Sequence[TraceEvent]) -> list[Arrow]:
    sent_rows = {event.message: row for row, event in enumerate(rows) if event.kind == "send"}
    received = {event.message for event in rows if event.kind == "receive"}
    arrows = []
    for row, event in enumerate(rows):
        if event.message is None:
            continue
        if event.kind == "receive":
            sent_row = sent_rows.get(event.message)
            source = event.peer if sent_row is None else rows[sent_row].place
            arrows.append(Arrow(event.message, source, event.place, sent_row, row))
        elif event.message not in received:
            arrows.append(Arrow(event.message, event.place, event.peer, row, None))
    return arrows


def _downtimes(rows: Sequence[TraceEvent], places: Iterable[str]) -> list[tuple[str, int, int]]:
    """Return the rows between each crash and the next start.

    A place whose first event is a start was down before it.
    """
    downtimes = []
    for place in places:
        place_events = [(row, event.kind) for row, event in enumerate(rows) if event.place == place]
        down_from = -1 if place_events[0][1] == "start" else None
        for row, kind in place_events:
            if kind == "crash" and down_from is None:
                down_from = row
            elif kind == "start" and down_from is not None:
                downtimes.append((place, down_from, row))
                down_from = None
        if down_from is not None:
            downtimes.append((place, down_from, len(rows)))
    return downtimes


def describe(event: TraceEvent, is_received: bool = True, language: Language = "en") -> str:
    """Return a one-line description of an event for a diagram."""
    if event.kind == "note":
        return event.text
    name: Text | str = _KIND_NAMES.get(event.kind, event.kind)
    if event.kind == "send" and is_received:
        name = Text("#{number} to {peer}", number=event.message, peer=event.peer)
    elif event.kind == "send":
        name = Text("#{number} to {peer}, never received", number=event.message, peer=event.peer)
    elif event.kind == "receive" and event.peer:
        name = Text("#{number} from {peer}", number=event.message, peer=event.peer)
    elif event.kind == "receive":
        name = f"#{event.message}"
    # The first line of a violation alone says little.
    text = " ".join(event.text.splitlines()) if event.kind == "violation" else event.text
    return translate(Text("{name}: {text}", name=name, text=text) if text else name, language)


def format_times_ms(events: Sequence[TraceEvent]) -> list[str]:
    """Return the time of each event in milliseconds, with one decimal unless all are whole numbers."""
    times = [f"{event.time_s * 1000:.1f}" for event in events]
    return [time.removesuffix(".0") for time in times] if all(time.endswith(".0") for time in times) else times


def format_vector(event: TraceEvent, places: Iterable[str]) -> str:
    """Return an event's vector clock as in a textbook, such as `[2,0,1]`, with one entry for each of `places`."""
    return f"[{','.join(str(event.vector[place]) for place in places)}]"


def printable(text: str) -> str:
    """Escape line breaks, control characters and other unprintable characters.

    Trace texts can contain arbitrary data from clients and peers.
    """
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode("ascii")
        for character in text
    )


def display_width(text: str) -> int:
    """Return the number of terminal columns that `text` occupies."""
    return sum(2 if unicodedata.east_asian_width(character) in "WF" else 1 for character in text)


def wrap(text: str, max_width: int) -> list[str]:
    """Break `text` into lines of at most `max_width` columns. A longer word gets a line of its own.

    Unlike `textwrap`, this counts wide characters twice, and breaks Chinese sentences, which have no spaces.
    """
    lines = [""]
    for word in _LINE_BREAK.split(text):
        if lines[-1] and display_width(lines[-1] + word) > max_width:
            lines.append("")
        lines[-1] = (lines[-1] + word).lstrip()
    return lines


def truncate(text: str, max_width: int, ellipsis: str = "…") -> str:
    """Shorten `text` to at most `max_width` columns, ending with `ellipsis` if it was too long."""
    if display_width(text) <= max_width:
        return text
    prefix, width = [], len(ellipsis)
    for character in text:
        width += display_width(character)
        if width > max_width:
            break
        prefix.append(character)
    return "".join(prefix) + ellipsis[: max(max_width, 0)]
