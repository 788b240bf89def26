"""The state machine for objects, request results and tasks, which applies a commit only if its reads are current.

No user code runs here. The node that executed a call or transaction proposes its effects as a `Commit`, along with the
revisions that it read. The store applies the commit only if those revisions are still current, so concurrent executions
cannot overwrite each other. Each commit increments the store's revision, which becomes the revision of the objects that
it writes.

The state consists of:

- `objects`, which maps a class and key to the object's state;
- `indexes`, which orders the objects by the entries in their states (`indexes`);
- `results`, the cached results that make retries safe (`result_cache`);
- `tasks`, the scheduled tasks and dead letters (`task_table`);
- `prepared` and `decisions`, the state of cross-shard transactions (`two_phase`);
- `ownership`, the slots that the shard owns (`ownership` and `slot_moves`);
- `recovery`, the state of the latest shard recovery (`recovery`);
- `fence`, the parts of schemas that commits must not store (`quorate.services.objects.schemas`).

The store's time follows the log's timestamps, which never decrease. If a leader with a fast clock has advanced them, a
later leader sets the store's time back with a `Sweep`. `EvictedRanges` explains why that is safe.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, TypeAlias
from zlib import crc32

import msgspec

from quorate.common.runtime import format_version
from quorate.common.runtime.steps import Steps
from quorate.objects.protocol.indexes import INDEXED_HEADER, decode_entries, encoded_entries
from quorate.objects.protocol.schema_parts import SchemaPart
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.schema_registry import SchemaFence
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap, SlotMove, SlotSpans
from quorate.services.common.table import Table
from quorate.services.objects.store.commands import (
    OPAQUE_PREFIX,
    TIMESTAMP_BYTES,
    Adopt,
    Attempt,
    CancelTask,
    Command,
    Commit,
    Decide,
    Drain,
    EnableOutbound,
    Forget,
    MoveCommand,
    Postpone,
    Prepare,
    Purge,
    Reconcile,
    Release,
    Resolve,
    RetryTask,
    SetFence,
    SourceState,
    StartAttempt,
    StoredTask,
    Sweep,
    TaskCommand,
    TaskRole,
    key_timestamp_ms,
    object_slot,
    parts_of,
    time_prefix,
)
from quorate.services.objects.store.indexes import IndexTable
from quorate.services.objects.store.locks import LockTable, locks_of
from quorate.services.objects.store.ownership import Ownership, SlotState
from quorate.services.objects.store.recent_writes import RecentWrites
from quorate.services.objects.store.recovery import RecoveryState, subtract_slots
from quorate.services.objects.store.result_cache import EvictedRanges, ResultCache
from quorate.services.objects.store.slot_moves import is_valid
from quorate.services.objects.store.snapshot import (
    FORMAT_VERSION,
    SnapshotHeader,
    SnapshotLoader,
    SnapshotWriter,
)
from quorate.services.objects.store.task_index import (
    is_dead_letter,
    owner_of,
    place_tasks,
    slots_of,
    task_key,
    task_slot,
)
from quorate.services.objects.store.task_table import TaskTable
from quorate.services.objects.store.two_phase import Decision, Decisions, PreparedTransactions

MAX_STATE_BYTES: Final = 1 << 20
MAX_COMMIT_BYTES: Final = 4 << 20
"""The limit on the combined size of a commit's states, results and task bodies."""
TASK_INDEX_BYTES: Final = 400
"""The memory of a task's entries in the `TaskIndex`, without the names and keys in them."""
RESULT_RETENTION_MS: Final = 60_000
"""How long after its timestamp a request id is accepted and its result is kept."""
MAX_CLOCK_SKEW_MS: Final = 86_400_000
"""How far in the future a request's timestamp may be. Its result is then kept correspondingly longer."""
STRICT_CLOCK_SKEW_MS: Final = 5_000
"""Replaces `MAX_CLOCK_SKEW_MS` while the result cache is at least half full. The oldest results are evicted first, and
ids as old as theirs are rejected. If future timestamps could fill the cache, every current id would be rejected.
"""
MAX_ABORT_RECORDS: Final = 50_000
"""Above this number, `clock_ms` advances to expire the oldest. It stands still after a leader with a fast clock,
so the records would otherwise accumulate until the correct time has caught up.
"""
_OBJECTS_TABLE_INDEX: Final = 0
_RESULTS_TABLE_INDEX: Final = 1
_TASKS_TABLE_INDEX: Final = 2
_DECISIONS_TABLE_INDEX: Final = 6
"""The indexes of the objects and results, and of the `tasks` and `decisions` tables, in a snapshot."""
_ALL_SLOTS: Final = ((0, SLOT_COUNT, SlotState.OWNED),)
EVICTION_BATCH_SIZE: Final = 16
"""One call of `apply` evicts up to this many old results, plus two for each result that it adds."""
SWEEP_BATCH_SIZE: Final = 500
"""The maximum number of cancelled tasks, or of expired results, that one command removes."""


class AbortReason(enum.Enum):
    """The reason why the objects store did not apply a command."""

    CONFLICT = "an object has another revision"
    DUPLICATE = "the request already has a result"
    TOO_OLD = "the request's timestamp is too far in the past or future"
    TASK_NOT_PENDING = "the task is no longer pending"
    INVALID_COMMAND = "the command is invalid"
    WRONG_SHARD = "the shard does not own the slot"
    LOCKED = "a prepared transaction holds a conflicting lock, or the slot is draining"
    ATTEMPT_ABORTED = "the attempt was aborted or has passed its deadline"
    RETIRED_SCHEMA = "a state or task belongs to a retired schema"
    OVER_QUOTA = "the storage quota was reached while the command was queued, so it never entered the log"


class Aborted(msgspec.Struct, frozen=True, array_like=True):
    """The result of a command that the objects store did not apply. No data has changed."""

    reason: AbortReason
    key: bytes = b""
    """The key of the object, result, task or lock that caused the rejection, if there is one."""
    slot: int | None = None
    """The slot that is not owned or is draining."""


_TWO_PHASE_COMMANDS: Final = (Prepare, Resolve, Decide, Forget)

ApplyResult: TypeAlias = int | Aborted
"""The store's revision if the command was applied, and otherwise the reason why it was not."""


class ObjectsStore:
    """The state machine of the objects service, which applies commits to its objects, cached results and tasks.

    It implements `quorate.services.api.Store`.
    """

    def __init__(self, shard: ShardId = FIRST_SHARD) -> None:
        self.shard = shard
        self.ownership = Ownership(_ALL_SLOTS if shard == FIRST_SHARD else ())
        self.recovery = RecoveryState()
        self.move_size_divisor = 1
        """Divides the sizes of the parts and batches of slot moves. The simulator's small stores raise it."""
        self.cluster_format = format_version.OLDEST
        self.revision = 0
        self.log_time_ms = 0
        """The timestamp of the latest applied log entry."""
        self.time_ms = 0
        self.clock_ms = 0
        """The time against which attempts' deadlines are checked. Unlike `time_ms`, it never decreases."""
        self.objects = Table()
        self.indexes = IndexTable()
        self.results = ResultCache()
        self.tasks = TaskTable()
        self.outbound_paused = False
        """Set by a restore or recovery. No activity or outbound HTTP request starts until an `EnableOutbound`."""
        self.outbound_resumed = False
        """Whether an `EnableOutbound` was applied since the last restore or shard recovery."""
        self.fence = SchemaFence()
        self._fenced_parts: frozenset[SchemaPart] = frozenset()
        self._required_indexes: dict[bytes, set[str]] = {}
        self.locks: Final = LockTable()
        self.recent_writes: Final = RecentWrites()
        self.prepared = PreparedTransactions(self.locks, Table())
        self.decisions = Decisions()
        self._decode = msgspec.msgpack.Decoder(Command).decode

    @property
    def format(self) -> int:
        return self.cluster_format

    # --- commands ----------------------------------------------------------------------------

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[ApplyResult]:
        """Apply the commands in order, and return one result for each.

        An invalid command yields `Aborted` and never raises.
        """
        if time_ms != self.log_time_ms:
            self.log_time_ms = time_ms
            self.time_ms = self.results.evicted.next_free_ms(time_ms)
            self.results.raise_horizon(time_ms - RESULT_RETENTION_MS)
            self.clock_ms = max(self.clock_ms, time_ms)
        future_limit_key = self._future_limit_key()
        count_before = len(self.results.rows)
        outcomes: list[ApplyResult] = []
        for data in commands:
            try:
                command = self._decode(data)
            except (msgspec.MsgspecError, UnicodeDecodeError):
                outcomes.append(Aborted(AbortReason.INVALID_COMMAND))
                continue
            if isinstance(command, Commit):
                outcomes.append(self._commit(command, future_limit_key))
            elif isinstance(command, _TWO_PHASE_COMMANDS):
                outcomes.append(self._apply_two_phase(command))
            elif isinstance(command, Postpone):
                outcomes.append(self._postpone(command))
            elif isinstance(command, StartAttempt):
                outcomes.append(self._start_attempt(command))
            elif isinstance(command, Sweep):
                outcomes.append(self._sweep(command))
                future_limit_key = self._future_limit_key()
            elif isinstance(command, EnableOutbound):
                self.outbound_paused, self.outbound_resumed = False, True
                outcomes.append(self.revision)
            elif isinstance(command, SetFence):
                self._advance_fence(command.fence)
                outcomes.append(self.revision)
            elif isinstance(command, Drain | Release | Adopt | Purge):
                outcomes.append(self._apply_move(command))
                future_limit_key = self._future_limit_key()
            elif isinstance(command, RetryTask | CancelTask):
                outcomes.append(self._change_task(command))
            else:
                outcomes.append(self._reconcile(command))
        if self.decisions.has_aborts():
            self.clock_ms = max(self.clock_ms, self.decisions.clock_to_limit_aborts_ms(MAX_ABORT_RECORDS))
            self.decisions.expire(self.clock_ms, EVICTION_BATCH_SIZE + len(commands))
        self.results.evict(EVICTION_BATCH_SIZE + 2 * max(len(self.results.rows) - count_before, 0), self.time_ms)
        return outcomes

    def _advance_fence(self, fence: SchemaFence) -> None:
        if fence.version > self.fence.version:
            self._set_fence(fence)

    def _set_fence(self, fence: SchemaFence) -> None:
        self.fence, self._fenced_parts = fence, frozenset(fence.parts)
        self._required_indexes = {}
        for type_name, index_id in fence.indexes:
            self._required_indexes.setdefault(type_name.encode(), set()).add(index_id)

    def _future_limit_key(self) -> bytes:
        """Return the first result key whose timestamp is too far in the future to be accepted."""
        return time_prefix(self.time_ms + (STRICT_CLOCK_SKEW_MS if self.results.is_half_full() else MAX_CLOCK_SKEW_MS))

    def is_cleanup(self, data: bytes) -> bool:
        """Implement `ShrinkableStore`. A recovery needs a `Reconcile` from every shard, even from a full one."""
        try:
            command = self._decode(data)
        except msgspec.MsgspecError:
            return False
        if not isinstance(command, Commit):
            return isinstance(command, Sweep | CancelTask | SetFence | Reconcile)
        only_deletes = bool(command.writes) and all(state is None for _, state in command.writes)
        return only_deletes and not command.tasks and command.attempt is None

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Raise ValueError if a command does not decode."""
        try:
            for data in commands:
                self._decode(data)
        except msgspec.MsgspecError as error:
            raise ValueError(f"not a command of the objects service: {error}") from error

    def _commit(self, commit: Commit, future_limit_key: bytes) -> ApplyResult:
        """Validate and apply a commit. Timestamped result keys from `future_limit_key` upwards are rejected."""
        if commit.tasks:
            commit = _with_placed_tasks(commit)
        if commit.attempt is not None:
            return self._commit_as_primary(commit, commit.attempt, future_limit_key)
        return self._check_request(commit, future_limit_key) or self._check_data(commit) or self._write(commit)

    def _check_request(self, commit: Commit, future_limit_key: bytes) -> Aborted | None:
        """Check that this shard is responsible for the commit's requests and tasks, and that they are unfinished."""
        ownership, results = self.ownership, self.results
        if not ownership.owns_all and (commit.results if commit.slot is None else not ownership.owns(commit.slot)):
            return Aborted(AbortReason.WRONG_SHARD, slot=commit.slot)
        for key, _ in commit.results:
            if results.rows.get(key) is not None:
                return Aborted(AbortReason.DUPLICATE, key)
            if not results.is_in_window(key) or future_limit_key <= key < OPAQUE_PREFIX:
                return Aborted(AbortReason.TOO_OLD, key)
        for task_id in commit.completed_tasks:
            key = task_id.encode()
            if not self.tasks.is_pending(key):
                return Aborted(AbortReason.TASK_NOT_PENDING, key)
        return None

    def _check_data(self, commit: Commit) -> Aborted | None:
        """Check that everything that the commit touches is owned and not locked, and that its reads are current."""
        objects, ownership = self.objects, self.ownership
        if not ownership.owns_all or self.locks:
            slots, completed = slots_of(commit), []
            for task_id in commit.completed_tasks:
                if found := self.tasks.get_pending(task_id.encode()):
                    completed.append(found)
                    slots.append((task_slot(found), b""))
            for slot, key in slots:
                if not ownership.owns(slot):
                    return Aborted(AbortReason.WRONG_SHARD, key, slot)
            if self.locks and (locked := self.locks.find_conflict(locks_of(commit, completed))) is not None:
                return Aborted(AbortReason.LOCKED, locked)
        for task in commit.tasks:
            if task.role is TaskRole.CLAIM and not self.tasks.is_pending(self.tasks.find_replaced(task) or b""):
                return Aborted(AbortReason.TASK_NOT_PENDING)
        for key, expected in commit.reads:
            row = objects.get(key)
            if isinstance(expected, bytes):
                expected = self.results.revision_of(expected)
            if (0 if row is None else row[0]) != expected:
                return Aborted(AbortReason.CONFLICT, key)
        if self._fenced_parts and not self._fenced_parts.isdisjoint(parts_of(commit)):
            return Aborted(AbortReason.RETIRED_SCHEMA)
        if self._required_indexes:
            for key, state in commit.writes:
                required = self._required_indexes.get(key.partition(b"\0")[0])
                if required and state is not None and not decode_entries(encoded_entries(state)).keys() >= required:
                    return Aborted(AbortReason.RETIRED_SCHEMA, key)
        return None

    def _reindex(self, key: bytes, state: bytes | None) -> None:
        """Update the indexes for an object that is about to get this state, or to be deleted."""
        row = self.objects.get(key)
        self.indexes.update(key, None if row is None else row[1], state)

    def _write(self, commit: Commit) -> int:
        """Apply a validated commit, and return its revision."""
        objects = self.objects
        self.revision = revision = self.revision + 1
        for key, state in commit.writes:
            if self.indexes.positions or (state and state[0] == INDEXED_HEADER[0]):
                self._reindex(key, state)
            if state is not None:
                objects.put(key, revision, state)
            elif objects.get(key) is not None:
                objects.delete(key)
        self.results.add(commit.results, revision, self.time_ms)
        if self.recent_writes.is_recording and commit.writes:
            self.recent_writes.add(revision, [write[0] for write in commit.writes])
        orphans = self._orphaned_predecessors(commit) if commit.completed_tasks else ()
        for task_id in commit.completed_tasks:
            self.tasks.remove(task_id.encode())
        budget = SWEEP_BATCH_SIZE
        for key in commit.deleted:
            budget -= self.tasks.cancel_owned(key, revision, budget)
        for index, task in enumerate(commit.tasks):
            key = task_key(self.time_ms, revision, index, self.shard)
            if task.predecessor:
                is_owner_deleted = task.predecessor in orphans or owner_of(task) in commit.deleted
                self.tasks.add_successor(task, key, revision, is_owner_deleted=is_owner_deleted)
            else:
                self.tasks.add(task, key, revision)
            if self.outbound_paused and (commit.completed_tasks or not commit.results):
                # A restored task or prepared transaction may be repeating what it did in the lost history.
                self.tasks.mark_possibly_started(key, revision)
        return revision

    def _orphaned_predecessors(self, commit: Commit) -> list[bytes]:
        """Return the completed tasks whose object was deleted, which the node that ran them may not have known."""
        keys = [task.predecessor for task in commit.tasks if task.predecessor]
        return [key for key in keys if (task := self.tasks.find(key)) is not None and task.spec.is_orphan]

    # --- two-phase commit --------------------------------------------------------------------

    def _commit_as_primary(self, commit: Commit, attempt: Attempt, future_limit_key: bytes) -> ApplyResult:
        if not self.ownership.owns(attempt.primary_slot):
            return Aborted(AbortReason.WRONG_SHARD, slot=attempt.primary_slot)
        decision = self.decisions.get(attempt.id)
        if decision is not None and decision.is_committed:
            return self.revision
        # A finished request is reported first. Its coordinator must return the cached result and not run it again.
        refusal = self._check_request(commit, future_limit_key)
        if refusal is None and (decision is not None or self.clock_ms > attempt.deadline_ms):
            refusal = Aborted(AbortReason.ATTEMPT_ABORTED)
        if (refusal := refusal or self._check_data(commit)) is not None:
            # The coordinator now releases the participants' locks, so a duplicate of this command must fail too.
            self._record_abort(attempt)
            return refusal
        revision = self._write(commit)
        self.decisions.put(Decision(attempt, True, commit.participants), revision)
        return revision

    def _record_abort(self, attempt: Attempt) -> None:
        if self.clock_ms <= attempt.deadline_ms:
            self.decisions.put(Decision(attempt, False), self.revision)

    def _apply_two_phase(self, command: Prepare | Resolve | Decide | Forget) -> ApplyResult:
        match command:
            case Prepare(attempt, commit):
                return self._prepare(attempt, _with_placed_tasks(commit))
            case Resolve(attempt_id, is_committed):
                prepare = self.prepared.pop(attempt_id)
                if prepare is not None and is_committed:
                    self._write(prepare.commit)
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
        if (refusal := self._check_data(commit)) is not None:
            return refusal
        for slot, key in slots_of(commit) if self.ownership.has_draining else ():
            if self.ownership.is_draining(slot):
                return Aborted(AbortReason.LOCKED, key, slot)
        self.prepared.add(Prepare(attempt, commit), self.revision)
        return self.revision

    # --- tasks and cleanup -------------------------------------------------------------------

    def _sweep(self, command: Sweep) -> ApplyResult:
        """Set the time if requested, and remove one batch each of cancelled tasks and expired results."""
        if command.time_ms is not None:
            self.time_ms = self.results.evicted.next_free_ms(command.time_ms)
            self.results.set_horizon(max(command.time_ms - RESULT_RETENTION_MS, 0))
        if command.horizon_ms:
            self.results.raise_horizon(command.horizon_ms)
            self.results.evict(SWEEP_BATCH_SIZE, self.time_ms)
        self.tasks.sweep(SWEEP_BATCH_SIZE)
        future_ms = self.time_ms + MAX_CLOCK_SKEW_MS
        self.results.sweep(
            command.expire_before_ms, future_ms, time_ms=self.time_ms, revision=self.revision, limit=SWEEP_BATCH_SIZE
        )
        self.decisions.expire(self.clock_ms, SWEEP_BATCH_SIZE)
        return self.revision

    def _find_owned_task(self, command: Postpone | StartAttempt) -> StoredTask | Aborted:
        key, ownership = command.task_id.encode(), self.ownership
        task = self.tasks.get_pending(key)
        slot = command.slot if task is None else task_slot(task)
        if slot is not None and not ownership.owns(slot):
            return Aborted(AbortReason.WRONG_SHARD, key, slot)
        return Aborted(AbortReason.TASK_NOT_PENDING, key) if task is None else task

    def _start_attempt(self, command: StartAttempt) -> ApplyResult:
        key, task = command.task_id.encode(), self._find_owned_task(command)
        if isinstance(task, Aborted):
            return task
        if task.attempt_id != command.attempt_id:
            is_unchanged = not task.attempt_id and self.tasks.revision_of(key) == command.revision
            if not is_unchanged or self.outbound_paused or self.locks.is_task_locked(task):
                return Aborted(AbortReason.TASK_NOT_PENDING, key)
        return self._update_task(key, msgspec.structs.replace(task, attempt_id=command.attempt_id))

    def _postpone(self, command: Postpone) -> ApplyResult:
        key, task = command.task_id.encode(), self._find_owned_task(command)
        if isinstance(task, Aborted):
            return task
        if task.attempt_id != command.attempt_id:
            return Aborted(AbortReason.TASK_NOT_PENDING, key)
        if command.successors:
            return self._replace_failed_task(task, command)
        postponed = msgspec.structs.replace(
            task,
            spec=msgspec.structs.replace(task.spec, due_ms=command.due_ms),
            attempts=task.attempts + command.is_failure,
            failure=command.failure or task.failure,
            attempt_id=0,
            outcome_unknown=task.outcome_unknown or command.outcome_unknown,
        )
        return self._update_task(key, postponed)

    def _replace_failed_task(self, task: StoredTask, command: Postpone) -> ApplyResult:
        """Add the successors of a task that has failed permanently. The next run of a cron task shows the error."""
        commit = Commit((), tasks=command.successors, completed_tasks=(command.task_id,), slot=task_slot(task))
        result = self._commit(commit, b"")
        key = self.tasks.find_replaced(task) or b""
        if isinstance(result, int) and command.failure is not None and (next_run := self.tasks.find(key)) is not None:
            failure = msgspec.structs.replace(command.failure, is_permanent=False)
            self.tasks.update(key, msgspec.structs.replace(next_run, failure=failure), result)
        return result

    def _change_task(self, command: TaskCommand) -> ApplyResult:
        """Retry or cancel a task. Locks do not matter, because `Resolve` looks up the tasks that it replaces."""
        key = command.task_id.encode()
        task = self.tasks.find(key)
        if task is None or task.role is TaskRole.MARKER:
            return Aborted(AbortReason.TASK_NOT_PENDING, key)
        if not self.ownership.owns(slot := task_slot(task)):
            return Aborted(AbortReason.WRONG_SHARD, key, slot)
        if isinstance(command, CancelTask):
            self.revision += 1
            self.tasks.remove(key)
        elif task.failure is not None and not task.attempt_id:
            spec = msgspec.structs.replace(task.spec, due_ms=min(task.spec.due_ms, self.time_ms))
            if spec.callback_of and spec.is_orphan:
                if self.objects.get(task.origin) is None:
                    return Aborted(AbortReason.CONFLICT, task.origin)  # A callback must not recreate its object.
                spec = msgspec.structs.replace(spec, is_orphan=False)
            failure = msgspec.structs.replace(task.failure, is_permanent=False)
            attempts = 0 if is_dead_letter(task) else task.attempts
            self._update_task(key, msgspec.structs.replace(task, spec=spec, attempts=attempts, failure=failure))
        return self.revision

    def _update_task(self, key: bytes, new: StoredTask) -> int:
        self.revision += 1
        self.tasks.update(key, new, self.revision)
        return self.revision

    # --- slot moves (see `slot_moves`) -------------------------------------------------------

    def _apply_move(self, command: MoveCommand) -> ApplyResult:
        if not is_valid(command, self.shard):
            return Aborted(AbortReason.INVALID_COMMAND)
        ownership, move = self.ownership, command.move
        if isinstance(command, Purge):
            return self._purge(command) if move == ownership.released else self.revision
        if move.version <= max(ownership.version, self.recovery.sealed_version):
            is_repeated = isinstance(command, Adopt) or move == ownership.released
            return self.revision if is_repeated else Aborted(AbortReason.WRONG_SHARD)
        if ownership.released is not None:
            return Aborted(AbortReason.LOCKED)
        foreign_count = ownership.count(move.start, move.end, SlotState.NOT_OWNED)
        if foreign_count != (move.end - move.start if isinstance(command, Adopt) else 0):
            return Aborted(AbortReason.WRONG_SHARD)
        if isinstance(command, Adopt):
            return self._adopt(command)
        if isinstance(command, Release):
            return self._release(move)
        ownership.drain(move)
        return self.revision

    def _release(self, move: SlotMove) -> ApplyResult:
        if self.prepared.touches(move.start, move.end):
            return Aborted(AbortReason.LOCKED)
        self.ownership.release(move)
        self.revision += 1
        self.recent_writes.reset()  # Watches must follow their objects to the target.
        return self.revision

    def source_state(self) -> SourceState:
        """Return the state for the last `Adopt`. It must not be older than any part, because results are evicted."""
        evicted = tuple(self.results.evicted.ranges)
        return SourceState(self.revision, self.clock_ms, evicted, self.outbound_paused, self.fence)

    def _adopt(self, part: Adopt) -> int:
        for row in part.objects:
            self._reindex(row[0], row[2])
            self.objects.put(*row)
        for key, revision, data in part.results:
            self.results.adopt(key, revision, data, time_prefix(part.stored_ms.get(key, 0)))
        self.tasks.adopt(part.tasks)
        self.decisions.adopt(part.decisions)
        if (source := part.source) is not None:
            self.revision = max(self.revision, source.revision)
            self.clock_ms = max(self.clock_ms, source.clock_ms)
            for start_ms, end_ms in source.evicted:
                self.results.evicted.add(start_ms, end_ms)
            self.time_ms = self.results.evicted.next_free_ms(self.time_ms)
            self.inherit_outbound_pause(source.outbound_paused)
            self._advance_fence(source.fence)
            self.ownership.adopt(part.move)
        self.revision += 1
        return self.revision

    def _purge(self, command: Purge) -> int:
        start, end = command.move.start, command.move.end
        for key in command.objects:
            if self.objects.get(key) is not None and start <= object_slot(key) < end:
                self._reindex(key, None)
                self.objects.delete(key)
        self.results.purge(command.results, command.stored_ms, start, end)
        self.tasks.purge(command.tasks, start, end)
        self.decisions.purge(command.decisions, start, end)
        if command.is_last:
            self.ownership.released = None
        self.revision += 1
        return self.revision

    def inherit_outbound_pause(self, is_paused: bool) -> None:
        """Take over the pause of the shard whose slots are adopted, unless the operator has resumed this shard."""
        self.outbound_paused = self.outbound_paused or (is_paused and not self.outbound_resumed)

    # --- shard recovery (see `recovery`) -----------------------------------------------------

    def start_epoch(self, first_index: int, map_version: int, *, has_data: bool) -> None:
        """Implement `quorate.services.sharded.ShardStore`."""
        self.prepare_restore(max(first_index - self.revision, 1))
        released = self.recovery.suspended_release or self.ownership.released
        self.recovery = msgspec.structs.replace(
            self.recovery,
            first_index=first_index,
            sealed_version=map_version,
            suspended_slots=self.held_slots() if has_data else (),
            suspended_release=released,
        )
        self.ownership = Ownership((), self.ownership.version)
        self.recent_writes.reset()

    def held_slots(self) -> SlotSpans:
        """Return the slots that the store owns, or owned before it was suspended."""
        suspended = self.recovery.suspended_slots
        return subtract_slots(span[:2] for span in self.ownership.ranges()) if suspended is None else suspended

    def _reconcile(self, command: Reconcile) -> ApplyResult:
        state, version, slots = self.recovery, command.version, command.slots
        if not all(0 <= start <= end <= SLOT_COUNT for start, end in slots or ()):
            return Aborted(AbortReason.INVALID_COMMAND)
        if version < state.sealed_version:
            return Aborted(AbortReason.WRONG_SHARD)
        if version > state.sealed_version:
            self.outbound_resumed = False  # The operator has yet to review the tasks of the recovered shards.
        if slots is None or version == state.reconciled_version:
            self.recovery = msgspec.structs.replace(state, sealed_version=version)
            return self.revision
        held, released = self.held_slots(), state.suspended_release or self.ownership.released
        is_unrecorded = released is not None and released.version > command.map_version
        frozen = [(released.start, released.end)] if released is not None and is_unrecorded else []
        # The map's version reaches that of a `Reconcile` when its recovery finishes, and has reported the lost slots.
        unreported = state.lost_slots if state.reconciled_version > command.map_version else ()
        lost = subtract_slots([*unreported, *subtract_slots(slots, [*held, *frozen])])
        self.recovery = RecoveryState(state.first_index, version, version, lost_slots=lost)
        owned = [(start, end, SlotState.OWNED) for start, end in slots]
        # The mover purges a completed move once the map has recorded it. Until then, the target may still be lost.
        to_purge = released if subtract_slots(frozen, slots) else None
        self.ownership = Ownership(owned, max(self.ownership.version, command.map_version), to_purge)
        self._purge_foreign_rows(subtract_slots([(0, SLOT_COUNT)], [*slots, *frozen]))
        self.revision = max(self.revision, command.min_revision) + 1
        self.recent_writes.reset()
        return self.revision

    def _purge_foreign_rows(self, spans: SlotSpans) -> None:
        """Delete the rows of these slots. It scans every table, which only a recovery can afford."""

        def keys(table: Table) -> list[bytes]:
            return table.keys(b"", None, len(table))

        foreign = Ownership([(start, end, SlotState.OWNED) for start, end in spans])
        for key in keys(self.objects):
            if foreign.owns(object_slot(key)):
                self._reindex(key, None)
                self.objects.delete(key)
        stored_ms = {key[TIMESTAMP_BYTES:]: key_timestamp_ms(key) for key in keys(self.results.opaque_index)}
        for start, end in spans:
            self.results.purge(keys(self.results.rows), stored_ms, start, end)
            self.tasks.purge(keys(self.tasks.rows), start, end)
            self.decisions.purge(keys(self.decisions.table), start, end)
            # A slot is released only without locks, so the lost part of the log has resolved these transactions.
            self.prepared.purge(start, end)

    # --- reads -------------------------------------------------------------------------------

    def needs_sweep(self, expire_before_ms: int) -> bool:
        """Return whether a `Sweep` with this cutoff has work to do."""
        return bool(
            len(self.tasks.deletions)
            or self.decisions.has_expired(self.clock_ms)
            or self.results.needs_sweep(expire_before_ms, self.time_ms + MAX_CLOCK_SKEW_MS)
        )

    def valid_timestamp_ms(self, wall_ms: int = 0) -> int:
        """Return a timestamp that the store will accept in a new request id. `wall_ms` is the caller's current time."""
        return self.results.evicted.next_free_ms(max(self.time_ms, self.results.horizon_ms, wall_ms))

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
        tables = self._tables()
        row_counts = tuple(map(len, tables))
        evicted = tuple(self.results.evicted.ranges)
        header = SnapshotHeader(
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
        return SnapshotWriter(header, tables)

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
        self._set_fence(header.fence)
        self.log_time_ms = header.log_time_ms
        self.clock_ms = header.clock_ms
        self.outbound_paused, self.outbound_resumed = header.outbound_paused, header.outbound_resumed
        self.revision, self.time_ms = header.revision, header.time_ms
        self.recent_writes.reset()  # The snapshot does not say which objects have changed.

    def prepare_restore(self, revision_bump: int) -> None:
        """Pause outbound requests and, unless `revision_bump` is 0, give every object a new revision.

        Any object may have been rolled back. The original cluster may have sent or cancelled a pending request since
        the backup, and it may still be running.

        Prepared transactions and decisions are kept, and are resolved as after a crash. `Resolve` does not validate
        again, so the new revisions do not affect it.
        """
        self.outbound_paused, self.outbound_resumed = True, False
        self._set_fence(SchemaFence())  # The restored registry may be older, and would reuse this fence's version.
        if revision_bump:
            self.revision += revision_bump
            for key in self.objects.keys(b"", None, len(self.objects)):
                row = self.objects.get(key)
                assert row is not None
                self.objects.put(key, self.revision, row[1])
        for key in self.tasks.rows.keys(b"", None, len(self.tasks)):
            self.tasks.mark_possibly_started(key, self.revision)

    def take_over(self, shard_map: ShardMap) -> None:
        """Make this empty store the owner of its shard's slots, in place of one that a partial backup lacks."""
        ranges = [(slots.start, slots.end, SlotState.OWNED) for slots in shard_map.ranges if slots.shard == self.shard]
        self.ownership = Ownership(ranges, shard_map.version)

    def skip_move(self, move: SlotMove) -> None:
        """Release the slots of a move after `take_over`, because the move's target may have their rows already."""
        self.ownership.release(move)

    def checksum_parts(self) -> Iterator[bytes]:
        for table_index, table in enumerate(self._tables()):
            for start, end in table.ranges():
                yield msgspec.msgpack.encode((table_index, start, end))

    def checksum(self, part: bytes) -> int:
        table_index, start, end = msgspec.msgpack.decode(part, type=tuple[int, bytes, bytes | None])
        crc = crc32(b"%d %d" % (self.revision, self.time_ms))
        if table_index == _DECISIONS_TABLE_INDEX:
            ownership = self.ownership.version, self.ownership.ranges(), self.ownership.released, self.recovery
            crc = crc32(msgspec.msgpack.encode((self.clock_ms, *ownership)), crc)
        return self._tables()[table_index].checksum(start, end, crc)

    def stats(self) -> dict[str, int]:
        return {
            "revision": self.revision,
            "objects": len(self.objects),
            "cached_results": len(self.results.rows),
            "tasks": len(self.tasks) - len(self.tasks.index.dead_letters),
            "dead_letters": len(self.tasks.index.dead_letters),
            "outbound_requests": self.tasks.index.outbound_count,
            "outbound_paused": int(self.outbound_paused),
            "prepared": len(self.prepared),
            "oldest_prepared_deadline_s": min([attempt.deadline_ms for attempt in self.prepared], default=0) // 1000,
            "decisions": len(self.decisions),
            "slots": self.ownership.slot_count,
        }


def _with_placed_tasks(commit: Commit) -> Commit:
    for task in commit.tasks:
        if not task.origin:  # Only a transaction's tasks need placing.
            return msgspec.structs.replace(commit, tasks=place_tasks(commit.tasks, commit.slot))
    return commit
