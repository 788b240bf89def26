"""Tests for the availability calculation, compared with exhaustive enumeration, random sampling and Raft itself."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.consensus.registry import PROTOCOLS
from quorate.lab.textbook.availability import (
    MAX_NODES,
    AvailabilityError,
    DirectLinkModel,
    Graph,
    Link,
    QuorumSizes,
    RelayModel,
    any_coordinator_quorums,
    check_flexible_quorums,
    complete_links,
    failover_quorums,
    fixed_coordinator_quorums,
    majority,
    textbook_unavailability,
    unavailability,
)
from tests.support.consensus.trace_script import ScriptRunner

pytestmark = pytest.mark.integration

MODELS: dict[str, type[DirectLinkModel] | type[RelayModel]] = {"direct": DirectLinkModel, "relayed": RelayModel}


def computed_unavailability(graph: Graph, quorums: QuorumSizes, reach: str) -> float:
    return unavailability(graph.node_failure, MODELS[reach](graph).conditional_unavailability(quorums))


# --- comparison with exhaustive enumeration ------------------------------------------------------


def reachable_from(node: int, up: frozenset[int], working: frozenset[Link], reach: str) -> set[int]:
    """Return the nodes that `node` can reach, including itself."""
    reachable = {node}
    while True:
        sources = {node} if reach == "direct" else set(reachable)
        neighbors = {other for a, b in working for s, other in ((a, b), (b, a)) if s in sources and other in up}
        if neighbors <= reachable:
            return reachable
        reachable |= neighbors


def can_decide(up: frozenset[int], working: frozenset[Link], quorums: QuorumSizes, reach: str) -> bool:
    return any((quorum := quorums[node]) and len(reachable_from(node, up, working, reach)) >= quorum for node in up)


def states(graph: Graph) -> Iterator[tuple[float, frozenset[int], frozenset[Link]]]:
    """Yield every combination of working nodes and links, with its probability."""
    links = list(graph.link_failure)
    for ups in itertools.product((False, True), repeat=graph.size):
        for works in itertools.product((False, True), repeat=len(links)):
            weight = math.prod(1 - f if up else f for f, up in zip(graph.node_failure, ups, strict=True))
            failures = zip(graph.link_failure.values(), works, strict=True)
            weight *= math.prod(1 - f if w else f for f, w in failures)
            up = frozenset(node for node, is_up in enumerate(ups) if is_up)
            yield weight, up, frozenset(link for link, w in zip(links, works, strict=True) if w)


def enumerated_unavailability(graph: Graph, quorums: QuorumSizes, reach: str) -> float:
    return math.fsum(weight for weight, up, working in states(graph) if not can_decide(up, working, quorums, reach))


probabilities = st.sampled_from([0.0, 1.0, 0.5, 0.125, 0.01]) | st.floats(0, 1)
"""Favors a few fixed values, so that several nodes often have the same probability."""


@st.composite
def graphs_and_quorums(draw: st.DrawFn) -> tuple[Graph, QuorumSizes]:
    size = draw(st.integers(1, 4))
    node_failure = tuple(draw(probabilities) for _ in range(size))
    links = draw(st.lists(st.sampled_from(complete_links(size)), unique=True)) if size > 1 else []
    graph = Graph(node_failure, {link: draw(probabilities) for link in links})
    return graph, tuple(draw(st.none() | st.integers(1, size)) for _ in range(size))


@pytest.mark.parametrize("reach", MODELS)
@given(case=graphs_and_quorums())
@settings(deadline=None)
def test_unavailability_matches_exhaustive_enumeration(reach: str, case: tuple[Graph, QuorumSizes]) -> None:
    graph, quorums = case
    assert computed_unavailability(graph, quorums, reach) == pytest.approx(
        enumerated_unavailability(graph, quorums, reach), rel=1e-9, abs=1e-13
    )


@pytest.mark.parametrize("reach", MODELS)
def test_two_zones_with_a_missing_link_match_exhaustive_enumeration(reach: str) -> None:
    """There are two zones and no link between nodes 0 and 4, which gives 2 ** 14 states."""
    failures = {(a, b): 0.1 if (a < 2) == (b < 2) else 0.3 for a, b in complete_links(5) if (a, b) != (0, 4)}
    graph = Graph((0.1, 0.1, 0.2, 0.2, 0.2), failures)
    quorums = failover_quorums(5, 0, 4, 2)
    assert computed_unavailability(graph, quorums, reach) == pytest.approx(
        enumerated_unavailability(graph, quorums, reach), rel=1e-9
    )


# --- comparison with random sampling, where there are too many states to enumerate ------------------


@pytest.mark.soak
@pytest.mark.parametrize("reach", MODELS)
@pytest.mark.parametrize("coordinator", ["one", "any"])
def test_twelve_nodes_in_three_zones_match_random_sampling(reach: str, coordinator: str) -> None:
    graph = Graph(
        tuple(0.1 if node < 8 else 0.4 for node in range(12)),
        {(a, b): 0.1 if a // 4 == b // 4 else 0.5 for a, b in complete_links(12)},
    )
    quorums = (
        fixed_coordinator_quorums(12, 0, 7)
        if coordinator == "one"
        else any_coordinator_quorums(12, 7 if reach == "direct" else 10)
    )
    rng = random.Random(6)
    samples = 1000
    undecided = 0
    for _ in range(samples):
        up = frozenset(node for node, failure in enumerate(graph.node_failure) if rng.random() >= failure)
        working = frozenset(link for link, failure in graph.link_failure.items() if rng.random() >= failure)
        undecided += not can_decide(up, working, quorums, reach)
    exact = computed_unavailability(graph, quorums, reach)
    assert 0.05 < exact < 0.95  # Otherwise a thousand samples would prove little.
    assert abs(undecided / samples - exact) < 4 * math.sqrt(exact * (1 - exact) / samples)


# --- comparison with Raft -----------------------------------------------------------------------------


def raft_decides(size: int, up: frozenset[int], working: frozenset[Link]) -> bool:
    """Return whether a Raft cluster with these working nodes and links elects a leader that commits."""
    script = ScriptRunner(PROTOCOLS["raft"], lambda term: b"")
    script.command(f"start {size}")
    for node in set(range(size)) - up:
        script.command(f"crash {node + 1}")
    for a, b in set(complete_links(size)) - working:
        script.command(f"partition {a + 1} | {b + 1}")
    if up:
        script.command("run 10000")
    assert script.cluster is not None
    return bool(script.cluster.leaders())


def test_raft_matches_the_any_coordinator_model_with_direct_links() -> None:
    """Run Raft in all 64 states of three nodes. Its weighted failures must add up to the computed probability."""
    graph = Graph((0.1, 0.2, 0.3), {(0, 1): 0.15, (0, 2): 0.25, (1, 2): 0.35})
    quorums = any_coordinator_quorums(3, majority(3))
    raft_unavailability = 0.0
    for weight, up, working in states(graph):
        decides = raft_decides(3, up, working)
        assert decides == can_decide(up, working, quorums, "direct"), (up, working)
        raft_unavailability += weight * (not decides)
    assert computed_unavailability(graph, quorums, "direct") == pytest.approx(raft_unavailability)


# --- closed-form results --------------------------------------------------------------------------------


@pytest.mark.parametrize("reach", MODELS)
@pytest.mark.parametrize("nodes", [1, 2, 5, 12])
def test_any_coordinator_with_perfect_links_matches_the_binomial_formula(nodes: int, reach: str) -> None:
    graph = Graph((0.07,) * nodes, dict.fromkeys(complete_links(nodes), 0.0))
    assert graph.has_perfect_links
    for quorum in (1, majority(nodes), nodes):
        binomial = sum(math.comb(nodes, k) * 0.93**k * 0.07 ** (nodes - k) for k in range(quorum))
        assert textbook_unavailability(graph.node_failure, quorum) == pytest.approx(binomial)
        assert computed_unavailability(graph, any_coordinator_quorums(nodes, quorum), reach) == pytest.approx(binomial)


def test_two_phase_commit_needs_all_nodes_and_all_coordinator_links() -> None:
    graph = Graph((0.1,) * 6, dict.fromkeys(complete_links(6), 0.2))
    assert computed_unavailability(graph, fixed_coordinator_quorums(6, 3, 6), "direct") == pytest.approx(
        1 - 0.9**6 * 0.8**5
    )


def test_ring_of_four_stays_connected_unless_two_links_fail() -> None:
    graph = Graph((0.0,) * 4, dict.fromkeys([(0, 1), (1, 2), (2, 3), (0, 3)], 0.1))
    assert computed_unavailability(graph, any_coordinator_quorums(4, 4), "relayed") == pytest.approx(
        1 - 0.9**4 - 4 * 0.9**3 * 0.1
    )
    assert computed_unavailability(graph, any_coordinator_quorums(4, 4), "direct") == 1  # No node has three links.


@pytest.mark.parametrize("reach", MODELS)
def test_small_probabilities_keep_their_precision(reach: str) -> None:
    """With a quorum of two out of three and perfect links, the cluster is unavailable only if two nodes fail."""
    graph = Graph((1e-9,) * 3, dict.fromkeys(complete_links(3), 0.0))
    assert computed_unavailability(graph, any_coordinator_quorums(3, 2), reach) == pytest.approx(3e-18, rel=1e-6, abs=0)


# --- invalid input ----------------------------------------------------------------------------------------


def test_quorum_sizes_are_accepted_only_if_quorums_intersect() -> None:
    for election, decision in itertools.product(range(1, 6), repeat=2):
        intersect = all(
            set(first) & set(other)
            for first in itertools.combinations(range(5), election)
            for other in itertools.combinations(range(5), decision)
        )
        if intersect:
            check_flexible_quorums(5, election, decision)
        else:
            with pytest.raises(AvailabilityError, match="are not safe with 5 nodes"):
                check_flexible_quorums(5, election, decision)


@pytest.mark.parametrize("sizes", [(0, 5), (6, 1), (3, 9)])
def test_out_of_range_quorum_sizes_are_rejected(sizes: tuple[int, int]) -> None:
    with pytest.raises(AvailabilityError, match="with 5 nodes, a quorum size must be between 1 and 5"):
        check_flexible_quorums(5, *sizes)


@pytest.mark.parametrize(
    ("node_failure", "link_failure", "message"),
    [
        ((), {}, "at least one node"),
        ((0.1,) * (MAX_NODES + 1), {}, "13 nodes are too many"),
        ((0.1, 1.5), {}, "node 1 fails with probability 1.5"),
        ((0.1, math.nan), {}, "node 1 fails with probability nan"),
        ((0.1, 0.1), {(0, 2): 0.1}, "link 0-2 names node 2, but the nodes are 0 to 1"),
        ((0.1, 0.1), {(0, 1): -0.5}, "link 0-1 fails with probability -0.5"),
        ((0.1, 0.1), {(1, 0): 0.5}, "must name the smaller node first"),
    ],
)
def test_invalid_graph_is_rejected(
    node_failure: tuple[float, ...], link_failure: dict[Link, float], message: str
) -> None:
    with pytest.raises(AvailabilityError, match=message):
        Graph(node_failure, link_failure)
