"""Exponential backoff with jitter, for the retry loops of clients and nodes."""

from __future__ import annotations

import asyncio
import math

from quorate.common.runtime.random_source import RandomSource


class Backoff:
    """The growing delays between the attempts of one operation.

    The upper bound of the delay starts at `initial_s`, and doubles up to `max_s`. Each delay is a random value between
    half of that bound and the bound, so that callers that failed together do not retry together. This is the "equal
    jitter" of Marc Brooker, "Exponential Backoff And Jitter", 2015.
    """

    __slots__ = ("_bound_s", "_initial_s", "_max_s", "_random")

    def __init__(self, initial_s: float, max_s: float, random: RandomSource | None) -> None:
        """Without `random` there is no jitter, which suits a caller that waits for something on its own machine."""
        self._initial_s = self._bound_s = min(initial_s, max_s)
        self._max_s = max_s
        self._random = random

    def next_delay_s(self) -> float:
        """Return the time to wait before the next attempt, and lengthen the delay after that."""
        delay_s = self._bound_s
        self._bound_s = min(2 * self._bound_s, self._max_s)
        return delay_s if self._random is None else delay_s * self._random.randrange(500, 1001) / 1000

    async def sleep(self, deadline_s: float = math.inf) -> None:
        """Wait for the next delay, but at most until the event loop's time is `deadline_s`."""
        await asyncio.sleep(min(self.next_delay_s(), max(0.0, deadline_s - asyncio.get_running_loop().time())))

    def reset(self) -> None:
        """Return to the initial delay, usually after a success."""
        self._bound_s = self._initial_s
