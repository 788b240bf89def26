"""Turns the cluster store, the nodes' health and their storage usage into placement commands, without side effects.

`services.membership.placement` knows the rules for a good placement. This module adds what depends on the moment: which
nodes can take a replica, and whether a shard would keep a quorum of live replicas during a move.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from functools import reduce
from typing import Final, NamedTuple

from quorate.services.common.quota import Usage
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.membership.commands import (
    Drain,
    InvalidChangeError,
    MarkBalanced,
    NodeLabels,
    PlaceShard,
    Rebalance,
    StartReshard,
)
from quorate.services.membership.directory import ReplicaSet
from quorate.services.membership.placement import (
    Layout,
    PlacementError,
    QuotaRoom,
    ReplicaMove,
    place_new_shards,
    plan_moves,
)
from quorate.services.membership.sharding import NOT_SHARDED, check_reshard, replica_sets
from quorate.services.membership.store import ClusterStore
from quorate.services.sharded import SHARDED_SERVICE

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
    at_quota: frozenset[int] = frozenset()
    """Those of `full` whose disks have room."""


class Reshard(NamedTuple):
    """An operator's request for a number of shards. A `replica_count` of None keeps the current one."""

    shard_count: int
    replica_count: int | None = None


class Move(NamedTuple):
    """An operator's request to move one replica."""

    shard: ShardId
    source: int
    target: int


type Request = Reshard | Move | Drain | Rebalance


class Plan(NamedTuple):
    """The result of `plan`. It has a command, has a refusal or is waiting, unless there is nothing to do."""

    command: StartReshard | PlaceShard | MarkBalanced | Drain | Rebalance | None = None
    moves: Iterable[ReplicaMove] = ()
    """The moves that restore the placement rules and, after a `Rebalance`, the balance. They are computed lazily."""
    refusal: str | None = None
    is_waiting: bool = False
    """Whether a node owes its first report. Until then, it and its shards would seem to be empty."""


def plan(store: ClusterStore, health: NodeHealth, usage: Usage, request: Request | None) -> Plan:
    """Plan an operator's request or, without one, the next step of the cluster group's leader."""
    if isinstance(request, Drain) and (not request.is_draining or request.node in store.sharding.draining):
        return Plan(request)  # This places no replica.
    if isinstance(request, Reshard):
        health = health._replace(lost=frozenset())  # Otherwise, an outage would lower the default replica count.
    planner = _Planner(store, health, usage, [request.node] if isinstance(request, Drain) else [])
    moves = planner.moves(is_balancing=isinstance(request, Rebalance))
    if usage.awaited:
        return Plan(moves=moves, is_waiting=True)
    try:
        match request:
            case None:
                return Plan(planner.next_automatic_command(), moves)
            case Reshard():
                return Plan(planner.reshard(request), moves)
            case Move():
                return Plan(planner.move(request), moves)
            case Drain():
                planner.check_drain(request.node)
            case Rebalance():
                planner.replica_set(FIRST_SHARD)
    except (InvalidChangeError, PlacementError) as error:
        return Plan(refusal=str(error))
    return Plan(request, moves)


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


class _Planner:
    """Holds the inputs of one `plan`. The methods for requests raise `PlacementError` or `InvalidChangeError`."""

    def __init__(self, store: ClusterStore, health: NodeHealth, usage: Usage, draining: Collection[int]) -> None:
        """`draining` are the nodes to treat as if they were being drained already."""
        self._store = store
        self._draining = {*store.sharding.draining, *draining}
        self._by_shard = replica_sets(store)
        self._placement = {shard: each.nodes for shard, each in self._by_shard.items()}
        """The nodes of each shard, as they will be once the moves in progress have finished."""
        # Neither the quota nor the usage of a node that is leaving may prevent the moves of its replicas.
        leaving, quota_of = self._draining | health.lost, usage.enforced_quota_bytes
        during = {shard: [*{*each.nodes, *each.reached_nodes} - leaving] for shard, each in self._by_shard.items()}
        after = {shard: [*{*nodes} - leaving] for shard, nodes in self._placement.items()}
        room = QuotaRoom(usage, usage.shard_bytes(health.live)).with_replicas(during, after)
        # A node that is full only by such a quota takes those replicas, but no others while it still enforces it.
        # The quota is unknown if its node went down before this one started.
        leaving_bytes = quota_of(leaving) if leaving <= usage.nodes.keys() else 0
        raised = [node for node in health.at_quota if leaving_bytes < quota_of(room.during.sharing(node))]
        evacuated = {shard for shard, nodes in self._placement.items() if leaving.intersection(nodes)}
        self._room = room._replace(reserved={node: evacuated for node in raised if not room.is_full(node)})
        self._health = health._replace(full=health.full.difference(self._room.reserved))
        self._layout = self._build_layout(leaving)

    def _build_layout(self, leaving: set[int]) -> Layout:
        """Return the nodes that may hold replicas. A voter that lost its data keeps its replicas during the resync."""
        store, health = self._store, self._health
        placed = {node for nodes in self._placement.values() for node in nodes}
        nodes = [node for node, member in store.members.items() if member.voter or node in placed]
        return Layout(
            {node: store.sharding.labels.get(node, NodeLabels()) for node in nodes if node not in leaving},
            [node for node in nodes if unavailable_reason(store, health, node) is None],
            store.sharding.leader_zone,
            store.data_nodes,
            room=self._room,
            full=health.full & health.live,
            lost=health.lost,
            without_quorum={shard for shard, nodes in self._placement.items() if self._quorum_problem(shard, nodes)},
        )

    def _quorum_problem(self, shard: ShardId, *node_sets: Iterable[int]) -> str | None:
        """Return a message unless a majority of the voters in each set of nodes is alive."""
        members = self._store.members
        for nodes in node_sets:
            voters = [node for node in nodes if node in members and members[node].voter]
            if (live_count := len(self._health.live.intersection(voters))) <= len(voters) // 2:
                return (
                    f"shard {shard} needs a quorum before and after a move, but only {live_count} of the replicas on "
                    f"nodes {', '.join(map(str, voters))} can be reached: bring the others back first, or see "
                    "`quorate shard recover` if they are lost for good"
                )
        return None

    def moves(self, *, is_balancing: bool = False) -> Iterator[ReplicaMove]:
        receivers = self._layout.available if is_balancing else ()
        yield from plan_moves(self._layout, self._placement, self._store.sharding.replica_count, receivers, ())

    def replica_set(self, shard: ShardId) -> ReplicaSet:
        if not self._by_shard:
            raise PlacementError(NOT_SHARDED)
        if shard not in self._by_shard:
            raise PlacementError(f"there is no shard {shard}: see `quorate shard list`")
        return self._by_shard[shard]

    # --- requests of an operator -------------------------------------------------------------

    def reshard(self, request: Reshard) -> StartReshard:
        store, (shard_count, replica_count) = self._store, request
        shard_map, state = check_reshard(store, SHARDED_SERVICE, shard_count), store.sharding
        if replica_count is not None and replica_count < 1:
            raise PlacementError(f"a shard needs at least one replica, not {replica_count}")
        count = replica_count or min(state.replica_count, len(self._layout.nodes))
        added = range(state.next_shard, state.next_shard + shard_count - len(shard_map.groups))
        unplaced = [*([FIRST_SHARD] if state.shard_map is None else []), *added]
        placements = place_new_shards(self._layout, self._placement, unplaced, count)
        return StartReshard(
            shard_map.version,
            store.directory.version,
            SHARDED_SERVICE,
            shard_count,
            replica_count or state.replica_count,
            {shard: tuple(nodes) for shard, nodes in placements.items()},
        )

    def move(self, request: Move) -> PlaceShard:
        store, layout, (shard, source, target) = self._store, self._layout, request
        current = self.replica_set(shard)
        if source not in current.nodes:
            nodes = ", ".join(map(str, current.nodes))
            raise PlacementError(f"node {source} holds no replica of shard {shard}, which is on nodes {nodes}")
        if target in current.nodes:
            raise PlacementError(f"node {target} already holds a replica of shard {shard}")
        if current.is_changing:
            raise PlacementError(f"a replica of shard {shard} is already moving: follow it with `quorate shard list`")
        if reason := self._obstacle(layout.room, target, shard, is_rebuild=source in self._health.lost):
            raise PlacementError(f"shard {shard} cannot move to node {target}, which {reason}")
        zone_limit = layout.zone_limit(store.sharding.replica_count)
        if conflict := layout.move_conflict(current.nodes, source, target, zone_limit):
            raise PlacementError(f"shard {shard} cannot move to node {target}: {conflict}")
        moved = ReplicaMove(*request).applied_to(current.nodes)
        if problem := self._quorum_problem(shard, current.nodes, moved):
            raise PlacementError(problem)
        return PlaceShard(store.directory.version, shard, moved, is_pinned=True)

    def check_drain(self, node: int) -> None:
        """Raise unless the controller's moves would take all replicas off a node."""
        held = {shard: nodes for shard, nodes in self._placement.items() if node in nodes}
        if not held:
            return
        count = min(self._store.sharding.replica_count, max(map(len, held.values())))
        try:
            self._build_layout(self._draining).check(count)
        except PlacementError as error:
            raise PlacementError(
                f"too few nodes would remain without node {node} (see also `quorate member replace`): {error}"
            ) from None
        moves = [*self.moves()]
        for shard, nodes in held.items():
            if problem := self._quorum_problem(shard, nodes):
                raise PlacementError(problem)
            if not any(move.shard == shard and move.source == node for move in moves):
                room = reduce(QuotaRoom.with_move, moves, self._layout.room)
                others = [other for other in self._store.shard_voters if other != node]
                reasons = {other: self._obstacle(room, other, shard, node in self._health.lost) for other in others}
                obstacles = "; ".join(f"node {other} {reason}" for other, reason in reasons.items() if reason)
                raise PlacementError(f"no node can take the replica of shard {shard} from node {node} now: {obstacles}")

    def _obstacle(self, room: QuotaRoom, node: int, shard: ShardId, is_rebuild: bool) -> str | None:
        """Like `unavailable_reason`, but for a replica of this shard."""
        has_room = node in self._placement[shard] or self._layout.fits(room, node, shard, is_rebuild)
        return unavailable_reason(self._store, self._health, node) or (None if has_room else _NO_ROOM)

    # --- automatic steps ---------------------------------------------------------------------

    def next_automatic_command(self) -> PlaceShard | MarkBalanced | None:
        store, health, placement, state = self._store, self._health, self._placement, self._store.sharding
        if state.shard_map is None:
            return None
        if health.lost.intersection(state.balanced):
            # Such a node gets its share again if it returns.
            return MarkBalanced(state.version, tuple(node for node in state.balanced if node not in health.lost))
        layout = self._layout
        postponed = {shard for shard, each in self._by_shard.items() if each.is_starting_epoch}
        moving = {shard: each for shard, each in self._by_shard.items() if each.is_changing and shard not in postponed}
        for shard, replica_set in moving.items():
            if (nodes := _redirect_stuck_move(store, health, replica_set)) != replica_set.nodes:
                return PlaceShard(store.directory.version, shard, nodes)
        # A shard without a quorum cannot finish its move, and must not hold up the others.
        active = [each for shard, each in moving.items() if not self._quorum_problem(shard, each.reached_nodes)]
        incoming = Counter(node for each in active for node in {*each.nodes} - {*each.reached_nodes})
        busy = {node for node, count in incoming.items() if count >= MAX_CONCURRENT_MOVES}
        # Balance can wait until the cluster is calm. A node that is restarting would distort the plan.
        restarting = {*layout.nodes} - health.live - (health.stuck & store.data_nodes)
        is_calm = not (state.shard_map.target or store.pending_groups() or restarting)
        can_start = len(active) < max(MAX_CONCURRENT_MOVES, len(layout.nodes) // NODES_PER_MOVE)
        receivers = [node for node in layout.available if is_calm and can_start and node not in state.balanced]
        for move in plan_moves(layout, placement, state.replica_count, {*receivers} - busy, {*state.pinned, *moving}):
            nodes = move.applied_to(placement[move.shard])
            is_source_stuck = move.source in health.stuck
            if (
                move.shard not in postponed
                and (is_source_stuck if move.shard in moving else can_start and move.target not in busy)
                and self._quorum_problem(move.shard, placement[move.shard], nodes) is None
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
