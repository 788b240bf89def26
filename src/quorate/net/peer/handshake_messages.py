"""The frames of the peer handshake, and the error that a refused handshake raises.

The `handshake` module describes the protocol.
"""

from __future__ import annotations

import enum
from typing import Final, Self

import msgspec

from quorate.runtime.format_version import FIRST

FIRST_SERVICES: Final = ("zookeeper",)
"""What nodes serve that do not say it: of a version that could serve nothing else."""
ANY_NODE: Final = -1
"""`to_node` of one who asks who is there, and `node` of one who is no node."""


class Purpose(enum.Enum):
    """What a connection is for; both directions of a conversation use a connection of their own."""

    MESSAGES = "messages"
    SNAPSHOT = "snapshot"
    PROBE = "probe"


class RefusalCode(enum.StrEnum):
    """Why a peer is refused, for programs."""

    INCOMPATIBLE = "incompatible"
    OTHER_CLUSTER = "other-cluster"
    OTHER_FOLDER = "other-folder"
    """The node's id is known under another incarnation."""
    UNKNOWN = "unknown"
    """No member, and never was one."""
    REMOVED = "removed"
    MISDIRECTED = "misdirected"
    """Another node was meant."""
    OTHER = "other"

    @classmethod
    def _missing_(cls, value: object) -> Self:
        """A later version may have more of them: what it says stands in the reason."""
        return cls("other")


class Hello(msgspec.Struct, frozen=True, tag="hello"):
    """First frame from the dialling node."""

    wire_version: int
    release: str
    cluster: str
    cluster_id: str
    """32 hexadecimal digits; empty while the node is no member yet."""
    protocol: str
    """Which one each group runs on: the same text on every node of a cluster."""
    node: int
    incarnation: str
    to_node: int
    purpose: Purpose
    admin: str
    address: str
    """`host:port` where this node's peers reach it."""
    formation: dict[int, str] = msgspec.field(name="formation")
    """Every first member's incarnation, from one who took part in forming the cluster; else empty."""
    joining: bool = False
    """The node waits to be let into a cluster that exists: it does not help to form one."""
    first_members: list[int] = msgspec.field(default_factory=list, name="first_members")
    """While it helps to form one: who takes part, by its settings."""
    services: tuple[str, ...] = FIRST_SERVICES
    """What it serves: the same on every node of a cluster."""
    formats: tuple[int, int] = (FIRST, FIRST)
    """The oldest and the newest that it reads (`quorate.runtime.format_version`)."""
    renews: bool = msgspec.field(default=False, name="renews")
    """The connection takes the place of one that stands: the sender has been there all the time."""
    format: int = FIRST
    """The format that the sender writes."""


class Welcome(msgspec.Struct, frozen=True, tag="welcome"):
    """The accepting node agrees to talk.  Fields as in `Hello`."""

    release: str
    cluster_id: str
    node: int
    incarnation: str
    admin: str
    address: str
    formation: dict[int, str] = msgspec.field(name="formation")
    joining: bool = False
    first_members: list[int] = msgspec.field(default_factory=list, name="first_members")
    formats: tuple[int, int] = (FIRST, FIRST)
    format: int = FIRST


class Unwelcome(msgspec.Struct, frozen=True, tag="unwelcome"):
    """The accepting node refuses, and why.  The defaults are for wire version 1, which had the reason only."""

    reason: str
    code: RefusalCode = RefusalCode.OTHER
    cluster_id: str = ""


class Portrait(msgspec.Struct, frozen=True, tag="portrait"):
    """Who is there, for anybody who asks.  Fields as in `Hello`."""

    wire_version: int
    release: str
    cluster: str
    cluster_id: str
    protocol: str
    node: int
    incarnation: str
    address: str
    services: tuple[str, ...] = FIRST_SERVICES


class HandshakeRefused(Exception):
    """One side does not want to talk to the other; the message says why."""

    def __init__(self, reason: str, code: RefusalCode = RefusalCode.OTHER) -> None:
        super().__init__(reason)
        self.code = code
