"""Cluster administration for requests that arrive on a client port, such as etcd's MemberAdd and MoveLeader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from quorate.common.security.principal import Principal
from quorate.consensus.api.replica import NodeId
from quorate.net.peer.handshake import Handshake
from quorate.net.peer.handshake_messages import HandshakeError
from quorate.net.peer.probe import probe
from quorate.node.admin.change_sequence import ChangeSequence
from quorate.node.admin.operations import (
    PROBE_TIMEOUT_S,
    AdminOperations,
    MembershipChangeResult,
    MembershipUnavailableError,
)
from quorate.node.admin.waits import wait_until_caught_up
from quorate.node.config.address import parse_address
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.groups.manager import GroupManager
from quorate.node.leaders.transfer import LeaderTransfer
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.membership.peer_status import PeerTracker
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.security.authorizer import Authorizer
from quorate.node.storage.snapshotter import Snapshotter
from quorate.services.cluster_admin import ClusterChangeError, ClusterErrorCode, Member, Membership, MembershipChanges
from quorate.services.membership.addresses import normalize_address
from quorate.services.membership.commands import Add, Promote, Remove, UpdateAddresses
from quorate.services.membership.frontend import ChangeRejectedError, ClusterFrontend, OutcomeUnknownError
from quorate.services.membership.safety_check import Transfer, assess_change
from quorate.services.membership.store import ClusterStore

CHANGE_WAIT_TIMEOUT_S: Final = 2.0
"""How long a change waits for a temporary obstacle to clear. etcd's tools time out after five seconds."""
DRAIN_TIMEOUT_S: Final = 600.0
"""How long a removal waits for the next replica to move off the node."""
DRAIN_POLL_INTERVAL_S: Final = 0.1

_log = logging.getLogger(__name__)


class ClusterApi:
    """Performs membership changes and leadership transfers that arrive on a client port, such as etcd's MemberAdd.

    This class implements `quorate.services.cluster_admin.ClusterAdmin`, which documents the methods.
    """

    def __init__(
        self,
        *,
        service: str,
        authorizer: Authorizer,
        members: ClusterStore,
        cluster_frontend: Callable[[], ClusterFrontend | None],
        admission: PeerAdmission,
        handshake: Handshake,
        peer_status: PeerTracker,
        leader_transfer: LeaderTransfer,
        group_manager: GroupManager,
        snapshotter: Snapshotter,
        operations: AdminOperations,
    ) -> None:
        self._service = service
        self._authorizer = authorizer
        self._members = members
        self._cluster_frontend = cluster_frontend
        self._admission = admission
        self._handshake = handshake
        self._peer_status = peer_status
        self._leader_transfer = leader_transfer
        self._group_manager = group_manager
        self._snapshotter = snapshotter
        self._operations = operations

    def is_authorized(self, principal: Principal, *, is_checked_by_service: bool = False) -> bool:
        return self._authorizer.is_operator(principal, self._service, is_checked_by_service=is_checked_by_service)

    def operator_by_token(self, token: str) -> Principal | None:
        return self._authorizer.operator_by_token(token)

    def members(self) -> Sequence[Member]:
        return [
            Member(
                member.node,
                member.address,
                member.voter or member.auto_promote,
                member.name,
                dict(member.client_addresses).get(self._service, ""),
                uses_peer_tls=self._handshake.tls is not None,
            )
            for member in self._members.core_members.values()
        ]

    def membership(self) -> Membership:
        store = self._members
        return Membership(store.version, self.members(), store.voters, bool(store.pending_groups()))

    def lags(self) -> Mapping[NodeId, int]:
        return self._peer_status.lags()

    async def sync_members(self) -> bool:
        await self._operations.wait_for_bootstrap()
        return bool(self._members.version) and await wait_until_caught_up(self._group_by_id(CLUSTER_GROUP))

    async def add(self, address: str, *, is_voter: bool) -> NodeId:
        node = await self._choose_node_id(address)
        await self._change_membership(Add(0, node, address, auto_promote=is_voter))
        _log.info("node %d was added at %s: configure it with join = true and node = %d", node, address, node)
        return node

    async def update_address(self, node: NodeId, address: str) -> None:
        # This needs no safety check, because no quorum includes a member that has not joined.
        try:
            normalize_address(address)
        except ValueError as error:
            raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, str(error)) from error
        problem, _ = await self._operations.probe_new_node(Add(0, node, address))
        frontend = self._cluster_frontend()
        if frontend is None:
            raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, "this node is not a member of a cluster")
        try:
            problem = problem or (await frontend.submit(UpdateAddresses(node, "", address, ""))).problem
        except (ChangeRejectedError, OutcomeUnknownError) as error:
            raise ClusterChangeError(ClusterErrorCode.UNKNOWN, str(error)) from error
        if problem is not None:
            raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, problem)

    async def promote(self, node: NodeId) -> None:
        await self._change_membership(Promote(0, node))

    async def remove(self, node: NodeId) -> None:
        await self._change_membership(Remove(0, node))

    def check_changes(self, changes: MembershipChanges) -> None:
        self._sequence_of(changes).check()

    async def apply_changes(self, changes: MembershipChanges) -> None:
        await self._sequence_of(changes).run(self._change_membership)

    def _sequence_of(self, changes: MembershipChanges) -> ChangeSequence:
        return ChangeSequence(
            members=self._members,
            cluster_frontend=self._cluster_frontend,
            admission=self._admission,
            peer_status=self._peer_status,
            operations=self._operations,
            changes=changes,
        )

    async def _change_membership(self, change: Add | Promote | Remove) -> None:
        result = await self._request_change(change)
        while result.replicas_to_drain and await self._wait_for_drain(change.node):
            result = await self._request_change(change)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + DRAIN_TIMEOUT_S
        while result.attempts_to_drain and loop.time() < deadline_s:
            await asyncio.sleep(DRAIN_POLL_INTERVAL_S)
            result = await self._request_change(change)
        if result.rejection is not None:
            is_dangerous = result.rejection == result.verdict.danger
            code = (
                ClusterErrorCode.UNKNOWN
                if result.is_outcome_unknown
                else ClusterErrorCode.DANGEROUS
                if is_dangerous
                else ClusterErrorCode.FORBIDDEN
            )
            raise ClusterChangeError(code, result.rejection)

    async def _wait_for_drain(self, node: NodeId) -> bool:
        """Wait until the node holds no replica. Return False if the drain is cancelled or makes no progress."""
        store, loop = self._members, asyncio.get_running_loop()
        remaining, deadline_s = store.shards_to_drain(node), loop.time() + DRAIN_TIMEOUT_S
        while remaining and node in store.sharding.draining and loop.time() < deadline_s:
            await asyncio.sleep(DRAIN_POLL_INTERVAL_S)
            previous, remaining = remaining, store.shards_to_drain(node)
            if len(remaining) < len(previous):
                deadline_s = loop.time() + DRAIN_TIMEOUT_S
        return not remaining

    async def _request_change(self, change: Add | Promote | Remove) -> MembershipChangeResult:
        operations = self._operations
        try:
            result = await operations.change_membership(change, wait_timeout_s=CHANGE_WAIT_TIMEOUT_S)
            is_rejected = result.rejection is not None and not result.is_outcome_unknown
            is_only_margin_lost = result.verdict.after.spare == 0 and not result.may_lose_writes
            if isinstance(change, Remove) and is_rejected and is_only_margin_lost:
                # etcd allows removing one of three members while the others are healthy, and its manual replaces a
                # member that way.
                result = await operations.change_membership(change, force=True)
        except MembershipUnavailableError as error:
            raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, str(error)) from error
        return result

    async def _choose_node_id(self, address: str) -> NodeId:
        """Return the ID of the node that is waiting to join at `address`, or else an ID that has never been used."""
        local = self._admission.local_identity()
        try:
            parsed = parse_address(address)
            node_info = await probe((parsed.host, parsed.port), self._handshake, PROBE_TIMEOUT_S)
            if node_info.cluster == local.cluster and node_info.node not in self._members.members:
                return node_info.node
        except HandshakeError, OSError, TimeoutError, ValueError:
            pass
        store = self._members
        return max([*store.members, *store.leaving, *store.removed.values()]) + 1

    async def transfer_leadership(self, node: NodeId) -> None:
        group = self._service_group()
        if not group.is_ready_leader():
            raise ClusterChangeError(ClusterErrorCode.NOT_LEADER, "this node is not the leader")
        if node == group.node_id:
            return
        peer_status = self._peer_status
        problem = assess_change(
            self._members, Transfer(node), peer_status.connected_nodes(), peer_status.lags()
        ).problem
        problem = problem or await self._leader_transfer.transfer(
            group, "request", "a client requested a transfer", node
        )
        if problem is not None:
            raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, problem)

    def reclaim_wal_space(self) -> bool:
        return bool(self._snapshotter.request_all())

    def _service_group(self) -> ReplicatedGroup:
        return next(group for group in self._group_manager.sorted_groups() if group.service_name == self._service)

    def _group_by_id(self, group_id: int) -> ReplicatedGroup:
        return next(group for group in self._group_manager.sorted_groups() if group.group_id == group_id)
