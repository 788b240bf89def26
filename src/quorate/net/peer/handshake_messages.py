"""The messages of the peer handshake, and the error that a failed handshake raises.

The `handshake` module describes the protocol.
"""

from __future__ import annotations

import enum
from typing import Final, Self

import msgspec

from quorate.common.runtime.format_version import OLDEST

LEGACY_SERVICES: Final = ("zookeeper",)
"""The services assumed for a node that names none, because its release supported only ZooKeeper."""
ANY_NODE: Final = -1
"""The `to_node` of a probe, and the `node` of a caller that is not a node."""


class ConnectionPurpose(enum.Enum):
    """Whether a peer connection carries messages, a snapshot or a probe. Each direction uses its own connection."""

    MESSAGES = "messages"
    SNAPSHOT = "snapshot"
    PROBE = "probe"


class RejectionCode(enum.StrEnum):
    """The machine-readable reason why a peer was rejected in the handshake."""

    INCOMPATIBLE = "incompatible"
    OTHER_CLUSTER = "other-cluster"
    OTHER_INCARNATION = "other-incarnation"
    """The node id is already known with a different incarnation."""
    UNKNOWN = "unknown"
    """The node is not a member and never was."""
    REMOVED = "removed"
    MISDIRECTED = "misdirected"
    """The dialing node reached a different node than it intended."""
    OTHER = "other"

    @classmethod
    def _missing_(cls, value: object) -> Self:
        """Map a code from a newer release to OTHER. The reason text still explains it."""
        return cls("other")


class Hello(msgspec.Struct, frozen=True, tag="Hello"):
    """The handshake message in which the dialing node states its identity, versions and purpose."""

    wire_version: int
    release: str
    cluster: str
    cluster_id: str
    """32 hexadecimal digits, or empty while the node is not a member yet."""
    protocol: str
    """The consensus protocol of each group. The text must be identical on all nodes."""
    node: int
    incarnation: str
    to_node: int
    purpose: ConnectionPurpose
    admin: str
    address: str
    """The `host:port` at which peers can reach this node."""
    founders: dict[int, str]
    """The incarnation of each founding member if the sender helped to form the cluster, and otherwise empty."""
    joining: bool = False
    """Whether the node is waiting to join an existing cluster instead of forming a new one."""
    configured_founders: list[int] = []
    """The founding members according to the sender's configuration, while it is forming a cluster."""
    services: tuple[str, ...] = LEGACY_SERVICES
    """The services that the node provides, which must be identical on all nodes."""
    formats: tuple[int, int] = (OLDEST, OLDEST)
    """The oldest and newest formats that the sender can read (see `quorate.common.runtime.format_version`)."""
    is_replacement: bool = False
    """Whether this connection replaces an established one, which means that the sender has stayed up."""
    format: int = OLDEST
    """The format that the sender writes."""


class HelloAck(msgspec.Struct, frozen=True, tag="HelloAck"):
    """The handshake reply that admits the dialing node. The fields are documented in `Hello`."""

    release: str
    cluster_id: str
    node: int
    incarnation: str
    admin: str
    address: str
    founders: dict[int, str]
    joining: bool = False
    configured_founders: list[int] = []
    formats: tuple[int, int] = (OLDEST, OLDEST)
    format: int = OLDEST


class HelloReject(msgspec.Struct, frozen=True, tag="HelloReject"):
    """The handshake reply that rejects the dialing node and gives the reason.

    The defaults exist for wire version 1, which sent only the reason.
    """

    reason: str
    code: RejectionCode = RejectionCode.OTHER
    cluster_id: str = ""


class NodeInfo(msgspec.Struct, frozen=True, tag="NodeInfo"):
    """A node's reply to a probe of its peer port, which identifies it. The fields are documented in `Hello`."""

    wire_version: int
    release: str
    cluster: str
    cluster_id: str
    protocol: str
    node: int
    incarnation: str
    address: str
    services: tuple[str, ...] = LEGACY_SERVICES


class HandshakeError(Exception):
    """The peer handshake failed because one node rejected the other. The message gives the reason."""

    def __init__(self, reason: str, code: RejectionCode = RejectionCode.OTHER) -> None:
        super().__init__(reason)
        self.code = code
