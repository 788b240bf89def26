"""The members in etcd's terms: numbers of 64 bits, names, URLs."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import urlsplit

from quorate.consensus.api.replica import NodeId
from quorate.services.api import Cluster, Member
from quorate.services.etcd.common.response_header import member_number
from quorate.services.etcd.pipeline.async_handlers import Failed
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError


class Members:
    """What clients are told of the members, and how they name them."""

    def __init__(self, cluster: Cluster, cluster_id: str, scheme: str) -> None:
        """`scheme` is that of this door; the others are taken to have the same."""
        self._cluster = cluster
        self._cluster_id = cluster_id
        self._scheme = scheme

    def number(self, node: NodeId) -> int:
        """The member's id, as clients know it."""
        return member_number(self._cluster_id, node)

    def find(self, number: int) -> Member:
        """Raises Failed."""
        for member in self._cluster.members():
            if self.number(member.node) == number:
                return member
        raise Failed.of(EtcdError.MEMBER_NOT_FOUND)

    def messages(self) -> list[pb.Member]:
        """In the order of their ids, as etcd has them."""
        return sorted(map(self.message, self._cluster.members()), key=lambda member: member.ID)

    def message(self, member: Member) -> pb.Member:
        """One that has not come yet has neither name nor URLs for clients: etcd calls it unstarted."""
        return pb.Member(
            ID=self.number(member.node),
            name=member.name,
            peerURLs=[f"http://{member.address}"],
            clientURLs=[f"{self._scheme}://{member.client}"] if member.client else [],
            isLearner=not member.votes,
        )


def address_of(urls: Sequence[str]) -> str:
    """host:port of a member's URL for its peers.  Raises Failed."""
    if len(urls) > 1:
        raise Failed(EtcdError.MEMBER_BAD_URLS.code, "quorate: a member has one address for its peers, not several")
    try:
        parts = urlsplit(urls[0].strip())
        has_port = parts.port is not None
    except (IndexError, ValueError):
        has_port = False
    if not has_port or parts.scheme not in ("http", "https") or parts.path:
        raise Failed.of(EtcdError.MEMBER_BAD_URLS)
    return parts.netloc
