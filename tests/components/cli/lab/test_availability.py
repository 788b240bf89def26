"""Tests for the table, plots and error messages of `quorate availability`."""

from __future__ import annotations

import math
import sys
import xml.etree.ElementTree as ElementTree
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main

pytestmark = pytest.mark.integration

SVG = "{http://www.w3.org/2000/svg}"


def availability(*arguments: str | Path, stdin: str = "") -> Result:
    return CliRunner().invoke(main, ["availability", *map(str, arguments)], input=stdin)


def parse_probabilities(result: Result) -> dict[str, list[float]]:
    """Parse the table into a mapping from each decision to its probabilities.

    The columns are: textbook, fixed and any coordinator over direct links, and the same two with relaying.
    """
    assert result.exit_code == 0, result.output
    lines = result.output.splitlines()
    header_index = next(number for number, line in enumerate(lines) if line.startswith("decision"))
    rows = {}
    for line in lines[header_index + 1 : lines.index("", header_index)]:
        name, _, numbers = line.partition(" of ")
        rows[name.rsplit(maxsplit=1)[0].strip()] = [float(number) for number in numbers.split()[1:]]
    return rows


def usage_error(result: Result) -> str:
    """Assert that the command failed with exactly one usage error, and return its message."""
    assert result.exit_code == 2, result.output
    assert result.stdout == ""
    assert result.stderr.count("Error: ") == 1
    return result.stderr.partition("Error: ")[2].strip()


# --- the table ------------------------------------------------------------------------------------


def test_output_for_three_nodes() -> None:
    """The textbook value is 0.9 ** 3 + 3 * 0.9 ** 2 * 0.1 = 0.972. With node 0 as coordinator, it is 0.9 * (1 - (1 -
    0.9 * 0.8) ** 2) = 0.82944.
    """
    result = availability("--nodes", "3", "--node-failure", "0.1", "--link-failure", "0.2")
    assert result.exit_code == 0
    assert (
        result.output
        == """\
3 nodes, fully connected; nodes fail with probability 0.1, links fail with probability 0.2.
Probability of reaching a decision:

decision                    needs   textbook  node 0, direct  any, direct  node 0, relayed  any, relayed
majority                    2 of 3  0.972000        0.829440     0.917568         0.829440      0.917568
flexible 3, 1: phase 2      1 of 3  0.999000        0.900000     0.900000         0.900000      0.900000
flexible 3, 1: both phases  3 of 3  0.729000        0.466560     0.653184         0.653184      0.653184
2-phase commit              3 of 3  0.729000        0.466560     0.653184         0.653184      0.653184

The textbook formula assumes that working nodes can always communicate, but a vote also needs working links.
A majority fails with probability 0.028 in the textbook. With any coordinator, it fails with 0.0824 over
direct links, and with 0.0824 if messages are relayed around failed links.
A fixed coordinator must itself be working. Node 0 fails with probability 0.1, so a majority
that it coordinates fails with 0.171.
The "phase 2" rows assume that node 0 is already the leader. If it cannot reach a quorum, "any" needs
an election among the working nodes, and therefore both phases.
"""
    )


def test_perfect_links_match_textbook_value() -> None:
    result = availability("--nodes", "5", "--link-failure", "0")
    assert "Links never fail here" in result.output
    textbook, _, any_direct, _, any_relayed = parse_probabilities(result)["majority"]
    assert textbook == any_direct == any_relayed == pytest.approx(0.9999901494)


def test_ring_reaches_all_nodes_only_by_relaying() -> None:
    result = availability("--links", "0-1,1-2,2-3,3-0", "--node-failure", "0", "--link-failure", "0.1")
    assert result.output.startswith("4 nodes, 4 links;")
    relayed = 0.9**4 + 4 * 0.9**3 * 0.1
    assert parse_probabilities(result)["2-phase commit"] == pytest.approx([1, 0, 0, relayed, relayed])


def test_node_and_link_probabilities_can_be_overridden() -> None:
    arguments = ("--nodes", "2", "--node-failure", "0.5", "--node-failure", "1=0", "--link-failure", "1-0=0.25")
    result = availability(*arguments)
    assert "(1 with 0)" in result.output
    assert "(0-1 with 0.25)" in result.output
    assert parse_probabilities(result)["2-phase commit"] == pytest.approx([0.5, *[0.375] * 4])


def test_many_overrides_are_counted_instead_of_listed() -> None:
    overrides = [word for node in range(5) for word in ("--node-failure", f"{node}=0.{node}")]
    assert "nodes fail with probability 0.01 (5 overrides)" in availability(*overrides).output


def test_coordinator_option_selects_fixed_coordinator() -> None:
    arguments = ("--nodes", "3", "--node-failure", "2=0.4", "--link-failure", "0")
    assert parse_probabilities(availability(*arguments, "--coordinator", "2"))["majority"][1] == pytest.approx(
        0.6 * (1 - 1e-4)
    )
    assert parse_probabilities(availability(*arguments, "--coordinator", "0"))["majority"][1] > 0.98


def test_several_flexible_quorums_can_be_compared() -> None:
    rows = parse_probabilities(availability("--nodes", "6", "--flexible", "4,3", "--flexible", "6,1"))
    for sizes in ("4, 3", "6, 1"):
        assert rows[f"flexible {sizes}: phase 2"] > rows[f"flexible {sizes}: both phases"]
    assert rows["flexible 4, 3: both phases"] == rows["majority"]
    assert rows["flexible 6, 1: both phases"] == rows["2-phase commit"]


def test_smaller_election_quorum_does_not_reduce_availability() -> None:
    rows = parse_probabilities(availability("--nodes", "5", "--flexible", "2,4"))
    assert rows["flexible 2, 4: phase 2"] == rows["flexible 2, 4: both phases"]


def test_tiny_failure_probability_uses_scientific_notation() -> None:
    result = availability("--nodes", "3", "--node-failure", "1e-9", "--link-failure", "0")
    assert "1 - 3e-18" in result.output


GRAPH = """\
# two good machines, one bad one at the end of a line
nodes 3
node 2 0.5

link 0-1
link 2-1 0.25   # to the bad one
"""


@pytest.mark.parametrize("source", ["file", "standard input"])
def test_graph_is_read_from_file_or_stdin(source: str, tmp_path: Path) -> None:
    file = tmp_path / "line.txt"
    file.write_text(GRAPH)
    options = ("--node-failure", "0", "--link-failure", "0", "--coordinator", "1")
    result = availability("--graph", "-" if source == "standard input" else file, *options, stdin=GRAPH)
    assert result.output.startswith("3 nodes, 2 links; nodes fail with probability 0 (2 with 0.5), ")
    assert parse_probabilities(result)["2-phase commit"] == pytest.approx([0.5, *[0.375] * 4])


def test_options_override_graph_file(tmp_path: Path) -> None:
    file = tmp_path / "line.txt"
    file.write_text(GRAPH)
    result = availability("--graph", file, "--node-failure", "2=0", "--link-failure", "1-2=1")
    assert "(2 with 0)" in result.output
    assert "(1-2 with 1)" in result.output


# --- invalid input ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--nodes 13", "13 nodes are too many"),
        ("--nodes 0", "at least one node"),
        ("--links 0-999999", "1000000 nodes are too many"),
        (
            "--nodes 5 --flexible 3,2",
            "Q1 = 3 and Q2 = 2 are not safe with 5 nodes: 3 + 2 is not more than 5, so the 3 nodes",
        ),
        ("--nodes 5 --flexible 6,1", "Q1 = 6 is impossible: with 5 nodes, a quorum size must be between 1 and 5"),
        ("--flexible 4", "two sizes such as 4,2, not '4'"),
        ("--flexible 4,-2", "two sizes such as 4,2, not '4,-2'"),
        ("--node-failure 1.5", "every node fails with probability 1.5, which is not between 0 and 1"),
        ("--node-failure nan", "every node fails with probability nan"),
        ("--node-failure=-0.1", "every node fails with probability -0.1"),
        ("--node-failure often", "must be a number, not 'often'"),
        ("--node-failure 7=0.1", "a probability is given for node 7, but the nodes are 0 to 4"),
        ("--node-failure x=0.1", "expected a non-negative integer, not 'x'"),
        ("--link-failure 0-1=2", "link 0-1 fails with probability 2"),
        ("--link-failure 0=0.1", "expected a link such as 0-1, not '0'"),
        ("--links 0-1,1-2 --link-failure 0-2=0.1", "link 0-2, which does not exist"),
        ("--nodes 3 --links 0-1,1-3", "link 1-3 names node 3, but the nodes are 0 to 2"),
        ("--links 0-1,1-0", "link 0-1 twice"),
        ("--links 0-0", "link 0-0 connects a node to itself"),
        ("--links 0-1,,1-2", "expected a link such as 0-1, not ''"),
        ("--coordinator 5", "node 5 cannot be the coordinator: the nodes are 0 to 4"),
        ("--plot a.pdf", "the plot file must end in one of .svg, .png, .html, not '.pdf'"),
        ("--graph nowhere.txt", "cannot read nowhere.txt: No such file"),
        ("--graph - --nodes 3", "--graph cannot be combined with --nodes or --links"),
    ],
)
def test_invalid_options_print_one_error(arguments: str, message: str) -> None:
    assert message in usage_error(availability(*arguments.split()))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", 'add a line "nodes N"'),
        ("nodes 3\nnodes 4", "standard input, line 2: the number of nodes is given twice"),
        ("nodes three", "line 1: expected a non-negative integer, not 'three'"),
        ("nodes 3\nnode 1", 'line 2: expected "nodes N", "node I P" or "link A-B [P]", not \'node 1\''),
        ("nodes 3\nnode 1 2", "line 2: node 1 fails with probability 2, which is not between 0 and 1"),
        ("nodes 3\nnode 3 0.1", "node 3, but the nodes are 0 to 2"),
        ("nodes 3\nlink 0-3", "link 0-3 names node 3, but the nodes are 0 to 2"),
        ("nodes 3\nlink 0-1 0.1\nlink 1-0", "line 3 names link 0-1 twice"),
        ("nodes 3\nedge 0-1", "line 2: expected"),
        ("nodes 99", "99 nodes are too many"),
        ("nodes 3\n" + "#" * (1 << 20), "larger than the limit of 1 MiB"),
    ],
)
def test_invalid_graph_file_prints_one_error(text: str, message: str) -> None:
    assert message in usage_error(availability("--graph", "-", stdin=text))


def test_binary_graph_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "graph.png"
    file.write_bytes(b"\x89PNG\xff")
    assert "is not valid UTF-8" in usage_error(availability("--graph", file))


# --- the plot ---------------------------------------------------------------------------------------


def test_svg_plot_is_reproducible(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    for name in ("a.svg", "b.svg"):
        result = availability("--nodes", "3", "--plot", tmp_path / name)
        assert result.exit_code == 0
        assert result.output.endswith(f"Wrote the plot to {tmp_path / name}.\n")
    assert (tmp_path / "a.svg").read_bytes() == (tmp_path / "b.svg").read_bytes()
    lines = list(ElementTree.parse(tmp_path / "a.svg").iter(f"{SVG}path"))
    assert len(lines) > 2 * 4 * 3  # 2 panels, 4 decisions, 3 models


def test_plot_can_be_written_as_png(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    assert availability("--nodes", "3", "--plot", tmp_path / "a.PNG").exit_code == 0
    assert (tmp_path / "a.PNG").read_bytes().startswith(b"\x89PNG\r\n")


def test_html_plot_includes_table_and_is_self_contained(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    result = availability("--nodes", "3", "--plot", tmp_path / "a.html")
    page = (tmp_path / "a.html").read_text()
    assert page.startswith("<!DOCTYPE html>")
    assert next(line for line in result.output.splitlines() if line.startswith("majority")) in page
    assert "<script" not in page
    assert "src=" not in page
    assert "<link" not in page


@pytest.mark.parametrize("never", ["fails", "decides"])
def test_plot_handles_constant_curves(never: str, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    failure = "0" if never == "fails" else "1"
    arguments = (
        "--nodes",
        "2",
        "--link-failure",
        "0",
        "--node-failure",
        f"0={failure}",
        "--node-failure",
        f"1={failure}",
    )
    assert availability(*arguments, "--plot", tmp_path / "a.svg").exit_code == 0


def test_plotted_curves_match_table(tmp_path: Path) -> None:
    """A point on a plotted curve equals the table's value for the same node failure probability."""
    from quorate.cli.lab.availability import build_rows, compute_columns, compute_curves
    from quorate.cli.lab.availability_graph import GraphSpec

    description = GraphSpec(4, None, node_overrides={3: 0.3})
    decisions = build_rows(4, 0, [])
    curves = compute_curves(description, decisions, compute_columns(description.build_graph(), decisions, 0))
    curve = next(c for c in curves if (c.decision, c.coordinator, c.model) == ("majority", "any", "direct"))
    point = len(curve.failure_probabilities) // 2
    arguments = ("--nodes", "4", "--node-failure", str(curve.node_failures[point]), "--node-failure", "3=0.3")
    assert parse_probabilities(availability(*arguments))["majority"][2] == pytest.approx(
        1 - curve.failure_probabilities[point], abs=1e-6
    )
    assert all(math.isfinite(value) for c in curves for value in c.failure_probabilities)


def test_missing_matplotlib_prints_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "matplotlib"]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "matplotlib", None)  # `None` makes the import fail.
    result = availability("--plot", tmp_path / "a.svg")
    assert result.exit_code == 1
    assert result.output == "Error: plots need matplotlib, which is not installed: pip install matplotlib\n"
    assert availability("--nodes", "3").exit_code == 0


def test_unwritable_plot_file_is_reported(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    result = availability("--nodes", "3", "--plot", tmp_path / "nowhere" / "a.svg")
    assert result.exit_code == 1
    assert result.output.endswith("a.svg: No such file or directory\n")


def test_simulated_clusters_match_model() -> None:
    arguments = ("--nodes", "3", "--node-failure", "0.3", "--link-failure", "0.3")
    result = availability(*arguments, "--simulate", "4", "--protocol", "zab")
    assert result.exit_code == 0
    assert "complete zab nodes in 4 random states" in result.output
    assert "The cluster matched the model in every state." in result.output


def test_simulate_rejects_more_nodes_than_cluster_limit() -> None:
    result = availability("--nodes", "10", "--simulate", "1")
    assert result.exit_code == 2
    assert "--simulate supports at most 9 nodes, not 10" in result.output
