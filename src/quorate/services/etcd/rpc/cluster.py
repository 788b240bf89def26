"""Cluster: the members, and changing them, with the safety of `quorate member`.

Different from etcd: a new member learns first, and votes as soon as it has caught up, also where it was not added as a
learner.  It is a node of Quorate that is told to join (docs/services/etcd.md), and says itself where it is reached.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.grpc.status import Code
from quorate.services.api import Cluster, NotDone, WhyNot
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.async_handlers import Client, Failed, answered_by
from quorate.services.etcd.rpc.member_info import Members, address_of
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError

MOVE_IT: Final = (
    "quorate: a member says itself where it is reached: set its address in its settings, [members], and start it again"
)


class ClusterCalls:
    def __init__(self, cluster: Cluster, members: Members, header: HeaderWriter) -> None:
        self._cluster = cluster
        self._members = members
        self._header = header

    def methods(self) -> Mapping[str, Callable[[Call], StreamHandler]]:
        return {
            "/etcdserverpb.Cluster/MemberList": answered_by(pb.MemberListRequest, self._list),
            "/etcdserverpb.Cluster/MemberAdd": answered_by(pb.MemberAddRequest, self._add),
            "/etcdserverpb.Cluster/MemberRemove": answered_by(pb.MemberRemoveRequest, self._remove),
            "/etcdserverpb.Cluster/MemberUpdate": answered_by(pb.MemberUpdateRequest, self._update),
            "/etcdserverpb.Cluster/MemberPromote": answered_by(pb.MemberPromoteRequest, self._promote),
        }

    async def _list(self, client: Client, request: pb.MemberListRequest) -> pb.MemberListResponse:
        # A cluster that was formed a moment ago knows of no member yet.
        if (request.linearizable or not self._cluster.members()) and not await self._cluster.catch_up():
            raise Failed.of(EtcdError.TIMEOUT)
        return pb.MemberListResponse(header=self._header.message(0), members=self._members.messages())

    async def _add(self, client: Client, request: pb.MemberAddRequest) -> pb.MemberAddResponse:
        address = address_of(request.peerURLs)
        self._check_new(address)
        try:
            node = await self._cluster.add(address, votes=not request.isLearner)
        except NotDone as error:
            # Another client may have been faster.
            self._check_new(address)
            raise _failure(error, EtcdError.UNHEALTHY) from error
        members = self._members.messages()
        [added] = [member for member in members if self._members.number(node) == member.ID]
        return pb.MemberAddResponse(header=self._header.message(0), member=added, members=members)

    def _check_new(self, address: str) -> None:
        if any(member.address == address for member in self._cluster.members()):
            raise Failed.of(EtcdError.PEER_URL_EXISTS)

    async def _remove(self, client: Client, request: pb.MemberRemoveRequest) -> pb.MemberRemoveResponse:
        member = self._members.find(request.ID)
        try:
            await self._cluster.remove(member.node)
        except NotDone as error:
            raise _failure(error, EtcdError.NOT_ENOUGH_STARTED) from error
        return pb.MemberRemoveResponse(header=self._header.message(0), members=self._members.messages())

    async def _update(self, client: Client, request: pb.MemberUpdateRequest) -> pb.MemberUpdateResponse:
        """Nothing but what is so already."""
        member, address = self._members.find(request.ID), address_of(request.peerURLs)
        if member.address != address:
            self._check_new(address)
            raise Failed(Code.FAILED_PRECONDITION, MOVE_IT)
        return pb.MemberUpdateResponse(header=self._header.message(0), members=self._members.messages())

    async def _promote(self, client: Client, request: pb.MemberPromoteRequest) -> pb.MemberPromoteResponse:
        member = self._members.find(request.ID)
        if member.votes:
            raise Failed.of(EtcdError.MEMBER_NOT_LEARNER)
        if not member.name:
            raise Failed.of(EtcdError.LEARNER_NOT_READY)
        try:
            await self._cluster.promote(member.node)
        except NotDone as error:
            raise _failure(error, EtcdError.LEARNER_NOT_READY) from error
        return pb.MemberPromoteResponse(header=self._header.message(0), members=self._members.messages())


def _failure(error: NotDone, if_dangerous: EtcdError) -> Failed:
    """In etcd's words where it has some."""
    if error.why is WhyNot.DANGEROUS:
        return Failed.of(if_dangerous)
    if error.why is WhyNot.UNKNOWN:
        return Failed.of(EtcdError.TIMEOUT)
    return Failed(Code.FAILED_PRECONDITION, f"quorate: {error}")
