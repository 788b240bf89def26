"""Names ZooKeeper's operations in the request metrics, and decides which error codes are the server's fault."""

from __future__ import annotations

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
_CODE_NAMES: Final = {code.value: code.name for code in ErrorCode}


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
