"""Plans leadership transfers that spread the leaders of the shards evenly. The functions have no side effects.

A node can only lead shards of which it holds a replica, so a single transfer is not always enough: the busiest node may
share no shard with the least busy one. The plan therefore follows chains of transfers, in which each node in the middle
gains one leadership and loses another. If no chain leads to a node with at least two fewer, the assignment is optimal
(Harvey, Ladner, Lovász and Tamir, "Semi-matchings for bipartite graphs and load balancing", 2003). Every chain lowers
the sum of the squared counts, so leaders cannot move in circles.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

from quorate.services.common.shard_map import ShardId


def next_transfers(
    leaders: Mapping[ShardId, int], candidates: Mapping[ShardId, Sequence[int]], declined: Collection[tuple[int, int]]
) -> Iterator[tuple[ShardId, int]]:
    """Yield the transfers to request in this round, each as a shard and its new leader.

    If one step of a chain fails, the others only move the imbalance. A round therefore has just the step that is most
    likely to fail, which is the last: its target may lead few shards because of a fault. Transfers that were declined
    before are retried only when no other chain is left, and no other step relies on their success.

    Args:
        leaders: See `plan_transfers`.
        candidates: See `plan_transfers`.
        declined: The pairs of source and target for which the last requested transfer did not start.
    """
    reliable = {
        shard: [node for node in nodes if (leaders[shard], node) not in declined] for shard, nodes in candidates.items()
    }
    is_balanced = True
    for chain in plan_transfers(leaders, reliable):
        is_balanced = False
        yield [*chain.items()][-1]
    if is_balanced and declined:
        for chain in plan_transfers(leaders, candidates):
            if retries := [(shard, node) for shard, node in chain.items() if node not in reliable[shard]]:
                yield retries[-1]


def plan_transfers(
    leaders: Mapping[ShardId, int], candidates: Mapping[ShardId, Sequence[int]]
) -> Iterator[dict[ShardId, int]]:
    """Yield chains of transfers, each as the new leaders by shard, in order from the busiest node to the least busy.

    Args:
        leaders: The current leader of each shard that has one.
        candidates: The nodes that may lead each of these shards. A shard without any keeps its leader.
    """
    leaders = dict(leaders)
    for shard, leader in leaders.items():
        if candidates[shard] and leader not in candidates[shard]:
            leaders[shard] = min(candidates[shard], key=Counter(leaders.values()).__getitem__)
            yield {shard: leaders[shard]}
    while chain := _find_chain(leaders, candidates):
        leaders.update(chain)
        yield chain


def _find_chain(leaders: Mapping[ShardId, int], candidates: Mapping[ShardId, Sequence[int]]) -> dict[ShardId, int]:
    """Search breadth-first from the busiest nodes for a node that leads at least two shards fewer."""
    counts = Counter(leaders.values())
    transfers: dict[int, dict[int, ShardId]] = {node: {} for node in counts}
    for shard, leader in leaders.items():
        for target in candidates[shard]:
            transfers[leader].setdefault(target, shard)
    for start, count in counts.most_common():
        chains: dict[int, dict[ShardId, int]] = {start: {}}
        queue = [start]
        for node in queue:
            if counts[node] <= count - 2:
                return chains[node]
            for target in sorted(
                transfers.get(node, {}).keys() - chains.keys(), key=lambda other: (counts[other], other)
            ):
                chains[target] = chains[node] | {transfers[node][target]: target}
                queue.append(target)
    return {}
