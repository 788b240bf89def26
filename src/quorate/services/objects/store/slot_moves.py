"""Checks and applies the commands with which slots move between the stores of two shards.

1. If prepared transactions hold locks in the slots, the source logs `Drain`, and waits until they are resolved.
2. The source logs `Release`. No shard owns the slots now, so their rows are frozen.
3. The target logs the rows in `Adopt` commands. The last one makes it the owner.
4. When the slot map has recorded the move, the source logs `Purge` commands, which delete its copy.

The target does not track which parts have arrived. Frozen rows do not change, so a part may be applied repeatedly and
in any order, and the sender marks a part as the last only when all others were applied. Moves happen one at a time in
the order of their versions, so `Ownership.version` identifies every part that arrives after the last one.

Frozen results and abort records can still expire on the source. The last part therefore carries the source's evicted
ranges and clock, with which the target rejects the same requests. The target keeps its own horizon, or a source with a
fast clock would expire the target's results. Rows keep their revisions, and the target continues above the source's, so
an object never has the same revision twice.

A cancelled reshard ends with a `Release` of no slots, unless the source has released a batch already. That uses up the
move's version, so a later leader that has not learned of the cancellation cannot release anything.

Rows in slots that are not owned stay in the ordinary tables, and every reader checks ownership. A shard adopts nothing
until it has purged, so a slot that returns never meets its old rows.

A result without a slot is copied to the target and never purged. Such a result arises when two shards have each
accepted the same request id for different slots: only one result can be kept, and it must prevent both requests from
running again, wherever their slots go, until the later retention has ended.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.shard_map import ShardId, SlotMove
from quorate.services.objects.store.commands import (
    OPAQUE_PREFIX,
    Adopt,
    MoveCommand,
    Purge,
    Release,
    StoredTask,
    object_slot,
    time_prefix,
)
from quorate.services.objects.store.ownership import SlotState
from quorate.services.objects.store.result_cache import cached_result_slot
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult, State
from quorate.services.objects.store.task_index import creation_revision, needs_marker, owner_of, task_slot
from quorate.services.objects.store.two_phase import Decision

_decode_task: Final = msgspec.msgpack.Decoder(StoredTask).decode
_decode_decision: Final = msgspec.msgpack.Decoder(Decision).decode


def task_row_slot(data: bytes) -> int:
    return task_slot(_decode_task(data))


def decision_row_slot(data: bytes) -> int:
    return _decode_decision(data).attempt.primary_slot


def check_row_encodings(part: Adopt) -> None:
    """Raise the decoder's error if a task or a decision does not decode."""
    for _, _, data in part.tasks:
        _decode_task(data)
    for _, _, data in part.decisions:
        _decode_decision(data)


def apply_move(store: State, command: MoveCommand) -> ApplyResult:
    """Apply a `Drain`, `Release`, `Adopt` or `Purge`, unless it is invalid or belongs to an earlier move."""
    if not _is_valid(command, store.shard):
        return Aborted(AbortReason.INVALID_COMMAND)
    ownership, move = store.ownership, command.move
    if isinstance(command, Purge):
        return _purge(store, command) if move == ownership.released else store.revision
    if move.version <= max(ownership.version, store.recovery.sealed_version):
        is_repeated = isinstance(command, Adopt) or move == ownership.released
        return store.revision if is_repeated else Aborted(AbortReason.WRONG_SHARD)
    if ownership.released is not None:
        return Aborted(AbortReason.LOCKED)
    foreign_count = ownership.count(move.start, move.end, SlotState.NOT_OWNED)
    if foreign_count != (move.end - move.start if isinstance(command, Adopt) else 0):
        return Aborted(AbortReason.WRONG_SHARD)
    if isinstance(command, Adopt):
        return _adopt(store, command)
    if isinstance(command, Release):
        return _release(store, move)
    ownership.drain(move)
    return store.revision


def _release(store: State, move: SlotMove) -> ApplyResult:
    if store.prepared.touches(move.start, move.end):
        return Aborted(AbortReason.LOCKED)
    store.ownership.release(move)
    store.revision += 1
    store.recent_writes.reset()  # Watches must follow their objects to the target.
    return store.revision


def _adopt(store: State, part: Adopt) -> int:
    for row in part.objects:
        store.reindex(row[0], row[2])
        store.objects.put(*row)
    for key, revision, data in part.results:
        store.results.adopt(key, revision, data, time_prefix(part.stored_ms.get(key, 0)))
    store.tasks.adopt(part.tasks)
    store.decisions.adopt(part.decisions)
    if (source := part.source) is not None:
        store.revision = max(store.revision, source.revision)
        store.clock_ms = max(store.clock_ms, source.clock_ms)
        for start_ms, end_ms in source.evicted:
            store.results.evicted.add(start_ms, end_ms)
        store.time_ms = store.results.evicted.next_free_ms(store.time_ms)
        store.inherit_outbound_pause(source.outbound_paused)
        store.advance_fence(source.fence)
        store.recovery = store.recovery.with_eras(source.era, source.min_session_era)
        store.ownership.adopt(part.move)
    store.revision += 1
    return store.revision


def _purge(store: State, command: Purge) -> int:
    start, end = command.move.start, command.move.end
    for key in command.objects:
        if store.objects.get(key) is not None and start <= object_slot(key) < end:
            store.reindex(key, None)
            store.objects.delete(key)
    store.results.purge(command.results, command.stored_ms, start, end)
    store.tasks.purge(command.tasks, start, end)
    store.decisions.purge(command.decisions, start, end)
    if command.is_last:
        store.ownership.released = None
    store.revision += 1
    return store.revision


def _is_valid(command: MoveCommand, shard: ShardId) -> bool:
    """Return whether a command is meant for this shard, and carries only well-formed rows of its slots."""
    move = command.move
    if not 0 <= move.start <= move.end <= SLOT_COUNT or move.source == move.target:
        return False
    if move.start == move.end and isinstance(command, Adopt):
        return False
    if not isinstance(command, Adopt):
        return move.source == shard
    try:
        return move.target == shard and _has_valid_rows(command)
    except ValueError:
        return False


def _has_valid_rows(part: Adopt) -> bool:
    slots = [object_slot(key) for key, _, _ in part.objects]
    slots += [slot for _, _, data in part.results if (slot := cached_result_slot(data)) is not None]
    slots += [decision_row_slot(data) for _, _, data in part.decisions]
    for key, _, data in part.tasks:
        task = _decode_task(data)
        owner_of(task)
        if needs_marker(task) or not 0 <= creation_revision(key) < 1 << 64:
            return False
        slots.append(task_slot(task))
    has_times = all(key < OPAQUE_PREFIX or key in part.stored_ms for key, _, _ in part.results)
    return has_times and (not slots or (part.move.start <= min(slots) and max(slots) < part.move.end))
