"""A lock that many may hold to read, or one to write.

    table = client.rwlock("table")
    with table.read():
        look_at_it()
    with table.write() as lock:
        change_it(token=lock.token)

Promises:
- While a client holds it for writing, no other holds it, as far as the servers know.
- It is granted in the order in which clients asked.  Who wants to read waits for all who wanted to write before, so
  neither readers nor writers starve.
- A client whose session cannot be renewed says that its lock is lost (`held`, LockLost) before another one can get it.
- `token` grows from writer to writer, and is greater for whoever comes later.

Not promised: a way from reading to writing.  Who holds it for reading and waits to write waits for itself.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from quorate.client.concurrency.sync_wrapper import Face, makes
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import line_of
from quorate.client.shared.context import Core
from quorate.wire.etcd.messages import KeyValue

READ: Final = b"read."
WRITE: Final = b"write."


class AsyncRWLockHandle(AsyncBaseLock):
    """One side of a read-write lock, made by its `read` or `write`."""

    def _divide(self, line: list[KeyValue]) -> tuple[list[KeyValue], list[KeyValue]]:
        readers = list(takewhile(lambda claim: claim.key.startswith(self._line + READ), line))
        return readers or line[:1], line[len(readers) or 1 :]


class RWLockHandle(BaseLock[AsyncRWLockHandle]):
    """One side of a read-write lock, made by its `read` or `write`."""


class AsyncReadWriteLock:
    """Made by `client.rwlock`."""

    def __init__(self, core: Core, name: str, ttl: float, timeout: float | None) -> None:
        self._core = core
        self._name = name
        self._ttl_s = ttl
        self._timeout_s = timeout

    def read(self) -> AsyncRWLockHandle:
        """To be held by any number of readers at a time, each with an object of its own."""
        return self._side("reading", READ, rivals=WRITE)

    def write(self) -> AsyncRWLockHandle:
        """To be held by one writer, and no reader."""
        return self._side("writing", WRITE, rivals=b"")

    def _side(self, purpose: str, mark: bytes, rivals: bytes) -> AsyncRWLockHandle:
        what, line = f"lock {self._name!r} for {purpose}", line_of("rwlocks", self._name)
        return AsyncRWLockHandle(self._core, what, line, self._ttl_s, self._timeout_s, mark=mark, rivals=rivals)


class ReadWriteLock(Face[AsyncReadWriteLock]):
    """Made by `client.rwlock`."""

    read = makes(RWLockHandle, AsyncReadWriteLock.read)
    write = makes(RWLockHandle, AsyncReadWriteLock.write)
