"""Renders a space-time diagram as text for a terminal.

     time s  lamport  node-0    node-1    node-2
    0.100000       1  *->       |         |       #1 to node-1: vote, term 2
    0.103200       2  |-------->*         |       #1 from node-0: vote, term 2

An arrow is drawn on the row where its message arrives, starting from the sender's column. The row of the send shows
only a stub. Each row therefore has one event and one arrow, even if messages cross, overtake each other or arrive
twice. A send and its receive have the same # number.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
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
    truncate,
    wrap,
)
from quorate.simulation.tracing.trace import FAULTS_PLACE, TraceEvent

PREFERRED_TEXT_CELLS: Final = 36
"""The columns are narrowed until the event texts have this much space."""
MIN_TEXT_CELLS: Final = 12
"""If the terminal is too narrow for this, the lines exceed its width."""
MIN_COLUMN_CELLS: Final = 3
MAX_TEXT_LINES: Final = 8
"""Limit for a text that is wrapped instead of truncated."""
LEFT_MARGIN_CELLS: Final = 3
"""Space to the left of the first column, for arrows from or to places without a column."""


@dataclass(frozen=True, slots=True)
class Glyphs:
    """The characters that draw a simulated run's diagram in a terminal. All but `ellipsis` are one cell wide."""

    line: str
    down: str
    event: str
    message: str
    dash: str
    early_dash: str
    """Used for a message that was sent before the first row."""
    crossing: str
    right: str
    left: str
    fault: str
    ellipsis: str
    crash: str = "X"
    lost: str = "x"
    violation: str = "!"

    def mark(self, kind: str) -> str:
        """Return the character that marks an event of this kind on its place's line."""
        if kind in ("send", "receive"):
            return self.message
        return {"crash": self.crash, "violation": self.violation}.get(kind, self.event)


BOX: Final = Glyphs("│", "┊", "○", "●", "─", "╌", "┼", "▶", "◀", "≈", "…")
ASCII: Final = Glyphs("|", ":", "o", "*", "-", ".", "+", ">", "<", "~", "...")


@dataclass(frozen=True, slots=True)
class LateViolation:
    """A violation detected at the end of a simulated run, with the earlier event at which a diagram shows it."""

    event: TraceEvent
    text: str


def render_text(
    events: Iterable[TraceEvent], width: int, late_violation: LateViolation | None = None, *, ascii_only: bool = False
) -> str:
    """Return the diagram as lines of at most `width` cells, without a trailing newline.

    A late violation is shown on separate lines below its event. `width` is exceeded only if it cannot hold three cells
    per place and a few characters of text.
    """
    layout = lay_out(events)
    stamps = {
        "time s": [f"{event.time_s:.6f}" for event in layout.events],
        "lamport": [str(event.lamport) for event in layout.events],
    }
    return "\n".join(_TextRenderer(layout, stamps, width, ascii_only, wrap=False).lines(late_violation))


def render_demo_text(
    events: Iterable[TraceEvent], width: int, *, show_clocks: bool, ascii_only: bool, language: Language = "en"
) -> str:
    """Like `render_text`, but for a short diagram: times are in milliseconds, and long texts are wrapped."""
    layout = lay_out(events)
    stamps = {"ms": format_times_ms(layout.events)}
    if show_clocks:
        stamps["lamport"] = [str(event.lamport) for event in layout.events]
        stamps[translate(Text("vector"), language)] = [format_vector(event, layout.places) for event in layout.events]
    return "\n".join(_TextRenderer(layout, stamps, width, ascii_only, wrap=True, language=language).lines(None))


class _TextRenderer:
    """Draws a simulated run's space-time diagram as terminal text. It escapes all text before measuring its width."""

    def __init__(
        self,
        layout: DiagramLayout,
        stamps: Mapping[str, Sequence[str]],
        width: int,
        ascii_only: bool,
        *,
        wrap: bool,
        language: Language = "en",
    ) -> None:
        """`stamps` maps the header of each column on the left to its value in each row."""
        self._layout = layout
        self._glyphs = ASCII if ascii_only else BOX
        self._escapes_non_ascii = ascii_only and language == "en"
        self._language = language
        self._wraps_text = wrap
        self._names = [self._escape(place) for place in layout.places]
        self._stamps = stamps
        self._stamp_widths = [max(map(display_width, [header, *values])) for header, values in stamps.items()]
        # Each stamp column adds a gap of two cells.
        available_cells = width - sum(self._stamp_widths) - 2 * len(stamps) - LEFT_MARGIN_CELLS
        widest = max(map(display_width, self._names), default=0) + 2
        cells_per_column = (available_cells - PREFERRED_TEXT_CELLS) // max(len(self._names), 1)
        self._pitch = max(MIN_COLUMN_CELLS, min(widest, cells_per_column))
        self._graph_width = LEFT_MARGIN_CELLS + self._pitch * len(self._names)
        self._text_width = max(MIN_TEXT_CELLS, available_cells - self._graph_width + LEFT_MARGIN_CELLS)
        self._column = {place: LEFT_MARGIN_CELLS + number * self._pitch for number, place in enumerate(layout.places)}
        self._arrivals = {arrow.arrival_row: arrow for arrow in layout.arrows if arrow.arrival_row is not None}
        self._losses = {arrow.sent_row: arrow for arrow in layout.arrows if arrow.arrival_row is None}

    def _escape(self, text: str) -> str:
        text = printable(text)
        return text.encode("ascii", "backslashreplace").decode("ascii") if self._escapes_non_ascii else text

    def lines(self, late_violation: LateViolation | None) -> list[str]:
        lines = self._header_lines()
        for row, event in enumerate(self._layout.events):
            lines += self._row_lines(row)
            if late_violation is not None and event.number == late_violation.event.number:
                lines += self._violation_lines(row, late_violation)
        return lines

    def _violation_lines(self, row: int, late_violation: LateViolation) -> Iterator[str]:
        graph = self._lifelines(row)
        below = "".join(graph)
        if late_violation.event.place in self._column:
            graph[self._column[late_violation.event.place]] = self._glyphs.violation
        event = replace(late_violation.event, kind="violation", text=late_violation.text)
        first, *continuation = self._wrap(self._escape(describe(event)))
        yield self._format_line((), "".join(graph), first)
        yield from (self._format_line((), below, text) for text in continuation)

    def _wrap(self, text: str) -> list[str]:
        lines = wrap(text, self._text_width)
        if len(lines) > MAX_TEXT_LINES:
            lines[MAX_TEXT_LINES - 1 :] = [" ".join(lines[MAX_TEXT_LINES - 1 :])]
        return [truncate(line, self._text_width, self._glyphs.ellipsis) for line in lines]

    def _header_lines(self) -> list[str]:
        """Return the column headers, staggered over as many lines as are needed to avoid overlaps."""
        depth = max(-(-(max(map(display_width, self._names), default=0) + 1) // self._pitch), 1)
        lines = []
        for level in range(depth):
            graph = [" "] * self._graph_width
            for number, name in enumerate(self._names):
                if number % depth == level:
                    start = LEFT_MARGIN_CELLS + number * self._pitch
                    # A wide character occupies two cells.
                    graph[start : start + display_width(name)] = [*name, *[""] * (display_width(name) - len(name))]
            stamps = list(self._stamps) if level == depth - 1 else []
            lines.append(self._format_line(stamps, "".join(graph), ""))
        return lines

    def _format_line(self, stamps: Sequence[str], graph: str, text: str) -> str:
        columns = zip(stamps or [""] * len(self._stamps), self._stamp_widths, strict=True)
        cells = (" " * (width - display_width(stamp)) + stamp for stamp, width in columns)
        return f"{'  '.join(cells)}{graph}  {text}".rstrip()

    def _row_lines(self, row: int) -> Iterator[str]:
        event, glyphs = self._layout.events[row], self._glyphs
        text = self._escape(describe(event, is_received=row not in self._losses, language=self._language))
        if event.place == FAULTS_PLACE:
            graph = [" " * LEFT_MARGIN_CELLS, *[glyphs.fault] * (self._graph_width - LEFT_MARGIN_CELLS)]
        else:
            graph = self._graph(row, event)
        first, *rest = self._wrap(text) if self._wraps_text else [truncate(text, self._text_width, glyphs.ellipsis)]
        yield self._format_line([values[row] for values in self._stamps.values()], "".join(graph), first)
        yield from (self._format_line((), "".join(self._lifelines(row)), line) for line in rest)

    def _graph(self, row: int, event: TraceEvent) -> list[str]:
        glyphs = self._glyphs
        graph = self._lifelines(row)
        if row in self._arrivals:
            self._draw_arrival(graph, self._arrivals[row])
        elif row in self._losses:
            self._draw_loss(graph, self._losses[row])
        elif event.kind == "send":
            column = self._column[event.place]
            is_leftward = self._column.get(event.peer, column) < column
            head = glyphs.left if is_leftward else glyphs.right
            self._draw_stub(graph, column, [glyphs.dash, head], -1 if is_leftward else 1)
        graph[self._column[event.place]] = glyphs.mark(event.kind)
        return graph

    def _lifelines(self, row: int) -> list[str]:
        graph = [" "] * self._graph_width
        for place, column in self._column.items():
            graph[column] = self._glyphs.down if self._layout.is_down(place, row) else self._glyphs.line
        return graph

    def _draw_arrival(self, graph: list[str], arrow: Arrow) -> None:
        glyphs, end = self._glyphs, self._column[arrow.target]
        start = self._column.get(arrow.source)
        dash = glyphs.dash if arrow.sent_row is not None else glyphs.early_dash
        if start is None or start == end:
            self._draw_stub(graph, end, [glyphs.right, dash], -1)
            return
        self._draw_line(graph, start, end, dash)
        graph[end - 1 if start < end else end + 1] = glyphs.right if start < end else glyphs.left

    def _draw_loss(self, graph: list[str], arrow: Arrow) -> None:
        start = self._column[arrow.source]
        end = self._column.get(arrow.target, start)
        if start == end:
            self._draw_stub(graph, start, [self._glyphs.dash, self._glyphs.lost], 1)
            return
        self._draw_line(graph, start, end, self._glyphs.dash)
        graph[end - 1 if start < end else end + 1] = self._glyphs.lost

    def _draw_stub(self, graph: list[str], column: int, stub: list[str], side: int) -> None:
        """Draw up to two cells outward from a mark. Omit the dash if the stub would touch the next column."""
        if self._pitch == MIN_COLUMN_CELLS:
            stub = [cell for cell in stub if cell not in (self._glyphs.dash, self._glyphs.early_dash)]
        for distance, cell in enumerate(stub, 1):
            graph[column + side * distance] = cell

    def _draw_line(self, graph: list[str], start: int, end: int, dash: str) -> None:
        for cell in range(min(start, end) + 1, max(start, end)):
            graph[cell] = dash if graph[cell] == " " else self._glyphs.crossing
