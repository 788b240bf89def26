"""What the door gets back with the results of its commands."""

from __future__ import annotations

from quorate.services.zookeeper.server.connection import Connection, Write


class Opening:
    """The waiter of a session's creation or attachment."""

    __slots__ = ("connection", "password", "session", "with_flag")

    def __init__(self, connection: Connection, session: int, password: bytes, with_flag: bool) -> None:
        self.connection = connection
        self.session = session
        self.password = password
        self.with_flag = with_flag


class Expiry:
    """The waiter of a session's expiry."""

    __slots__ = ("session",)

    def __init__(self, session: int) -> None:
        self.session = session


Waiter = Write | Opening | Expiry | None
"""None where nobody waits."""
