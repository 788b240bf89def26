"""Objects as a replicated state machine (`quorate.services.interface.Store`): pure.

No user code runs here.  A leader, or the node that ran a transaction, proposes what came of it: a `Commit` with the
revisions that were read.  The store takes it only if they still hold, so whoever else ran something meanwhile did no
harm.  Three tables hold all there is:

    objects    by class and key: the state
    answers    by the request's id, the oldest first: what was told.  They are kept for a minute.  A request whose id is
               older than that is refused, never run: so none takes effect twice, although answers are forgotten
    tasks      by id: what is to be done later

Each commit takes one revision, which its objects have from then on.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, TypeAlias
from zlib import crc32

import msgspec

from quorate import formats
from quorate.services.objects.commands import CHECKSUM_BYTES, Command, Commit, Postpone, Task, born_before
from quorate.services.objects.snapshot import FORMAT_VERSION, Head, SnapshotLoader, SnapshotWriter
from quorate.services.objects.table import Table
from quorate.services.objects.task_index import TaskIndex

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
        self.common_format = formats.FIRST
        self.revision = 0
        self.time_ms = 0
        self.horizon_ms = 0
        """Answers to requests that were born before this are forgotten."""
        self._first_key = born_before(0)
        """No answer to a request of that time or later has a key that is less."""
        self.objects = Table()
        self.answers = Table()
        self.tasks = Table()
        self._index = TaskIndex()
        """Of `tasks`."""
        self._decode = msgspec.msgpack.Decoder(Command).decode

    @property
    def format(self) -> int:
        return self.common_format

    # --- commands ----------------------------------------------------------------------------

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """One result each.  Never raises for what is in a command."""
        self.time_ms = time_ms
        self._raise_horizon(time_ms - KEPT_MS)
        end_key = born_before(time_ms + (FAST_MS if self._keeps_many_answers() else DAY_MS))
        answers_before = len(self.answers)
        results: list[Result] = []
        for data in commands:
            try:
                command = self._decode(data)
            except (msgspec.MsgspecError, UnicodeDecodeError):
                results.append(NotTaken(Why.UNREADABLE))
                continue
            results.append(self._commit(command, end_key) if isinstance(command, Commit) else self._postpone(command))
        self._forget(FORGOTTEN_AT_ONCE + 2 * max(len(self.answers) - answers_before, 0))
        return results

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
            if not self.is_timely(key) or key >= end_key:
                return NotTaken(Why.TOO_OLD, key)
        for task in commit.done:
            if self.tasks.get(task.encode()) is None:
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
        for task in commit.done:
            self._end_task(task.encode())
        for number, asked in enumerate(commit.tasks):
            self._add_task(asked, f"{self.time_ms}-{revision:08x}.{number}".encode())
        return revision

    def _postpone(self, command: Postpone) -> Result:
        key = command.task.encode()
        task = self.task(key)
        if task is None:
            return NotTaken(Why.GONE, key)
        self.revision += 1
        self._index.remove(task, key)
        later = msgspec.structs.replace(task.later, at_ms=command.at_ms)
        task = Task(later, task.origin, task.attempts + 1)
        self.tasks.put(key, self.revision, msgspec.msgpack.encode(task))
        self._index.add(task, key)
        return self.revision

    def _add_task(self, task: Task, key: bytes) -> None:
        if (replaced := self.replaced_by(task)) is not None:
            self._end_task(replaced)
        if not task.later.url:
            return
        self.tasks.put(key, self.revision, msgspec.msgpack.encode(task))
        self._index.add(task, key)

    def _end_task(self, key: bytes) -> None:
        task = self.task(key)
        assert task is not None
        self.tasks.delete(key)
        self._index.remove(task, key)

    def _keeps_many_answers(self) -> bool:
        return 2 * len(self.answers) >= MAX_ANSWERS or 2 * self.answers.size_bytes >= MAX_ANSWERS_BYTES

    def _forget(self, limit: int) -> None:
        """Old answers go, a bounded number at a time."""
        answers = self.answers
        surplus = limit if answers.size_bytes > MAX_ANSWERS_BYTES else min(len(answers) - MAX_ANSWERS, limit)
        if surplus > 0:
            newest = answers.keys(b"", None, surplus)[-1]
            self._raise_horizon(int.from_bytes(newest[:6], "big") + 1)
        for key in answers.keys(b"", self._first_key, limit):
            answers.delete(key)

    # --- reads -------------------------------------------------------------------------------

    def revision_of(self, commit: bytes) -> int:
        """That a commit took, known by its `commit_id`.  -1: it was not taken, or is forgotten."""
        revision, told = self.answers.get(commit[:-CHECKSUM_BYTES]) or (-1, b"")
        return revision if crc32(told).to_bytes(CHECKSUM_BYTES, "big") == commit[-CHECKSUM_BYTES:] else -1

    def is_timely(self, answer_key: bytes) -> bool:
        """Whether the answer to a request would be known, had it been carried out.  `answer_key`: see `commands`."""
        return answer_key >= self._first_key

    def timely_ms(self, wall_ms: int = 0) -> int:
        """With this time, the id of a new request is taken.  `wall_ms`: now, by the clock of whoever makes it."""
        return max(self.time_ms, self.horizon_ms, wall_ms)

    def task(self, key: bytes) -> Task | None:
        row = self.tasks.get(key)
        return None if row is None else msgspec.msgpack.decode(row[1], type=Task)

    def replaced_by(self, task: Task) -> bytes | None:
        """The key of the task that has the same origin and name as this new one."""
        return self._index.named(task.origin, task.later.name) if task.later.name else None

    def due(self, now_ms: int, limit: int, queue: int = 0) -> list[bytes]:
        """Keys of the tasks of a queue whose time has come, the oldest first."""
        return self._index.due(now_ms, limit, queue)

    # --- the whole state ---------------------------------------------------------------------

    def _tables(self) -> tuple[Table, ...]:
        return self.objects, self.answers, self.tasks

    def snapshot(self) -> SnapshotWriter:
        """The state as of this call, in slices.  At most one is open at a time; close it or exhaust it."""
        counts = tuple(map(len, self._tables()))
        head = Head(FORMAT_VERSION, self.revision, self.time_ms, self.horizon_ms, counts)
        return SnapshotWriter(head, self._tables())

    def restore(self) -> SnapshotLoader:
        index = TaskIndex()
        return SnapshotLoader(partial(self._install, index), {_TASKS: index.load})

    def _install(self, index: TaskIndex, head: Head, tables: tuple[Table, ...]) -> None:
        self.objects, self.answers, self.tasks = tables
        self.revision, self.time_ms, self.horizon_ms = head.revision, head.time_ms, head.horizon_ms
        self._first_key = born_before(self.horizon_ms)
        self._index = index

    def parts(self) -> Iterator[bytes]:
        for number, table in enumerate(self._tables()):
            for start, end in table.ranges():
                yield msgspec.msgpack.encode((number, start, end))

    def checksum(self, part: bytes) -> int:
        number, start, end = msgspec.msgpack.decode(part, type=tuple[int, bytes, bytes | None])
        return self._tables()[number].checksum(start, end, crc32(b"%d %d" % (self.revision, self.time_ms)))

    def summary(self) -> dict[str, int]:
        return {
            "revision": self.revision,
            "objects": len(self.objects),
            "answers": len(self.answers),
            "tasks": len(self.tasks),
        }
