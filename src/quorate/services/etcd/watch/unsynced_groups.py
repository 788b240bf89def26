"""The groups that are behind, and whose turn it is to catch up."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict
from typing import Final

from quorate.services.etcd.watch.watcher_group import Group, Watch

_KEPT_BITS: Final = 3


def common_start(revision: int, present: int) -> int:
    """Where a watch that wants all from a past revision on begins to read: a little before, where others begin too.

    Its way gets at most a quarter longer, and however many watches begin at places of their own, these are few.
    """
    bits = (present - revision).bit_length() - _KEPT_BITS
    return revision >> bits << bits if bits > 0 else revision


class Laggards:
    """They take turns; the next one reads a bounded piece of the history for all its watches together.

    Where it comes to the place of another, they become one and go on together.  So none waits for another's long way,
    and however many watches start wherever in the history, it is read a few times for all of them: what a round of
    turns leaves apart meets by twos in the next, so it is no more often than the logarithm of the number of pieces.
    """

    __slots__ = ("_cursors", "_groups", "_parked", "_turns")

    def __init__(self) -> None:
        self._groups: dict[int, Group] = {}
        """By cursor."""
        self._cursors: list[int] = []
        """In their order."""
        self._turns: OrderedDict[Group, None] = OrderedDict()
        """The next one first.  No dict: that would look for its first item behind all that were taken from there."""
        self._parked: dict[Group, None] = {}
        """Those that have no turn now."""

    def has_turns(self) -> bool:
        return bool(self._turns)

    def add(self, watch: Watch, cursor: int) -> None:
        group = self._groups.get(cursor)
        if group is None:
            group = Group(cursor)
            group.add(watch)
            self._place(group)
            self._turns[group] = None
        else:
            group.add(watch)

    def put(self, group: Group) -> None:
        """A group that had its turn, or has fallen behind: at the end of the line, with the one that is there."""
        group = self.join(group)
        self._place(group)
        self._turns[group] = None

    def park(self, group: Group) -> None:
        """As `put`, but it has no turn until `unpark`."""
        group = self.join(group)
        self._place(group)
        self._parked[group] = None

    def unpark(self) -> None:
        self._turns.update(self._parked)
        self._parked.clear()

    def join(self, group: Group) -> Group:
        """A group of none of these with the one of these that is where it is, if there is one; it is none of them."""
        there = self._groups.get(group.cursor)
        if there is None:
            return group
        self._remove(there)
        return there.join(group)

    def _place(self, group: Group) -> None:
        self._groups[group.cursor] = group
        insort(self._cursors, group.cursor)

    def take(self) -> Group:
        """The group whose turn it is, which is none of these any more."""
        group = next(iter(self._turns))
        self._remove(group)
        return group

    def take_before(self, cursor: int) -> list[Group]:
        """All groups with an earlier cursor, which are none of these any more."""
        groups = [self._groups[early] for early in self._cursors[: bisect_left(self._cursors, cursor)]]
        for group in groups:
            self._remove(group)
        return groups

    def next_cursor(self, cursor: int, otherwise: int) -> int:
        """The cursor of the next group behind this one, where there is one."""
        place = bisect_left(self._cursors, cursor + 1)
        return self._cursors[place] if place < len(self._cursors) else otherwise

    def drop_if_empty(self, group: Group) -> None:
        if group.is_empty() and self._groups.get(group.cursor) is group:
            self._remove(group)

    def _remove(self, group: Group) -> None:
        del self._groups[group.cursor]
        del self._cursors[bisect_left(self._cursors, group.cursor)]
        if self._parked.pop(group, self) is self:
            del self._turns[group]
