"""Converts an etcd history to key-value operations for the generic linearizability checker.

This provides an independent check that does not trust the revisions that servers report. The model is
`quorate.lab.checking.models.KV`.
"""

from __future__ import annotations

from collections.abc import Iterator

from quorate.lab.checking.etcd.records import Call, History
from quorate.lab.checking.history import JsonValue, Operation
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)


def to_kv_operations(history: History) -> list[Operation]:
    """Return key-value operations for the calls that have a `process`.

    These are single-key writes and linearizable reads of the current value.

    Keys are checked independently, so each put in a transaction's success branch becomes an operation with its own
    process. If the transaction compares that key (with a value, or for absence), the put becomes a compare-and-set.
    Otherwise it becomes a plain put, which is omitted if the transaction failed. Reads without a response are omitted.
    """
    operations: list[Operation] = []
    for line, call in enumerate(history.calls, 1):
        if call.process and call.error is None:
            operations.extend(_call_operations(call, line))
    return operations


def _call_operations(call: Call, line: int) -> Iterator[Operation]:
    request, response = call.request, call.response
    if isinstance(request, RangeRequest):
        if isinstance(response, RangeResponse):
            value = response.kvs[0].value.decode() if response.kvs else None
            yield _make_operation(call, line, "get", request.key, None, value)
    elif isinstance(request, PutRequest):
        yield _make_operation(call, line, "put", request.key, request.value.decode(), None)
    elif isinstance(request, DeleteRangeRequest):
        deleted = isinstance(response, DeleteRangeResponse) and response.deleted > 0
        yield _make_operation(call, line, "delete", request.key, None, deleted)
    elif isinstance(request, TxnRequest):
        succeeded = response.succeeded if isinstance(response, TxnResponse) else None
        compares_by_key = {compare.key: compare for compare in request.compare}
        for op_index, op in enumerate(request.success):
            yield from _txn_operations(call, op, compares_by_key, succeeded, (line, op_index))


def _txn_operations(
    call: Call, op: RequestOp, compares_by_key: dict[bytes, Compare], succeeded: bool | None, location: tuple[int, int]
) -> Iterator[Operation]:
    """Yield the operation for one put in a transaction. `succeeded` is `None` if the outcome is unknown."""
    line, op_index = location
    if not op.HasField("request_put"):
        return
    key, value = op.request_put.key, op.request_put.value.decode()
    compare = compares_by_key.get(key)
    if compare is not None:
        old = compare.value.decode() if compare.target == Compare.VALUE else None
        yield _make_operation(call, line, "cas", key, [old, value], bool(succeeded), op_index)
    elif succeeded is not False:
        yield _make_operation(call, line, "put", key, value, None, op_index)


def _make_operation(
    call: Call, line: int, f: str, key: bytes, argument: JsonValue, result: JsonValue, op_index: int | None = None
) -> Operation:
    process = call.process if op_index is None else f"{call.process}/{op_index}"
    return Operation(process, f, key.decode(), argument, result, call.invoked_at, call.returned_at, line)
