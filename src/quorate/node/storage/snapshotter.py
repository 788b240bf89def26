"""Schedules, writes and verifies snapshots, in chunks so that the event loop stays responsive.

The first chunk of a snapshot file is the group's `SnapshotHeader`. The remaining chunks belong to the store.
`snapshot_transfers` sends and loads them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any

import msgspec

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.consensus.api.replica import Compacted
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ENTRY_OVERHEAD_BYTES, ReplicatedGroup
from quorate.node.replication.pinned_snapshot import PinnedSnapshot
from quorate.node.storage.disk_space import DiskSpace
from quorate.node.storage.space_policy import SpaceAction
from quorate.storage.disk.api import DiskFullError, File
from quorate.storage.snapshots import CorruptSnapshotError, SnapshotInfo, SnapshotStore, SnapshotWriter
from quorate.storage.wal.log import WriteAheadLog

_log = logging.getLogger(__name__)

SLOW_CHUNK_S = 0.002
"""After a chunk that took longer than this, the writer sleeps for the same time, so that requests get their share."""
PACED_LOG_FRACTION = 1 / 8
"""While clients write, a routine snapshot is spread out so that the log grows by this fraction of its size meanwhile.

At full speed, its syncs and its CPU time would halve the throughput of a sequential writer.
"""
MIN_PACED_BYTES_PER_S = 8 << 20
MAX_CATCH_UP_BYTES = 16 << 20
"""A snapshot that could not keep its pace during a burst of writes makes up for at most this much afterwards.

Catching up completely would not shrink the log, and left a sequential writer a third of its throughput for seconds.
"""
PACING_DELAY_S = 0.02
RETRY_DELAY_MS = 30_000
EARLY_RETRY_DELAY_MS = 1_000
"""While writes or a peer wait, a snapshot is retried after this time plus five times the last attempt's duration."""
REFRESH_DELAY_MS = 2_000
"""For a full disk, a snapshot is replaced after this time plus ten times the duration of the last one."""
STAGGER_FRACTION = 0.3
"""The replicas of a group shorten the interval between their snapshots by different amounts, up to this fraction."""


class CorruptDataError(Exception):
    """The data directory is missing acknowledged data or holds corrupt data. The message identifies it."""


class SnapshotError(Exception):
    """A snapshot could not be taken. The message gives the cause."""


class _Pacer:
    """Compares the progress of one snapshot with the growth of the log since it began."""

    def __init__(
        self,
        group: ReplicatedGroup,
        pinned: PinnedSnapshot,
        writer: SnapshotWriter,
        wal: WriteAheadLog,
        now_ms: Callable[[], int],
        is_urgent: Callable[[], bool],
    ) -> None:
        self._group = group
        self._pinned = pinned
        self._writer = writer
        self._wal = wal
        self._now_ms = now_ms
        self._is_urgent = is_urgent
        self._expected_bytes = max(1, group.snapshot_bytes + pinned.log_bytes)
        self._start_ms = now_ms()
        self._start_wal_bytes = wal.written_bytes
        self._waived_bytes = 0.0
        """How far the snapshot has fallen behind its pace, beyond `MAX_CATCH_UP_BYTES`."""
        self._seen_index = group.applied_index
        self.paused_ms = 0

    async def wait_while_ahead(self) -> None:
        start_ms = self._now_ms()
        while self._is_ahead():  # noqa: ASYNC110 - it depends on the time
            await asyncio.sleep(PACING_DELAY_S)
        self.paused_ms += self._now_ms() - start_ms

    def _log_growth_bytes(self) -> int:
        group, pinned = self._group, self._pinned
        entry_count = group.applied_index - pinned.index
        return group.bytes_since_snapshot - pinned.log_bytes + ENTRY_OVERHEAD_BYTES * entry_count

    def _allowed_growth_bytes(self) -> float:
        progress = min(1.0, self._writer.written_bytes() / self._expected_bytes)
        return (0.25 + 0.75 * progress) * self._group.max_log_bytes / 4 / self._group.shard_count

    def is_behind(self) -> bool:
        """Return whether writes must wait for the snapshot.

        Until it is complete, the store keeps each value that a write replaces, and the WAL keeps the write. The log may
        therefore grow only in step with the snapshot, by a quarter of `max_log_bytes` in all.
        """
        return self._log_growth_bytes() > self._allowed_growth_bytes()

    def _is_ahead(self) -> bool:
        """Return whether the snapshot should pause for the clients that have written since the last call."""
        previous_index, self._seen_index = self._seen_index, self._group.applied_index
        written_bytes, growth_bytes = self._writer.written_bytes(), self._log_growth_bytes()
        # The WAL also grows by the writes of other groups, whose snapshots wait for this one.
        wal_growth_bytes = self._wal.written_bytes - self._start_wal_bytes
        lag_bytes = max(growth_bytes, wal_growth_bytes) / PACED_LOG_FRACTION - written_bytes
        self._waived_bytes = max(self._waived_bytes, lag_bytes - MAX_CATCH_UP_BYTES)
        return (
            self._seen_index > previous_index
            and written_bytes > MIN_PACED_BYTES_PER_S * (1 + (self._now_ms() - self._start_ms) / 1000)
            and lag_bytes < self._waived_bytes
            and growth_bytes < self._allowed_growth_bytes() / 2
            and not self._is_urgent()
        )


class Snapshotter:
    """Takes the snapshots of a node's groups.

    It takes only one snapshot at a time, and writes at most one more for a backup.
    """

    def __init__(
        self,
        *,
        groups: Mapping[int, ReplicatedGroup],
        snapshots: SnapshotStore,
        wal: WriteAheadLog,
        space: DiskSpace,
        driver: Driver,
        scheduler: Scheduler,
        clock: Callable[[], float],
        threshold_bytes: int,
    ) -> None:
        self._groups = groups
        self._snapshots = snapshots
        self._wal = wal
        self._space = space
        self._driver = driver
        self._scheduler = scheduler
        self._clock = clock
        self._threshold_bytes = threshold_bytes
        self._stopped = False
        self._snapshot_task: asyncio.Task[None] | None = None
        self._snapshot_group = 0
        """The ID of the group that `_snapshot_task` reads."""
        self._reserved: dict[int, asyncio.Task[Any]] = {}
        """The task that has reserved each group for a backup."""
        self._pinned_write_lock = asyncio.Lock()
        self._requested: dict[int, int] = {}
        """The index that the next snapshot must reach, for each group with a pending request, in request order."""
        self._corrupt_indexes: dict[int, int] = {}
        """The index of each group's corrupt or missing snapshot, until a new snapshot replaces it."""
        self._received: set[int] = set()
        """The groups that may have received a snapshot which their replica has ignored."""
        self._unsaved_compactions = 0
        """The number of new snapshots whose compaction the WAL has yet to record. It retains too much until then."""
        self._retry_at_ms = 0
        self._early_retry_at_ms = 0
        self._started_ms = 0
        self._refresh_at_ms: dict[int, int] = {}
        """The time from which a full disk, here or on a follower, may cause a new snapshot of each group."""
        self._has_failed_for_space = False
        """Whether the last snapshot failed because the disk was full."""
        self.last_error: SnapshotError | None = None
        """The error of the most recent snapshot attempt, if it failed."""

    def tick(self, now_ms: int, candidates: Collection[ReplicatedGroup]) -> None:
        """Start a snapshot if one has been requested or is due. Only `candidates` are checked for the size of the log.

        A snapshot is due if the group's current one is corrupt, if its log is long (see `_is_log_long`), or if it keeps
        the WAL from being truncated (see `_release_wal`).
        """
        for group in candidates:
            group.evict_entries()
        if self._snapshot_task is not None:
            return
        if self._received and not self._unsaved_compactions:
            self._remove_ignored()
        if self._has_failed_for_space and self._space.is_full():
            self._retry_at_ms = min(self._retry_at_ms, self._early_retry_at_ms)
        if now_ms < self._retry_at_ms or self._replace_oldest(now_ms) or self._start_requested():
            return
        groups = self._groups
        for group_id in self._corrupt_indexes:
            if self.start(groups[group_id]):
                return
        for group in candidates:
            if self._is_log_long(group) and self.start(group):
                return
        self._release_wal()

    def _is_log_long(self, group: ReplicatedGroup) -> bool:
        """Return whether the log has grown by `threshold_bytes` or by the size of the last snapshot, whichever is more.

        Snapshots then cost about one byte per byte of the log, at any size of the store, and the log that a restart
        must replay is proportional to the snapshot. A restart loads that log into memory, and it stays there while a
        peer is down, so it is also limited to `max_log_bytes`. A service's shards divide both limits among them. Each
        replica uses slightly different limits, so that they rarely take their snapshots at the same time.
        """
        due_bytes = max(self._threshold_bytes // group.shard_count, group.snapshot_bytes)
        memory_bytes = group.bytes_since_snapshot + ENTRY_OVERHEAD_BYTES * (group.applied_index - group.snapshot_index)
        progress = max(group.bytes_since_snapshot / due_bytes, memory_bytes * group.shard_count / group.max_log_bytes)
        return progress >= 1 - STAGGER_FRACTION and progress >= _stagger_factor(group) and not group.is_replaying()

    def _release_wal(self) -> None:
        """Take a snapshot of the group that retains the oldest WAL segment, if that is worth its cost.

        It is, if the disk is nearly full, or if the WAL is larger than the snapshots of the group's service by
        `threshold_bytes`. If the group has nothing to snapshot, its uncommitted entries are rewritten instead.
        """
        wal, threshold_bytes = self._wal, self._threshold_bytes
        needs_space = self._space.action() is not SpaceAction.NONE
        if not needs_space and (wal.size_bytes() <= 2 * threshold_bytes or self._unsaved_compactions):
            return
        self._release_segments()  # Entries may have been rewritten since the last tick.
        group_id = wal.pinning_group()
        if group_id is None or (group := self._groups.get(group_id)) is None:
            return
        if not needs_space:
            cost_bytes = 0 if group.applied_index == group.snapshot_index else group.snapshot_bytes * group.shard_count
            limit_bytes = threshold_bytes + max(threshold_bytes, cost_bytes * _stagger_factor(group))
            if wal.retained_bytes() <= limit_bytes or group.is_replaying():
                return
        # The entries that follow a snapshot which is being installed will soon be applied, so copying them is a waste.
        if not self.start(group) and not group.is_installing():
            wal.rewrite_entries(group_id)

    def _replace_oldest(self, now_ms: int) -> bool:
        """On a full disk, replace the snapshots in turn if truncating the WAL has failed or would free nothing.

        Clients may have deleted the data of any group, while the snapshot of another may never fit.
        """
        if self._space.action() is not SpaceAction.REPLACE_SNAPSHOTS:
            return False
        if not self._has_failed_for_space and self._wal.pinning_group() in self._groups:
            self._release_wal()
            if self._snapshot_task is not None:
                return True
        turns = sorted((self._refresh_at_ms.get(group_id, 0), group_id) for group_id in self._groups)
        return any(self.start(self._groups[group_id]) for at_ms, group_id in turns if at_ms <= now_ms)

    def lacks_space(self, groups: Iterable[ReplicatedGroup]) -> bool:
        """Return whether the disk may have no space for new snapshots of these groups."""
        return self._has_failed_for_space or not self._space.fits_backup(groups)

    def remove_group(self, group_id: int) -> list[asyncio.Task[None]]:
        """Forget a group that is no longer running. Cancel and return the tasks that still use its store or files."""
        self._requested.pop(group_id, None)
        self._received.discard(group_id)
        self._refresh_at_ms.pop(group_id, None)
        self._corrupt_indexes.pop(group_id, None)
        tasks: list[asyncio.Task[None]] = []
        if self._snapshot_task is not None and self._snapshot_group == group_id:
            tasks.append(self._snapshot_task)
        if group_id in self._reserved:
            tasks.append(self._reserved[group_id])
        for task in tasks:
            task.cancel()
        return tasks

    def _is_running(self, group: ReplicatedGroup) -> bool:
        """Return False if the replica was removed. A later replica of the same group may have taken its place."""
        return self._groups.get(group.group_id) is group

    def request_all(self) -> list[int]:
        """Request a snapshot of each group's current state, to be taken one at a time.

        Return the IDs of the groups that need one.
        """
        targets = {
            group_id: group.applied_index for group_id, group in self._groups.items() if self._is_snapshot_useful(group)
        }
        self._requested |= targets
        if self._snapshot_task is None:
            self._start_requested()
        return [*targets]

    def request(self, group: ReplicatedGroup, index: int) -> None:
        """Request a snapshot that reaches at least `index`. No snapshot is paced until it has been taken."""
        if self._is_running(group):
            self._requested[group.group_id] = max(index, self._requested.get(group.group_id, 0))

    def request_if_evicted(self, group: ReplicatedGroup) -> bool:
        """Request a snapshot and return True if entries after the group's newest snapshot are no longer in memory."""
        evicted_index = group.replica.status().first_index - 1
        if evicted_index <= group.snapshot_index:
            return False
        self.request(group, evicted_index)
        self._retry_at_ms = min(self._retry_at_ms, self._early_retry_at_ms)
        return True

    def refresh(self, group: ReplicatedGroup) -> None:
        """Take a snapshot for a follower that has no space for the present one, unless that would be too frequent."""
        if self._driver.now_ms() >= max(self._retry_at_ms, self._refresh_at_ms.get(group.group_id, 0)):
            if self._is_snapshot_useful(group):
                self.request(group, group.snapshot_index + 1)
            self.start(group)

    def _start_requested(self) -> bool:
        for group_id, index in [*self._requested.items()]:
            group = self._groups[group_id]
            if group.snapshot_index >= index and group_id not in self._corrupt_indexes:
                del self._requested[group_id]
            elif self.start(group):
                return True
        return False

    def _is_snapshot_useful(self, group: ReplicatedGroup) -> bool:
        if self._stopped or group.is_installing() or not self._is_running(group):
            return False
        corrupt_index = self._corrupt_indexes.get(group.group_id)
        if corrupt_index is not None:
            # The same index is fine too, because the new file then overwrites the corrupt one.
            return group.applied_index >= corrupt_index
        return group.applied_index > group.snapshot_index

    def start(self, group: ReplicatedGroup) -> bool:
        """Start a snapshot of the group. Return False if one is already in progress or it would contain nothing new."""
        if self._snapshot_task is not None or group.group_id in self._reserved or not self._is_snapshot_useful(group):
            return False
        self.last_error, self._snapshot_group, self._started_ms = None, group.group_id, self._driver.now_ms()
        self._snapshot_task = asyncio.get_running_loop().create_task(self._take_snapshot(group), name="snapshot")
        self._snapshot_task.add_done_callback(self._on_snapshot_done)
        return True

    def newest(self, group_id: int) -> SnapshotInfo | None:
        """Return the group's newest snapshot, or None if there is none or it is known to be corrupt.

        An older snapshot would be useless, because the log has been compacted up to the newest one.
        """
        info = self._snapshots.newest(group_id)
        corrupt_index = self._corrupt_indexes.get(group_id)
        return None if info is not None and corrupt_index is not None and info.index <= corrupt_index else info

    async def verify(self, group: ReplicatedGroup, info: SnapshotInfo | None) -> None:
        """Reread the group's newest snapshot incrementally. If it is corrupt, stop offering it and take a new one.

        No data has been lost yet, because the node serves from the store in memory. A restart, however, would hit the
        corruption and force a resync.
        """
        if info is None:
            if group.snapshot_index and group.group_id not in self._corrupt_indexes and not group.is_installing():
                self._replace_corrupt(group, group.snapshot_index, "its snapshot is missing")
            return
        try:
            await self._scheduler.run((1 for _ in self._snapshots.open(info)), Priority.BACKGROUND)
        except (CorruptSnapshotError, OSError) as error:
            newest = self._snapshots.newest(group.group_id)
            if newest is not None and newest.index > info.index:
                return  # a newer snapshot has replaced it in the meantime
            self._replace_corrupt(group, info.index, error)

    def _replace_corrupt(self, group: ReplicatedGroup, index: int, cause: CorruptSnapshotError | OSError | str) -> None:
        if not self._is_running(group):
            return
        _log.error("group %d: corrupt data: %s; taking a new snapshot to replace it", group.group_id, cause)
        self._corrupt_indexes[group.group_id] = index
        # If another snapshot is in progress, a later tick starts this one.
        self.start(group)

    def open(self, info: SnapshotInfo) -> File:
        """Open the raw snapshot file, which the caller must close. Raises `OSError` on failure."""
        return self._snapshots.open_file(info)

    async def stop(self) -> None:
        """Abandon the snapshots in progress and take no new ones: a stopped group may hold part of an entry."""
        self._stopped = True
        await self._cancel_snapshot()
        for group_id in [*self._reserved]:
            await self._cancel_reservation(group_id)

    async def prepare_install(self, group_id: int) -> None:
        """Abandon the snapshots that may read the group's store, which a peer's snapshot is about to replace."""
        await self._cancel_snapshot()
        await self._cancel_reservation(group_id)

    def on_received(self, group_id: int) -> None:
        """Schedule the removal of a peer's snapshot if the replica does not install it, for example as outdated."""
        self._received.add(group_id)

    def _remove_ignored(self) -> None:
        for group_id in sorted(self._received):
            group = self._groups[group_id]
            if not (group.is_installing() or group_id in self._reserved):
                self._received.remove(group_id)
                with suppress(OSError):  # The group's next snapshot tries again.
                    self._snapshots.remove_others(group_id, group.snapshot_index)

    def on_installed(self, info: SnapshotInfo) -> None:
        """Remove the files that a peer's snapshot has replaced."""
        self._clear_corruption(info)
        self._clean_up(info.group, info.index)

    async def _cancel_snapshot(self) -> None:
        if self._snapshot_task is not None:
            self._snapshot_task.cancel()
            await asyncio.wait([self._snapshot_task])

    def _on_snapshot_done(self, task: asyncio.Task[None]) -> None:
        self._snapshot_task = None
        if not task.cancelled() and task.exception() is not None:
            # A failed snapshot costs only WAL space and loses no data, so log the error and retry later.
            now_ms, error = self._driver.now_ms(), task.exception()
            self._retry_at_ms = now_ms + RETRY_DELAY_MS
            self._early_retry_at_ms = now_ms + EARLY_RETRY_DELAY_MS + 5 * (now_ms - self._started_ms)
            self._refresh_at_ms[self._snapshot_group] = self._early_retry_at_ms
            self.last_error = SnapshotError(f"a snapshot could not be taken: {error}")
            if not isinstance(error, DiskFullError):
                _log.error(
                    "%s; retrying in 30 s", self.last_error, exc_info=None if isinstance(error, OSError) else error
                )

    async def _take_snapshot(self, group: ReplicatedGroup) -> None:
        """Wait for the current entry to finish, write the store to a snapshot file, and compact the log."""
        if not group.is_installing():
            async with group.pin() as pinned:
                await self._write(group, pinned)

    async def _write(self, group: ReplicatedGroup, pinned: PinnedSnapshot) -> SnapshotInfo:
        index = pinned.index
        start_ms = self._driver.now_ms()
        try:
            info, paused_ms = await self._write_file(group, pinned)
        except DiskFullError as error:
            if not self._has_failed_for_space:
                _log.warning("a snapshot could not be taken: %s; retrying until there is space", error)
            self._has_failed_for_space = True
            raise
        self._has_failed_for_space = False
        now_ms = self._driver.now_ms()
        busy_ms = now_ms - start_ms - paused_ms
        self._refresh_at_ms[group.group_id] = now_ms + REFRESH_DELAY_MS + 10 * group.shard_count * busy_ms
        group.on_snapshot_taken(pinned, info.size_bytes)
        self._clear_corruption(info)
        self._driver.step(group.group_id, Compacted(index, pinned.term, group.shard_count))
        # Until the WAL has durably recorded the compaction, a restart would still need the previous snapshot.
        self._unsaved_compactions += 1
        self._driver.when_durable(lambda: self._on_compaction_saved(group.group_id, index))
        _log.info(
            "group %d: took a snapshot at index %d, %d bytes, in %.1f s",
            group.group_id,
            index,
            info.size_bytes,
            (now_ms - start_ms) / 1000,
        )
        return info

    async def _write_file(self, group: ReplicatedGroup, pinned: PinnedSnapshot) -> tuple[SnapshotInfo, int]:
        """Write the snapshot, and return it with the milliseconds for which it was paused."""
        writer = self._snapshots.create(group.group_id, pinned.index, pinned.term, group.service_name)
        pacer = _Pacer(group, pinned, writer, self._wal, self._driver.now_ms, self._is_snapshot_urgent)
        pinned.hold_writes_while(pacer.is_behind)
        try:
            await writer.write(msgspec.msgpack.encode(pinned.header))
            await write_chunks(writer, pinned.chunks, self._clock, self._scheduler, pacer)
            pinned.close()
            return await writer.finish(), pacer.paused_ms
        except BaseException:
            writer.abort()
            raise

    def _is_snapshot_urgent(self) -> bool:
        """Return whether a peer, an operator or the disk is waiting for the current snapshot, or for the next one."""
        needs_space = self._space.action() is not SpaceAction.NONE
        return needs_space or bool(self._requested or self._reserved or self._corrupt_indexes)

    def _clear_corruption(self, info: SnapshotInfo) -> None:
        """Clear the group's corruption marker if the new snapshot supersedes the corrupt one."""
        corrupt_index = self._corrupt_indexes.get(info.group)
        if corrupt_index is not None and info.index >= corrupt_index:
            del self._corrupt_indexes[info.group]

    def _on_compaction_saved(self, group_id: int, index: int) -> None:
        self._unsaved_compactions -= 1
        self._clean_up(group_id, index)

    def _clean_up(self, group_id: int, index: int) -> None:
        try:
            self._snapshots.remove_older(group_id, index)
        except OSError as error:
            # An old file only wastes space, and the cleanup after the next snapshot tries again.
            _log.warning("cannot remove older snapshots of group %d: %s", group_id, error)
        self._space.on_files_removed()
        self._release_segments()

    def _release_segments(self) -> None:
        # Segments are deleted after the next write, and a node that rejects writes may never make one.
        if self._wal.release_segments():
            self._driver.persist(CLUSTER_GROUP, [])

    # --- snapshots for a backup --------------------------------------------------------------

    @asynccontextmanager
    async def reserve(self, group: ReplicatedGroup) -> AsyncIterator[None]:
        """Give the current task the exclusive right to pin the group's store, which allows only one open snapshot.

        A snapshot of the group that is in progress is abandoned, because the backup's will supersede it. The task is
        cancelled if the store is replaced, the replica is removed or the node stops.

        Raises:
            SnapshotError: The group is already reserved, or cannot take a snapshot.
        """
        group_id, task = group.group_id, asyncio.current_task()
        assert task is not None
        if group_id in self._reserved:
            raise SnapshotError("another backup is in progress")
        if self._stopped or group.is_installing() or not self._is_running(group):
            raise SnapshotError("the replica is stopping or loading a snapshot")
        self._reserved[group_id] = task
        try:
            if self._snapshot_group == group_id:
                await self._cancel_snapshot()
            yield
        finally:
            del self._reserved[group_id]

    async def _cancel_reservation(self, group_id: int) -> None:
        if (task := self._reserved.get(group_id)) is not None:
            task.cancel()
            await asyncio.wait([task])

    async def write_pinned(self, group: ReplicatedGroup, pinned: PinnedSnapshot) -> SnapshotInfo:
        """Make `pinned` the newest snapshot of a reserved group, unless it already is. Raises `OSError`."""
        info = self.newest(group.group_id)
        if info is not None and info.index == pinned.index:
            return info
        async with self._pinned_write_lock:
            return await self._write(group, pinned)


def _stagger_factor(group: ReplicatedGroup) -> float:
    """Return the fraction of the usual interval between snapshots that this node's replica waits."""
    members = group.replica.configuration().members
    return 1 - STAGGER_FRACTION * sum(member < group.node_id for member in members) / max(1, len(members))


def find_snapshot(snapshots: SnapshotStore, group_id: int, index: int) -> SnapshotInfo:
    """Return the snapshot at `index`, where a group's log begins. Raises `CorruptDataError` if it is missing."""
    for info in snapshots.list_snapshots(group_id):
        if info.index == index:
            return info
    raise CorruptDataError(
        f"the log of group {group_id} begins after index {index}, but the snapshot at that index is missing from "
        f"{snapshots.directory}/"
    )


async def write_chunks(
    writer: SnapshotWriter,
    chunks: Iterable[bytes],
    clock: Callable[[], float],
    scheduler: Scheduler,
    pacer: _Pacer | None = None,
) -> None:
    """Produce and write chunks at background priority, as fast as `pacer` demands. Raises `OSError`."""
    chunk_start_s = clock()
    for chunk in chunks:
        await writer.write(chunk)
        elapsed_s = clock() - chunk_start_s
        if elapsed_s > SLOW_CHUNK_S and not (pacer is not None and pacer.is_behind()):
            await asyncio.sleep(elapsed_s)
        if pacer is not None:
            await pacer.wait_while_ahead()
        await scheduler.turn(Priority.BACKGROUND)
        chunk_start_s = clock()
