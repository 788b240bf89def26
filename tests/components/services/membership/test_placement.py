"""Property tests for the planners of replica placement and leader balance."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations, product
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.services.membership.commands import NodeLabels
from quorate.services.membership.leader_balance import next_transfers, plan_transfers
from quorate.services.membership.placement import (
    Layout,
    Placement,
    PlacementError,
    ReplicaMove,
    place_new_shards,
    plan_moves,
)


@st.composite
def labelled_nodes(draw: st.DrawFn) -> dict[int, NodeLabels]:
    hosts = draw(st.lists(st.integers(0, 8), min_size=1, max_size=9))
    zone_count = draw(st.integers(1, 4))
    return {node: NodeLabels(f"h{host}", f"z{host % zone_count}") for node, host in enumerate(hosts)}


def unlabelled(count: int) -> Layout:
    return Layout(dict.fromkeys(range(count), NodeLabels()), range(count))


def follows_rules(labels: Mapping[int, NodeLabels], nodes: Collection[int]) -> bool:
    zones = Counter(labels[node].zone for node in nodes)
    survives = len(nodes) - max(zones.values()) > len(nodes) // 2 or max(zones.values()) == 1
    has_three_zones = len({label.zone for label in labels.values()}) >= 3
    return len({labels[node].host for node in nodes}) == len(nodes) and (survives or not has_three_zones)


def run(
    layout: Layout, placement: Placement, count: int, receivers: Collection[int]
) -> tuple[dict[int, Sequence[int]], list[ReplicaMove]]:
    """Carry out one move at a time and plan again, as the controller does."""
    result, moves = dict(placement), list[ReplicaMove]()
    while (move := next(plan_moves(layout, result, count, receivers, ()), None)) is not None:
        assert move.target not in result[move.shard] and move.source in (*result[move.shard], None)
        result[move.shard] = move.applied_to(result[move.shard])
        assert len(result[move.shard]) >= min(count, len(placement[move.shard]))
        moves.append(move)
        assert len(moves) < 500
    return result, moves


def spread(placement: Placement, nodes: Collection[int]) -> int:
    loads = Counter(node for replicas in placement.values() for node in replicas)
    return max(loads[node] for node in nodes) - min(loads[node] for node in nodes)


@given(labelled_nodes(), st.integers(1, 5), st.integers(1, 20))
def test_placement_fails_only_if_it_is_impossible(labels: dict[int, NodeLabels], count: int, shards: int) -> None:
    layout = Layout(labels, labels)
    if not any(follows_rules(labels, nodes) for nodes in combinations(labels, count)):
        with pytest.raises(PlacementError):
            place_new_shards(layout, {}, range(shards), count)
        return
    placement = place_new_shards(layout, {}, range(shards), count)
    assert all(len(nodes) == count and follows_rules(labels, nodes) for nodes in placement.values())
    assert not [*plan_moves(layout, placement, count, labels, ())]


@given(labelled_nodes(), st.integers(1, 5), st.lists(st.sets(st.integers(0, 9), min_size=1, max_size=5), max_size=12))
def test_any_placement_converges(labels: dict[int, NodeLabels], count: int, start: list[set[int]]) -> None:
    layout = Layout(labels, labels, leader_zone="z1")
    result, _ = run(layout, dict(enumerate(tuple(sorted(nodes)) for nodes in start)), count, labels)
    if layout.in_leader_zone:
        assert all(layout.in_leader_zone.intersection(nodes) for nodes in result.values())
    if any(follows_rules(labels, nodes) for nodes in combinations(labels, count)):
        assert all(len(nodes) == count and follows_rules(labels, nodes) for nodes in result.values())


@pytest.mark.integration
@given(st.integers(3, 8), st.integers(1, 40))
def test_joining_and_leaving_move_only_the_share_of_that_node(nodes: int, shards: int) -> None:
    placement = place_new_shards(unlabelled(nodes), {}, range(shards), 3)
    assert spread(placement, range(nodes)) <= 1
    placement, moves = run(unlabelled(nodes + 1), placement, 3, [nodes])
    assert spread(placement, range(nodes + 1)) <= 1
    assert [move.target for move in moves] == [nodes] * (3 * shards // (nodes + 1))
    _, drain = run(unlabelled(nodes), placement, 3, ())
    assert [move.source for move in drain] == [nodes] * len(moves)


def test_two_zones_both_get_replicas_and_unavailable_nodes_get_none() -> None:
    labels = {node: NodeLabels(zone="ab"[node == 0]) for node in range(6)}
    placement = place_new_shards(Layout(labels, range(5)), {}, range(8), 3)
    assert all(0 in nodes and 5 not in nodes for nodes in placement.values())


@pytest.mark.parametrize(
    ("labels", "count", "message"),
    [
        ([NodeLabels()] * 2, 3, "need 3 nodes, but only 2"),
        ([NodeLabels("a"), NodeLabels("a"), NodeLabels()], 3, "different hosts, but the nodes are on only 2"),
        ([NodeLabels(zone=zone) for zone in "aaabc"], 5, "loss of one zone.*3 in zone a"),
    ],
)
def test_error_names_the_constraint(labels: list[NodeLabels], count: int, message: str) -> None:
    with pytest.raises(PlacementError, match=message):
        place_new_shards(Layout(dict(enumerate(labels)), range(9)), {}, [0], count)


@given(st.lists(st.tuples(st.integers(0, 4), st.sets(st.integers(0, 4), min_size=1, max_size=3)), max_size=7))
def test_leader_balance_is_optimal_and_stable(shards: list[tuple[int, set[int]]]) -> None:
    def cost(leaders: Collection[int]) -> int:
        return sum(count**2 for count in Counter(leaders).values())

    leaders = {shard: leader for shard, (leader, _) in enumerate(shards)}
    candidates = {shard: sorted(nodes) for shard, (_, nodes) in enumerate(shards)}
    for chain in plan_transfers(leaders, candidates):
        leaders |= chain
    assert all(leader in candidates[shard] for shard, leader in leaders.items())
    assert cost(leaders.values()) == min(map(cost, product(*candidates.values())))
    assert not [*plan_transfers(leaders, candidates)]


@pytest.mark.integration
def test_leaders_come_to_rest_if_some_transfers_are_always_declined() -> None:
    for seed in range(300):
        random = Random(seed)
        candidates = {shard: random.sample(range(7), 3) for shard in range(random.randint(6, 14))}
        leaders = {shard: nodes[0] for shard, nodes in candidates.items()}
        declined = {(source, target) for source, target in product(range(7), repeat=2) if (source < 3) != (target < 3)}
        for _ in range(10):
            requests = dict(next_transfers(leaders, candidates, declined))
            moves = {shard: node for shard, node in requests.items() if (leaders[shard], node) not in declined}
            leaders |= moves
        assert not moves, seed
        assert bool(requests) == any(plan_transfers(leaders, candidates)), seed
