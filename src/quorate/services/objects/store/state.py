"""The replicated state of one shard of objects, and the rules by which a commit is validated and written.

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
from typing import Final, TypeAlias

import msgspec

from quorate.common.runtime import format_version
from quorate.objects.protocol.indexes import INDEXED_HEADER, decode_entries, encoded_entries
from quorate.objects.protocol.schema_parts import SchemaPart
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.schema_registry import SchemaFence
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, SlotSpans
from quorate.services.common.table import Table
from quorate.services.objects.store.commands import (
    OPAQUE_PREFIX,
    Commit,
    SourceState,
    Sweep,
    TaskRole,
    parts_of,
)
from quorate.services.objects.store.indexes import IndexTable
from quorate.services.objects.store.locks import LockTable, locks_of
from quorate.services.objects.store.ownership import Ownership, RecoveryState, SlotState, subtract_slots
from quorate.services.objects.store.recent_writes import RecentWrites
from quorate.services.objects.store.result_cache import ResultCache, supersedes
from quorate.services.objects.store.task_index import (
    owner_of,
    place_tasks,
    slots_of,
    task_key,
    task_slot,
)
from quorate.services.objects.store.task_table import TaskTable
from quorate.services.objects.store.two_phase import Decisions, PreparedTransactions

MAX_STATE_BYTES: Final = 1 << 20
MAX_COMMIT_BYTES: Final = 4 << 20
"""The limit on the combined size of a commit's states, results and task bodies."""
TASK_INDEX_BYTES: Final = 550
"""The memory of a task's entries in the `TaskIndex`, without the names and keys in them."""
RESULT_RETENTION_MS: Final = 60_000
"""How long after its timestamp a request id is accepted and its result is kept."""
MAX_CLOCK_SKEW_MS: Final = 86_400_000
"""How far in the future a request's timestamp may be. Its result is then kept correspondingly longer."""
STRICT_CLOCK_SKEW_MS: Final = 5_000
"""Replaces `MAX_CLOCK_SKEW_MS` while the result cache is at least half full. The oldest results are evicted first, and
ids as old as theirs are rejected. If future timestamps could fill the cache, every current id would be rejected.
"""
_ALL_SLOTS: Final = ((0, SLOT_COUNT, SlotState.OWNED),)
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
    FORBIDDEN = "an access rule forbids the operation"
    OVER_QUOTA = "the storage quota was reached while the command was queued, so it never entered the log"


class Aborted(msgspec.Struct, frozen=True, array_like=True):
    """The result of a command that the objects store did not apply. No data has changed."""

    reason: AbortReason
    key: bytes = b""
    """The key of the object, result, task or lock that caused the rejection, if there is one."""
    slot: int | None = None
    """The slot that is not owned or is draining."""


ApplyResult: TypeAlias = int | Aborted
"""The store's revision if the command was applied, and otherwise the reason why it was not."""


class State:
    """The rows and counters of an `ObjectsStore`, with the operations that the handlers of its commands share."""

    def __init__(self, shard: ShardId) -> None:
        self.shard = shard
        self.ownership = Ownership(_ALL_SLOTS if shard == FIRST_SHARD else ())
        self.recovery = RecoveryState()
        self.move_size_divisor = 1
        """Divides the sizes of the parts and batches of slot moves. The simulator's small stores raise it."""
        self.cluster_format = format_version.FIRST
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

    # --- commits -------------------------------------------------------------------------------

    def check_request(self, commit: Commit, future_limit_key: bytes) -> Aborted | None:
        """Check that this shard is responsible for the commit's requests and tasks, and that they are unfinished."""
        ownership, results = self.ownership, self.results
        if not ownership.owns_all and (commit.results if commit.slot is None else not ownership.owns(commit.slot)):
            return Aborted(AbortReason.WRONG_SHARD, slot=commit.slot)
        for key, result in commit.results:
            if (row := results.rows.get(key)) is not None and not supersedes(result, row[1]):
                return Aborted(AbortReason.DUPLICATE, key)
            if not results.is_in_window(key) or future_limit_key <= key < OPAQUE_PREFIX:
                return Aborted(AbortReason.TOO_OLD, key)
        for task_id in commit.completed_tasks:
            key = task_id.encode()
            if not self.tasks.is_pending(key):
                return Aborted(AbortReason.TASK_NOT_PENDING, key)
        return None

    def check_data(self, commit: Commit) -> Aborted | None:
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
        if commit.forbidden_by is not None and commit.forbidden_by in self.fence.disabled:
            return Aborted(AbortReason.FORBIDDEN)
        if self._fenced_parts and not self._fenced_parts.isdisjoint(parts_of(commit)):
            return Aborted(AbortReason.RETIRED_SCHEMA)
        if self._required_indexes:
            for key, state in commit.writes:
                required = self._required_indexes.get(key.partition(b"\0")[0])
                if required and state is not None and not decode_entries(encoded_entries(state)).keys() >= required:
                    return Aborted(AbortReason.RETIRED_SCHEMA, key)
        return None

    def reindex(self, key: bytes, state: bytes | None) -> None:
        """Update the indexes for an object that is about to get this state, or to be deleted."""
        row = self.objects.get(key)
        self.indexes.update(key, None if row is None else row[1], state)

    def write(self, commit: Commit) -> int:
        """Apply a validated commit, and return its revision."""
        objects = self.objects
        self.revision = revision = self.revision + 1
        for key, state in commit.writes:
            if self.indexes.positions or (state and state[0] == INDEXED_HEADER[0]):
                self.reindex(key, state)
            if state is not None:
                objects.put(key, revision, state)
            elif objects.get(key) is not None:
                objects.delete(key)
        self.results.add(commit.results, revision, self.time_ms)
        if self.recent_writes.is_recording and commit.writes:
            self.recent_writes.add(revision, [write[0] for write in commit.writes])
        orphans = self._orphaned_predecessors(commit) if commit.completed_tasks else ()
        for task in commit.tasks:
            if task.spec.cron and (previous_run := self.tasks.find(task.predecessor)) is not None:
                self.tasks.history.record_attempt(previous_run, self.time_ms)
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

    def advance_fence(self, fence: SchemaFence) -> None:
        if fence.version > self.fence.version:
            self.set_fence(fence)

    def set_fence(self, fence: SchemaFence) -> None:
        self.fence, self._fenced_parts = fence, frozenset(fence.parts)
        self._required_indexes = {}
        for type_name, index_id in fence.indexes:
            self._required_indexes.setdefault(type_name.encode(), set()).add(index_id)

    def inherit_outbound_pause(self, is_paused: bool) -> None:
        """Take over the pause of the shard whose slots are adopted, unless the operator has resumed this shard."""
        self.outbound_paused = self.outbound_paused or (is_paused and not self.outbound_resumed)

    # --- cleanup -------------------------------------------------------------------------------

    def sweep(self, command: Sweep) -> ApplyResult:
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

    def needs_sweep(self, expire_before_ms: int) -> bool:
        """Return whether a `Sweep` with this cutoff has work to do."""
        return bool(
            len(self.tasks.deletions)
            or self.decisions.has_expired(self.clock_ms)
            or self.results.needs_sweep(expire_before_ms, self.time_ms + MAX_CLOCK_SKEW_MS)
        )

    # --- reads ---------------------------------------------------------------------------------

    def valid_timestamp_ms(self, wall_ms: int = 0) -> int:
        """Return a timestamp that the store will accept in a new request id. `wall_ms` is the caller's current time."""
        return self.results.evicted.next_free_ms(max(self.time_ms, self.results.horizon_ms, wall_ms))

    def held_slots(self) -> SlotSpans:
        """Return the slots that the store owns, or owned before it was suspended."""
        suspended = self.recovery.suspended_slots
        return subtract_slots(span[:2] for span in self.ownership.ranges()) if suspended is None else suspended

    def source_state(self) -> SourceState:
        """Return the state for the last `Adopt`. It must not be older than any part, because results are evicted."""
        evicted = tuple(self.results.evicted.ranges)
        era, min_era = self.recovery.era, self.recovery.min_session_era
        return SourceState(self.revision, self.clock_ms, evicted, self.outbound_paused, self.fence, era, min_era)


def with_placed_tasks(commit: Commit) -> Commit:
    """Return the commit with its tasks in their stored form. See `place_tasks`."""
    for task in commit.tasks:
        if not task.origin:  # Only a transaction's tasks need placing.
            return msgspec.structs.replace(commit, tasks=place_tasks(commit.tasks, commit.slot))
    return commit
