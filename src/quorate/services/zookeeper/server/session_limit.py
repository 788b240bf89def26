"""How many sessions a node takes.

A session outlives its connection until its timeout, and must not be ended sooner: it may hold a lock.  So a client that
opens ever new ones could use up the room of all others.  Therefore a reserve is kept for hosts with few sessions.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.services.zookeeper.store.store import Store

SESSIONS_FOR_EACH: Final = 2
"""A node has at most so many sessions for each connection that it may have: clients come and go."""
RESERVE: Final = 0.25
"""Of that number, on top of it."""
FEW_SESSIONS: Final = 60
"""ZooKeeper lets one host have so many connections (`maxClientCnxns`)."""


class SessionRoom:
    """Of one door."""

    def __init__(self, store: Store, node: NodeId, max_connections: int) -> None:
        self._store = store
        self._node = node
        self._most = SESSIONS_FOR_EACH * max_connections
        self._count = 0
        """This node's sessions, as of the last `count`.  0 if the whole cluster had fewer than the limit."""
        self._hosts: dict[int, str] = {}
        """Session -> the host that opened it here."""
        self._opened: Counter[str] = Counter()

    def takes(self, peer: str) -> bool:
        """Whether the client at this `host:port` may open a session."""
        has_few = self._opened[_host_of(peer)] < min(FEW_SESSIONS, self._most)
        return self._count < self._most * (1 + RESERVE * has_few)

    def opened(self, session: int, peer: str) -> None:
        if session not in self._hosts:
            host = self._hosts[session] = _host_of(peer)
            self._opened[host] += 1

    def ended(self, session: int) -> None:
        host = self._hosts.pop(session, None)
        if host is not None:
            self._opened[host] -= 1
            if not self._opened[host]:
                del self._opened[host]

    def restored(self) -> None:
        """A snapshot has replaced the store, and tells of no session that ended."""
        for session in [session for session in self._hosts if session not in self._store.sessions]:
            self.ended(session)

    def count(self) -> None:
        """Count this node's sessions.  It may look at all sessions, so call it seldom."""
        sessions = self._store.sessions
        is_near = len(sessions) >= self._most
        self._count = sum(session.owner == self._node for session in sessions.values()) if is_near else 0


def _host_of(peer: str) -> str:
    return peer.rpartition(":")[0]
