"""Turns a surviving replica of a shard into the first replica of a new epoch. See `sharding.recovery` for the protocol.

The replica's snapshot and log are replayed into a new store, which is then written as a snapshot at the epoch's first
index. Only the WAL records that follow make the change take effect, so a crash before them repeats it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import closing, suppress
from typing import Final

import msgspec

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import Steps
from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState, SaveState
from quorate.consensus.api.replica import ConsensusProtocol
from quorate.node.data_dir import DataDirectory
from quorate.node.groups.metadata import GroupMetadata
from quorate.node.replication.decode_check import apply_entries, effective_entries
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import ReplicaReport
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.node.runtime import NodeRuntime
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.node.storage.snapshotter import Snapshotter, write_chunks
from quorate.services.common.shard_map import ShardId
from quorate.services.membership.directory import Epoch, GroupRecord
from quorate.services.sharded import ShardStore

_log = logging.getLogger(__name__)

RETRY_DELAY_S: Final = 1.0


def describe_replica(group: ReplicatedGroup, identity: str) -> ReplicaReport:
    """Return what a recovery needs to know of a local replica, which configurations list as `identity`."""
    replica, status = group.replica, group.replica.status()
    log = replica.log_after(status.commit_index)
    entries = _usable_entries(log, group.protocol)
    last = entries[-1] if entries else log.compacted
    return ReplicaReport(
        group.group_id,
        identity,
        replica.configuration(),
        is_settled_leader=group.is_ready_leader() and replica.committed_config_version() >= 0,
        term=status.term,
        commit_index=status.commit_index,
        last_term=last.term,
        last_index=last.index,
        revision=group.store.stats().get("revision", 0),
        summary=group.history.summary(),
        is_in_conflict=bool(group.history.conflicting_peers()),
    )


def _usable_entries(log: RecoveredState, protocol: ConsensusProtocol) -> list[Entry]:
    """Return the entries before the log's first gap, because later ones may depend on a missing entry."""
    first_index = log.compacted.index + 1
    contiguous = tuple(entry for index, entry in enumerate(log.entries, first_index) if entry.index == index)
    return [*effective_entries(RecoveredState(None, log.compacted, contiguous), protocol)]


class EpochStarter:
    """Starts the epochs whose source is this node. The caller stops the old replica between `read_log` and `start`."""

    def __init__(
        self,
        *,
        runtime: NodeRuntime,
        data_dir: DataDirectory,
        metadata: GroupMetadata,
        driver: Driver,
        snapshotter: Snapshotter,
        snapshot_transfers: SnapshotTransfers,
    ) -> None:
        self._runtime = runtime
        self._data_dir = data_dir
        self._metadata = metadata
        self._driver = driver
        self._snapshotter = snapshotter
        self._snapshot_transfers = snapshot_transfers
        self._is_stopped = False

    def stop(self) -> None:
        """Make `read_log` and `start` return instead of retrying."""
        self._is_stopped = True

    def pending_epoch(self, record: GroupRecord) -> Epoch | None:
        """Return the epoch that a shard recovery wants this node to start from its replica, if it has not done so."""
        node_id, saved = self._data_dir.identity.node, self._metadata.records.get(record.group)
        epoch = None if record.replica_set is None else record.replica_set.epoch
        if epoch is None or record.initial_configuration.voters != {node_id: self._metadata.identity_in(record)}:
            return None
        return epoch if saved is None or saved.replica_id(node_id) != epoch.first_replica_id else None

    async def read_log(self, group: ReplicatedGroup, shard: ShardId) -> RecoveredState | None:
        """Return a running replica's log once all entries after its snapshot are in memory, or None after `stop`."""
        while self._snapshotter.request_if_evicted(group):
            if self._is_stopped:
                return None
            if (cause := self._snapshotter.last_error) is not None:
                _log.error("shard %d: cannot start its new epoch, will retry: %s", shard, cause)
            await asyncio.sleep(RETRY_DELAY_S)
        return group.replica.log_after(0)

    async def start(
        self,
        record: GroupRecord,
        shard: ShardId,
        epoch: Epoch,
        log: RecoveredState,
        protocol: ConsensusProtocol,
        store: ShardStore,
    ) -> None:
        """Replace a stopped replica's log with the first snapshot of the epoch. `store` must be empty."""
        group_id = record.group
        time_ms = await self._replay_log(store, group_id, log, protocol)
        store.start_epoch(epoch.first_index, epoch.map_version, has_data=bool(log.compacted.index or log.entries))
        while not self._is_stopped:
            try:
                compacted = await self._write_first_snapshot(store, record, epoch, time_ms)
            except OSError as error:
                _log.error("shard %d: cannot write the snapshot of its new epoch, will retry: %s", shard, error)
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            state = protocol.hard_state_for_term(epoch.term)
            self._data_dir.recovered[group_id] = RecoveredState(state, compacted)
            # The new replica ID comes last, so that it never applies to the old log.
            self._driver.persist(group_id, [SaveState(state), compacted])
            self._metadata.save_record(record, shard)
            await self._metadata.wait_until_durable()
            with suppress(OSError):  # The next snapshot tries again.
                self._data_dir.snapshots.remove_older(group_id, epoch.first_index)
            return

    async def _replay_log(
        self, store: ShardStore, group_id: int, log: RecoveredState, protocol: ConsensusProtocol
    ) -> int:
        """Load a replica's snapshot and entries, committed or not, into an empty store. Return the log's time."""
        time_ms = 0
        if log.compacted.index:
            time_ms = (await self._snapshot_transfers.restore(group_id, store, log.compacted.index))[1].time_ms

        def apply(time_ms: int) -> Steps[int]:
            for entry in _usable_entries(log, protocol):
                time_ms = apply_entries(store, [entry], time_ms)
                yield 1 + len(entry.payload) // 100
            return time_ms

        return await self._runtime.scheduler.run(apply(time_ms), Priority.BULK)

    async def _write_first_snapshot(
        self, store: ShardStore, record: GroupRecord, epoch: Epoch, time_ms: int
    ) -> CompactedThrough:
        """Write the snapshot with which an epoch begins, and return its WAL record. Raises `OSError`."""
        configuration = record.initial_configuration.encode()
        writer = self._data_dir.snapshots.create(record.group, epoch.first_index, epoch.term, record.service)
        try:
            await writer.write(msgspec.msgpack.encode(SnapshotHeader(time_ms, configuration, store.cluster_format)))
            with closing(store.snapshot()) as chunks:
                await write_chunks(writer, chunks, self._runtime.clock, self._runtime.scheduler)
            await writer.finish()
        except BaseException:
            writer.abort()
            raise
        return CompactedThrough(epoch.first_index, epoch.term, configuration)
