"""The interface between a node and a *sharded* service, whose data is divided over many consensus groups.

An ordinary service has one group, with a replica and a frontend on every node. A node may hold any number of a sharded
service's replicas, or none. The service's listener therefore belongs to a `Router`, which runs once on every member and
sends each request to the right shard. The frontend of a shard serves no clients itself.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeAlias

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import NodeId
from quorate.net.wire.admin import EventualStatus, SchemaStatus
from quorate.services.api import Frontend, FrontendConfig, Group, RejectReason, Service, Store
from quorate.services.common.browse import DataBrowser
from quorate.services.common.schema_registry import SchemaChange, SchemaRegistry
from quorate.services.common.shard_map import ShardId, ShardMap, SlotMove, SlotSpans

SHARDED_SERVICE: Final = "objects"


class ShardStore(Store, Protocol):
    """The interface of the store of one shard."""

    def start_epoch(self, first_index: int, map_version: int, *, has_data: bool) -> None:
        """Account for the writes that this state lacks after a shard recovery, and stop serving until reconciliation.

        Afterwards the store is used only to take a snapshot.

        Args:
            first_index: The log index of that snapshot. It exceeds every revision that clients have seen.
            map_version: Reconciliations for lower versions began before the epoch, and must be ignored.
            has_data: False if no replica of the shard has survived.
        """
        ...


@dataclass(frozen=True, slots=True)
class Reconciliation:
    """The result of `Router.reconcile_shards`."""

    move: SlotMove | None
    """The slot move that the map lacks although its target has adopted the slots, if any."""
    lost_slots: SlotSpans
    """The slots whose contents no shard had."""


class LocalLog(Protocol):
    """The interface of a router's durable log on its own node, for state that is replicated without consensus."""

    @property
    def had_torn_tail(self) -> bool:
        """Whether startup discarded a partial write. It could also have been a durable one that was later corrupted."""
        ...

    def append(self, record: bytes) -> None:
        """Log a record that the router has just applied to its `LocalState`. It becomes durable soon."""
        ...

    def when_durable(self, callback: Callable[[], None]) -> None:
        """Call `callback` once all records so far are durable. Callbacks run in order, and possibly at once."""
        ...

    def is_full(self) -> bool:
        """Return whether the router must refuse new data, because the disk is full or far behind."""
        ...

    def storage_shortage(self) -> RejectReason | None:
        """Return the reason if `is_full` is true because the WAL cannot grow."""
        ...

    def has_space_for(self, size_bytes: int) -> bool:
        """Return whether the log, even if it is full, can take a record of this size that adds no data."""
        ...


class LocalState(Protocol):
    """The interface of the state that a router keeps in its `LocalLog`. The node loads it before the router starts."""

    def replay(self, record: bytes) -> None:
        """Apply a slice of the newest snapshot, or a later record. Raises `ValueError` if it cannot be decoded."""
        ...

    def snapshot(self) -> Iterator[bytes]:
        """Return records that recreate the state as of this call. It may keep changing while they are read."""
        ...


class RouterHost(Protocol):
    """The interface through which a router learns where the shards are, and reaches the routers of other nodes.

    Attributes:
        node_id: The ID of this node.
        random: The source of randomness to use, so that simulations are reproducible.
    """

    node_id: NodeId
    random: RandomSource

    @property
    def local_log(self) -> LocalLog:
        """Stores the router's `local_state`. It may be used from `Router.start` on, and is full until then."""
        ...

    def shard_map(self) -> ShardMap:
        """Return the newest slot map that this node knows. It may be stale, but its version never decreases."""
        ...

    def replicas(self, shard: ShardId) -> Sequence[NodeId]:
        """Return the nodes that hold a replica of the shard as far as this node knows, including outgoing ones."""
        ...

    def voters(self, shard: ShardId) -> Sequence[NodeId]:
        """Return the `replicas` that are neither learners nor being added, or all of them if that leaves none."""
        ...

    def incarnations(self) -> Mapping[NodeId, str]:
        """Return the incarnation of each member that has joined, or nothing if this node does not know them yet."""
        ...

    def peers(self) -> Collection[NodeId]:
        """Return the other members of the cluster, as far as this node knows."""
        ...

    def members(self) -> Sequence[NodeId]:
        """Return all members in order, without the former members and other nodes that `peers` may include."""
        ...

    def zone_of(self, node: NodeId) -> str:
        """Return a member's zone, or an empty string if it has none as far as this node knows."""
        ...

    def is_leaving(self) -> bool:
        """Return whether this node is being removed or replaced, so that its local state may vanish at any time."""
        ...

    def is_about_to_leave(self) -> bool:
        """Return whether this node's removal waits for its running side effects, so that it must start no more."""
        ...

    def exclusion_reason(self) -> str | None:
        """Return why the cluster will never accept this node's local state again, or None if it knows of no reason."""
        ...

    def is_dropped(self, shard: ShardId) -> bool:
        """Return whether the shard is gone for good, as opposed to existing or being created by a newer map."""
        ...

    def is_connected(self, node: NodeId) -> bool:
        """Return whether a message to the node can be sent now."""
        ...

    def is_reachable(self, node: NodeId) -> bool:
        """Return whether the node is connected, and messages have recently passed in both directions.

        This notices a silent link seconds before `is_connected`. A message to an unreachable node may still arrive.
        """
        ...

    def broken_links(self) -> Collection[NodeId]:
        """Return the nodes that this node does not reach, although other nodes report that they are running."""
        ...

    def is_congested(self, node: NodeId) -> bool:
        """Return whether the link to the node has a backlog, which also delays the messages of consensus."""
        ...

    def send_message(self, node: NodeId, message: bytes) -> None:
        """Send a message to `Router.on_message` on a node. It is delivered at most once, and it may be lost."""
        ...

    async def finish_slot_move(self, move: SlotMove) -> bool:
        """Record in the slot map that the target has adopted the slots. It is safe to repeat.

        Returns:
            False if the change could not be confirmed.
        """
        ...

    def schema_registry(self) -> SchemaRegistry | None:
        """Return the newest registry that this node has seen, also before a restart, or None if it has seen none."""
        ...

    async def refresh_schemas(self) -> bool:
        """Wait until `schema_registry` has every change that was made before this call. Return False if that failed."""
        ...

    async def change_schemas(self, expected_version: int, change: SchemaChange) -> bool:
        """Change the registry if it has this version. Return False if it has not, or if the outcome is unknown."""
        ...

    def fail(self, error: Exception) -> None:
        """Stop the node."""
        ...

    def now_ms(self) -> int:
        """Return the node's monotonic time in milliseconds."""
        ...

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds according to this node's clock."""
        ...


def own_zone_first(host: RouterHost, nodes: Iterable[NodeId]) -> list[NodeId]:
    """Move the nodes that share the zone of the host's node to the front, and otherwise keep the order."""
    zone = host.zone_of(host.node_id)
    return sorted(nodes, key=lambda node: host.zone_of(node) != zone) if zone else [*nodes]


class Router(Protocol):
    """The interface of a sharded service's client-facing server on one node.

    The node calls `start`, `open` and `stop`, in that order, as it does for a `Frontend`.
    """

    @property
    def local_state(self) -> LocalState:
        """The state that the router keeps in `RouterHost.local_log`."""
        ...

    def create_frontend(self, shard: ShardId, store: Any, group: Group) -> Frontend:
        """Return the frontend for a replica that is starting on this node. Its `stop` detaches it from the router.

        This may precede `start`, but the frontend starts after the router and stops before it. The listener of a
        sharded cluster may open before a frontend that is still catching up.
        """
        ...

    async def start(self) -> None:
        """Bind the listening address. Raises `OSError` if that fails."""
        ...

    async def open(self) -> None:
        """Start serving clients. Raises `OSError` if the socket cannot start listening."""
        ...

    async def finish_side_effects(self) -> None:
        """Start no more activities, and wait a few seconds for the running ones. The node is about to stop."""
        ...

    async def stop(self) -> None:
        """Stop listening, send the responses that can still be sent, and close all connections."""
        ...

    def on_message(self, sender: NodeId, message: bytes) -> None:
        """Handle a message from another router. Raises `ValueError` if it cannot be decoded."""
        ...

    def on_topology_change(self) -> None:
        """Handle a change of the slot map, of a replica set, of the schemas, or of the connection to a peer."""
        ...

    def tick(self, now_ms: int) -> None:
        """Run periodic work. The node calls this about every 50 ms, and less often while `is_idle` is true."""
        ...

    def is_idle(self) -> bool:
        """Return whether nothing needs a punctual `tick`."""
        ...

    def leadership_problem(self) -> str | None:
        """Return why this node cannot do the work of a shard's leader, and should yield to one that can."""
        ...

    def can_lead(self) -> bool:
        """Return whether this node could execute requests as a leader. Otherwise balancing sends it no leadership."""
        ...

    def stats(self) -> dict[str, int]:
        """Return counters for status and metrics by name. A drain waits until `running_attempts` is 0."""
        ...

    def local_usage(self, shard: ShardId) -> tuple[int, int]:
        """Return the number of objects that the `local_state` has in a shard's slots, and their size in bytes."""
        ...

    def describe_eventual(self) -> EventualStatus | None:
        """Return the state of the eventually consistent objects, or None if there are no such classes or data."""
        ...

    def describe_schemas(self) -> SchemaStatus:
        """Return the registered schemas, and whether this node's code is accepted."""
        ...

    def export_local_state(
        self, excluded: Collection[NodeId], skipped: set[NodeId], optional_shards: Collection[ShardId] = ()
    ) -> AsyncGenerator[bytes]:
        """Yield, for a backup, records that recreate the local state of all shards when an empty node replays them.

        Args:
            excluded: The members that are not asked, because they are down or have no router.
            skipped: Receives the members that are excluded or unreachable.
            optional_shards: The shards that may lack a reachable replica, because the backup is partial.

        Raises:
            ConnectionError: Another shard has no reachable replica.
        """
        ...

    async def reconcile_shards(
        self, shard_map: ShardMap, recovered: Collection[ShardId], version: int
    ) -> Reconciliation | None:
        """Give each slot one owner, let the recovered shards serve, and resolve their prepared transactions.

        It is safe to repeat. The caller must set a timeout, and must keep the map from changing meanwhile.

        Args:
            shard_map: The current slot map.
            recovered: The shards that have started a new epoch.
            version: The version that the map gets afterwards. The shards ignore the slot moves up to it.

        Returns:
            None if the map has changed, because another node has finished the recovery.
        """
        ...

    def data_browser(self) -> DataBrowser | None:
        """Return the view of all shards for the console's data browser, or None if the service has none."""
        ...


@dataclass(frozen=True, slots=True)
class ShardedService:
    """The definition of a sharded service: its name, and factories for the stores of its shards and for its router."""

    name: str
    create_store: Callable[[ShardId], Any]
    """Creates the empty `Store` of a shard."""
    create_router: Callable[[RouterHost, FrontendConfig], Router]
    """Creates a router, which is not listening yet."""
    find_problem: Callable[[], Awaitable[str | None]] | None = None
    """See `Service.find_problem`."""


AnyService: TypeAlias = Service | ShardedService
