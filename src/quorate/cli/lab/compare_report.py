"""The files that `quorate compare --output` writes: plots, all figures as JSON, and one page that holds everything."""

from __future__ import annotations

import html
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from quorate.cli.common.errors import CommandError
from quorate.cli.common.plots import drawing, page, saved
from quorate.cli.lab.compare_processes import RealFigures
from quorate.cli.lab.compare_tables import Section, introduction, sections_of, titles
from quorate.comparison.commits import CommitFigures
from quorate.comparison.crashes import Crash
from quorate.comparison.jobs import Choice, Found
from quorate.comparison.profiles import PROFILES

if TYPE_CHECKING:
    from matplotlib.figure import Figure

REPORT, FIGURES = "report.html", "figures.json"
PLOTS_OF = (("Steps", "messages"), ("Latency", "latency"), ("Without", "without-leader"), ("Duels", "duels"))
"""Beginning of a section's title, and the plot that stands below its table."""
COLOURS = ("yes", "no", "stale", "some stale")
STYLE = """
table { border-collapse: collapse; margin: 1em 0 } th, td { padding: 0.25em 0.7em; border-bottom: 1px solid #ddd }
th { text-align: left } td.number { text-align: right; font-variant-numeric: tabular-nums; white-space: pre }
td.yes { background: #cfe8cf } td.no { background: #f3c9c9 } td.stale, td.some-stale { background: #f5e3b5 }
p { max-width: 60em }
"""


def as_json(choice: Choice, found: Found, real: Sequence[RealFigures]) -> bytes:
    document: dict[str, Any] = {"options": choice, "simulated": found, "real": list(real)}
    return msgspec.json.format(msgspec.json.encode(document), indent=1) + b"\n"


def write_report(folder: Path, choice: Choice, found: Found, real: Sequence[RealFigures]) -> None:
    """Raises CommandError."""
    figures = figures_of(choice, found)
    sections = sections_of(choice, found, real)
    plots = {name: saved(figure, "svg") for name, figure in figures.items()}
    body = [f"<h1>Raft, Paxos and ZAB compared</h1>\n<p>{_lines(introduction(choice))}</p>"]
    for section in sections:
        body.append(_section(section))
        body += [drawing(plots[name]) for start, name in PLOTS_OF if section.title.startswith(start)]
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, figure in figures.items():
            (folder / f"{name}.svg").write_bytes(plots[name])
            (folder / f"{name}.png").write_bytes(saved(figure, "png"))
        (folder / FIGURES).write_bytes(as_json(choice, found, real))
        (folder / REPORT).write_text(page("quorate compare", "\n".join(body), STYLE), encoding="utf-8")
    except OSError as error:
        raise CommandError(f"cannot write to {folder}: {error.strerror}") from error


def _lines(text: str) -> str:
    return html.escape(text).replace("\n", "<br>")


def _section(section: Section) -> str:
    heads = "".join(f"<th>{html.escape(head)}</th>" for head in section.heads)
    rows = "\n".join(
        "<tr>"
        + "".join(_cell(cell, head not in section.left) for head, cell in zip(section.heads, row, strict=True))
        + "</tr>"
        for row in section.rows
    )
    return (
        f"<h2>{html.escape(section.title)}</h2>\n<p>{_lines(section.about)}</p>\n"
        f"<table>\n<tr>{heads}</tr>\n{rows}\n</table>"
    )


def _cell(text: str, is_number: bool) -> str:
    kind = "number" if is_number else text.replace(" ", "-") if text in COLOURS else ""
    return f'<td class="{kind}">{html.escape(text)}</td>' if kind else f"<td>{html.escape(text)}</td>"


WIDTH, HEIGHT = 11.0, 4.6


def figures_of(choice: Choice, found: Found) -> dict[str, Figure]:
    """By the name of their files."""
    return {
        "latency": _latency(choice, found.commits),
        "messages": _messages(choice, found),
        "without-leader": _without_leader(choice, found),
        "duels": _duels(choice, found),
    }


def _new_figure(title: str) -> Figure:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDTH, HEIGHT), layout="constrained")
    figure.suptitle(title, fontsize="medium")
    return figure


def _legend(figure: Figure, choice: Choice) -> None:
    from matplotlib.lines import Line2D

    title = titles(choice)
    handles = [
        Line2D([], [], color=f"C{number}", marker="s", linestyle="", label=title(variant))
        for number, variant in enumerate(choice.variants)
    ]
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles))


def _bars(axes: Any, groups: Sequence[str], values: Sequence[Sequence[float]]) -> None:
    """`values` are by variant and then by group."""
    width = 0.8 / len(values)
    for number, row in enumerate(values):
        places = [place + (number - (len(values) - 1) / 2) * width for place in range(len(groups))]
        axes.bar(places, row, width * 0.9, color=f"C{number}")
    axes.set_xticks(range(len(groups)), groups)
    axes.grid(axis="y", alpha=0.3)


def _latency(choice: Choice, commits: Mapping[str, Mapping[str, CommitFigures]]) -> Figure:
    figure = _new_figure("One write at a time: milliseconds, bars the median, whiskers up to p99")
    groups = [PROFILES[profile].title for profile in commits]
    panels = figure.subplots(1, 2, sharey=True)
    for axes, where in zip(panels, ("write_at_leader", "write_at_follower"), strict=True):
        rows = [[getattr(by_variant[v], where) for by_variant in commits.values()] for v in choice.variants]
        _bars(axes, groups, [[times.p50_ms for times in row] for row in rows])
        width = 0.8 / len(rows)
        for number, row in enumerate(rows):
            for place, times in enumerate(row):
                x = place + (number - (len(rows) - 1) / 2) * width
                axes.plot([x, x], [times.p50_ms, times.p99_ms], color="black", linewidth=1)
        where_text = "at the leader" if where == "write_at_leader" else "at the farthest node"
        axes.set(yscale="log", title=f"client {where_text}")
        axes.tick_params(axis="x", labelsize="small")
    panels[0].set_ylabel("ms")
    _legend(figure, choice)
    return figure


def _messages(choice: Choice, found: Found) -> Figure:
    figure = _new_figure("What nodes say to each other")
    panels = figure.subplots(1, 3)
    steps = [found.steps[variant] for variant in choice.variants]
    for axes, title, values in (
        (panels[0], "messages for a write", [[one.messages, one.loaded_messages] for one in steps]),
        (panels[1], "bytes for a write of 100", [[one.message_bytes, one.loaded_bytes] for one in steps]),
    ):
        _bars(axes, ["alone", "64 writers"], values)
        axes.set_title(title, fontsize="medium")
    _bars(panels[2], ["idle service"], [[one.idle_messages_per_s] for one in steps])
    panels[2].set_title("messages a second", fontsize="medium")
    _legend(figure, choice)
    return figure


def _without_leader(choice: Choice, found: Found) -> Figure:
    kinds = (Crash.PROCESS, Crash.MACHINE)
    figure = _new_figure("Without a leader: every loss a dot, medians as bars")
    for axes, kind in zip(figure.subplots(1, len(kinds), sharey=True), kinds, strict=True):
        for place, by_kind in enumerate(found.crashes.values()):
            for number, variant in enumerate(choice.variants):
                crash = by_kind[kind.value][variant]
                x = place + (number - (len(choice.variants) - 1) / 2) * 0.8 / len(choice.variants)
                axes.plot([x] * len(crash.without_leader_s), crash.without_leader_s, ".", color=f"C{number}", alpha=0.5)
                axes.plot([x - 0.07, x + 0.07], [crash.median_s] * 2, color="black", linewidth=1.5)
        axes.set_xticks(range(len(found.crashes)), [PROFILES[profile].title for profile in found.crashes])
        axes.tick_params(axis="x", labelsize="small")
        axes.set(yscale="log", title=kind.value)
        axes.grid(axis="y", alpha=0.3)
    figure.axes[0].set_ylabel("seconds")
    _legend(figure, choice)
    return figure


def _duels(choice: Choice, found: Found) -> Figure:
    figure = _new_figure("Duels: every loss of power by the candidacies that led nowhere; crosses with timeouts alike")
    panels = figure.subplots(1, len(found.crashes), sharey=True, squeeze=False)[0]
    for axes, (profile, by_kind) in zip(panels, found.crashes.items(), strict=True):
        for number, variant in enumerate(choice.variants):
            shift = (
                number - (len(choice.variants) - 1) / 2
            ) * 0.15  # beside each other, where they would hide each other
            for kind, marker in ((Crash.MACHINE, "."), (Crash.ALIKE, "x")):
                crash = by_kind[kind.value][variant]
                lost = [count + shift for count in crash.failed_elections]
                axes.plot(lost, crash.without_leader_s, marker, color=f"C{number}", alpha=0.6)
        axes.set_title(PROFILES[profile].title, fontsize="medium")
        axes.set(yscale="log", xlabel="lost candidacies")
        axes.grid(alpha=0.3)
    panels[0].set_ylabel("seconds without a leader")
    _legend(figure, choice)
    return figure
