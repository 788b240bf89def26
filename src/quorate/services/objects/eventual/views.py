"""The replica sets that a slot has had, which a node must remember so that quorums overlap across changes.

A *view* is one replica set. Each node keeps a *history* of the views that it has seen for each slot. The history is
*settled* if it holds only the current view, and the earlier views no longer matter: the node has copied their writes
or, if it is not a replica, knows that a quorum of the replicas has. Only settled voters count toward a quorum.
`repair.catch_up` settles the histories.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.slots import SLOT_COUNT


class View(msgspec.Struct, frozen=True, array_like=True):
    """The replicas of a slot, each with a prefix of its incarnation, because a wiped node is a different replica."""

    voters: dict[NodeId, str] = {}
    learners: dict[NodeId, str] = {}
    """These replicas receive and accept writes, but are not part of any quorum."""

    def __contains__(self, node: NodeId) -> bool:
        return node in self.voters or node in self.learners

    @property
    def quorum_size(self) -> int:
        return len(self.voters) // 2 + 1


class ViewHistory(msgspec.Struct, frozen=True, array_like=True):
    """The views that a node has seen for the slots from `start` up to but excluding `end`."""

    start: int
    end: int
    settled: View | None = None
    """The last view in which the history was settled."""
    later: tuple[View, ...] = ()
    """The views since then. The last one is the current view."""

    @property
    def views(self) -> tuple[View, ...]:
        return self.later if self.settled is None else (self.settled, *self.later)

    def is_settled_in(self, view: View) -> bool:
        return not self.later and self.settled == view

    def ends_with(self, view: View) -> bool:
        return self.views[-1:] == (view,)

    def with_view(self, view: View) -> ViewHistory:
        """Return the history after a change of the replica set. It is unsettled even if an earlier view returns."""
        return ViewHistory(self.start, self.end, self.settled, (*[old for old in self.later if old != view], view))


class ViewHistories:
    """A mutable mapping from each slot to its history, which stores adjacent slots with equal ones as one range."""

    def __init__(self, histories: Iterable[ViewHistory] = ()) -> None:
        self._starts: Final = [0]
        self._histories: Final = [ViewHistory(0, SLOT_COUNT)]
        for history in histories:
            self.set(history)

    def at(self, slot: int) -> ViewHistory:
        return self._histories[bisect_right(self._starts, slot) - 1]

    def ranges(self, start: int = 0, end: int = SLOT_COUNT) -> list[ViewHistory]:
        """Return the histories of all slots from `start` to `end`, including empty ones."""
        overlapping = self._histories[bisect_right(self._starts, start) - 1 : bisect_right(self._starts, end - 1)]
        return [_resized(history, max(start, history.start), min(end, history.end)) for history in overlapping]

    def set(self, history: ViewHistory) -> None:
        first = max(bisect_right(self._starts, history.start - 1) - 1, 0)
        stop = bisect_right(self._starts, history.end)
        before, after = self._histories[first], self._histories[stop - 1]
        parts: list[ViewHistory] = []
        for part in _resized(before, before.start, history.start), history, _resized(after, history.end, after.end):
            if parts and (parts[-1].settled, parts[-1].later) == (part.settled, part.later):
                parts[-1] = _resized(part, parts[-1].start, part.end)
            elif part.start < part.end:
                parts.append(part)
        self._histories[first:stop] = parts
        self._starts[first:stop] = [part.start for part in parts]


def _resized(history: ViewHistory, start: int, end: int) -> ViewHistory:
    return ViewHistory(start, end, history.settled, history.later)
