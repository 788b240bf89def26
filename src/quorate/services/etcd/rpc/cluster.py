"""The handlers of etcd's Cluster service, which apply the same safety checks as `quorate member`.

Unlike in etcd, a new member always starts as a learner. Unless it was added as a learner, it becomes a voter as soon as
it has caught up. The new member is a Quorate node that is configured to join (docs/reference/etcd.md), and it
advertises its own address.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.cluster_admin import ClusterAdmin, ClusterChangeError, ClusterErrorCode
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.async_handlers import AsyncCall, RpcError, async_handler
from quorate.services.etcd.rpc.member_info import MemberDirectory, parse_peer_address

ADDRESS_CHANGE_MESSAGE: Final = (
    "quorate: a member advertises its own address: change it under [members] in that member's configuration, and "
    "restart the member"
)


class ClusterServer:
    """Serves etcd's Cluster RPCs, which list, add, update, remove and promote members."""

    def __init__(self, cluster: ClusterAdmin, members: MemberDirectory, header: HeaderWriter) -> None:
        self._cluster = cluster
        self._members = members
        self._header = header

    def methods(self) -> Mapping[str, Callable[[Call], StreamHandler]]:
        return {
            "/etcdserverpb.Cluster/MemberList": async_handler(pb.MemberListRequest, self._list),
            "/etcdserverpb.Cluster/MemberAdd": async_handler(pb.MemberAddRequest, self._add),
            "/etcdserverpb.Cluster/MemberRemove": async_handler(pb.MemberRemoveRequest, self._remove),
            "/etcdserverpb.Cluster/MemberUpdate": async_handler(pb.MemberUpdateRequest, self._update),
            "/etcdserverpb.Cluster/MemberPromote": async_handler(pb.MemberPromoteRequest, self._promote),
        }

    async def _list(self, call: AsyncCall, request: pb.MemberListRequest) -> pb.MemberListResponse:
        # The member list of a newly formed cluster is still empty.
        if request.linearizable or not self._cluster.members():
            if not await self._cluster.sync_members():
                raise RpcError.from_etcd_error(EtcdError.TIMEOUT)
        elif not any(member.name for member in self._cluster.members()):
            # A node that is replaying its log knows no URLs yet, and a client would replace its endpoints with none.
            await self._cluster.sync_members()
        return pb.MemberListResponse(header=self._header.message(0), members=self._members.list_members())

    async def _add(self, call: AsyncCall, request: pb.MemberAddRequest) -> pb.MemberAddResponse:
        address = parse_peer_address(request.peerURLs)
        self._check_address_unused(address)
        try:
            node = await self._cluster.add(address, is_voter=not request.isLearner)
        except ClusterChangeError as error:
            # Another client may have added the same address in the meantime.
            self._check_address_unused(address)
            raise _to_rpc_error(error, EtcdError.UNHEALTHY) from error
        members = self._members.list_members()
        [added] = [member for member in members if self._members.member_id(node) == member.ID]
        return pb.MemberAddResponse(header=self._header.message(0), member=added, members=members)

    def _check_address_unused(self, address: str) -> None:
        if any(member.address == address for member in self._cluster.members()):
            raise RpcError.from_etcd_error(EtcdError.PEER_URL_EXISTS)

    async def _remove(self, call: AsyncCall, request: pb.MemberRemoveRequest) -> pb.MemberRemoveResponse:
        member = self._members.find(request.ID)
        try:
            await self._cluster.remove(member.node)
        except ClusterChangeError as error:
            # If another client has removed the member in the meantime, callers expect "member not found".
            self._members.find(request.ID)
            raise _to_rpc_error(error, EtcdError.NOT_ENOUGH_STARTED) from error
        return pb.MemberRemoveResponse(header=self._header.message(0), members=self._members.list_members())

    async def _update(self, call: AsyncCall, request: pb.MemberUpdateRequest) -> pb.MemberUpdateResponse:
        """Change the address of a member that has not started. For any other, accept only its current address."""
        address = parse_peer_address(request.peerURLs)
        # The member may just have been added or updated through another node.
        if not await self._cluster.sync_members():
            raise RpcError.from_etcd_error(EtcdError.TIMEOUT)
        member = self._members.find(request.ID)
        if member.address != address:
            self._check_address_unused(address)
            if member.name:
                raise RpcError(Code.FAILED_PRECONDITION, ADDRESS_CHANGE_MESSAGE)
            try:
                await self._cluster.update_address(member.node, address)
            except ClusterChangeError as error:
                if self._members.find(request.ID).address != address:
                    self._check_address_unused(address)
                raise _to_rpc_error(error, EtcdError.UNHEALTHY) from error
        return pb.MemberUpdateResponse(header=self._header.message(0), members=self._members.list_members())

    async def _promote(self, call: AsyncCall, request: pb.MemberPromoteRequest) -> pb.MemberPromoteResponse:
        member = self._members.find(request.ID)
        if member.is_voter:
            raise RpcError.from_etcd_error(EtcdError.MEMBER_NOT_LEARNER)
        if not member.name:
            raise RpcError.from_etcd_error(EtcdError.LEARNER_NOT_READY)
        try:
            await self._cluster.promote(member.node)
        except ClusterChangeError as error:
            if self._members.find(request.ID).is_voter:  # Another client has promoted it in the meantime.
                raise RpcError.from_etcd_error(EtcdError.MEMBER_NOT_LEARNER) from error
            raise _to_rpc_error(error, EtcdError.LEARNER_NOT_READY) from error
        return pb.MemberPromoteResponse(header=self._header.message(0), members=self._members.list_members())


def _to_rpc_error(error: ClusterChangeError, unsafe_error: EtcdError) -> RpcError:
    """Convert a failed membership change to the matching etcd error, if there is one."""
    if error.code is ClusterErrorCode.DANGEROUS:
        return RpcError.from_etcd_error(unsafe_error)
    if error.code is ClusterErrorCode.UNKNOWN:
        return RpcError.from_etcd_error(EtcdError.TIMEOUT)
    return RpcError(Code.FAILED_PRECONDITION, f"quorate: {error}")
