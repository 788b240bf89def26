"""Stores the state that a router replicates without consensus in the node's own WAL and snapshot files.

A *local log* is a pseudo-group: it has a group ID, entries and snapshots, but no replica, and it never leaves the node.
The records of one flush form one entry, which shares its write and its fsync with the consensus groups. Corruption is
detected, and the directory quarantined, in the same way as for any group. A log without records leaves no trace.

A snapshot's slices are records too, so the state is always recreated by replaying the snapshot and then the later
entries. A snapshot takes effect with a `CompactedThrough` record. That follows the entries that it covers in the WAL,
so a snapshot never brings back a record that a crash would have lost.

A node that cannot run the service keeps the log *unloaded*. If the log then pins old WAL segments, the node copies its
records to a snapshot without interpreting them.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import Steps
from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState, SaveEntry
from quorate.node.replication.decode_check import decoding
from quorate.node.replication.driver import Driver
from quorate.node.runtime import NodeRuntime
from quorate.node.storage.disk_space import DiskSpace
from quorate.node.storage.snapshotter import (
    EARLY_RETRY_DELAY_MS,
    RETRY_DELAY_MS,
    CorruptDataError,
    find_snapshot,
    write_chunks,
)
from quorate.node.storage.space_policy import SnapshotEstimate
from quorate.services.api import RejectReason
from quorate.services.sharded import LocalState, Router
from quorate.storage.snapshots import SnapshotStore
from quorate.storage.wal.format import AppliedThrough, WalRecord
from quorate.storage.wal.log import WriteAheadLog

_log = logging.getLogger(__name__)

FIRST_LOCAL_GROUP: Final = 1_000_000_000
"""The group IDs from this one up are reserved for local logs."""
LOCAL_SERVICE: Final = "local"
"""The service name in a local log's snapshot files."""
MAX_UNSYNCED_BYTES: Final = 8 << 20

_BATCH_DECODER: Final = msgspec.msgpack.Decoder(list[bytes])


def local_group_of(first_group: int) -> int:
    """Return the group ID of a sharded service's local log, given the group of the service's first shard."""
    return FIRST_LOCAL_GROUP + first_group


def first_group_of(local_group: int) -> int:
    """Return the group of the first shard of the service that owns a local log."""
    return local_group - FIRST_LOCAL_GROUP


def is_local_group(group: int) -> bool:
    return group >= FIRST_LOCAL_GROUP


def encode_records(records: Sequence[bytes]) -> bytes:
    """Return the payload of a local log's entry."""
    return msgspec.msgpack.encode(records)


def decode_records(payload: bytes) -> list[bytes]:
    """Return the records in a local log's entry. Raises `msgspec.DecodeError`."""
    return _BATCH_DECODER.decode(payload)


def read_records(snapshots: SnapshotStore, group: int, recovered: RecoveredState) -> Iterator[bytes]:
    """Yield all records of a local log: the slices of its snapshot, and then the contents of its entries.

    Raises:
        CorruptDataError: The snapshot or an entry is missing.
        CorruptSnapshotError: The snapshot file is corrupt.
        msgspec.DecodeError: An entry does not decode.
    """
    index = recovered.compacted.index
    if index:
        yield from snapshots.open(find_snapshot(snapshots, group, index))
    for entry in recovered.entries:
        if entry.index != index + 1:
            break
        index = entry.index
        yield from decode_records(entry.payload)
    if index < max(recovered.applied_index, _end_of(recovered)):
        raise CorruptDataError(f"entry {index + 1} of the local log (group {group}) is missing")


def _replay(records: Iterator[bytes], state: LocalState) -> Steps[None]:
    for record in records:
        state.replay(record)
        yield 1


def _end_of(recovered: RecoveredState) -> int:
    return recovered.entries[-1].index if recovered.entries else recovered.compacted.index


@dataclass(frozen=True, slots=True)
class LocalStorage:
    """The parts of a node that its local logs use."""

    wal: WriteAheadLog
    snapshots: SnapshotStore
    driver: Driver
    space: DiskSpace
    runtime: NodeRuntime
    snapshot_threshold_bytes: int
    had_torn_tail: bool


class HostedLocalLog:
    """The local log of one sharded service on one node. It implements `quorate.services.sharded.LocalLog`."""

    def __init__(self, group_id: int, recovered: RecoveredState, storage: LocalStorage) -> None:
        self.group_id = group_id
        self.is_loaded = False
        """Whether the router's state holds all records, so that the router may run."""
        self.had_torn_tail = storage.had_torn_tail
        self._storage = storage
        self._driver = storage.driver
        self._recovered = recovered
        """The contents of the log, until it is loaded."""
        self._router: Router | None = None
        self._batch: list[bytes] = []
        """The records of the next entry, whose index is `_last_index + 1`."""
        self._last_index = self._durable_index = _end_of(recovered)
        self._waiters: deque[tuple[int, Callable[[], None]]] = deque()
        """The callbacks, in order, each with the index that must be durable first."""
        self._appended_bytes = self._durable_bytes = 0
        self._entry_ends: deque[int] = deque()
        """The value of `_appended_bytes` at the end of each entry that is not durable yet."""
        self._bytes_since_snapshot = sum([len(entry.payload) for entry in recovered.entries])
        self._snapshot_index = recovered.compacted.index
        self._snapshot_bytes = 0
        self._snapshot_task: asyncio.Task[None] | None = None
        self._snapshot_started_ms = self._retry_at_ms = self._full_disk_retry_at_ms = 0
        self._is_stopped = False

    # --- lifecycle ---------------------------------------------------------------------------

    async def load(self, router: Router) -> None:
        """Replay the log into the router's state, unless that was done. For an empty log, this does not yield.

        Raises:
            CorruptDataError: The snapshot or an entry is missing.
            CorruptSnapshotError: The snapshot file is corrupt.
            UnknownFormatError: A record does not decode.
        """
        if self.is_loaded:
            return
        self._router = router
        if self._last_index:
            await self._cancel_snapshot()
            snapshots = self._storage.snapshots
            records = read_records(snapshots, self.group_id, self._recovered)
            with decoding(f"the local log (group {self.group_id})"):
                await self._storage.runtime.scheduler.run(_replay(records, router.local_state), Priority.BULK)
            if self._snapshot_index:
                self._snapshot_bytes = find_snapshot(snapshots, self.group_id, self._snapshot_index).size_bytes
        self._recovered, self.is_loaded = RecoveredState(), True

    async def stop(self) -> None:
        """Write nothing more, and drop the callbacks that are still waiting."""
        self._is_stopped = True
        self._batch.clear()
        self._waiters.clear()
        await self._cancel_snapshot()

    def is_empty(self) -> bool:
        """Return whether no record was ever handed to the WAL."""
        return not self._last_index

    # --- services.sharded.LocalLog -----------------------------------------------------------

    def append(self, record: bytes) -> None:
        if not self._batch:
            if self._is_stopped:
                return
            assert self.is_loaded, "`is_full` was not checked"
            self._driver.persist_lazily(self.group_id, self._take_batch)
            self._driver.when_durable(partial(self._on_durable, self._last_index + 1))
        self._batch.append(record)
        self._appended_bytes += len(record)

    def when_durable(self, callback: Callable[[], None]) -> None:
        if self._is_stopped:
            return
        index = self._last_index + 1 if self._batch else self._last_index
        if index > self._durable_index or self._waiters:
            self._waiters.append((index, callback))
        elif not self._driver.is_halted():
            callback()

    def is_full(self) -> bool:
        return not self._is_writable() or self.storage_shortage() is not None

    def has_space_for(self, size_bytes: int) -> bool:
        unsynced_bytes = self._appended_bytes - self._durable_bytes
        limit_bytes = self._storage.space.limits(self.group_id).cleanup_bytes
        return self._is_writable() and unsynced_bytes + size_bytes <= limit_bytes

    def storage_shortage(self) -> RejectReason | None:
        space = self._storage.space
        return None if space.limits(self.group_id).write_bytes else space.storage_shortage()

    def _is_writable(self) -> bool:
        is_disk_behind = self._appended_bytes - self._durable_bytes > MAX_UNSYNCED_BYTES
        return self.is_loaded and not self._is_stopped and not is_disk_behind

    # --- entries -----------------------------------------------------------------------------

    def _take_batch(self) -> list[WalRecord]:
        """Turn the records so far into an entry."""
        if not self._batch:
            return []
        batch, self._batch = self._batch, []
        payload = encode_records(batch)
        self._last_index += 1
        self._entry_ends.append(self._appended_bytes)
        self._bytes_since_snapshot += len(payload)
        # The applied index keeps the WAL from holding the entry in memory.
        return [SaveEntry(Entry(self._last_index, 0, payload)), AppliedThrough(self._last_index)]

    def _on_durable(self, index: int) -> None:
        self._durable_index = index
        while len(self._entry_ends) > self._last_index - index:
            self._durable_bytes = self._entry_ends.popleft()
        waiters = self._waiters
        while waiters and waiters[0][0] <= index and not self._driver.is_halted():
            waiters.popleft()[1]()

    # --- snapshots ---------------------------------------------------------------------------

    def estimate_snapshot(self) -> SnapshotEstimate:
        return SnapshotEstimate(self._snapshot_bytes, self._bytes_since_snapshot)

    def tick(self, now_ms: int) -> None:
        """Start a snapshot if the log has grown in proportion to the state, or keeps a large WAL from shrinking.

        On a full disk, any new record may have been a deletion, after which a snapshot frees space.
        """
        wal, is_disk_full = self._storage.wal, self.storage_shortage() is not None
        retry_at_ms = self._full_disk_retry_at_ms if is_disk_full else self._retry_at_ms
        if self._last_index == self._snapshot_index or self._snapshot_task is not None or now_ms < retry_at_ms:
            return
        if self._is_stopped or self._driver.is_halted() or (self._router is not None and not self.is_loaded):
            return
        due_bytes = max(self._storage.snapshot_threshold_bytes, self._snapshot_bytes // 2)
        is_pinning = wal.size_bytes() > 2 * due_bytes and wal.pinning_group() == self.group_id
        if self._bytes_since_snapshot >= due_bytes or is_pinning or is_disk_full:
            self._snapshot_started_ms = now_ms
            self._snapshot_task = asyncio.get_running_loop().create_task(self._take_snapshot(), name="local-snapshot")
            self._snapshot_task.add_done_callback(self._on_snapshot_done)

    async def _take_snapshot(self) -> None:
        storage = self._storage
        if self._batch:
            # The state already includes these records, and later ones must go to an entry after the snapshot.
            self._driver.persist(self.group_id, self._take_batch())
        index, log_bytes, start_ms = self._last_index, self._bytes_since_snapshot, storage.runtime.now_ms()
        writer = storage.snapshots.create(self.group_id, index, 0, LOCAL_SERVICE)
        try:
            await write_chunks(writer, self._current_records(), storage.runtime.clock, storage.runtime.scheduler)
            info = await writer.finish()
        finally:
            writer.abort()
        compacted = CompactedThrough(index, 0)
        self._recovered = RecoveredState(None, compacted)
        self._snapshot_index, self._snapshot_bytes = index, info.size_bytes
        self._bytes_since_snapshot -= log_bytes
        self._driver.persist(self.group_id, [compacted])
        # Until the WAL has durably recorded the compaction, a restart would still need the previous snapshot.
        self._driver.when_durable(partial(self._clean_up, index))
        elapsed_s = (storage.runtime.now_ms() - start_ms) / 1000
        _log.info("local log: took a snapshot at index %d, %d bytes, in %.1f s", index, info.size_bytes, elapsed_s)

    def _current_records(self) -> Iterator[bytes]:
        if self._router is None:
            return read_records(self._storage.snapshots, self.group_id, self._recovered)
        return self._router.local_state.snapshot()

    def _clean_up(self, index: int) -> None:
        try:
            self._storage.snapshots.remove_older(self.group_id, index)
        except OSError as error:
            _log.warning("cannot remove older snapshots of the local log: %s", error)
        if self._storage.wal.release_segments():
            self._driver.persist(self.group_id, [])

    async def _cancel_snapshot(self) -> None:
        if self._snapshot_task is not None:
            self._snapshot_task.cancel()
            await asyncio.wait([self._snapshot_task])

    def _on_snapshot_done(self, task: asyncio.Task[None]) -> None:
        self._snapshot_task, now_ms = None, self._storage.runtime.now_ms()
        self._full_disk_retry_at_ms = now_ms + EARLY_RETRY_DELAY_MS + 5 * (now_ms - self._snapshot_started_ms)
        if not task.cancelled() and (error := task.exception()) is not None:
            # A failed snapshot costs only WAL space and loses no data.
            is_repeated, self._retry_at_ms = now_ms < self._retry_at_ms, now_ms + RETRY_DELAY_MS
            if is_repeated:
                return
            exc_info = None if isinstance(error, OSError) else error
            _log.error("a snapshot of the local log could not be taken: %s; will retry", error, exc_info=exc_info)
