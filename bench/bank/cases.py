"""The request types of the bank workload, and its throughput and latency statistics."""

from __future__ import annotations

import random
import statistics
import time

ACCOUNTS = 1_000
CASES = ("one", "all", "transfer", "transfer from one", "read strong", "read bounded", "read session", "read eventual")
MAX_AGE_S = 0.5
"""The maximum staleness of bounded reads."""
READ_SQL = "SELECT money FROM account WHERE key = $1"
ADD_SQL = "UPDATE account SET money = money + $2 WHERE key = $1 RETURNING money"


class LatencyStats:
    """Collects the response latencies of all connections during one measurement."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.started_s = self.last_response_s = self.deadline_s = 0.0
        self.latencies_s: list[float] = []

    def start(self) -> None:
        self.started_s = time.perf_counter()
        self.deadline_s = self.started_s + self._seconds

    def record(self, sent_s: float) -> None:
        self.last_response_s = time.perf_counter()
        self.latencies_s.append(self.last_response_s - sent_s)

    def per_second(self) -> float:
        return len(self.latencies_s) / (self.last_response_s - self.started_s)

    def __str__(self) -> str:
        percentiles = statistics.quantiles(self.latencies_s, n=100)
        return (
            f"{self.per_second():9,.0f}/s  p50 {percentiles[49] * 1000:6.2f} ms  p99 {percentiles[98] * 1000:6.2f} ms"
        )


def pick_accounts(case: str) -> tuple[str, str]:
    """Return two distinct random accounts. In the single-account cases, the first is always the same."""
    source, distance = int(random.random() * ACCOUNTS), int(random.random() * (ACCOUNTS - 1)) + 1
    if "one" in case:
        source = 0
    return f"a{source}", f"a{(source + distance) % ACCOUNTS}"
