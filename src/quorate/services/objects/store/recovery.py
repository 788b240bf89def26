"""The state and the rules with which the stores agree on slot ownership again after a shard was recovered.

A recovered store may have missed any number of slot moves, so it starts *suspended*: it owns no slot, and therefore
serves no request and decides no transaction. A `Reconcile` command gives it the slots that the map assigns to it.

The map cannot change during a recovery, but one move may be half done, and its source or target may have forgotten
that. The target's log decides the move. A `Reconcile` without slots first *seals* the target, which then ignores the
rest of the move. If the target had adopted the slots by then, it may have served them, so the move is complete.
Otherwise the source takes them back. It still has their rows, because it purges only moves that the map has recorded.
Its revision then jumps like that of a recovered shard, because a recovered target may have served the slots.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec

from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.shard_map import SlotMove, SlotSpans


class RecoveryState(msgspec.Struct, frozen=True, array_like=True):
    """The part of an objects store's state that records the latest shard recovery in which it took part."""

    first_index: int = 0
    """The log index and revision at which the shard's epoch began. Lower ones may belong to a lost history."""
    sealed_version: int = 0
    """The slot moves up to this map version are ignored, and so are the `Reconcile` commands of lower versions."""
    reconciled_version: int = 0
    """The version of the last `Reconcile` that assigned slots."""
    suspended_slots: SlotSpans | None = None
    """While the store is suspended, the slots that it owned before."""
    suspended_release: SlotMove | None = None
    """Likewise, its `Ownership.released`."""
    lost_slots: SlotSpans = ()
    """The slots that the store was given in its latest recovery although it did not have their rows."""


def subtract_slots(slots: Iterable[tuple[int, int]], excluded: Iterable[tuple[int, int]] = ()) -> SlotSpans:
    """Return the slots that are not excluded, as sorted spans that do not touch each other."""
    is_included = bytearray(SLOT_COUNT)
    for spans, value in ((slots, b"\1"), (excluded, b"\0")):
        for start, end in spans:
            is_included[start:end] = value * (end - start)
    return tuple(run.span() for run in re.finditer(rb"\x01+", is_included))
