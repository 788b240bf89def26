"""The rules by which slots move between the stores of two shards, and the checks of the commands that move them.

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
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.store.commands import (
    OPAQUE_PREFIX,
    Adopt,
    CachedResult,
    MoveCommand,
    StoredTask,
    object_slot,
)
from quorate.services.objects.store.task_index import creation_revision, needs_marker, owner_of, task_slot
from quorate.services.objects.store.two_phase import Decision

_decode_result: Final = msgspec.msgpack.Decoder(CachedResult).decode
_decode_task: Final = msgspec.msgpack.Decoder(StoredTask).decode
_decode_decision: Final = msgspec.msgpack.Decoder(Decision).decode


def cached_result_slot(data: bytes) -> int | None:
    """Return the slot of an encoded `CachedResult`, or None if it has none. `Commit` does not check the encoding."""
    try:
        return _decode_result(data).slot
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None


def cached_result_caller(data: bytes) -> str:
    """Return the caller of an encoded `CachedResult`, which is empty if it has no name."""
    try:
        return _decode_result(data).caller or ""
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return ""


def task_row_slot(data: bytes) -> int:
    return task_slot(_decode_task(data))


def decision_row_slot(data: bytes) -> int:
    return _decode_decision(data).attempt.primary_slot


def merge_results(present: bytes, adopted: bytes) -> bytes:
    """Return the result without a slot that replaces two different results with the same request id."""
    # A result with a slot is newer than one that was already merged.
    for data in (present, adopted):
        if cached_result_slot(data) is not None:
            return msgspec.msgpack.encode(msgspec.structs.replace(_decode_result(data), slot=None))
    return present


def is_valid(command: MoveCommand, shard: ShardId) -> bool:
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
    except (msgspec.MsgspecError, ValueError):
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
