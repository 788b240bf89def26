"""`quorate availability`: computes the probability of reaching a quorum when nodes and links fail."""

from __future__ import annotations

import html
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import sqrt
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Literal

import click

from quorate.cli.common.errors import CliError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.plots import html_page, inline_svg, render_figure, require_matplotlib
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.lab.availability_graph import GraphSpec, parse_graph_options
from quorate.common.docs_links import docs_help
from quorate.common.text import split_list
from quorate.lab.textbook.availability import (
    AvailabilityError,
    DirectLinkModel,
    Graph,
    QuorumSizes,
    RelayModel,
    any_coordinator_quorums,
    check_flexible_quorums,
    failover_quorums,
    fixed_coordinator_quorums,
    majority,
    textbook_unavailability,
    unavailability,
)
from quorate.node.config.config import MAX_CORE_NODES
from quorate.node.config.protocols import PROTOCOL_NAMES

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from quorate.lab.comparison.availability import FailureState

MAX_MISMATCHES_SHOWN = 10
"""The maximum number of states to list in which the simulation disagrees with the model."""


def compare_with_simulation(
    graph: Graph, protocol: str, state_count: int, seed: int, failure_probability: float
) -> str:
    """Simulate a cluster in random failure states of the graph, and return a report that compares it with the model.

    `failure_probability` is the model's probability that no coordinator reaches a majority over direct links.
    """
    # Imported lazily, because only --simulate needs the simulator.
    from quorate.lab.comparison.availability import is_available, sample_states
    from quorate.services.zookeeper.service import ZOOKEEPER
    from quorate.simulation.runtime.gc_control import isolated_run

    decided_count = 0
    mismatches: list[FailureState] = []
    with ProgressDisplay(sys.stderr) as progress:
        for number, state in enumerate(sample_states(graph, state_count, seed)):
            with isolated_run():
                did_decide = is_available(state, protocol, ZOOKEEPER, seed + number)
            decided_count += did_decide
            if did_decide != state.any_node_reaches_majority():
                mismatches.append(state)
            done = number + 1
            progress.update(partial("{} of {} states simulated".format, done, state_count), done, state_count)
    standard_error = sqrt(failure_probability * (1 - failure_probability) / state_count)
    text = (
        f"Simulated complete {protocol} nodes in {state_count} random states with these probabilities. A majority "
        f"followed\na leader in {decided_count} states ({decided_count / state_count:.4f}). The model predicts "
        f"{1 - failure_probability:.4f} (majority; any, direct),\nwith a 95% margin of error of "
        f"{2 * standard_error:.4f}."
    )
    if not mismatches:
        return f"{text} The cluster matched the model in every state."
    details = "\n".join(f"  {_describe_state(state)}" for state in mismatches[:MAX_MISMATCHES_SHOWN])
    return f"{text}\nThe cluster did not match the model in {len(mismatches)} states:\n{details}"


def _describe_state(state: FailureState) -> str:
    working = ", ".join(map(str, sorted(state.live_nodes))) or "none"
    cut = (
        ", ".join(
            f"{first}-{second}" for first, second in sorted(state.cut_links) if {first, second} <= state.live_nodes
        )
        or "none"
    )
    expected = "decides" if state.any_node_reaches_majority() else "does not decide"
    return f"the model predicts that it {expected}: working nodes: {working}; failed links between them: {cut}"


PLOT_FORMATS = (".svg", ".png", ".html")
LINE_STYLES: Mapping[str, Literal[":", "-", "--"]] = MappingProxyType({"textbook": ":", "direct": "-", "relayed": "--"})
MIN_PLOTTED_PROBABILITY = 1e-12
"""Smaller probabilities are dominated by rounding errors and are not plotted."""


@dataclass(frozen=True, slots=True)
class UnavailabilityCurve:
    """One line in the `quorate availability` plot: the probability of no decision by node failure probability."""

    decision: str
    coordinator: str
    """The panel that shows the curve, such as `node 0` or `any`. Empty for all panels."""
    model: str
    """A key of `LINE_STYLES`."""
    node_failures: tuple[float, ...]
    failure_probabilities: tuple[float, ...]


def check_plot_file(file: Path) -> None:
    """Check that the plot can be created before starting a long computation.

    Raises:
        click.UsageError: The file extension is not supported.
        CliError: matplotlib is not installed.
    """
    if file.suffix.lower() not in PLOT_FORMATS:
        raise click.UsageError(
            f"the plot file must end in one of {', '.join(PLOT_FORMATS)}, not {file.suffix or 'no extension'!r}"
        )
    require_matplotlib()


def write_plot(file: Path, curves: Sequence[UnavailabilityCurve], title: str, table: str) -> None:
    """Write the plot to `file`, or raise `OSError`. `table` is included only in HTML output."""
    suffix = file.suffix.lower()
    figure = _create_figure(curves, title)
    if suffix == ".png":
        content = render_figure(figure, "png")
    elif suffix == ".svg":
        content = render_figure(figure, "svg")
    else:
        svg = inline_svg(render_figure(figure, "svg"))
        body = f"<h1>{html.escape(title)}</h1>\n{svg}\n<pre>{html.escape(table)}</pre>"
        content = html_page("quorate availability", body).encode()
    file.write_bytes(content)


def _create_figure(curves: Sequence[UnavailabilityCurve], title: str) -> Figure:
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    panels = list(dict.fromkeys(curve.coordinator for curve in curves if curve.coordinator))
    decisions = list(dict.fromkeys(curve.decision for curve in curves))
    node_failures = curves[0].node_failures
    values = [value for curve in curves for value in curve.failure_probabilities if value >= MIN_PLOTTED_PROBABILITY]
    lowest = min(values, default=MIN_PLOTTED_PROBABILITY)  # an empty logarithmic axis needs explicit limits
    figure = Figure(figsize=(6 * len(panels), 6.2), layout="constrained")
    figure.suptitle(title, fontsize="medium", wrap=True)
    for axes, panel in zip(figure.subplots(1, len(panels), sharey=True, squeeze=False)[0], panels, strict=True):
        for curve in curves:
            if curve.coordinator in ("", panel):
                points = zip(curve.node_failures, curve.failure_probabilities, strict=True)
                visible = [(x, y) for x, y in points if y >= MIN_PLOTTED_PROBABILITY]
                color = f"C{decisions.index(curve.decision)}"
                axes.plot([x for x, _ in visible], [y for _, y in visible], LINE_STYLES[curve.model], color=color)
        axes.set(
            xscale="log",
            yscale="log",
            ylim=(lowest / 2, 2),
            xlim=(node_failures[0], node_failures[-1]),
            title=f"coordinator: {panel}",
            xlabel="probability that a node has failed",
        )
        axes.grid(alpha=0.3)
    figure.axes[0].set_ylabel("probability that no decision is reached")
    legend = [Line2D([], [], color=f"C{number}", label=decision) for number, decision in enumerate(decisions)]
    legend += [Line2D([], [], color="gray", linestyle=style, label=model) for model, style in LINE_STYLES.items()]
    figure.legend(handles=legend, loc="outside lower center", ncols=4)
    return figure


EPILOG = """\b
Examples:
  quorate availability                                five fully connected nodes
  quorate availability --nodes 3 --node-failure 0.05 --link-failure 0
  quorate availability --nodes 7 --flexible 6,2 --flexible 5,3
  quorate availability --node-failure 4=0.2           node 4 is less reliable than the others
  quorate availability --links 0-1,1-2,2-3,3-0        a ring of four nodes
  quorate availability --graph zones.txt --plot zones.svg
  quorate availability --node-failure 0.2 --link-failure 0.3 --simulate 100 --protocol zab

\b
A decision needs a working coordinator that reaches a quorum, counting itself. The rows are:
  majority         more than half of the nodes
  flexible Q1, Q2  Q1 nodes elect a leader (phase 1) and Q2 decide (phase 2), with Q1 + Q2 > nodes
                   phase 2: the leader was elected before the failures
                   both phases: an election is needed too, so the larger of Q1 and Q2 applies
  2-phase commit   all nodes

\b
The columns are:
  textbook         enough nodes work; links and coordinators are ignored
  node 0, direct   node 0 coordinates and reaches the others over direct links
  any, direct      any working node may coordinate over direct links; in the "phase 2" row,
                   node 0 is the leader and any other node needs both phases
  ..., relayed     messages can take any path of working links and nodes

\b
A graph file has one item per line. Without link lines, the nodes are fully connected.
  nodes 4
  node 3 0.2       node 3 fails with probability 0.2; other nodes use --node-failure
  link 0-1
  link 1-2 0.05    this link fails with probability 0.05; other links use --link-failure
  link 2-3         # a comment

\b
Exit codes:
  0    success
  1    the plot could not be created or written
  2    invalid options or graph file, or an impossible or unsafe quorum
""" + docs_help("concepts/quorums.md")


@click.command(epilog=EPILOG)
@click.option(
    "--nodes", type=int, metavar="N", help="Number of nodes, at most 12.  [default: 5, or the number used in --links]"
)
@click.option(
    "--node-failure",
    "node_failures",
    metavar="P|NODE=P",
    multiple=True,
    help="Failure probability of every node, or of one node. Can be repeated.  [default: 0.01]",
)
@click.option(
    "--link-failure",
    "link_failures",
    metavar="P|A-B=P",
    multiple=True,
    help="Failure probability of every link, or of one link. Can be repeated.  [default: 0.01]",
)
@click.option("--links", metavar="A-B,...", help="Links between nodes.  [default: fully connected]")
@click.option(
    "--graph",
    "graph_file",
    type=UserPath(path_type=Path, allow_dash=True),
    help="Read the nodes and links from a file, or from standard input with -.",
)
@click.option(
    "--flexible",
    "flexible_sizes",
    metavar="Q1,Q2",
    multiple=True,
    help="Flexible quorum sizes to compare. Can be repeated.  [default: Q2 is one less than a majority, Q1 is the "
    "smallest safe size]",
)
@click.option(
    "--coordinator", type=int, metavar="ID", default=0, show_default=True, help="Node to use as the fixed coordinator."
)
@click.option(
    "--plot",
    "plot_file",
    type=UserPath(path_type=Path, dir_okay=False),
    help="Also plot the results over a range of node failure probabilities, to a .svg, .png or .html file.",
)
@click.option(
    "--simulate",
    "states",
    metavar="STATES",
    type=click.IntRange(min=1),
    help="Also simulate a cluster in this many random failure states, and compare it with the model.",
)
@click.option(
    "--protocol",
    type=click.Choice(PROTOCOL_NAMES),
    default=PROTOCOL_NAMES[0],
    show_default=True,
    help="Consensus protocol for --simulate.",
)
@click.option("--seed", type=int, metavar="N", default=0, show_default=True, help="Random seed for --simulate.")
def availability(
    nodes: int | None,
    node_failures: Sequence[str],
    link_failures: Sequence[str],
    links: str | None,
    graph_file: Path | None,
    flexible_sizes: Sequence[str],
    coordinator: int,
    plot_file: Path | None,
    states: int | None,
    protocol: str,
    seed: int,
) -> None:
    """Compute the exact availability of several quorum systems.

    Nodes and links fail independently with the given probabilities, and the result is summed over all possible states.
    The output also shows the textbook formula and explains why it differs.
    """
    try:
        spec = parse_graph_options(nodes, links, graph_file, node_failures, link_failures)
        graph = spec.build_graph()
        if not 0 <= coordinator < graph.size:
            raise AvailabilityError(
                f"node {coordinator} cannot be the coordinator: the nodes are 0 to {graph.size - 1}"
            )
        decisions = build_rows(graph.size, coordinator, flexible_sizes)
    except AvailabilityError as error:
        raise click.UsageError(str(error)) from error
    if states is not None and graph.size > MAX_CORE_NODES:
        raise click.UsageError(f"--simulate supports at most {MAX_CORE_NODES} nodes, not {graph.size}")
    if plot_file is not None:
        check_plot_file(plot_file)
    columns = compute_columns(graph, decisions, coordinator)
    text = render_report(spec, graph, decisions, columns, coordinator)
    echo(text)
    if plot_file is not None:
        try:
            write_plot(plot_file, compute_curves(spec, decisions, columns), spec.title(), text)
        except OSError as error:
            raise CliError(f"cannot write {plot_file}: {error.strerror}") from error
        echo(f"\nWrote the plot to {plot_file}.")
    if states is not None:
        any_direct = unavailability(graph.node_failure, columns[1].failure_by_node_set[0])
        echo(f"\n{compare_with_simulation(graph, protocol, states, seed, any_direct)}")


@dataclass(frozen=True, slots=True)
class QuorumRow:
    """One row of the availability table: a kind of quorum and the nodes that its coordinator must reach."""

    name: str
    quorum: int
    fixed_coordinator: QuorumSizes
    any_coordinator: QuorumSizes


@dataclass(frozen=True, slots=True)
class ModelColumn:
    """One column of the availability table: the results for one choice of coordinator and message routing.

    For each row, `failure_by_node_set` gives the probability of reaching no decision for each set of working nodes.
    """

    coordinator: str
    routing: str
    failure_by_node_set: tuple[list[float], ...]


def build_rows(nodes: int, coordinator: int, flexible_sizes: Sequence[str]) -> list[QuorumRow]:
    """Return the rows of the table, or raise `AvailabilityError` if a quorum is impossible or unsafe."""

    def simple_row(name: str, quorum: int) -> QuorumRow:
        return QuorumRow(
            name, quorum, fixed_coordinator_quorums(nodes, coordinator, quorum), any_coordinator_quorums(nodes, quorum)
        )

    decisions = [simple_row("majority", majority(nodes))]
    # With an even number of nodes, a phase 2 quorum of one less than a majority does not enlarge the phase 1 quorum.
    below_majority = max(1, majority(nodes) - 1)
    for phase_1_size, phase_2_size in [_parse_quorum_sizes(text) for text in flexible_sizes] or [
        (nodes + 1 - below_majority, below_majority)
    ]:
        check_flexible_quorums(nodes, phase_1_size, phase_2_size)
        name = f"flexible {phase_1_size}, {phase_2_size}"
        with_failover = failover_quorums(nodes, coordinator, phase_1_size, phase_2_size)
        leader_only = fixed_coordinator_quorums(nodes, coordinator, phase_2_size)
        decisions.append(QuorumRow(f"{name}: phase 2", phase_2_size, leader_only, with_failover))
        decisions.append(simple_row(f"{name}: both phases", max(phase_1_size, phase_2_size)))
    decisions.append(simple_row("2-phase commit", nodes))
    return decisions


def _parse_quorum_sizes(text: str) -> tuple[int, int]:
    parts = split_list(text)
    if len(parts) != 2 or not all(part.isdecimal() and len(part) < 10 for part in parts):
        raise AvailabilityError(f"--flexible expects two sizes such as 4,2, not {text!r}")
    return int(parts[0]), int(parts[1])


def compute_columns(graph: Graph, decisions: Sequence[QuorumRow], coordinator: int) -> list[ModelColumn]:
    """Compute the columns of the table.

    The results do not depend on the node failure probabilities, so a plot can reuse them for many values.
    """
    requirements = dict.fromkeys(
        requirement for decision in decisions for requirement in (decision.fixed_coordinator, decision.any_coordinator)
    )
    direct, relayed = DirectLinkModel(graph), RelayModel(graph)
    results: dict[str, dict[QuorumSizes, list[float]]] = {"direct": {}, "relayed": {}}
    with ProgressDisplay(sys.stderr) as progress:
        for number, requirement in enumerate(requirements, 1):

            def on_progress(done: int, number: int = number) -> None:
                sums, sets = len(requirements), 1 << graph.size
                progress.update(
                    lambda: f"computing sum {number} of {sums} for direct links: {done:,} of {sets:,} node sets",
                    (number - 1) * sets + done,
                    sums * sets,
                )

            results["direct"][requirement] = direct.conditional_unavailability(requirement, on_progress)
            results["relayed"][requirement] = relayed.conditional_unavailability(requirement)
    columns = []
    for routing, by_requirement in results.items():
        columns.append(
            ModelColumn(
                f"node {coordinator}",
                routing,
                tuple(by_requirement[decision.fixed_coordinator] for decision in decisions),
            )
        )
        columns.append(
            ModelColumn("any", routing, tuple(by_requirement[decision.any_coordinator] for decision in decisions))
        )
    return columns


SWEEP_POINTS = 25
SWEEP_MIN, SWEEP_MAX = 0.001, 0.5


def compute_curves(
    spec: GraphSpec, decisions: Sequence[QuorumRow], columns: Sequence[ModelColumn]
) -> list[UnavailabilityCurve]:
    """Compute the plot's curves for logarithmically spaced node failure probabilities.

    Nodes that have an individual probability keep it.
    """
    step = (SWEEP_MAX / SWEEP_MIN) ** (1 / (SWEEP_POINTS - 1))
    node_failures = tuple(SWEEP_MIN * step**number for number in range(SWEEP_POINTS))
    states = [spec.node_failure_probabilities(failure) for failure in node_failures]
    curves = []
    for row, decision in enumerate(decisions):
        textbook = tuple(textbook_unavailability(state, decision.quorum) for state in states)
        curves.append(UnavailabilityCurve(decision.name, "", "textbook", node_failures, textbook))
        for column in columns:
            values = tuple(unavailability(state, column.failure_by_node_set[row]) for state in states)
            curves.append(UnavailabilityCurve(decision.name, column.coordinator, column.routing, node_failures, values))
    return curves


# --- Text output -------------------------------------------------------------------------------


def render_report(
    spec: GraphSpec, graph: Graph, decisions: Sequence[QuorumRow], columns: Sequence[ModelColumn], coordinator: int
) -> str:
    """Return the text output: a summary of the graph, the availability table and an explanation."""
    failures = [
        [
            textbook_unavailability(graph.node_failure, decision.quorum),
            *(unavailability(graph.node_failure, column.failure_by_node_set[row]) for column in columns),
        ]
        for row, decision in enumerate(decisions)
    ]
    headers = ["decision", "needs", "textbook", *(f"{column.coordinator}, {column.routing}" for column in columns)]
    rows = [
        [decision.name, f"{decision.quorum} of {graph.size}", *map(format_availability, row)]
        for decision, row in zip(decisions, failures, strict=True)
    ]
    table = render_table(headers, rows, right_aligned=frozenset(headers[2:]))
    explanation = "\n".join(_explain_columns(graph, failures[0], coordinator))
    return f"{spec.summary()}\nProbability of reaching a decision:\n\n{table}\n\n{explanation}"


def format_availability(failure: float) -> str:
    """Format `1 - failure` with enough digits to show how it differs from 1."""
    if failure <= 0:
        return "1"
    if failure < 1e-12:
        return f"1 - {failure:.2g}"  # too small for a float near 1 to represent accurately
    success = 1 - failure
    if success < 1e-12:
        return "0"  # only rounding error remains
    if success < 1e-4:
        return f"{success:.3g}"
    return f"{success:.{max(6, math.ceil(-math.log10(failure)) + 2)}f}"


def _explain_columns(graph: Graph, majority_row: Sequence[float], coordinator: int) -> list[str]:
    """Return paragraphs that explain why the columns differ, using the majority row as the example."""
    textbook, fixed_direct, any_direct, _, any_relayed = majority_row
    if graph.has_perfect_links:
        links_note = 'Links never fail here, so "any" equals the textbook value, except in the "phase 2" rows.'
    else:
        links_note = (
            "The textbook formula assumes that working nodes can always communicate, but a vote also needs working "
            f"links.\nA majority fails with probability {textbook:.3g} in the textbook. With any coordinator, it "
            f"fails with {any_direct:.3g} over\ndirect links, and with {any_relayed:.3g} if messages are relayed "
            "around failed links."
        )
    return [
        links_note,
        f"A fixed coordinator must itself be working. Node {coordinator} fails with probability "
        f"{graph.node_failure[coordinator]:.3g}, so a majority\nthat it coordinates fails with {fixed_direct:.3g}.",
        f'The "phase 2" rows assume that node {coordinator} is already the leader. If it cannot reach a quorum, "any" '
        "needs\nan election among the working nodes, and therefore both phases.",
    ]
