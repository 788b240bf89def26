"""Turns the cluster store and the health of the nodes into placement commands. The functions have no side effects.

`services.membership.placement` knows the rules for a good placement. This module adds what depends on the moment: which
nodes can take a replica, and whether a shard would keep a quorum of live replicas during a move.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.membership.commands import MarkBalanced, NodeLabels, PlaceShard, StartReshard
from quorate.services.membership.directory import ReplicaSet
from quorate.services.membership.placement import (
    Layout,
    Placement,
    PlacementError,
    QuotaRoom,
    ReplicaMove,
    place_new_shards,
    plan_moves,
)
from quorate.services.membership.sharding import NOT_SHARDED, check_reshard, replica_sets
from quorate.services.membership.store import ClusterStore

MAX_CONCURRENT_MOVES: Final = 2
"""The limit for automatic moves to one node, and in a small cluster for all of them. Each sends a snapshot, which
competes with clients for the disk and the network.
"""
NODES_PER_MOVE: Final = 3
"""A larger cluster runs one automatic move for this many nodes."""
_NO_ROOM: Final = "has no room for the shard: delete objects, or raise limits.quota_bytes on every node"


class NodeHealth(NamedTuple):
    """One node's current view of the members. The sets contain node IDs."""

    live: frozenset[int]
    full: frozenset[int] = frozenset()
    """The nodes whose disk or storage quota is full."""
    stuck: frozenset[int] = frozenset()
    """The nodes for which a move does not wait, because their disk is full or they have been unreachable for long."""
    lost: frozenset[int] = frozenset()
    """The nodes that have been unreachable for so long that their replicas are rebuilt elsewhere."""
    quota_bytes: Mapping[int, int] = {}
    """The storage quota of each live node."""
    shard_bytes: Mapping[ShardId, int] = {}
    """How much of a node's quota a replica of each shard uses."""
    is_awaiting_reports: bool = False
    """Whether a node owes its first report. Plans must wait, because it and its shards would seem to be empty."""


def unavailable_reason(store: ClusterStore, health: NodeHealth, node: int) -> str | None:
    """Return why a node cannot take a new replica now, as the predicate of a sentence, or None if it can."""
    member = store.member(node)
    if member is None:
        return "is not a member"
    if not member.voter or store.is_promotion_pending(node):
        return "is not a voter yet"
    if member.is_data_node and not member.name:
        return "is still joining"  # It publishes its host and zone together with its name.
    if node in store.sharding.draining:
        return "is being drained"
    if any(other.replaces == node for other in store.members.values()):
        return "is being replaced"
    if node not in health.live:
        return "cannot be reached"
    if node in health.full:
        return "is full: free space on its disk, or raise its limits.quota_bytes"
    return None


def build_layout(store: ClusterStore, health: NodeHealth, without: Collection[int] = ()) -> Layout:
    """Return the nodes that may hold replicas. A voter that lost its data keeps its replicas while it is resynced."""
    holders = {node for replica_set in replica_sets(store).values() for node in replica_set.nodes}
    excluded = {*store.sharding.draining, *health.lost, *without}
    nodes = [node for node, member in store.members.items() if member.voter or node in holders]
    by_shard = replica_sets(store)
    degraded = {shard for shard, each in by_shard.items() if not health.lost.isdisjoint(each.nodes)}
    room = QuotaRoom(health.quota_bytes, health.shard_bytes, degraded)
    for shard, replica_set in by_shard.items():
        # Neither the quota nor the usage of a node that is leaving may prevent the moves of its replicas.
        for node in {*replica_set.nodes, *replica_set.reached_nodes} - excluded:
            room.add_replica(node, shard)
    return Layout(
        {node: store.sharding.labels.get(node, NodeLabels()) for node in nodes if node not in excluded},
        [node for node in nodes if unavailable_reason(store, health, node) is None],
        store.sharding.leader_zone,
        store.data_nodes,
        room,
        {shard for shard, each in by_shard.items() if quorum_problem(store, health, shard, each.nodes)},
    )


def current_placement(store: ClusterStore) -> Placement:
    """Return the nodes of each shard, as they will be once the moves in progress have finished."""
    return {shard: replica_set.nodes for shard, replica_set in replica_sets(store).items()}


def quorum_problem(store: ClusterStore, health: NodeHealth, shard: ShardId, nodes: Iterable[int]) -> str | None:
    """Return a message unless a majority of the voters among `nodes` is alive."""
    voters = [node for node in nodes if node in store.members and store.members[node].voter]
    live_count = sum(node in health.live for node in voters)
    if live_count > len(voters) // 2:
        return None
    return (
        f"shard {shard} needs a quorum before and after a move, but only {live_count} of the replicas on nodes "
        f"{', '.join(map(str, voters))} can be reached: bring the others back first, or see `quorate shard recover` if "
        "they are lost for good"
    )


# --- requests of an operator -----------------------------------------------------------------


def plan_reshard(
    store: ClusterStore, health: NodeHealth, service: str, shard_count: int, replica_count: int | None
) -> StartReshard:
    """Return the command that starts a reshard. Raises `InvalidChangeError` or `PlacementError`."""
    shard_map, state = check_reshard(store, service, shard_count), store.sharding
    if replica_count is not None and replica_count < 1:
        raise PlacementError(f"a shard needs at least one replica, not {replica_count}")
    layout = build_layout(store, health._replace(lost=frozenset()))
    count = replica_count or min(state.replica_count, len(layout.nodes))
    added = range(state.next_shard, state.next_shard + shard_count - len(shard_map.groups))
    unplaced = [*([FIRST_SHARD] if state.shard_map is None else []), *added]
    placements = place_new_shards(layout, current_placement(store), unplaced, count)
    return StartReshard(
        shard_map.version,
        store.directory.version,
        service,
        shard_count,
        replica_count or state.replica_count,
        {shard: tuple(nodes) for shard, nodes in placements.items()},
    )


def plan_requested_move(
    store: ClusterStore, health: NodeHealth, shard: ShardId, source: int, target: int
) -> PlaceShard:
    """Return the command that moves one replica. Raises `PlacementError`."""
    current = _require_replica_set(store, shard)
    if source not in current.nodes:
        nodes = ", ".join(map(str, current.nodes))
        raise PlacementError(f"node {source} holds no replica of shard {shard}, which is on nodes {nodes}")
    if target in current.nodes:
        raise PlacementError(f"node {target} already holds a replica of shard {shard}")
    if current.is_changing:
        raise PlacementError(f"a replica of shard {shard} is already moving: follow it with `quorate shard list`")
    if reason := unavailable_reason(store, health, target):
        raise PlacementError(f"shard {shard} cannot move to node {target}, which {reason}")
    layout = build_layout(store, health)
    fits = layout.room.fits_for_repair if source in health.lost else layout.room.fits
    if not fits(target, shard):
        raise PlacementError(f"shard {shard} cannot move to node {target}, which {_NO_ROOM}")
    zone_limit = layout.zone_limit(store.sharding.replica_count)
    if conflict := layout.move_conflict(current.nodes, source, target, zone_limit):
        raise PlacementError(f"shard {shard} cannot move to node {target}: {conflict}")
    moved = ReplicaMove(shard, source, target).applied_to(current.nodes)
    if problem := quorum_problem(store, health, shard, current.nodes) or quorum_problem(store, health, shard, moved):
        raise PlacementError(problem)
    return PlaceShard(store.directory.version, shard, moved, is_pinned=True)


def plan_rebalance(store: ClusterStore, health: NodeHealth) -> Iterator[ReplicaMove]:
    """Return the moves that would follow a `Rebalance` now, which are computed lazily. Raises `PlacementError`."""
    _require_replica_set(store, FIRST_SHARD)
    layout = build_layout(store, health)
    return plan_moves(layout, current_placement(store), store.sharding.replica_count, layout.available, ())


def shards_to_repair(store: ClusterStore, health: NodeHealth) -> set[ShardId]:
    """Return the shards that break a placement rule, such as the replica count, which a move could restore now."""
    moves = plan_moves(build_layout(store, health), current_placement(store), store.sharding.replica_count, (), ())
    return {move.shard for move in moves}


def check_drain(store: ClusterStore, health: NodeHealth, node: int) -> None:
    """Raise `PlacementError` unless all replicas of a node can move elsewhere now."""
    placement = {shard: nodes for shard, nodes in current_placement(store).items() if node in nodes}
    if not placement:
        return
    count = min(store.sharding.replica_count, max(map(len, placement.values())))
    try:
        build_layout(store, health._replace(lost=frozenset()), [node]).check(count)
    except PlacementError as error:
        raise PlacementError(
            f"too few nodes would remain without node {node} (see also `quorate member replace`): {error}"
        ) from None
    layout = build_layout(store, health, [node])
    moves = plan_moves(layout, current_placement(store), store.sharding.replica_count, (), ())
    moving = {move.shard for move in moves if move.source == node}
    for shard, nodes in placement.items():
        if problem := quorum_problem(store, health, shard, nodes):
            raise PlacementError(problem)
        if shard not in moving:
            reasons = {other: unavailable_reason(store, health, other) for other in store.shard_voters if other != node}
            targets = {*layout.available} - {*nodes}
            reasons |= {other: _NO_ROOM for other in targets if not layout.room.fits_for_repair(other, shard)}
            obstacles = "; ".join(f"node {other} {reason}" for other, reason in reasons.items() if reason)
            raise PlacementError(f"no node can take the replica of shard {shard} from node {node} now: {obstacles}")


def _require_replica_set(store: ClusterStore, shard: ShardId) -> ReplicaSet:
    by_shard = replica_sets(store)
    if not by_shard:
        raise PlacementError(NOT_SHARDED)
    if shard not in by_shard:
        raise PlacementError(f"there is no shard {shard}: see `quorate shard list`")
    return by_shard[shard]


# --- automatic steps -------------------------------------------------------------------------


def next_automatic_command(store: ClusterStore, health: NodeHealth) -> PlaceShard | MarkBalanced | None:
    """Return the command that the leader of the cluster group should submit now, if any."""
    state, by_shard = store.sharding, replica_sets(store)
    if state.shard_map is None or health.is_awaiting_reports:
        return None
    if health.lost.intersection(state.balanced):
        # Such a node gets its share again if it returns.
        return MarkBalanced(state.version, tuple(node for node in state.balanced if node not in health.lost))
    layout = build_layout(store, health)
    by_shard = {shard: replica_set for shard, replica_set in by_shard.items() if not replica_set.is_starting_epoch}
    moving = {shard: replica_set for shard, replica_set in by_shard.items() if replica_set.is_changing}
    for shard, replica_set in moving.items():
        if (nodes := _redirect_stuck_move(store, health, replica_set)) != replica_set.nodes:
            return PlaceShard(store.directory.version, shard, nodes)
    # A shard without a quorum cannot finish its move, and must not hold up the others.
    active = [each for shard, each in moving.items() if not quorum_problem(store, health, shard, each.reached_nodes)]
    incoming = Counter(node for each in active for node in {*each.nodes} - {*each.reached_nodes})
    busy = {node for node, count in incoming.items() if count >= MAX_CONCURRENT_MOVES}
    # Balance can wait until the cluster is calm. A node that is restarting would distort the plan.
    restarting = {*layout.nodes} - health.live - (health.stuck & store.data_nodes)
    is_calm = not (state.shard_map.target or store.pending_groups() or restarting)
    can_start = len(active) < max(MAX_CONCURRENT_MOVES, len(layout.nodes) // NODES_PER_MOVE)
    receivers = [node for node in layout.available if is_calm and can_start and node not in state.balanced]
    placement = current_placement(store)
    postponed = placement.keys() - by_shard.keys()
    for move in plan_moves(layout, placement, state.replica_count, {*receivers} - busy, {*state.pinned, *moving}):
        nodes = move.applied_to(placement[move.shard])
        is_source_stuck = move.source in health.stuck
        if (
            move.shard not in postponed
            and (is_source_stuck if move.shard in moving else can_start and move.target not in busy)
            and quorum_problem(store, health, move.shard, placement[move.shard]) is None
            and quorum_problem(store, health, move.shard, nodes) is None
        ):
            return PlaceShard(store.directory.version, move.shard, nodes)
        postponed.add(move.shard)
    if receivers and not active:
        return MarkBalanced(state.version, (*state.balanced, *receivers))
    return None


def _redirect_stuck_move(store: ClusterStore, health: NodeHealth, replica_set: ReplicaSet) -> tuple[int, ...]:
    """Return the nodes to which a moving shard should go. They differ from its target if it may never get there."""
    nodes, previous = replica_set.nodes, replica_set.reached_nodes
    stuck = [node for node in nodes if node in health.stuck and node not in previous]
    remaining = [node for node in previous if node in store.members and store.members[node].incarnation]
    if stuck and len(remaining) == len(previous):
        return previous
    # Another replica has left the cluster meanwhile, so only the stuck part of the move can be reverted.
    sources = [node for node in remaining if node not in nodes and node in store.shard_voters and node in health.live]
    if stuck and sources and not store.is_promotion_pending(stuck[0]):
        return tuple(sorted({sources[0], *nodes} - {stuck[0]}))
    # The group may have finished a move just before it was reverted, and now be waiting for a source that is dead.
    for source in sorted(health.lost.intersection(nodes)):
        for target in sorted(replica_set.replica_ids.keys() - {*nodes, *previous}):
            if target in health.live and target in store.members and target not in health.full:
                return tuple(sorted({target, *nodes} - {source}))
    return nodes
