"""Request statistics: the Prometheus metrics, and the counts that `srvr`, `stat` and `mntr` report."""

from __future__ import annotations

from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from quorate.net.server.request_metrics import OTHER_OPERATION, OperationMetrics, RequestMetrics
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import Op

_SERVER_FAULTS: Final = frozenset(
    {
        ErrorCode.SYSTEM_ERROR,
        ErrorCode.CONNECTION_LOSS,
        ErrorCode.OPERATION_TIMEOUT,
        ErrorCode.REQUEST_TIMEOUT,
        ErrorCode.NOT_READ_ONLY,
        ErrorCode.QUOTA_EXCEEDED,
    }
)
_CODE_NAMES: Final = MappingProxyType({code.value: code.name for code in ErrorCode})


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


class MetricsByOp(dict[int, OperationMetrics]):
    """Maps an operation code to its metrics, which have ZooKeeper's name for it, such as `getData`."""

    def __init__(self, metrics: RequestMetrics) -> None:
        for op in Op:
            first, *others = op.name.split("_")
            name = first.lower() + "".join(word if word in ("ACL", "TTL") else word.title() for word in others)
            self[op.value] = metrics.operation(name, is_long_running=op is Op.RECONFIG)
        self._other = metrics.operation(OTHER_OPERATION)

    def __missing__(self, op: int) -> OperationMetrics:
        return self._other


def count_error(operation: OperationMetrics, code: int) -> None:
    operation.count_error(_CODE_NAMES[code], code in _SERVER_FAULTS)
