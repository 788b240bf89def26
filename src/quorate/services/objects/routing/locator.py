"""Tracks which shard owns a slot and which node leads a shard, as far as this node knows.

Both are only hints: a node refuses a request for a shard that it does not lead, and a shard refuses a slot that it does
not own.

A local replica reports its shard's leader. Without one, or while it knows none, this node asks all replicas
(`FindLeader`), and believes only the node that names itself. Requests are never sent to a guessed node, because a write
that is sent to a dead node has an unknown outcome, whereas a write that waits here is known not to have been executed.
A leader is forgotten when it steps down, when its node is unreachable, and when its router stops responding.

A node that is cut off from the cluster group's leader has a stale slot map and stale replica sets. So while a slot is
refused or a leader cannot be found, it also asks its peers in turn (`FindShard`). Every version of the map was
committed by the cluster group, so it is safe to adopt a newer one from any node.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final, Protocol

from msgspec.structs import replace

from quorate.consensus.api.replica import NodeId, Role
from quorate.services.api import Group
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap
from quorate.services.objects.execution.call_queues import QueuedCall
from quorate.services.objects.execution.read_gate import ReadGate
from quorate.services.objects.execution.read_only_calls import ReadOnlyCalls
from quorate.services.objects.routing.messages import FindLeader, FindShard, LeaderStatus, PeerMessenger, ShardLocation
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.sharded import RouterHost, own_zone_first

QUERY_INTERVAL_MS: Final = 100
"""The minimum time between two rounds of `FindLeader` for one shard."""
SEARCH_GRACE_MS: Final = 300
"""A shard without a local replica counts as leaderless once its leader has been sought for this long."""
MAX_SILENCE_MS: Final = 1_000
"""A remote leader is forgotten if it has not responded to `FindLeader` for this long."""


class LocalShard(Protocol):
    """The part of `ShardFrontend` that routing needs."""

    @property
    def store(self) -> ObjectsStore: ...

    @property
    def group(self) -> Group: ...

    @property
    def read_gate(self) -> ReadGate: ...

    @property
    def read_only_calls(self) -> ReadOnlyCalls: ...

    @property
    def has_caught_up(self) -> bool: ...

    def execute(self, queued: QueuedCall) -> None:
        """Execute a client's request as the shard's leader."""
        ...


class _Leader:
    """This node's knowledge of one shard's leader."""

    __slots__ = ("next_query_ms", "node", "silent_since_ms", "sought_since_ms", "term")

    def __init__(self) -> None:
        self.node: NodeId | None = None
        self.term = 0
        self.next_query_ms = 0
        self.sought_since_ms: int | None = None
        """When the first `FindLeader` was sent since a leader was last known."""
        self.silent_since_ms: int | None = None
        """When the first `FindLeader` was sent to which `node` has not responded."""


class ShardLocator:
    """Finds the shard of a slot and the leader of a shard, for everything that one node routes."""

    def __init__(self, host: RouterHost, messenger: PeerMessenger) -> None:
        self._host: Final = host
        self._messenger: Final = messenger
        self.node_id: Final = host.node_id
        self.local: Final[dict[ShardId, LocalShard]] = {}
        """The replicas on this node."""
        self.listeners: Final[list[Callable[[ShardId], None]]] = []
        """Each is called when a shard's leadership has changed, so that requests in flight may be lost."""
        self.map: ShardMap = host.shard_map()
        self.is_all_local = False
        """Whether the map has one shard and this node has a replica of it. Callers then need not hash keys."""
        self._leaders: Final[dict[ShardId, _Leader]] = {}
        self._subscribers: Final[dict[ShardId, dict[NodeId, None]]] = {}
        """The nodes that have asked for the leader of each local replica's shard."""
        self._moved_slots: Final[dict[int, ShardId]] = {}
        """The slots that seem to have reached their target shard, although `map` does not say so yet."""
        self._next_peer_query_ms = 0
        self._peer_query_count = 0
        self._reachable_shards = self._find_reachable_shards()

    # --- slots -----------------------------------------------------------------------------------------

    def owner(self, slot: int) -> ShardId:
        """Return the best guess for the shard that owns a slot."""
        moved_to = self._moved_slots.get(slot)
        return self.map.owner(slot) if moved_to is None else moved_to

    def final_owner(self, slot: int) -> ShardId:
        """Return the shard that owns a slot once the reshard in progress, if any, is complete."""
        return (replace(self.map, ranges=self.map.target) if self.map.target else self.map).owner(slot)

    def on_wrong_shard(self, slot: int, shard: ShardId) -> bool:
        """Learn from a shard's refusal of a slot, and return whether another shard is worth trying at once.

        If not, the slot is frozen between two shards or the map is stale, and the caller must wait a moment.
        """
        final_owner = self.final_owner(slot)
        if shard == final_owner:
            self._moved_slots.pop(slot, None)
            self.ask_next_peer(shard)
            return False
        if shard == self.map.owner(slot):
            self._moved_slots[slot] = final_owner
        return True

    def nearest_replica(self, shard: ShardId) -> NodeId | None:
        """Return this node if it holds a replica of the shard, or else a reachable one, if possible in this zone."""
        replicas = self._host.replicas(shard)
        if self.node_id in replicas:
            return self.node_id
        return next((node for node in own_zone_first(self._host, replicas) if self._host.is_reachable(node)), None)

    def zone_of(self, node: NodeId) -> str:
        return self._host.zone_of(node)

    # --- leaders ---------------------------------------------------------------------------------------

    def known_leader(self, shard: ShardId) -> NodeId | None:
        leader = self._leaders.get(shard)
        return None if leader is None else leader.node

    def find_leader(self, shard: ShardId) -> NodeId | None:
        """Return the shard's leader. If none is known, look for it, and notify `listeners` when it is found."""
        node = self.known_leader(shard)
        if node is None:
            self.query(shard)
        return node

    def query(self, shard: ShardId) -> None:
        """Ask the shard's replicas for their leader, because none is known or a response from it is overdue."""
        leader, now_ms = self._leader(shard), self._host.now_ms()
        if now_ms < leader.next_query_ms or leader.node == self.node_id:
            return
        leader.next_query_ms = now_ms + QUERY_INTERVAL_MS
        nodes = dict.fromkeys(self._host.replicas(shard))
        if leader.node is not None:
            nodes[leader.node] = None
            if leader.silent_since_ms is None:
                leader.silent_since_ms = now_ms
        elif leader.sought_since_ms is None:
            leader.sought_since_ms = now_ms
        elif now_ms - leader.sought_since_ms >= SEARCH_GRACE_MS:
            self.ask_next_peer(shard)
        if not nodes:
            self.ask_next_peer(shard)
        for node in nodes:
            if node != self.node_id and self._host.is_reachable(node):
                self._messenger.send(node, FindLeader(shard))

    def is_leaderless(self, shard: ShardId) -> bool:
        """Return whether this node knows no leader of the shard, and not merely because it has never needed one."""
        if self.find_leader(shard) is not None:
            return False
        since_ms = self._leader(shard).sought_since_ms
        return shard in self.local or since_ms is None or self._host.now_ms() - since_ms >= SEARCH_GRACE_MS

    def are_all_leaderless(self, shards: Collection[ShardId]) -> bool:
        """Return whether each of the shards `is_leaderless`. If no leader is known, all searches start at once."""
        if any(self.known_leader(shard) is not None for shard in shards):
            return False
        return sum(map(self.is_leaderless, shards)) == len(shards)

    def is_cut_off_from(self, shard: ShardId) -> bool:
        """Return whether a broken link of this node may be the only reason why it knows no leader of the shard."""
        return self.is_leaderless(shard) and not {*self._host.replicas(shard)}.isdisjoint(self._host.broken_links())

    def readable_replica(self, shard: ShardId) -> LocalShard | None:
        """Return the shard's local replica, unless it is joining or cut off, and so may not serve reads."""
        local = self.local.get(shard)
        return (
            local if local is not None and local.has_caught_up and local.group.leadership.leader is not None else None
        )

    def is_leading(self, shard: ShardId) -> bool:
        """Return whether this node is the shard's ready leader."""
        local = self.local.get(shard)
        return local is not None and local.group.leadership.role is Role.LEADER and local.group.leadership.ready

    def send_status(self, node: NodeId, shard: ShardId) -> None:
        """Tell a node which leader this node's replica follows, now and after each change."""
        if shard in self.local:
            self._subscribers.setdefault(shard, {})[node] = None
        self._messenger.send(node, self._local_status(shard))

    def _local_status(self, shard: ShardId) -> LeaderStatus:
        local = self.local.get(shard)
        if local is None:
            return LeaderStatus(shard, None, 0)
        leadership = local.group.leadership
        is_unready_leader = leadership.role is Role.LEADER and not leadership.ready
        return LeaderStatus(shard, None if is_unready_leader else leadership.leader, leadership.term)

    def _leader(self, shard: ShardId) -> _Leader:
        leader = self._leaders.get(shard)
        if leader is None:
            leader = self._leaders[shard] = _Leader()
        return leader

    def _set_leader(self, shard: ShardId, node: NodeId | None, term: int) -> None:
        leader = self._leader(shard)
        if node is None and leader.node is not None:
            leader.next_query_ms = 0
        if node is not None:
            leader.sought_since_ms = None
        leader.node, leader.term, leader.silent_since_ms = node, term, None
        for listener in self.listeners:
            listener(shard)

    # --- stale topology --------------------------------------------------------------------------------

    def ask_next_peer(self, shard: ShardId) -> None:
        """Ask a peer for the shard's replicas and for a newer slot map, unless one was asked a moment ago."""
        now_ms = self._host.now_ms()
        if now_ms < self._next_peer_query_ms:
            return
        self._next_peer_query_ms = now_ms + QUERY_INTERVAL_MS
        peers = [node for node in sorted(self._host.peers()) if self._host.is_reachable(node)]
        if peers:
            self._peer_query_count += 1
            self._messenger.send(peers[self._peer_query_count % len(peers)], FindShard(shard, self.map.version))

    def send_location(self, node: NodeId, request: FindShard) -> None:
        newer_map = self.map if self.map.version > request.map_version else None
        self._messenger.send(node, ShardLocation(request.shard, tuple(self._host.replicas(request.shard)), newer_map))

    def on_location(self, location: ShardLocation) -> bool:
        """Ask the replicas that this node did not know for their leader. Return whether the slot map has changed."""
        if self.known_leader(location.shard) is None:
            known_nodes = [self.node_id, *self._host.replicas(location.shard)]
            for node in location.replicas:
                if node not in known_nodes:
                    self._messenger.send(node, FindLeader(location.shard))
        if location.shard_map is None or location.shard_map.version <= self.map.version:
            return False
        self._set_map(location.shard_map)
        return True

    def _set_map(self, shard_map: ShardMap) -> None:
        if shard_map.version != self.map.version:
            self._moved_slots.clear()
        self.map = shard_map
        self._update_is_all_local()

    def _update_is_all_local(self) -> None:
        self.is_all_local = len(self.map.groups) == 1 and FIRST_SHARD in self.local

    # --- events ----------------------------------------------------------------------------------------

    def add_replica(self, shard: ShardId, replica: LocalShard) -> None:
        self.local[shard] = replica
        self._update_is_all_local()

    def remove_replica(self, shard: ShardId) -> None:
        """Stop routing to a local replica. The caller must then call `on_local_change`."""
        del self.local[shard]
        self._update_is_all_local()

    def on_local_change(self, shard: ShardId) -> None:
        """Handle the removal of a local replica, or a change of its leadership."""
        status, leader = self._local_status(shard), self._leader(shard)
        for node in self._subscribers.get(shard, ()):
            self._messenger.send(node, status)
        if shard not in self.local:
            self._subscribers.pop(shard, None)
        # A replica that is joining or leaving may know less than the other nodes have reported.
        if status.term >= leader.term or leader.node in (None, self.node_id):
            self._set_leader(shard, status.leader, status.term)

    def on_status(self, sender: NodeId, status: LeaderStatus) -> None:
        if self.is_leading(status.shard) or not self._host.is_reachable(sender):
            return
        leader = self._leader(status.shard)
        if status.leader == sender:
            if leader.node is None or status.term > leader.term:
                self._set_leader(status.shard, sender, status.term)
            elif leader.node == sender:
                leader.silent_since_ms = None
            return
        if leader.node == sender:
            self._set_leader(status.shard, None, leader.term)
        if leader.node is None and status.leader is not None:
            is_known_replica = status.leader in self._host.replicas(status.shard)
            if not is_known_replica and status.leader != self.node_id:
                self._messenger.send(status.leader, FindLeader(status.shard))

    def on_topology_change(self) -> None:
        shard_map = self._host.shard_map()
        if shard_map.version >= self.map.version:
            self._set_map(shard_map)
        for shard, leader in [*self._leaders.items()]:
            if self._host.is_dropped(shard):
                self._set_leader(shard, None, 0)
                self._leaders.pop(shard, None)
            elif leader.node is not None and not self._host.is_reachable(leader.node):
                self._set_leader(shard, None, leader.term)
            elif leader.node is None and (shard in self.local or leader.sought_since_ms is not None):
                # The leader may be reachable again, and no election would announce that.
                leader.next_query_ms = 0
                self.query(shard)
        before, self._reachable_shards = self._reachable_shards, self._find_reachable_shards()
        for shard in self.map.groups:
            if shard in before and shard not in self._reachable_shards:
                self.find_leader(shard)  # Otherwise, an idle node that is cut off would pass its first probe.
        for shard in self._reachable_shards - before:
            if (leader := self._leader(shard)).sought_since_ms is not None:
                leader.sought_since_ms = self._host.now_ms()  # No response could arrive until now.

    def _find_reachable_shards(self) -> set[ShardId]:
        return {shard for shard in self.map.groups if any(map(self._host.is_reachable, self._host.replicas(shard)))}

    def tick(self, now_ms: int) -> None:
        """Forget the leaders that have stopped responding."""
        for shard, leader in [*self._leaders.items()]:
            if leader.silent_since_ms is not None and now_ms - leader.silent_since_ms >= MAX_SILENCE_MS:
                self._set_leader(shard, None, leader.term)
