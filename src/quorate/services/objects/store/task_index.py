"""Assigns scheduled tasks to slots, and indexes them by due time, name and owner.

A task lives in the slot of the object that scheduled it, so a call never schedules a task on another shard. A task that
a transaction function scheduled lives with its name, else with the object that it calls, else in the primary slot.

A transaction's named task that calls an object has two masters: it is replaced by name, and cancelled when the object
is deleted. Such a task has two rows, which may be on different shards. The *marked* task lives with its name, and its
*marker* lives with the object and is removed by a deletion. The commit that runs the task requires and removes both. A
replacement leaves the old marker behind, which the scheduler removes when it is due.

A task that has failed permanently is a *dead letter*. It keeps its row, so snapshots, slot moves and the quota treat it
like any task, but it is in no queue. It also keeps its name and its owner. Otherwise, a retry could run a timer that
the application has since cancelled or replaced. The marker of a dead letter is *dormant*: it stays in its queue, so
that it is removed some time after the dead letter, but it does not keep its shard awake.

Deleting an object cancels its timers and its calls to itself, but never discards a result. Its callbacks, and its other
tasks that have one, become *orphans*. An orphaned callback is a dead letter, even if the object is created again.
"""

from __future__ import annotations

import re
from bisect import insort
from collections.abc import Callable, Iterable
from typing import Final
from zlib import crc32

import msgspec

from quorate.objects.protocol.messages import ObjectName, TaskSpec, activity_name
from quorate.objects.protocol.slots import key_slot
from quorate.objects.protocol.task_info import FAILING_ATTEMPTS, OVERDUE_AFTER_S, TaskFilter, redact_url
from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.common.table import Rows
from quorate.services.objects.store.commands import (
    TIMESTAMP_BYTES,
    AttemptFailure,
    Commit,
    StoredTask,
    Task,
    TaskRole,
    object_key,
    object_slot,
    parse_object_key,
    time_prefix,
)

CALL_QUEUE: Final = ""
"""The queue of calls and transactions. Each activity and each host of outbound requests has an *outbound queue* of its
own, so that an unresponsive server delays only the tasks that need it.
"""
_AUTHORITY: Final = re.compile(r"https?://(?:[^/?#]*@)?([^/?#]*)")
MARKER_DELAY_MS: Final = 5_000
"""A marker is due this long after its task, which has normally removed it by then."""
_ORDER_BYTES: Final = TIMESTAMP_BYTES + 12
"""The length of the prefix that `_ordered_key` adds."""


class TaskIndex:
    """Finds scheduled tasks by due time within a queue, by name, or by the object that owns them."""

    __slots__ = (
        "_by_due_time",
        "_by_name",
        "_by_object_key",
        "_by_overdue_time",
        "_by_owner",
        "_by_sequence",
        "_detached",
        "_outbound_queues",
        "correctable",
        "dead_letters",
        "dormant_marker_count",
        "failing",
        "leased",
        "outbound_count",
    )

    def __init__(self) -> None:
        self._by_due_time: dict[str, SortedKeys] = {}
        """For each queue that is not empty, the `due_key` of each task."""
        self._by_sequence = SortedKeys()
        """The pending calls, by `sequence_of` and then in the order in which they must start."""
        self._detached: dict[bytes, list[bytes]] = {}
        """Maps a `name_key` to the ids of the detached runs and failed callbacks of that cron task, oldest first."""
        self._outbound_queues = SortedKeys()
        """For each outbound queue, its earliest due time followed by its name."""
        self.outbound_count = 0
        """The number of pending activities and outbound HTTP requests."""
        self._by_name: dict[bytes, bytes] = {}
        """Maps each `name_key` to the id of the task."""
        self._by_owner = SortedKeys()
        """Tasks that a deletion would cancel or orphan, by owner and then by the revision that created them."""
        self.dead_letters = SortedKeys()
        """The ids of the dead letters."""
        self.dormant_marker_count = 0
        self.leased = SortedKeys()
        """The ids of the tasks whose attempt has started and not ended. They are in no queue."""
        self.failing = SortedKeys()
        """The ids of the pending tasks that keep failing."""
        self.correctable = SortedKeys()
        """The ids of the queued tasks whose due times `tasks.clock_correction` can check against a clock."""
        self._by_object_key = SortedKeys()
        """The `_key_hash` of each of a task's objects, followed by the id of the task."""
        self._by_overdue_time = SortedKeys()

    def add(self, task: Task, key: bytes) -> None:
        self._update_filters(task, key, SortedKeys.add)
        if is_dead_letter(task):
            self.dead_letters.add(key)
        elif isinstance(task, StoredTask) and task.attempt_id:
            self.leased.add(key)
            self.outbound_count += 1
        else:
            self._update_queue(task, key, is_added=True)
            self.dormant_marker_count += _has_failed_permanently(task)
        if owner := owner_of(task):
            self._by_owner.add(_owned_key(owner, creation_revision(key)) + key)
        if _is_detached(task):
            insort(self._detached.setdefault(name_key(task), []), key, key=lambda run: _ordered_key(0, run))
        elif task.spec.name:
            self._by_name[name_key(task)] = key

    def remove(self, task: Task, key: bytes) -> None:
        self._update_filters(task, key, SortedKeys.remove)
        if is_dead_letter(task):
            self.dead_letters.remove(key)
        elif isinstance(task, StoredTask) and task.attempt_id:
            self.leased.remove(key)
            self.outbound_count -= 1
        else:
            self._update_queue(task, key, is_added=False)
            self.dormant_marker_count -= _has_failed_permanently(task)
        if owner := owner_of(task):
            self._by_owner.remove(_owned_key(owner, creation_revision(key)) + key)
        if _is_detached(task):
            self._detached[name := name_key(task)].remove(key)
            if not self._detached[name]:
                del self._detached[name]
        elif task.spec.name:
            del self._by_name[name_key(task)]

    def _update_filters(self, task: Task, key: bytes, update: Callable[[SortedKeys, bytes], None]) -> None:
        """Maintain the indexes with which listings and metrics avoid a scan of all tasks."""
        if task.role is TaskRole.MARKER or (isinstance(task, StoredTask) and task.is_cancelled):
            return
        for prefix in dict.fromkeys([_key_hash(name.key) for name in objects_of(task)]):
            update(self._by_object_key, prefix + key)
        if _is_failing(task):
            update(self.failing, key)
        if (overdue_ms := _overdue_ms(task)) is not None:
            update(self._by_overdue_time, time_prefix(overdue_ms) + key)

    def of_object_key(self, key: str, start: bytes, end: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` ids in [start, end) of the tasks of all objects whose keys have the hash of `key`."""
        prefix = _key_hash(key)
        return [entry[len(prefix) :] for entry in self._by_object_key.take(prefix + start, prefix + end, limit)]

    def overdue_count(self, now_ms: int) -> int:
        return self._by_overdue_time.count(b"", time_prefix(now_ms))

    def _update_queue(self, task: Task, key: bytes, *, is_added: bool) -> None:
        name = queue_of(task.spec)
        if (queue := self._by_due_time.get(name)) is None:
            queue = self._by_due_time[name] = SortedKeys()
        elif name:
            self._outbound_queues.remove(_queue_key(name, queue))
        (queue.add if is_added else queue.remove)(due_key(task, key))
        is_postponed = isinstance(task, StoredTask) and (task.failure is not None or task.first_due_ms)
        if task.spec.cron or is_postponed or (name and not task.spec.is_timer):
            (self.correctable.add if is_added else self.correctable.remove)(key)
        if not len(queue):
            del self._by_due_time[name]
        elif name:
            self._outbound_queues.add(_queue_key(name, queue))
        if name:
            self.outbound_count += 1 if is_added else -1
        elif sequence := sequence_of(task):
            entry = sequence + _ordered_key(position_ms(task), key)
            (self._by_sequence.add if is_added else self._by_sequence.remove)(entry)

    def load(self, rows: Rows) -> None:
        """Add one chunk of rows from a snapshot.

        The index is built incrementally, because there may be millions of tasks.
        """
        for key, _, data in rows:
            self.add(msgspec.msgpack.decode(data, type=StoredTask), key)

    def find_by_name(self, task: Task) -> bytes | None:
        return self._by_name.get(name_key(task))

    def detached_runs(self, task: Task) -> list[bytes]:
        """Return the ids of the detached runs and failed callbacks of a task's schedule, oldest first."""
        return [*self._detached.get(name_key(task), ())] if self._detached else []

    def in_sequence(self, sequence: bytes, until_ms: int, limit: int) -> list[bytes]:
        """Return the ids of the first `limit` calls of a sequence whose positions are at most `until_ms`."""
        entries = self._by_sequence.take(sequence, sequence + time_prefix(until_ms + 1), limit)
        return [entry[len(sequence) + _ORDER_BYTES :] for entry in entries]

    def owned_by(self, owner: bytes, revision: int, limit: int) -> list[bytes]:
        """Return the keys of up to `limit` tasks that belong to an object and were created before `revision`."""
        start = _owned_key(owner, 0)
        return [key[len(start) :] for key in self._by_owner.take(start, _owned_key(owner, revision), limit)]

    def due_outbound_queues(self, now_ms: int, limit: int) -> list[str]:
        """Return up to `limit` outbound queues in which a task is due, the oldest task first."""
        return [
            key[TIMESTAMP_BYTES:].decode() for key in self._outbound_queues.take(b"", time_prefix(now_ms + 1), limit)
        ]

    def due(self, now_ms: int, limit: int, queue: str, after: bytes) -> list[bytes]:
        """Return the keys of up to `limit` due tasks in a queue, oldest first."""
        if (keys := self._by_due_time.get(queue)) is None:
            return []
        return [key[_ORDER_BYTES:] for key in keys.take(after + b"\0", time_prefix(now_ms + 1), limit)]


def _key_hash(key: str) -> bytes:
    return crc32(key.encode()).to_bytes(4, "big")


def objects_of(task: Task) -> list[ObjectName]:
    """Return the objects under which a task is listed: its origin or those of its transaction, and its target."""
    names = [parse_object_key(task.origin)] if task.origin else [*task.spec.related]
    target = task.spec.owner(None)
    return names if target is None or target in names else [*names, target]


def task_label(key: bytes, task: Task) -> str:
    """Return the text that names a task in every log line."""
    objects = ", ".join([name.path() for name in objects_of(task)]) or "a transaction"
    return f"task {key.decode()} ({redact_url(task.spec.url)}) of {objects}"


def matches_filter(task: Task, state: TaskFilter | None, target: ObjectName | None, now_ms: int) -> bool:
    """Return whether a listing includes a task. A target with an empty class name stands for all classes."""
    if target and not any(
        name.key == target.key and target.type_name in ("", name.type_name) for name in objects_of(task)
    ):
        return False
    if state == "failing":
        return _is_failing(task)
    if state == "overdue":
        return (overdue_ms := _overdue_ms(task)) is not None and overdue_ms < now_ms
    return state is None or is_dead_letter(task) == (state == "failed")


def _is_failing(task: Task) -> bool:
    return task.attempts >= FAILING_ATTEMPTS and not is_dead_letter(task)


def _overdue_ms(task: Task) -> int | None:
    """Return the time after which a task is overdue, or None if it does not wait. A running attempt has a timeout."""
    due_ms = task.spec.due_ms
    if isinstance(task, StoredTask):
        if task.attempt_id or is_dead_letter(task):
            return None
        due_ms = task.first_due_ms or due_ms
    return due_ms + OVERDUE_AFTER_S * 1000


def _queue_key(name: str, queue: SortedKeys) -> bytes:
    return queue.take(b"", None, 1)[0][:TIMESTAMP_BYTES] + name.encode()


def queue_of(spec: TaskSpec) -> str:
    """Return a task's queue: `CALL_QUEUE`, the URL of an activity, or `//` with the host and any port of a request."""
    if activity_name(spec.url):
        return spec.url
    match = _AUTHORITY.match(spec.url)
    return CALL_QUEUE if match is None else f"//{match[1].lower()}"


def sequence_of(task: Task) -> bytes:
    """Return the key that the calls to one object share, or an empty key for other tasks. See `tasks.call_order`."""
    url = task.spec.url
    if not url.startswith("/") or url.count("/") != 3:
        return b""
    if task.role is TaskRole.MARKER and isinstance(task, StoredTask) and task.failure is not None:
        return b""
    return url.rpartition("/")[0].encode() + (b"\xfe" if task.role is TaskRole.MARKED else b"\xff")


def position_ms(task: Task) -> int:
    """Return the time by which a call, or the marker that represents it, is sorted in its sequence."""
    if isinstance(task, StoredTask) and task.kept_position_ms is not None:
        return task.kept_position_ms
    return task.spec.due_ms - (MARKER_DELAY_MS if task.role >= TaskRole.MARKER else 0)


def is_dead_letter(task: Task) -> bool:
    return task.role is not TaskRole.MARKER and _has_failed_permanently(task)


def _is_detached(task: Task) -> bool:
    """Return whether a task is a detached run, or a run's failed callback. An orphan has outlived its schedule."""
    return task.spec.is_detached or (bool(task.spec.schedule) and not task.spec.is_orphan and is_dead_letter(task))


def _has_failed_permanently(task: Task) -> bool:
    return isinstance(task, StoredTask) and task.failure is not None and task.failure.is_permanent


def owner_of(task: Task) -> bytes:
    """Return the key of the object whose deletion cancels or orphans the task, or an empty key."""
    if task.spec.is_orphan or (isinstance(task, StoredTask) and task.is_cancelled):
        return b""
    if task.spec.has_callbacks():
        return task.origin
    if task.role is not TaskRole.PLAIN:
        return b"" if task.role is TaskRole.MARKED else task.origin
    owner = task.spec.owner(parse_object_key(task.origin) if task.origin else None)
    return b"" if owner is None else object_key(owner)


def after_deletion(task: StoredTask) -> StoredTask | None:
    """Return the orphan that remains of a task after its owner was deleted, or None if the task is cancelled."""
    spec = task.spec
    orphan = msgspec.structs.replace(task, spec=msgspec.structs.replace(spec, is_orphan=True, cron=""))
    if spec.callback_of:
        error = (
            "ObjectNotFound: the object was deleted before this callback ran; to deliver it, create the object first"
        )
        return msgspec.structs.replace(orphan, failure=AttemptFailure(error, spec.due_ms, is_permanent=True))
    if not spec.has_callbacks():
        return None
    may_have_started = task.attempt_id or task.outcome_unknown
    return orphan if may_have_started or spec.owner(parse_object_key(task.origin)) is None else None


def name_key(task: Task) -> bytes:
    """Return the key that a named task shares with the tasks that it replaces. Markers have their own namespace."""
    name = task.spec.name or task.spec.schedule
    return task.origin + (b"\xfe" if task.role >= TaskRole.MARKER else b"\xff") + name.encode()


def task_slot(task: Task) -> int:
    """Return the slot in which a task is stored. A transaction's tasks must have passed through `place_tasks`."""
    if task.origin:
        return object_slot(task.origin)
    if task.spec.name:
        return key_slot(task.spec.name)
    if (owner := task.spec.owner(None)) is not None:
        return key_slot(owner.key)
    return key_slot(task.spec.url) if task.slot is None else task.slot  # `Commit.slot` is optional.


def place_tasks(tasks: Iterable[Task], primary_slot: int | None) -> tuple[Task, ...]:
    """Return the rows that the stores keep for a commit's tasks. Each belongs to the shard of its `task_slot`.

    Rows that are already placed are returned unchanged.
    """
    rows: list[Task] = []
    for task in tasks:
        if needs_marker(task):
            rows += msgspec.structs.replace(task, role=TaskRole.MARKED), marker_of(task)
        elif task.origin or task.spec.name or task.slot is not None:
            rows.append(task)
        else:
            rows.append(msgspec.structs.replace(task, slot=primary_slot))
    return tuple(rows)


def needs_marker(task: Task) -> bool:
    """Return whether this is a transaction's named task that calls an object, and has no marker yet."""
    return bool(task.spec.name and not task.origin and task.role is TaskRole.PLAIN and owner_of(task))


def marker_of(task: Task, role: TaskRole = TaskRole.MARKER) -> Task:
    """Return the marker of a transaction's named task that calls an object, or the claim that removes the marker."""
    owner = task.spec.owner(None)
    assert owner is not None
    url = task.spec.url if role is TaskRole.MARKER else ""
    spec = TaskSpec(task.spec.due_ms + MARKER_DELAY_MS, url, b"", name=task.spec.name)
    return Task(spec, object_key(owner), role=role)


def marked_task_of(marker: Task) -> Task:
    """Return a task with the name, the target, the position and the slot of the one that a marker belongs to."""
    return Task(msgspec.structs.replace(marker.spec, due_ms=position_ms(marker)), role=TaskRole.MARKED)


def slots_of(commit: Commit) -> list[tuple[int, bytes]]:
    """Return the slot of each object and placed task in a commit, with the object's key or an empty key."""
    keys = {**dict(commit.reads), **dict(commit.writes), **dict.fromkeys(commit.deleted)}
    slots = [(object_slot(key), key) for key in keys]
    if commit.tasks:
        slots += [(task_slot(task), b"") for task in commit.tasks]
    return slots


def task_key(time_ms: int, revision: int, index: int, shard: int = 0) -> bytes:
    """Return the id of one of the tasks that a commit creates. A shard never reuses a revision, so it is unique."""
    return (f"{time_ms}-{shard}-{revision:08x}.{index}" if shard else f"{time_ms}-{revision:08x}.{index}").encode()


def creation_revision(key: bytes) -> int:
    """Return the revision that created the task with this `task_key`."""
    return int(key[key.rindex(b"-") + 1 : key.rindex(b".")], 16)


def _owned_key(owner: bytes, revision: int) -> bytes:
    # Object keys are UTF-8, which never contains 0xff, so one owner's range cannot contain another's.
    return owner + b"\xff" + revision.to_bytes(8, "big")


def due_key(task: Task, key: bytes) -> bytes:
    return _ordered_key(task.spec.due_ms, key)


def _ordered_key(time_ms: int, key: bytes) -> bytes:
    """Prefix a `task_key`, whose own order depends on clocks, to sort it by a time and then by its creation."""
    index = int(key[key.rindex(b".") + 1 :])
    return time_prefix(time_ms) + creation_revision(key).to_bytes(8, "big") + index.to_bytes(4, "big") + key
