"""Applies the Consul service's commands, and writes and loads its snapshots: a header, then the rows in chunks."""

from __future__ import annotations

import operator
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import reduce
from types import GeneratorType, MappingProxyType
from typing import Any, Final
from zlib import crc32

import msgspec

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.common.runtime.steps import STEP_ITEMS, Steps
from quorate.common.security.required_credentials import CONSUL_ACL, CONSUL_TOKEN
from quorate.services.common.snapshot_loaders import ChunkLoader
from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.common.table import Rows, Table
from quorate.services.consul.store import (
    acl,
    acl_rows,
    catalog,
    catalog_index,
    configured_tokens,
    events,
    kv,
    kv_rows,
    restore,
    sessions,
    txn,
)
from quorate.services.consul.store.state import READ_BYTES_PER_WORK, Command, Failure, Handlers, State, encode

FORMAT_VERSION: Final = 1
HANDLERS: Final[Handlers] = MappingProxyType(
    {
        **acl.HANDLERS,
        **configured_tokens.HANDLERS,
        **kv.HANDLERS,
        **txn.HANDLERS,
        **catalog.HANDLERS,
        **restore.HANDLERS,
        **events.HANDLERS,
        **sessions.HANDLERS,
    }
)
AnyCommand: Final[Any] = reduce(operator.or_, [*HANDLERS, acl.Unchecked])
_decode_any: Final = msgspec.msgpack.Decoder(AnyCommand).decode
_decode_wrapped: Final = msgspec.msgpack.Decoder(reduce(operator.or_, HANDLERS)).decode
_DELETIONS: Final = (
    kv.DeleteKey,
    kv.DeleteTree,
    kv.DropTombstones,
    sessions.DestroySession,
    sessions.ExpireTimers,
    catalog.Deregister,
    catalog.RemoveService,
    catalog.RemoveCheck,
    catalog.RemoveAgent,
    catalog.RemoveClientAgent,
    acl.DeletePolicy,
    acl.DeleteRole,
    acl.DeleteToken,
    acl.ExpireTokens,
    configured_tokens.WithdrawConfiguredToken,
    configured_tokens.DeleteConfiguredTokens,
    restore.AbortRestore,
)
"""`RemoveCriticalService` is not among them, because a full disk cannot record that the service has recovered."""


def decode_command(data: bytes) -> tuple[Command, int | None]:
    """Return a command and, if it was wrapped in `acl.Unchecked`, the node that has accepted it.

    Raises `UndecodableCommandError`.
    """
    try:
        command = _decode_any(data)
        if isinstance(command, acl.Unchecked):
            return _decode_wrapped(command.command), command.node
    except msgspec.MsgspecError as error:
        raise UndecodableCommandError(f"invalid Consul command: {error}") from error
    return command, None


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """The first chunk of a snapshot of the Consul store."""

    format_version: int
    index: int
    min_index: int
    row_count: int


class RowChunk(msgspec.Struct, frozen=True, array_like=True, tag=2, forbid_unknown_fields=True):
    """A chunk of a snapshot of the Consul store."""

    rows: Rows


class ConsulStore(State):
    """The replicated state machine of the Consul service. Implements `RestorableStore`."""

    def __init__(self) -> None:
        super().__init__()
        catalog_index.install(self, self.table, self.terms)
        self._steps: Steps[Any] | None = None
        """The rest of the command that `apply` has begun."""

    @property
    def format(self) -> int:
        return FORMAT_VERSION

    @property
    def is_applying(self) -> bool:
        """Whether a command is partly applied, so that the store must not be read."""
        return self._steps is not None

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Any]:
        if self._steps is None:
            self.time_ms = time_ms
        results: list[Any] = []
        table = self.table
        work, start_bytes = 0, table.read_bytes
        for data in commands:
            result = self._steps or self._start(data)
            if isinstance(result, GeneratorType):
                self._steps = steps = result
                try:
                    while work + (table.read_bytes - start_bytes) // READ_BYTES_PER_WORK < STEP_ITEMS:
                        work += next(steps)
                    return results
                except StopIteration as stop:
                    self._steps, result = None, stop.value
            if self.has_changed:
                self.has_changed = False
                self.index += 1
            results.append(result)
        return results

    def _start(self, data: bytes) -> Any:
        command, node = decode_command(data)
        if node is not None and acl_rows.get_modes(self).keys() - {node}:
            return Failure(500, "the write was rejected: ACLs have been enabled in the meantime; retry")
        return HANDLERS[type(command)](self, command)

    def is_cleanup(self, data: bytes) -> bool:
        """Implement `ShrinkableStore`."""
        try:
            command, _ = decode_command(data)
        except UndecodableCommandError:
            return False
        if isinstance(command, txn.Transaction):
            return not command.sets_rows() and not any(
                isinstance(each, txn.Operation) and each.verb == "unlock" and self._is_larger(each.key, each.value)
                for each in command.operations
            )
        if isinstance(command, sessions.ReleaseLock):
            return not self._is_larger(command.key, command.value)
        if isinstance(command, catalog.UpdateClientAgent):
            return command.service is None and not command.checks
        return isinstance(command, _DELETIONS)

    def _is_larger(self, key: str, value: bytes) -> bool:
        """Return whether `value` is larger than the key's current one."""
        entry = kv_rows.get_entry(self, key)
        return len(value) > (0 if entry is None else len(entry.value))

    def check_commands(self, commands: Sequence[bytes]) -> None:
        for data in commands:
            decode_command(data)

    def snapshot(self) -> Generator[bytes]:
        chunks = self._snapshot_chunks()
        next(chunks)  # A generator that has not started would neither capture the state nor clean up.
        return chunks

    def _snapshot_chunks(self) -> Generator[bytes]:
        table = self.table
        header = SnapshotHeader(FORMAT_VERSION, self.index, self.min_index, len(table))
        table.begin_snapshot()
        try:
            yield b""
            yield encode(header)
            for rows in table.snapshot():
                yield encode(RowChunk(rows))
        finally:
            table.end_snapshot()

    def restore(self) -> SnapshotLoader:
        return SnapshotLoader(self._install)

    def _install(self, header: SnapshotHeader, table: Table, terms: SortedKeys) -> None:
        catalog_index.install(self, table, terms)
        self.index, self.min_index = header.index, header.min_index
        self._steps, self.has_changed = None, False
        self.commit()

    def current_revision(self) -> int:
        return self.index

    def prepare_restore(self, revision_bump: int) -> None:
        """Skip the indexes that clients may have seen, and pause the probes and the configured tokens."""
        restore.pause_probes(self)
        configured_tokens.prepare_restore(self)
        if revision_bump:
            self.index += revision_bump
            self.min_index = self.index

    def checksum_parts(self) -> Iterator[bytes]:
        return map(encode, self.table.ranges())

    def checksum(self, part: bytes) -> int:
        start, end = msgspec.msgpack.decode(part, type=tuple[bytes, bytes | None])
        return self.table.checksum(start, end, crc32(b"%d %d" % (self.index, self.min_index)))

    @property
    def size_bytes(self) -> int:
        """The size that counts against the storage quota.

        It omits the overhead of tombstones, so that a deletion always frees space. `TombstoneCollector` bounds them.
        """
        return self.table.memory_bytes() - kv_rows.TOMBSTONE_OVERHEAD_BYTES * kv_rows.TOMBSTONES.count(self)

    def stored_credentials(self) -> tuple[str, ...]:
        """Implement `ProtectableStore`."""
        mode = max(acl_rows.get_modes(self).values(), default=acl_rows.Mode.DISABLED)
        names = ((), (CONSUL_ACL,), (CONSUL_ACL, CONSUL_TOKEN))[mode]
        # Until the bootstrap, any client can get the management token. Other tokens change too often for backups.
        return (*names, "consul.bootstrap") if names and self.get(acl_rows.BOOTSTRAP) is not None else names

    def stats(self) -> dict[str, int]:
        pause = self.get(restore.PROBES_PAUSED)
        return {
            "index": self.index,
            "keys": self.count(kv_rows.ENTRIES),
            "sessions": self.count(sessions.SESSIONS),
            "rows": len(self.table),
            "size_bytes": self.size_bytes,
            "outbound_paused": int(pause is not None),
            "outbound_requests": 0 if pause is None else int(pause[1]),
        }


class SnapshotLoader(ChunkLoader[SnapshotHeader, RowChunk]):
    """Rebuilds the Consul store's table from snapshot chunks, and passes it to `install` at the end."""

    def __init__(self, install: Callable[[SnapshotHeader, Table, SortedKeys], None]) -> None:
        super().__init__("the Consul snapshot", SnapshotHeader, RowChunk, FORMAT_VERSION)
        self._install = install
        self._table, self._terms = Table(), SortedKeys()

    def load_chunk(self, header: SnapshotHeader, chunk: RowChunk) -> None:
        self._table.load(chunk.rows)
        for key, _, data in chunk.rows:
            if key.startswith(catalog_index.INDEXED_PREFIXES):
                catalog_index.update(self._terms, key, None, data)

    def install(self, header: SnapshotHeader) -> None:
        if len(self._table) != header.row_count:
            raise ValueError(f"snapshot: expected {header}, found {len(self._table)} rows")
        self._install(header, self._table, self._terms)
