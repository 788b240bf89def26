"""Names gRPC methods in the request metrics, and decides which status codes are the server's fault."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from quorate.net.grpc.api import Method, StreamingMethod
from quorate.net.grpc.status import Code
from quorate.net.server.request_metrics import OperationMetrics, RequestMetrics

_SERVER_FAULTS: Final = frozenset({Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED, Code.INTERNAL, Code.DATA_LOSS})
_INVALID_REQUEST_PREFIXES: Final = ("grpc: ", "cardinality violation", "malformed ", "too many incomplete messages")
"""gRPC reports an oversized or undecodable request with the codes of server faults, so only the message tells them
apart. Otherwise any client could raise a critical alert.
"""


def method_metrics(methods: Mapping[str, Method], metrics: RequestMetrics) -> dict[str, OperationMetrics]:
    """Return the metrics of each method by its path. `/etcdserverpb.KV/Put` is the operation `KV/Put`."""
    return {
        path: metrics.operation(path.rpartition(".")[2], is_long_running=isinstance(method, StreamingMethod))
        for path, method in methods.items()
    }


def count_failure(operation: OperationMetrics, code: Code, received_s: float, message: str = "") -> None:
    """Count a call that ended with a status other than OK."""
    if code is Code.CANCELLED or code is Code.DEADLINE_EXCEEDED:
        operation.count_abandoned(code.name, received_s)
    else:
        operation.count_error(code.name, code in _SERVER_FAULTS and not message.startswith(_INVALID_REQUEST_PREFIXES))
