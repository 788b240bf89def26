"""Renders a space-time diagram as a self-contained HTML page with inline SVG and no scripts.

The page is also valid XML, so that any XML parser can read it, and all text from the trace is escaped. Each event has
its own row (see `quorate.simulation.tracing.diagram`), so labels never overlap. A label also avoids its event's arrows:
it is above the line for a send, because arrows point downward, and on the side away from the sender for a receive.
"""

from __future__ import annotations

import html
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from quorate.simulation.tracing.diagram import lay_out, printable
from quorate.simulation.tracing.diagram_svg import SvgDiagram
from quorate.simulation.tracing.trace import TraceEvent
from quorate.textbook.logical_clocks import CausalOrder

PAGE_HEAD: Final = """<!DOCTYPE html>
<html xmlns="http://www.w3.org/1999/xhtml" lang="en">
<head>
<meta charset="utf-8"/>
<meta name="viewport" content="width=device-width"/>
<title>TITLE</title>
<style>
:root {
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
body { background: var(--paper); color: var(--ink); font: 14px/1.45 system-ui, sans-serif; margin: 24px; }
h1 { font-size: 20px; margin: 0 0 12px; color: var(--bad); }
h2 { font-size: 16px; margin: 24px 0 8px; }
dl { display: grid; grid-template-columns: max-content 1fr; gap: 4px 16px; margin: 0 0 12px; }
dt { color: var(--dim); }
dd { margin: 0; overflow-wrap: anywhere; }
code { font: 13px ui-monospace, monospace; }
.legend { color: var(--dim); margin: 0 0 12px; max-width: 110ch; }
.wide { overflow-x: auto; }
table { border-collapse: collapse; font-size: 12px; font-variant-numeric: tabular-nums; }
th, td { text-align: left; vertical-align: top; padding: 2px 12px 2px 0; border-bottom: 1px solid var(--rule); }
td { overflow-wrap: anywhere; min-width: 3ch; max-width: 60ch; }
tr.apart td { color: var(--dim); }
tr.here td { color: var(--bad); font-weight: bold; }
tr:target td, svg .event:target .label { text-decoration: underline; }
a { color: inherit; }
</style>
</head>
<body>"""

LEGEND: Final = (
    '<p class="legend">Time runs downward, one event per row, not to scale. Circles are sends and receives, '
    "and\nsquares are other events. An arrow leads from a send to its receive. A dashed arrow that ends in a cross "
    "was never\nreceived, and a dotted arrow was sent before the first row. An X is a crash, and the line is dotted "
    "while the machine\nis down. A band across all columns is an injected fault. The ring marks the violation. "
    "Events in strong colors are in\nits causal past, and pale events cannot have influenced it. Hover over an event "
    "or an arrow to see its clocks and its\nfull text.</p>"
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


def render_html(events: Iterable[TraceEvent], summary: RunSummary, violation: TraceEvent | None) -> str:
    """Return the HTML page. If there is a violation, events outside its causal past are dimmed."""
    page = _Page(lay_out(events), violation)
    title = f"Violation: {summary.check}" if summary.check else f"Run of seed {summary.seed}"
    facts = [("seed", str(summary.seed)), ("check", summary.check), ("details", summary.text)]
    rows = "".join(f"<dt>{name}</dt><dd>{_escape(value)}</dd>" for name, value in facts if value)
    return "\n".join(
        [
            PAGE_HEAD.replace("TITLE", _escape(title)),
            f"<h1>{_escape(title)}</h1>",
            f"<dl>{rows}<dt>reproduce with</dt><dd><code>{_escape(summary.command)}</code></dd></dl>",
            LEGEND,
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


def _escape(text: str) -> str:
    return html.escape(printable(text))


class _Page(SvgDiagram):
    """Adds an HTML table of events to the diagram."""

    # --- the table ---------------------------------------------------------------------------

    def table(self) -> Iterator[str]:
        headers = (
            "event",
            "time s",
            "place",
            "kind",
            "text",
            "message",
            "lamport",
            "vector",
            "relation to the violation",
        )
        yield f"<thead><tr>{''.join(f'<th>{header}</th>' for header in headers)}</tr></thead><tbody>"
        for row, event in enumerate(self._layout.events):
            message = ""
            if event.message is not None:
                direction = "to" if event.kind == "send" else "from"
                message = (
                    f"#{event.message} {direction} {event.peer}{', never received' if row in self._lost_rows else ''}"
                )
            cells = (
                *(f"{event.time_s:.6f}", event.place, event.kind, event.text, message, str(event.lamport)),
                *(str(event.vector), self._causal_order_text(event)),
            )
            yield (
                f'<tr id="row-{event.number}" class="{self._relation(event)}">'
                f'<td><a href="#event-{event.number}">{event.number}</a></td>'
                f"{''.join(f'<td>{_escape(cell)}</td>' for cell in cells)}</tr>"
            )
        yield "</tbody>"

    def _causal_order_text(self, event: TraceEvent) -> str:
        order = self._orders.get(event.number)
        return "" if order is None else "the violation" if order is CausalOrder.EQUAL else order.value
