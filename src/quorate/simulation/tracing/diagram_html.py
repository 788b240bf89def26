"""Renders a simulated run as one self-contained HTML page, with a player, a space-time diagram and a table of events.

The page is also valid XML, so that any XML parser can read it, and all text from the trace is escaped.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from quorate.crdt.clocks import CausalOrder
from quorate.player.frames import Recording
from quorate.player.page import render_player
from quorate.player.text import Text
from quorate.simulation.tracing.diagram import DiagramLayout, lay_out
from quorate.simulation.tracing.diagram_svg import COLORS, SvgDiagram, escape
from quorate.simulation.tracing.recording import frames_of, places_of, view_violation
from quorate.simulation.tracing.trace import FAULTS_PLACE, TraceEvent

MAX_PLAYER_PLACES: Final = 12
"""The player starts late enough in the run that it has at most this many nodes and clients to draw."""

PAGE_HEAD: Final = """<!DOCTYPE html>
<html xmlns="http://www.w3.org/1999/xhtml" lang="en">
<head>
<meta charset="utf-8"/>
<meta name="viewport" content="width=device-width"/>
<title>TITLE</title>
<style>
:root { color-scheme: light dark; }
COLORS
body { background: var(--paper); color: var(--ink); font: 14px/1.45 system-ui, sans-serif; margin: 24px; }
h1 { font-size: 20px; margin: 0 0 12px; }
h1.failed { color: var(--bad); }
.quorate-recording { max-width: 960px; }
body > h2 { font-size: 16px; margin: 24px 0 8px; }
body > dl { display: grid; grid-template-columns: max-content 1fr; gap: 4px 16px; margin: 0 0 12px; }
dt { color: var(--dim); }
dd { margin: 0; overflow-wrap: anywhere; }
code { font: 13px ui-monospace, monospace; }
body > .legend { color: var(--dim); margin: 0 0 12px; max-width: 110ch; }
.wide { overflow-x: auto; }
.wide svg { display: block; }
table { border-collapse: collapse; font-size: 12px; font-variant-numeric: tabular-nums; }
th, td { text-align: left; vertical-align: top; padding: 2px 12px 2px 0; border-bottom: 1px solid var(--rule); }
td { overflow-wrap: anywhere; min-width: 3ch; max-width: 60ch; }
td:nth-child(-n+4) { white-space: nowrap; }
tr.apart td { color: var(--dim); }
tr.here td { color: var(--bad); font-weight: bold; }
tr:target td, svg .event:target .label { text-decoration: underline; }
a { color: inherit; }
</style>
</head>
<body>"""

LEGEND: Final = (
    "An arrow leads from the send of a message to its receive, and squares are other events. A band across all "
    "columns is an injected fault. Hover over an event or an arrow to see its clocks and its full text."
)
VIOLATION_LEGEND: Final = (
    " The ring marks the violation. Events in strong colors are in its causal past, and pale events cannot have "
    "influenced it."
)


@dataclass(frozen=True, slots=True)
class RunSummary:
    """The seed, violation and command line shown at the top of a simulated run's HTML diagram."""

    seed: int
    check: str
    """Name of the check that failed, or "" if the run passed."""
    text: str
    command: str
    """Shell command that reproduces the run."""


def render_html(
    events: Iterable[TraceEvent], summary: RunSummary, violation: TraceEvent | None, history: Iterable[TraceEvent] = ()
) -> str:
    """Return the HTML page for `events`, which are a selection from `history`.

    If there is a violation, the player ends with it, and the diagram dims the events outside its causal past.
    """
    layout = lay_out(events)
    page = _Page(layout, violation)
    title = f"Violation: {summary.check}" if summary.check else f"Run of seed {summary.seed} passed"
    facts = [("seed", str(summary.seed)), ("check", summary.check), ("details", summary.text)]
    rows = "".join(f"<dt>{name}</dt><dd>{escape(value)}</dd>" for name, value in facts if value)
    return "\n".join(
        [
            PAGE_HEAD.replace("COLORS", COLORS).replace("TITLE", escape(title)),
            f'<h1 class="{"failed" if summary.check else "passed"}">{escape(title)}</h1>',
            f"<dl>{rows}<dt>reproduce with</dt><dd><code>{escape(summary.command)}</code></dd></dl>",
            render_player(_recording(layout.events, summary, violation, history)),
            "<h2>Space-time diagram</h2>",
            f'<p class="legend">{LEGEND}{"" if violation is None else VIOLATION_LEGEND}</p>',
            '<div class="wide">',
            *page.svg(),
            "</div>",
            "<h2>Events</h2>",
            '<div class="wide"><table>',
            *page.table(),
            "</table></div>",
            "</body></html>",
            "",
        ]
    )


def _recording(
    events: Sequence[TraceEvent], summary: RunSummary, violation: TraceEvent | None, history: Iterable[TraceEvent]
) -> Recording:
    # Events after the violation only tell which of the messages in flight arrived.
    end = sum(violation is None or event.number <= violation.number for event in events)
    start = next(row for row in range(end + 1) if len(places_of(events[row:end])) <= MAX_PLAYER_PLACES)
    places = places_of(events[start:end])
    later = [event for event in events[end:] if places_of([event]) <= places]
    frames = frames_of([*events[start:end], *later], history=history)[: end - start + 1]
    if violation is not None:  # A violation that the final checks found has no event of its own.
        frames[-1] = replace(frames[-1], violation=view_violation(f"{summary.check}: {summary.text}"))
    conclusion = "" if summary.check else Text("The run has passed all checks.")
    return Recording(Text("The last relevant events of seed {seed}", seed=summary.seed), frames, conclusion)


class _Page:
    """Renders the events of a simulated run as a diagram and as a table, and relates them to the violation."""

    def __init__(self, layout: DiagramLayout, violation: TraceEvent | None) -> None:
        self._layout = layout
        self._highlighted = None if violation is None else violation.number
        self._lost_rows = {arrow.sent_row for arrow in layout.arrows if arrow.arrival_row is None}
        orders = {} if violation is None else {e.number: e.vector.compare(violation.vector) for e in layout.events}
        # A violation that was found outside the run has no causal past, so no events are dimmed.
        has_no_causal_past = CausalOrder.BEFORE not in orders.values() or (
            violation is not None and violation.place == FAULTS_PLACE
        )
        self._orders = {} if has_no_causal_past else orders

    def _relation(self, event: TraceEvent) -> str:
        """Return the event's CSS class: "here" for the violation, "past" for a possible cause, or else "apart"."""
        if event.number == self._highlighted:
            return "here"
        return "past" if self._orders.get(event.number, CausalOrder.BEFORE) is CausalOrder.BEFORE else "apart"

    def svg(self) -> Iterator[str]:
        dimmed = frozenset(event.number for event in self._layout.events if self._relation(event) == "apart")
        return SvgDiagram(self._layout, highlighted=self._highlighted, dimmed=dimmed).lines(scope=".wide")

    def table(self) -> Iterator[str]:
        headers = ["event", "time s", "place", "kind", "text", "message", "lamport", "vector"]
        if self._orders:
            headers.append("relation to the violation")
        yield f"<thead><tr>{''.join(f'<th>{header}</th>' for header in headers)}</tr></thead><tbody>"
        for row, event in enumerate(self._layout.events):
            message = ""
            if event.message is not None:
                direction = "to" if event.kind == "send" else "from"
                message = (
                    f"#{event.message} {direction} {event.peer}{', never received' if row in self._lost_rows else ''}"
                )
            cells = (
                f"{event.time_s:.6f}",
                event.place,
                event.kind,
                event.text,
                message,
                str(event.lamport),
                str(event.vector),
                *([self._causal_order_text(event)] if self._orders else []),
            )
            yield (
                f'<tr id="row-{event.number}" class="{self._relation(event)}">'
                f'<td><a href="#event-{event.number}">{event.number}</a></td>'
                f"{''.join(f'<td>{escape(cell)}</td>' for cell in cells)}</tr>"
            )
        yield "</tbody>"

    def _causal_order_text(self, event: TraceEvent) -> str:
        order = self._orders[event.number]
        return "the violation" if order is CausalOrder.EQUAL else order.value
