"""Converts between Quorate's cluster members and etcd's representation: 64-bit IDs, names and URLs."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import urlsplit

from quorate.consensus.api.replica import NodeId
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.cluster_admin import ClusterAdmin, Member, client_url
from quorate.services.etcd.common.response_header import etcd_member_id
from quorate.services.etcd.pipeline.async_handlers import RpcError


class MemberDirectory:
    """Describes the cluster's members to etcd clients, and looks them up by etcd member ID."""

    def __init__(self, cluster: ClusterAdmin, cluster_id: str, scheme: str) -> None:
        """Create the directory. `scheme` is this node's URL scheme, and the other members are assumed to share it."""
        self._cluster = cluster
        self._cluster_id = cluster_id
        self._scheme = scheme

    def member_id(self, node: NodeId) -> int:
        """Return the etcd member ID of `node`."""
        return etcd_member_id(self._cluster_id, node)

    def find(self, member_id: int) -> Member:
        """Return the member with this etcd ID. Raises `RpcError` if there is none."""
        for member in self._cluster.members():
            if self.member_id(member.node) == member_id:
                return member
        raise RpcError.from_etcd_error(EtcdError.MEMBER_NOT_FOUND)

    def list_members(self) -> list[pb.Member]:
        """Return all members as protobuf messages, sorted by ID as in etcd."""
        return sorted(map(self.to_protobuf, self._cluster.members()), key=lambda member: member.ID)

    def to_protobuf(self, member: Member) -> pb.Member:
        """Describe `member`. Until it has joined, it has no name or client URLs, and etcd calls it unstarted."""
        return pb.Member(
            ID=self.member_id(member.node),
            name=member.name,
            peerURLs=[f"{'https' if member.uses_peer_tls else 'http'}://{member.address}"],
            clientURLs=[client_url(member.client_address, self._scheme)] if member.client_address else [],
            isLearner=not member.is_voter,
        )


def parse_peer_address(urls: Sequence[str]) -> str:
    """Return the host:port of a member's peer URL. Raises `RpcError` unless there is exactly one valid URL."""
    if len(urls) > 1:
        raise RpcError(EtcdError.MEMBER_BAD_URLS.code, "quorate: a member must have exactly one peer URL")
    try:
        parts = urlsplit(urls[0].strip())
        has_port = parts.port is not None
    except IndexError, ValueError:
        has_port = False
    if not has_port or parts.scheme not in ("http", "https") or parts.path:
        raise RpcError.from_etcd_error(EtcdError.MEMBER_BAD_URLS)
    return parts.netloc
