"""Tests that a simulated cluster is available exactly when some node can reach a majority."""

from __future__ import annotations

import pytest

from quorate.consensus.registry import PROTOCOLS
from quorate.lab.comparison.availability import FailureState, is_available, sample_states
from quorate.lab.textbook.availability import Graph
from quorate.services.zookeeper.service import ZOOKEEPER
from quorate.simulation.runtime.gc_control import isolated_run

NODE_1_REACHES_MAJORITY = FailureState(5, frozenset({0, 1, 4}), frozenset({(0, 4)}))
"""A protocol that prefers the highest node ID must discover that node 4 can reach only node 1."""
TWO_ISOLATED_PAIRS = FailureState(5, frozenset({0, 1, 3, 4}), frozenset({(0, 3), (0, 4), (1, 3), (1, 4)}))
TWO_OF_FIVE = FailureState(5, frozenset({2, 3}), frozenset())


def _is_available(state: FailureState, protocol: str, seed: int = 0) -> bool:
    with isolated_run():
        return is_available(state, protocol, ZOOKEEPER, seed)


@pytest.mark.integration
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_available_if_one_node_reaches_a_majority(protocol: str) -> None:
    assert NODE_1_REACHES_MAJORITY.any_node_reaches_majority()
    assert _is_available(NODE_1_REACHES_MAJORITY, protocol)


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
@pytest.mark.parametrize("state", [TWO_ISOLATED_PAIRS, TWO_OF_FIVE], ids=["two pairs", "two nodes"])
def test_unavailable_if_no_node_reaches_a_majority(protocol: str, state: FailureState) -> None:
    assert not state.any_node_reaches_majority()
    assert not _is_available(state, protocol)


def test_sampled_states_follow_graph_probabilities() -> None:
    graph = Graph((0.0, 1.0, 0.5), {(0, 1): 0.0, (0, 2): 1.0})
    states = list(sample_states(graph, 400, seed=0))
    assert all(0 in state.live_nodes and 1 not in state.live_nodes for state in states)
    assert 160 < sum(2 in state.live_nodes for state in states) < 240
    # Link 1-2 does not exist, and link 0-2 always fails.
    assert {state.cut_links for state in states} == {frozenset({(0, 2), (1, 2)})}


def test_same_seed_samples_same_states() -> None:
    graph = Graph((0.5,) * 4, {(0, 1): 0.5, (1, 2): 0.5, (2, 3): 0.5})
    assert list(sample_states(graph, 20, seed=7)) == list(sample_states(graph, 20, seed=7))
    assert list(sample_states(graph, 20, seed=7)) != list(sample_states(graph, 20, seed=8))
