"""The `/v1/txn` endpoint. A transaction that only reads is answered without the log, like any other read."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, Final

import msgspec

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import Steps, run_to_completion
from quorate.net.http1.messages import HandlerResult, Response
from quorate.services.api import Cost
from quorate.services.consul.api.blocking import Found, Scan, run_if_small
from quorate.services.consul.api.body import TENANCY_FIELDS, Body, decode_body
from quorate.services.consul.api.kv import to_pair
from quorate.services.consul.api.large_body import MIN_LARGE_BODY_BYTES
from quorate.services.consul.api.request import MAX_UINT64, Request, Route
from quorate.services.consul.errors import PERMISSION_DENIED, ConsulError
from quorate.services.consul.store.kv_rows import ENTRIES, row_key
from quorate.services.consul.store.state import RowSource, State
from quorate.services.consul.store.txn import WRITE_VERBS, Operation, Outcome, Transaction, run_reads

PATH: Final = "/v1/txn"
MAX_OPERATIONS: Final = 128
MAX_KEY_BYTES: Final = 16 << 10
"""A longer key would not fit into the URL that reads it."""
_PARSE_ERROR: Final = "Failed to parse body: "


class _KeyOperation(Body):
    unsupported_fields = TENANCY_FIELDS

    verb: str = ""
    key: str = ""
    value: bytes = b""
    flags: Annotated[int, msgspec.Meta(ge=0)] = 0
    index: Annotated[int, msgspec.Meta(ge=0)] = 0
    session: str = ""


class _AnyOperation(Body):
    kv: _KeyOperation | None = None
    node: Any = None
    service: Any = None
    check: Any = None
    session: Any = None


def _parse_operations(body: bytes) -> list[Operation]:
    """Return the operations in a request's body. Raise `ConsulError` if it is invalid."""
    try:
        count = len(msgspec.json.decode(body, type=list[msgspec.Raw]))
    except (msgspec.MsgspecError, RecursionError):
        count = 0  # `decode_body` reports the error.
    if count > MAX_OPERATIONS:
        raise ConsulError(413, f"Transaction contains too many operations ({count} > {MAX_OPERATIONS})")
    operations = []
    for item in decode_body(body, list[_AnyOperation], _PARSE_ERROR):
        if any(other is not None for other in (item.node, item.service, item.check, item.session)):
            raise ConsulError(400, "Quorate supports only KV operations in transactions")
        if (kv := item.kv) is not None:
            if max(kv.flags, kv.index) > MAX_UINT64:
                raise ConsulError(400, f"{_PARSE_ERROR}Flags and Index must be less than 2^64")
            if len(kv.key.encode()) > MAX_KEY_BYTES:
                raise ConsulError(413, f"a key is longer than {MAX_KEY_BYTES} bytes")
            operations.append(Operation(kv.verb, kv.key, kv.value, kv.flags, kv.index, kv.session))
    return operations


def transact(request: Request) -> HandlerResult:
    request.check_body_size()
    operations = _parse_operations(request.http.body)
    request.audit_details = [{"verb": operation.verb[:20], "key": operation.key} for operation in operations]
    if not any(operation.verb in WRITE_VERBS for operation in operations):
        return request.read(partial(_read, request, operations), can_block=False)
    if (refusal := _refuse(request, operations)).errors:
        return run_to_completion(_render(request, refusal))
    for operation in operations:
        if operation.verb == "unlock":
            request.backend.check_quota_if_larger(operation.key, operation.value or b"")
    store = request.backend.store
    trees = (operation.key for operation in operations if operation.verb in ("get-tree", "delete-tree"))
    cost = Cost(len(operations), sum(store.count(row_key(prefix)) for prefix in trees))
    command = Transaction(tuple(operations))
    if any(operation.verb.startswith("get") for operation in operations):
        return _write_and_read(request, command, cost)
    return request.write(command, lambda outcome: run_to_completion(_render(request, outcome)), _if_notable(cost))


def _if_notable(cost: Cost) -> Cost | None:
    return cost if cost.operations > 4 or cost.scanned else None


async def _write_and_read(request: Request, command: Transaction, cost: Cost) -> Response:
    outcome = await request.submit(command, _if_notable(cost))
    if len(outcome.entries) <= MAX_OPERATIONS and outcome.size_bytes < MIN_LARGE_BODY_BYTES:
        return run_to_completion(_render(request, outcome))
    request.http.set_held_bytes(outcome.size_bytes)
    return await request.backend.config.scheduler.run(_render(request, outcome), Priority.BULK, request.client)


def _read(request: Request, operations: Sequence[Operation], state: State) -> Found | Scan:
    refusal, index = _refuse(request, operations), state.index
    has_leader = request.backend.group.leadership.leader is not None
    metadata = {"Index": 0, "LastContact": 0, "KnownLeader": has_leader, "ConsistencyLevel": ""}
    if refusal.errors:
        return Found(run_to_completion(_render(request, refusal, **metadata)), index)

    def build(rows: RowSource) -> Steps[Found]:
        outcome = yield from run_reads(rows, operations)
        return Found((yield from _render(request, outcome, **metadata)), index)

    return run_if_small(state, build) or Scan((ENTRIES,), build)


def _refuse(request: Request, operations: Sequence[Operation]) -> Outcome:
    """Return an outcome with an error for each operation that lacks a key or a permission."""
    outcome, authorizer = Outcome(), request.authorizer
    for position, operation in enumerate(operations):
        verb, key = operation.verb, operation.key
        if verb == "delete-tree":
            is_allowed = authorizer.allows_prefix("key", key, "write")
        elif not key:
            outcome.errors.append((position, "Must provide key"))
            continue
        else:
            # The results of `get-tree` are filtered instead. Any other verb reveals whether its key exists.
            is_allowed = verb == "get-tree" or authorizer.allows("key", key, "write" if verb in WRITE_VERBS else "read")
        if not is_allowed:
            outcome.errors.append((position, PERMISSION_DENIED))
    if any(error == PERMISSION_DENIED for _, error in outcome.errors):
        request.record_denial(PERMISSION_DENIED)
    return outcome


def _render(request: Request, outcome: Outcome, **metadata: object) -> Steps[Response]:
    if outcome.errors:
        errors = [{"OpIndex": position, "What": error} for position, error in outcome.errors]
        return request.respond({"Results": None, "Errors": errors, **metadata}, 409)
    allows, results = request.authorizer.allows, []
    for key, entry, modify_index in outcome.entries:
        if allows("key", key, "read"):
            results.append(msgspec.Raw(msgspec.json.encode({"KV": to_pair(key, entry, modify_index)})))
        yield 3 + (len(entry.value) >> 9)
    return request.respond({"Results": results, "Errors": None, **metadata})


ROUTES: Final = (Route("PUT", PATH, transact),)
