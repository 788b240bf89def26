"""The request counts and write latencies that the `srvr`, `stat` and `mntr` commands report."""

from __future__ import annotations


class ServerStats:
    """Counts a ZooKeeper frontend's requests and watch events, and samples its write latency in milliseconds.

    Most commands complete in the order in which they were submitted, so they need no individual timestamps. A sample
    records the time and the number of commands submitted so far, and ends when that many have completed. Only one
    sample is in progress at a time.
    """

    __slots__ = (
        "_completed",
        "_sample_sequence",
        "_sample_start_ms",
        "_submitted",
        "events",
        "latency_max_ms",
        "latency_min_ms",
        "latency_samples",
        "latency_sum_ms",
        "requests",
    )

    def __init__(self) -> None:
        self.requests = 0
        self.events = 0
        self.latency_min_ms = 0
        self.latency_max_ms = 0
        self.latency_sum_ms = 0
        self.latency_samples = 0
        self._submitted = 0
        self._completed = 0
        self._sample_sequence = 0
        self._sample_start_ms = 0

    def record_submitted(self, count: int, now_ms: int) -> None:
        self._submitted += count
        if self._sample_sequence <= self._completed:
            self._sample_sequence = self._submitted
            self._sample_start_ms = now_ms

    def record_completed(self, count: int, now_ms: int) -> None:
        """Record that `count` commands were applied, rejected or lost."""
        previous = self._completed
        self._completed = previous + count
        if previous < self._sample_sequence <= self._completed:
            latency_ms = now_ms - self._sample_start_ms
            is_first_sample = self.latency_samples == 0
            self.latency_min_ms = latency_ms if is_first_sample else min(latency_ms, self.latency_min_ms)
            self.latency_max_ms = max(latency_ms, self.latency_max_ms)
            self.latency_sum_ms += latency_ms
            self.latency_samples += 1

    def outstanding_commands(self) -> int:
        return self._submitted - self._completed

    def latency_average_ms(self) -> float:
        return self.latency_sum_ms / self.latency_samples if self.latency_samples else 0.0
