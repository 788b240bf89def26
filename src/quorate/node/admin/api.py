"""The interface through which membership changes, leadership transfers and backups access a node."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Protocol

from quorate.net.peer.handshake import Handshake, LocalIdentity
from quorate.node.backup.coordinator import BackupCoordinator
from quorate.node.config.config import NodeConfig
from quorate.node.leaders.placement import LeaderPlacement
from quorate.node.leaders.transfer import LeaderTransfer
from quorate.node.membership.peer_status import PeerTracker
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import ServiceReport
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.node.sharding.local_log import HostedLocalLog
from quorate.node.sharding.operations import ShardOperations
from quorate.node.storage.snapshotter import Snapshotter
from quorate.services.membership.frontend import ClusterFrontend
from quorate.services.membership.store import ClusterStore


class AdministeredNode(Protocol):
    """The view of a node that membership changes, leadership transfers and backups need.  `Node` implements it."""

    config: NodeConfig
    members: ClusterStore
    cluster_frontend: ClusterFrontend | None
    handshake: Handshake
    peer_status: PeerTracker
    leader_placement: LeaderPlacement
    leader_transfer: LeaderTransfer
    snapshotter: Snapshotter
    backup_coordinator: BackupCoordinator
    shard_operations: ShardOperations

    def groups(self) -> list[ReplicatedGroup]:
        """Return the node's consensus groups.  The list is empty until the node has joined a cluster."""
        ...

    def routers(self) -> list[HostedRouter]:
        """Return the routers of the sharded services."""
        ...

    def local_logs(self) -> list[HostedLocalLog]:
        """Return the local logs of the routers, and of the services that cannot run on this node."""
        ...

    def local_identity(self) -> LocalIdentity:
        """Return the identity that the node presents in peer handshakes."""
        ...

    def admin_address(self, node: int) -> str:
        """Return the admin address of a member."""
        ...

    def listen_addresses(self, node: int, listener: str) -> list[str]:
        """Return the addresses that a connected member has configured for a listener."""
        ...

    def request_leader_transfer(self, group: ReplicatedGroup, leader: int, target: int) -> bool:
        """Ask `leader` to transfer the group's leadership to `target`.  Return False if `leader` is not connected."""
        ...

    async def find_missing_replicas(self) -> dict[str, list[int]]:
        """Ask the members, and return those that hold no replica because they do not know a service, by service."""
        ...

    async def collect_reports(self) -> dict[int, ServiceReport | None]:
        """Ask all members what they run. A member that does not respond soon has the report None."""
        ...

    def start_snapshots(self) -> dict[str, Any]:
        """Start a snapshot of each group that has changed since its last one, and return the JSON response."""
        ...

    def reset_max_stall(self) -> dict[str, Any]:
        """Reset the longest recorded event loop stall, and return a JSON response with its previous value."""
        ...

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run a background task that ends when the node stops."""
        ...

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds."""
        ...
