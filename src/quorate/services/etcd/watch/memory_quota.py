"""Limits the memory that watchers and their streams may hold, per connection and per node."""

from __future__ import annotations

from typing import Final

MAX_NODE_BYTES: Final = 256 << 20
MAX_CONNECTION_BYTES: Final = 64 << 20
"""Enough for about 60,000 watchers."""
STREAM_OVERHEAD_BYTES: Final = 2 << 10
"""Charged for each Watch call."""
WATCHER_OVERHEAD_BYTES: Final = 1 << 10
"""Charged for each watcher, in addition to the size of its key range."""


class ConnectionWatchMemory:
    """The memory charged to the etcd watchers and watch streams of one connection."""

    __slots__ = ("peer", "used_bytes")

    def __init__(self, peer: str) -> None:
        self.peer: Final = peer
        self.used_bytes = 0


class WatchMemoryQuota:
    """Enforces the per-connection and per-node memory limits for watchers."""

    __slots__ = ("_by_peer", "_used_bytes")

    def __init__(self) -> None:
        self._by_peer: dict[str, ConnectionWatchMemory] = {}
        """The connections that have memory reserved, by client address."""
        self._used_bytes = 0

    def usage_of(self, peer: str) -> ConnectionWatchMemory:
        return self._by_peer.get(peer) or ConnectionWatchMemory(peer)

    def reserve(self, usage: ConnectionWatchMemory, size_bytes: int) -> bool:
        """Reserve `size_bytes` and return True, or return False if that would exceed a limit."""
        if usage.used_bytes + size_bytes > MAX_CONNECTION_BYTES or self._used_bytes + size_bytes > MAX_NODE_BYTES:
            return False
        if not usage.used_bytes:
            self._by_peer[usage.peer] = usage
        usage.used_bytes += size_bytes
        self._used_bytes += size_bytes
        return True

    def release(self, usage: ConnectionWatchMemory, size_bytes: int) -> None:
        usage.used_bytes -= size_bytes
        self._used_bytes -= size_bytes
        if not usage.used_bytes:
            del self._by_peer[usage.peer]
