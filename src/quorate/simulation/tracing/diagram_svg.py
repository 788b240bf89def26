"""Renders a space-time diagram as SVG, for the documentation and for the HTML failure report.

Each label has its own row (see `quorate.simulation.tracing.diagram`) and wraps if it is long, so labels never
overlap. A message is labeled once, above the start of its arrow. Its receive therefore needs only a short row, and the
sends of a broadcast share one row. A label is placed on the side of its event where it covers fewer arrows.

The image has no scripts or external references, and all text from the trace is escaped.
"""

from __future__ import annotations

import html
import math
import textwrap
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from quorate.player.text import Language, Text, translate
from quorate.simulation.tracing.diagram import (
    Arrow,
    DiagramLayout,
    describe,
    display_width,
    format_times_ms,
    format_vector,
    lay_out,
    printable,
)
from quorate.simulation.tracing.trace import FAULTS_PLACE, TraceEvent

COLORS: Final = """:root {
  --paper: #ffffff; --ink: #1c2024; --dim: #5f6772; --rule: #c9cfd6; --panel: #eef1f4; --message: #1f5fbf;
  --bad: #c62828; --role: #7b3fb5; --good: #1b7038; --fault: #855600; --client: #006b75;
}
@media (prefers-color-scheme: dark) {
  :root {
    --paper: #1e2129; --ink: #e4e7eb; --dim: #a0a9b4; --rule: #4a525c; --panel: #30353f; --message: #79aef5;
    --bad: #ff8b83; --role: #cda8f7; --good: #74d094; --fault: #e9bd63; --client: #62d0da;
  }
}"""

STYLE: Final = """svg { font: 13px Arial, Helvetica, "Liberation Sans", sans-serif; }
text { fill: var(--ink); }
.paper { fill: var(--paper); }
.panel { fill: var(--panel); }
.place { text-anchor: middle; font-weight: bold; }
.stamp, .caption { fill: var(--dim); font-size: 12px; }
.stamp { text-anchor: end; }
.life { stroke: var(--rule); stroke-width: 2; }
.down { stroke-dasharray: 2 5; }
.flight { stroke: var(--message); stroke-width: 1.3; fill: none; }
.early { stroke-dasharray: 2 3; }
.lost { stroke: var(--bad); stroke-dasharray: 5 3; }
.cross { stroke: var(--bad); stroke-width: 2; fill: none; }
.head { fill: var(--message); }
.event { --color: var(--ink); }
.kind-send, .kind-receive { --color: var(--message); }
.kind-crash, .kind-violation { --color: var(--bad); }
.kind-start, .kind-commit { --color: var(--good); }
.kind-invoke, .kind-return { --color: var(--client); }
.kind-role { --color: var(--role); }
.kind-fault { --color: var(--fault); }
.mark, .label { fill: var(--color); }
.label { text-anchor: middle; }
.kind-send .label { fill: var(--ink); }
.kind-crash .mark { stroke: var(--bad); stroke-width: 3; }
.backing { fill: var(--paper); opacity: 0.92; }
.tint { fill: var(--color); fill-opacity: 0.1; stroke: var(--color); stroke-opacity: 0.35; }
.event .clock { fill: var(--role); font-weight: bold; }
.ring { fill: none; stroke: var(--bad); stroke-width: 2; }
g.apart:not(.kind-fault) { opacity: 0.45; }"""

WIDTH_PX: Final = 760
"""The image is wider only if its columns do not fit."""
MARGIN_PX: Final = 10
MIN_PITCH_PX: Final = 84
"""Minimum distance between columns."""
HEADER_PX: Final = 24
LINE_PX: Final = 16
"""Height of one line of a label."""
RECEIVE_ROW_PX: Final = 12
"""Height of a row without a label. It leaves room for the time."""
LOST_DROP_PX: Final = 11
"""How far the arrow of a lost message descends."""
MARK_RADIUS_PX: Final = 4
LABEL_GAP_PX: Final = 11
"""Distance between a column and a label beside it."""
LABEL_PADDING_PX: Final = 5
MAX_LABEL_PX: Final = 440
MAX_LABEL_LINES: Final = 8
"""Only a checker's report is longer than this. The tooltip has the full text."""

_CHARACTER_WIDTHS_PX: Final = (
    ("ijl'|", 2.9),
    (" !,./:;I[]\\ft", 3.6),
    ('()-r{}"`*', 4.4),
    ("Jcksvxyz", 6.5),
    ("0123456789abdeghnopquL#$?_", 7.25),
    ("+<=>~FTZ", 7.8),
    ("mMW%@→←…—", 12),
)
"""Approximate widths in 13 px Arial. A viewer does not wrap SVG text, so the renderer must measure it."""


def render_svg(events: Iterable[TraceEvent], *, show_clocks: bool = False, language: Language = "en") -> str:
    """Return the diagram as a standalone image, optionally with the Lamport and vector clocks of each event."""
    return "\n".join(SvgDiagram(lay_out(events), show_clocks=show_clocks, language=language).lines()) + "\n"


def escape(text: str) -> str:
    """Make arbitrary text safe to embed in XML."""
    return html.escape(printable(text))


def text_width_px(text: str) -> float:
    """Estimate the width of a label."""
    return math.fsum(  # The rounding of `sum` depends on the Python version.
        next((width for group, width in _CHARACTER_WIDTHS_PX if character in group), 9.4 * display_width(character))
        for character in text
    )


def _wrap(text: str, max_px: float) -> list[str]:
    """Break `text` into lines that are at most `max_px` wide."""
    columns = min(len(text), int(max_px / 4))
    while columns:
        lines = textwrap.wrap(text, max(columns, 2), break_on_hyphens=False, max_lines=MAX_LABEL_LINES, placeholder="…")
        if all(text_width_px(line) <= max_px for line in lines):
            return lines
        columns -= 1
    return []


def _number(value: float) -> str:
    return f"{value:.1f}".removesuffix(".0")


def _element(tag: str, css_class: str, content: str = "", **geometry: float) -> str:
    attributes = "".join(f' {name}="{_number(value)}"' for name, value in geometry.items())
    return f'<{tag} class="{css_class}"{attributes}' + (f">{content}</{tag}>" if content else "/>")


def _cross(css_class: str, x: float, y: float, radius: int) -> str:
    size, corner = 2 * radius, f"{_number(x - radius)},{_number(y - radius)}"
    return f'<path class="{css_class}" d="M{corner} l{size},{size} m0,-{size} l-{size},{size}"/>'


@dataclass(frozen=True, slots=True)
class _Row:
    """The vertical position and the label of one event."""

    y: float
    """The position of the event's mark."""
    top: float = 0
    """The upper edge of the label."""
    lines: tuple[str, ...] = ()

    @property
    def width(self) -> float:
        return max(map(text_width_px, self.lines), default=0) + 2 * LABEL_PADDING_PX

    @property
    def height(self) -> float:
        return len(self.lines) * LINE_PX + 2


class SvgDiagram:
    """Draws one diagram.

    Args:
        layout: The events and arrows to draw.
        show_clocks: Whether to label each event with its Lamport and vector clocks.
        highlighted: The number of an event to mark with a ring.
        dimmed: The numbers of the events to draw in pale colors.
    """

    def __init__(
        self,
        layout: DiagramLayout,
        *,
        show_clocks: bool = False,
        language: Language = "en",
        highlighted: int | None = None,
        dimmed: frozenset[int] = frozenset(),
    ) -> None:
        self._layout = layout
        self._show_clocks = show_clocks
        self._language = language
        self._highlighted = highlighted
        self._dimmed = dimmed
        self._times = format_times_ms(layout.events)
        self._left = MARGIN_PX + round(max(map(text_width_px, ["ms", *self._times]))) + 10
        """The left edge of the drawing. The times are to the left of it."""
        count = max(len(layout.places), 1)
        widest_header = max(map(self._header_width, layout.places), default=0)
        self._pitch = max((WIDTH_PX - MARGIN_PX - self._left) // count, MIN_PITCH_PX, widest_header + 4)
        self._width = max(WIDTH_PX, self._left + count * self._pitch + MARGIN_PX)
        self._right = self._width - MARGIN_PX
        self._x = {
            place: self._left + self._pitch // 2 + column * self._pitch for column, place in enumerate(layout.places)
        }
        self._lost_rows = {arrow.sent_row for arrow in layout.arrows if arrow.arrival_row is None}
        self._early_rows = {arrow.arrival_row for arrow in layout.arrows if arrow.sent_row is None}
        self._rows, self._bottom = self._lay_out_rows()
        self._segments = [self._segment(arrow) for arrow in layout.arrows]

    # --- geometry ----------------------------------------------------------------------------

    @staticmethod
    def _header_width(place: str) -> int:
        return round(text_width_px(printable(place)) * 1.08) + 14  # Bold text is wider.

    def _lay_out_rows(self) -> tuple[list[_Row], float]:
        """Return one row per event, and the position at which the columns end."""
        rows: list[_Row] = []
        bottom: float = MARGIN_PX + HEADER_PX + 4
        for index, event in enumerate(self._layout.events):
            lines = self._label_lines(index, event)
            height = len(lines) * LINE_PX + 2
            previous = self._layout.events[index - 1] if index else None
            if self._continues_broadcast(index):
                row = _Row(rows[-1].y)
            elif not lines:
                # With equal rows, the arrows of a broadcast would lie on one line and look like a forwarded message.
                fans_out = previous is not None and (previous.kind, previous.peer) == (event.kind, event.peer)
                row = _Row(bottom + RECEIVE_ROW_PX * (2 if fans_out else 1))
                bottom = row.y + 2
            elif event.kind == "send":
                row = _Row(bottom + height + 6, bottom + 4, lines)
                bottom = row.y + 2
            else:
                top = bottom + (8 if event.place == FAULTS_PLACE or index in self._early_rows else 4)
                row = _Row(top + height / 2, top, lines)
                bottom = top + height + (4 if event.place == FAULTS_PLACE else 0)
            if index in self._lost_rows:
                bottom = max(bottom, row.y + LOST_DROP_PX + 3)
            rows.append(row)
        return rows, bottom + 12

    def _continues_broadcast(self, index: int) -> bool:
        """Return whether the event sends the same message as the previous event, to a further recipient."""
        event = self._layout.events[index]
        if not index or self._show_clocks or event.kind != "send" or event.peer not in self._x:
            return False
        previous = self._layout.events[index - 1]
        return (
            (previous.kind, previous.place, previous.text) == (event.kind, event.place, event.text)
            and self._times[index - 1] == self._times[index]
            and previous.peer in self._x
            and previous.peer != event.peer
        )

    def _label_lines(self, index: int, event: TraceEvent) -> tuple[str, ...]:
        if event.place == FAULTS_PLACE:
            return tuple(_wrap(printable(event.text or event.kind), self._right - self._left - 2 * LABEL_PADDING_PX))
        if event.kind == "send":
            text = event.text if event.peer in self._x else f"to {event.peer}: {event.text}"
        elif event.kind == "receive":
            text = f"from {event.peer or '?'}: {event.text}" if index in self._early_rows else ""
        else:
            text = describe(event, language=self._language)
        x = self._x[event.place]
        room = max(x - self._left, self._right - x) - LABEL_GAP_PX - 2 * LABEL_PADDING_PX
        lines = _wrap(printable(text), min(room, MAX_LABEL_PX))
        if self._show_clocks:
            lines.append(f"L={event.lamport} {format_vector(event, self._layout.places)}")
        return tuple(lines)

    def _segment(self, arrow: Arrow) -> tuple[float, float, float, float]:
        """Return the start and the end of an arrow, as (x1, y1, x2, y2)."""
        if arrow.sent_row is None:
            # The message was sent before the first row, so it enters from above, on the sender's side.
            assert arrow.arrival_row is not None, "an arrow has at least one end"
            x, y = self._x[arrow.target], self._rows[arrow.arrival_row].y
            return x + (30 if self._x.get(arrow.source, 0) > x else -30), y - 18, x, y
        x, y = self._x[arrow.source], self._rows[arrow.sent_row].y
        if arrow.arrival_row is not None:
            return x, y, self._x[arrow.target], self._rows[arrow.arrival_row].y
        target = self._x.get(arrow.target, x)
        end = x + 36 if target == x else target - math.copysign(20, target - x)
        return x, y, end, y + LOST_DROP_PX

    def _label_left(self, event: TraceEvent, row: _Row) -> float:
        """Choose the side of the event for its label, and return the label's left edge."""
        x = self._x[event.place]
        gap = 3 if event.kind == "send" else LABEL_GAP_PX
        sides = [x + gap, x - gap - row.width]
        if event.kind == "send":
            if self._x.get(event.peer, x) < x:
                sides.reverse()
            # The label is above its mark, so it may straddle the column to stay over its arrow.
            sides.insert(0, min(max(sides[0], self._left), self._right - row.width))
        fitting = [left for left in sides if self._left <= left <= self._right - row.width]
        return min(fitting or sides, key=lambda left: self._covered_px(left, row))

    def _covered_px(self, left: float, row: _Row) -> float:
        """Return the horizontal length of the arrows that a label at `left` would cover."""
        total = 0.0
        for x1, y1, x2, y2 in self._segments:
            top, bottom = max(y1, row.top), min(y2, row.top + row.height)
            if top < bottom:
                start, end = sorted(x1 + (x2 - x1) * (y - y1) / (y2 - y1) for y in (top, bottom))
                total += max(0, min(end, left + row.width) - max(start, left))
        return total

    # --- drawing -----------------------------------------------------------------------------

    def lines(self, scope: str = "") -> Iterator[str]:
        """Yield the lines of the `<svg>` element. Later elements are drawn on top of earlier ones.

        In HTML, an SVG's style applies to the whole page, so the selector `scope` confines it to an enclosing element.
        """
        style = textwrap.indent(STYLE.replace(", .", f", {scope} ."), f"{scope} ") if scope else STYLE
        captions = _wrap(printable(self._caption()), self._right - MARGIN_PX)
        height = round(self._bottom + HEADER_PX + 6 + len(captions) * LINE_PX + MARGIN_PX)
        yield (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{self._width}" height="{height}" '
            f'viewBox="0 0 {self._width} {height}" role="img" aria-label="space-time diagram">'
        )
        yield f"<style>\n{COLORS}\n{style}\n</style>"
        yield (
            '<defs><marker id="head" viewBox="0 0 10 10" refX="9" refY="5" markerWidth="7" markerHeight="7" '
            'orient="auto"><path class="head" d="M0,1 L10,5 L0,9 z"/></marker></defs>'
        )
        yield _element("rect", "paper", width=self._width, height=height, rx=6)
        yield from self._time_axis()
        for place in self._layout.places:
            yield from self._column(place)
        for arrow, segment in zip(self._layout.arrows, self._segments, strict=True):
            yield from self._arrow(arrow, *segment)
        for index, event in enumerate(self._layout.events):
            yield from self._event(index, event)
        for number, caption in enumerate(captions, 1):
            yield _element(
                "text", "caption", escape(caption), x=MARGIN_PX, y=self._bottom + HEADER_PX + 4 + number * LINE_PX
            )
        yield "</svg>"

    def _caption(self) -> str:
        """Explain the symbols that this diagram uses."""
        sentences = [Text("Time runs downward, not to scale.")]
        if self._lost_rows:
            sentences.append(Text("A dashed arrow was not received."))
        if self._early_rows:
            sentences.append(Text("A dotted arrow was sent before the first row."))
        if self._layout.downtimes:
            sentences.append(Text("A column is dotted while its process is down."))
        if self._show_clocks:
            sentences.append(
                Text("L is the Lamport clock. The vector clock is [{places}].", places=", ".join(self._layout.places))
            )
        return " ".join(translate(sentence, self._language) for sentence in sentences)

    def _time_axis(self) -> Iterator[str]:
        """Print the time wherever it changes."""
        x = self._left - 10
        yield _element("text", "stamp", "ms", x=x, y=MARGIN_PX + 16)
        for time, previous, row in zip(self._times, ["", *self._times], self._rows, strict=False):
            if time != previous:
                yield _element("text", "stamp", time, x=x, y=row.y + 4)

    def _column(self, place: str) -> Iterator[str]:
        x, width = self._x[place], self._header_width(place)
        top: float = MARGIN_PX + HEADER_PX
        for down_place, first, last in self._layout.downtimes:
            if down_place == place:
                start = self._rows[first].y if first >= 0 else top
                end = self._rows[last].y if last < len(self._rows) else self._bottom
                yield _element("line", "life", x1=x, y1=top, x2=x, y2=start)
                yield _element("line", "life down", x1=x, y1=start, x2=x, y2=end)
                top = end
        yield _element("line", "life", x1=x, y1=top, x2=x, y2=self._bottom)
        for y in (MARGIN_PX, self._bottom):
            yield _element("rect", "panel", x=x - width / 2, y=y, width=width, height=HEADER_PX, rx=5)
            yield _element("text", "place", escape(place), x=x, y=y + 16.5)

    def _arrow(self, arrow: Arrow, x1: float, y1: float, x2: float, y2: float) -> Iterator[str]:
        sent = None if arrow.sent_row is None else self._layout.events[arrow.sent_row]
        arrived = None if arrow.arrival_row is None else self._layout.events[arrow.arrival_row]
        event = arrived or sent
        assert event is not None, "an arrow has at least one end"
        departure = "before this window" if sent is None else f"at {sent.time_s:.6f} s"
        arrival = "never received" if arrived is None else f"received at {arrived.time_s:.6f} s"
        tooltip = f"#{arrow.message} {arrow.source} to {arrow.target}: {event.text} (sent {departure}, {arrival})"
        yield f'<g class="message{" apart" if event.number in self._dimmed else ""}"><title>{escape(tooltip)}</title>'
        head = ' marker-end="url(#head)"/>'
        if arrived is None:
            yield _element("line", "flight lost", x1=x1, y1=y1, x2=x2, y2=y2)
            yield _cross("cross", x2, y2, 4)
        elif x1 == x2:  # Curve a message to self around the events in its column.
            points = (x1, y1, x1 + 40, y1, x1 + 40, y2, x2 + MARK_RADIUS_PX, y2)
            yield '<path class="flight" d="M{},{} C{},{} {},{} {},{}"'.format(*map(_number, points)) + head
        else:  # End just before the mark.
            fraction = 1 - MARK_RADIUS_PX / math.hypot(x2 - x1, y2 - y1)
            x2, y2 = x1 + (x2 - x1) * fraction, y1 + (y2 - y1) * fraction
            line = _element("line", "flight" if sent else "flight early", x1=x1, y1=y1, x2=x2, y2=y2)
            yield line.removesuffix("/>") + head
        yield "</g>"

    def _event(self, index: int, event: TraceEvent) -> Iterator[str]:
        row = self._rows[index]
        facts = (
            describe(event, is_received=index not in self._lost_rows, language=self._language),
            f"event {event.number} at {event.place}, {event.time_s:.6f} s",
            f"lamport {event.lamport}, vector {event.vector}",
        )
        tooltip = "\n".join(map(escape, facts))
        kind = event.kind if event.kind.isidentifier() else "note"
        relation = "here" if event.number == self._highlighted else "apart" if event.number in self._dimmed else "past"
        yield f'<g id="event-{event.number}" class="event kind-{kind} {relation}"><title>{tooltip}</title>'
        if row.lines:
            yield from self._label(event, row)
        if event.place != FAULTS_PLACE:
            yield from self._mark(event, self._x[event.place], row.y)
        yield "</g>"

    def _mark(self, event: TraceEvent, x: float, y: float) -> Iterator[str]:
        if event.kind == "crash":
            yield _cross("mark", x, y, 6)
        elif event.kind in ("send", "receive"):
            yield _element("circle", "mark", cx=x, cy=y, r=MARK_RADIUS_PX - 1)
        else:
            yield _element("rect", "mark", x=x - 4, y=y - 4, width=8, height=8)
        if event.number == self._highlighted:
            yield _element("circle", "ring", cx=x, cy=y, r=9)

    def _label(self, event: TraceEvent, row: _Row) -> Iterator[str]:
        is_band = event.place == FAULTS_PLACE
        left = self._left if is_band else self._label_left(event, row)
        width = self._right - self._left if is_band else row.width
        box = {"x": left, "y": row.top, "width": width, "height": row.height, "rx": 4}
        # Only the text hides arrows and columns. They stay visible in the rest of a band.
        yield _element("rect", "backing", "", **box | {"x": left + (width - row.width) / 2, "width": row.width})
        if event.kind not in ("send", "receive"):
            yield _element("rect", "tint", "", **box)
        for number, line in enumerate(row.lines, 1):
            is_clock = self._show_clocks and not is_band and number == len(row.lines)
            y = row.top + number * LINE_PX - 2.5
            yield _element("text", "label clock" if is_clock else "label", escape(line), x=left + width / 2, y=y)
