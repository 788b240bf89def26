"""Rate-limits log messages about rejected connections, because rejected clients keep retrying."""

from __future__ import annotations

import asyncio
from typing import Final

LOG_INTERVAL_S: Final = 60.0
MAX_ENTRIES: Final = 256


class RejectionLogThrottle:
    """Decides which of a listener's rejected connections to log, suppressing repeats for the same host and reason."""

    def __init__(self) -> None:
        self._last_logged_s: dict[tuple[str, str], float] = {}
        """The time at which each (host, reason) was last logged."""

    def should_log(self, address: object, reason: str) -> bool:
        """Return False if this host and reason were logged recently.

        Also return False if many different rejections were logged recently, which suggests an attempt to flood the log.
        """
        now_s = asyncio.get_running_loop().time()
        key = (str(address[0]) if isinstance(address, tuple) else "", reason)
        logged_s = self._last_logged_s.get(key)
        if logged_s is not None and now_s - logged_s < LOG_INTERVAL_S:
            return False
        if len(self._last_logged_s) >= MAX_ENTRIES:
            cutoff_s = now_s - LOG_INTERVAL_S
            self._last_logged_s = {
                entry_key: at_s for entry_key, at_s in self._last_logged_s.items() if at_s > cutoff_s
            }
            if len(self._last_logged_s) >= MAX_ENTRIES:
                return False
        self._last_logged_s[key] = now_s
        return True
