"""Converts a ZooKeeper history to key-value operations for the generic linearizability checker.

The model is `quorate.checking.models.KV`.
"""

from __future__ import annotations

from collections.abc import Iterator

from quorate.checking.history import JsonValue, Operation
from quorate.checking.zookeeper.records import (
    BAD_VERSION,
    NO_NODE,
    NODE_EXISTS,
    OK,
    Call,
    CallType,
    History,
    MultiOp,
)


def to_kv_operations(history: History) -> list[Operation]:
    """Return operations for the calls that have a `process`: writes, and reads that follow a sync.

    An absent key reads as null, so a create becomes a compare-and-set from null, and a set that found no node becomes a
    read of null. A set with an expected version becomes a compare-and-set on the value that the client read at that
    version. The two are equivalent because such nodes are never deleted and values are unique.

    Keys are checked independently, so each operation in a multi gets its own process. Failed multis and reads without a
    reply are omitted.
    """
    operations: list[Operation] = []
    for line, call in enumerate(history.calls, 1):
        if call.process:
            operations.extend(_call_operations(call, line))
    return operations


def _call_operations(call: Call, line: int) -> Iterator[Operation]:
    if call.returned_at is not None and call.code not in (OK, NO_NODE, NODE_EXISTS, BAD_VERSION):
        return
    if call.kind is CallType.MULTI:
        if call.is_ok() or call.is_unknown():
            for op_index, part in enumerate(call.parts):
                if part.kind is not CallType.CHECK:
                    yield _multi_operation(call, part, op_index, line)
    elif call.kind is CallType.GET:
        if call.synced and not call.is_unknown():
            yield _make_operation(call, line, "get", None, call.value if call.is_ok() else None)
    elif call.kind is CallType.SET:
        if call.code == NO_NODE:
            yield _make_operation(call, line, "get", None, None)
        elif call.expected_value is not None:
            yield _make_operation(call, line, "cas", [call.expected_value, call.value], call.code == OK)
        elif call.code == OK:
            yield _make_operation(call, line, "put", call.value, None)
    elif call.kind is CallType.CREATE:
        if call.code in (OK, NODE_EXISTS):
            yield _make_operation(call, line, "cas", [None, call.value], call.code == OK)
    elif call.kind is CallType.DELETE and call.code in (OK, NO_NODE):
        yield _make_operation(call, line, "delete", None, call.code == OK)


def _multi_operation(call: Call, part: MultiOp, op_index: int, line: int) -> Operation:
    process = f"{call.process}/{op_index}"
    argument: JsonValue
    if part.kind is CallType.SET:
        f, argument = "put", part.value
    elif part.kind is CallType.CREATE:
        f, argument = "cas", [None, part.value]
    else:
        f, argument = "delete", None
    result = None if part.kind is CallType.SET else True
    return Operation(process, f, part.path, argument, result, call.invoked_at, call.returned_at, line)


def _make_operation(call: Call, line: int, f: str, argument: JsonValue, result: JsonValue) -> Operation:
    return Operation(call.process, f, call.path, argument, result, call.invoked_at, call.returned_at, line)
