"""Objects as a replicated state machine (`quorate.services.api.Store`): pure.

No user code runs here.  A leader, or the node that ran a transaction, proposes what came of it: a `Commit` with the
revisions that were read.  The store takes it only if they still hold, so whoever else ran something meanwhile did no
harm.  Five tables hold all there is:

    objects    by class and key: the state
    answers    by the request's id, the oldest first: what was told.  They are kept for a minute.  A request whose id is
               older than that is refused, never run: so none takes effect twice, although answers are forgotten
    tasks      by id: what is to be done later
    deletions  deleted objects that had too many tasks to remove at once. Those tasks count as cancelled
    retained   the opaque request ids in `answers`, by the time of their commit. Only a `Sweep` deletes their results

The store's time follows the log's timestamps, which never decrease. If a leader with a fast clock has advanced them,
a later leader sets the store's time back with a `Sweep` (see `forgotten` for why that is safe).

Each commit takes one revision, which its objects have from then on.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, TypeAlias
from zlib import crc32

import msgspec

from quorate.runtime import format_version
from quorate.services.objects.store.commands import (
    BORN_BYTES,
    CHECKSUM_BYTES,
    OPAQUE,
    SWEEP_FORMAT,
    Command,
    Commit,
    Postpone,
    Sweep,
    Task,
    born_before,
    time_of_key,
)
from quorate.services.objects.store.evicted_ranges import ForgottenRanges
from quorate.services.objects.store.snapshot import (
    FORMAT_VERSION,
    TABLES_IN_VERSION_1,
    Head,
    SnapshotLoader,
    SnapshotWriter,
)
from quorate.services.objects.store.table import Table
from quorate.services.objects.store.task_index import TaskIndex, created_at, owner_of, task_key

MAX_STATE_BYTES: Final = 1 << 20
MAX_COMMIT_BYTES: Final = 4 << 20
"""Of new states and answers together."""
KEPT_MS: Final = 60_000
"""Answers are kept, and ids of requests are taken, for so long ..."""
DAY_MS: Final = 86_400_000
"""A client's clock may be so fast; the answer is kept for longer then ..."""
FAST_MS: Final = 5_000
"""... or only so fast while half of the room for answers is taken.  The oldest answers are forgotten first, and ids as
old as theirs are refused: if all room were for answers of tomorrow, every id of today would be."""
MAX_ANSWERS: Final = 500_000
MAX_ANSWERS_BYTES: Final = 256 << 20
"""... unless they are more than this: then the oldest are forgotten, and their ids refused, sooner."""
_TASKS: Final = 2
"""The place of that table in a snapshot."""
FORGOTTEN_AT_ONCE: Final = 16
"""So many old answers are forgotten in one call of `apply`, and twice as many as it brings."""
SWEPT_AT_ONCE: Final = 500
"""The most cancelled tasks, or expired results, that one command removes."""


class Why(enum.Enum):
    """Why a command changed nothing."""

    CHANGED = "an object has another revision"
    ANSWERED = "the request was answered"
    TOO_OLD = "the request is too old, or of tomorrow"
    GONE = "the task was carried out, or replaced"
    UNREADABLE = "no command"


class NotTaken(msgspec.Struct, frozen=True, array_like=True):
    """The result of a command that changed nothing."""

    why: Why
    key: bytes = b""
    """Of the object, the answer or the task that it is about."""


Result: TypeAlias = int | NotTaken
"""The revision, where the command was taken."""


class Store:
    """One replica's objects."""

    def __init__(self) -> None:
        self.common_format = format_version.FIRST
        self.revision = 0
        self.log_time_ms = 0
        """The newest timestamp of the log."""
        self.time_ms = 0
        self.horizon_ms = 0
        """Answers to requests that were born before this are forgotten."""
        self._first_key = born_before(0)
        """No answer to a request of that time or later has a key that is less."""
        self.objects = Table()
        self.answers = Table()
        self.tasks = Table()
        self.deletions = Table()
        self.retained = Table()
        self.opaque_bytes = 0
        """Total size of the results with opaque ids."""
        self.forgotten: ForgottenRanges | None = None
        """None until the first `Sweep`. Older snapshots lack it, and all replicas must start at the same log index."""
        self.outbound_paused = False
        """Set by a restore. No outbound HTTP request is sent until an `EnableOutbound`."""
        self._index = TaskIndex()
        """Of `tasks`."""
        self._decode = msgspec.msgpack.Decoder(Command).decode

    @property
    def format(self) -> int:
        return self.common_format

    # --- commands ----------------------------------------------------------------------------

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """One result each.  Never raises for what is in a command."""
        if time_ms != self.log_time_ms:
            self.log_time_ms = time_ms
            self.time_ms = self.next_free_ms(time_ms)
            self._raise_horizon(time_ms - KEPT_MS)
        end_key = self._end_key()
        answers_before = len(self.answers)
        results: list[Result] = []
        for data in commands:
            try:
                command = self._decode(data)
            except (msgspec.MsgspecError, UnicodeDecodeError):
                results.append(NotTaken(Why.UNREADABLE))
                continue
            if isinstance(command, Commit):
                results.append(self._commit(command, end_key))
            elif isinstance(command, Postpone):
                results.append(self._postpone(command))
            elif self.common_format < SWEEP_FORMAT:
                results.append(NotTaken(Why.UNREADABLE))
            elif isinstance(command, Sweep):
                results.append(self._sweep(command))
                end_key = self._end_key()
            else:
                self.outbound_paused = False
                results.append(self.revision)
        self._forget(FORGOTTEN_AT_ONCE + 2 * max(len(self.answers) - answers_before, 0))
        return results

    def _end_key(self) -> bytes:
        return born_before(self.time_ms + (FAST_MS if self._keeps_many_answers() else DAY_MS))

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Raise ValueError if a command does not decode."""
        try:
            for data in commands:
                self._decode(data)
        except msgspec.MsgspecError as error:
            raise ValueError(f"not a command of the objects service: {error}") from error

    def _raise_horizon(self, horizon_ms: int) -> None:
        if horizon_ms > self.horizon_ms:
            self.horizon_ms = horizon_ms
            self._first_key = born_before(horizon_ms)

    def _commit(self, commit: Commit, end_key: bytes) -> Result:
        """`end_key`: what requests are answered has lower keys, or their ids are of tomorrow."""
        objects, answers = self.objects, self.answers
        for key, _ in commit.answers:
            if answers.get(key) is not None:
                return NotTaken(Why.ANSWERED, key)
            if not self.is_timely(key) or (key >= end_key and (key < OPAQUE or self.common_format < SWEEP_FORMAT)):
                return NotTaken(Why.TOO_OLD, key)
        for task in commit.done:
            if not self.has_task(task.encode()):
                return NotTaken(Why.GONE, task.encode())
        for key, seen in commit.reads:
            held = objects.get(key)
            if isinstance(seen, bytes):
                seen = self.revision_of(seen)
            if (0 if held is None else held[0]) != seen:
                return NotTaken(Why.CHANGED, key)
        self.revision = revision = self.revision + 1
        for key, state in commit.writes:
            if state is not None:
                objects.put(key, revision, state)
            elif objects.get(key) is not None:
                objects.delete(key)
        for key, told in commit.answers:
            answers.put(key, revision, told)
            if key >= OPAQUE:
                self.retained.put(born_before(self.time_ms) + key, revision, b"")
                self.opaque_bytes += len(told)
        for task in commit.done:
            self._end_task(task.encode())
        room = SWEPT_AT_ONCE
        for key in commit.deleted if self.common_format >= SWEEP_FORMAT else ():
            room -= self._cancel_tasks(key, revision, room)
        for number, asked in enumerate(commit.tasks):
            self._add_task(asked, task_key(self.time_ms, revision, number))
        return revision

    def _cancel_tasks(self, owner: bytes, revision: int, limit: int) -> int:
        """Cancel the tasks of an object that was deleted at `revision`. Remove up to `limit`, and return how many."""
        keys = self._index.owned(owner, revision, limit + 1)
        for key in keys[:limit]:
            self._end_task(key)
        if len(keys) > limit:
            self.deletions.put(owner, revision, b"")
        elif self.deletions.get(owner) is not None:
            self.deletions.delete(owner)
        return min(len(keys), limit)

    def _sweep(self, command: Sweep) -> Result:
        if self.forgotten is None:
            self.forgotten = ForgottenRanges([(0, self.horizon_ms)] if self.revision else [])
        if command.time_ms is not None:
            self.time_ms = self.next_free_ms(command.time_ms)
            self.horizon_ms = max(command.time_ms - KEPT_MS, 0)
            self._first_key = born_before(self.horizon_ms)
        room = SWEPT_AT_ONCE
        for owner in self.deletions.keys(b"", None, SWEPT_AT_ONCE):
            row = self.deletions.get(owner)
            assert row is not None
            room -= self._cancel_tasks(owner, row[0], room)
        for key in self.retained.keys(b"", born_before(command.expired_ms), SWEPT_AT_ONCE):
            row = self.answers.get(key[BORN_BYTES:])
            assert row is not None
            self.opaque_bytes -= len(row[1])
            self.answers.delete(key[BORN_BYTES:])
            self.retained.delete(key)
        # Results that were stored under a fast clock would otherwise stay until the correct time has caught up.
        future = born_before(self.time_ms + DAY_MS)
        for key in self.retained.keys(future, None, SWEPT_AT_ONCE):
            self.retained.delete(key)
            self.retained.put(born_before(self.time_ms) + key[BORN_BYTES:], self.revision, b"")
        self._delete_answers(self.answers.keys(future, OPAQUE, SWEPT_AT_ONCE))
        return self.revision

    def _postpone(self, command: Postpone) -> Result:
        key = command.task.encode()
        task = self.task(key)
        if task is None:
            return NotTaken(Why.GONE, key)
        self.revision += 1
        self._index.remove(task, key)
        later = msgspec.structs.replace(task.later, at_ms=command.at_ms)
        task = Task(later, task.origin, task.attempts + 1)
        self.tasks.put(key, self.revision, _encode_task(task))
        self._index.add(task, key)
        return self.revision

    def _add_task(self, task: Task, key: bytes) -> None:
        if (replaced := self.replaced_by(task)) is not None:
            self._end_task(replaced)
        if not task.later.url:
            return
        if task.later.is_timer and self.common_format < SWEEP_FORMAT:
            task = msgspec.structs.replace(task, later=msgspec.structs.replace(task.later, is_timer=False))
        self.tasks.put(key, self.revision, _encode_task(task))
        self._index.add(task, key)

    def _end_task(self, key: bytes) -> None:
        row = self.tasks.get(key)
        assert row is not None
        self.tasks.delete(key)
        self._index.remove(msgspec.msgpack.decode(row[1], type=Task), key)

    def _timestamped_answers(self) -> tuple[int, int]:
        """Return the number and the total size of the results with timestamped ids."""
        return len(self.answers) - len(self.retained), self.answers.size_bytes - self.opaque_bytes

    def _keeps_many_answers(self) -> bool:
        count, size_bytes = self._timestamped_answers()
        return 2 * count >= MAX_ANSWERS or 2 * size_bytes >= MAX_ANSWERS_BYTES

    def _forget(self, limit: int) -> None:
        """Old answers go, a bounded number at a time."""
        answers = self.answers
        count, size_bytes = self._timestamped_answers()
        surplus = limit if size_bytes > MAX_ANSWERS_BYTES else min(count - MAX_ANSWERS, limit)
        if surplus > 0:
            self._raise_horizon(time_of_key(answers.keys(b"", OPAQUE, surplus)[-1]) + 1)
        self._delete_answers(answers.keys(b"", self._first_key, limit))

    def _delete_answers(self, keys: list[bytes]) -> None:
        """Delete results with timestamped ids, given their sorted keys."""
        for key in keys:
            self.answers.delete(key)
        if keys and self.forgotten is not None:
            self.forgotten.add_keys(keys)

    # --- reads -------------------------------------------------------------------------------

    def revision_of(self, commit: bytes) -> int:
        """That a commit took, known by its `commit_id`.  -1: it was not taken, or is forgotten."""
        revision, told = self.answers.get(commit[:-CHECKSUM_BYTES]) or (-1, b"")
        return revision if crc32(told).to_bytes(CHECKSUM_BYTES, "big") == commit[-CHECKSUM_BYTES:] else -1

    def is_timely(self, answer_key: bytes) -> bool:
        """Whether the answer to a request would be known, had it been carried out.  `answer_key`: see `commands`."""
        if self.forgotten is not None and self.forgotten.end_ms > self.horizon_ms:
            time_ms = time_of_key(answer_key)
            if self.forgotten.next_free_ms(time_ms) != time_ms:
                return False
        return answer_key >= self._first_key

    def next_free_ms(self, time_ms: int) -> int:
        """Return the earliest time at or after `time_ms` for which no result has been deleted."""
        return time_ms if self.forgotten is None else self.forgotten.next_free_ms(time_ms)

    def needs_sweep(self, expired_ms: int) -> bool:
        """Return whether a `Sweep` with this cutoff has work to do."""
        future = born_before(self.time_ms + DAY_MS)
        return self.forgotten is None or bool(
            len(self.deletions)
            or self.retained.keys(b"", born_before(expired_ms), 1)
            or self.retained.keys(future, None, 1)
            or self.answers.keys(future, OPAQUE, 1)
        )

    def timely_ms(self, wall_ms: int = 0) -> int:
        """With this time, the id of a new request is taken.  `wall_ms`: now, by the clock of whoever makes it."""
        return self.next_free_ms(max(self.time_ms, self.horizon_ms, wall_ms))

    def task(self, key: bytes) -> Task | None:
        """Return a pending task, or None if it is done, replaced or cancelled."""
        row = self.tasks.get(key)
        if row is None:
            return None
        task = msgspec.msgpack.decode(row[1], type=Task)
        deletion = self.deletions.get(owner_of(task)) if len(self.deletions) else None
        return None if deletion is not None and created_at(key) < deletion[0] else task

    def has_task(self, key: bytes) -> bool:
        """Return whether a task is pending. `tasks` may also hold cancelled tasks that await a `Sweep`."""
        return (self.task(key) if len(self.deletions) else self.tasks.get(key)) is not None

    def replaced_by(self, task: Task) -> bytes | None:
        """The key of the task that has the same origin and name as this new one."""
        return self._index.named(task.origin, task.later.name) if task.later.name else None

    def due(self, now_ms: int, limit: int, queue: int = 0) -> list[bytes]:
        """Keys of the tasks of a queue whose time has come, the oldest first."""
        return self._index.due(now_ms, limit, queue)

    # --- the whole state ---------------------------------------------------------------------

    def _tables(self) -> tuple[Table, ...]:
        return self.objects, self.answers, self.tasks, self.deletions, self.retained

    def _tables_of_format(self) -> tuple[Table, ...]:
        """Return the tables that every member knows. The others are empty."""
        return self._tables() if self.common_format >= SWEEP_FORMAT else self._tables()[:TABLES_IN_VERSION_1]

    def snapshot(self) -> SnapshotWriter:
        """The state as of this call, in slices.  At most one is open at a time; close it or exhaust it."""
        tables = self._tables_of_format()
        counts = tuple(map(len, tables))
        forgotten = None if self.forgotten is None else tuple(self.forgotten.ranges)
        head = Head(
            FORMAT_VERSION if self.common_format >= SWEEP_FORMAT else 1,
            self.revision,
            self.time_ms,
            self.horizon_ms,
            counts,
            self.log_time_ms,
            forgotten,
            self.opaque_bytes,
            self.outbound_paused,
        )
        return SnapshotWriter(head, tables)

    def restore(self) -> SnapshotLoader:
        index = TaskIndex()
        return SnapshotLoader(partial(self._install, index), {_TASKS: index.load})

    def _install(self, index: TaskIndex, head: Head, tables: tuple[Table, ...]) -> None:
        self.objects, self.answers, self.tasks, self.deletions, self.retained = tables
        self.log_time_ms = head.time_ms if head.log_time_ms is None else head.log_time_ms
        self.forgotten = None if head.forgotten is None else ForgottenRanges(head.forgotten)
        self.opaque_bytes = head.opaque_bytes
        self.outbound_paused = head.outbound_paused
        self.revision, self.time_ms, self.horizon_ms = head.revision, head.time_ms, head.horizon_ms
        self._first_key = born_before(self.horizon_ms)
        self._index = index

    def prepare_restore(self, revision_bump: int) -> None:
        """Pause outbound requests, and give every object a new revision, because any may have been rolled back.

        The original cluster may have sent or cancelled a pending request since, and it may still be running.
        """
        self.outbound_paused = True
        if revision_bump:
            self.revision += revision_bump
            for key in self.objects.keys(b"", None, len(self.objects)):
                row = self.objects.get(key)
                assert row is not None
                self.objects.put(key, self.revision, row[1])

    def parts(self) -> Iterator[bytes]:
        for number, table in enumerate(self._tables_of_format()):
            for start, end in table.ranges():
                yield msgspec.msgpack.encode((number, start, end))

    def checksum(self, part: bytes) -> int:
        number, start, end = msgspec.msgpack.decode(part, type=tuple[int, bytes, bytes | None])
        return self._tables()[number].checksum(start, end, crc32(b"%d %d" % (self.revision, self.time_ms)))

    def summary(self) -> dict[str, int]:
        return {
            "revision": self.revision,
            "objects": len(self.objects),
            "cached_results": len(self.answers),
            "tasks": len(self.tasks),
            "outbound_requests": self._index.count_outbound(),
            "outbound_paused": int(self.outbound_paused),
        }


def _encode_task(task: Task) -> bytes:
    """Encode a task's row. `is_timer` is omitted when it is false, as in the rows of older snapshots.

    Otherwise a replica that replays an older log and one that loads an older snapshot would have different checksums.
    """
    later = msgspec.structs.astuple(task.later)
    return msgspec.msgpack.encode((later if task.later.is_timer else later[:-1], task.origin, task.attempts))
