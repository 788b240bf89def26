"""Decides, without I/O, how a node uses its disk space: when writes stop, what it reserves, and what it frees next.

Only a snapshot frees space, and it needs space itself. Writes that add data therefore stop *early*, while the disk
still holds two reserves:

- **Space for the next snapshots.** On a disk that is running low, this is a preallocated file (see
  `storage.snapshots`), so that neither the WAL nor another program can take it.
- **One preallocated WAL segment**, for elections and for *cleanup commands*, which delete data or complete work that
  was already admitted (see `ShrinkableStore`).

A full node can then always log deletions, take a snapshot and truncate its WAL, and repeat that until writes resume.

A group goes on without a full follower if a quorum has space. Its data is then *optional* for that follower, which
stores it only while both reserves stay intact, because another group may need the follower for its deletions.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorate.node.replication.space_limits import UNLIMITED_BYTES, SpaceLimits

AMPLE_BYTES: Final = 4 << 30
"""A disk with this much to spare has no reserve file. The node has time to create one if another program fills it."""


class SpaceState(enum.Enum):
    """How close a node is to rejecting writes for lack of disk space."""

    NORMAL = enum.auto()
    LOW = enum.auto()
    """Writes are accepted, but the operator should act."""
    FULL = enum.auto()
    """Only cleanup commands are accepted."""


class SpaceAction(enum.Enum):
    """The snapshots that a node takes for the sake of disk space, in addition to the routine ones."""

    NONE = enum.auto()
    TRUNCATE_WAL = enum.auto()
    """Take a snapshot of the group that retains the oldest WAL segment."""
    REPLACE_SNAPSHOTS = enum.auto()
    """Also replace the snapshot of each group that has changed, since only that shows whether data was deleted."""


class SnapshotEstimate(NamedTuple):
    """The sizes whose sum is that of a group's next snapshot, if every write since the last one has added data."""

    last_bytes: int
    log_bytes: int


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """The measurements from which `plan_space` decides."""

    free_bytes: int
    reserve_bytes: int
    """The current size of the file that is reserved for the next snapshot."""
    transient_bytes: int
    """The size of the files that exist only while a snapshot replaces an older snapshot and WAL segments."""
    segment_bytes: int
    has_spare_segment: bool
    """False if the WAL has failed to allocate its next segment."""
    wal_bytes: int
    """The size of the WAL segments that have not been released."""
    snapshots: Sequence[SnapshotEstimate]
    has_refused_data: bool = False
    """Whether a leader's entries or snapshot did not fit, and the node still lacks them."""

    @property
    def available_bytes(self) -> int:
        """The space for snapshots and for the growth of the WAL."""
        return self.free_bytes + self.reserve_bytes + self.transient_bytes

    @property
    def snapshot_space_bytes(self) -> int:
        """The part of `available_bytes` that remains once the WAL has two segments, without which it cannot rotate."""
        return self.available_bytes - max(0, 2 * self.segment_bytes - self.wal_bytes)


@dataclass(frozen=True, slots=True)
class SpacePlan:
    """The decisions of `plan_space`."""

    state: SpaceState
    action: SpaceAction
    needed_bytes: int
    """Writes stop when no more than this is available."""
    reserve_bytes: int
    """The size that the reserve file should have."""
    write_bytes: int
    """See `SpaceLimits.write_bytes`."""
    optional_bytes: int
    """The size of the optional entries that a follower may store."""
    valid_for_bytes: int
    """The disk must be measured again once the WAL has written this much."""
    allocates_spare: bool
    """Whether the WAL should retry to allocate its spare segment. That must not take the space of a snapshot."""


def plan_space(usage: DiskUsage) -> SpacePlan:
    """Return the state of a disk, the size of its reserve and the next action."""
    segment_bytes = usage.segment_bytes
    small_write_bytes = segment_bytes // 8
    largest_bytes = max([estimate.last_bytes for estimate in usage.snapshots], default=0)
    log_bytes = sum([estimate.log_bytes for estimate in usage.snapshots])
    # Snapshots are replaced one at a time, but all of them may have to grow before any WAL segment is released. The
    # snapshot after those must fit too, although the active segment has not been released.
    snapshot_bytes = log_bytes
    snapshot_bytes += max([each.last_bytes + min(each.log_bytes, segment_bytes) for each in usage.snapshots], default=0)
    # The last write is accepted with one byte of room, and is then stored in two successive snapshots.
    last_write_bytes = 2 * small_write_bytes
    needed_bytes = snapshot_bytes + last_write_bytes + small_write_bytes
    room_bytes = usage.snapshot_space_bytes - needed_bytes
    # A follower goes a little beyond the limit for writes, so that it keeps up with peers that have equal disks.
    optional_bytes = max(0, min(small_write_bytes, (room_bytes + last_write_bytes) // 2), room_bytes // 3)
    if usage.reserve_bytes + usage.transient_bytes < needed_bytes:
        # Until the reserve has grown, the next WAL segment could take the snapshot's space.
        room_bytes -= segment_bytes
    reserve_bytes = _reserve_bytes(usage, needed_bytes, snapshot_bytes)
    if room_bytes <= 0 or not usage.has_spare_segment or usage.has_refused_data:
        return SpacePlan(
            state=SpaceState.FULL,
            action=SpaceAction.REPLACE_SNAPSHOTS,
            needed_bytes=needed_bytes,
            reserve_bytes=reserve_bytes,
            write_bytes=0,
            optional_bytes=optional_bytes,
            valid_for_bytes=negligible_bytes(segment_bytes),
            allocates_spare=not usage.has_spare_segment and usage.available_bytes - segment_bytes >= snapshot_bytes,
        )
    # A long log alone is no reason for an alert, because truncating it frees its space.
    is_low = room_bytes < 2 * segment_bytes or room_bytes + log_bytes < 4 * segment_bytes + largest_bytes // 2
    return SpacePlan(
        state=SpaceState.LOW if is_low else SpaceState.NORMAL,
        # Start while there is still room for the writes that arrive during the snapshot.
        action=SpaceAction.TRUNCATE_WAL if room_bytes < 2 * segment_bytes + log_bytes else SpaceAction.NONE,
        needed_bytes=needed_bytes,
        reserve_bytes=reserve_bytes,
        # A write is stored in the WAL and in the next snapshot, and another leader may send one at the same time.
        write_bytes=min(UNLIMITED_BYTES, max(small_write_bytes, (room_bytes - segment_bytes) // 3)),
        optional_bytes=optional_bytes,
        valid_for_bytes=min(segment_bytes // 4, room_bytes // 2) if reserve_bytes else room_bytes // 8,
        allocates_spare=False,
    )


def optional_snapshot_bytes(usage: DiskUsage, current: SnapshotEstimate, others: Sequence[SnapshotEstimate]) -> int:
    """Return the size of the largest optional snapshot that may replace the data of one group.

    Afterwards, the node must still be able to replace every snapshot, or at least store no more than before.

    Args:
        usage: The disk's measurements.
        current: The group's data on this node.
        others: The data of the node's other groups.
    """
    budget_bytes = usage.snapshot_space_bytes + current.last_bytes - sum([other.log_bytes for other in others])
    budget_bytes -= negligible_bytes(usage.segment_bytes)
    largest_bytes = max([other.last_bytes + other.log_bytes for other in others], default=0)
    replaceable_bytes = min(budget_bytes // 2, budget_bytes - largest_bytes)
    return min(usage.available_bytes, max(replaceable_bytes, current.last_bytes + current.log_bytes))


def _reserve_bytes(usage: DiskUsage, needed_bytes: int, snapshot_bytes: int) -> int:
    segment_bytes, current_bytes = usage.segment_bytes, usage.reserve_bytes
    if usage.available_bytes > 4 * needed_bytes + AMPLE_BYTES:
        return 0
    # The extra half segment lets writes resume after deletions, even if another program has taken all free space.
    wanted_bytes = needed_bytes + segment_bytes // 2
    owned_bytes = usage.free_bytes + current_bytes
    if not usage.has_spare_segment and owned_bytes - segment_bytes >= snapshot_bytes:
        return min(wanted_bytes, owned_bytes - segment_bytes)
    if wanted_bytes <= current_bytes:
        # Keep a moderate excess, so that the file is not resized after every snapshot.
        return current_bytes if current_bytes <= 2 * wanted_bytes and usage.has_spare_segment else wanted_bytes
    # Leave space for the node's small files. Grow by one segment at a time, because allocating blocks the event loop.
    return max(
        current_bytes, min(wanted_bytes, owned_bytes - negligible_bytes(segment_bytes), current_bytes + segment_bytes)
    )


def negligible_bytes(segment_bytes: int) -> int:
    """Return the amount of space that is too small to be worth a snapshot transfer or a leadership."""
    return segment_bytes // 16


def fits_backup(usage: DiskUsage, snapshots: Sequence[SnapshotEstimate]) -> bool:
    """Return whether a backup may write these snapshots. They stay open, and use space, even if newer ones follow."""
    return usage.available_bytes >= 2 * sum([estimate.last_bytes + estimate.log_bytes for estimate in snapshots])


def space_shortage(limits: SpaceLimits, segment_bytes: int) -> int:
    """Return 0 if a node accepts writes, 1 if it accepts only cleanup commands, and 2 if it accepts nothing."""
    if limits.write_bytes:
        return 0
    return 1 if limits.cleanup_bytes >= negligible_bytes(segment_bytes) else 2
