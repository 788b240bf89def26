"""Tests the predictions of `quorate.lab.textbook.availability` by simulating a cluster under random failures.

```python
for state in sample_states(graph, 100, seed=0):
    assert is_available(state, "raft", service, seed=0) == state.any_node_reaches_majority()
```

A full cluster starts on a simulated network and elects a leader. All failures of the state are then injected at the
same time: nodes lose power and links are cut in both directions. The cluster counts as available if, some time later,
it has a leader with recent quorum contact.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations
from random import Random

from quorate.lab.textbook.availability import Graph, Link, majority
from quorate.services.sharded import AnyService
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, node_host
from quorate.simulation.runtime.scheduler import Simulation

STARTUP_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.25
SETTLE_TIME_S = 20.0
"""Simulated time to wait after the failures. An election takes a second or two, and may be repeated if links are
cut.
"""
MAX_QUORUM_CONTACT_AGE_MS = 5_000
"""A leader that has had no quorum contact for this long no longer counts as a leader."""


@dataclass(frozen=True, slots=True)
class FailureState:
    """One combination of failed nodes and links, used to test availability predictions in the simulator."""

    size: int
    live_nodes: frozenset[int]
    cut_links: frozenset[Link]
    """Pairs of nodes that have no link or whose link has failed."""

    def reachable_count(self, node: int) -> int:
        """Return the number of live nodes that `node` reaches directly, including itself, or 0 if `node` is down."""
        if node not in self.live_nodes:
            return 0
        return 1 + sum((min(node, other), max(node, other)) not in self.cut_links for other in self.live_nodes - {node})

    def any_node_reaches_majority(self) -> bool:
        return any(self.reachable_count(node) >= majority(self.size) for node in self.live_nodes)


def sample_states(graph: Graph, count: int, seed: int) -> Iterator[FailureState]:
    """Yield `count` random states, sampled according to the graph's failure probabilities."""
    random = Random(f"{seed}/availability")
    for _ in range(count):
        live_nodes = frozenset(
            node
            for node, failure_probability in enumerate(graph.node_failure)
            if random.random() >= failure_probability
        )
        links = combinations(range(graph.size), 2)
        cut_links = frozenset(link for link in links if random.random() < graph.failure_between(*link))
        yield FailureState(graph.size, live_nodes, cut_links)


def is_available(state: FailureState, protocol: str, service: AnyService, seed: int) -> bool:
    """Return whether a healthy cluster has a working leader some time after the failures in `state` are injected."""
    simulation = Simulation(seed)
    cluster = SimulatedCluster(simulation, ClusterSettings(state.size, [service], protocol=protocol))
    for node in cluster.initial_members:
        cluster.start(node)
    while cluster.leader() is None:
        assert simulation.now_s < STARTUP_TIMEOUT_S, (
            f"{state.size} healthy nodes elected no leader within {STARTUP_TIMEOUT_S:g} s"
        )
        simulation.run_until(simulation.now_s + POLL_INTERVAL_S)
    for node_a, node_b in state.cut_links:
        simulation.network.cut(node_host(node_a), node_host(node_b))
        simulation.network.cut(node_host(node_b), node_host(node_a))
    for node in set(cluster.initial_members) - state.live_nodes:
        cluster.kill(node, power_loss=True)
    simulation.run_until(simulation.now_s + SETTLE_TIME_S)
    has_leader = any(_is_active_leader(cluster, node) for node in state.live_nodes)
    for node in state.live_nodes:
        cluster.kill(node)
    return has_leader


def _is_active_leader(cluster: SimulatedCluster, node: int) -> bool:
    group = cluster.group(node)
    if group is None or not group.is_ready_leader():
        return False
    if group.is_asleep:
        return True  # It would have woken if it had lost a peer.
    contact_ms = group.quorum_contact_ms()
    return contact_ms is not None and group.now_ms() - contact_ms < MAX_QUORUM_CONTACT_AGE_MS
