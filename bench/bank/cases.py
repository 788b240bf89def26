"""The kinds of request, and the count of answers."""

from __future__ import annotations

import random
import statistics
import time

ACCOUNTS = 1_000
CASES = ("one", "all", "transfer", "transfer from one", "read strong", "read bounded", "read session", "read eventual")
MAX_AGE_S = 0.5
"""Of bounded reads."""
READ = "SELECT money FROM account WHERE key = $1"
ADD = "UPDATE account SET money = money + $2 WHERE key = $1 RETURNING money"


class Tally:
    """Answers of all connections."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.began_s = self.last_s = self.until_s = 0.0
        self.latencies_s: list[float] = []

    def begin(self) -> None:
        self.began_s = time.perf_counter()
        self.until_s = self.began_s + self._seconds

    def answered(self, asked_s: float) -> None:
        self.last_s = time.perf_counter()
        self.latencies_s.append(self.last_s - asked_s)

    def per_second(self) -> float:
        return len(self.latencies_s) / (self.last_s - self.began_s)

    def __str__(self) -> str:
        percentiles = statistics.quantiles(self.latencies_s, n=100)
        return (
            f"{self.per_second():9,.0f}/s  p50 {percentiles[49] * 1000:6.2f} ms  p99 {percentiles[98] * 1000:6.2f} ms"
        )


def accounts(case: str) -> tuple[str, str]:
    """Two different ones, of which the first is always the same where the case says so."""
    source, distance = int(random.random() * ACCOUNTS), int(random.random() * (ACCOUNTS - 1)) + 1
    if "one" in case:
        source = 0
    return f"a{source}", f"a{(source + distance) % ACCOUNTS}"
