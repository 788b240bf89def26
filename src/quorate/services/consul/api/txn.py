"""The `/v1/txn` endpoint. A transaction that only reads is answered without the log, like any other read."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import Steps, run_to_completion
from quorate.net.http1.messages import HandlerResult, Response
from quorate.services.api import Cost
from quorate.services.consul.api.blocking import Found, Scan, run_if_small
from quorate.services.consul.api.body import TENANCY_FIELDS, Body, decode_body
from quorate.services.consul.api.discovery.catalog import CatalogServiceBody, check_node_id
from quorate.services.consul.api.discovery.definitions import CatalogCheckBody, Name
from quorate.services.consul.api.discovery.json_forms import Json, check_json, node_json, service_json
from quorate.services.consul.api.discovery.permissions import authorize_registration, owner_of
from quorate.services.consul.api.kv import to_pair
from quorate.services.consul.api.large_body import MIN_LARGE_BODY_BYTES
from quorate.services.consul.api.request import MAX_UINT64, Request, Route
from quorate.services.consul.authorizer import ResultFilter
from quorate.services.consul.errors import ConsulError, PermissionDeniedError
from quorate.services.consul.store.catalog_rows import CATALOG_PREFIX, Check, Node, Service, get_node, service_key
from quorate.services.consul.store.kv_rows import ENTRIES, row_key
from quorate.services.consul.store.state import RowSource, State
from quorate.services.consul.store.txn import (
    WRITE_VERBS,
    AnyOperation,
    CatalogOperation,
    CatalogRow,
    CheckOperation,
    NodeOperation,
    Operation,
    Outcome,
    ServiceOperation,
    Transaction,
    find_nodes_by_id,
    find_row,
    run_reads,
)

PATH: Final = "/v1/txn"
MAX_OPERATIONS: Final = 128
MAX_KEY_BYTES: Final = 16 << 10
"""A longer key would not fit into the URL that reads it."""
_PARSE_ERROR: Final = "Failed to parse body: "
_SET_VERBS: Final = ("set", "cas")
_CATALOG_VERBS: Final = (*_SET_VERBS, "get", "delete", "delete-cas")

_Unsigned: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]

# --- Parsing -----------------------------------------------------------------------------------
# In this section, status 500 marks the error of a single operation. Any other status fails the whole request.


class _KeyOperationBody(Body):
    unsupported_fields = TENANCY_FIELDS

    verb: str = ""
    key: str = ""
    value: bytes = b""
    flags: _Unsigned = 0
    index: _Unsigned = 0
    session: str = ""

    def to_operation(self) -> Operation:
        if max(self.flags, self.index) > MAX_UINT64:
            raise ConsulError(400, f"{_PARSE_ERROR}Flags and Index must be less than 2^64")
        if len(self.key.encode()) > MAX_KEY_BYTES:
            raise ConsulError(413, f"the request is too large: a key is longer than {MAX_KEY_BYTES} bytes")
        if not self.key and self.verb != "delete-tree":
            raise ConsulError(500, "Must provide key")
        return Operation(self.verb, self.key, self.value, self.flags, self.index, self.session)


class _NodeBody(Body):
    ignored_fields = ("CreateIndex",)
    unsupported_fields = (*TENANCY_FIELDS, "Locality", "PeerName")

    id: Name = ""
    node: Name = ""
    address: str = ""
    datacenter: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None
    modify_index: _Unsigned = 0


class _ServiceBody(CatalogServiceBody):
    modify_index: _Unsigned = 0


class _CheckBody(CatalogCheckBody):
    modify_index: _Unsigned = 0


class _NodeOperationBody(Body):
    verb: str = ""
    node: _NodeBody = msgspec.field(default_factory=_NodeBody)

    def to_operation(self) -> NodeOperation:
        body = self.node
        _check_target("Node", self.verb, body.node if self.verb in _SET_VERBS else body.node or body.id)
        check_node_id(body.id)
        row = Node(body.node, body.address, body.id, body.tagged_addresses, body.meta, modify_index=body.modify_index)
        return NodeOperation(self.verb, row)


class _ServiceOperationBody(Body):
    verb: str = ""
    node: Name = ""
    service: _ServiceBody = msgspec.field(default_factory=_ServiceBody)

    def to_operation(self) -> ServiceOperation:
        body, node = self.service, self.node
        _check_target("Service", self.verb, node)
        row = body.to_row(node) if self.verb in _SET_VERBS else Service(node, body.id or body.service, body.service)
        return ServiceOperation(self.verb, replace(row, modify_index=body.modify_index))


class _CheckOperationBody(Body):
    verb: str = ""
    check: _CheckBody = msgspec.field(default_factory=_CheckBody)

    def to_operation(self) -> CheckOperation:
        body = self.check
        _check_target("Check", self.verb, body.node)
        return CheckOperation(self.verb, replace(body.to_check(body.node), modify_index=body.modify_index))


class _OperationBody(Body):
    unsupported_fields = ("Session",)

    kv: _KeyOperationBody | None = None
    node: _NodeOperationBody | None = None
    service: _ServiceOperationBody | None = None
    check: _CheckOperationBody | None = None


def _check_target(kind: str, verb: str, node: str) -> None:
    if verb not in _CATALOG_VERBS:
        raise ConsulError(500, f'unknown {kind} verb "{verb}"')
    if not node:
        raise ConsulError(500, "Must provide node")


def _parse_operations(request: Request) -> tuple[list[AnyOperation], Outcome]:
    """Return the valid operations in a request's body, and the errors of the others."""
    try:
        count = len(msgspec.json.decode(request.http.body, type=list[msgspec.Raw]))
    except msgspec.MsgspecError, RecursionError:
        count = 0  # `decode_body` reports the error.
    if count > MAX_OPERATIONS:
        raise ConsulError(413, f"Transaction contains too many operations ({count} > {MAX_OPERATIONS}): too large")
    operations, refusal = list[AnyOperation](), Outcome()
    for item in decode_body(request.http.body, list[_OperationBody], _PARSE_ERROR):
        bodies = [body for body in (item.kv, item.node, item.service, item.check) if body is not None]
        if len(bodies) > 1:
            raise ConsulError(400, f"{_PARSE_ERROR}an operation may have only one of KV, Node, Service and Check")
        if item.node and item.node.node.datacenter not in ("", request.backend.settings.datacenter):
            raise ConsulError(400, f'{_PARSE_ERROR}the only datacenter is "{request.backend.settings.datacenter}"')
        try:
            operations += [body.to_operation() for body in bodies]
        except ConsulError as error:
            if error.status != 500:
                raise
            refusal.errors.append((len(operations) + len(refusal.errors), error.message))
    return operations, refusal


# --- Execution ---------------------------------------------------------------------------------


def transact(request: Request) -> HandlerResult:
    request.check_body_size()
    operations, refusal = _parse_operations(request)
    request.audit_details = [_audit_details(operation) for operation in operations]
    if refusal.errors:
        return _respond(request, refusal)
    if not any(operation.verb in WRITE_VERBS for operation in operations):
        return request.read(partial(_read, request, operations), can_block=False)
    store, scanned_count, has_large_results = request.backend.store, 0, False
    for operation in operations:
        has_large_results |= not isinstance(operation, Operation) or operation.verb.startswith("get")
        if isinstance(operation, Operation) and operation.verb in ("get-tree", "delete-tree"):
            scanned_count += store.count(row_key(operation.key))
    command = Transaction(tuple(operations))
    cost = Cost(len(operations), scanned_count) if len(operations) > 4 or scanned_count else None
    if has_large_results:
        return _write_and_read(request, command, cost)
    if (refusal := _authorize_keys(request, operations)).errors:
        return _respond(request, refusal)
    _check_quota(request, operations)
    return request.write(command, partial(_respond, request), cost)


def _audit_details(operation: AnyOperation) -> dict[str, str]:
    if isinstance(operation, Operation):
        return {"verb": operation.verb[:20], "key": operation.key}
    row = operation.row
    node = row.name if isinstance(row, Node) else row.node
    id_field = {Node: "node_id", Service: "service_id", Check: "check_id"}[type(row)]
    return {"verb": operation.verb, "node": node, id_field: row.id}


def _check_quota(request: Request, operations: Sequence[AnyOperation]) -> None:
    for operation in operations:
        if isinstance(operation, Operation) and operation.verb == "unlock":
            request.backend.check_quota_if_larger(operation.key, operation.value)


async def _write_and_read(request: Request, command: Transaction, cost: Cost | None) -> Response:
    if (refusal := await _authorize_all(request, command.operations)).errors:
        return _respond(request, refusal)
    _check_quota(request, command.operations)
    outcome = await request.submit(command, cost)
    if len(outcome.entries) <= MAX_OPERATIONS and outcome.size_bytes < MIN_LARGE_BODY_BYTES:
        return _respond(request, outcome)
    request.http.set_held_bytes(outcome.size_bytes)
    steps = _render(request, outcome, ResultFilter(request.authorizer))
    return await request.backend.config.scheduler.run(steps, Priority.BULK, request.client)


def _read(request: Request, operations: Sequence[AnyOperation], state: State) -> Found | Scan:
    refusal, index, acl = _authorize_keys(request, operations), state.index, ResultFilter(request.authorizer)

    def build(rows: RowSource) -> Steps[Found]:
        outcome = refusal if refusal.errors else (yield from run_reads(rows, operations))
        response = yield from _render(request, outcome, acl, is_read=True)
        return Found(response, index, is_filtered=acl.is_filtered)

    return run_if_small(state, build) or Scan((ENTRIES, CATALOG_PREFIX), build)


# --- Permissions -------------------------------------------------------------------------------


def _authorize_keys(request: Request, operations: Sequence[AnyOperation]) -> Outcome:
    """Return an outcome with an error for each operation on a key that lacks a permission."""
    refusal, authorizer = Outcome(), request.authorizer
    for position, operation in enumerate(operations):
        # The results of `get-tree` are filtered instead. Any other verb reveals whether its key exists.
        if isinstance(operation, Operation) and operation.verb != "get-tree":
            require = authorizer.require_prefix if operation.verb == "delete-tree" else authorizer.require
            try:
                require("key", operation.key, "write" if operation.verb in WRITE_VERBS else "read")
            except PermissionDeniedError as error:
                _deny(request, refusal, position, error)
    return refusal


async def _authorize_all(request: Request, operations: Sequence[AnyOperation]) -> Outcome:
    """Like `_authorize_keys`, but also for writes to the catalog. The router has waited for a read index."""
    refusal, services = _authorize_keys(request, operations), dict[bytes, Service]()
    for position, operation in enumerate(operations):
        if not isinstance(operation, Operation) and operation.verb != "get":
            await request.backend.pace(request.client)
            try:
                await _authorize_catalog_write(request, operation, services)
            except PermissionDeniedError as error:
                _deny(request, refusal, position, error)
    refusal.errors.sort()
    return refusal


async def _authorize_catalog_write(
    request: Request, operation: CatalogOperation, services: dict[bytes, Service]
) -> None:
    """Require write access to a row and to those that it replaces. `services` collects the instances that are set."""
    row, store, require = operation.row, request.backend.store, request.authorizer.require
    if (old := find_row(store, row)) is not None:
        require(*owner_of(old), "write")
    if isinstance(row, Node):
        # An earlier operation may delete `old`. Another node with the ID, or else the name, then decides.
        for node in find_nodes_by_id(store, row):
            require(*owner_of(node), "write")
        if row.name or old is None:
            require(*owner_of(get_node(store, row.name) or row), "write")
    elif old is None or operation.verb in _SET_VERBS:
        if isinstance(row, Check):
            await authorize_registration(request, services.get(service_key(row.node, row.service_id)), [row])
        else:
            require("service", row.name, "write")
            if operation.verb in _SET_VERBS:
                services[service_key(row.node, row.id)] = row


def _deny(request: Request, refusal: Outcome, position: int, error: PermissionDeniedError) -> None:
    if not refusal.errors:
        request.record_denial(error.message)
    refusal.errors.append((position, request.describe_error(error)))


# --- Responses ---------------------------------------------------------------------------------


def _respond(request: Request, outcome: Outcome) -> Response:
    return run_to_completion(_render(request, outcome, ResultFilter(request.authorizer)))


def _render(request: Request, outcome: Outcome, acl: ResultFilter, *, is_read: bool = False) -> Steps[Response]:
    errors = [{"OpIndex": position, "What": error} for position, error in outcome.errors]
    results = []
    if not errors:
        for entry in outcome.entries:
            data = b""
            if isinstance(entry, tuple):
                if acl.can_read("key", entry[0]):
                    data = msgspec.json.encode({"KV": to_pair(*entry)})
            elif acl.can_read(*owner_of(entry)):
                data = msgspec.json.encode(_row_json(entry, request.backend.settings.datacenter))
            if data:
                results.append(msgspec.Raw(data))
            yield 3 + (len(data) >> 9)
    body: dict[str, Any] = {"Results": None if errors else results, "Errors": errors or None}
    if is_read:
        body |= request.query_metadata(0, acl.is_filtered)
    return request.respond(body, 409 if errors else 200)


def _row_json(row: CatalogRow, datacenter: str) -> Json:
    if isinstance(row, Node):
        return {"Node": node_json(row, datacenter)}
    return {"Service": service_json(row)} if isinstance(row, Service) else {"Check": check_json(row)}


ROUTES: Final = (Route("PUT", PATH, transact),)
