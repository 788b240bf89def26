"""Draws the charts of docs/reference/benchmarks.md from the results in bench/results, which `make bench` writes."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from quorate.cli.common.plots import render_figure

ROOT = Path(__file__).resolve().parents[2]
RESULTS_DIR = ROOT / "bench" / "results"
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


def load(name: str) -> Any:
    return json.loads((RESULTS_DIR / f"{name}.json").read_text())


def etcd_panels(cases: Mapping[str, str]) -> list[Panel]:
    loads = load("etcd")["loads"]
    return [
        Panel(title, {system: loads[system][case]["per_second"] for system in ("Quorate", "etcd")})
        for title, case in cases.items()
    ]


def zookeeper_panels(cases: Mapping[str, str]) -> list[Panel]:
    loads = load("zookeeper")
    return [
        Panel(title, {system: loads[system][case]["ops_per_second"] for system in ("Quorate", "ZooKeeper")})
        for title, case in cases.items()
    ]


def rate_panels(name: str, cases: Mapping[str, str]) -> list[Panel]:
    """Return panels for a result file that maps each system and case to calls per second."""
    rates = load(name)
    return [Panel(title, {system: rates[system][case] for system in rates}) for title, case in cases.items()]


def failover_panels() -> list[Panel]:
    faults, systems = load("failover")["faults"], ("Quorate", "ZooKeeper")
    return [
        Panel(
            title,
            {system: max(run["last_ms"] for run in faults[f"{system} moderate {fault}"]) for system in systems},
        )
        for title, fault in {"Leader killed (SIGKILL)": "SIGKILL", "Leader frozen (SIGSTOP)": "SIGSTOP"}.items()
    ]


def draw_panel(axes: Axes, panel: Panel) -> None:
    colors = [QUORATE_COLOR if system.lower().startswith("quorate") else PEER_COLOR for system in panel.values]
    bars = axes.barh(list(panel.values), list(panel.values.values()), color=colors, height=0.7)
    axes.bar_label(bars, fmt="{:,.0f}", padding=4)
    axes.set_title(panel.title, loc="left", fontsize=11)
    axes.set_xlim(0, 1.3 * max(panel.values.values()))
    axes.set_xticks([])
    axes.invert_yaxis()
    axes.tick_params(length=0)
    axes.set_frame_on(False)


def draw_chart(name: str, title: str, panels: Sequence[Panel]) -> None:
    """Write a chart with two panels in each row."""
    rows = (len(panels) + 1) // 2
    figure = Figure(figsize=(8, 0.5 + rows * (0.5 + 0.27 * len(panels[0].values))), layout="constrained", frameon=False)
    figure.suptitle(title, fontweight="bold")
    for index, panel in enumerate(panels, 1):
        draw_panel(figure.add_subplot(rows, 2, index), panel)
    svg = render_figure(figure, "svg").decode().replace("<defs>", f"<defs>{THEME}", 1)
    (OUTPUT_DIR / f"{name}.svg").write_text(svg, encoding="utf-8")


def main() -> None:
    matplotlib.rcParams.update({"svg.fonttype": "none", "font.sans-serif": ["DejaVu Sans", "Arial"]})
    OUTPUT_DIR.mkdir(parents=True, exist_ok=True)
    per_second = "Requests per second (higher is better)"
    etcd = {
        "put, 256 in flight": "put-100-8x32",
        "put, 1 in flight": "put-100-1x1",
        "linearizable get, 256 in flight": "range-100-8x32",
        "linearizable get, 1 in flight": "range-100-1x1",
    }
    zookeeper = {
        "setData, 512 in flight": "setData-64x8",
        "setData, 1 in flight": "setData-1x1",
        "getData, 512 in flight": "getData-64x8",
        "getData, 1 in flight": "getData-1x1",
    }
    clients = {
        "lock and release, 64 callers": "lock-64",
        "lock and release, 1 caller": "lock-1",
        "put, 64 callers": "put-64",
        "put, 1 caller": "put-1",
    }
    objects = {
        "update one hot object": "one, libraries",
        "update 1,000 objects": "all, libraries",
        "transfer between two objects": "transfer, libraries",
        "linearizable read": "read strong, libraries",
    }
    overview = [*etcd_panels(dict([*etcd.items()][:2])), *zookeeper_panels(dict([*zookeeper.items()][:2]))]
    draw_chart("overview", "Durable writes per second on three nodes (higher is better)", overview)
    draw_chart("etcd", per_second, etcd_panels(etcd))
    draw_chart("zookeeper", per_second, zookeeper_panels(zookeeper))
    draw_chart("clients", per_second, rate_panels("client", clients))
    draw_chart("objects", per_second, rate_panels("objects", objects))
    draw_chart("failover", "Longest write outage in milliseconds (lower is better)", failover_panels())


if __name__ == "__main__":
    main()
