"""What the cluster knows of a client's session."""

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
    """Replaced, never changed: a snapshot that is being written may hold it.  Its ephemerals are in Tree.ephemerals."""

    session_id: int
    timeout_ms: int
    password: bytes
    owner: int
    """The node that the client is, or was last, connected to."""
    generation: int
    """The zxid of the create_session or attach that made `owner` the owner."""
