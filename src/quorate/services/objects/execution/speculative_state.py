"""States that were submitted here and are not applied yet.

Transactions that fight over an object take turns at the leader.  If each turn lasted until its commit is applied, an
object could change no more often than entries are committed.  So it ends when the commit is submitted, and the next
transaction runs on the state that there will be.  Its own commit says so: the store takes it only if it took that one,
and nobody else has changed the object since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from quorate.services.objects.store.store import Store

Seen: TypeAlias = int | bytes
"""Of an object that was read: its revision, or the commit that has written it, known by its `commit_id`."""


class Ahead:
    """Of one node."""

    def __init__(self, store: Store) -> None:
        self._store: Final = store
        self._states: dict[bytes, tuple[bytes, bytes | None]] = {}
        """Object's key -> the commit, and what it makes of the object."""
        self._changes = 0
        self._waiters: list[asyncio.Future[None]] = []

    def version(self) -> tuple[int, int]:
        """Another one as soon as anything that `look` says may be different."""
        return self._store.revision, self._changes

    def look(self, key: bytes) -> tuple[Seen, bytes | None]:
        """The newest state of an object."""
        return self._states.get(key) or self._store.objects.get(key) or (0, None)

    def has(self, key: bytes) -> bool:
        return key in self._states

    def submitted(self, commit: bytes, writes: Iterable[tuple[bytes, bytes | None]]) -> None:
        self._changes += 1
        self._states.update({key: (commit, state) for key, state in writes})

    def settled(self, commit: bytes, writes: Iterable[tuple[bytes, bytes | None]]) -> list[bytes]:
        """The commit was applied, or will not be.  The objects of which nothing newer is submitted."""
        self._changes += 1
        settled = [key for key, _ in writes if self._states.get(key, (b"",))[0] == commit]
        for key in settled:
            del self._states[key]
        while self._waiters:
            waiter = self._waiters.pop(0)
            if not waiter.done():
                waiter.set_result(None)
        return settled

    def next_settled(self) -> asyncio.Future[None]:
        """Return a future that completes when the next commit in flight is applied or fails."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        return waiter

    def outdated(self, reads: Mapping[bytes, Seen], *, applied: bool) -> bytes | None:
        """An object that is not as it was read, if any.  `applied`: what is only submitted counts for nothing."""
        for key, seen in reads.items():
            now, _ = (self._store.objects.get(key) or (0, None)) if applied else self.look(key)
            if now != seen and now != self._revision_of(seen):
                return key
        return None

    def _revision_of(self, seen: Seen) -> int:
        return self._store.revision_of(seen) if isinstance(seen, bytes) else -1
