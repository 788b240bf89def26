"""The state machine of one shard of objects, which applies its commands and writes its snapshots and checksums.

`state` holds the rows, and validates and writes commits. This module adds two-phase commit (see `two_phase`), and
passes the other commands to their handlers in `task_commands`, `slot_moves` and `recovery`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final
from zlib import crc32

import msgspec

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.common.runtime.steps import Steps
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap, SlotMove
from quorate.services.common.table import Table
from quorate.services.objects.store import recovery, slot_moves, task_commands
from quorate.services.objects.store.commands import (
    Adopt,
    Attempt,
    CancelTask,
    Command,
    Commit,
    Decide,
    Drain,
    EnableOutbound,
    Forget,
    Postpone,
    Prepare,
    Purge,
    Release,
    Resolve,
    RetryTask,
    SetFence,
    StartAttempt,
    Sweep,
    is_cleanup,
    time_prefix,
)
from quorate.services.objects.store.indexes import IndexTable
from quorate.services.objects.store.ownership import Ownership, SlotState
from quorate.services.objects.store.result_cache import EvictedRanges, ResultCache
from quorate.services.objects.store.snapshot import (
    FORMAT_VERSION,
    SnapshotHeader,
    SnapshotLoader,
    SnapshotWriter,
)
from quorate.services.objects.store.state import (
    MAX_CLOCK_SKEW_MS,
    RESULT_RETENTION_MS,
    STRICT_CLOCK_SKEW_MS,
    TASK_INDEX_BYTES,
    Aborted,
    AbortReason,
    ApplyResult,
    State,
    with_placed_tasks,
)
from quorate.services.objects.store.task_index import slots_of
from quorate.services.objects.store.task_table import TaskTable
from quorate.services.objects.store.two_phase import Decision, Decisions, PreparedTransactions

MAX_ABORT_RECORDS: Final = 50_000
"""Above this number, `clock_ms` advances to expire the oldest. It stands still after a leader with a fast clock,
so the records would otherwise accumulate until the correct time has caught up.
"""
_OBJECTS_TABLE_INDEX: Final = 0
_RESULTS_TABLE_INDEX: Final = 1
_TASKS_TABLE_INDEX: Final = 2
_DECISIONS_TABLE_INDEX: Final = 6
"""The indexes of the objects and results, and of the `tasks` and `decisions` tables, in a snapshot."""
EVICTION_BATCH_SIZE: Final = 16
"""One call of `apply` evicts up to this many old results, plus two for each result that it adds."""
_TWO_PHASE_COMMANDS: Final = (Prepare, Resolve, Decide, Forget)
_FORMAT_22_PREFIX: Final = b"\xc1"
"""Precedes a command that was logged with format 22. No MessagePack value starts with this byte."""
_COMMAND_DECODER: Final[msgspec.msgpack.Decoder[Command]] = msgspec.msgpack.Decoder(Command)


def decode_command(data: bytes) -> Command:
    """Decode a command. Raises `UndecodableCommandError`."""
    try:
        command = _COMMAND_DECODER.decode(data.removeprefix(_FORMAT_22_PREFIX))
        if type(command) is Adopt:
            slot_moves.check_row_encodings(command)
    except msgspec.MsgspecError as error:
        raise UndecodableCommandError(f"not a command of the objects service: {error}") from error
    return command


class ObjectsStore(State):
    """The state machine of the objects service, which applies commits to its objects, cached results and tasks.

    It implements `quorate.services.api.Store`.
    """

    def __init__(self, shard: ShardId = FIRST_SHARD) -> None:
        super().__init__(shard)
        self._decode = decode_command

    @property
    def format(self) -> int:
        return self.cluster_format

    # --- commands ----------------------------------------------------------------------------

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[ApplyResult]:
        """Apply the commands in order, and return one result for each. Raises `UndecodableCommandError`."""
        if time_ms != self.log_time_ms:
            self.log_time_ms = time_ms
            self.time_ms = self.results.evicted.next_free_ms(time_ms)
            self.results.raise_horizon(time_ms - RESULT_RETENTION_MS)
            self.clock_ms = max(self.clock_ms, time_ms)
        future_limit_key = self._future_limit_key()
        count_before = len(self.results.rows)
        outcomes: list[ApplyResult] = []
        for data in commands:
            command = self._decode(data)
            self.tasks.is_format_22 = is_format_22 = data.startswith(_FORMAT_22_PREFIX)
            if isinstance(command, Commit):
                outcomes.append(self._commit(command, future_limit_key))
            elif isinstance(command, _TWO_PHASE_COMMANDS):
                outcomes.append(self._apply_two_phase(command))
            elif isinstance(command, Postpone):
                outcomes.append(task_commands.postpone(self, command))
            elif isinstance(command, StartAttempt):
                outcomes.append(task_commands.start_attempt(self, command))
            elif isinstance(command, Sweep):
                outcomes.append(self.sweep(command))
                future_limit_key = self._future_limit_key()
            elif isinstance(command, EnableOutbound):
                self.outbound_paused, self.outbound_resumed = False, True
                outcomes.append(self.revision)
            elif isinstance(command, SetFence):
                self.advance_fence(command.fence)
                outcomes.append(self.revision)
            elif isinstance(command, Drain | Release | Adopt | Purge):
                outcomes.append(slot_moves.apply_move(self, command))
                future_limit_key = self._future_limit_key()
            elif isinstance(command, RetryTask | CancelTask):
                outcomes.append(task_commands.change_task(self, command))
            else:
                outcomes.append(recovery.reconcile(self, command, is_format_22=is_format_22))
        if self.decisions.has_aborts():
            self.clock_ms = max(self.clock_ms, self.decisions.clock_to_limit_aborts_ms(MAX_ABORT_RECORDS))
            self.decisions.expire(self.clock_ms, EVICTION_BATCH_SIZE + len(commands))
        self.results.evict(EVICTION_BATCH_SIZE + 2 * max(len(self.results.rows) - count_before, 0), self.time_ms)
        return outcomes

    def _future_limit_key(self) -> bytes:
        """Return the first result key whose timestamp is too far in the future to be accepted."""
        return time_prefix(self.time_ms + (STRICT_CLOCK_SKEW_MS if self.results.is_half_full() else MAX_CLOCK_SKEW_MS))

    def is_cleanup(self, data: bytes) -> bool:
        """Implement `ShrinkableStore`."""
        try:
            return is_cleanup(decode_command(data))
        except UndecodableCommandError:
            return False

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Raise `UndecodableCommandError` if a command does not decode."""
        for data in commands:
            decode_command(data)

    def _commit(self, commit: Commit, future_limit_key: bytes) -> ApplyResult:
        """Validate and apply a commit. Timestamped result keys from `future_limit_key` upwards are rejected."""
        if commit.tasks:
            commit = with_placed_tasks(commit)
        if commit.attempt is not None:
            return self._commit_as_primary(commit, commit.attempt, future_limit_key)
        return self.check_request(commit, future_limit_key) or self.check_data(commit) or self.write(commit)

    # --- two-phase commit --------------------------------------------------------------------

    def _commit_as_primary(self, commit: Commit, attempt: Attempt, future_limit_key: bytes) -> ApplyResult:
        if not self.ownership.owns(attempt.primary_slot):
            return Aborted(AbortReason.WRONG_SHARD, slot=attempt.primary_slot)
        decision = self.decisions.get(attempt.id)
        if decision is not None and decision.is_committed:
            return self.revision
        # A finished request is reported first. Its coordinator must return the cached result and not run it again.
        refusal = self.check_request(commit, future_limit_key)
        if refusal is None and (decision is not None or self.clock_ms > attempt.deadline_ms):
            refusal = Aborted(AbortReason.ATTEMPT_ABORTED)
        if (refusal := refusal or self.check_data(commit)) is not None:
            # The coordinator now releases the participants' locks, so a duplicate of this command must fail too.
            self._record_abort(attempt)
            return refusal
        revision = self.write(commit)
        self.decisions.put(Decision(attempt, True, commit.participants), revision)
        return revision

    def _record_abort(self, attempt: Attempt) -> None:
        if self.clock_ms <= attempt.deadline_ms:
            self.decisions.put(Decision(attempt, False), self.revision)

    def _apply_two_phase(self, command: Prepare | Resolve | Decide | Forget) -> ApplyResult:
        match command:
            case Prepare(attempt, commit):
                return self._prepare(attempt, with_placed_tasks(commit))
            case Resolve(attempt_id, is_committed):
                prepare = self.prepared.pop(attempt_id)
                if prepare is not None and is_committed:
                    self.write(prepare.commit)
            case Decide(attempt):
                if not self.ownership.owns(attempt.primary_slot):
                    return Aborted(AbortReason.WRONG_SHARD, slot=attempt.primary_slot)
                decision = self.decisions.get(attempt.id)
                if decision is None or not decision.is_committed:
                    self._record_abort(attempt)
                    return Aborted(AbortReason.ATTEMPT_ABORTED)
            case Forget(attempt_ids):
                for attempt_id in attempt_ids:
                    decision = self.decisions.get(attempt_id)
                    if decision and decision.is_committed and self.ownership.owns(decision.attempt.primary_slot):
                        self.decisions.remove(attempt_id)
        return self.revision

    def _prepare(self, attempt: Attempt, commit: Commit) -> ApplyResult:
        """Validate and lock a participant's part. The deadline is not checked, because it is in the primary's time."""
        if commit.results or commit.completed_tasks or commit.attempt is not None:
            return Aborted(AbortReason.INVALID_COMMAND)
        if attempt.id in self.prepared:
            return self.revision
        if (refusal := self.check_data(commit)) is not None:
            return refusal
        if self.ownership.has_draining:
            for slot, key in slots_of(commit):
                if self.ownership.is_draining(slot):
                    return Aborted(AbortReason.LOCKED, key, slot)
        self.prepared.add(Prepare(attempt, commit), self.revision)
        return self.revision

    # --- restores and recoveries ---------------------------------------------------------------

    def current_revision(self) -> int:
        return self.revision

    def prepare_restore(self, revision_bump: int) -> None:
        """Implement `quorate.services.api.RestorableStore`."""
        recovery.prepare_restore(self, revision_bump)

    def start_epoch(self, first_index: int, map_version: int, *, has_data: bool) -> None:
        """Implement `quorate.services.sharded.ShardStore`."""
        recovery.start_epoch(self, first_index, map_version, has_data=has_data)

    def take_over(self, shard_map: ShardMap) -> None:
        """Make this empty store the owner of its shard's slots, in place of one that a partial backup lacks."""
        ranges = [(slots.start, slots.end, SlotState.OWNED) for slots in shard_map.ranges if slots.shard == self.shard]
        self.ownership = Ownership(ranges, shard_map.version)

    def skip_move(self, move: SlotMove) -> None:
        """Release the slots of a move after `take_over`, because the move's target may have their rows already."""
        self.ownership.release(move)

    # --- snapshots and checksums -----------------------------------------------------------------------

    def memory_bytes(self) -> int:
        """Return the estimated memory of all rows and indexes."""
        size_bytes = sum([table.memory_bytes() for table in self._tables()]) + self.indexes.memory_bytes
        # The task index repeats parts of each row, so its data counts one and a half times.
        return size_bytes + self.tasks.rows.size_bytes // 2 + TASK_INDEX_BYTES * len(self.tasks.rows)

    def repack(self) -> Steps[None]:
        """Run `Table.repack` on all tables, which does not change the state."""
        for table in self._tables():
            yield from table.repack()

    def _tables(self) -> tuple[Table, ...]:
        return (
            self.objects,
            self.results.rows,
            self.tasks.rows,
            self.tasks.deletions,
            self.results.opaque_index,
            self.prepared.table,
            self.decisions.table,
            self.results.renewals,
        )

    def snapshot(self) -> SnapshotWriter:
        """Begin a snapshot of the current state. Only one may be open at a time, so exhaust or close it."""
        return SnapshotWriter(self._header(), self._tables())

    def _header(self) -> SnapshotHeader:
        """Return all replicated state outside the tables, for snapshots and checksums alike."""
        row_counts = tuple(map(len, self._tables()))
        evicted = tuple(self.results.evicted.ranges)
        return SnapshotHeader(
            FORMAT_VERSION,
            self.revision,
            self.time_ms,
            self.results.horizon_ms,
            row_counts,
            self.log_time_ms,
            evicted,
            self.results.opaque_bytes,
            self.outbound_paused,
            self.outbound_resumed,
            self.clock_ms,
            self.shard,
            self.ownership.ranges(),
            self.ownership.version,
            self.ownership.released,
            self.recovery,
            self.fence,
        )

    def restore(self) -> SnapshotLoader:
        tasks, decisions, results, indexes = TaskTable(), Decisions(), ResultCache(), IndexTable()
        on_rows = {
            _OBJECTS_TABLE_INDEX: indexes.load,
            _RESULTS_TABLE_INDEX: results.callers.load,
            _TASKS_TABLE_INDEX: tasks.index.load,
            _DECISIONS_TABLE_INDEX: decisions.load,
        }
        return SnapshotLoader(partial(self._install, tasks, decisions, results, indexes), on_rows)

    def _install(
        self,
        tasks: TaskTable,
        decisions: Decisions,
        results: ResultCache,
        indexes: IndexTable,
        header: SnapshotHeader,
        tables: tuple[Table, ...],
    ) -> None:
        self.objects, results.rows, tasks.rows, tasks.deletions, results.opaque_index = tables[:5]
        prepared, decisions.table, results.renewals = tables[5:]
        results.evicted, results.opaque_bytes = EvictedRanges(header.evicted), header.opaque_bytes
        results.set_horizon(header.horizon_ms)
        self.results, self.tasks = results, tasks
        self.indexes = indexes
        self.locks.clear()
        self.prepared, self.decisions = PreparedTransactions(self.locks, prepared), decisions
        self.shard = header.shard
        self.ownership = Ownership(header.slots, header.ownership_version, header.released)
        self.recovery = header.recovery
        self.set_fence(header.fence)
        self.log_time_ms = header.log_time_ms
        self.clock_ms = header.clock_ms
        self.outbound_paused, self.outbound_resumed = header.outbound_paused, header.outbound_resumed
        self.revision, self.time_ms = header.revision, header.time_ms
        self.recent_writes.reset()  # The snapshot does not say which objects have changed.

    def checksum_parts(self) -> Iterator[bytes]:
        for table_index, table in enumerate(self._tables()):
            for start, end in table.ranges():
                yield msgspec.msgpack.encode((table_index, start, end))

    def checksum(self, part: bytes) -> int:
        table_index, start, end = msgspec.msgpack.decode(part, type=tuple[int, bytes, bytes | None])
        return self._tables()[table_index].checksum(start, end, crc32(msgspec.msgpack.encode(self._header())))

    def stats(self) -> dict[str, int]:
        return {
            "revision": self.revision,
            "objects": len(self.objects),
            "cached_results": len(self.results.rows),
            "tasks": len(self.tasks) - len(self.tasks.index.dead_letters),
            "dead_letters": len(self.tasks.index.dead_letters),
            "failing_tasks": len(self.tasks.index.failing),
            "outbound_requests": self.tasks.index.outbound_count,
            "outbound_paused": int(self.outbound_paused),
            "prepared": len(self.prepared),
            "oldest_prepared_deadline_s": min([attempt.deadline_ms for attempt in self.prepared], default=0) // 1000,
            "decisions": len(self.decisions),
            "slots": self.ownership.slot_count,
        }
