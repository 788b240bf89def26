"""Replaces all rows of the Consul store with those of a snapshot from `/v1/snapshot`, through the log.

A snapshot does not fit into one command, so it is *staged* in parts, as ordinary rows that no query reads. The last
command builds a new table from them and replaces the old one, so a restore takes effect completely or not at all. A new
restore discards the parts of an unfinished one, whose remaining commands then fail. The leader discards them too
if no further part arrives (`RestoreTimer`).

The restore gets an index above those of both the store and the snapshot, and becomes the store's `min_index`. No index
is therefore reused, and every blocking query returns.

ro          the ID of the restore that is being staged
rp NUMBER   a part of a record, followed by a byte that tells whether it is the record's last
x           the cluster's secret key for signing snapshots
p           the number of network checks in the cluster's backup, while their probes are paused
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

import msgspec

from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.services.common.table import Rows
from quorate.services.consul.store import acl_rows, catalog_index, catalog_rows, configured_tokens, row_checks
from quorate.services.consul.store.state import ROW_WORK, Command, Failure, Handlers, State

STAGING: Final = b"r"
SIGNING_KEY: Final = b"x"
PROBES_PAUSED: Final = b"p"
_OWNER_KEY: Final = b"ro"
_PARTS: Final = b"rp"
_KEPT: Final = (SIGNING_KEY, PROBES_PAUSED, acl_rows.MODES)
"""These rows describe the cluster and not its data, so a snapshot omits them and a restore keeps them."""
_SUPERSEDED: Final = Failure(500, "failed to restore snapshot: another restore has started, or this one timed out")

_decode_rows: Final = msgspec.msgpack.Decoder(Rows).decode


class BeginRestore(Command, frozen=True, tag=81):
    """Starts staging a snapshot."""

    id: str


class StageRestore(Command, frozen=True, tag=82):
    """Appends a part of a record. A record is a list of rows, whose keys follow those of the previous record."""

    id: str
    data: bytes
    ends_record: bool


class FinishRestore(Command, frozen=True, tag=83):
    """Replaces all rows with the staged ones."""

    id: str
    index: int
    """The index at which the snapshot was saved."""


class AbortRestore(Command, frozen=True, tag=84):
    """Discards the staged parts."""

    id: str


class CreateSigningKey(Command, frozen=True, tag=85):
    """Sets the key for signing snapshots, unless there is one."""

    key: bytes


class ResumeProbes(Command, frozen=True, tag=86):
    """Ends the pause that `pause_probes` began."""


def pause_probes(state: State) -> None:
    """Stop the probes of a cluster that is restored from a backup, because a rehearsal must not reach real hosts."""
    checks = (catalog_rows.decode_check(data) for _, _, data in state.scan(catalog_rows.CHECK_PREFIX))
    if count := sum(bool(check.definition.target) for check in checks if check.is_managed):
        state.table.put(PROBES_PAUSED, state.index, b"%d" % count)


def resume_probes(state: State, command: ResumeProbes) -> None:
    state.delete(PROBES_PAUSED)


def staged_restore_id(state: State) -> str | None:
    """Return the ID of the restore that is being staged, if there is one."""
    row = state.get(_OWNER_KEY)
    return None if row is None else row[1].decode()


def is_saved(key: bytes) -> bool:
    """Return whether a row belongs in a snapshot."""
    return not key.startswith(STAGING) and not key.startswith(_KEPT)


def create_signing_key(state: State, command: CreateSigningKey) -> None:
    if state.get(SIGNING_KEY) is None:
        state.put(SIGNING_KEY, command.key)


def begin_restore(state: State, command: BeginRestore) -> Steps[None]:
    yield from _discard_staged(state)
    state.put(_OWNER_KEY, command.id.encode())


def stage_restore(state: State, command: StageRestore) -> Failure | None:
    if staged_restore_id(state) != command.id:
        return _SUPERSEDED
    state.put(_PARTS + state.next_index.to_bytes(8), command.data + bytes([command.ends_record]))
    return None


def finish_restore(state: State, command: FinishRestore) -> Steps[Failure | None]:
    if staged_restore_id(state) != command.id:
        return _SUPERSEDED
    try:
        restored = yield from _build_state(state, command.index)
    except (ValueError, msgspec.MsgspecError) as error:
        yield from _discard_staged(state)
        return Failure(500, f"failed to restore snapshot: {error}")
    for prefix in _KEPT:
        for key, index, data in state.scan(prefix):
            restored.table.put(key, index, data)
    catalog_index.install(state, restored.table, restored.terms)
    state.index, state.has_changed = max(state.index, command.index), True
    state.min_index = state.next_index
    if state.cluster_format >= acl_rows.ORIGINS_FORMAT:
        yield from configured_tokens.record_old_tokens(state)
    return None


def _build_state(state: State, snapshot_index: int) -> Steps[State]:
    if snapshot_index > row_checks.MAX_INDEX:
        raise ValueError(f"its index {snapshot_index} is too high")
    restored, record, last_key = State(), bytearray(), b""
    for _, _, part in state.scan(_PARTS):
        record += part[:-1]
        yield TURN_WORK
        if not part[-1]:
            continue
        for key, index, data in _decode_rows(record):
            if key <= last_key or not is_saved(key) or not 0 < index <= snapshot_index:
                raise ValueError(f"it has an unexpected row {key[:100]!r} with index {index}")
            restored.table.put(key, index, data)
            last_key = key
            yield ROW_WORK + (len(data) >> 12)
        record = bytearray()
    for key, _, data in restored.scan(b""):
        if not row_checks.is_valid(restored, key, data):
            raise ValueError(f"it has an invalid row {key[:100]!r}")
        catalog_index.update(restored.terms, key, None, data)
        yield ROW_WORK + (len(data) >> 12)
    return restored


def abort_restore(state: State, command: AbortRestore) -> Steps[None]:
    if staged_restore_id(state) == command.id:
        yield from _discard_staged(state)


def _discard_staged(state: State) -> Steps[None]:
    for key, _, _ in state.scan(STAGING):
        state.delete(key)
        yield ROW_WORK


HANDLERS: Final[Handlers] = MappingProxyType(
    {
        CreateSigningKey: create_signing_key,
        BeginRestore: begin_restore,
        StageRestore: stage_restore,
        FinishRestore: finish_restore,
        AbortRestore: abort_restore,
        ResumeProbes: resume_probes,
    }
)
