"""Holds the scheduled tasks and dead letters of the objects store, and keeps their index up to date.

`task_index` describes where tasks live, their markers and dead letters.

A cron schedule is the row of its current run. A run is *detached* from its schedule, and keeps its name without
replacing that row, in two cases. If it fails permanently, it remains as a dead letter. If it is replaced or cancelled
during an attempt, it remains invisibly until the attempt ends. No run starts while another with its name is running.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.objects.protocol.slots import has_too_many_values
from quorate.services.common.table import Rows, Table
from quorate.services.objects.store.commands import (
    StoredTask,
    Task,
    normalize_arguments,
)
from quorate.services.objects.store.run_history import RunHistory
from quorate.services.objects.store.task_index import (
    CALL_QUEUE,
    TaskIndex,
    after_deletion,
    creation_revision,
    due_key,
    is_dead_letter,
    owner_of,
    queue_of,
    task_slot,
)

MAX_FAILED_RUNS: Final = 10
"""The number of dead letters that one cron schedule keeps, including callbacks. A further one replaces the oldest."""
_LOST_ATTEMPT_ID: Final = -1
"""Marks an attempt that a restore or recovery has interrupted, so that it counts when its lease expires. Its runner
must not report a failure, because it knows nothing of later attempts in the lost history.
"""


class TaskTable:
    """The tasks of one shard. Its length counts all rows, including dead letters, markers and cancelled tasks."""

    def __init__(self) -> None:
        self.rows = Table()
        """Maps task ids to encoded `StoredTask`s."""
        self.deletions = Table()
        """The deleted objects that had too many tasks to remove in one command. `find` accounts for them."""
        self.index: Final = TaskIndex()
        """An index over `rows`."""
        self.history: Final = RunHistory()
        self.has_new_work = False
        """Set when a task without a delay is added, and cleared by this node's scheduler. It is not replicated."""
        self.is_format_22 = False
        """Whether the current command was logged with format 22. Another replica may have applied it by those rules."""

    def __len__(self) -> int:
        return len(self.rows)

    def get_pending(self, key: bytes) -> StoredTask | None:
        """Return a pending task, or None if it is done, replaced, cancelled or a dead letter."""
        task = self.find(key)
        return None if task is None or is_dead_letter(task) else task

    def find(self, key: bytes) -> StoredTask | None:
        """Return a pending task or a dead letter, or None if it is done, replaced or cancelled."""
        row = self.rows.get(key)
        if row is None:
            return None
        task = msgspec.msgpack.decode(row[1], type=StoredTask)
        if task.is_cancelled:
            return None
        deletion = self.deletions.get(owner_of(task)) if len(self.deletions) else None
        return after_deletion(task) if deletion is not None and creation_revision(key) < deletion[0] else task

    def get_unfinished(self, key: bytes) -> StoredTask | None:
        """Return a pending task, or a cancelled run whose attempt has not ended."""
        if (task := self.get_pending(key)) is not None or self.rows.get(key) is None:
            return task
        task = self._decode_row(key)
        return task if task.attempt_id and _may_be_cron_run(task) else None

    def runs_of(self, task: Task) -> list[bytes]:
        """Return the ids of the current task and of the detached runs that have the origin and name of `task`."""
        return [*filter(None, [self.index.find_by_name(task)]), *self.index.detached_runs(task)]

    def is_other_run_active(self, key: bytes, task: Task) -> bool:
        """Return whether another task with the same origin and name has a running attempt."""
        return bool(task.spec.name) and any(
            run != key and self._decode_row(run).attempt_id for run in self.runs_of(task)
        )

    def is_pending(self, key: bytes) -> bool:
        """Return whether a task is pending. `rows` also holds dead letters, and cancelled tasks before a `Sweep`."""
        must_decode = len(self.deletions) or len(self.index.dead_letters) or len(self.index.leased)
        return (self.get_pending(key) if must_decode else self.rows.get(key)) is not None

    def has_active(self) -> bool:
        """Return whether there is a task that keeps the shard awake, or a cancelled one that awaits a `Sweep`."""
        index = self.index
        return len(self.rows) > len(index.dead_letters) + index.dormant_marker_count or bool(len(self.deletions))

    def candidates(
        self, state: str | None, target: ObjectName | None, start: bytes, end: bytes, limit: int
    ) -> list[bytes]:
        """Return up to `limit` ids in [start, end) from the best index for a filter. Some may not match the filter."""
        if target is not None:
            return self.index.of_object_key(target.key, start, end, limit)
        if state in ("failed", "failing"):
            return (self.index.dead_letters if state == "failed" else self.index.failing).take(start, end, limit)
        return self.rows.keys(start, end, limit)

    def find_replaced(self, task: Task) -> bytes | None:
        """Return the key of the existing task that has the same origin and name as `task`, if there is one."""
        return self.index.find_by_name(task) if task.spec.name and not task.spec.is_detached else None

    def due(self, now_ms: int, limit: int, queue: str = CALL_QUEUE, after: bytes = b"") -> list[bytes]:
        """Return the keys of up to `limit` due tasks in a queue, oldest first. `after` is a `due_position`."""
        return self.index.due(now_ms, limit, queue, after)

    def due_position(self, key: bytes) -> bytes:
        """Return the position of a task, which may be cancelled, in its queue."""
        return due_key(self._decode_row(key), key)

    def revision_of(self, key: bytes) -> int:
        """Return the revision at which a task last changed, or 0 if it has no row."""
        return 0 if (row := self.rows.get(key)) is None else row[0]

    # --- changes -----------------------------------------------------------------------------

    def add(self, task: Task, key: bytes, revision: int) -> None:
        """Add a task in place of the one with the same name. A task without a URL only removes that one."""
        if (replaced := self.find_replaced(task)) is not None:
            if task.spec.cron and self._keep_schedule(replaced, task.spec, revision):
                return
            self.cancel(replaced)
        if task.spec.name and not (task.spec.cron and task.spec.url):
            # The schedule ends, so its failed runs are obsolete. A failed callback holds the outcome of a finished run.
            for run in self.index.detached_runs(task):
                if self._decode_row(run).spec.is_detached:
                    self.cancel(run)
        if not task.spec.url:
            return
        self.rows.put(key, revision, msgspec.msgpack.encode(task))
        self.index.add(task, key)
        if not task.spec.is_timer:
            self.has_new_work = True

    def _keep_schedule(self, key: bytes, declared: TaskSpec, revision: int) -> bool:
        """Return whether a cron task already has this declaration, in which case its current run continues."""
        current = self.get_pending(key)
        if current is None or _declaration(current.spec) != _declaration(declared):
            return False
        # A start time that has passed is negated. Clocks can disagree about the sign, but not about the time.
        old_ms, new_ms = current.spec.cron_start_ms, declared.cron_start_ms
        has_started = new_ms <= 0 and (old_ms <= 0 or current.spec.due_ms <= declared.due_ms)
        if abs(new_ms) != abs(old_ms) and not has_started:
            return False
        # Taking over the schema numbers lets an old schema be retired. A running attempt would restore the old ones.
        spec = replace(declared, due_ms=current.spec.due_ms, trace=current.spec.trace)
        if current.attempt_id:
            # A retry must have the new start. The row keeps its revision, because a new one would renew the lease.
            spec, revision = replace(current.spec, cron_start_ms=new_ms), self.revision_of(key)
        if spec != current.spec and not (current.attempt_id and self.is_format_22):
            self.update(key, replace(current, spec=spec), revision)
        return True

    def add_failed_run(self, task: StoredTask, key: bytes, revision: int) -> None:
        """Keep the dead letter of a cron run under its id, after the next run has replaced it."""
        task = replace(task, spec=replace(task.spec, is_detached=True))
        self.rows.put(key, revision, msgspec.msgpack.encode(task))
        self.index.add(task, key)

    def trim_failed_runs(self, task: Task) -> None:
        """Remove the oldest dead letters of a task's schedule, if it has too many."""
        failed = [run for run in self.index.detached_runs(task) if is_dead_letter(self._decode_row(run))]
        for run in failed[:-MAX_FAILED_RUNS]:
            self.remove(run)

    def cancel(self, key: bytes) -> None:
        """Remove a task. A cron run with a running attempt is only hidden, so that no new run overlaps it."""
        task = self._decode_row(key)
        if task.attempt_id and _may_be_cron_run(task):
            self.update(key, _as_cancelled(task), self.revision_of(key))
        else:
            self.remove(key)

    def add_successor(self, task: Task, key: bytes, revision: int, *, is_owner_deleted: bool) -> None:
        """Add the callback or the next run of a task that has just ended."""
        successor = StoredTask(task.spec, task.origin, 0, task.slot, task.role)
        if (remaining := after_deletion(successor) if is_owner_deleted else successor) is not None:
            self.add(remaining, key, revision)

    def update(self, key: bytes, new: StoredTask, revision: int) -> None:
        self.index.remove(self._decode_row(key), key)
        self.rows.put(key, revision, msgspec.msgpack.encode(new))
        self.index.add(new, key)

    def remove(self, key: bytes) -> None:
        self.index.remove(self._decode_row(key), key)
        self.rows.delete(key)

    def _decode_row(self, key: bytes) -> StoredTask:
        row = self.rows.get(key)
        assert row is not None
        return msgspec.msgpack.decode(row[1], type=StoredTask)

    def mark_possibly_started(self, key: bytes, revision: int) -> None:
        """Record that the history which a restore or recovery has lost may have run this task's side effects."""
        if (task := self.find(key)) is not None and queue_of(task.spec) != CALL_QUEUE:
            attempt_id = _LOST_ATTEMPT_ID if task.attempt_id else 0
            self.update(key, replace(task, attempt_id=attempt_id, outcome_unknown=True), revision)

    def cancel_owned(self, owner: bytes, revision: int, limit: int) -> int:
        """Cancel or orphan the tasks of an object deleted at `revision`. Change up to `limit`, and return how many."""
        keys = self.index.owned_by(owner, revision, limit + 1)
        for key in keys[:limit]:
            if (orphan := after_deletion(self._decode_row(key))) is None:
                self.cancel(key)
            else:
                self.update(key, orphan, self.revision_of(key))
        if len(keys) > limit:
            self.deletions.put(owner, revision, b"")
        elif self.deletions.get(owner) is not None:
            self.deletions.delete(owner)
        return min(len(keys), limit)

    def sweep(self, limit: int) -> None:
        """Remove up to `limit` cancelled tasks."""
        budget = limit
        for owner in self.deletions.keys(b"", None, limit):
            row = self.deletions.get(owner)
            assert row is not None
            budget -= self.cancel_owned(owner, row[0], budget)

    # --- slot moves --------------------------------------------------------------------------

    def export_slots(self, keys: Iterable[bytes], start: int, end: int) -> Rows:
        """Return the rows of the tasks and dead letters among `keys` that live in the slots [start, end).

        Cancelled tasks are omitted or marked, so `deletions` does not move.
        """
        rows: Rows = []
        for key in keys:
            if (task := self.find(key)) is None and (task := self.get_unfinished(key)) is not None:
                task = _as_cancelled(task)
            if task is not None and start <= task_slot(task) < end and (row := self.rows.get(key)):
                may_differ = task.spec.is_orphan or task.is_cancelled
                rows.append((key, row[0], msgspec.msgpack.encode(task) if may_differ else row[1]))
        return rows

    def adopt(self, rows: Rows) -> None:
        """Add rows from another shard's `export_slots`, with their ids. This is idempotent.

        The store's revision must reach that shard's before the slots are owned, or a deletion would miss these tasks.
        """
        for key, revision, data in rows:
            task = msgspec.msgpack.decode(data, type=StoredTask)
            if self.rows.get(key) is not None:
                self.remove(key)
            if (replaced := self.find_replaced(task)) is not None:
                self.remove(replaced)
            self.rows.put(key, revision, data)
            self.index.add(task, key)

    def purge(self, keys: Iterable[bytes], start: int, end: int) -> None:
        """Remove the tasks among `keys`, including cancelled ones, that live in the released slots [start, end)."""
        for key in keys:
            row = self.rows.get(key)
            if row is not None and start <= task_slot(msgspec.msgpack.decode(row[1], type=StoredTask)) < end:
                self.remove(key)


def _may_be_cron_run(task: Task) -> bool:
    return bool(task.spec.cron or (task.spec.is_orphan and task.spec.name))  # An orphan has lost its expression.


def _as_cancelled(task: StoredTask) -> StoredTask:
    return replace(task, spec=replace(task.spec, is_detached=True), is_cancelled=True)


def _declaration(spec: TaskSpec) -> TaskSpec:
    """Return a cron task without the fields that depend on when, where and by which release it was declared."""
    on_result, on_error = [callback and replace(callback, schema=0) for callback in (spec.on_result, spec.on_error)]
    body = spec.body if has_too_many_values(spec.body) else normalize_arguments(spec.body)
    spec = replace(spec, due_ms=0, cron_start_ms=0, origin=None, schema=0, trace=None, related=())
    return replace(spec, body=body, on_result=on_result, on_error=on_error)
