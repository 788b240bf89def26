"""The request counts and write latencies that the `srvr`, `stat` and `mntr` commands report."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class ServerStats:
    """Counts a ZooKeeper frontend's requests and watch events, and samples its write latency in milliseconds.

    Most commands complete in the order in which they were submitted, so they need no individual timestamps. A sample
    records the time and the number of commands submitted so far, and ends when that many have completed. Only one
    sample is in progress at a time.
    """

    requests: int = 0
    events: int = 0
    latency_min_ms: int = 0
    latency_max_ms: int = 0
    latency_sum_ms: int = 0
    latency_samples: int = 0
    packets_at_reset: tuple[int, int] = (0, 0)
    """The packets received and sent before the last `srst`. The counts themselves are metrics, which never decrease."""
    trace_mask: int = 306
    """The value of the `gtmk` and `stmk` commands, which starts at ZooKeeper's default. It has no effect, as in a
    ZooKeeper server that does not log at the trace level.
    """
    _submitted: int = 0
    _completed: int = 0
    _sample_sequence: int = 0
    _sample_start_ms: int = 0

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

    def reset(self) -> None:
        """Start the packet counts and latencies that the four-letter commands report from zero."""
        self.packets_at_reset = self.requests, self.requests + self.events
        self.latency_min_ms = self.latency_max_ms = self.latency_sum_ms = self.latency_samples = 0

    def outstanding_commands(self) -> int:
        return self._submitted - self._completed

    def latency_average_ms(self) -> float:
        return self.latency_sum_ms / self.latency_samples if self.latency_samples else 0.0
