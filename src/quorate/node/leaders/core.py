"""Finds the healthy core of a partly connected cluster. The functions have no side effects.

A *core* is a set of nodes that all reach each other. It is healthy if it includes a quorum of every group. If all
leaders are in the same healthy core, each of its nodes can serve every request, including cross-shard transactions.

No node sees all links, but each sees those among the peers that it reaches. It can therefore find the best core that
contains itself, and announces that in its heartbeats. A leader reaches a quorum of its group, and quorums intersect, so
every leader hears of the cluster's best healthy core, from a voter to which it can transfer its leadership.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from quorate.consensus.api.replica import NodeId

MAX_CORES: Final = 64
"""Limits the search, because the number of cores can be exponential. It is complete for at least seven nodes."""


def find_cores(unreachable: Mapping[NodeId, Collection[NodeId]]) -> Iterator[frozenset[NodeId]]:
    """Yield sets of nodes without a broken link between them, given the nodes that each reports not to reach."""
    broken: dict[NodeId, set[NodeId]] = {node: set() for node in unreachable}
    for node, others in unreachable.items():
        for other in (broken.keys() & others) - {node}:
            broken[node].add(other)
            broken[other].add(node)

    def search(nodes: frozenset[NodeId]) -> Iterator[frozenset[NodeId]]:
        count, worst = max((len(broken[node] & nodes), node) for node in nodes)
        if count == 0:
            yield nodes
        else:
            yield from search(nodes - {worst})
            yield from search(nodes - broken[worst])

    return islice(search(frozenset(unreachable)), MAX_CORES)


def best_core(cores: Iterable[frozenset[NodeId]], voter_sets: Collection[Collection[NodeId]]) -> frozenset[NodeId]:
    """Return the core with a majority of the most groups, and then the largest. All nodes break ties alike."""
    return min({*cores}, key=lambda core: (count_lost_quorums(core, voter_sets), -len(core), sorted(core)))


def count_lost_quorums(core: frozenset[NodeId], voter_sets: Collection[Collection[NodeId]]) -> int:
    return sum(2 * len(core.intersection(voters)) <= len(voters) for voters in voter_sets)
