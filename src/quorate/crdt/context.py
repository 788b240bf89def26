"""Dots, which identify updates, and the causal context, which is the set of dots that a replica has seen.

Each replica numbers its updates 1, 2, 3 and so on, and never uses a number twice. The pair of replica ID and number is
a *dot*. A replica that receives all updates in order can describe the dots that it has seen with a vector clock.
Messages get lost, so a causal context is a vector clock plus the intervals of dots that lie beyond a gap.

Source: P. Almeida, A. Shoker and C. Baquero, "Delta State Replicated Data Types", JPDC 111, 2018, section 7.4.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from quorate.crdt.clocks import VectorClock

Dot: TypeAlias = tuple[str, int]
"""A replica ID, and the number of one of that replica's updates, starting from 1."""


class CausalContext(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An immutable set of dots, stored as intervals. Its size depends on the number of replicas and gaps only."""

    bounds: dict[str, tuple[int, ...]] = {}
    """For each replica, ascending pairs of bounds. `(0, 5, 8, 9)` stands for the dots 1 to 5, and 9."""

    def __contains__(self, dot: Dot) -> bool:
        bounds = self.bounds.get(dot[0])
        return bounds is not None and bisect_left(bounds, dot[1]) % 2 == 1

    def dot_count(self) -> int:
        return sum([sum(bounds[1::2]) - sum(bounds[::2]) for bounds in self.bounds.values()])

    def dots(self) -> list[Dot]:
        """Return all dots. Use it only for a small context, such as that of a delta."""
        return [
            (replica, number)
            for replica, bounds in self.bounds.items()
            for index in range(0, len(bounds), 2)
            for number in range(bounds[index] + 1, bounds[index + 1] + 1)
        ]

    def union(self, other: CausalContext) -> CausalContext:
        """Return the dots that are in either context."""
        bounds = self.bounds.copy()
        for replica, theirs in other.bounds.items():
            ours = bounds.get(replica)
            bounds[replica] = theirs if ours is None else _union(ours, theirs)
        return CausalContext(bounds)

    def covers(self, other: CausalContext) -> bool:
        """Return whether this context contains every dot of the other."""
        for replica, theirs in other.bounds.items():
            ours = self.bounds.get(replica, ())
            for index in range(0, len(theirs), 2):
                position = bisect_left(ours, theirs[index + 1])
                if position % 2 == 0 or ours[position - 1] > theirs[index]:
                    return False
        return True

    def prefix_of(self, replica: str) -> int:
        """Return the largest n for which the replica's dots 1 to n are all present."""
        bounds = self.bounds.get(replica)
        return bounds[1] if bounds is not None and bounds[0] == 0 else 0

    def vector_clock(self) -> VectorClock:
        """Return the dots that precede the first gap of each replica."""
        return VectorClock({replica: self.prefix_of(replica) for replica in self.bounds})

    def highest_of(self, replica: str) -> int:
        """Return the number of the replica's highest dot, or 0."""
        bounds = self.bounds.get(replica)
        return 0 if bounds is None else bounds[-1]


EMPTY_CONTEXT: Final = CausalContext()


def interval(replica: str, after: int, through: int) -> CausalContext:
    """Return the context that holds a replica's dots from `after + 1` to `through`."""
    return CausalContext({replica: (after, through)}) if through > after else EMPTY_CONTEXT


def context_of(dots: Iterable[Dot]) -> CausalContext:
    """Return the context that holds exactly these dots."""
    bounds: dict[str, list[int]] = {}
    for replica, number in sorted(dots):
        pairs = bounds.setdefault(replica, [])
        if pairs and number <= pairs[-1] + 1:
            pairs[-1] = number
        else:
            pairs += (number - 1, number)
    return CausalContext({replica: tuple(pairs) for replica, pairs in bounds.items()})


def _union(left: tuple[int, ...], right: tuple[int, ...]) -> tuple[int, ...]:
    """Return the bounds of the union of two lists of intervals."""
    if len(left) == len(right) == 2 and left[0] <= right[1] and right[0] <= left[1]:
        return min(left[0], right[0]), max(left[1], right[1])
    both = left + right
    bounds: list[int] = []
    for after, through in sorted(zip(both[::2], both[1::2], strict=True)):
        if bounds and after <= bounds[-1]:
            bounds[-1] = max(bounds[-1], through)
        else:
            bounds += (after, through)
    return tuple(bounds)
