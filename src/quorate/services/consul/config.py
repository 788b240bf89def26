"""The configuration of the Consul service."""

from __future__ import annotations

from dataclasses import dataclass

from quorate.services.config import ServiceConfig
from quorate.services.settings import int_setting


@dataclass(frozen=True, slots=True)
class ConsulConfig(ServiceConfig):
    """The `[consul]` section. Use the same values on every node."""

    datacenter: str = "dc1"
    """The name of the cluster's only datacenter."""
    max_value_bytes: int = int_setting(512 << 10, 1 << 10, 32 << 20)
    """The maximum size of a value, in bytes. `limits.max_request_bytes` also applies."""
    request_timeout_ms: int = int_setting(7_000, 100, 600_000)
    """Milliseconds that a request may wait for a leader or a quorum."""
