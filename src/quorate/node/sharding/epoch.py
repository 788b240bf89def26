"""Turns a surviving replica of a shard into the first replica of a new epoch. See `recovery` for the protocol.

The replica's snapshot and log are replayed into a new store, which is then written as a snapshot at the epoch's first
index. Only the WAL records that follow make the change take effect, so a crash before them repeats it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

import msgspec

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState
from quorate.consensus.api.replica import ConsensusProtocol
from quorate.node.replication.decode_check import apply_entries, effective_entries
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import ReplicaReport
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.node.storage.snapshot_transfers import SnapshotTransfers
from quorate.node.storage.snapshotter import write_chunks
from quorate.services.membership.directory import Epoch, GroupRecord
from quorate.services.sharded import ShardStore
from quorate.storage.snapshots import SnapshotStore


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
    )


def _usable_entries(log: RecoveredState, protocol: ConsensusProtocol) -> list[Entry]:
    """Return the entries before the log's first gap, because later ones may depend on a missing entry."""
    first_index = log.compacted.index + 1
    contiguous = tuple(entry for index, entry in enumerate(log.entries, first_index) if entry.index == index)
    return [*effective_entries(RecoveredState(None, log.compacted, contiguous), protocol)]


async def replay_log(
    store: ShardStore,
    group_id: int,
    log: RecoveredState,
    protocol: ConsensusProtocol,
    transfers: SnapshotTransfers,
    scheduler: Scheduler,
) -> int:
    """Load a stopped replica's snapshot and entries, committed or not, into an empty store. Return the log's time."""
    time_ms = 0
    if log.compacted.index:
        time_ms = (await transfers.restore(group_id, store, log.compacted.index))[1].time_ms

    def apply(time_ms: int) -> Steps[int]:
        for entry in _usable_entries(log, protocol):
            time_ms = apply_entries(store, [entry], time_ms)
            yield 1 + len(entry.payload) // 100
        return time_ms

    return await scheduler.run(apply(time_ms), Priority.BULK)


async def write_first_snapshot(
    store: ShardStore,
    record: GroupRecord,
    epoch: Epoch,
    time_ms: int,
    snapshots: SnapshotStore,
    clock: Callable[[], float],
    scheduler: Scheduler,
) -> CompactedThrough:
    """Write the snapshot with which an epoch begins, and return its WAL record. Raises `OSError`."""
    configuration = record.initial_configuration.encode()
    writer = snapshots.create(record.group, epoch.first_index, epoch.term, record.service)
    try:
        await writer.write(msgspec.msgpack.encode(SnapshotHeader(time_ms, configuration, store.cluster_format)))
        with closing(store.snapshot()) as chunks:
            await write_chunks(writer, chunks, clock, scheduler)
        await writer.finish()
    except BaseException:
        writer.abort()
        raise
    return CompactedThrough(epoch.first_index, epoch.term, configuration)
