"""Converts an etcd history to key-value operations for the generic linearizability checker.

This provides an independent check that does not trust the revisions that servers report. The model is
`quorate.checking.models.KV`.
"""

from __future__ import annotations

from collections.abc import Iterator

from quorate.checking.etcd.records import Call, History
from quorate.checking.history import JsonValue, Operation
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)


def to_kv_operations(history: History) -> list[Operation]:
    """Return key-value operations for the calls that have a `process`.

    These are single-key writes and linearizable reads of the current value.

    Keys are checked independently, so each put or delete in a transaction becomes an operation with its own process.
    If it is in the success branch and the transaction compares its key (with a value, or for absence), it becomes a
    compare-and-set. Otherwise it is omitted if the other branch ran. Reads without a response are omitted.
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
        yield from _txn_operations(call, line, request, response if isinstance(response, TxnResponse) else None)


def _txn_operations(call: Call, line: int, request: TxnRequest, response: TxnResponse | None) -> Iterator[Operation]:
    """Yield an operation for each put and delete in a transaction. `response` is `None` if the outcome is unknown."""
    compares_by_key = {compare.key: compare for compare in request.compare}
    branches = [(True, *each) for each in enumerate(request.success)]
    branches += [(False, *each) for each in enumerate(request.failure)]
    for op_index, (is_success_branch, position, op) in enumerate(branches):
        assert not op.HasField("request_txn"), "a nested transaction cannot be converted, so it must have no process"
        if op.HasField("request_put"):
            key, value = op.request_put.key, op.request_put.value.decode()
        elif op.HasField("request_delete_range"):
            key, value = op.request_delete_range.key, None
        else:
            continue
        if is_success_branch and (compare := compares_by_key.get(key)) is not None:
            old = compare.value.decode() if compare.target == Compare.VALUE else None
            yield _make_operation(call, line, "cas", key, [old, value], bool(response and response.succeeded), op_index)
        elif response is not None and response.succeeded != is_success_branch:
            continue
        elif value is not None:
            yield _make_operation(call, line, "put", key, value, None, op_index)
        else:
            deleted = response is not None and response.responses[position].response_delete_range.deleted > 0
            yield _make_operation(call, line, "delete", key, None, deleted, op_index)


def _make_operation(
    call: Call, line: int, f: str, key: bytes, argument: JsonValue, result: JsonValue, op_index: int | None = None
) -> Operation:
    process = call.process if op_index is None else f"{call.process}/{op_index}"
    return Operation(process, f, key.decode(), argument, result, call.invoked_at, call.returned_at, line)
