"""Plans which nodes hold the replicas of each shard. The functions have no side effects and use no randomness.

The rules, from the most important to the least:

1. The replicas of a shard are on different hosts. A node without a `host` label counts as its own host.
2. With three or more zones, no zone holds so many of a shard's replicas that its loss would cost the quorum. With two
   zones that is impossible, so the replicas are split evenly: a shard then keeps a copy if either zone is lost, but
   loses its quorum with the zone that holds the larger part. A host without a `zone` label counts as its own zone.
3. If the operator has chosen a zone for the leaders, every shard has a replica in it.
4. The nodes hold equal numbers of replicas, as far as the rules above allow.
5. As few replicas as possible move.

A node takes only replicas that fit into its storage quota. If its replicas exceed the hard limit nevertheless, some
move to nodes that have room, even at the cost of rules 3 and 4.

In a cluster with data nodes, the planner also avoids putting a shard's quorum on the core nodes, so that the shard
survives their outage. This is a preference among the choices that it makes anyway, and causes no move by itself.

Each host lies in one zone, so the sets of nodes that satisfy rules 1 and 2 form a matroid. Adding any node that still
fits therefore never leads into a dead end, and no search is needed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import chain, filterfalse, product
from typing import NamedTuple, TypeAlias

import msgspec

from quorate.services.common.quota import Usage, hard_limit_of
from quorate.services.common.shard_map import ShardId
from quorate.services.membership.commands import NodeLabels

Placement: TypeAlias = Mapping[ShardId, Sequence[int]]
"""The nodes of each shard's replicas."""


class PlacementError(Exception):
    """No placement satisfies the rules. The message names the rule."""


class ReplicaMove(msgspec.Struct, frozen=True):
    """The move of one replica of a shard between two nodes."""

    shard: ShardId
    source: int | None
    """None if the shard gains a replica."""
    target: int | None
    """None if the shard loses a replica."""

    def applied_to(self, nodes: Iterable[int]) -> tuple[int, ...]:
        """Return the shard's nodes after the move."""
        return tuple(sorted(node for node in (*nodes, self.target) if node is not None and node != self.source))


class _Location(NamedTuple):
    host: str
    zone: str


class _Holdings(NamedTuple):
    """The nodes of each shard, and the shards and the usage of each node."""

    nodes: Mapping[ShardId, Sequence[int]] = {}
    shards: Mapping[int, frozenset[ShardId]] = {}
    used_bytes: Mapping[int, int] = {}

    def with_nodes(self, placement: Placement, shard_bytes: Mapping[ShardId, int]) -> _Holdings:
        shards, used_bytes = {**self.shards}, {**self.used_bytes}
        for shard, nodes in placement.items():
            for node in {*nodes}.symmetric_difference(self.nodes.get(shard, ())):
                shards[node] = shards.get(node, frozenset()) ^ {shard}
                used_bytes[node] = used_bytes.get(node, 0) + shard_bytes.get(shard, 0) * (1 if node in nodes else -1)
        return _Holdings({**self.nodes, **placement}, shards, used_bytes)

    def sharing(self, node: int) -> set[int]:
        """Return a node and those with which it shares a shard."""
        return {node}.union(*map(self.nodes.__getitem__, self.shards.get(node, ())))


class QuotaRoom(NamedTuple):
    """Says which replicas fit into the nodes' storage quotas. An unknown quota or size prevents no move.

    A move can lower the enforced quota of its target, and that of the shard's other nodes.
    """

    usage: Usage = Usage()
    shard_bytes: Mapping[ShardId, int] = {}
    during: _Holdings = _Holdings()
    """The replicas at both ends of each move, because a source frees nothing until its move has finished."""
    after: _Holdings = _Holdings()
    reserved: Mapping[int, Collection[ShardId]] = {}
    """The nodes that take only these shards."""

    def with_replicas(self, during: Placement, after: Placement) -> QuotaRoom:
        """Return the room if these shards are on these nodes during their moves, and after them."""
        sizes = self.shard_bytes
        return self._replace(during=self.during.with_nodes(during, sizes), after=self.after.with_nodes(after, sizes))

    def with_move(self, move: ReplicaMove) -> QuotaRoom:
        shard, arrival = move.shard, ReplicaMove(move.shard, None, move.target)
        during, after = self.during.nodes.get(shard, ()), self.after.nodes.get(shard, ())
        return self.with_replicas({shard: arrival.applied_to(during)}, {shard: move.applied_to(after)})

    def fits(self, node: int, shard: ShardId, *, is_rebuild: bool = False) -> bool:
        """Return whether a replica fits into the node's own quota, and makes no node cross its hard limit.

        The rebuild of a lost replica need only stay within the hard limit of the node's own quota. Redundancy matters
        more than room to grow, and the lost node may have used the headroom too.
        """
        if node in self.reserved and shard not in self.reserved[node]:
            return False
        quota_of, during = self.usage.enforced_quota_bytes, self.during
        own_bytes, peers = quota_of([node]), during.nodes.get(shard, ())
        used_bytes = during.used_bytes.get(node, 0) + (0 if node in peers else self.shard_bytes.get(shard, 0))
        if is_rebuild:
            return used_bytes <= hard_limit_of(own_bytes)
        if self.is_full(node):
            return False
        return used_bytes <= min(own_bytes, hard_limit_of(quota_of(during.sharing(node).union(peers)))) and all(
            during.used_bytes[peer] <= hard_limit_of(own_bytes) or self.is_overfilled(peer) for peer in peers
        )

    def is_full(self, node: int) -> bool:
        """Return whether a node will report a full quota during the moves. Rounded sizes can make it seem so."""
        return self.during.used_bytes.get(node, 0) >= self.usage.enforced_quota_bytes(self.during.sharing(node))

    def is_overfilled(self, node: int) -> bool:
        """Return whether a node will exceed the hard limit that it enforces once the moves have finished."""
        quota_bytes = self.usage.enforced_quota_bytes(self.after.sharing(node))
        return self.after.used_bytes.get(node, 0) > hard_limit_of(quota_bytes)


class Layout:
    """The nodes among which replicas are placed, with their hosts and zones.

    Attributes:
        nodes: The nodes that may keep their replicas. Those of all other nodes must move.
        repair_targets: Those of `nodes` that can take a replica that must move, if `room` allows it.
        available: Those of `repair_targets` that `room` does not reserve. They also take new shards and their share.
        in_leader_zone: Those of `nodes` that are in the zone for the leaders, if there is one.
        core: Those of `nodes` that are core nodes. It is empty in a cluster without data nodes.
        room: The free space of the nodes before any planned move.
        full: The nodes that report a full quota or disk.
        lost: The nodes whose replicas are rebuilt elsewhere.
        without_quorum: The shards that cannot move now, because too many of their replicas are unreachable.
    """

    def __init__(
        self,
        labels: Mapping[int, NodeLabels],
        available: Collection[int],
        leader_zone: str = "",
        data_nodes: Collection[int] = (),
        *,
        room: QuotaRoom | None = None,
        full: Collection[int] = (),
        lost: Collection[int] = (),
        without_quorum: Collection[ShardId] = (),
    ) -> None:
        """`labels` has an entry for each of `nodes`."""
        self.nodes = sorted(labels)
        self.room = room or QuotaRoom()
        self.full = full
        self.lost = lost
        self.without_quorum = without_quorum
        self.repair_targets = [node for node in self.nodes if node in available]
        self.available = [node for node in self.repair_targets if node not in self.room.reserved]
        hosts = {node: f"host {labels[node].host}" if labels[node].host else f"node {node}" for node in self.nodes}
        # If the nodes of one host disagree about its zone, the one with the highest ID decides.
        zones = {hosts[node]: f"zone {labels[node].zone}" for node in self.nodes if labels[node].zone}
        self._locations = {node: _Location(host, zones.get(host, host)) for node, host in hosts.items()}
        self._hosts_per_zone = Counter(location.zone for location in set(self._locations.values()))
        self._nodes_by_zone: dict[str, set[int]] = {}
        for node, location in self._locations.items():
            self._nodes_by_zone.setdefault(location.zone, set()).add(node)
        self.in_leader_zone = {node for node in self.nodes if self._locations[node].zone == f"zone {leader_zone}"}
        self.core = {*self.nodes} - {*data_nodes} if data_nodes else set()

    def fits(self, room: QuotaRoom, node: int, shard: ShardId, is_rebuild: bool) -> bool:
        """Like `room.fits`, but a node that the moves planned in `room` fill is unavailable, even for a rebuild."""
        return room.fits(node, shard, is_rebuild=is_rebuild) and (not room.is_full(node) or self.room.is_full(node))

    def avoided_nodes(self, nodes: Iterable[int], replica_count: int) -> Collection[int]:
        """Return the core nodes if the shard on `nodes` has enough of them, and the data nodes can take the rest."""
        limit = _minority(replica_count)
        is_feasible = len(self.core) * replica_count <= len(self.nodes) * limit
        return self.core if is_feasible and len(self.core.intersection(nodes)) >= limit else ()

    def zone_limit(self, replica_count: int) -> int:
        """Return how many of a shard's replicas one zone may hold: a minority, or else as few as possible."""
        limit = _minority(replica_count)
        while limit < replica_count and sum(min(limit, n) for n in self._hosts_per_zone.values()) < replica_count:
            limit += 1
        return limit

    def conflict(self, nodes: Iterable[int], node: int, zone_limit: int) -> str | None:
        """Return why `node` cannot hold a replica of a shard whose other replicas are on `nodes`, or None."""
        host, zone = self._locations[node]
        others = [self._locations[other] for other in nodes if other in self._locations]
        if any(other.host == host for other in others):
            return f"replicas must be on different hosts, and {host} already has one"
        if sum(other.zone == zone for other in others) >= zone_limit:
            return f"replicas must be spread over the zones, and {zone} already has its limit of {zone_limit}"
        return None

    def excluded_nodes(self, nodes: Iterable[int], zone_limit: int) -> frozenset[int]:
        """Return the nodes whose zone has no room for another replica of the shard on `nodes`."""
        zones = [self._locations[node].zone for node in nodes if node in self._locations]
        return frozenset[int]().union(*[self._nodes_by_zone[zone] for zone in zones if zones.count(zone) >= zone_limit])

    def move_conflict(self, nodes: Collection[int], source: int, target: int, zone_limit: int) -> str | None:
        """Return why the shard on `nodes` cannot move a replica from `source` to `target`, or None."""
        if self.in_leader_zone.intersection([*nodes, target]) == {source}:
            return f"node {source} holds its only replica in the leader zone"
        return self.conflict({*nodes} - {source}, target, zone_limit)

    def fill(self, nodes: Sequence[int], candidates: Iterable[int], count: int, zone_limit: int) -> list[int]:
        """Return `nodes` extended by the first candidates that fit, up to a total of `count`."""
        chosen = [*nodes]
        for node in candidates:
            if len(chosen) >= count:
                break
            if self.conflict(chosen, node, zone_limit) is None:
                chosen.append(node)
        return chosen

    def is_valid(self, nodes: Sequence[int], count: int, zone_limit: int) -> bool:
        """Return whether the shard on `nodes` has `count` replicas, which may all stay and follow rules 1 to 3."""
        if self.in_leader_zone and self.in_leader_zone.isdisjoint(nodes):
            return False
        kept = self.fill([], [node for node in nodes if node in self._locations], count, zone_limit)
        return len(kept) == len(nodes) == count

    def check(self, replica_count: int) -> None:
        """Raise `PlacementError` unless a shard with this many replicas can follow rules 1 and 2."""
        host_count, zone_count = self._hosts_per_zone.total(), len(self._hosts_per_zone)
        if len(self.nodes) < replica_count:
            raise PlacementError(
                f"{replica_count} replicas per shard need {replica_count} nodes, but only {len(self.nodes)} can hold "
                "one: add nodes, or use fewer replicas"
            )
        if host_count < replica_count:
            raise PlacementError(
                f"the {replica_count} replicas of a shard must be on different hosts, but the nodes are on only "
                f"{host_count}: add a node on another host, correct the `host` settings, or use fewer replicas"
            )
        if zone_count >= 3 and self.zone_limit(replica_count) > _minority(replica_count):
            sizes = ", ".join(f"{count} in {zone}" for zone, count in sorted(self._hosts_per_zone.items()))
            raise PlacementError(
                f"a shard must survive the loss of one zone, so a zone may hold at most {_minority(replica_count)} of "
                f"its {replica_count} replicas, but there are too few hosts for that ({sizes}): add hosts or zones, "
                "or use another number of replicas"
            )


def place_new_shards(layout: Layout, placement: Placement, shards: Iterable[ShardId], count: int) -> Placement:
    """Return the nodes for the `count` replicas of each new shard. Raises `PlacementError`."""
    layout.check(count)
    loads, zone_limit = _count_replicas(placement), layout.zone_limit(count)
    loads.update(dict.fromkeys(layout.available, 0))
    partners: dict[int, list[int]] = {node: [] for node in layout.available}
    placed: dict[ShardId, Sequence[int]] = {}
    for shard in shards:
        nodes: list[int] = []
        for size in range(1, count + 1):
            # Vary the combinations, so that many nodes share the work of a node that fails.
            shared = dict.fromkeys(layout.available, 0) | Counter(each for node in nodes for each in partners[node])
            candidates = sorted(layout.available, key=shared.__getitem__)
            candidates.sort(key=loads.__getitem__)
            candidates.sort(key=layout.avoided_nodes(nodes, count).__contains__)
            if not nodes:
                candidates.sort(key=lambda node: node not in layout.in_leader_zone)
            nodes = layout.fill(nodes, candidates, size, zone_limit)
        if len(nodes) < count:
            unavailable = ", ".join(str(node) for node in layout.nodes if node not in layout.available)
            raise PlacementError(
                f"{count} replicas per shard on different hosts and zones need some of the nodes {unavailable}, which "
                "are down, full or still joining: try again when they are available"
            )
        loads.update(nodes)
        for node in nodes:
            partners[node] += nodes
        placed[shard] = tuple(sorted(nodes))
    for move in _balance(layout, _Draft({**placed}, loads, layout.room), zone_limit, layout.available, ()):
        placed[move.shard] = move.applied_to(placed[move.shard])
    return placed


def plan_moves(
    layout: Layout, placement: Placement, replica_count: int, receivers: Collection[int], fixed: Collection[ShardId]
) -> Iterator[ReplicaMove]:
    """Yield the moves that restore the rules, in order. A replica that has nowhere to go stays where it is.

    Args:
        layout: The nodes.
        placement: The current placement.
        replica_count: The number of replicas that each shard should have.
        receivers: The nodes to which replicas may move merely for the sake of balance.
        fixed: The shards that must not move merely for the sake of balance.
    """
    draft, zone_limit = _Draft({**placement}, _count_replicas(placement), layout.room), layout.zone_limit(replica_count)
    # Rebuilds get the room first. The controller plans again after each move, and so does this loop.
    for is_rebuild, shard in product((True, False), placement):
        while move := _next_repair(layout, draft, shard, replica_count, zone_limit, is_rebuild):
            yield draft.record(move, takes_room=shard not in layout.without_quorum)
    yield from _relieve_overfilled_nodes(layout, draft, replica_count, zone_limit)
    yield from _balance(layout, draft, zone_limit, [node for node in layout.available if node in receivers], fixed)


@dataclass(slots=True)
class _Draft:
    """The cluster after the moves that have been planned so far."""

    placement: dict[ShardId, Sequence[int]]
    loads: Counter[int]
    """The number of replicas on each node."""
    room: QuotaRoom

    def record(self, move: ReplicaMove, *, takes_room: bool = True) -> ReplicaMove:
        self.loads.subtract(self.placement[move.shard])
        self.placement[move.shard] = move.applied_to(self.placement[move.shard])
        self.loads.update(self.placement[move.shard])
        self.room = self.room.with_move(move) if takes_room else self.room
        return move


def _next_repair(
    layout: Layout, draft: _Draft, shard: ShardId, count: int, zone_limit: int, is_rebuild: bool
) -> ReplicaMove | None:
    """Return a move toward the right number of replicas, on nodes that follow rules 1 to 3.

    With `is_rebuild`, the move replaces a lost replica. Without it, the shard must have none.
    """
    nodes, loads = draft.placement[shard], draft.loads
    if is_rebuild != any(node in layout.lost for node in nodes) or layout.is_valid(nodes, count, zone_limit):
        return None
    fits = partial(layout.fits, draft.room, shard=shard, is_rebuild=is_rebuild)
    kept = sorted({*nodes} & {*layout.nodes}, key=lambda node: (node not in layout.repair_targets, loads[node], node))
    others = sorted(filterfalse(nodes.__contains__, layout.repair_targets), key=loads.__getitem__)
    others.sort(key=layout.avoided_nodes(nodes, count).__contains__)
    chosen = layout.fill([], chain(kept, filter(fits, others)), count, zone_limit)
    if layout.in_leader_zone.isdisjoint(chosen):
        in_zone = layout.in_leader_zone.intersection([*layout.repair_targets, *layout.full])
        leaders = [node for node in (*kept, *others) if node in in_zone and (node in nodes or fits(node))]
        chosen = [*chosen[: count - 1], leaders[0]] if leaders else chosen
    target = next((node for node in chosen if node not in nodes), None)
    sources = [node for node in nodes if node not in chosen]
    sources.sort(key=lambda node: (node not in layout.lost, node in layout.nodes))
    if target is None:
        return ReplicaMove(shard, sources[0], None) if len(nodes) > count else None
    # Replace the replica on the target's own host first, so that no step puts two replicas there.
    source = min(sources, key=lambda node: layout.conflict([node], target, count + 1) is None, default=None)
    return ReplicaMove(shard, source, target)


def _relieve_overfilled_nodes(layout: Layout, draft: _Draft, count: int, zone_limit: int) -> Iterator[ReplicaMove]:
    """Yield the moves that bring the nodes back within their hard limits, the largest replica of a node first.

    A check before a move is not enough, because it uses the last reported sizes, and shards grow during the move.
    Beyond the hard limit, a node's shards refuse even the work that would free space.
    """
    placement, shard_bytes = draft.placement, draft.room.shard_bytes
    # If a node has not reported a full quota, only an outdated size can make it seem overfilled.
    for source in filter(layout.full.__contains__, layout.nodes):
        held = {shard for shard, nodes in placement.items() if source in nodes and shard_bytes.get(shard)}
        movable = held.difference(layout.without_quorum)
        for shard in sorted(movable, key=lambda shard: (-shard_bytes[shard], shard)):
            if not draft.room.is_overfilled(source):
                break
            others = {*placement[shard]} - {source}
            targets = [node for node in layout.repair_targets if node not in others and draft.room.fits(node, shard)]
            targets.sort(key=draft.loads.__getitem__)
            targets.sort(key=layout.avoided_nodes(others, count).__contains__)
            if layout.in_leader_zone.isdisjoint(others):
                targets.sort(key=lambda node: node not in layout.in_leader_zone)
            target = next((node for node in targets if layout.conflict(others, node, zone_limit) is None), None)
            if target is not None:
                yield draft.record(ReplicaMove(shard, source, target))


def _balance(
    layout: Layout, draft: _Draft, zone_limit: int, targets: Sequence[int], fixed: Collection[ShardId]
) -> Iterator[ReplicaMove]:
    """Yield moves from fuller to emptier nodes. Each lowers the sum of the squared loads, so they come to an end."""
    placement, loads = draft.placement, draft.loads
    fits: dict[tuple[Sequence[int], int, int], bool] = {}  # Many shards have the same nodes.
    order = {shard: position for position, shard in enumerate(placement)}
    held: defaultdict[int | None, set[ShardId]] = defaultdict(set)
    for shard in filterfalse(fixed.__contains__, placement):
        for node in placement[shard]:
            held[node].add(shard)

    excluded_by_source: dict[int | None, frozenset[int]] = {}

    @cache
    def excluded_by(source: int, *nodes: int) -> frozenset[int]:
        return layout.excluded_nodes({*nodes} - {source}, zone_limit)

    def excluded_targets(source: int) -> frozenset[int]:
        """Return the nodes whose zone can take none of the source's replicas."""
        if source not in excluded_by_source:
            distinct = {excluded_by(source, *placement[shard]) for shard in held[source]}
            excluded_by_source[source] = frozenset(targets).intersection(*distinct)
        return excluded_by_source[source]

    def find_move() -> ReplicaMove | None:
        has_room = cache(draft.room.fits)
        for source, target in _uneven_pairs(layout.nodes, targets, loads, excluded_targets):
            shards = sorted(held[source] - held[target], key=order.__getitem__)
            if core_gain := (target in layout.core) - (source in layout.core):
                shards.sort(key=lambda shard: core_gain * len(layout.core.intersection(placement[shard])))
            for shard in shards:
                key = tuple(placement[shard]), source, target
                if key not in fits:
                    fits[key] = layout.move_conflict(placement[shard], source, target, zone_limit) is None
                if fits[key] and has_room(target, shard):
                    return ReplicaMove(shard, source, target)
        return None

    while (move := find_move()) is not None:
        draft.record(move)
        for changed in (move.source, *placement[move.shard]):
            excluded_by_source.pop(changed, None)
        held[move.source].remove(move.shard)
        held[move.target].add(move.shard)
        yield move


def _uneven_pairs(
    sources: Sequence[int], targets: Sequence[int], loads: Counter[int], excluded: Callable[[int], frozenset[int]]
) -> Iterator[tuple[int, int]]:
    """Yield each source with each target that has at least two replicas fewer, the largest difference first.

    Without the targets in `excluded(source)`, the first pair usually fits.
    Trying all pairs for every move would block a cluster of 100 nodes for seconds.
    """
    targets_by_load: dict[int, list[int]] = {}
    for target in targets:
        targets_by_load.setdefault(loads[target], []).append(target)
    differences = {
        high - low for high in {loads[node] for node in sources} for low in targets_by_load if high - low > 1
    }
    for difference in sorted(differences, reverse=True):
        for source in sources:
            if candidates := targets_by_load.get(loads[source] - difference):
                for target in filterfalse(excluded(source).__contains__, candidates):
                    yield source, target


def _count_replicas(placement: Placement) -> Counter[int]:
    return Counter(node for nodes in placement.values() for node in nodes)


def _minority(replica_count: int) -> int:
    """Return how many replicas a shard can lose without losing its quorum, but at least 1."""
    return max(1, (replica_count - 1) // 2)
