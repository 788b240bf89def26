"""Indexes scheduled tasks by due time, name and owner. The index is derived from the tasks table."""

from __future__ import annotations

from typing import Final
from zlib import crc32

import msgspec

from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.objects.store.commands import Task, object_key, parse_object_key, time_prefix
from quorate.services.objects.store.table import Rows

QUEUE_COUNT: Final = 17
"""Queue 0 holds calls and transactions. Outbound requests are hashed by host into the other queues, so an unresponsive
server delays its own requests and few others.
"""
OUTBOUND_SCHEMES: Final = ("http://", "https://")
"""The URL prefixes that identify an outbound HTTP request."""


class TaskIndex:
    """Finds scheduled tasks by due time within a queue, by name, or by the object that owns them."""

    __slots__ = ("_by_due_time", "_by_name", "_by_owner")

    def __init__(self) -> None:
        self._by_due_time = [SortedKeys() for _ in range(QUEUE_COUNT)]
        """For each queue, the due time of each task followed by its id."""
        self._by_name: dict[tuple[bytes, str], bytes] = {}
        """Maps (origin, task name) to the id of the task."""
        self._by_owner = SortedKeys()
        """Tasks that a deletion would cancel, by owner and then by the revision that created them."""

    def add(self, task: Task, key: bytes) -> None:
        self._by_due_time[queue_of(task)].add(_due_key(task, key))
        if owner := owner_of(task):
            self._by_owner.add(_owned_key(owner, creation_revision(key)) + key)
        if task.spec.name:
            self._by_name[task.origin, task.spec.name] = key

    def remove(self, task: Task, key: bytes) -> None:
        self._by_due_time[queue_of(task)].remove(_due_key(task, key))
        if owner := owner_of(task):
            self._by_owner.remove(_owned_key(owner, creation_revision(key)) + key)
        if task.spec.name:
            del self._by_name[task.origin, task.spec.name]

    def load(self, rows: Rows) -> None:
        """Add one chunk of rows from a snapshot.

        The index is built incrementally, because there may be millions of tasks.
        """
        for key, _, data in rows:
            self.add(msgspec.msgpack.decode(data, type=Task), key)

    def find_by_name(self, origin: bytes, name: str) -> bytes | None:
        return self._by_name.get((origin, name))

    def owned_by(self, owner: bytes, revision: int, limit: int) -> list[bytes]:
        """Return the keys of up to `limit` tasks that belong to an object and were created before `revision`."""
        start = _owned_key(owner, 0)
        return [key[len(start) :] for key in self._by_owner.take(start, _owned_key(owner, revision), limit)]

    def count_outbound(self) -> int:
        """Return the number of pending outbound HTTP requests."""
        return sum(map(len, self._by_due_time[1:]))

    def due(self, now_ms: int, limit: int, queue: int) -> list[bytes]:
        """Return the keys of up to `limit` due tasks in a queue, oldest first."""
        return [key[6:] for key in self._by_due_time[queue].take(b"", time_prefix(now_ms + 1), limit)]


def queue_of(task: Task) -> int:
    """Return the index of the task's queue, which is 0 unless the task is an outbound request."""
    url = task.spec.url
    return 1 + crc32(url.split("/", 3)[2].encode()) % (QUEUE_COUNT - 1) if url.startswith(OUTBOUND_SCHEMES) else 0


def owner_of(task: Task) -> bytes:
    """Return the key of the object whose deletion cancels the task, or an empty key."""
    owner = task.spec.owner(parse_object_key(task.origin) if task.origin else None)
    return b"" if owner is None else object_key(owner)


def task_key(time_ms: int, revision: int, index: int) -> bytes:
    """Return the id of one of the tasks that a commit creates."""
    return f"{time_ms}-{revision:08x}.{index}".encode()


def creation_revision(key: bytes) -> int:
    """Return the revision that created the task with this `task_key`."""
    return int(key[key.rindex(b"-") + 1 : key.rindex(b".")], 16)


def _owned_key(owner: bytes, revision: int) -> bytes:
    # Object keys are UTF-8, which never contains 0xff, so one owner's range cannot contain another's.
    return owner + b"\xff" + revision.to_bytes(8, "big")


def _due_key(task: Task, key: bytes) -> bytes:
    return time_prefix(task.spec.due_ms) + key
