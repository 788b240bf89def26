"""The read and write locks that a transaction holds on a shard between the two phases of two-phase commit.

A lock is shared (a *read lock*) or exclusive (a *write lock*). A command that meets a conflicting lock fails without
waiting, so there are no deadlocks. Three kinds of things can be locked, whether or not they exist:

- An object, under its row key. Reading it needs a read lock and writing it a write lock.
- A task name. Scheduling, replacing, cancelling or completing the task with that name needs a write lock.
- The set of tasks that an object owns. Deleting the object needs a write lock, and adding or completing one of the
  tasks needs a read lock. A deletion therefore cancels exactly the tasks that were scheduled before it.

Locks are derived from the prepared commits, so snapshots do not contain them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from quorate.services.objects.store.commands import Commit, Task
from quorate.services.objects.store.task_index import name_key, owner_of


class LockSet:
    """The keys that one commit locks. No key is in both parts."""

    __slots__ = ("reads", "writes")

    def __init__(self, reads: tuple[bytes, ...], writes: tuple[bytes, ...]) -> None:
        self.reads = reads
        self.writes = writes


def locks_of(commit: Commit, completed: Iterable[Task] = ()) -> LockSet:
    """Return the locks that a commit needs, given the tasks that it completes."""
    reads = [key for key, _ in commit.reads]
    writes = [key for key, _ in commit.writes] + [_owned_tasks_key(key) for key in commit.deleted]
    for task in (*commit.tasks, *completed):
        if task.spec.name:
            writes.append(_task_name_key(task))
        if owner := owner_of(task):
            reads.append(_owned_tasks_key(owner))
    unique_writes = dict.fromkeys(writes)
    return LockSet(tuple(key for key in dict.fromkeys(reads) if key not in unique_writes), tuple(unique_writes))


# Object keys are UTF-8, which never contains 0xff, so these keys cannot collide with them.
def _owned_tasks_key(owner: bytes) -> bytes:
    return b"\xffo" + owner


def _task_name_key(task: Task) -> bytes:
    return b"\xffn" + name_key(task)


class LockTable:
    """The read and write locks of one shard. It is false while there are none."""

    __slots__ = ("_read_counts", "_watchers", "_write_locked")

    def __init__(self) -> None:
        self._read_counts: dict[bytes, int] = {}
        self._write_locked: set[bytes] = set()
        self._watchers: dict[bytes, dict[Callable[[], None], None]] = {}
        """The callbacks of `watch`, which belong to this node and are not replicated."""

    def __len__(self) -> int:
        return len(self._read_counts) + len(self._write_locked)

    def is_write_locked(self, key: bytes) -> bool:
        """Return whether the object may already have been changed by a transaction that is not resolved here."""
        return key in self._write_locked

    def is_locked(self, key: bytes) -> bool:
        """Return whether a write to the object would fail."""
        return key in self._write_locked or key in self._read_counts

    def write_locked_keys(self, start: bytes, end: bytes) -> list[bytes]:
        """Return the write-locked keys in [start, end), in order. They include objects that are being created."""
        return sorted(key for key in self._write_locked if start <= key < end)

    def is_task_locked(self, task: Task) -> bool:
        """Return whether a prepared transaction may replace or cancel the task."""
        return bool(self._write_locked) and self.find_conflict(locks_of(Commit(()), (task,))) is not None

    def find_conflict(self, locks: LockSet) -> bytes | None:
        """Return a key whose lock cannot be granted, or None."""
        for key in locks.writes:
            if self.is_locked(key):
                return key
        for key in locks.reads:
            if key in self._write_locked:
                return key
        return None

    def acquire(self, locks: LockSet) -> None:
        """Take locks for which `find_conflict` found nothing."""
        self._write_locked.update(locks.writes)
        for key in locks.reads:
            self._read_counts[key] = self._read_counts.get(key, 0) + 1

    def release(self, locks: LockSet) -> None:
        for key in locks.writes:
            self._write_locked.remove(key)
            self._notify(key)
        for key in locks.reads:
            self._read_counts[key] -= 1
            if not self._read_counts[key]:
                del self._read_counts[key]
                self._notify(key)

    def clear(self) -> None:
        """Release all locks, before a snapshot's are loaded."""
        self._read_counts.clear()
        self._write_locked.clear()
        for key in [*self._watchers]:
            self._notify(key)

    def watch(self, key: bytes, callback: Callable[[], None]) -> None:
        """Invoke `callback` once, when the last lock on a locked key is released or a snapshot is installed.

        The callback runs in the middle of a command. It must only schedule work, which has to check the lock again.
        """
        self._watchers.setdefault(key, {})[callback] = None

    def unwatch(self, key: bytes, callback: Callable[[], None]) -> None:
        """Remove a callback, unless it has already been invoked."""
        if (callbacks := self._watchers.get(key)) is not None:
            callbacks.pop(callback, None)
            if not callbacks:
                del self._watchers[key]

    def _notify(self, key: bytes) -> None:
        for callback in self._watchers.pop(key, ()):
            callback()
