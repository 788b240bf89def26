"""Renders a space-time diagram as SVG, either as a standalone image or as part of an HTML page."""

from __future__ import annotations

import html
import math
from collections.abc import Iterable, Iterator
from typing import Final

from quorate.simulation.tracing.diagram import Arrow, DiagramLayout, describe, lay_out, printable, truncate
from quorate.simulation.tracing.trace import FAULTS_PLACE, LANDMARK_KINDS, TraceEvent
from quorate.textbook.logical_clocks import CausalOrder

STYLE: Final = """:root {
  color-scheme: light dark;
  --paper: #ffffff; --ink: #1c2024; --dim: #68707a; --rule: #c4cad1; --message: #1f5fbf; --band: #fdf0d0;
  --bad: #c62828; --role: #7b3fb5; --good: #1f7a3d; --fault: #8a5a00; --client: #00707a;
}
@media (prefers-color-scheme: dark) {
  :root {
    --paper: #16191d; --ink: #e4e7eb; --dim: #98a1ac; --rule: #4a525c; --message: #79aef5; --band: #3a3014;
    --bad: #ff7b72; --role: #c69cf4; --good: #67c587; --fault: #e9bd63; --client: #56c7d1;
  }
}
svg { display: block; font: 11px system-ui, sans-serif; }
svg text { fill: var(--ink); paint-order: stroke; stroke: var(--paper); stroke-width: 3px; stroke-linejoin: round; }
svg .stamp { fill: var(--dim); text-anchor: end; font-variant-numeric: tabular-nums; }
svg .place { text-anchor: middle; font-weight: bold; }
svg .life { stroke: var(--rule); stroke-width: 2; }
svg .down { stroke-dasharray: 2 5; }
svg .flight, svg .early { stroke: var(--message); stroke-width: 1.5; fill: none; }
svg .early { stroke-dasharray: 3 3; }
svg .lost { stroke-dasharray: 5 3; }
svg .cross { stroke: var(--bad); stroke-width: 2; fill: none; }
svg .head { fill: var(--message); }
svg .band { fill: var(--band); stroke: var(--fault); stroke-width: 0.5; }
svg .mark { fill: var(--dim); stroke: none; }
svg .kind-fault .label { fill: var(--fault); stroke: none; }
svg .kind-send .mark, svg .kind-receive .mark { fill: var(--message); }
svg .kind-crash .mark { stroke: var(--bad); stroke-width: 3; fill: none; }
svg .kind-violation .mark { fill: var(--bad); }
svg .kind-crash .label, svg .kind-violation .label { fill: var(--bad); }
svg .kind-role .mark { fill: var(--role); }
svg .kind-role .label { fill: var(--role); }
svg .kind-start .mark, svg .kind-commit .mark { fill: var(--good); }
svg .kind-invoke .mark, svg .kind-return .mark { fill: var(--client); }
svg .here .label { font-weight: bold; }
svg .ring { fill: none; stroke: var(--bad); stroke-width: 2; }
svg .apart .label, svg .apart .mark, svg .apart .flight, svg .apart .early, svg .apart .cross { opacity: 0.4; }
svg .apart .head { opacity: 0.4; }
svg .kind-fault .label { opacity: 1; }
svg { background: var(--paper); }"""

ROW_PX: Final = 24
TOP_PX: Final = 52
WIDE_PITCH_PX: Final = 210
"""Distance between columns if there are few of them."""
PITCH_PX: Final = 170
LEFT_PX: Final = 210
"""Position of the first column. The time, the Lamport time and receive labels are to its left."""
FIRST_LABEL_PX: Final = 140
"""Left edge of the fault annotations."""
TIME_PX: Final = 78
LAMPORT_PX: Final = 132
"""Right edges of the two timestamp columns."""
LAST_LABEL_PX: Final = 330
"""Space to the right of the last column."""
CHAR_WIDTH_PX: Final = 6.2
"""Average width of a character in a label."""
MARK_RADIUS_PX: Final = 5
"""Radius of an event's mark."""


def render_svg(events: Iterable[TraceEvent], *, show_clocks: bool = False) -> str:
    """Return the diagram as a standalone SVG image."""
    return "\n".join(SvgDiagram(lay_out(events), None).svg()) + "\n"


def _escape(text: str) -> str:
    return html.escape(printable(text))


def _format_number(value: float) -> str:
    return f"{value:.1f}".removesuffix(".0")


class SvgDiagram:
    """Renders the space-time diagram of a simulated run as SVG."""

    def __init__(self, layout: DiagramLayout, violation: TraceEvent | None) -> None:
        self._layout = layout
        self._violation = violation
        self._pitch_px = WIDE_PITCH_PX if len(layout.places) <= 6 else PITCH_PX
        self._x = {place: LEFT_PX + number * self._pitch_px for number, place in enumerate(layout.places)}
        self._width_px = LEFT_PX + max(len(layout.places) - 1, 0) * self._pitch_px + LAST_LABEL_PX
        self._bottom_px = TOP_PX + len(layout.events) * ROW_PX
        self._arrivals = {arrow.arrival_row: arrow for arrow in layout.arrows if arrow.arrival_row is not None}
        self._lost_rows = {arrow.sent_row for arrow in layout.arrows if arrow.arrival_row is None}
        orders = {} if violation is None else {e.number: e.vector.compare(violation.vector) for e in layout.events}
        # A violation that was found outside the run has no causal past, so no events are dimmed.
        has_no_causal_past = CausalOrder.BEFORE not in orders.values() or (
            violation is not None and violation.place == FAULTS_PLACE
        )
        self._orders = {} if has_no_causal_past else orders

    def _relation(self, event: TraceEvent) -> str:
        """Return the event's CSS class: "here" for the violation, "past" for a possible cause, or else "apart"."""
        if self._violation is not None and event.number == self._violation.number:
            return "here"
        return "past" if self._orders.get(event.number, CausalOrder.BEFORE) is CausalOrder.BEFORE else "apart"

    def _y(self, row: int) -> int:
        return TOP_PX + row * ROW_PX

    # --- the SVG ---------------------------------------------------------------------------------------

    def svg(self) -> Iterator[str]:
        height_px = self._bottom_px + 28
        yield (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{self._width_px}" height="{height_px}" '
            f'viewBox="0 0 {self._width_px} {height_px}" role="img" aria-label="space-time diagram">'
        )
        yield f"<style>{STYLE}</style>"
        yield "<defs>"
        for name in ("past", "apart"):
            yield (
                f'<marker id="head-{name}" class="{name}" viewBox="0 0 10 10" refX="9" refY="5" markerWidth="7" '
                f'markerHeight="7" orient="auto"><path class="head" d="M0,1 L10,5 L0,9 z"/></marker>'
            )
        yield "</defs>"
        yield f'<text class="stamp" x="{TIME_PX}" y="{TOP_PX - 30}">time s</text>'
        yield f'<text class="stamp" x="{LAMPORT_PX}" y="{TOP_PX - 30}">lamport</text>'
        # More important elements are drawn later, so that they are on top.
        yield from self._fault_bands()
        yield from self._columns()
        for arrow in self._layout.arrows:
            yield from self._arrow(arrow)
        for row, event in enumerate(self._layout.events):
            yield from self._event(row, event)
        yield "</svg>"

    def _fault_bands(self) -> Iterator[str]:
        width_px = self._width_px - FIRST_LABEL_PX - 8
        for row, event in enumerate(self._layout.events):
            if event.place == FAULTS_PLACE:
                geometry = f'x="{FIRST_LABEL_PX}" y="{self._y(row) - 9}" width="{width_px}"'
                yield f'<rect class="band" {geometry} height="18" rx="3"/>'

    def _columns(self) -> Iterator[str]:
        for place, x in self._x.items():
            top = TOP_PX - 22
            for down_place, first, last in self._layout.downtimes:
                if down_place == place:
                    start = max(self._y(first), TOP_PX - 22)
                    end = min(self._y(last), self._bottom_px)
                    yield f'<line class="life" x1="{x}" y1="{top}" x2="{x}" y2="{start}"/>'
                    yield f'<line class="life down" x1="{x}" y1="{start}" x2="{x}" y2="{end}"/>'
                    top = end
            yield f'<line class="life" x1="{x}" y1="{top}" x2="{x}" y2="{self._bottom_px}"/>'
            for y in (TOP_PX - 30, self._bottom_px + 16):
                yield f'<text class="place" x="{x}" y="{y}">{_escape(place)}</text>'

    def _arrow(self, arrow: Arrow) -> Iterator[str]:
        start_row, end_row = arrow.sent_row, arrow.arrival_row
        event = self._layout.events[end_row if end_row is not None else start_row or 0]
        relation = "apart" if self._relation(event) == "apart" else "past"
        yield f'<g class="message {relation}"><title>{_escape(self._arrow_tooltip(arrow))}</title>'
        if start_row is not None and end_row is not None:
            yield self._delivered_arrow(arrow, start_row, end_row, relation)
        elif end_row is not None:
            # The message was sent before the first row, so it enters from above, on the sender's side.
            x, y = self._x[arrow.target], self._y(end_row)
            side = 1 if self._x.get(arrow.source, 0) > x else -1
            yield self._line(x + side * 34, y - 18, x, y, f'class="early" marker-end="url(#head-{relation})"')
        elif start_row is not None:
            yield from self._lost_arrow(arrow, start_row)
        yield "</g>"

    def _delivered_arrow(self, arrow: Arrow, start_row: int, end_row: int, relation: str) -> str:
        x1, y1, x2, y2 = self._x[arrow.source], self._y(start_row), self._x[arrow.target], self._y(end_row)
        head = f'marker-end="url(#head-{relation})"'
        if x1 == x2:  # Curve a message to self around the events in its column.
            bend = f"C{x1 + 40},{y1 + 8} {x1 + 40},{y2 - 8}"
            return f'<path class="flight" d="M{x1},{y1} {bend} {x2 + MARK_RADIUS_PX},{y2}" {head}/>'
        return self._line(x1, y1, x2, y2, f'class="flight" {head}')

    def _line(self, x1: float, y1: float, x2: float, y2: float, attributes: str) -> str:
        """Return a line from (x1, y1) to just before the mark at (x2, y2)."""
        length = math.hypot(x2 - x1, y2 - y1)
        fraction = 1 - MARK_RADIUS_PX / length
        x2, y2 = x1 + (x2 - x1) * fraction, y1 + (y2 - y1) * fraction
        coordinates = (_format_number(value) for value in (x1, y1, x2, y2))
        return '<line x1="{}" y1="{}" x2="{}" y2="{}" {}/>'.format(*coordinates, attributes)

    def _lost_arrow(self, arrow: Arrow, row: int) -> Iterator[str]:
        """Draw a lost message as half an arrow that ends in a cross, above the next row's label."""
        x, y = self._x[arrow.source], self._y(row)
        target = self._x.get(arrow.target, x)
        side = 1 if target >= x else -1
        end_x, end_y = x + side * self._pitch_px // 2, y + 7
        yield f'<line class="flight lost" x1="{x}" y1="{y}" x2="{end_x}" y2="{end_y}"/>'
        yield (
            f'<path class="cross" d="M{end_x - 4},{end_y - 4} L{end_x + 4},{end_y + 4} '
            f'M{end_x - 4},{end_y + 4} L{end_x + 4},{end_y - 4}"/>'
        )

    def _arrow_tooltip(self, arrow: Arrow) -> str:
        sent = None if arrow.sent_row is None else self._layout.events[arrow.sent_row]
        arrived = None if arrow.arrival_row is None else self._layout.events[arrow.arrival_row]
        event = sent or arrived
        assert event is not None, "an arrow has at least one end"
        departure = "before this window" if sent is None else f"at {sent.time_s:.6f} s"
        arrival = "never received" if arrived is None else f"received at {arrived.time_s:.6f} s"
        return f"#{arrow.message} {arrow.source} to {arrow.target}: {event.text} (sent {departure}, {arrival})"

    def _event(self, row: int, event: TraceEvent) -> Iterator[str]:
        y = self._y(row)
        label = describe(event, is_received=row not in self._lost_rows)
        stamps = f"event {event.number} at {event.place}, {event.time_s:.6f} s"
        title = f"{label}\n{stamps}\nlamport {event.lamport}, vector {event.vector}"
        # Escape each line separately, so that only the line breaks inside the event's text become visible escapes.
        tooltip = "\n".join(_escape(line) for line in (label, stamps, title.rsplit("\n", 1)[1]))
        kind = event.kind if event.kind.isidentifier() else "note"
        yield f'<g id="event-{event.number}" class="event kind-{kind} {self._relation(event)}"><title>{tooltip}</title>'
        yield f'<text class="stamp" x="{TIME_PX}" y="{y + 4}">{event.time_s:.6f}</text>'
        yield f'<text class="stamp" x="{LAMPORT_PX}" y="{y + 4}">{event.lamport}</text>'
        if event.place != FAULTS_PLACE:
            yield from self._mark(event, self._x[event.place], y)
        yield self._label(row, event)
        yield "</g>"

    def _mark(self, event: TraceEvent, x: int, y: int) -> Iterator[str]:
        if event.kind == "crash":
            yield f'<path class="mark" d="M{x - 6},{y - 6} L{x + 6},{y + 6} M{x - 6},{y + 6} L{x + 6},{y - 6}"/>'
        elif event.kind in ("send", "receive"):
            yield f'<circle class="mark" cx="{x}" cy="{y}" r="{MARK_RADIUS_PX - 1}"/>'
        else:
            yield f'<rect class="mark" x="{x - 4}" y="{y - 4}" width="8" height="8"/>'
        if self._relation(event) == "here":
            yield f'<circle class="ring" cx="{x}" cy="{y}" r="10"/>'

    def _label(self, row: int, event: TraceEvent) -> str:
        label, y, anchor = describe(event), self._y(row), "start"
        if event.place == FAULTS_PLACE:
            return self._text(label, FIRST_LABEL_PX + 8, y + 4, anchor, self._width_px)
        x, arrow = self._x[event.place], self._arrivals.get(row)
        left, baseline = x + (13 if self._relation(event) == "here" else 9), y + 4
        # Labels of landmark events may extend across other columns, because no other label is on this row.
        is_wide = event.kind in LANDMARK_KINDS or event.place == self._layout.places[-1]
        end = self._width_px if is_wide else x + self._pitch_px
        if event.kind == "send":
            baseline = y - 4
            if event.peer in self._x:  # The arrow shows the recipient.
                label = f"#{event.message} {event.text}"
        elif arrow is not None and arrow.sent_row is not None:
            label = f"#{arrow.message}"  # The text is shown at the send.
            if self._x[arrow.source] >= x:
                left, anchor = x - 9, "end"
        elif arrow is not None and self._x.get(arrow.source, 0) > x:
            baseline = y + 12
        return self._text(label, left, baseline, anchor, end)

    def _text(self, label: str, x: int, y: int, anchor: str, end: int) -> str:
        escaped = _escape(truncate(printable(label), int((end - x - 8) / CHAR_WIDTH_PX)))
        return f'<text class="label" text-anchor="{anchor}" x="{x}" y="{y}">{escaped}</text>'
