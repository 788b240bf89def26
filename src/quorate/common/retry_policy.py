"""The retry options that queues and activities share: `attempts`, and `backoff=quorate.Backoff(...)`.

A job or task stores its number of failures, and the process that records a failure computes the delay from it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from quorate.common.duration import Duration, to_seconds
from quorate.common.runtime.random_source import RandomSource

MAX_DELAY_S: Final = 365 * 86_400


def backoff_delay_s(initial_s: float, max_s: float, failures: int, random: RandomSource | None) -> float:
    """Return the delay after a number of consecutive failures.

    The upper bound of the delay starts at `initial_s`, and doubles up to `max_s`. Each delay is a random value between
    half of that bound and the bound, so that callers that failed together do not retry together. This is the "equal
    jitter" of Marc Brooker, "Exponential Backoff And Jitter", 2015.
    """
    doublings = min(max(failures - 1, 0), 1000)  # a higher power would overflow
    delay_s = min(initial_s * 2.0**doublings, max_s)
    return delay_s if random is None else delay_s * random.randrange(500, 1001) / 1000


@dataclass(frozen=True, init=False)
class Backoff:
    """The delays between the attempts of a queue's job or of an activity. The delay doubles after each failure.

    Args:
        initial: Seconds or a `timedelta` before the first retry. With 0, every retry starts at once.
        maximum: The longest delay, in seconds or as a `timedelta`. Pass the same value as `initial` for a fixed delay.
        jitter: Shorten each delay randomly by up to half, so that attempts that failed together spread out.

    Raises:
        ValueError: A delay is negative or longer than a year, or `initial` is above `maximum`.

    Example:
        ```python
        client.queue("emails", attempts=10, backoff=quorate.Backoff(initial=5, maximum=timedelta(minutes=10)))
        ```
    """

    initial: float
    """Seconds before the first retry."""
    maximum: float
    """The longest delay in seconds."""
    jitter: bool
    """Whether delays are shortened randomly."""

    def __init__(self, initial: Duration = 1, maximum: Duration = 3600, *, jitter: bool = True) -> None:
        for name, delay in ("initial", initial), ("maximum", maximum):
            delay_s = to_seconds(delay)
            if not isinstance(delay_s, int | float) or not 0 <= delay_s <= MAX_DELAY_S:
                raise ValueError(f"Backoff({name}={delay!r}): expected seconds or a timedelta, from 0 to one year")
            object.__setattr__(self, name, float(delay_s))
        if self.initial > self.maximum:
            raise ValueError(f"Backoff(initial={initial!r}) is above maximum={maximum!r}: pass a higher maximum")
        if not isinstance(jitter, bool):
            raise ValueError(f"Backoff(jitter={jitter!r}): expected True or False")
        object.__setattr__(self, "jitter", jitter)


DEFAULT_ATTEMPTS: Final = 5
DEFAULT_BACKOFF: Final = Backoff()


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How often and when a failed job or task is retried. Invalid options raise `ValueError` or `TypeError`."""

    attempts: int | None
    backoff: Backoff

    def __post_init__(self) -> None:
        if self.attempts is not None and (type(self.attempts) is not int or not 1 <= self.attempts < 1 << 31):
            raise ValueError(f"attempts={self.attempts!r}: expected at least 1 attempt, or None for no limit")
        if not isinstance(self.backoff, Backoff):
            raise TypeError(f"backoff={self.backoff!r}: expected a policy such as quorate.Backoff(initial=5)")

    def delay_s(self, failures: int, random: RandomSource) -> float | None:
        """Return the delay after this number of failed attempts, or None if no attempt is left."""
        if self.attempts is not None and failures >= self.attempts:
            return None
        backoff = self.backoff
        return backoff_delay_s(backoff.initial, backoff.maximum, failures, random if backoff.jitter else None)
