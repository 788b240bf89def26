"""Assigns a causal context to every slot, and stores adjacent slots with equal contexts as one range.

A dot in a slot's context means: if that update concerned an object in this slot, its effects are known. The statement
is trivially true for the updates of other slots. So a node can number all its updates with one counter, and the slots
of a shard can share one context that has no gaps. When a shard is split, each part keeps a copy.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

import msgspec

from quorate.crdt.context import EMPTY_CONTEXT, CausalContext
from quorate.objects.protocol.slots import SLOT_COUNT

SEALED: Final = 1 << 60
"""A context that has a replica's dots from 1 to this number has all updates that the replica will ever make there."""


class SlotContext(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The causal context of the slots from `start` up to but excluding `end`."""

    start: int
    end: int
    context: CausalContext


class SlotContexts:
    """A mutable mapping from each slot to a causal context, which is initially empty."""

    __slots__ = ("_contexts", "_starts")

    def __init__(self, ranges: Iterable[SlotContext] = ()) -> None:
        self._starts = [0, SLOT_COUNT]
        self._contexts = [EMPTY_CONTEXT]
        for slots in ranges:
            self.add(slots)

    def at(self, slot: int) -> CausalContext:
        return self._contexts[bisect_right(self._starts, slot) - 1]

    def range_at(self, slot: int, start: int, end: int) -> SlotContext:
        """Return the slot's context with the longest range within `start` and `end` that shares it."""
        index = bisect_right(self._starts, slot) - 1
        return SlotContext(max(start, self._starts[index]), min(end, self._starts[index + 1]), self._contexts[index])

    def ranges(self, start: int = 0, end: int = SLOT_COUNT) -> list[SlotContext]:
        """Return the contexts of all slots from `start` to `end`, including empty ones."""
        result = []
        while start < end:
            result.append(self.range_at(start, start, end))
            start = result[-1].end
        return result

    def is_empty(self, start: int = 0, end: int = SLOT_COUNT) -> bool:
        first = self.range_at(start, start, end)
        return first.end == end and not first.context.bounds

    def covers(self, ranges: Iterable[SlotContext]) -> bool:
        """Return whether each slot's context contains the dots that `ranges` lists for that slot."""
        return all(
            ours.context.covers(theirs.context) for theirs in ranges for ours in self.ranges(theirs.start, theirs.end)
        )

    def add(self, slots: SlotContext) -> None:
        """Add dots to the context of each slot in a range."""
        if len(self._contexts) == 1 and slots.end - slots.start == SLOT_COUNT:  # Every write of an unsharded cluster.
            self._contexts[0] = self._contexts[0].union(slots.context)
            return
        first, stop = self._split(slots.start), self._split(slots.end)
        for index in range(first, stop):
            self._contexts[index] = self._contexts[index].union(slots.context)
        self._coalesce(first, stop)

    def clear(self, start: int, end: int) -> None:
        first, stop = self._split(start), self._split(end)
        self._contexts[first:stop] = [EMPTY_CONTEXT] * (stop - first)
        self._coalesce(first, stop)

    def _split(self, slot: int) -> int:
        """Make a range start at the slot, and return its index."""
        index = bisect_right(self._starts, slot) - 1
        if self._starts[index] == slot:
            return index
        self._starts.insert(index + 1, slot)
        self._contexts.insert(index + 1, self._contexts[index])
        return index + 1

    def _coalesce(self, first: int, last: int) -> None:
        """Join each range from index `first` to `last` with its predecessor if their contexts are equal."""
        for index in range(min(last, len(self._contexts) - 1), max(first, 1) - 1, -1):
            if self._contexts[index] == self._contexts[index - 1]:
                del self._starts[index], self._contexts[index]
