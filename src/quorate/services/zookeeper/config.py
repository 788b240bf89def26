"""The configuration of the ZooKeeper service."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from quorate.services.config import ServiceConfig
from quorate.services.settings import int_setting


@dataclass(frozen=True, slots=True)
class ZooKeeperConfig(ServiceConfig):
    """The `[zookeeper]` section: settings of the ZooKeeper service. Use the same values on every node.

    The defaults match ZooKeeper's.
    """

    min_session_timeout_ms: int = int_setting(4_000, 100, 86_400_000)
    """The minimum session timeout, in milliseconds. A client that requests less gets this value (ZooKeeper's
    `minSessionTimeout`).
    """
    max_session_timeout_ms: int = int_setting(40_000, 100, 86_400_000)
    """The maximum session timeout, in milliseconds. A client that requests more gets this value (ZooKeeper's
    `maxSessionTimeout`).
    """

    def problems(self, max_command_bytes: int) -> Iterator[tuple[str, object, str]]:
        if self.max_session_timeout_ms < self.min_session_timeout_ms:
            yield (
                "zookeeper.max_session_timeout_ms",
                self.max_session_timeout_ms,
                f"must be at least zookeeper.min_session_timeout_ms ({self.min_session_timeout_ms})",
            )

    def negotiate_timeout(self, requested_ms: int) -> int:
        """Return the session timeout to grant to a client that requests `requested_ms`."""
        return min(max(requested_ms, self.min_session_timeout_ms), self.max_session_timeout_ms)
