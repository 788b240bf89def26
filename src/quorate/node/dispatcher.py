"""Routes each message from a peer to a group's replica or to the component of the node that handles it."""

from __future__ import annotations

import logging

from quorate.common.runtime.log_throttle import RejectionLogThrottle
from quorate.consensus.api.replica import (
    Message,
    Receive,
)
from quorate.node.admin.services import ServiceOperations
from quorate.node.admin.status_stream import StatusStream
from quorate.node.backup.coordinator import BackupCoordinator
from quorate.node.backup.participant import BackupParticipant
from quorate.node.leaders.placement import LeaderPlacement
from quorate.node.leaders.transfer import LeaderTransfer
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.membership.peer_reports import PeerReports
from quorate.node.membership.peer_status import PeerTracker
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import (
    NODE_MESSAGES,
    AppliedIndexes,
    BackupRequest,
    BackupResponse,
    BalanceLeader,
    BootstrapPeers,
    DiskStatus,
    Forward,
    NodeHeartbeat,
    OpenedEnvelope,
    ServiceMessage,
    ServiceQuery,
    ServiceReport,
    ShardReport,
    Sleep,
    SnapshotRequest,
    StatusRequest,
    StatusResponse,
    Stopping,
    TransferRequest,
    WakeUp,
)
from quorate.node.replication.quiescence import Quiescence
from quorate.node.runtime import NodeRuntime
from quorate.node.security import data_node_policy
from quorate.node.sharding.controller import PlacementController
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.node.storage.disk_space import DiskSpace
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.services.membership.directory import replica_identity
from quorate.services.membership.store import ClusterStore

_log = logging.getLogger(__name__)


def _is_blocked(group: ReplicatedGroup, peer: int, incarnation: str, message: Message) -> bool:
    """Return whether the message would let a replica with a conflicting history influence the local one."""
    concerns_log = type(message) not in NODE_MESSAGES or isinstance(message, Forward | Sleep | SnapshotRequest)
    return concerns_log and group.history.is_in_conflict(peer, incarnation)


class MessageDispatcher:
    """Delivers peer messages, and drops those that are stale or that a full or stopping node must not process."""

    def __init__(
        self,
        *,
        node_id: int,
        runtime: NodeRuntime,
        members: ClusterStore,
        peer_status: PeerTracker,
        peer_reports: PeerReports,
        snapshot_transfers: SnapshotTransfers,
        leader_transfer: LeaderTransfer,
        leader_placement: LeaderPlacement,
        status_stream: StatusStream,
        backup_coordinator: BackupCoordinator,
        connectivity: Connectivity,
        groups: dict[int, ReplicatedGroup],
        routers: dict[int, HostedRouter],
        driver: Driver,
        disk_space: DiskSpace,
        quiescence: Quiescence,
        admission: PeerAdmission,
        service_operations: ServiceOperations,
        placement: PlacementController,
        backup_participant: BackupParticipant,
    ) -> None:
        self._node_id = node_id
        self._runtime = runtime
        self._members = members
        self._log_throttle = RejectionLogThrottle()
        self._peer_status = peer_status
        self._peer_reports = peer_reports
        self._snapshot_transfers = snapshot_transfers
        self._leader_transfer = leader_transfer
        self._leader_placement = leader_placement
        self._status_stream = status_stream
        self._backup_coordinator = backup_coordinator
        self._one_way_peers = connectivity.one_way
        self._groups = groups
        self._routers = routers
        self._driver = driver
        self._disk_space = disk_space
        self._quiescence = quiescence
        self._admission = admission
        self._service_operations = service_operations
        self._placement = placement
        self._backup_participant = backup_participant

    def dispatch(self, peer: int, incarnation: str, group_id: int, message: Message, is_data_node: bool) -> None:
        """Route one peer message to its group's replica or to a node-level handler.

        `is_data_node` tells whether the peer has presented a data node's certificate.
        """
        if type(message) is ServiceMessage and (router := self._routers.get(group_id)) is not None:
            router.receive(peer, message.content)
            return
        group = self._groups.get(group_id)
        if group is not None and (group.replica_set is not None or type(message) is OpenedEnvelope):
            envelope = message if type(message) is OpenedEnvelope else OpenedEnvelope(0, 0, message)
            if group.replica_set is None or not group.replica_set.is_current(
                peer, envelope.sender_replica, self._node_id, envelope.recipient_replica
            ):
                # A core node forwards an operator's transfer even if it has no replica of the shard.
                if type(message) is TransferRequest and not is_data_node and self._admission.is_member(peer):
                    self.dispatch_node_message(peer, incarnation, group, message)
                return
            incarnation, message = replica_identity(incarnation, envelope.sender_replica), envelope.message
        if is_data_node and not data_node_policy.may_send(
            peer, group_id, message, self._members, is_shard=group is not None and group.replica_set is not None
        ):
            self._deny(peer, group, message)
        elif group is not None and group.history.has_seen_conflict and _is_blocked(group, peer, incarnation, message):
            return
        elif type(message) in NODE_MESSAGES:
            self.dispatch_node_message(peer, incarnation, group, message)
        elif group is None:
            return  # Nodes create and drop a group at different times, and the protocols retry.
        elif peer in self._one_way_peers:
            return  # The replica must neither follow nor elect a node that cannot hear it.
        elif not self._disk_space.admit(group, message):
            # Drop the message, as the network might. Small messages are still processed, so that votes and heartbeats
            # survive a full disk.
            group.on_disk_full()
        elif self._runtime.is_stopping and message.is_leadership_transfer():
            return  # the leader knows that this node is stopping and picks another successor
        else:
            self._driver.step(group_id, Receive(peer, message, incarnation))

    def _deny(self, peer: int, group: ReplicatedGroup | None, message: Message) -> None:
        if group is None:
            return  # This is usually a late message for a shard that has moved away.
        reason = f"data node {peer} has no right to send this {type(message).__name__} to group {group.group_id}"
        if self._log_throttle.should_log(None, reason):
            _log.warning("%s", reason)
        if isinstance(message, Forward):
            group.proposals.reject_forward(peer, message)

    def dispatch_node_message(
        self, peer: int, incarnation: str, group: ReplicatedGroup | None, message: Message
    ) -> None:
        """Dispatch a peer message that is not part of a consensus protocol."""
        if isinstance(message, NodeHeartbeat):
            self._quiescence.on_heartbeat(peer, message)
        elif isinstance(message, DiskStatus):
            self._disk_space.on_disk_status(peer, message)
        elif isinstance(message, BootstrapPeers):
            self._admission.on_bootstrap_peers(peer, incarnation, message.incarnations)
        elif isinstance(message, Stopping):
            self._peer_status.on_peer_stopping(peer)
        elif isinstance(message, AppliedIndexes):
            self._peer_reports.on_report(peer, incarnation, message)
        elif isinstance(message, StatusRequest | StatusResponse):
            self._status_stream.on_message(peer, message)
        elif isinstance(message, ServiceQuery | ServiceReport):
            self._runtime.spawn(self._service_operations.on_message(peer, message), "service-query")
        elif isinstance(message, ShardReport):
            self._placement.on_report(peer, message)
        elif isinstance(message, BalanceLeader):
            self._leader_placement.on_request(message)
        elif isinstance(message, BackupRequest):
            if self._admission.is_member(peer):
                self._backup_participant.on_request(peer, message)
        elif isinstance(message, BackupResponse):
            self._backup_coordinator.on_response(peer, message)
        elif group is None:
            return
        elif isinstance(message, Sleep):
            self._quiescence.on_sleep(peer, group, message)
        elif isinstance(message, WakeUp):
            self._quiescence.keep_awake(group.group_id)
        elif isinstance(message, SnapshotRequest):
            if group.replica.configuration().has_member(peer, incarnation):
                self._runtime.spawn(self._snapshot_transfers.on_request(group, peer, message), f"snapshot-to-{peer}")
        elif isinstance(message, TransferRequest):
            self._runtime.spawn(self._handle_transfer_request(group, message.target), "leader-transfer")
        else:
            group.receive(peer, incarnation, message)

    async def _handle_transfer_request(self, group: ReplicatedGroup, target: int) -> None:
        if target in group.replica.configuration().voters:
            await self._leader_transfer.transfer(group, "request", "a transfer was requested", target)
