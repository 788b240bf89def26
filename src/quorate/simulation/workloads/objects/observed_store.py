"""An objects store that checks, during a simulation, that replicas agree and that revision and time never decrease."""

from __future__ import annotations

from bisect import insort
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.indexes import Index, decode_entries, encoded_entries
from quorate.services.api import SnapshotChunks, SnapshotLoader
from quorate.services.common.shard_map import ShardId
from quorate.services.common.table import Table
from quorate.services.objects.store.commands import Adopt, Command, Commit, Postpone, RetryTask
from quorate.services.objects.store.indexes import IndexTable
from quorate.services.objects.store.result_cache import ResultCache
from quorate.services.objects.store.snapshot import SnapshotHeader
from quorate.services.objects.store.state import ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import CALL_QUEUE, position_ms, task_key
from quorate.services.objects.store.task_table import TaskTable
from quorate.services.objects.store.two_phase import Decisions
from quorate.services.objects.tasks.clock_correction import CLOCK_WAS_AHEAD
from quorate.simulation.harness.cluster import SimulatedCluster
from quorate.simulation.invariants.shards import ShardInvariants
from quorate.simulation.invariants.state_hash import StateHashChecker, checksum_of
from quorate.simulation.workloads.etcd.observed_store import COMMAND_COUNT, CountedChunks, CountedLoader

ROWS_PER_CHUNK: Final = 4
"""Simulated stores are small. Small chunks make a snapshot take many steps, so that commits can interleave with it."""
MOVE_SIZE_DIVISOR: Final = 16
"""Likewise, small parts make a slot move take several commands, and a reshard many moves."""


class ObservedStore(ObjectsStore):
    """An objects store for simulations that checks invariants and reports results and state to compare replicas."""

    def __init__(self, checker: StateHashChecker, node: NodeId, shard: ShardId) -> None:
        super().__init__(shard)
        self.shard_invariants: ShardInvariants | None = None
        """Set in a run with several shards."""
        self.is_observed = True
        """False while the store belongs to no replica, because a shard recovery may apply uncommitted entries to it."""
        self.move_size_divisor = MOVE_SIZE_DIVISOR
        self.applied_count = 0
        """The number of commands applied so far."""
        self._checker = checker.for_shard(shard)
        self._node = node
        self._scheduled_ms: dict[bytes, int] = {}
        """The original due time of each cron run that this replica has added. `Postpone` overwrites it in the row."""
        self._decode_command = self._decode
        self._decode = self._observe_command

    def _observe_command(self, data: bytes) -> Command:
        """Decode a command, and forget the scheduled times that it makes unreliable."""
        command: Command = self._decode_command(data)
        if isinstance(command, RetryTask):  # An operator may request an additional run before the scheduled time.
            self._scheduled_ms.pop(command.task_id.encode(), None)
        elif isinstance(command, Postpone) and command.failure and command.failure.error == CLOCK_WAS_AHEAD:
            key = command.task_id.encode()  # The schedule continues from this time, unless the command is refused.
            self._scheduled_ms[key] = min(command.due_ms, self._scheduled_ms.get(key, command.due_ms))
        elif isinstance(command, Adopt):  # A returning run may have been retried on another shard.
            self._scheduled_ms.clear()
        return command

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[ApplyResult]:
        before = self.revision, self.log_time_ms
        results = super().apply(commands, time_ms)
        self.applied_count += len(commands)
        if not self.is_observed:
            return results
        self._checker.check_batch(self._node, self.applied_count, checksum_of(commands, time_ms, results))
        self._check_order(before)
        if self.shard_invariants is not None:
            self.shard_invariants.on_applied(self._node, self, self.applied_count, commands, results)
        return results

    def start_epoch(self, first_index: int, map_version: int, *, has_data: bool) -> None:
        assert self.shard_invariants is not None
        self.shard_invariants.before_epoch(self, self.applied_count, first_index)
        super().start_epoch(first_index, map_version, has_data=has_data)
        self.applied_count = first_index  # The states of two epochs must not be compared.
        self.shard_invariants.after_epoch_start(self)

    def _check_order(self, before: tuple[int, int]) -> None:
        after = self.revision, self.log_time_ms
        if after[0] < before[0] or after[1] < before[1]:
            text = f"node {self._node}: (revision, log time) went backwards from {before} to {after}"
            self._checker.report_violation("revision order", text)

    def write(self, commit: Commit) -> int:
        self._check_next_runs(commit)
        self._check_call_order(commit)
        surviving_runs = self._runs_that_must_survive(commit)
        revision = super().write(commit)
        for index, task in enumerate(commit.tasks):
            if task.spec.cron:
                self._scheduled_ms[task_key(self.time_ms, revision, index, self.shard)] = task.spec.due_ms
        for key in surviving_runs:
            if self.tasks.rows.get(key) is None:
                text = f"node {self._node}: revision {revision} dropped the unchanged or running task {key.decode()}"
                self._checker.report_violation("cron tasks", text)
        # Waiting for the final checks is not enough: a task that repeats forever exhausts the memory first.
        for task_id in commit.completed_tasks:
            if self.tasks.is_pending(task_id.encode()):
                text = f"node {self._node}: task {task_id} is still pending after revision {revision} completed it"
                self._checker.report_violation("exactly once", text)
        return revision

    def _check_next_runs(self, commit: Commit) -> None:
        """Check that the next run of a cron task is due after the time for which its predecessor was scheduled."""
        for task in commit.tasks:
            previous = self.tasks.find(task.predecessor) if task.spec.cron else None
            if previous is None:
                continue
            scheduled_ms = self._scheduled_ms.pop(task.predecessor, None)
            if scheduled_ms is None and previous.failure is None:
                # The run may have been postponed after this commit was built. Its position is still its scheduled time.
                scheduled_ms = min(previous.spec.due_ms, position_ms(previous))
            if scheduled_ms is not None and task.spec.due_ms <= scheduled_ms:
                text = f"node {self._node}: the run after task {task.predecessor.decode()} is not due later than it"
                self._checker.report_violation("cron tasks", text)

    def _check_call_order(self, commit: Commit) -> None:
        """Check that the calls of one `Workflow.send_in_order` complete in order, unless they have failed."""
        for count, task_id in enumerate(commit.completed_tasks):
            task = self.tasks.find(task_id.encode())
            if task is None or not task.spec.url.endswith("/_take_turn") or task.spec.body == b'{"number":0}':
                continue
            prefix, _, index = task_id.rpartition(".")
            earlier = self.tasks.find((earlier_id := f"{prefix}.{int(index) - 1}").encode())
            if earlier is not None and earlier.failure is None and earlier_id not in commit.completed_tasks[:count]:
                self._checker.report_violation("call order", f"node {self._node}: task {task_id} overtook {earlier_id}")

    def _runs_that_must_survive(self, commit: Commit) -> list[bytes]:
        """Return the cron runs that a commit declares again unchanged, or replaces during an attempt."""
        keys = []
        for task in commit.tasks:
            key = self.tasks.find_replaced(task) or b""
            run = self.tasks.find(key)
            if run is not None and run.spec.cron and key.decode() not in commit.completed_tasks:
                is_same = (run.spec.url, run.spec.cron) == (task.spec.url, task.spec.cron)
                if run.attempt_id or (is_same and len(commit.tasks) == 1 and not commit.deleted):
                    keys.append(key)
        return keys

    def checksum(self, part: bytes) -> int:
        checksum = super().checksum(part)
        self._checker.check_partial_checksum(self._node, self.applied_count, part, checksum)
        return checksum

    def snapshot(self) -> SnapshotChunks:  # type: ignore[override]
        if self.is_observed:
            self.check_state()
        for table in self._tables():
            table.chunk_rows = ROWS_PER_CHUNK
        return CountedChunks(COMMAND_COUNT.pack(self.applied_count), super().snapshot())

    def restore(self) -> SnapshotLoader:  # type: ignore[override]
        return CountedLoader(super().restore(), self._on_restored)

    def _install(
        self,
        tasks: TaskTable,
        decisions: Decisions,
        results: ResultCache,
        indexes: IndexTable,
        header: SnapshotHeader,
        tables: tuple[Table, ...],
    ) -> None:
        before = self.revision, self.log_time_ms
        super()._install(tasks, decisions, results, indexes, header, tables)
        self._scheduled_ms.clear()  # The snapshot may include a `RetryTask`.
        self._check_order(before)

    def _on_restored(self, applied_count: int) -> None:
        self.applied_count = applied_count
        self.check_state()

    def _check_indexes(self) -> None:
        """Compare each index with a full scan of the stored fields."""
        expected: dict[tuple[bytes, str], list[bytes]] = {}
        for row_key in self.objects.keys(b"", None, len(self.objects)):
            type_name, _, key = row_key.partition(b"\0")
            _, state = self.objects.get(row_key) or (0, b"")
            for index_id in decode_entries(encoded_entries(state)):
                value = Index(index_id, "number").encode(msgspec.msgpack.decode(state)[2][index_id.split()[0]])
                insort(expected.setdefault((type_name, index_id), []), value + b"\0" + key)
        actual = {name: [*positions] for name, positions in self.indexes.positions.items()}
        if actual != expected:
            text = f"node {self._node}: the indexes of shard {self.shard} are {actual}, but a scan finds {expected}"
            self._checker.report_violation("indexes", text)

    def check_state(self) -> None:
        """Compare the whole state with the other replicas'."""
        self._check_indexes()
        rows = [[(key, table.get(key)) for key in table.keys(b"", None, len(table))] for table in self._tables()]
        queues = [CALL_QUEUE, *self.tasks.index.due_outbound_queues(1 << 47, len(self.tasks))]
        due = [self.tasks.due(1 << 47, len(self.tasks), queue) for queue in queues]
        state = (
            self.revision,
            self.time_ms,
            self.results.horizon_ms,
            rows,
            due,
            self.results.evicted.ranges,
            self.results.opaque_bytes,
        )
        slots = self.ownership.version, self.ownership.ranges()
        self._checker.check_state(self._node, self.applied_count, checksum_of(state, slots))


def stored_arguments(cluster: SimulatedCluster, task_id: str) -> Any:
    """Return the arguments of a task that a running replica has."""
    stores = [group.store for node in cluster.nodes.values() for group in node.groups()]
    tasks = [store.tasks.find(task_id.encode()) for store in stores if isinstance(store, ObservedStore)]
    return msgspec.json.decode(next(task for task in tasks if task is not None).spec.body)
