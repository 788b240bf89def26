"""Raises the process's open file limit and caps client connections so that they fit within it.

Connections and WAL segments both need file descriptors. A node that used them all for clients could not open its next
WAL segment.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection

from quorate.common.platforms import IS_POSIX
from quorate.net.tls.server import MAX_PENDING_HANDSHAKES
from quorate.node.config.config import MAX_CORE_NODES, NodeConfig
from quorate.services.registry import SERVICES

if IS_POSIX:
    import resource

_log = logging.getLogger(__name__)

RESERVED_FDS = 384
"""File descriptors reserved for everything but clients: WAL and snapshot files, peers, unauthenticated peer
connections, admin requests, and connections that are about to be rejected. Each TLS listener reserves another
`MAX_PENDING_HANDSHAKES`, and a large cluster `extra_peer_fds`.
"""
PREFERRED_FD_LIMIT = 65_536
"""The limit is raised to this value even if less is needed, to leave headroom for connection bursts on other
listeners.
"""


class FdLimit:
    """Raises the open file limit, and calculates how many client connections fit within it."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._limit = raise_fd_limit(self._needed_fds(SERVICES))
        self._warning: asyncio.Handle | None = None

    def client_capacity(self, services: Collection[str]) -> int:
        """Return how many clients these services may have together, and warn if `limits.max_connections` is higher."""
        requested = self._config.limits.max_connections
        if self._limit == resource.RLIM_INFINITY:
            return requested * len(services)
        capacity = max_connections_for(self._limit, self._reserved_fds(services))
        # A node starts several services in one loop iteration, and only the last result is worth a warning.
        if self._warning is not None:
            self._warning.cancel()
        if capacity < requested * len(services):
            self._warning = asyncio.get_running_loop().call_soon(
                _log.warning,
                "limits.max_connections = %d is too high: this process may open only %d files, so each service accepts "
                "at most %d clients; raise the limit to %d (ulimit -n, or LimitNOFILE= in the systemd unit)",
                requested,
                self._limit,
                max(1, capacity // len(services)),
                self._needed_fds(services),
            )
        return capacity

    def _needed_fds(self, services: Collection[str]) -> int:
        return len(services) * self._config.limits.max_connections + self._reserved_fds(services)

    def _reserved_fds(self, services: Collection[str]) -> int:
        tls_count = sum(self._config.tls_for(listener) is not None for listener in ("peer", "admin", *services))
        return RESERVED_FDS + tls_count * MAX_PENDING_HANDSHAKES


def extra_peer_fds(member_count: int) -> int:
    """Return the file descriptors that the peers need beyond `RESERVED_FDS`. Each peer has two connections."""
    return 2 * max(0, member_count - MAX_CORE_NODES)


def max_connections_for(limit: int, reserved: int = RESERVED_FDS) -> int:
    """Return how many client connections fit within `limit` open files. At most half of the limit is reserved."""
    return max(1, limit - min(reserved, limit // 2))


def raise_fd_limit(needed: int) -> int:
    """Raise the soft limit toward the hard limit, and return the resulting soft limit. It is never lowered."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = max(needed, PREFERRED_FD_LIMIT)
    if hard != resource.RLIM_INFINITY:
        target = min(target, hard)
    while soft != resource.RLIM_INFINITY and target > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
            return target
        except (OSError, ValueError) as error:
            # macOS starts processes with 256, and enforces its own maximum even if the hard limit is unlimited.
            _log.info("cannot raise the open file limit to %d: %s", target, error)
            target //= 2
    return soft
