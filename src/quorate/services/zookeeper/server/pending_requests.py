"""Records that match a command's result to the ZooKeeper connect request or session expiry that is waiting for it."""

from __future__ import annotations

from dataclasses import dataclass

from quorate.services.zookeeper.server.connection import Connection, PendingWrite


@dataclass(slots=True, eq=False)
class PendingConnect:
    """A ZooKeeper connect request that is waiting for the command that creates or attaches its session."""

    connection: Connection
    session: int
    password: bytes
    has_read_only_flag: bool


@dataclass(slots=True, eq=False)
class PendingExpiry:
    """Identifies a ZooKeeper session whose expiry the leader has proposed, while the result is outstanding."""

    session: int


Waiter = PendingWrite | PendingConnect | PendingExpiry | None
"""`None` is used for commands whose result is not needed."""
