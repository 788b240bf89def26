"""Rejects commits before they are proposed if the storage quota is reached, and limits the cached results.

A node checks the quota before it proposes a commit. The store cannot do so, because the quota is a setting that may
differ between nodes. The quota protects the node's memory, so it covers all shards of which the node holds a replica.

At the quota, commits that finish admitted work may use the headroom (see `Purpose`). A commit that frees as much as it
adds always has room.

Deleting objects frees no cached results, so they must not be able to fill the quota for long:

- Results with opaque ids are kept for hours. They count like objects, but may take only half of the quota.
- Results with timestamped ids come and go with the load. They have an *allowance* of an eighth of the quota, which does
  not count. Any excess counts, and the leader evicts it early once half of the quota is used (see `sweeper`).
  No result is evicted before its timestamp, so an excess also rules out ids far in the future, even for deletions.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec

from quorate.services.common.quota import SMALL_WRITE_BYTES, StorageQuota
from quorate.services.common.shard_map import ShardId
from quorate.services.common.table import ROW_OVERHEAD_BYTES, Table
from quorate.services.objects.execution.result import RequestResult, over_quota, too_old, too_old_in_doubt
from quorate.services.objects.store.commands import OPAQUE_PREFIX, Commit, time_prefix
from quorate.services.objects.store.state import RESULT_RETENTION_MS, STRICT_CLOCK_SKEW_MS, TASK_INDEX_BYTES
from quorate.services.objects.store.store import ObjectsStore


class Purpose(enum.IntEnum):
    """Classifies a commit for the quota. All parts of a cross-shard transaction have the purpose of the whole."""

    NEW_WORK = 0
    """It creates an object, or involves no existing one. It cannot use the headroom."""
    UPDATE = 1
    """It may use the headroom to grow existing objects a little, and to schedule their tasks."""
    DELETION = 2
    """It deletes an object. Unlike an update, it may also create small objects, and its result never counts."""
    TASK = 3
    """It completes a task, and may use the headroom for any effect."""


def purpose_of(commit: Commit) -> Purpose:
    """Return the purpose of a commit that has not been divided among shards."""
    if commit.completed_tasks and not commit.results:  # A client's call gains nothing from sharing a task's batch.
        return Purpose.TASK
    existing = {key for key, version in commit.reads if version != 0}
    if not existing.isdisjoint(commit.deleted):
        return Purpose.DELETION
    is_update = len(existing) > 0 and all(key in existing for key, state in commit.writes if state is not None)
    return Purpose.UPDATE if is_update else Purpose.NEW_WORK


def opaque_key_bytes(store: ObjectsStore) -> int:
    """Return the memory that the cached results of opaque idempotency keys use. Each key has a row in two tables."""
    index = store.results.opaque_index
    return 2 * index.memory_bytes() + store.results.opaque_bytes


class NodeQuota:
    """The usage of all shards on a node and of its full peers as of the last tick, which admission shares.

    Measuring every shard for each commit would be too slow, so a shard measures only itself live.
    """

    def __init__(self, storage: StorageQuota, replicas: Callable[[ShardId], Sequence[int]]) -> None:
        """`replicas` returns the nodes of a shard."""
        self.storage: Final = storage
        self.replicas: Final = replicas
        self.shard_bytes: dict[ShardId, int] = {}
        self.shards_bytes = 0
        self.eventual_bytes = 0
        self.full_peers: dict[int, int] = {}
        self._offered_version = 0
        self._offered_bytes = 0

    def refresh(
        self,
        shard_bytes: dict[ShardId, int],
        eventual_bytes: int,
        shards: Collection[ShardId],
        is_connected: Callable[[int], bool],
    ) -> None:
        """Take the usage of the local shards and eventual objects. `shards` are all shards of the cluster.

        A peer that is down cannot report deletions, so it does not count. Nor does one whose shards are all on this
        node too, because this node's own usage covers them and is more recent.
        """
        self.shard_bytes, self.eventual_bytes, storage = shard_bytes, eventual_bytes, self.storage
        self.shards_bytes = sum(shard_bytes.values())
        self.full_peers = {
            peer: storage.peer_bytes(peer)
            for peer in storage.usage.nodes
            if storage.peer_bytes(peer) >= storage.limit_bytes
            and is_connected(peer)
            and any(peer in self.replicas(shard) for shard in shards if shard not in shard_bytes)
        }

    def full_peer_bytes(self, nodes: Collection[int]) -> int:
        """Return the highest usage among those of the nodes that are at their quota, or 0."""
        return max([0, *[used_bytes for peer, used_bytes in self.full_peers.items() if peer in nodes]])

    def count_offer(self, version: int, size_bytes: int) -> None:
        """Add the batches of slots before this one, which are complete, to `StorageQuota.moved_bytes`.

        This node was not offered the batches that went to other leaders. Together, they are at most all the data.
        """
        if version > self._offered_version:
            has_gap = version > self._offered_version + 1
            unknown_bytes = sum(self.storage.usage.shard_bytes().values()) if has_gap else 0
            self.storage.moved_bytes += self._offered_bytes + unknown_bytes
            self._offered_version, self._offered_bytes = version, 0
        self._offered_bytes = max(self._offered_bytes, size_bytes)


class Quota:
    """Rejects commits that would grow a shard beyond the storage quota, before they are proposed."""

    def __init__(self, store: ObjectsStore, node: NodeQuota, wall_ms: Callable[[], int]) -> None:
        self._store: Final = store
        self.node: Final = node
        self._quota: Final = node.storage
        self._wall_ms: Final = wall_ms
        self._outcome_bytes = 0
        """The growth that the outcomes of tasks have caused on this replica since it reached the hard limit."""

    def used_bytes(self) -> int:
        store = self._store
        data_bytes = store.objects.memory_bytes() + store.indexes.memory_bytes + store.prepared.table.memory_bytes()
        return data_bytes + self._pending_task_bytes() + opaque_key_bytes(store) + self.excess_result_bytes()

    def _pending_task_bytes(self) -> int:
        rows = self._store.tasks.rows
        # The index repeats parts of each row, so its data counts one and a half times.
        return rows.memory_bytes() + rows.size_bytes // 2 + TASK_INDEX_BYTES * len(rows)

    def max_opaque_key_bytes(self) -> int:
        """Return the part of the quota that the shard's `opaque_key_bytes` may take."""
        return self._quota.limit_bytes // 2 // self._shard_count()

    def excess_result_bytes(self) -> int:
        """Return by how much the results with timestamped ids exceed the shard's allowance, or 0."""
        results = self._store.results
        opaque_bytes = results.opaque_index.memory_bytes() + results.opaque_bytes
        return max(0, results.rows.memory_bytes() - opaque_bytes - self._quota.limit_bytes // 8 // self._shard_count())

    def _node_bytes(self) -> int:
        """Return the usage of this node, or that of a full peer with a replica of the shard if it is higher."""
        node, shard = self.node, self._store.shard
        used_bytes = self.used_bytes() + node.shards_bytes - node.shard_bytes.get(shard, 0) + node.eventual_bytes
        return max(used_bytes, node.full_peer_bytes(node.replicas(shard))) if node.full_peers else used_bytes

    def _shard_count(self) -> int:
        """Return the number of shards on this node, which share the limits on results."""
        return len(self.node.shard_bytes) or 1

    def is_half_used(self) -> bool:
        return 2 * self._node_bytes() >= self._quota.limit_bytes

    def is_nearly_exhausted(self) -> bool:
        return 8 * self._node_bytes() >= 7 * self._quota.limit_bytes

    def is_exhausted(self) -> bool:
        return self._node_bytes() >= self._quota.limit_bytes

    def is_far_exceeded(self) -> bool:
        """Return whether the hard limit is reached."""
        return self._node_bytes() >= self._quota.hard_limit_bytes

    def on_task_outcome(self, commit: Commit) -> None:
        """Count a commit that stores a task's result for its callback. It is never rejected, since the task has run."""
        if self.is_far_exceeded():
            self._outcome_bytes = max(self._outcome_bytes + self._task_growth_bytes(commit), 0)

    def has_room_for_outcomes(self) -> bool:
        """Return whether tasks with callbacks may start.

        Pending tasks can fill the headroom themselves, and only running them frees it. So they continue at the hard
        limit, until their outcomes have added a 32nd of the quota.
        """
        if not self.is_far_exceeded():
            self._outcome_bytes = 0
        return self._outcome_bytes <= self._quota.limit_bytes // 32 // self._shard_count()

    def has_room_for(self, size_bytes: int, receivers: Collection[int], own_node: int, *, is_sure: bool) -> bool:
        """Return whether the shard may adopt rows. `receivers` are those of its nodes that do not hold their source.

        Other shards count only on these nodes, because the rest free as much as they adopt. With `is_sure`, the rows
        must fit even if each receiver has adopted all slots that have moved since its report.
        """
        quota = self._quota
        used_bytes = quota.measure() if own_node in receivers else self.used_bytes()
        for peer in receivers:
            if peer != own_node and (report := quota.usage.nodes.get(peer)) is not None:
                unreported_bytes = quota.moved_bytes - report.moved_bytes if is_sure else 0
                used_bytes = max(used_bytes, quota.peer_bytes(peer) + unreported_bytes)
        return not size_bytes or used_bytes + size_bytes <= quota.limit_bytes

    def rejects(self, commit: Commit, purpose: Purpose | None = None) -> bool:
        """Return whether the quota forbids a commit. `purpose` is required if the commit is a part of a larger one."""
        has_excess = self.excess_result_bytes() > 0
        if has_excess and self._has_future_result(commit):
            return True
        return self._lacks_room(commit, purpose, has_excess)

    def _lacks_room(self, commit: Commit, purpose: Purpose | None, has_excess: bool) -> bool:
        if not self.is_exhausted():
            return False
        if purpose is None:
            purpose = purpose_of(commit)
        growth_bytes, task_bytes, opaque_bytes = self._object_growth_bytes(commit), self._task_growth_bytes(commit), 0
        if purpose is not Purpose.DELETION:
            for key, result in commit.results:
                if key >= OPAQUE_PREFIX:
                    opaque_bytes += ROW_OVERHEAD_BYTES + len(result)
                elif has_excess:
                    growth_bytes += ROW_OVERHEAD_BYTES + len(result)
        if self.is_far_exceeded():
            return growth_bytes + task_bytes + opaque_bytes > 0
        if purpose is Purpose.TASK or growth_bytes + task_bytes <= 0:
            return False
        if purpose is Purpose.NEW_WORK or growth_bytes > SMALL_WRITE_BYTES:
            return True
        return task_bytes > 0 and not self._has_headroom_for_tasks(commit, task_bytes)

    def error_for(self, commit: Commit, in_doubt: bool, purpose: Purpose | None = None) -> RequestResult:
        """Return the error for a rejected commit. If only the client's clock is at fault, it reports the time."""
        if self._lacks_room(commit, purpose, self.excess_result_bytes() > 0):
            return over_quota(in_doubt)
        rejection = too_old(self._store, self._wall_ms())
        return too_old_in_doubt(rejection) if in_doubt else rejection

    def _has_headroom_for_tasks(self, commit: Commit, task_bytes: int) -> bool:
        """Return whether a client may add tasks. They may carry a copy of their objects, for example to an archive.

        If tasks could fill the headroom, none would have room to finish. So as much must remain free as the pending
        tasks use, up to half of the headroom.
        """
        object_bytes = sum([row_bytes(self._store.objects, key) for key, _ in commit.reads])
        free_bytes = self._quota.hard_limit_bytes - self._node_bytes()
        reserved_bytes = min(self._pending_task_bytes() * self._shard_count(), self._quota.limit_bytes // 16)
        return free_bytes > reserved_bytes and task_bytes <= SMALL_WRITE_BYTES + object_bytes

    def _object_growth_bytes(self, commit: Commit) -> int:
        added = [ROW_OVERHEAD_BYTES + len(key) + len(state) for key, state in commit.writes if state is not None]
        return sum(added) - sum([row_bytes(self._store.objects, key) for key, _ in commit.writes])

    def _task_growth_bytes(self, commit: Commit) -> int:
        tasks = self._store.tasks
        added = [ROW_OVERHEAD_BYTES + len(msgspec.msgpack.encode(task)) for task in commit.tasks if task.spec.url]
        removed = {task.encode() for task in commit.completed_tasks} | {
            tasks.find_replaced(task) for task in commit.tasks
        }
        return sum(added) - sum([row_bytes(tasks.rows, key) for key in removed if key is not None])

    def _has_future_result(self, commit: Commit) -> bool:
        """Return whether a result could not be evicted for a long time, because its client's clock is far ahead."""
        skew_ms = STRICT_CLOCK_SKEW_MS if self.is_nearly_exhausted() else RESULT_RETENTION_MS
        future_key = time_prefix(self._store.valid_timestamp_ms(self._wall_ms()) + skew_ms)
        return any(future_key <= key < OPAQUE_PREFIX for key, _ in commit.results)


def row_bytes(table: Table, key: bytes) -> int:
    row = table.get(key)
    return 0 if row is None else ROW_OVERHEAD_BYTES + len(key) + len(row[1])
