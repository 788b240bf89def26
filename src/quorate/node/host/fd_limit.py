"""Raises the process's open file limit and caps client connections so that they fit within it.

Connections and WAL segments both need file descriptors. A node that used them all for clients could not open its next
WAL segment.
"""

from __future__ import annotations

import dataclasses
import logging
import resource

from quorate.net.tls.server import MAX_PENDING_HANDSHAKES
from quorate.node.config.config import NodeConfig, enable_problem
from quorate.services.registry import SERVICES

_log = logging.getLogger(__name__)

RESERVED_FDS = 384
"""File descriptors reserved for everything but clients: WAL and snapshot files, peers, unauthenticated peer
connections, admin requests, and connections that are about to be rejected. Each TLS listener reserves another
`MAX_PENDING_HANDSHAKES`.
"""
PREFERRED_FD_LIMIT = 65_536
"""The limit is raised to this value even if less is needed, to leave headroom for connection bursts on other
listeners.
"""


def fit_connections_to_fd_limit(config: NodeConfig) -> NodeConfig:
    """Raise the open file limit.

    If `limits.max_connections` still does not fit, warn and return a config that lowers it. Services that can be
    enabled later get their share from the start, because a running service cannot give back its connections.
    """
    services = [name for name in SERVICES if enable_problem(config, name) is None]
    requested, frontend_count = config.limits.max_connections, len(services)
    tls_listener_count = sum(config.tls_for(listener) is not None for listener in ("peer", "admin", *services))
    reserved = RESERVED_FDS + tls_listener_count * MAX_PENDING_HANDSHAKES
    limit = _raise_fd_limit(frontend_count * requested + reserved)
    allowed = max(1, max_connections_for(limit, reserved) // frontend_count)
    if limit == resource.RLIM_INFINITY or requested <= allowed:
        return config
    _log.warning(
        "limits.max_connections = %d is too high: this process may open only %d files, so each service accepts at "
        "most %d clients; raise the limit to %d (ulimit -n, or LimitNOFILE= in the systemd unit)",
        requested,
        limit,
        allowed,
        frontend_count * requested + reserved,
    )
    limits = dataclasses.replace(config.limits, max_connections=allowed)
    return dataclasses.replace(config, limits=limits, requested_limits=config.limits)


def max_connections_for(limit: int, reserved: int = RESERVED_FDS) -> int:
    """Return how many client connections fit within `limit` open files. At most half of the limit is reserved."""
    return max(1, limit - min(reserved, limit // 2))


def _raise_fd_limit(needed: int) -> int:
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
