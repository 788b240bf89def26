"""The slot map, which says which shard owns each slot, and plans the slot moves of a reshard.

The cluster group replicates the map, but it is only a routing hint. Each shard's own log says which slots it owns, and
its store refuses commands for any others.

A reshard stores its `target` assignment once. Slots then move toward it one batch at a time, and each finished batch
increments the version. `next_move` depends only on the map, so every node that has a version knows the same next move.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Final, TypeAlias

import msgspec

from quorate.objects.protocol.slots import SLOT_COUNT

ShardId: TypeAlias = int
"""Identifies a shard. IDs are never reused, so a late message cannot reach a different shard."""

SlotSpans: TypeAlias = tuple[tuple[int, int], ...]
"""Ranges of slots, each given by its first slot and the slot after its last one."""

FIRST_SHARD: Final = 0
"""The shard with which a service starts. It owns all slots until the first reshard, and is never dropped."""
MAX_SHARDS: Final = 256


class SlotRange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The slots from `start` up to but excluding `end`, and the shard that owns them."""

    start: int
    end: int
    shard: ShardId


class SlotMove(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The move of the slots from `start` up to but excluding `end` between two shards."""

    version: int
    """The version of the map that records the move."""
    source: ShardId
    target: ShardId
    start: int
    end: int


class MoveObstacle(enum.IntEnum):
    """The reason why a slot move is waiting. The source's leader reports it as the statistic `move_obstacle`."""

    NONE = 0
    NO_LEADER = 1
    QUOTA = 2
    DISK_FULL = 3
    PURGE = 4
    LOCKS = 5

    def describe(self, source: ShardId, target: ShardId) -> str:
        reasons = {
            MoveObstacle.NO_LEADER: f"shard {target} has no leader that responds",
            MoveObstacle.QUOTA: f"they would exceed the storage quota of shard {target}",
            MoveObstacle.DISK_FULL: f"shard {target} lacks disk space or file descriptors",
            MoveObstacle.PURGE: f"shard {target} is still deleting the rows of an earlier move",
            MoveObstacle.LOCKS: "they are locked by a prepared transaction",
        }
        return f"slots cannot move from shard {source} to shard {target} yet: {reasons[self]}"


_START: Final = attrgetter("start")


class ShardMap(msgspec.Struct, frozen=True, array_like=True):
    """One version of the assignment of slots to shards, and of shards to consensus groups."""

    groups: dict[ShardId, int]
    """The group ID of each shard, in ascending order. During a reshard, some shards may own no slots."""
    version: int = 0
    """Increases when a reshard starts and when slots have moved. It is 0 if the service was never resharded."""
    ranges: tuple[SlotRange, ...] = (SlotRange(0, SLOT_COUNT, FIRST_SHARD),)
    """Sorted ranges that cover all slots."""
    target: tuple[SlotRange, ...] = ()
    """The assignment that the reshard in progress will reach. It is empty if there is none."""
    is_cancelled: bool = False
    """Whether the next move ends the reshard. That move is empty unless its source has released slots already."""

    def owner(self, slot: int) -> ShardId:
        return _range_of(self.ranges, slot).shard

    def range_of(self, slot: int) -> tuple[int, int]:
        """Return the start and the end of the range that contains a slot."""
        slots = _range_of(self.ranges, slot)
        return slots.start, slots.end

    def slot_counts(self) -> dict[ShardId, int]:
        """Return the number of slots that each shard owns."""
        counts = dict.fromkeys(self.groups, 0)
        for slots in self.ranges:
            counts[slots.shard] += slots.end - slots.start
        return counts

    def pending_moves(self) -> list[SlotMove]:
        """Return the moves that lead to `target`, in order. Each has the version that the next move will get."""
        moves = []
        slot = 0 if self.target else SLOT_COUNT
        while slot < SLOT_COUNT:
            current, wanted = _range_of(self.ranges, slot), _range_of(self.target, slot)
            end = min(current.end, wanted.end)
            if current.shard != wanted.shard:
                moves.append(SlotMove(self.version + 1, current.shard, wanted.shard, slot, end))
            slot = end
        return moves

    def next_move(self) -> SlotMove | None:
        """Return the slots that must move next, or None. The source may move only the first of them at a time."""
        return next(iter(self.pending_moves()), None)

    def with_move(self, move: SlotMove) -> ShardMap:
        """Return the map after a finished move. It has no `target` if that was the last one."""
        if move.start == move.end:
            return ShardMap(self.groups, move.version, self.ranges)
        before = [SlotRange(r.start, min(r.end, move.start), r.shard) for r in self.ranges if r.start < move.start]
        after = [SlotRange(max(r.start, move.end), r.end, r.shard) for r in self.ranges if r.end > move.end]
        ranges = _coalesce([*before, SlotRange(move.start, move.end, move.target), *after])
        return ShardMap(
            self.groups, move.version, ranges, () if self.is_cancelled or ranges == self.target else self.target
        )


def balanced_ranges(ranges: Sequence[SlotRange], shards: Sequence[ShardId]) -> tuple[SlotRange, ...]:
    """Return an even assignment of the slots to `shards` that differs from `ranges` in as few slots as possible."""
    counts = Counter[ShardId]()
    for slots in ranges:
        counts[slots.shard] += slots.end - slots.start
    share, remainder = divmod(SLOT_COUNT, len(shards))
    largest_first = sorted(shards, key=lambda shard: (-counts[shard], shard))
    room = {shard: share + (rank < remainder) for rank, shard in enumerate(largest_first)}
    assigned: list[SlotRange] = []

    def assign(start: int, end: int, shard: ShardId) -> int:
        """Give a shard as many of these slots as it has room for, and return the first slot that is left."""
        if count := min(end - start, room.get(shard, 0)):
            room[shard] -= count
            assigned.append(SlotRange(start, start + count, shard))
        return start + count

    surplus = [(assign(slots.start, slots.end, slots.shard), slots.end) for slots in ranges]
    receivers = sorted(room, reverse=True)
    for start, end in surplus:
        while (start := assign(start, end, receivers[-1])) < end:
            receivers.pop()
    return _coalesce(sorted(assigned, key=_START))


def _range_of(ranges: Sequence[SlotRange], slot: int) -> SlotRange:
    return ranges[bisect_right(ranges, slot, key=_START) - 1]


def _coalesce(ranges: Iterable[SlotRange]) -> tuple[SlotRange, ...]:
    """Join adjacent ranges that have the same owner."""
    result: list[SlotRange] = []
    for slots in ranges:
        if result and result[-1].shard == slots.shard:
            slots = SlotRange(result.pop().start, slots.end, slots.shard)
        result.append(slots)
    return tuple(result)
