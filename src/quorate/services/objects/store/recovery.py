"""Prepares a store for a restore or a shard recovery, and makes the stores agree on slot ownership again.

A recovered store may have missed any number of slot moves, so it starts *suspended*: it owns no slot, and therefore
serves no request and decides no transaction. A `Reconcile` command gives it the slots that the map assigns to it.

The map cannot change during a recovery, but one move may be half done, and its source or target may have forgotten
that. The target's log decides the move. A `Reconcile` without slots first *seals* the target, which then ignores the
rest of the move. If the target had adopted the slots by then, it may have served them, so the move is complete.
Otherwise the source takes them back. It still has their rows, because it purges only moves that the map has recorded.
Their revisions then jump like those of a recovered shard, because a recovered target may have served the slots.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.schema_registry import SchemaFence
from quorate.services.common.shard_map import SlotSpans
from quorate.services.common.table import Table
from quorate.services.objects.store.commands import (
    TIMESTAMP_BYTES,
    Reconcile,
    key_timestamp_ms,
    object_slot,
)
from quorate.services.objects.store.ownership import Ownership, RecoveryState, SlotState, subtract_slots
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult, State


def prepare_restore(store: State, revision_bump: int) -> None:
    """Pause outbound requests and, unless `revision_bump` is 0, give every object a new revision and end all sessions.

    Any object may have been rolled back. The original cluster may have sent or cancelled a pending request since
    the backup, and it may still be running.

    Prepared transactions and decisions are kept, and are resolved as after a crash. `Resolve` does not validate
    again, so the new revisions do not affect it.
    """
    store.outbound_paused, store.outbound_resumed = True, False
    store.set_fence(SchemaFence())  # The restored registry may be older, and would reuse this fence's version.
    if revision_bump:
        store.revision += revision_bump
        _raise_revisions(store, store.objects.keys(b"", None, len(store.objects)), store.revision)
    for key in store.tasks.rows.keys(b"", None, len(store.tasks)):
        store.tasks.mark_possibly_started(key, store.revision)
    era = store.revision if revision_bump else 0  # A bump takes all shards to the same revision.
    store.recovery = msgspec.structs.replace(store.recovery, era=era, min_session_era=era)


def start_epoch(store: State, first_index: int, map_version: int, *, has_data: bool) -> None:
    """Suspend a recovered store, whose new epoch begins at log index and revision `first_index`."""
    prepare_restore(store, max(first_index - store.revision, 1))
    released = store.recovery.suspended_release or store.ownership.released
    store.recovery = msgspec.structs.replace(
        store.recovery,
        first_index=first_index,
        era=first_index,
        min_session_era=first_index,
        sealed_version=map_version,
        suspended_slots=store.held_slots() if has_data else (),
        suspended_release=released,
    )
    store.ownership = Ownership((), store.ownership.version)
    store.recent_writes.reset()


def reconcile(store: State, command: Reconcile, *, is_format_22: bool) -> ApplyResult:
    """Seal the store against the slot moves up to the command's version, and give it the command's slots, if any."""
    state, version, slots = store.recovery, command.version, command.slots
    if not all(0 <= start <= end <= SLOT_COUNT for start, end in slots or ()):
        return Aborted(AbortReason.INVALID_COMMAND)
    if version < state.sealed_version:
        return Aborted(AbortReason.WRONG_SHARD)
    if version > state.sealed_version:
        store.outbound_resumed = False  # The operator has yet to review the tasks of the recovered shards.
    state = state.with_eras(command.era, command.min_revision)
    if slots is None or version == state.reconciled_version:
        store.recovery = msgspec.structs.replace(state, sealed_version=version)
        return store.revision
    held, released = store.held_slots(), state.suspended_release or store.ownership.released
    is_unrecorded = released is not None and released.version > command.map_version
    frozen = [(released.start, released.end)] if released is not None and is_unrecorded else []
    # The map's version reaches that of a `Reconcile` when its recovery finishes, and has reported the lost slots.
    unreported = state.lost_slots if state.reconciled_version > command.map_version else ()
    lost = subtract_slots([*unreported, *subtract_slots(slots, [*held, *frozen])])
    store.recovery = RecoveryState(
        state.first_index, version, version, lost_slots=lost, era=state.era, min_session_era=state.min_session_era
    )
    owned = [(start, end, SlotState.OWNED) for start, end in slots]
    # The mover purges a completed move once the map has recorded it. Until then, the target may still be lost.
    to_purge = released if subtract_slots(frozen, slots) else None
    store.ownership = Ownership(owned, max(store.ownership.version, command.map_version), to_purge)
    _purge_foreign_rows(store, subtract_slots([(0, SLOT_COUNT)], [*slots, *frozen]))
    store.revision = max(store.revision, command.min_revision) + 1
    if command.min_revision and not is_format_22:
        keys = store.objects.keys(b"", None, len(store.objects))
        returned = [key for start, end in frozen for key in keys if start <= object_slot(key) < end]
        _raise_revisions(store, returned, command.min_revision)
    store.recent_writes.reset()
    return store.revision


def _raise_revisions(store: State, keys: Iterable[bytes], revision: int) -> None:
    """Give these objects at least this revision."""
    for key in keys:
        row = store.objects.get(key)
        assert row is not None
        store.objects.put(key, max(row[0], revision), row[1])


def _purge_foreign_rows(store: State, spans: SlotSpans) -> None:
    """Delete the rows of these slots. It scans every table, which only a recovery can afford."""

    def keys(table: Table) -> list[bytes]:
        return table.keys(b"", None, len(table))

    foreign = Ownership([(start, end, SlotState.OWNED) for start, end in spans])
    for key in keys(store.objects):
        if foreign.owns(object_slot(key)):
            store.reindex(key, None)
            store.objects.delete(key)
    stored_ms = {key[TIMESTAMP_BYTES:]: key_timestamp_ms(key) for key in keys(store.results.opaque_index)}
    for start, end in spans:
        store.results.purge(keys(store.results.rows), stored_ms, start, end)
        store.tasks.purge(keys(store.tasks.rows), start, end)
        store.decisions.purge(keys(store.decisions.table), start, end)
        # A slot is released only without locks, so the lost part of the log has resolved these transactions.
        store.prepared.purge(start, end)
