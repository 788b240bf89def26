"""A connection without a socket, for tests of connection limits."""

from __future__ import annotations


class FakeConnection:
    """Implements `LimitedConnection`."""

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.is_evicted = False

    def is_idle(self) -> bool:
        return False

    def evict(self) -> None:
        self.is_evicted = True
