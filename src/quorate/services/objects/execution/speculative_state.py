"""Tracks writes that this node has submitted but not yet applied, so that transactions can be pipelined.

Transactions that contend for an object run one at a time on the leader. If each held its lock until its commit was
applied, the object could change only once per replication round. The lock is therefore released when the commit is
submitted, and the next transaction runs on the expected state. Its own commit records that dependency: the store
accepts it only if it accepted the earlier commit, and the object has not changed since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from quorate.services.objects.store.store import ObjectsStore

ReadVersion: TypeAlias = int | bytes
"""The version of an object that was read: its revision, or the `commit_id` of the in-flight commit that wrote it."""


class SpeculativeState:
    """A view of the store's objects, overlaid with the writes of this node's in-flight transaction commits."""

    def __init__(self, store: ObjectsStore) -> None:
        self._store: Final = store
        self._pending_writes: dict[bytes, tuple[bytes, bytes | None]] = {}
        """Maps an object key to the id of the latest in-flight commit that writes it, and the state that it writes."""
        self._change_count = 0
        self._waiters: list[asyncio.Future[None]] = []

    def version(self) -> tuple[int, int]:
        """Return a value that changes whenever the result of `get` may have changed."""
        return self._store.revision, self._change_count

    def get(self, key: bytes) -> tuple[ReadVersion, bytes | None]:
        """Return the latest version and state of an object, including in-flight writes."""
        return self._pending_writes.get(key) or self._store.objects.get(key) or (0, None)

    def has_pending_write(self, key: bytes) -> bool:
        return key in self._pending_writes

    def add(self, commit_id: bytes, writes: Iterable[tuple[bytes, bytes | None]]) -> None:
        self._change_count += 1
        self._pending_writes.update({key: (commit_id, state) for key, state in writes})

    def settle(self, commit_id: bytes, writes: Iterable[tuple[bytes, bytes | None]]) -> list[bytes]:
        """Remove the writes of a commit that was applied or failed.

        Return the keys that have no later write in flight.
        """
        self._change_count += 1
        settled_keys = [key for key, _ in writes if self._pending_writes.get(key, (b"",))[0] == commit_id]
        for key in settled_keys:
            del self._pending_writes[key]
        while self._waiters:
            waiter = self._waiters.pop(0)
            if not waiter.done():
                waiter.set_result(None)
        return settled_keys

    def next_settled(self) -> asyncio.Future[None]:
        """Return a future that completes when the next commit in flight is applied or fails."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        return waiter

    def find_conflict(self, reads: Mapping[bytes, ReadVersion]) -> bytes | None:
        """Return the key of an object that has changed since it was read, or None."""
        for key, read_version in reads.items():
            current, _ = self.get(key)
            if current != read_version and current != self._revision_of(read_version):
                return key
        return None

    def _revision_of(self, read_version: ReadVersion) -> int:
        return self._store.results.revision_of(read_version) if isinstance(read_version, bytes) else -1
