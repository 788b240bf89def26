"""Records which slots a shard owns. The shard's log is the authority for this; the slot map is only a routing hint.

A slot that moves away is first *draining*: the shard still serves it, but grants no new locks in it, so that the
prepared transactions that hold locks there come to an end. The slot is then released, and its rows no longer change.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.shard_map import SlotMove, SlotSpans


class SlotState(enum.IntEnum):
    """A shard's relation to a slot. The values are stored in snapshots."""

    NOT_OWNED = 0
    OWNED = 1
    DRAINING = 2


StateRange: TypeAlias = tuple[int, int, SlotState]
"""The first slot, the slot after the last one, and their state."""

_RUN: Final = re.compile(rb"\x00+|\x01+|\x02+")
"""Matches slots that are not owned too, which is 30 times faster than searching for the next owned one."""


class Ownership:
    """The state of every slot on one shard."""

    __slots__ = ("_states", "has_draining", "owns_all", "released", "slot_count", "version")

    def __init__(self, ranges: Iterable[StateRange] = (), version: int = 0, released: SlotMove | None = None) -> None:
        self._states = bytearray(SLOT_COUNT)
        self.version = version
        """The map version of the newest slot move that this shard took part in."""
        self.released = released
        """The move whose slots this shard has released, until it has purged their rows."""
        self.slot_count = 0
        """The number of slots that are owned, including draining ones."""
        self.owns_all = False
        """Whether `owns` is true for every slot, so that callers need not hash a key to find out."""
        self.has_draining = False
        for start, end, state in ranges:
            self.set_state(start, end, state)

    def owns(self, slot: int) -> bool:
        """Return whether the shard serves the slot, which includes a draining one."""
        return self._states[slot] != 0

    def is_draining(self, slot: int) -> bool:
        return self._states[slot] == SlotState.DRAINING

    def count(self, start: int, end: int, state: SlotState) -> int:
        """Return how many slots in [start, end) have this state."""
        return self._states.count(state, start, end)

    def set_state(self, start: int, end: int, state: SlotState) -> None:
        """Change the state of the slots in [start, end)."""
        assert 0 <= start <= end <= SLOT_COUNT, (start, end)
        self._states[start:end] = bytes([state]) * (end - start)
        self.slot_count = SLOT_COUNT - self._states.count(SlotState.NOT_OWNED)
        self.owns_all = self.slot_count == SLOT_COUNT
        self.has_draining = SlotState.DRAINING in self._states

    def drain(self, move: SlotMove) -> None:
        """Make the slots of a move the only draining ones."""
        self._stop_draining()
        self.set_state(move.start, move.end, SlotState.DRAINING)

    def release(self, move: SlotMove) -> None:
        """Give up the slots of a move, on its source."""
        self._stop_draining()
        self.set_state(move.start, move.end, SlotState.NOT_OWNED)
        self.version, self.released = move.version, move

    def adopt(self, move: SlotMove) -> None:
        """Take over the slots of a move, on its target."""
        self.set_state(move.start, move.end, SlotState.OWNED)
        self.version = move.version

    def _stop_draining(self) -> None:
        """Grant locks in all owned slots again."""
        for start, end, state in self.ranges():
            if state is SlotState.DRAINING:
                self.set_state(start, end, SlotState.OWNED)

    def ranges(self) -> tuple[StateRange, ...]:
        """Return the owned and the draining slots as sorted ranges."""
        return tuple((*run.span(), SlotState(run[0][0])) for run in _RUN.finditer(self._states) if run[0][0])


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
    era: int = 0
    """The revision to which the cluster's latest restore or shard recovery jumped. Session tokens carry it."""
    min_session_era: int = 0
    """Sessions of earlier eras may have seen writes to this store's slots that are lost. It follows moving slots."""

    def with_eras(self, era: int, min_session_era: int) -> RecoveryState:
        """Return a state whose eras are at least these."""
        return msgspec.structs.replace(
            self, era=max(self.era, era), min_session_era=max(self.min_session_era, min_session_era)
        )


def subtract_slots(slots: Iterable[tuple[int, int]], excluded: Iterable[tuple[int, int]] = ()) -> SlotSpans:
    """Return the slots that are not excluded, as sorted spans that do not touch each other."""
    is_included = bytearray(SLOT_COUNT)
    for spans, value in ((slots, b"\1"), (excluded, b"\0")):
        for start, end in spans:
            is_included[start:end] = value * (end - start)
    return tuple(run.span() for run in re.finditer(rb"\x01+", is_included))
