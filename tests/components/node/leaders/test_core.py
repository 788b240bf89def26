"""Tests for the search for the healthy core."""

from __future__ import annotations

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from quorate.node.leaders.core import best_core, find_cores

NODES = range(7)


@given(st.sets(st.sampled_from([*combinations(NODES, 2)])))
def test_search_finds_the_best_of_all_cores(broken: set[tuple[int, int]]) -> None:
    subsets = [nodes for size in NODES for nodes in combinations(NODES, size + 1)]
    cores = [frozenset(nodes) for nodes in subsets if broken.isdisjoint(combinations(nodes, 2))]
    found = find_cores({node: [other for one, other in broken if one == node] for node in NODES})
    voter_sets = [(0, 1, 2), (2, 5, 6)]
    assert best_core(found, voter_sets) == best_core(cores, voter_sets)


def test_quorums_outrank_the_size_of_a_core() -> None:
    assert best_core([frozenset({0, 3, 4}), frozenset({1, 2})], [(0, 1, 2)]) == {1, 2}


def test_report_of_a_link_from_a_node_to_itself_is_ignored() -> None:
    assert {*find_cores({0: (), 1: (0, 1)})} == {frozenset([0]), frozenset([1])}
