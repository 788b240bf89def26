"""The messages of the peer handshake, and the error that a failed handshake raises.

The `handshake` module describes the protocol.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import ClassVar, Final, Self

import msgspec

from quorate.common.docs_links import docs_link

ANY_NODE: Final = -1
"""The `to_node` of a probe, and the `node` of a caller that is not a node."""
_MESSAGE_TYPES: Final = frozenset(
    {"Hello", "HelloAck", "HelloReject", "NodeInfo", "AuthRequest", "AuthChallenge", "AuthResponse"}
)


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
    RECOVERED = "recovered"
    """The node belongs to a cluster from which the rejecting node's cluster was recovered or restored."""
    MISDIRECTED = "misdirected"
    """The dialing node reached a different node than it intended."""
    OTHER = "other"

    @classmethod
    def _missing_(cls, value: object) -> Self:
        """Map a code from a newer release to OTHER. The reason text still explains it."""
        return cls("other")


class PeerIdentity(msgspec.Struct, frozen=True):
    """The identity that each node presents in the handshake, in its `Hello` or `HelloAck`."""

    is_outgoing: ClassVar[bool]
    """Whether the node that receives this identity has dialed its sender."""

    release: str
    cluster_id: str
    """32 hexadecimal digits, or empty while the node is not a member yet."""
    node: int
    incarnation: str
    admin: str
    address: str
    """The `host:port` at which peers can reach this node."""
    founders: Mapping[int, str]
    """The incarnation of each founding member if the sender helped to form the cluster, and otherwise empty."""
    formats: tuple[int, int]
    """The oldest and newest formats that the sender can read (see `quorate.common.runtime.format_version`)."""
    format: int
    """The format that the sender writes."""
    joining: bool = False
    """Whether the node is waiting to join an existing cluster instead of forming a new one."""
    configured_founders: Sequence[int] = ()
    """The founding members according to the sender's configuration, while it is forming a cluster."""
    listeners: Mapping[str, str] = {}
    """The comma-separated addresses that each of the sender's listeners binds, or will bind once it is enabled."""
    is_data_node: bool = False
    """Whether the sender is configured as a data node, which joins without having been added."""
    credentials: tuple[str, ...] = ()
    """The credentials that the sender requires of clients (see `common.security.required_credentials`), and the names
    of the services that store users or ACLs.
    """


class Hello(PeerIdentity, frozen=True, kw_only=True, tag="Hello"):
    """The handshake message in which the dialing node states its identity, versions and purpose."""

    is_outgoing: ClassVar[bool] = False

    wire_version: int
    cluster: str
    protocol: str
    """The consensus protocol of each group. The text must be identical on all founding members."""
    services: tuple[str, ...]
    """The services in the sender's configuration, which must be identical on all founding members."""
    to_node: int
    purpose: ConnectionPurpose
    is_replacement: bool = False
    """Whether this connection replaces an established one, which means that the sender has stayed up."""


class HelloAck(PeerIdentity, frozen=True, tag="HelloAck"):
    """The handshake reply that admits the dialing node, and states the identity of the accepting node."""

    is_outgoing: ClassVar[bool] = True


class HelloReject(msgspec.Struct, frozen=True, tag="HelloReject"):
    """The handshake reply that rejects the dialing node and gives the reason."""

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
    services: tuple[str, ...] = ()


class HandshakeError(Exception):
    """The peer handshake failed because one node rejected the other. The message gives the reason."""

    def __init__(self, reason: str, code: RejectionCode = RejectionCode.OTHER) -> None:
        super().__init__(reason)
        self.code = code


class _FrameType(msgspec.Struct, frozen=True):
    """The type tag of any frame in the handshake between nodes, decoded without the other fields."""

    type: str


def read_message_type(body: bytes) -> str:
    """Return the type tag of a handshake frame.

    Raises:
        HandshakeError: The type is unknown, so the peer runs an incompatible release.
        msgspec.DecodeError: The frame is not a tagged message.
    """
    message_type = msgspec.msgpack.decode(body, type=_FrameType).type
    if message_type not in _MESSAGE_TYPES:
        raise HandshakeError(
            f"it runs an incompatible release of Quorate (unknown handshake message {message_type[:40]!r}): run the "
            f"same release on every node ({docs_link('operations/upgrade.md')})",
            RejectionCode.INCOMPATIBLE,
        )
    return message_type
