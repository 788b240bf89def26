"""Which tasks are due, and which have a name.  All of it follows from the tasks themselves."""

from __future__ import annotations

from typing import Final
from zlib import crc32

import msgspec

from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.objects.store.commands import Task, born_before, object_key, object_of
from quorate.services.objects.store.table import Rows

QUEUES: Final = 17
"""Of tasks: one for calls, and the others for requests to the world outside, by server.  So one that does not answer
holds up its own requests, and few others."""
OUTSIDE: Final = ("http://", "https://")
"""What the URLs of requests to the world outside begin with."""


class TaskIndex:
    """Tasks by their time, in queues, and by name."""

    __slots__ = ("_due", "_named", "_owned")

    def __init__(self) -> None:
        self._due = [SortedKeys() for _ in range(QUEUES)]
        """Of each task, its time and id."""
        self._named: dict[tuple[bytes, str], bytes] = {}
        """(object, name) -> the task that the object asked for under this name."""
        self._owned = SortedKeys()
        """Tasks that a deletion would cancel, by owner and then by the revision that created them."""

    def add(self, task: Task, key: bytes) -> None:
        self._due[queue_of(task)].add(_due_key(task, key))
        if owner := owner_of(task):
            self._owned.add(_owned_key(owner, created_at(key)) + key)
        if task.later.name:
            self._named[task.origin, task.later.name] = key

    def remove(self, task: Task, key: bytes) -> None:
        self._due[queue_of(task)].remove(_due_key(task, key))
        if owner := owner_of(task):
            self._owned.remove(_owned_key(owner, created_at(key)) + key)
        if task.later.name:
            del self._named[task.origin, task.later.name]

    def load(self, rows: Rows) -> None:
        """Some of a snapshot's: there may be millions of them."""
        for key, _, data in rows:
            self.add(msgspec.msgpack.decode(data, type=Task), key)

    def named(self, origin: bytes, name: str) -> bytes | None:
        return self._named.get((origin, name))

    def owned(self, owner: bytes, revision: int, limit: int) -> list[bytes]:
        """Return the keys of up to `limit` tasks that belong to an object and were created before `revision`."""
        start = _owned_key(owner, 0)
        return [key[len(start) :] for key in self._owned.take(start, _owned_key(owner, revision), limit)]

    def count_outbound(self) -> int:
        """Return the number of pending outbound HTTP requests."""
        return sum(map(len, self._due[1:]))

    def due(self, now_ms: int, limit: int, queue: int) -> list[bytes]:
        """Keys of the tasks of a queue whose time has come, the oldest first."""
        return [key[6:] for key in self._due[queue].take(b"", born_before(now_ms + 1), limit)]


def queue_of(task: Task) -> int:
    """0: it is a call."""
    url = task.later.url
    return 1 + crc32(url.split("/", 3)[2].encode()) % (QUEUES - 1) if url.startswith(OUTSIDE) else 0


def owner_of(task: Task) -> bytes:
    """Return the key of the object whose deletion cancels the task, or an empty key."""
    owner = task.later.owner(object_of(task.origin) if task.origin else None)
    return b"" if owner is None else object_key(owner)


def task_key(time_ms: int, revision: int, number: int) -> bytes:
    """Return the id of one of the tasks that a commit creates."""
    return f"{time_ms}-{revision:08x}.{number}".encode()


def created_at(key: bytes) -> int:
    """Return the revision that created the task with this `task_key`."""
    return int(key[key.rindex(b"-") + 1 : key.rindex(b".")], 16)


def _owned_key(owner: bytes, revision: int) -> bytes:
    # Object keys are UTF-8, which never contains 0xff, so one owner's range cannot contain another's.
    return owner + b"\xff" + revision.to_bytes(8, "big")


def _due_key(task: Task, key: bytes) -> bytes:
    return born_before(task.later.at_ms) + key
