"""Rate-limits log messages so that a misbehaving client cannot fill the disk with them."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import Final

MAX_CATEGORIES: Final = 256


class LogLimiter:
    """Limits how many diagnostic log lines of each category are written per time interval.

    A category may depend on the client, as its host does. Lines of further categories are dropped while
    `MAX_CATEGORIES` are in use, which suggests an attempt to flood the log.
    """

    __slots__ = ("_interval_ms", "_max_lines", "_windows")

    def __init__(self, interval_ms: int = 1_000, max_lines: int = 10) -> None:
        self._interval_ms = interval_ms
        self._max_lines = max_lines
        self._windows: dict[Hashable, tuple[float, int]] = {}
        """Maps each category to the start of its current interval and the number of attempts since then."""

    def allow(self, category: Hashable, now_ms: float) -> int | None:
        """Count an attempt to log a line of `category`, and decide whether it may be written.

        Returns:
            `None` if the line must be dropped. Otherwise, the number of lines of this category that were dropped since
            the last one was written.
        """
        if category not in self._windows and len(self._windows) >= MAX_CATEGORIES:
            cutoff_ms = now_ms - self._interval_ms
            self._windows = {key: window for key, window in self._windows.items() if window[0] > cutoff_ms}
            if len(self._windows) >= MAX_CATEGORIES:
                return None
        start_ms, attempts = self._windows.get(category, (now_ms, 0))
        if now_ms - start_ms >= self._interval_ms:
            self._windows[category] = (now_ms, 1)
            return max(0, attempts - self._max_lines)
        self._windows[category] = (start_ms, attempts + 1)
        return 0 if attempts < self._max_lines else None


class RejectionLogThrottle(LogLimiter):
    """Logs a listener's rejected connections once a minute per host and reason, because rejected clients retry."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(interval_ms=60_000, max_lines=1)

    def should_log(self, address: object, reason: str) -> bool:
        host = address[0] if isinstance(address, tuple) else ""
        return self.allow((host, reason), asyncio.get_running_loop().time() * 1_000) is not None
