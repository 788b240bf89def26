"""Records that match a command's result to the ZooKeeper connect request or session expiry that is waiting for it."""

from __future__ import annotations

from quorate.services.zookeeper.server.connection import Connection, PendingWrite


class PendingConnect:
    """A ZooKeeper connect request that is waiting for the command that creates or attaches its session."""

    __slots__ = ("connection", "has_read_only_flag", "password", "session")

    def __init__(self, connection: Connection, session: int, password: bytes, has_read_only_flag: bool) -> None:
        self.connection = connection
        self.session = session
        self.password = password
        self.has_read_only_flag = has_read_only_flag


class PendingExpiry:
    """Identifies a ZooKeeper session whose expiry the leader has proposed, while the result is outstanding."""

    __slots__ = ("session",)

    def __init__(self, session: int) -> None:
        self.session = session


Waiter = PendingWrite | PendingConnect | PendingExpiry | None
"""`None` is used for commands whose result is not needed."""
