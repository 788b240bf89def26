"""Exponential backoff with jitter, for the retry loops of clients and nodes."""

from __future__ import annotations

import asyncio
import math

from quorate.common.runtime.random_source import RandomSource


def backoff_delay_s(initial_s: float, max_s: float, failures: int, random: RandomSource | None) -> float:
    """Return the delay after a number of consecutive failures.

    The upper bound of the delay starts at `initial_s`, and doubles up to `max_s`. Each delay is a random value between
    half of that bound and the bound, so that callers that failed together do not retry together. This is the "equal
    jitter" of Marc Brooker, "Exponential Backoff And Jitter", 2015.
    """
    doublings = min(max(failures - 1, 0), 1000)  # a higher power would overflow
    delay_s = min(initial_s * 2.0**doublings, max_s)
    return delay_s if random is None else delay_s * random.randrange(500, 1001) / 1000


class Backoff:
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
