"""Draws the charts of docs/reference/benchmarks.md from the results of `make bench`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from quorate.cli.common.plots import render_figure
from scripts.benchmarks.catalog import PER_SECOND, ROUNDS, STEPS
from scripts.benchmarks.results import ROOT, Results
from scripts.benchmarks.tables import format_number, format_rounds, median_value

CHARTED_STEPS = ("etcd", "zookeeper", "consul", "objects", "clients", "failover")
OUTPUT_DIR = ROOT / "docs" / "images" / "benchmarks"
QUORATE_COLOR, PEER_COLOR = "#5c6bc0", "#9aa3ad"
THEME = (
    "<style>svg { background: #fff } text { fill: #1c2024 !important }"
    " @media (prefers-color-scheme: dark) { svg { background: #1e2129 } text { fill: #e4e7eb !important } }</style>"
)


class Panel(NamedTuple):
    """A titled group of horizontal bars that share one scale. `values` maps each system to its measurement."""

    title: str
    values: Mapping[str, float]


def step_panels(results: Results, step: str) -> list[Panel]:
    """Return a panel for each measured row of the step's first section, with the medians of all systems that ran."""
    panels = []
    for row in STEPS[step].sections[0].rows:
        systems = results.rounds_of(step, "compiled")[0].measurements
        samples = {system: results.samples(step, system, row.case) for system in systems}
        samples["Quorate, uncompiled"] = results.samples(step, "Quorate", row.case, "uncompiled")
        values = {
            system if len(rounds) >= ROUNDS else f"{system} ({format_rounds(len(rounds))})": median_value(rounds)
            for system, rounds in samples.items()
            if rounds
        }
        if not values:
            continue
        unit = "per second" if row.unit == PER_SECOND else f"{row.unit}, lower is better"
        panels.append(Panel(f"{row.title}\n({unit})", dict(sorted(values.items(), key=lambda bar: is_peer(bar[0])))))
    return panels


def is_peer(system: str) -> bool:
    return not system.lower().startswith("quorate")


def draw_panel(axes: Axes, panel: Panel) -> None:
    colors = [PEER_COLOR if is_peer(system) else QUORATE_COLOR for system in panel.values]
    bars = axes.barh(list(panel.values), list(panel.values.values()), color=colors, height=0.7)
    axes.bar_label(bars, fmt=format_number, padding=4)
    axes.set_title(panel.title, loc="left", fontsize=10)
    axes.set_xlim(0, 1.3 * max(panel.values.values()))
    axes.set_xticks([])
    axes.invert_yaxis()
    axes.tick_params(length=0)
    axes.set_frame_on(False)


def draw_chart(name: str, panels: Sequence[Panel]) -> None:
    """Write a chart with two panels in each row."""
    rows = (len(panels) + 1) // 2
    figure = Figure(figsize=(9.5, rows * (0.7 + 0.27 * len(panels[0].values))), layout="constrained", frameon=False)
    for index, panel in enumerate(panels, 1):
        draw_panel(figure.add_subplot(rows, 2, index), panel)
    svg = render_figure(figure, "svg").decode().replace("<defs>", f"<defs>{THEME}", 1)
    (OUTPUT_DIR / f"{name}.svg").write_text(svg, encoding="utf-8")


def draw_charts(results: Results) -> None:
    matplotlib.rcParams.update({"svg.fonttype": "none", "font.sans-serif": ["DejaVu Sans", "Arial"]})
    OUTPUT_DIR.mkdir(parents=True, exist_ok=True)
    for step in CHARTED_STEPS:
        if results.rounds_of(step, "compiled"):
            draw_chart(step, step_panels(results, step))
        else:
            (OUTPUT_DIR / f"{step}.svg").unlink(missing_ok=True)  # It would show another run.
