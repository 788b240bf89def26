"""Transactions over keys and the catalog. They are atomic, have one index, and read their own writes.

The operations change the store directly. All of them run even after one has failed, because the client receives every
error. The changes are then rolled back.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, TypeAlias

import msgspec

from quorate.common.runtime.steps import Steps
from quorate.services.consul.store import catalog, catalog_rows, kv, kv_rows, sessions
from quorate.services.consul.store.catalog_rows import Check, Node, Service
from quorate.services.consul.store.state import ROW_WORK, Command, Failure, Handlers, RowSource, State, encode

MAX_RESULTS: Final = 10_000
MAX_RESULT_BYTES: Final = 8 << 20
"""These limit the entries that one transaction reads, because every replica holds them in memory."""
WRITE_VERBS: Final = frozenset({"set", "cas", "lock", "unlock", "delete", "delete-cas", "delete-tree"})


class Operation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=1):
    """An operation on a key. The verb decides which of the other fields matter."""

    verb: str
    key: str
    value: bytes = b""
    flags: int = 0
    index: int = 0
    session: str = ""


class NodeOperation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=2):
    """An operation on a node. The row's `modify_index` is the one that `cas` and `delete-cas` expect."""

    verb: str
    row: Node


class ServiceOperation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=3):
    """Like `NodeOperation`, for a service instance."""

    verb: str
    row: Service


class CheckOperation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=4):
    """Like `NodeOperation`, for a check."""

    verb: str
    row: Check


CatalogRow: TypeAlias = Node | Service | Check
CatalogOperation: TypeAlias = NodeOperation | ServiceOperation | CheckOperation
AnyOperation: TypeAlias = Operation | CatalogOperation


class Transaction(Command, frozen=True, tag=6):
    """Applies all of its operations, or none."""

    operations: tuple[AnyOperation, ...]

    def sets_rows(self) -> bool:
        """Return whether the transaction is refused while the storage quota is reached."""
        return any(operation.verb in ("set", "cas", "lock") for operation in self.operations)


class Outcome:
    """The result of a transaction. It has succeeded if there are no errors."""

    def __init__(self) -> None:
        self.entries: list[tuple[str, kv_rows.Entry, int] | CatalogRow] = []
        """The results. That for a key consists of the key, its entry and its ModifyIndex."""
        self.errors: list[tuple[int, str]] = []
        """The position of each failed operation, and the reason."""
        self.size_bytes = 0

    def add(self, key: str, entry: kv_rows.Entry, modify_index: int) -> str | None:
        """Add a result, or return an error if there are too many."""
        self.size_bytes += len(key) + len(entry.value)
        if len(self.entries) >= MAX_RESULTS or (self.entries and self.size_bytes > MAX_RESULT_BYTES):
            return f"the results exceed {MAX_RESULTS} keys or {MAX_RESULT_BYTES} bytes; use /v1/kv with ?recurse"
        self.entries.append((key, entry, modify_index))
        return None

    def charge(self, size_bytes: int) -> str | None:
        """Count catalog rows that the transaction reads or writes, and return an error if there are too many."""
        self.size_bytes += size_bytes
        if self.size_bytes > MAX_RESULT_BYTES:
            return f"the transaction is too large: its rows exceed {MAX_RESULT_BYTES} bytes"
        return None


def quote(text: str) -> str:
    return msgspec.json.encode(text).decode()


def apply_transaction(state: State, command: Transaction) -> Steps[Outcome]:
    outcome = Outcome()
    for position, operation in enumerate(command.operations):
        if not isinstance(operation, Operation):
            continue
        if operation.verb == "lock" and sessions.is_in_lock_delay(state, operation.key):
            outcome.errors.append((position, f"failed to lock key {quote(operation.key)} due to lock delay"))
    if outcome.errors:
        return outcome
    state.begin()
    outcome = yield from _run_operations(state, command.operations)
    if outcome.errors:
        yield from state.roll_back()
    else:
        state.commit()
    return outcome


def _run_operations(state: State, operations: Sequence[AnyOperation]) -> Steps[Outcome]:
    outcome = Outcome()
    for position, operation in enumerate(operations):
        error = None
        if not isinstance(operation, Operation):
            error = yield from _run_catalog_operation(state, operation, outcome)
        elif operation.verb == "delete-tree":
            yield from kv.delete_tree(state, kv.DeleteTree(operation.key))
        elif (write := _WRITES.get(operation.verb)) is not None:
            error = write(state, operation) or _add_result(state, operation, outcome)
        else:
            error = yield from _read(state, operation, outcome)
        if error is not None:
            outcome.errors.append((position, error))
        yield 2 * ROW_WORK
    return outcome


def run_reads(rows: RowSource, operations: Sequence[AnyOperation]) -> Steps[Outcome]:
    """Run operations of which none has a verb in `WRITE_VERBS`."""
    outcome = Outcome()
    for position, operation in enumerate(operations):
        if (error := (yield from _read(rows, operation, outcome))) is not None:
            outcome.errors.append((position, error))
        yield ROW_WORK
    return outcome


def _read(rows: RowSource, operation: AnyOperation, outcome: Outcome) -> Steps[str | None]:
    if not isinstance(operation, Operation):
        return _get_row(rows, operation.row, outcome)
    if operation.verb == "get-tree":
        return (yield from _get_tree(rows, operation.key, outcome))
    if (read := _READS.get(operation.verb)) is None:
        return f"unknown KV verb {quote(operation.verb)}"
    return read(rows, operation) or _add_result(rows, operation, outcome)


def _add_result(state: RowSource, operation: Operation, outcome: Outcome) -> str | None:
    """Add the operation's key to the results if it exists. Only the verbs that get a key return its value."""
    key = operation.key
    row = state.get(kv_rows.row_key(key))
    if row is None:
        return outcome.add(key, kv_rows.Entry(b"", 0, 0), 0) if operation.verb == "get-or-empty" else None
    entry = kv_rows.decode_entry(row[1])
    if operation.verb not in ("get", "get-or-empty"):
        entry = msgspec.structs.replace(entry, value=b"")
    return outcome.add(key, entry, row[0])


def _get_tree(state: RowSource, prefix: str, outcome: Outcome) -> Steps[str | None]:
    for key, modify_index, data in state.scan(kv_rows.row_key(prefix)):
        if error := outcome.add(key[len(kv_rows.ENTRIES) :].decode(), kv_rows.decode_entry(data), modify_index):
            return error
        yield ROW_WORK
    return None


def _set(state: State, operation: Operation) -> str | None:
    cas = operation.index if operation.verb == "cas" else None
    is_set = kv.set_key(state, kv.SetKey(operation.key, operation.value, operation.flags, cas))
    return None if is_set else f"failed to set key {quote(operation.key)}, index is stale"


def _delete(state: State, operation: Operation) -> str | None:
    cas = operation.index if operation.verb == "delete-cas" else None
    is_deleted = kv.delete_key(state, kv.DeleteKey(operation.key, cas))
    return None if is_deleted else f"failed to delete key {quote(operation.key)}, index is stale"


def _lock(state: State, operation: Operation) -> str | None:
    result = sessions.acquire_lock(
        state, sessions.AcquireLock(operation.key, operation.value, operation.flags, operation.session)
    )
    if isinstance(result, Failure):
        return result.message
    return None if result else f"failed to lock key {quote(operation.key)}, lock is already held"


def _unlock(state: State, operation: Operation) -> str | None:
    result = sessions.release_lock(
        state, sessions.ReleaseLock(operation.key, operation.value, operation.flags, operation.session)
    )
    if isinstance(result, Failure):
        return result.message
    if not result:
        return f"failed to unlock key {quote(operation.key)}, lock isn't held, or is held by another session"
    return None


def _get(state: RowSource, operation: Operation) -> str | None:
    return None if kv_rows.modify_index(state, operation.key) else f"key {quote(operation.key)} doesn't exist"


def _check_not_exists(state: RowSource, operation: Operation) -> str | None:
    return f"key {quote(operation.key)} exists" if kv_rows.modify_index(state, operation.key) else None


def _check_index(state: RowSource, operation: Operation) -> str | None:
    key, index = quote(operation.key), kv_rows.modify_index(state, operation.key)
    if not index:
        return f"failed to check index, key {key} doesn't exist"
    if index != operation.index:
        return f"failed index check for key {key}, current modify index {index} != {operation.index}"
    return None


def _check_session(state: RowSource, operation: Operation) -> str | None:
    key, entry = quote(operation.key), kv_rows.get_entry(state, operation.key)
    if entry is None:
        return f"failed to check session, key {key} doesn't exist"
    if entry.session != operation.session:
        found, expected = quote(entry.session), quote(operation.session)
        return f"failed session check for key {key}, current session {found} != {expected}"
    return None


_WRITES: Final[Mapping[str, Callable[[State, Operation], str | None]]] = MappingProxyType(
    {
        "set": _set,
        "cas": _set,
        "lock": _lock,
        "unlock": _unlock,
        "delete": _delete,
        "delete-cas": _delete,
    }
)
_READS: Final[Mapping[str, Callable[[RowSource, Operation], str | None]]] = MappingProxyType(
    {
        "get": _get,
        "get-or-empty": lambda _state, _operation: None,
        "check-not-exists": _check_not_exists,
        "check-index": _check_index,
        "check-session": _check_session,
    }
)
"""These two hold the verbs for a single key. Each function returns its error, or None."""


# --- The catalog ---------------------------------------------------------------------------------


def find_row(source: RowSource, row: CatalogRow) -> CatalogRow | None:
    """Return the stored row that an operation's row identifies. A node's ID takes precedence over its name."""
    if isinstance(row, Service):
        return catalog_rows.get_service(source, row.node, row.id)
    if isinstance(row, Check):
        return catalog_rows.get_check(source, row.node, row.id)
    named = catalog_rows.get_node(source, row.name)
    return named if catalog_rows.has_id(named, row.id) else next(iter(find_nodes_by_id(source, row)), named)


def find_nodes_by_id(source: RowSource, row: Node) -> list[Node]:
    """Return the nodes that an operation's ID can select. An agent's ID is not unique, so it never overrides a name."""
    return [node for node in catalog_rows.nodes_with_id(source, row.id) if not (node.is_agent and row.name)]


def _describe(row: CatalogRow) -> str:
    if isinstance(row, Node):
        return f"node {quote(row.name)}"
    return f"{'service' if isinstance(row, Service) else 'check'} {quote(row.id)} on node {quote(row.node)}"


def _get_row(source: RowSource, row: CatalogRow, outcome: Outcome) -> str | None:
    stored = find_row(source, row)
    if stored is None or (row.id and catalog_rows.fold_case(row.id) != catalog_rows.fold_case(stored.id)):
        return f"{_describe(row)} doesn't exist"
    if (error := outcome.charge(len(encode(stored)))) is None:
        outcome.entries.append(stored)
    return error


def _run_catalog_operation(state: State, operation: CatalogOperation, outcome: Outcome) -> Steps[str | None]:
    """Run an operation by the rules of the catalog endpoints, which cannot change the rows of an agent."""
    verb, row = operation.verb, operation.row
    if verb == "get":
        return _get_row(state, row, outcome)
    old = find_row(state, row)
    if verb == "cas" and row.modify_index != (0 if old is None else old.modify_index):
        return f"failed to set {_describe(row)}, index is stale"
    if verb == "delete-cas" and (old is None or row.modify_index != old.modify_index):
        return f"failed to delete {_describe(row)}, index is stale"
    if verb in ("delete", "delete-cas"):
        return None if old is None else (yield from _delete_row(state, old))
    if isinstance(old, Node) and old.is_agent:
        return f"failed to set {_describe(old)}, which belongs to its agent"
    error = outcome.charge(_copied_bytes(state, row)) or (yield from _set_row(state, row))
    return error or _get_row(state, row, outcome)


def _copied_bytes(state: State, row: CatalogRow) -> int:
    """Return the size of the name and tags that writing an instance copies into its checks."""
    if not isinstance(row, Service):
        return 0
    check_count = state.count(catalog_rows.make_key(catalog_rows.CHECKS_BY_SERVICE, row.node, row.id))
    return check_count * len(encode((row.name, row.tags)))


def _set_row(state: State, row: CatalogRow) -> Steps[str | None]:
    if isinstance(row, Node):
        command = catalog.Register(row)
    elif (node := catalog_rows.get_node(state, row.node)) is None:
        return "Missing node registration"
    elif isinstance(row, Service):
        command = catalog.Register(node, row, skip_node_update=True)
    elif row.service_id and catalog_rows.get_service(state, row.node, row.service_id) is None:
        return "Missing service registration"
    else:
        command = catalog.Register(node, checks=(row,), skip_node_update=True)
    result = yield from catalog.register(state, command)
    return result.message if isinstance(result, Failure) else None


def _delete_row(state: State, row: CatalogRow) -> Steps[str | None]:
    if isinstance(row, Node):
        command = catalog.Deregister(row.name)
    elif isinstance(row, Service):
        command = catalog.Deregister(row.node, service_id=row.id)
    else:
        command = catalog.Deregister(row.node, check_id=row.id)
    result = yield from catalog.deregister(state, command)
    return result.message if isinstance(result, Failure) else None


HANDLERS: Final[Handlers] = MappingProxyType({Transaction: apply_transaction})
