"""A rate limiter that allows bursts."""

from __future__ import annotations


class TokenBucket:
    """A token bucket rate limiter that holds up to `burst` tokens and gains `rate` tokens per second."""

    def __init__(self, burst: int, rate: float) -> None:
        self._burst = burst
        self._rate = rate
        self.tokens = float(burst)
        self._last_refill_s: float | None = None

    def refill(self, now_s: float, bonus_tokens: int = 0) -> None:
        """Add the tokens accrued since the last call, plus `bonus_tokens`. The first call only starts the clock."""
        if self._last_refill_s is not None:
            accrued_tokens = max(0.0, now_s - self._last_refill_s) * self._rate
            self.tokens = min(self.tokens + accrued_tokens + bonus_tokens, self._burst)
        self._last_refill_s = now_s

    def consume(self, count: int = 1) -> bool:
        """Take `count` tokens. Return False if that overdraws the bucket."""
        self.tokens -= count
        return self.tokens >= 0
