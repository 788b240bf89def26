"""Exponential backoff with jitter, for the retry loops of clients and nodes."""

from __future__ import annotations

import asyncio
import math

from quorate.common.retry_policy import backoff_delay_s
from quorate.common.runtime.random_source import RandomSource


class RetryDelays:
    """Counts the attempts of one retry loop, and waits between them. The public options are in `retry_policy`."""

    __slots__ = ("_failures", "_initial_s", "_max_s", "_random")

    def __init__(self, initial_s: float, max_s: float, random: RandomSource | None) -> None:
        """Without `random` there is no jitter, which suits a caller that waits for something on its own machine."""
        self._failures = 0
        self._initial_s = initial_s
        self._max_s = max_s
        self._random = random

    def next_delay_s(self) -> float:
        """Return the time to wait before the next attempt, and lengthen the delay after that."""
        self._failures += 1
        return backoff_delay_s(self._initial_s, self._max_s, self._failures, self._random)

    async def sleep(self, deadline_s: float = math.inf) -> None:
        """Wait for the next delay, but at most until the event loop's time is `deadline_s`."""
        await asyncio.sleep(min(self.next_delay_s(), max(0.0, deadline_s - asyncio.get_running_loop().time())))

    def reset(self) -> None:
        """Return to the initial delay, usually after a success."""
        self._failures = 0
