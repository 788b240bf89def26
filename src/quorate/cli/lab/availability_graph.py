"""Parses the options and graph file of `quorate availability` into nodes, links and failure probabilities."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from quorate.common.text import format_count, split_list
from quorate.common.user_files import read_text
from quorate.lab.textbook.availability import (
    AvailabilityError,
    Graph,
    Link,
    check_probability,
    check_size,
    complete_links,
)

DEFAULT_NODES = 5
DEFAULT_FAILURE = 0.01
MAX_LISTED_OVERRIDES = 4
"""With more overrides than this, the summary shows only their number."""


@dataclass(slots=True)
class GraphSpec:
    """The network that `quorate availability` analyzes: its nodes and links, and their failure probabilities."""

    nodes: int
    links: list[Link] | None
    """`None` means that the nodes are fully connected."""
    node_failure: float = DEFAULT_FAILURE
    link_failure: float = DEFAULT_FAILURE
    node_overrides: dict[int, float] = field(default_factory=dict)
    link_overrides: dict[Link, float] = field(default_factory=dict)

    def build_graph(self) -> Graph:
        """Build the graph. Raise `AvailabilityError` if it is invalid or an override names an unknown node or link."""
        check_size(self.nodes)
        for node in self.node_overrides:
            if not 0 <= node < self.nodes:
                raise AvailabilityError(
                    f"a probability is given for node {node}, but the nodes are 0 to {self.nodes - 1}"
                )
        links = complete_links(self.nodes) if self.links is None else self.links
        for first, second in self.link_overrides:
            if (first, second) not in links:
                raise AvailabilityError(f"a probability is given for link {first}-{second}, which does not exist")
        failures = {link: self.link_overrides.get(link, self.link_failure) for link in links}
        return Graph(self.node_failure_probabilities(self.node_failure), failures)

    def node_failure_probabilities(self, failure: float) -> tuple[float, ...]:
        """Return each node's failure probability, using `failure` for nodes without an override."""
        return tuple(self.node_overrides.get(node, failure) for node in range(self.nodes))

    def summary(self) -> str:
        """Return a one-line description of the graph and its failure probabilities."""
        overrides = {str(node): failure for node, failure in self.node_overrides.items()}
        return (
            f"{self._describe_topology()}; {_describe_failures('nodes', f'{self.node_failure:g}', overrides)}, "
            f"{self._describe_link_failures()}."
        )

    def title(self) -> str:
        """Return the description for a plot title, where the node failure probability is an axis."""
        overrides = {str(node): failure for node, failure in self.node_overrides.items()}
        return (
            f"{self._describe_topology()}; {_describe_failures('nodes', 'as plotted', overrides)}, "
            f"{self._describe_link_failures()}"
        )

    def _describe_topology(self) -> str:
        nodes = format_count(self.nodes, "node")
        if self.links is None:
            return f"{nodes}, fully connected"
        return f"{nodes}, {format_count(len(self.links), 'link')}"

    def _describe_link_failures(self) -> str:
        overrides = {f"{first}-{second}": failure for (first, second), failure in self.link_overrides.items()}
        return _describe_failures("links", f"{self.link_failure:g}", overrides)


def _describe_failures(subject: str, failure: str, overrides: dict[str, float]) -> str:
    overrides_text = ", ".join(f"{name} with {value:g}" for name, value in overrides.items())
    if len(overrides) > MAX_LISTED_OVERRIDES:
        overrides_text = f"{len(overrides)} overrides"
    return f"{subject} fail with probability {failure}" + (f" ({overrides_text})" if overrides else "")


def parse_graph_options(
    nodes: int | None,
    links: str | None,
    file: Path | None,
    node_failures: Sequence[str],
    link_failures: Sequence[str],
) -> GraphSpec:
    """Build a `GraphSpec` from the command's options, which take precedence over probabilities in the file.

    Raises:
        AvailabilityError: The options or the file are invalid.
    """
    if file is not None:
        if nodes is not None or links is not None:
            raise AvailabilityError("--graph cannot be combined with --nodes or --links")
        spec = _read_graph_file(file)
    else:
        parsed_links = None if links is None else _parse_links(links)
        if nodes is None:
            nodes = DEFAULT_NODES if not parsed_links else 1 + max(second for _, second in parsed_links)
        spec = GraphSpec(nodes, parsed_links)
    for text in node_failures:
        name, separator, value = text.rpartition("=")
        if separator:
            node = _parse_node_number(name, "--node-failure")
            spec.node_overrides[node] = _parse_probability(value, f"node {node}")
        else:
            spec.node_failure = _parse_probability(value, "every node")
    for text in link_failures:
        name, separator, value = text.rpartition("=")
        if separator:
            link = _parse_link(name, "--link-failure")
            spec.link_overrides[link] = _parse_probability(value, f"link {link[0]}-{link[1]}")
        else:
            spec.link_failure = _parse_probability(value, "every link")
    return spec


def _parse_links(text: str) -> list[Link]:
    links: list[Link] = []
    for part in split_list(text):
        _add_link(links, _parse_link(part, "--links"), "--links")
    return links


def _add_link(links: list[Link], link: Link, location: str) -> None:
    if link in links:
        raise AvailabilityError(f"{location} names link {link[0]}-{link[1]} twice")
    links.append(link)


def _parse_link(text: str, location: str) -> Link:
    first_text, separator, second_text = text.partition("-")
    if not separator:
        raise AvailabilityError(f"{location}: expected a link such as 0-1, not {text.strip()!r:.40}")
    first, second = _parse_node_number(first_text, location), _parse_node_number(second_text, location)
    if first == second:
        raise AvailabilityError(f"{location}: link {first}-{second} connects a node to itself")
    return min(first, second), max(first, second)


def _parse_node_number(text: str, location: str) -> int:
    digits = text.strip()
    if not (digits.isascii() and digits.isdecimal() and len(digits) < 10):
        raise AvailabilityError(f"{location}: expected a non-negative integer, not {digits!r:.40}")
    return int(digits)


def _parse_probability(text: str, subject: str) -> float:
    try:
        value = float(text)
    except ValueError:
        raise AvailabilityError(f"the probability for {subject} must be a number, not {text.strip()!r:.40}") from None
    check_probability(value, subject)
    return value


MAX_FILE_BYTES = 1 << 20
"""More than enough for any graph of 12 nodes."""


def _read_graph_file(file: Path) -> GraphSpec:
    name = "standard input" if str(file) == "-" else str(file)
    try:
        lines = read_text(sys.stdin.buffer if str(file) == "-" else file, MAX_FILE_BYTES).splitlines()
    except OSError as error:
        raise AvailabilityError(f"cannot read {name}: {error.strerror}") from error
    return _parse_graph_file(lines, name)


def _parse_graph_file(lines: Sequence[str], name: str) -> GraphSpec:
    nodes: int | None = None
    links: list[Link] = []
    spec = GraphSpec(0, None)
    for line_number, line in enumerate(lines, 1):
        words = line.partition("#")[0].split()
        location = f"{name}, line {line_number}"
        match words:
            case []:
                continue
            case ["nodes", count] if nodes is None:
                nodes = _parse_node_number(count, location)
            case ["node", node_text, value]:
                node = _parse_node_number(node_text, location)
                spec.node_overrides[node] = _parse_probability_at(location, value, f"node {node}")
            case ["link", link_text, *values] if len(values) <= 1:
                link = _parse_link(link_text, location)
                _add_link(links, link, location)
                if values:
                    spec.link_overrides[link] = _parse_probability_at(location, values[0], f"link {link[0]}-{link[1]}")
            case ["nodes", _]:
                raise AvailabilityError(f"{location}: the number of nodes is given twice")
            case _:
                stripped = line.strip()
                raise AvailabilityError(
                    f'{location}: expected "nodes N", "node I P" or "link A-B [P]", not {stripped!r:.60}'
                )
    if nodes is None:
        raise AvailabilityError(f'{name} does not give the number of nodes: add a line "nodes N"')
    spec.nodes = nodes
    spec.links = links or None
    return spec


def _parse_probability_at(location: str, value: str, subject: str) -> float:
    try:
        return _parse_probability(value, subject)
    except AvailabilityError as error:
        raise AvailabilityError(f"{location}: {error}") from error
