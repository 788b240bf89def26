"""Request statistics: the Prometheus metrics, and the counts that `srvr`, `stat` and `mntr` report."""

from __future__ import annotations

import math
from types import MappingProxyType
from typing import Final

from quorate.net.server.request_metrics import OTHER_OPERATION, RequestMetrics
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
_GET_DATA: Final = Op.GET_DATA.value
_NO_NODE: Final = ErrorCode.NO_NODE.value


class ServerStats:
    """Measures a ZooKeeper frontend's requests once, for both the Prometheus metrics and the four-letter commands.

    A pipelined request costs only a few microseconds, so requests are recorded in batches. A batch consists of
    consecutive requests that were received together and have the same operation and outcome. Their replies are written
    together too, so one reading of the clock gives the latency of all of them.
    """

    def __init__(self, metrics: RequestMetrics) -> None:
        self.requests = 0
        self.events = 0
        self.outstanding_commands = 0
        """The commands that were submitted to the group, and have not been applied, rejected or lost yet."""
        self.packets_at_reset = (0, 0)
        """The packets received and sent before the last `srst`. The counts themselves never decrease."""
        self.trace_mask = 306
        """The value of the `gtmk` and `stmk` commands, which starts at ZooKeeper's default. It has no effect, as in a
        ZooKeeper server that does not log at the trace level.
        """
        self._operations = {op.value: metrics.operation(_name(op), is_long_running=op is Op.RECONFIG) for op in Op}
        self._other_operation = metrics.operation(OTHER_OPERATION)
        self._batch_op = 0
        self._batch_code = 0
        self._batch_received_s = 0.0
        self._batch_size = 0
        self._latency_min_s = math.inf
        self._latency_max_s = 0.0
        self._latency_sum_s = 0.0
        self._latency_count = 0

    def add_to_batch(self, op: int, code: int, received_s: float) -> None:
        """Add a request that was answered with `code`. The caller must call `end_batch` before it yields or returns."""
        if op != self._batch_op or code != self._batch_code or received_s != self._batch_received_s:
            self.end_batch()
            self._batch_op = op
            self._batch_code = code
            self._batch_received_s = received_s
        self._batch_size += 1

    def end_batch(self) -> None:
        if self._batch_size:
            self.record(self._batch_op, self._batch_code, self._batch_received_s, self._batch_size)
            self._batch_size = 0

    def end_pass(self, parsed: int, hits: int, misses: int, received_s: float) -> None:
        """End a connection's pass over its input, in which inline getData found `hits` znodes and missed `misses`."""
        self.requests += parsed
        self.end_batch()
        if hits:
            self.record(_GET_DATA, 0, received_s, hits)
        if misses:
            self.record(_GET_DATA, _NO_NODE, received_s, misses)

    def record(self, op: int, code: int, received_s: float, count: int = 1) -> None:
        """Record `count` requests that were answered with `code` just now. `received_s` is a `perf_counter` value."""
        operation = self._operations.get(op, self._other_operation)
        latency_s = operation.record(received_s, count)
        if code:
            operation.count_error(_CODE_NAMES[code], code in _SERVER_FAULTS, count)
        self._latency_min_s = min(self._latency_min_s, latency_s)
        self._latency_max_s = max(self._latency_max_s, latency_s)
        self._latency_sum_s += latency_s * count
        self._latency_count += count

    def record_abandoned(self, op: int, received_s: float) -> None:
        """Record a request whose client has disconnected before the reply."""
        self.record(op, 0, received_s)
        self._operations.get(op, self._other_operation).count_abandoned(ErrorCode.CONNECTION_LOSS.name, received_s)

    def latency_ms(self) -> tuple[int, float, int]:
        """Return the minimum, average and maximum latency since the last `reset`, with the extremes rounded outward."""
        if not self._latency_count:
            return 0, 0.0, 0
        average_ms = 1000 * self._latency_sum_s / self._latency_count
        return math.floor(1000 * self._latency_min_s), average_ms, math.ceil(1000 * self._latency_max_s)

    def reset(self) -> None:
        """Start the packet counts and latencies that the four-letter commands report from zero."""
        self.packets_at_reset = self.requests, self.requests + self.events
        self._latency_min_s = math.inf
        self._latency_max_s = self._latency_sum_s = 0.0
        self._latency_count = 0


def _name(op: Op) -> str:
    """Return ZooKeeper's name for an operation, such as `getData`."""
    first, *others = op.name.split("_")
    return first.lower() + "".join(word if word in ("ACL", "TTL") else word.title() for word in others)
