"""The latency and the errors of a service's client requests, by operation.

A listener notes `time.perf_counter()` when it receives a request, and records the request when it has the response.
The event loop's clock cannot be used, because uvloop's has a resolution of a millisecond and stands still during an
iteration. Nothing but the metrics depends on these times, so simulations stay deterministic.
"""

from __future__ import annotations

import time
from typing import Final

from quorate.common.runtime.histogram import Histogram

OTHER_OPERATION: Final = "other"
"""Stands for all requests that name no known operation, because clients must not be able to create series."""
MIN_PATIENCE_S: Final = 1.0
"""If a client waits this long for a response and then gives up, the server is at fault."""
_clock_s: Final = time.perf_counter
"""Compiled code looks up an imported function in the module's dictionary for each call, but not a constant."""


class OperationMetrics:
    """The latency histogram and the error counts of one operation."""

    __slots__ = ("errors", "is_long_running", "latency", "name")

    def __init__(self, name: str, is_long_running: bool) -> None:
        self.name = name
        self.is_long_running = is_long_running
        """Whether the client asks to wait, as with a watch or a blocking query. The duration is then no latency."""
        self.latency = Histogram()
        """The durations of all requests, including those that failed."""
        self.errors: dict[tuple[str, bool], int] = {}
        """The number of failed requests, by error code and by whether the server was at fault."""

    def record(self, received_s: float, count: int = 1) -> float:
        """Record the end of `count` requests that were received when `time.perf_counter()` was `received_s`.

        Return their latency in seconds.
        """
        latency_s = _clock_s() - received_s
        self.latency.observe(latency_s, count)
        return latency_s

    def count_error(self, code: str, is_server_fault: bool, count: int = 1) -> None:
        """Count failed requests. The caller also records their end."""
        key = (code, is_server_fault)
        self.errors[key] = self.errors.get(key, 0) + count

    def count_abandoned(self, code: str, received_s: float) -> None:
        """Count a request whose client has disconnected, or has let its deadline pass.

        A server that hangs sends no errors, so this is how its failures are counted. A long-running request normally
        ends this way.
        """
        if not self.is_long_running:
            self.count_error(code, _clock_s() - received_s >= MIN_PATIENCE_S)


class RequestMetrics:
    """The metrics of all operations of one service on one node."""

    def __init__(self) -> None:
        self._operations: dict[tuple[str, bool], OperationMetrics] = {}

    def operation(self, name: str, *, is_long_running: bool = False) -> OperationMetrics:
        """Return the metrics of an operation. The name must come from a fixed set, never from a client."""
        key = (name, is_long_running)
        if key not in self._operations:
            self._operations[key] = OperationMetrics(name, is_long_running)
        return self._operations[key]

    def used_operations(self) -> list[OperationMetrics]:
        """Return the operations that have had a request."""
        return [operation for operation in self._operations.values() if operation.latency.count]
