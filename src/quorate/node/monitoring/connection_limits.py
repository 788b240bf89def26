"""Logs and reports the services that have reached their connection limit."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from quorate.net.server.connection_budget import ConnectionBudget

_log = logging.getLogger(__name__)

OVERFLOW_WINDOW_MS: Final = 60_000
"""A limit counts as reached for this long after it has cost a connection, because the number of connections varies."""


class ConnectionLimitMonitor:
    """Remembers which services have recently refused or evicted a connection, and warns when one begins to."""

    def __init__(self, budget: ConnectionBudget | None, max_connections: int, now_ms: Callable[[], int]) -> None:
        self._budget = budget
        self._max_connections = max_connections
        self._now_ms = now_ms
        self._overflows: dict[str, tuple[int, int]] = {}
        """The limit and the time of each service's last overflow."""
        if budget is not None:
            budget.on_overflow = self._on_overflow

    def reached_limits(self) -> dict[str, int]:
        """Return the limit of each service that is full or has recently overflowed."""
        return {} if self._budget is None else self._recent() | self._budget.reached_limits(self._max_connections)

    def _recent(self) -> dict[str, int]:
        since_ms = self._now_ms() - OVERFLOW_WINDOW_MS
        return {service: limit for service, (limit, at_ms) in self._overflows.items() if at_ms > since_ms}

    def _on_overflow(self, service: str, limit: int) -> None:
        if service not in self._recent():
            _log.warning("%s has reached its connection limit of %d: refusing or evicting clients", service, limit)
        self._overflows[service] = limit, self._now_ms()
