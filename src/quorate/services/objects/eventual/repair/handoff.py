"""Keeps the objects of slots that have moved away until every current replica has pulled them, and then drops them.

A *handoff* offers one fixed state of a slot range. If that state or the placement changes, the confirmations so far no
longer count, and a handoff with a new ID begins.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.services.objects.eventual.merkle import span_of
from quorate.services.objects.eventual.messages import RangeSummary
from quorate.services.objects.eventual.placement import Placement, ReplicatedRange
from quorate.services.objects.eventual.records import DropSlots
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.writer import Writer
from quorate.services.sharded import RouterHost

MAX_DROPPED_ROWS_PER_TICK: Final = 1_000


def summarize(table: ObjectTable, start: int, end: int, handoff_id: int = 0) -> RangeSummary:
    span_hash = table.tree.summarize(span_of(start, end))[0]
    return RangeSummary(start, end, span_hash, table.contexts.ranges(start, end), handoff_id)


def has_data(table: ObjectTable, start: int, end: int) -> bool:
    return not table.contexts.is_empty(start, end) or table.tree.summarize(span_of(start, end))[1] > 0


@dataclass(slots=True)
class _Handoff:
    """The offered state of a slot range, and the replicas that have not confirmed it yet."""

    summary: RangeSummary
    unconfirmed: list[NodeId]


class Handoffs:
    """Tracks the slot ranges that one node still stores although it is not one of their replicas."""

    def __init__(self, host: RouterHost, table: ObjectTable, placement: Placement, writer: Writer) -> None:
        self._host: Final = host
        self._table: Final = table
        self._placement: Final = placement
        self._writer: Final = writer
        self._handoffs: dict[int, _Handoff] = {}
        """By the first slot of the range."""

    def on_placement_change(self) -> None:
        self._handoffs.clear()

    def offer(self, slots: ReplicatedRange) -> tuple[RangeSummary, list[NodeId]] | None:
        """Return the summary of a range that this node no longer holds, and the replicas that must receive it."""
        handoff = self._handoffs.get(slots.start)
        if handoff is None or not self._is_current(handoff):
            if not slots.peers or self._host.local_log.is_full():
                return None
            self._writer.seal(slots.start, slots.end)
            summary = summarize(self._table, slots.start, slots.end, self._host.random.randrange(1, 1 << 60))
            handoff = self._handoffs[slots.start] = _Handoff(summary, [*slots.peers])
        return handoff.summary, handoff.unconfirmed

    def _is_current(self, handoff: _Handoff) -> bool:
        offered = handoff.summary
        return offered == summarize(self._table, offered.start, offered.end, offered.handoff_id)

    def on_confirmed(self, node: NodeId, handoff_id: int) -> None:
        for handoff in self._handoffs.values():
            if handoff.summary.handoff_id == handoff_id and node in handoff.unconfirmed:
                handoff.unconfirmed.remove(node)

    def is_dropping(self) -> bool:
        return any(not handoff.unconfirmed for handoff in self._handoffs.values())

    def drop_confirmed(self) -> None:
        """Drop some slots of each range that all replicas have confirmed."""
        for first_slot, handoff in [*self._handoffs.items()]:
            if handoff.unconfirmed or self._host.local_log.is_full():
                continue
            start, end = handoff.summary.start, handoff.summary.end
            stop = end
            if self._is_current(handoff):
                tree = self._table.tree
                while stop - start > 1 and tree.summarize(span_of(start, stop))[1] > MAX_DROPPED_ROWS_PER_TICK:
                    stop = (start + stop) // 2
                self._writer.log(DropSlots(start, stop))
            if stop == end:
                del self._handoffs[first_slot]
            else:
                handoff.summary = summarize(self._table, stop, end, handoff.summary.handoff_id)

    def slot_count(self) -> int:
        """Return the number of slots in the ranges that have not been handed off completely."""
        moved = [slots for slots in self._placement.ranges if not slots.is_local]
        return sum([slots.end - slots.start for slots in moved if has_data(self._table, slots.start, slots.end)])
