"""Limits the ZooKeeper sessions opened on one node, and keeps a reserve for client hosts that have few.

A session outlives its connection until it times out. It must not be ended earlier, because it may hold a lock. A client
that keeps opening sessions could therefore use up the whole limit, so a reserve is kept for hosts that have few
sessions.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.services.zookeeper.store.store import ZooKeeperStore

SESSIONS_PER_CONNECTION: Final = 2
"""The session limit is this multiple of the connection limit, to allow for sessions whose clients have disconnected."""
RESERVE_FRACTION: Final = 0.25
"""The size of the reserve as a fraction of the limit. The reserve is in addition to the limit."""
RESERVE_SESSIONS_PER_HOST: Final = 60
"""A host with fewer sessions may use the reserve. This is ZooKeeper's default for `maxClientCnxns`."""


class SessionLimit:
    """Caps a node's ZooKeeper sessions at twice its connection limit, plus a reserve for client hosts with few."""

    def __init__(self, store: ZooKeeperStore, node: NodeId, max_connections: int) -> None:
        self._store = store
        self._node = node
        self._max_sessions = SESSIONS_PER_CONNECTION * max_connections
        self._count = 0
        """The number of this node's sessions at the last `recount`, or 0 if the whole cluster had fewer than the
        limit.
        """
        self._host_by_session: dict[int, str] = {}
        """The host that opened each session on this node."""
        self._count_by_host: Counter[str] = Counter()

    def can_open(self, peer: str) -> bool:
        """Return whether the client at `peer` (`host:port`) may open a session."""
        may_use_reserve = self._count_by_host[_host_of(peer)] < min(RESERVE_SESSIONS_PER_HOST, self._max_sessions)
        return self._count < self._max_sessions * (1 + RESERVE_FRACTION * may_use_reserve)

    def on_opened(self, session: int, peer: str) -> None:
        if session not in self._host_by_session:
            host = self._host_by_session[session] = _host_of(peer)
            self._count_by_host[host] += 1

    def on_ended(self, session: int) -> None:
        host = self._host_by_session.pop(session, None)
        if host is not None:
            self._count_by_host[host] -= 1
            if not self._count_by_host[host]:
                del self._count_by_host[host]

    def on_restored(self) -> None:
        """Discard the sessions that no longer exist after a snapshot replaced the store.

        Restoring a snapshot emits no session events.
        """
        for session in [session for session in self._host_by_session if session not in self._store.sessions]:
            self.on_ended(session)

    def recount(self) -> None:
        """Count this node's sessions. This may scan all sessions, so call it infrequently."""
        sessions = self._store.sessions
        may_be_at_limit = len(sessions) >= self._max_sessions
        self._count = sum(session.owner == self._node for session in sessions.values()) if may_be_at_limit else 0


def _host_of(peer: str) -> str:
    return peer.rpartition(":")[0]
