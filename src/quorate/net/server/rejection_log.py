"""Which refusals are worth a line in the log: whoever is refused tries again and again."""

from __future__ import annotations

import asyncio
from typing import Final

LOG_INTERVAL_S: Final = 60.0
MAX_REMEMBERED: Final = 256


class Refusals:
    """Of one listener."""

    def __init__(self) -> None:
        self._logged_s: dict[tuple[str, str], float] = {}
        """When a refusal (host, reason) was last logged."""

    def is_news(self, where: object, reason: str) -> bool:
        """False where the same host was refused for the same reason a short while ago.

        And where a great many were, for whatever reasons: they are somebody's who fills the log.
        """
        now_s = asyncio.get_running_loop().time()
        refusal = (str(where[0]) if isinstance(where, tuple) else "", reason)
        logged_s = self._logged_s.get(refusal)
        if logged_s is not None and now_s - logged_s < LOG_INTERVAL_S:
            return False
        if len(self._logged_s) >= MAX_REMEMBERED:
            since_s = now_s - LOG_INTERVAL_S
            self._logged_s = {refused: at_s for refused, at_s in self._logged_s.items() if at_s > since_s}
            if len(self._logged_s) >= MAX_REMEMBERED:
                return False
        self._logged_s[refusal] = now_s
        return True
