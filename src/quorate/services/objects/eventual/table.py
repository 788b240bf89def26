"""The deterministic state of a node's eventually consistent objects: their entries and causal contexts.

Objects share the causal context of their slot range, so a deleted object leaves nothing behind. But an object can be
ahead of its range, for example after read repair has merged a peer's state. It then keeps the peer's context as an
*extra context* until the range has caught up, and a deleted object keeps an empty row for that long. This follows
R. Gonçalves et al., "DottedDB: Anti-Entropy without Merkle Trees, Deletes without Tombstones", SRDS 2017.

A delta can also remove an entry whose dot the range context lacks. The range then has the removal's dot, but only the
extra context says what it removed. Such an *early removal* must go to every node that copies the range context.

The table changes only by applying records, so replaying the log restores it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeAlias

import msgspec

from quorate.crdt.context import EMPTY_CONTEXT, CausalContext, Dot, context_of, interval
from quorate.crdt.entries import Entries, Entry, Tally, join
from quorate.objects.protocol.eventual import NO_ENTRIES, StatePart, decode_entries, encode_entries, iterate_entries
from quorate.objects.protocol.slot_contexts import SEALED, SlotContext, SlotContexts
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.common.table import ROW_OVERHEAD_BYTES
from quorate.services.objects.eventual.merkle import MerkleTree, position_of, slot_at, span_of
from quorate.services.objects.eventual.records import (
    DropSlots,
    LoadRows,
    ObjectDelta,
    Patch,
    Record,
    SetIdentity,
    SetViews,
    Update,
    decode_record,
    encode_record,
)
from quorate.services.objects.eventual.views import ViewHistories
from quorate.services.objects.store.commands import object_slot

SNAPSHOT_SLICE_BYTES: Final = 256 << 10
BACKUP_ID_SUFFIX: Final = "x"

AdditionObserver: TypeAlias = Callable[[bytes, int, list[Dot]], None]
"""Receives the key and slot of an object, and the dots of the entries that a merge has added to it."""


class ObjectTable:
    """Holds all eventually consistent objects of one node. It implements `quorate.services.sharded.LocalState`."""

    def __init__(self) -> None:
        self.tree: Final = MerkleTree()
        self.contexts: Final = SlotContexts()
        self.views: Final = ViewHistories()
        self.extra_contexts: Final[dict[bytes, CausalContext]] = {}
        self.early_removals: Final[dict[bytes, CausalContext]] = {}
        """The part of each extra context that deltas have removed."""
        self.reset_keys: Final[dict[bytes, None]] = {}
        """The objects with a tally that has been reset, and that waits for its removal."""
        self.keys: Final = SortedKeys()
        """The objects that exist. A deleted object may still have a row, for its reset tallies or extra context."""
        self.used_bytes = 0
        """The approximate memory of the rows that have entries, which counts toward the quota."""
        self.replica_id = ""
        """If this is empty, the next write chooses a new ID."""
        self.last_dot = 0
        self.sealed: tuple[tuple[int, int], ...] = ()
        """See `SetIdentity.sealed`."""
        self.version = 0
        """The number of records that this process has applied."""
        self.observers: Final[list[AdditionObserver]] = []
        self._only_reset_keys: Final[set[bytes]] = set()
        """The objects whose entries are all reset tallies. They are not in `keys`."""
        self._drop_versions: dict[int, int] = {}
        self._slot_counts: Final[dict[int, int]] = {}
        self._slot_bytes: Final[dict[int, int]] = {}

    # --- reading -----------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes:
        """Return an object's encoded entries."""
        row = self.tree.get(key, position_of(key))
        return NO_ENTRIES if row is None else row[0]

    def hash_of(self, key: bytes) -> int:
        """Return the hash of an object's state, or 0 if it has no row."""
        row = self.tree.get(key, position_of(key))
        return 0 if row is None else row[2]

    def exists(self, key: bytes) -> bool:
        """Return whether an object has an entry that contributes to its value."""
        return bool(self.keys.take(key, key + b"\0", 1))

    def rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the keys and states, including the empty states of objects with an extra context."""
        return ((key, row[0]) for key, row in self.tree.copy().rows(span_of(0, SLOT_COUNT)))

    def context_of(self, key: bytes) -> CausalContext:
        """Return all dots whose effects on an object are known."""
        return self._context_at(key, object_slot(key))

    def _context_at(self, key: bytes, slot: int) -> CausalContext:
        context, extra = self.contexts.at(slot), self.extra_contexts.get(key)
        return context if extra is None else context.union(extra)

    def full_state(self, key: bytes) -> ObjectDelta:
        return ObjectDelta(key, self.get(key), self.context_of(key))

    def includes(self, delta: ObjectDelta) -> bool:
        """Return whether merging the delta would change nothing."""
        context = self.context_of(delta.key)
        return context.covers(delta.context) and self.joined_state(delta) == self.get(delta.key)

    def joined_state(self, delta: ObjectDelta) -> bytes:
        """Return the state that merging the delta would produce."""
        state = self.get(delta.key)
        if state == delta.state:
            return state
        theirs = decode_entries(delta.state)
        part = StatePart(state, theirs, delta.context)
        return part.replaced_with(join(part.entries, self.context_of(delta.key), theirs, delta.context))

    def growth_bytes(self, delta: ObjectDelta) -> int:
        """Return by how much merging the delta would enlarge an object, not counting the tallies that are reset."""
        return _live_bytes(self.joined_state(delta)) - _live_bytes(self.get(delta.key))

    def is_removal(self, delta: ObjectDelta) -> bool:
        """Return whether a delta adds nothing, or less than it removes. Its reset tallies can still take more space."""
        return all(map(_is_reset, decode_entries(delta.state).values())) or self.growth_bytes(delta) < 0

    def patched_state(self, patch: Patch) -> ObjectDelta:
        """Return the full state that a patch describes."""
        entries = decode_entries(self.get(patch.key))
        for dot in patch.removed:
            entries.pop(dot, None)
        entries.update(decode_entries(patch.changed))
        return ObjectDelta(patch.key, encode_entries(entries), patch.context)

    def usage(self, start: int, end: int) -> tuple[int, int]:
        """Return the number of objects in a slot range, and the bytes of their keys and states."""
        slots = [slot for slot in range(start, end) if slot in self._slot_counts]
        return sum([self._slot_counts[slot] for slot in slots]), sum([self._slot_bytes[slot] for slot in slots])

    def was_dropped(self, start: int, end: int, since_version: int) -> bool:
        """Return whether any of these slots was dropped after the table had this `version`."""
        drops = self._drop_versions
        return bool(drops) and any(drops.get(slot, 0) > since_version for slot in range(start, end))

    # --- changing ----------------------------------------------------------------------------

    def apply(self, record: Record) -> None:
        self.version += 1
        if isinstance(record, Update):
            self._update(record)
        elif isinstance(record, SetIdentity):
            self.replica_id, self.last_dot, self.sealed = record.replica_id, record.last_dot, record.sealed
        elif isinstance(record, DropSlots):
            self._drop(record.start, record.end)
        elif isinstance(record, SetViews):
            for history in record.histories:
                self.views.set(history)
        elif isinstance(record, Patch):
            self._update(Update((self.patched_state(record),)))
        else:
            self.extra_contexts.update(record.extra_contexts)
            self.early_removals.update(record.early_removals)
            self.reset_keys.update(dict.fromkeys(record.reset_keys))
            for key, state in record.rows:
                self._store(key, position_of(key), None, state)

    def _update(self, update: Update) -> None:
        # Join under the old contexts. The new ones include the dots of the new entries, which would look removed.
        joined = [self._join(delta) for delta in update.objects]
        for slots in update.contexts:
            self.contexts.add(slots)
            if self.last_dot < (dot := slots.context.highest_of(self.replica_id)) < SEALED:
                self.last_dot = dot
        shared = EMPTY_CONTEXT
        for delta, (position, old, state) in zip(update.objects, joined, strict=True):
            key = delta.key
            if not self.contexts.at(slot_at(position)).covers(delta.context):
                # Anti-entropy gives many objects equal contexts. Sharing them saves most of the memory.
                shared = shared if shared == delta.context else delta.context
                extra = self.extra_contexts.get(key)
                self.extra_contexts[key] = shared if extra is None else extra.union(shared)
                if update.contexts:
                    self._note_early_removals(delta, self.contexts.at(slot_at(position)))
            self._store(key, position, old, None if state == NO_ENTRIES and key not in self.extra_contexts else state)

    def _note_early_removals(self, delta: ObjectDelta, known: CausalContext) -> None:
        entries = decode_entries(delta.state)
        if dots := [dot for dot in delta.context.dots() if dot not in known and dot not in entries]:
            self.early_removals[delta.key] = self.early_removals.get(delta.key, EMPTY_CONTEXT).union(context_of(dots))

    def _join(self, delta: ObjectDelta) -> tuple[int, bytes | None, bytes]:
        """Return the object's position, its stored state if it has a row, and its state after the merge."""
        key = delta.key
        position = position_of(key)
        row = self.tree.get(key, position)
        old = None if row is None else row[0]
        if (old or NO_ENTRIES) == delta.state:
            return position, old, delta.state
        slot = slot_at(position)
        theirs = decode_entries(delta.state)
        part = StatePart(old or NO_ENTRIES, theirs, delta.context)
        ours = part.entries
        entries = join(ours, self._context_at(key, slot), theirs, delta.context)
        for observer in self.observers:
            observer(key, slot, [dot for dot in theirs if dot in entries and dot not in ours])
        state = part.replaced_with(entries)
        if any(_is_reset(entries.get(dot)) for dot in theirs):
            self.reset_keys[key] = None
        elif key in self.reset_keys and _has_reset(ours.values()) and not _has_reset(iterate_entries(state)):
            del self.reset_keys[key]
        return position, old, state

    def _store(self, key: bytes, position: int, old: bytes | None, new: bytes | None) -> None:
        """Replace a row, where None means that there is none. `reset_keys` must already reflect the new state."""
        if old == new:
            return
        self.tree.set(key, position, new)
        self.used_bytes += _quota_bytes(key, new) - _quota_bytes(key, old)
        existed = old is not None and old != NO_ENTRIES and key not in self._only_reset_keys
        exists = new is not None and new != NO_ENTRIES
        self._only_reset_keys.discard(key)
        if new is not None and key in self.reset_keys and all(map(_is_reset, iterate_entries(new))):
            self._only_reset_keys.add(key)
            exists = False
        slot = slot_at(position)
        old_bytes = len(key) + len(old) if existed and old is not None else 0
        new_bytes = len(key) + len(new) if exists and new is not None else 0
        self._slot_bytes[slot] = self._slot_bytes.get(slot, 0) + new_bytes - old_bytes
        if exists != existed:
            self._slot_counts[slot] = self._slot_counts.get(slot, 0) + (1 if exists else -1)
        if exists and not existed:
            self.keys.add(key)
        elif existed and not exists:
            self.keys.remove(key)

    def _drop(self, start: int, end: int) -> None:
        for key, (state, position, _) in [*self.tree.rows(span_of(start, end))]:
            self._store(key, position, state, None)
            self.extra_contexts.pop(key, None)
            self.early_removals.pop(key, None)
            self.reset_keys.pop(key, None)
        self.contexts.clear(start, end)
        self._drop_versions.update(dict.fromkeys(range(start, end), self.version))

    def discard_extra_context(self, key: bytes) -> None:
        """Free an object's extra context if its range has caught up. This needs no record, as no knowledge is lost."""
        extra, position = self.extra_contexts.get(key), position_of(key)
        if extra is not None and self.contexts.at(slot_at(position)).covers(extra):
            del self.extra_contexts[key]
            self.early_removals.pop(key, None)
            if self.get(key) == NO_ENTRIES:
                self._store(key, position, NO_ENTRIES, None)

    def discard_extra_context_for_backup(self, key: bytes, start: int, end: int) -> None:
        """Free an object's extra context in a backup, whose range can never catch up with the old cluster's writers.

        The range context must not claim those writers' dots, because some of them name writes that the backup lacks.
        Each entry that it does not cover therefore moves to the same dot of a new replica ID, which is sealed
        in the slots from `start` to `end`.
        """
        del self.extra_contexts[key]
        self.early_removals.pop(key, None)
        position, state, known = position_of(key), self.get(key), self.contexts.at(object_slot(key))
        entries: Entries = {}
        for dot, entry in decode_entries(state).items():
            if dot not in known:
                dot = dot[0] + BACKUP_ID_SUFFIX, dot[1]
                self.contexts.add(SlotContext(start, end, interval(dot[0], 0, SEALED)))
            entries[dot] = entry
        self._store(key, position, state, encode_entries(entries) if entries else None)

    # --- services.sharded.LocalState ---------------------------------------------------------

    def replay(self, record: bytes) -> None:
        try:
            self.apply(decode_record(record))
        except msgspec.MsgspecError as error:
            raise ValueError(f"invalid record of eventually consistent objects: {error}") from error

    def snapshot(self) -> Iterator[bytes]:
        header: list[Record] = [Update((), tuple([slots for slots in self.contexts.ranges() if slots.context.bounds]))]
        if self.replica_id:
            header.append(SetIdentity(self.replica_id, self.last_dot, self.sealed))
        if histories := [history for history in self.views.ranges() if history.views]:
            header.append(SetViews(histories))
        return _encode_snapshot(
            header, self.rows(), self.extra_contexts.copy(), self.reset_keys.copy(), self.early_removals.copy()
        )


def _encode_snapshot(
    header: list[Record],
    rows: Iterator[tuple[bytes, bytes]],
    extra_contexts: dict[bytes, CausalContext],
    reset_keys: dict[bytes, None],
    early_removals: dict[bytes, CausalContext],
) -> Iterator[bytes]:
    yield from map(encode_record, header)
    record, size_bytes = LoadRows([], {}, []), 0
    for key, state in rows:
        record.rows.append((key, state))
        if key in extra_contexts:
            record.extra_contexts[key] = extra_contexts[key]
        if key in early_removals:
            record.early_removals[key] = early_removals[key]
        if key in reset_keys:
            record.reset_keys.append(key)
        size_bytes += _row_bytes(key, state)
        if size_bytes >= SNAPSHOT_SLICE_BYTES:
            yield encode_record(record)
            record, size_bytes = LoadRows([], {}, []), 0
    if record.rows:
        yield encode_record(record)


def _row_bytes(key: bytes, state: bytes) -> int:
    return ROW_OVERHEAD_BYTES + len(key) + len(state)


def _quota_bytes(key: bytes, state: bytes | None) -> int:
    """Return a row's share of the quota. An empty row has none, because no request can free it.

    It stays forever if its extra context names dots that were lost with their writer's disk.
    """
    return 0 if state is None or state == NO_ENTRIES else _row_bytes(key, state)


def _live_bytes(state: bytes) -> int:
    live = {dot: entry for dot, entry in decode_entries(state).items() if not _is_reset(entry)}
    return len(msgspec.msgpack.encode(live))  # without chunks, whose headers could outweigh a small removal


def _has_reset(entries: Iterable[Entry]) -> bool:
    return any(map(_is_reset, entries))


def _is_reset(entry: object) -> bool:
    return isinstance(entry, Tally) and entry.is_reset()
