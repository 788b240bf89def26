"""Schedules, writes, loads, verifies and sends snapshots, in chunks so that the event loop stays responsive.

The first chunk of a snapshot file is the group's `SnapshotHeader`. The remaining chunks belong to the store.

A follower that fills up before the others cannot store the entries that it has missed, so it never sees the deletions
that follow them. It therefore asks the leader for a snapshot that fits, and installs it like any other.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, closing, suppress
from itertools import chain
from typing import Any

import msgspec

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.consensus.api.replica import Compacted, SendSnapshot, SnapshotReceived, SnapshotSent
from quorate.net.peer.handshake import Handshake
from quorate.net.peer.handshake_messages import HandshakeError
from quorate.net.peer.snapshot_transfer import SnapshotOffer, SnapshotTransferError, SuspectSnapshotError, send_snapshot
from quorate.net.peer.transport import PeerTransport
from quorate.node.monitoring.metrics import NodeMetrics
from quorate.node.replication.decode_check import decoding
from quorate.node.replication.group import ENTRY_OVERHEAD_BYTES, ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import SnapshotRequest
from quorate.node.replication.snapshot_header import SnapshotHeader, decode_header, read_header
from quorate.services.api import SnapshotChunks, SnapshotLoader, Store
from quorate.storage.disk.api import DiskFullError, File
from quorate.storage.snapshots import CorruptSnapshotError, SnapshotInfo, SnapshotStore, SnapshotStream, SnapshotWriter
from quorate.storage.wal.log import WriteAheadLog

_log = logging.getLogger(__name__)

SLOW_CHUNK_S = 0.002
"""After a chunk that took longer than this, the writer sleeps for the same time, so that requests get their share."""
PACED_LOG_FRACTION = 1 / 8
"""While clients write, a routine snapshot is spread out so that the log grows by this fraction of its size meanwhile.

At full speed, its syncs and its CPU time halved the throughput of a sequential writer.
"""
MIN_PACED_BYTES_PER_S = 8 << 20
PACING_DELAY_S = 0.02
RETRY_DELAY_MS = 30_000
EARLY_RETRY_DELAY_MS = 1_000
"""While writes or a peer wait, a snapshot is retried after this time plus five times the last attempt's duration."""
MAX_BLOCKED_MS = 5_000
"""A leader transfers its leadership if it cannot write a snapshot for a waiting peer for this long."""
SPACE_CHECK_INTERVAL_MS = 250
REQUEST_INTERVAL_MS = 1_000
"""How often a follower without space asks the leaders for snapshots."""
REFRESH_DELAY_MS = 2_000
"""For such a follower, a leader replaces its snapshot after this time plus ten times the duration of the last one."""
STAGGER_FRACTION = 0.3
"""The replicas of a group shorten the interval between their snapshots by different amounts, up to this fraction."""


class CorruptDataError(Exception):
    """The data directory is missing acknowledged data or holds corrupt data. The message identifies it."""


class SnapshotError(Exception):
    """A snapshot could not be taken. The message gives the cause."""


class PinnedSnapshot:
    """A group's state at its applied index, which the store retains until `close` while it applies later entries."""

    def __init__(self, group: ReplicatedGroup) -> None:
        self.index = group.applied_index
        self.term = group.applied_term
        self.log_bytes = group.bytes_since_snapshot
        configuration = group.replica.configuration_at(self.index)
        encoded_configuration = configuration.encode() if configuration.voters else b""
        self.header = SnapshotHeader(group.time_ms, encoded_configuration, group.store.cluster_format)
        chunks = group.store.snapshot()
        self.chunks: Iterable[bytes] = chunks
        self._open_chunks: SnapshotChunks | None = chunks

    def stream(self, group: ReplicatedGroup) -> SnapshotStream:
        """Return the contents of the snapshot file, without writing one. They are readable until `close`."""
        info = SnapshotInfo(group.group_id, self.index, self.term, group.service_name, 0, "")
        return SnapshotStream(info, chain([msgspec.msgpack.encode(self.header)], self.chunks))

    def close(self) -> None:
        if self._open_chunks is not None:
            self._open_chunks.close()
            self._open_chunks = None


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
        self._start_wal_bytes = wal.size_bytes()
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
        wal_growth_bytes = self._wal.size_bytes() - self._start_wal_bytes - self._wal.segment_bytes
        return (
            self._seen_index > previous_index
            and written_bytes > MIN_PACED_BYTES_PER_S * (1 + (self._now_ms() - self._start_ms) / 1000)
            and max(growth_bytes, wal_growth_bytes) < PACED_LOG_FRACTION * written_bytes
            and growth_bytes < self._allowed_growth_bytes() / 2
            and not self._is_urgent()
        )


class Snapshotter:
    """Takes, loads and sends the snapshots of a node's groups.

    It takes only one snapshot at a time, and writes at most one more for a backup.
    """

    def __init__(
        self,
        groups: Mapping[int, ReplicatedGroup],
        snapshots: SnapshotStore,
        wal: WriteAheadLog,
        host: GroupHost,
        links: PeerTransport,
        handshake: Handshake,
        metrics: NodeMetrics,
        scheduler: Scheduler,
        threshold_bytes: int,
        on_failure: Callable[[BaseException], None],
        write_wal: Callable[[], None],
        estimate_local_snapshots: Callable[[], list[int]],
        on_blocked: Callable[[ReplicatedGroup], None],
    ) -> None:
        """`write_wal` schedules a write of the WAL's buffered records.

        `estimate_local_snapshots` returns the sizes of the local logs' next snapshots, which use the reserve too.
        `on_blocked` transfers the leadership of a group, because this node has no space for a snapshot of it.
        """
        self._on_blocked = on_blocked
        self._estimate_local_snapshots = estimate_local_snapshots
        self._write_wal = write_wal
        self._groups = groups
        self._snapshots = snapshots
        self._wal = wal
        self._host = host
        self._links = links
        self._handshake = handshake
        self._metrics = metrics
        self._scheduler = scheduler
        self._threshold_bytes = threshold_bytes
        self._stopped = False
        self._on_failure = on_failure
        self._snapshot_task: asyncio.Task[None] | None = None
        self._snapshot_group = 0
        """The ID of the group that `_snapshot_task` reads."""
        self._reserved: dict[int, asyncio.Task[Any]] = {}
        """The task that has reserved each group for a backup."""
        self._pinned_write_lock = asyncio.Lock()
        self._install_targets: dict[int, int] = {}
        """The index of the newest snapshot to install, for each group with an installation in progress."""
        self._install_tasks: dict[int, asyncio.Task[None]] = {}
        self._requested: dict[int, int] = {}
        """The index that the next snapshot must reach, for each group with a pending request, in request order."""
        self._corrupt_indexes: dict[int, int] = {}
        """The index of each group's corrupt or missing snapshot, until a new snapshot replaces it."""
        self._unsaved_compactions = 0
        """The number of new snapshots whose compaction the WAL has yet to record. It retains too much until then."""
        self._retry_at_ms = 0
        self._early_retry_at_ms = 0
        self._full_disk_turn = 0
        self._started_ms = 0
        self._next_space_check_ms = 0
        self._next_request_ms = 0
        self._refresh_at_ms: dict[int, int] = {}
        """The time from which a `SnapshotRequest` or a full WAL may cause a new snapshot of each group."""
        self._blocked_since_ms: dict[int, int] = {}
        """For each group, the time since which a peer has been waiting for a snapshot that cannot be written."""
        self._transfers = Counter[tuple[int, int]]()
        """The number of snapshots that are being sent, by group ID and peer."""
        self._is_space_low = False
        """Whether the next snapshot would no longer fit if the WAL grew by two more segments."""
        self._has_run_out_of_space = False
        """Whether the last snapshot failed because the disk was full."""
        self.last_error: SnapshotError | None = None
        """The error of the most recent snapshot attempt, if it failed."""

    def tick(self, now_ms: int, candidates: Collection[ReplicatedGroup]) -> None:
        """Start a snapshot if one has been requested or is due. Only `candidates` are checked for the size of the log.

        A snapshot is due if the group's current one is corrupt, if its log is long (see `_is_log_long`), or if it keeps
        the WAL from being truncated (see `_release_wal`).
        """
        if not (self._is_space_low or self._wal.is_full):  # A peer that needs evicted entries needs a new snapshot.
            for group in candidates:
                group.evict_entries()
        if self._snapshot_task is not None:
            return
        if now_ms >= self._next_space_check_ms:
            self._next_space_check_ms = now_ms + SPACE_CHECK_INTERVAL_MS
            with suppress(OSError):  # The next check tries again.
                self._check_space()
                self._request_from_leaders(now_ms)
        if self._has_run_out_of_space and self._wal.is_full:
            self._retry_at_ms = min(self._retry_at_ms, self._early_retry_at_ms)
        if now_ms < self._retry_at_ms or self._start_in_turn(now_ms) or self._start_requested():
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
        needs_space = self._is_space_low or wal.is_full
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

    def _start_in_turn(self, now_ms: int) -> bool:
        """Replace each large snapshot in turn if the WAL is full, and truncating it has failed or would free nothing.

        Clients may have deleted the data of any group, while the snapshot of another may never fit. Return False if no
        snapshot was started, which includes one turn in each round for a snapshot that is due.
        """
        wal = self._wal
        if not (wal.is_full and (self._has_run_out_of_space or wal.pinning_group() is None)):
            return False
        large = [
            group
            for group_id, group in self._groups.items()
            if group.snapshot_bytes * group.shard_count >= wal.segment_bytes // 16
            and group.bytes_since_snapshot
            and now_ms >= self._refresh_at_ms.get(group_id, 0)
        ]
        self._full_disk_turn = turn = (self._full_disk_turn + 1) % (len(large) + 1)
        return turn < len(large) and self.start(large[turn])

    def _check_space(self) -> None:
        """Keep a reserve for the largest group's next snapshot while the disk is running low. Raises `OSError`."""
        segment_bytes = self._wal.segment_bytes
        estimated_bytes = max(
            [0, *map(_estimate_snapshot_bytes, self._groups.values()), *self._estimate_local_snapshots()]
        )
        needed_bytes = max(estimated_bytes, segment_bytes // 4)
        available_bytes, reserve_bytes = self._snapshots.available_bytes(), self._snapshots.reserve_bytes()
        self._is_space_low = available_bytes < needed_bytes + 2 * segment_bytes
        if available_bytes > 4 * needed_bytes + 16 * segment_bytes:
            wanted_bytes = 0
        elif reserve_bytes > 2 * needed_bytes:
            wanted_bytes = needed_bytes
        else:
            # Leave half of the space to the WAL. Grow by one segment at a time, because allocating blocks the loop.
            wanted_bytes = max(reserve_bytes, min(needed_bytes, available_bytes // 2, reserve_bytes + segment_bytes))
        # After a deletion, the one segment that was released must not be lost to a reserve that is larger than needed.
        spare_bytes = available_bytes - segment_bytes - segment_bytes // 16
        if self._wal.is_full and spare_bytes >= max(estimated_bytes, segment_bytes // 16):
            wanted_bytes = min(wanted_bytes, spare_bytes)
        if wanted_bytes != reserve_bytes and not self._pinned_write_lock.locked():
            self._snapshots.resize_reserve(wanted_bytes)

    def _request_from_leaders(self, now_ms: int) -> None:
        """Ask for the snapshots that would free space, or replace one that did not fit. Raises `OSError`."""
        rejected = self._snapshots.groups_without_space() | self._wal.groups_without_space()
        if now_ms < self._next_request_ms or not (rejected or self._wal.is_full):
            return
        self._next_request_ms = now_ms + REQUEST_INTERVAL_MS
        available_bytes, pinning_group = self._snapshots.available_bytes(), self._wal.pinning_group()
        for group_id, group in self._groups.items():
            leader, max_bytes = group.leadership.leader, available_bytes
            if leader is None or leader == group.node_id or group.is_installing():
                continue
            if group_id not in rejected:
                if not self._wal.is_full:
                    continue
                if group_id != pinning_group:
                    # Each installation writes to the part of the WAL that is kept for votes, so it must gain space.
                    max_bytes = min(max_bytes, _estimate_snapshot_bytes(group) - self._wal.segment_bytes // 16)
            if max_bytes > 0:
                self._host.send(group_id, leader, SnapshotRequest(group.replica.status().commit_index, max_bytes))
                self._host.schedule()

    def lacks_space(self, groups: Iterable[ReplicatedGroup]) -> bool:
        """Return whether the disk may have no space for new snapshots of these groups."""
        if self._has_run_out_of_space or self._wal.is_full:
            return True
        try:
            return self._snapshots.available_bytes() < 2 * sum(map(_estimate_snapshot_bytes, groups))
        except OSError:
            return True

    def remove_group(self, group_id: int) -> list[asyncio.Task[None]]:
        """Forget a group that is no longer running. Cancel and return the tasks that still use its store or files."""
        self._requested.pop(group_id, None)
        self._refresh_at_ms.pop(group_id, None)
        self._blocked_since_ms.pop(group_id, None)
        self._corrupt_indexes.pop(group_id, None)
        tasks = [self._install_tasks[group_id]] if group_id in self._install_tasks else []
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
        self.last_error, self._snapshot_group, self._started_ms = None, group.group_id, self._host.now_ms()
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
        for task in self._install_tasks.values():
            task.cancel()
        if self._install_tasks:
            await asyncio.wait(self._install_tasks.values())
        await self._cancel_snapshot()
        for group_id in [*self._reserved]:
            await self._cancel_reservation(group_id)

    async def _cancel_snapshot(self) -> None:
        if self._snapshot_task is not None:
            self._snapshot_task.cancel()
            await asyncio.wait([self._snapshot_task])

    def _on_snapshot_done(self, task: asyncio.Task[None]) -> None:
        self._snapshot_task = None
        if not task.cancelled() and task.exception() is not None:
            # A failed snapshot costs only WAL space and loses no data, so log the error and retry later.
            now_ms, error = self._host.now_ms(), task.exception()
            self._retry_at_ms = now_ms + RETRY_DELAY_MS
            self._early_retry_at_ms = now_ms + EARLY_RETRY_DELAY_MS + 5 * (now_ms - self._started_ms)
            self.last_error = SnapshotError(f"a snapshot could not be taken: {error}")
            if not isinstance(error, DiskFullError):
                _log.error(
                    "%s; retrying in 30 s", self.last_error, exc_info=None if isinstance(error, OSError) else error
                )

    async def _take_snapshot(self, group: ReplicatedGroup) -> None:
        """Wait for the current entry to finish, write the store to a snapshot file, and compact the log."""
        group.apply_paused = True
        try:
            while group.is_mid_entry():  # noqa: ASYNC110 - some turns of the loop at most, and rarely
                await asyncio.sleep(0)
        finally:
            group.apply_paused = False
            self._host.schedule()
        if group.is_installing():
            return
        with closing(PinnedSnapshot(group)) as pinned:
            await self._write(group, pinned)

    async def _write(self, group: ReplicatedGroup, pinned: PinnedSnapshot) -> SnapshotInfo:
        index = pinned.index
        start_ms = self._host.now_ms()
        try:
            info, paused_ms = await self._write_file(group, pinned)
        except DiskFullError as error:
            if not self._has_run_out_of_space:
                _log.warning("a snapshot could not be taken: %s; retrying until there is space", error)
            self._has_run_out_of_space = True
            raise
        self._has_run_out_of_space = False
        self._next_space_check_ms = 0
        now_ms = self._host.now_ms()
        busy_ms = now_ms - start_ms - paused_ms
        self._refresh_at_ms[group.group_id] = now_ms + REFRESH_DELAY_MS + 10 * group.shard_count * busy_ms
        self._blocked_since_ms.pop(group.group_id, None)
        group.bytes_since_snapshot -= pinned.log_bytes
        group.on_snapshot_taken(info.index, info.size_bytes)
        self._clear_corruption(info)
        self._host.step(group.group_id, Compacted(index, pinned.term, group.shard_count))
        # Until the WAL has durably recorded the compaction, a restart would still need the previous snapshot.
        self._unsaved_compactions += 1
        self._host.when_durable(lambda: self._on_compaction_saved(group.group_id, index))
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
        pacer = _Pacer(group, pinned, writer, self._wal, self._host.now_ms, self._is_snapshot_urgent)
        group.proposals.is_snapshot_behind = pacer.is_behind
        try:
            await writer.write(msgspec.msgpack.encode(pinned.header))
            await write_chunks(writer, pinned.chunks, self._host.clock, self._scheduler, pacer)
            pinned.close()
            return await writer.finish(), pacer.paused_ms
        except BaseException:
            writer.abort()
            raise
        finally:
            group.proposals.is_snapshot_behind = None

    def _is_snapshot_urgent(self) -> bool:
        """Return whether a peer, an operator or the disk is waiting for the current snapshot, or for the next one."""
        needs_space = self._is_space_low or self._wal.is_full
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
        self._release_segments()

    def _release_segments(self) -> None:
        # Segments are deleted after the next write, and a node that rejects writes may never make one.
        if self._wal.release_segments():
            self._write_wal()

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

    async def pin_end_of_log(self, group: ReplicatedGroup) -> PinnedSnapshot:
        """Pin a reserved group when it has applied the index at which its log ends now. The caller must close it."""
        index = group.replica.status().last_index
        if group.applied_index == index:
            return PinnedSnapshot(group)
        pinned: asyncio.Future[PinnedSnapshot] = asyncio.get_running_loop().create_future()
        group.index_callback = index, lambda: pinned.set_result(PinnedSnapshot(group))
        try:
            return await asyncio.shield(pinned)
        except asyncio.CancelledError:
            if pinned.done():
                pinned.result().close()
            raise
        finally:
            group.index_callback = None

    async def write_pinned(self, group: ReplicatedGroup, pinned: PinnedSnapshot) -> SnapshotInfo:
        """Make `pinned` the newest snapshot of a reserved group, unless it already is. Raises `OSError`."""
        info = self.newest(group.group_id)
        if info is not None and info.index == pinned.index:
            return info
        async with self._pinned_write_lock:
            return await self._write(group, pinned)

    # --- loading -----------------------------------------------------------------------------

    async def restore(self, group_id: int, store: Store, index: int) -> tuple[SnapshotInfo, SnapshotHeader]:
        """At startup, load the snapshot at `index`, which is where the group's log begins.

        Newer snapshots that the WAL has not recorded yet are ignored.

        Raises:
            CorruptDataError: The snapshot is missing.
            CorruptSnapshotError: The snapshot file is corrupt.
            UnknownFormatError: This release cannot decode the snapshot.
        """
        info = find_snapshot(self._snapshots, group_id, index)
        with decoding(info.path):
            header, loader = await self._load_chunks(store, info)
            loader.finish()
        return info, header

    def install(self, group_id: int, index: int) -> None:
        """Load the snapshot at `index` into the group's store, once the WAL has durably recorded it."""
        group = self._groups[group_id]
        self._host.when_durable(lambda: self._start_install(group, index))

    def _start_install(self, group: ReplicatedGroup, index: int) -> None:
        """Start replacing a running group's store in a background task.

        If a newer snapshot is requested in the meantime, it supersedes this one. The group resumes only from the
        newest.
        """
        if not self._is_running(group):
            return
        self._install_targets[group.group_id] = max(index, self._install_targets.get(group.group_id, 0))
        if group.group_id not in self._install_tasks:
            task = asyncio.get_running_loop().create_task(self._install(group), name="snapshot-install")
            self._install_tasks[group.group_id] = task
            task.add_done_callback(lambda done: self._on_install_done(group.group_id, done))

    async def _install(self, group: ReplicatedGroup) -> None:
        # Cancel any local snapshot in progress, because the state that it reads may be about to be replaced.
        await self._cancel_snapshot()
        await self._cancel_reservation(group.group_id)
        while True:
            info = find_snapshot(self._snapshots, group.group_id, self._install_targets[group.group_id])
            with decoding(info.path):
                header, loader = await self._load_chunks(group.store, info)
            if self._install_targets[group.group_id] == info.index:
                break
        with decoding(info.path):
            loader.finish()
        group.on_snapshot_loaded(info, header)
        self._clear_corruption(info)
        self._clean_up(group.group_id, info.index)
        _log.info("group %d: installed the snapshot at index %d", group.group_id, info.index)

    def _on_install_done(self, group_id: int, task: asyncio.Task[None]) -> None:
        del self._install_tasks[group_id], self._install_targets[group_id]
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._on_failure(error)

    async def _load_chunks(self, store: Store, info: SnapshotInfo) -> tuple[SnapshotHeader, SnapshotLoader]:
        """Feed all chunks to a new loader in a job.

        The store's data does not change until the loader's `finish`.
        """
        chunks = self._snapshots.open(info)
        header = decode_header(next(chunks, b""))
        store.cluster_format = header.format
        loader = store.restore()
        await self._scheduler.run(_feed(loader, chunks), Priority.BULK)
        return header, loader

    # --- transfers between peers -------------------------------------------------------------

    async def on_request(self, group: ReplicatedGroup, peer: int, request: SnapshotRequest) -> None:
        """Send the newest snapshot to a follower that is behind, if it fits. Otherwise take one for its next request.

        Only a new snapshot shows whether clients have deleted enough. Sending one that the replica did not ask for is
        safe, because it holds only committed entries, and every protocol tolerates late and duplicate snapshots.
        """
        if not (self._is_running(group) and group.is_ready_leader()) or self._transfers[group.group_id, peer]:
            return
        if peer in group.replica.status().caught_up:
            return
        try:
            info = self.newest(group.group_id)
        except OSError:
            return  # The follower asks again.
        if info is not None and info.index > request.commit_index and info.size_bytes <= request.max_bytes:
            await self.send(group.group_id, SendSnapshot(peer, group.leadership.term))
        elif self._host.now_ms() >= max(self._retry_at_ms, self._refresh_at_ms.get(group.group_id, 0)):
            if self._is_snapshot_useful(group):
                self.request(group, group.snapshot_index + 1)
            self.start(group)

    async def send(self, group_id: int, request: SendSnapshot) -> None:
        """Send the newest snapshot to a peer and report the outcome to the replica, which may retry."""
        group = self._groups.get(group_id)
        if group is None:
            return
        if self.request_if_evicted(group):
            # The log could not continue from the present snapshot. The replica asks again after an election timeout.
            self._host.step(group_id, SnapshotSent(request.to, None))
            self._give_way_if_blocked(group, request.to)
            return
        sent_index: int | None = None
        info = self.newest(group_id)
        transfer = Counter([(group_id, request.to)])
        self._transfers += transfer
        try:
            if info is None:
                raise SuspectSnapshotError("no usable snapshot is available yet")
            _log.info("sending node %d the snapshot of group %d at index %d", request.to, group_id, info.index)
            link = self._links.links.get(request.to)
            if link is None:
                raise SnapshotTransferError(f"node {request.to} is no longer a member")
            await send_snapshot(
                self._handshake, link.address, request.to, self._snapshots, info, group_id, request.term
            )
            sent_index = info.index
            self._metrics.snapshots_sent += 1
        except (SnapshotTransferError, HandshakeError, OSError) as error:
            _log.warning("cannot send a snapshot to node %d: %s", request.to, error)
            self._metrics.peer_failures["snapshot"] += 1
            if isinstance(error, SuspectSnapshotError):
                await self.verify(group, info)
        finally:
            self._transfers -= transfer
        if self._is_running(group):
            self._host.step(group_id, SnapshotSent(request.to, sent_index))

    def _give_way_if_blocked(self, group: ReplicatedGroup, peer: int) -> None:
        """Transfer the leadership if this node has been unable to write the snapshot that a peer waits for.

        That happens if its disk is too full, or while it streams a backup from memory for that reason.
        """
        group_id, now_ms = group.group_id, self._host.now_ms()
        is_streaming = group_id in self._reserved and not self._pinned_write_lock.locked()
        if not (self._has_run_out_of_space or is_streaming):
            self._blocked_since_ms.pop(group_id, None)
        elif now_ms - self._blocked_since_ms.setdefault(group_id, now_ms) >= MAX_BLOCKED_MS:
            self._blocked_since_ms[group_id] = now_ms + RETRY_DELAY_MS  # The other disks may be full too.
            _log.warning(
                "group %d (%s): node %d cannot catch up, because this node has no disk space for a new snapshot; "
                "if this repeats, grow the volume or delete data",
                group_id,
                group.name,
                peer,
            )
            self._on_blocked(group)

    async def on_snapshot_received(self, peer: int, offer: SnapshotOffer) -> None:
        """Notify the replica that a snapshot from `peer` has been received completely and is durable."""
        if offer.group not in self._groups:
            # The replica was removed during the transfer. Its own snapshots may be needed until that is durable.
            self._host.when_durable(lambda: self._remove_unused(offer.group))
            return
        replica_set = self._groups[offer.group].replica_set
        if replica_set is not None and replica_set.epoch is not None and offer.index < replica_set.epoch.first_index:
            return  # A transfer has no replica IDs, and this one began before the shard was recovered.
        info = next((info for info in self._snapshots.list_snapshots(offer.group) if info.index == offer.index), None)
        if info is None:
            return  # a newer snapshot has replaced it in the meantime
        configuration = read_header(self._snapshots, info).configuration
        self._host.step(
            offer.group,
            SnapshotReceived(peer, offer.term, offer.index, offer.index_term, configuration),
        )

    def _remove_unused(self, group_id: int) -> None:
        if group_id not in self._groups and not self._wal.has_group(group_id):
            with suppress(OSError):  # The next start tries again.
                self._snapshots.remove_all(group_id)


def _stagger_factor(group: ReplicatedGroup) -> float:
    """Return the fraction of the usual interval between snapshots that this node's replica waits."""
    members = group.replica.configuration().members
    return 1 - STAGGER_FRACTION * sum(member < group.node_id for member in members) / max(1, len(members))


def _estimate_snapshot_bytes(group: ReplicatedGroup) -> int:
    """Return the size that the group's next snapshot would have if every write since the last one had added data."""
    return group.snapshot_bytes + group.bytes_since_snapshot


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


def _feed(loader: SnapshotLoader, chunks: Iterator[bytes]) -> Steps[None]:
    for chunk in chunks:
        loader.feed(chunk)
        yield 1
