"""Writes the output of `quorate compare --output`: an HTML report, its plots, and the results as JSON."""

from __future__ import annotations

import html
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from quorate.cli.common.errors import CliError
from quorate.cli.common.plots import html_page, inline_svg, render_figure
from quorate.cli.lab.compare_processes import RealBenchmarkResults
from quorate.cli.lab.compare_tables import ReportSection, build_sections, format_introduction, variant_titles
from quorate.lab.comparison.commits import CommitBenchmarkResult
from quorate.lab.comparison.crashes import CrashType
from quorate.lab.comparison.jobs import ComparisonOptions, ComparisonResults
from quorate.lab.comparison.profiles import PROFILES

if TYPE_CHECKING:
    from matplotlib.figure import Figure

REPORT_FILE, JSON_FILE = "report.html", "figures.json"
SECTION_PLOTS = (("Steps", "messages"), ("Latency", "latency"), ("Without", "without-leader"), ("Duels", "duels"))
"""Pairs of a section title's prefix and the plot that is shown below that section's table."""
COLORED_CELLS = ("yes", "no", "stale", "some stale")
STYLE = """
table { border-collapse: collapse; margin: 1em 0 } th, td { padding: 0.25em 0.7em; border-bottom: 1px solid #ddd }
th { text-align: left } td.number { text-align: right; font-variant-numeric: tabular-nums; white-space: pre }
td.yes { background: #cfe8cf } td.no { background: #f3c9c9 } td.stale, td.some-stale { background: #f5e3b5 }
p { max-width: 60em }
"""


def results_to_json(
    options: ComparisonOptions, simulated: ComparisonResults, real: Sequence[RealBenchmarkResults]
) -> bytes:
    document: dict[str, Any] = {"options": options, "simulated": simulated, "real": list(real)}
    return msgspec.json.format(msgspec.json.encode(document), indent=1) + b"\n"


def write_report(
    directory: Path, options: ComparisonOptions, simulated: ComparisonResults, real: Sequence[RealBenchmarkResults]
) -> None:
    """Write the report, plots and JSON results to `directory`, or raise `CliError`."""
    figures = create_figures(options, simulated)
    sections = build_sections(options, simulated, real)
    plots = {name: render_figure(figure, "svg") for name, figure in figures.items()}
    body = [f"<h1>Raft, Paxos and ZAB compared</h1>\n<p>{_text_to_html(format_introduction(options))}</p>"]
    for section in sections:
        body.append(_section_to_html(section))
        body += [
            inline_svg(plots[name]) for title_prefix, name in SECTION_PLOTS if section.title.startswith(title_prefix)
        ]
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, figure in figures.items():
            (directory / f"{name}.svg").write_bytes(plots[name])
            (directory / f"{name}.png").write_bytes(render_figure(figure, "png"))
        (directory / JSON_FILE).write_bytes(results_to_json(options, simulated, real))
        (directory / REPORT_FILE).write_text(html_page("quorate compare", "\n".join(body), STYLE), encoding="utf-8")
    except OSError as error:
        raise CliError(f"cannot write to {directory}: {error.strerror}") from error


def _text_to_html(text: str) -> str:
    return html.escape(text).replace("\n", "<br>")


def _section_to_html(section: ReportSection) -> str:
    headers = "".join(f"<th>{html.escape(header)}</th>" for header in section.headers)
    rows = "\n".join(
        "<tr>"
        + "".join(
            _cell_to_html(cell, header not in section.left_aligned)
            for header, cell in zip(section.headers, row, strict=True)
        )
        + "</tr>"
        for row in section.rows
    )
    return (
        f"<h2>{html.escape(section.title)}</h2>\n<p>{_text_to_html(section.description)}</p>\n"
        f"<table>\n<tr>{headers}</tr>\n{rows}\n</table>"
    )


def _cell_to_html(text: str, is_number: bool) -> str:
    css_class = "number" if is_number else text.replace(" ", "-") if text in COLORED_CELLS else ""
    return f'<td class="{css_class}">{html.escape(text)}</td>' if css_class else f"<td>{html.escape(text)}</td>"


WIDTH, HEIGHT = 11.0, 4.6


def create_figures(options: ComparisonOptions, simulated: ComparisonResults) -> dict[str, Figure]:
    """Return the plots, keyed by file name without the extension."""
    return {
        "latency": _plot_latency(options, simulated.commits),
        "messages": _plot_messages(options, simulated),
        "without-leader": _plot_failover(options, simulated),
        "duels": _plot_failed_elections(options, simulated),
    }


def _new_figure(title: str) -> Figure:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDTH, HEIGHT), layout="constrained")
    figure.suptitle(title, fontsize="medium")
    return figure


def _add_legend(figure: Figure, options: ComparisonOptions) -> None:
    from matplotlib.lines import Line2D

    title = variant_titles(options)
    handles = [
        Line2D([], [], color=f"C{number}", marker="s", linestyle="", label=title(variant))
        for number, variant in enumerate(options.variants)
    ]
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles))


def _draw_bars(axes: Any, groups: Sequence[str], values: Sequence[Sequence[float]]) -> None:
    """Draw a grouped bar chart. `values` is indexed by variant and then by group."""
    width = 0.8 / len(values)
    for number, row in enumerate(values):
        x_values = [group_index + (number - (len(values) - 1) / 2) * width for group_index in range(len(groups))]
        axes.bar(x_values, row, width * 0.9, color=f"C{number}")
    axes.set_xticks(range(len(groups)), groups)
    axes.grid(axis="y", alpha=0.3)


def _plot_latency(options: ComparisonOptions, commits: Mapping[str, Mapping[str, CommitBenchmarkResult]]) -> Figure:
    figure = _new_figure("Sequential write latency in ms (bars: median, whiskers: p99)")
    groups = [PROFILES[profile].title for profile in commits]
    panels = figure.subplots(1, 2, sharey=True)
    for axes, field_name in zip(panels, ("write_at_leader", "write_at_follower"), strict=True):
        rows = [[getattr(by_variant[v], field_name) for by_variant in commits.values()] for v in options.variants]
        _draw_bars(axes, groups, [[times.p50_ms for times in row] for row in rows])
        width = 0.8 / len(rows)
        for number, row in enumerate(rows):
            for group_index, times in enumerate(row):
                x = group_index + (number - (len(rows) - 1) / 2) * width
                axes.plot([x, x], [times.p50_ms, times.p99_ms], color="black", linewidth=1)
        location = "at the leader" if field_name == "write_at_leader" else "at the farthest node"
        axes.set(yscale="log", title=f"client {location}")
        axes.tick_params(axis="x", labelsize="small")
    panels[0].set_ylabel("ms")
    _add_legend(figure, options)
    return figure


def _plot_messages(options: ComparisonOptions, simulated: ComparisonResults) -> Figure:
    figure = _new_figure("Traffic between nodes")
    panels = figure.subplots(1, 3)
    steps = [simulated.steps[variant] for variant in options.variants]
    for axes, title, values in (
        (panels[0], "messages per write", [[result.messages, result.loaded_messages] for result in steps]),
        (panels[1], "bytes per 100-byte write", [[result.message_bytes, result.loaded_bytes] for result in steps]),
    ):
        _draw_bars(axes, ["1 writer", "64 writers"], values)
        axes.set_title(title, fontsize="medium")
    _draw_bars(panels[2], ["idle service"], [[result.idle_messages_per_s] for result in steps])
    panels[2].set_title("messages per second", fontsize="medium")
    _add_legend(figure, options)
    return figure


def _plot_failover(options: ComparisonOptions, simulated: ComparisonResults) -> Figure:
    kinds = (CrashType.PROCESS, CrashType.POWER_LOSS)
    figure = _new_figure("Time without a leader (dots: trials, bars: median)")
    for axes, kind in zip(figure.subplots(1, len(kinds), sharey=True), kinds, strict=True):
        for group_index, by_kind in enumerate(simulated.crashes.values()):
            for number, variant in enumerate(options.variants):
                crash = by_kind[kind.value][variant]
                x = group_index + (number - (len(options.variants) - 1) / 2) * 0.8 / len(options.variants)
                axes.plot([x] * len(crash.without_leader_s), crash.without_leader_s, ".", color=f"C{number}", alpha=0.5)
                axes.plot([x - 0.07, x + 0.07], [crash.median_s] * 2, color="black", linewidth=1.5)
        axes.set_xticks(range(len(simulated.crashes)), [PROFILES[profile].title for profile in simulated.crashes])
        axes.tick_params(axis="x", labelsize="small")
        axes.set(yscale="log", title=kind.value)
        axes.grid(axis="y", alpha=0.3)
    figure.axes[0].set_ylabel("seconds")
    _add_legend(figure, options)
    return figure


def _plot_failed_elections(options: ComparisonOptions, simulated: ComparisonResults) -> Figure:
    figure = _new_figure(
        "Failed elections and time without a leader after a power loss (crosses: nearly equal timeouts)"
    )
    panels = figure.subplots(1, len(simulated.crashes), sharey=True, squeeze=False)[0]
    for axes, (profile, by_kind) in zip(panels, simulated.crashes.items(), strict=True):
        for number, variant in enumerate(options.variants):
            shift = (
                number - (len(options.variants) - 1) / 2
            ) * 0.15  # offset the variants so that their markers do not overlap
            for kind, marker in ((CrashType.POWER_LOSS, "."), (CrashType.POWER_LOSS_NARROW_TIMEOUTS, "x")):
                crash = by_kind[kind.value][variant]
                failed_counts = [count + shift for count in crash.failed_elections]
                axes.plot(failed_counts, crash.without_leader_s, marker, color=f"C{number}", alpha=0.6)
        axes.set_title(PROFILES[profile].title, fontsize="medium")
        axes.set(yscale="log", xlabel="failed elections")
        axes.grid(alpha=0.3)
    panels[0].set_ylabel("seconds without a leader")
    _add_legend(figure, options)
    return figure
