"""A ZooKeeper session's replicated id, timeout, password and owning node, and the allowed range of timeouts."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec


@dataclass(frozen=True, slots=True)
class SessionTimeouts:
    """The range into which a node clamps the session timeout that a client requests.  The defaults are ZooKeeper's."""

    min_ms: int = 4_000
    max_ms: int = 40_000

    def negotiate(self, requested_ms: int) -> int:
        return min(max(requested_ms, self.min_ms), self.max_ms)


class Session(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The replicated state of a ZooKeeper session: its id, timeout, password and the node that owns it.

    It is immutable because a snapshot in progress may refer to it. Its ephemeral znodes are listed in
    `ZnodeTree.ephemerals`.
    """

    session_id: int
    timeout_ms: int
    password: bytes
    owner: int
    """The node that the client is, or was last, connected to."""
    epoch: int
    """The session epoch, which is the zxid of the `create_session` or `attach` command that set `owner`."""
