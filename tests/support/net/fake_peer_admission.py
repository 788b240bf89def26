"""A fake of a node's peer admission check, for handshake and transport tests."""

from __future__ import annotations

import dataclasses
from random import Random
from typing import Any

from quorate.net.peer.handshake import Handshake, LocalIdentity, NodeTls
from quorate.net.peer.handshake_messages import HandshakeError, PeerIdentity, RejectionCode
from quorate.net.peer.shared_secret_auth import SharedSecret


def incarnation(node: int) -> str:
    return f"{node:032x}"


def identity(node: int, /, **changes: Any) -> LocalIdentity:
    """Return the identity of a member of the cluster "orders", with `changes` applied."""
    default = LocalIdentity(
        "orders",
        "raft",
        node,
        incarnation(node),
        f"10.0.0.{node + 1}:7400",
        f"10.0.0.{node + 1}:80",
        services=("zookeeper",),
    )
    return dataclasses.replace(default, **changes)


class FakePeerAdmission:
    """Admits `members` (any node if `None`), pins each to its first incarnation, and records its decisions."""

    def __init__(
        self,
        local: LocalIdentity,
        members: set[int] | None = None,
        *,
        secret: bytes | None = None,
        tls: NodeTls | None = None,
    ) -> None:
        self.identity = local
        self.secret = SharedSecret(secret, Random(local.node)) if secret is not None else None
        self.tls = tls
        self.members = members
        self.incarnations: dict[int, str] = {}
        self.admitted: list[PeerIdentity] = []
        self.rejections: list[tuple[int, RejectionCode, str, str]] = []

    @property
    def handshake(self) -> Handshake:
        return Handshake(self, self.secret, self.tls)

    def local_identity(self) -> LocalIdentity:
        return self.identity

    def admit(self, peer: PeerIdentity) -> None:
        if self.members is not None and peer.node not in self.members:
            raise HandshakeError(f"node {peer.node} is not a member", RejectionCode.UNKNOWN)
        if self.incarnations.setdefault(peer.node, peer.incarnation) != peer.incarnation:
            raise HandshakeError(f"node {peer.node} has a different data directory", RejectionCode.OTHER_INCARNATION)
        self.admitted.append(peer)

    def is_member(self, node: int) -> bool:
        return self.members is None or node in self.members

    def is_from_earlier_cluster(self, peer: PeerIdentity) -> bool:
        return False

    def on_rejected_by(self, peer: int, code: RejectionCode, cluster_id: str, reason: str) -> None:
        self.rejections.append((peer, code, cluster_id, reason))
