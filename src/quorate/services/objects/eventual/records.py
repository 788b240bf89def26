"""The records of a node's log of eventually consistent objects. Snapshots and backups consist of the same records."""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from quorate.crdt.context import CausalContext, Dot
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.services.objects.eventual.views import ViewHistory


class ObjectDelta(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A delta or the full state of one object. Merging it removes the entries that are only in its context."""

    key: bytes
    state: bytes
    """The encoded entries."""
    context: CausalContext


class Update(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Merges deltas into the table, and then adds dots to the contexts of slot ranges."""

    objects: tuple[ObjectDelta, ...] = ()
    contexts: tuple[SlotContext, ...] = ()
    """If there are any, `objects` holds only deltas and no full states."""


class DropSlots(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Discards the objects and contexts of a slot range that other nodes have taken over."""

    start: int
    end: int


class SetIdentity(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Sets the replica ID under which this node writes."""

    replica_id: str
    last_dot: int = 0
    sealed: tuple[tuple[int, int], ...] = ()
    """The sorted slot ranges in which this ID must never write again."""


class LoadRows(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Adds objects from a snapshot to a table that does not have them."""

    rows: list[tuple[bytes, bytes]]
    """Pairs of key and state."""
    extra_contexts: dict[bytes, CausalContext]
    reset_keys: list[bytes]
    """See `ObjectTable.reset_keys`."""
    early_removals: dict[bytes, CausalContext] = {}


class SetViews(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Replaces the view histories of some slot ranges."""

    histories: list[ViewHistory]


class Patch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Merges the full state of a large object, which is given as its difference from the stored state."""

    key: bytes
    changed: bytes
    """The encoded entries that are new or different."""
    removed: list[Dot]
    context: CausalContext


Record: TypeAlias = Update | DropSlots | SetIdentity | LoadRows | SetViews | Patch

encode_record: Final = msgspec.msgpack.Encoder().encode
decode_record: Final = msgspec.msgpack.Decoder(Record).decode
