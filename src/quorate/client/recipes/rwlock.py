"""A fair distributed read-write lock, which admits either many readers or one writer.

Guarantees:

- From the cluster's point of view, no other client holds the lock while a writer holds it.
- The lock is granted in FIFO order. A reader waits for all earlier writers, so neither readers nor writers starve.
- A client that cannot renew its session reports the loss, through `held` and `LockLost`, before a conflicting client
  can acquire the lock.
- The fencing `token` increases in request order, and therefore from one writer to the next.

Upgrading is not supported: a client that holds a read lock and waits for the write lock deadlocks.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from quorate.client.concurrency.sync_wrapper import SyncWrapper, wrapping
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.net.wire.etcd.etcd_pb2 import KeyValue

READ_TAG: Final = b"read."
WRITE_TAG: Final = b"write."


class AsyncRWLockHandle(AsyncBaseLock):
    """The read or write side of an `AsyncReadWriteLock`, which is acquired and released like a lock."""

    def _split_holders(self, queue: list[KeyValue]) -> tuple[list[KeyValue], list[KeyValue]]:
        readers = list(takewhile(lambda claim: claim.key.startswith(self._prefix + READ_TAG), queue))
        return readers or queue[:1], queue[len(readers) or 1 :]


class RWLockHandle(BaseLock[AsyncRWLockHandle]):
    """The read or write side of a `ReadWriteLock`, which is acquired and released like a lock."""


class AsyncReadWriteLock:
    """A fair distributed lock for many readers or one writer, for asyncio code.

    Create it with `AsyncClient.rwlock`. See `quorate.client.recipes.rwlock` for the guarantees.

    Example:
        ```python
        table = client.rwlock("table")
        async with table.read():
            await query()
        async with table.write() as lock:
            await update(token=lock.token)
        ```
    """

    def __init__(self, context: ClientContext, name: str, ttl: float, timeout: float | None) -> None:
        self._context = context
        self._name = name
        self._ttl_s = ttl
        self._timeout_s = timeout

    def read(self) -> AsyncRWLockHandle:
        """Return a new, unacquired handle for shared access. Each concurrent reader needs its own handle."""
        return self._new_handle("reading", READ_TAG, conflict_tag=WRITE_TAG)

    def write(self) -> AsyncRWLockHandle:
        """Return a new, unacquired handle for exclusive access."""
        return self._new_handle("writing", WRITE_TAG, conflict_tag=b"")

    def _new_handle(self, purpose: str, claim_tag: bytes, conflict_tag: bytes) -> AsyncRWLockHandle:
        description, prefix = f"lock {self._name!r} for {purpose}", recipe_prefix("rwlocks", self._name)
        return AsyncRWLockHandle(
            self._context,
            description,
            prefix,
            self._ttl_s,
            self._timeout_s,
            claim_tag=claim_tag,
            conflict_tag=conflict_tag,
        )


class ReadWriteLock(SyncWrapper[AsyncReadWriteLock]):
    """A fair distributed lock for many readers or one writer, for blocking code.

    Create it with `Client.rwlock`. See `quorate.client.recipes.rwlock` for the guarantees.

    Example:
        ```python
        table = client.rwlock("table")
        with table.read():
            query()
        with table.write() as lock:
            update(token=lock.token)
        ```
    """

    read = wrapping(RWLockHandle, AsyncReadWriteLock.read)
    write = wrapping(RWLockHandle, AsyncReadWriteLock.write)
