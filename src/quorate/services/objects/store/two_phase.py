"""The replicated state of two-phase commit: a participant's prepared transactions, and a primary's decisions.

1. Each participant logs `Prepare`, which validates its part of the commit and locks it.
2. The primary logs a `Commit` that names the attempt. That applies the primary's part and records the decision.
3. Each participant logs `Resolve`, which applies or discards its part and releases the locks.
4. The primary logs `Forget`.

A participant that gets no `Resolve` sends `AskOutcome` to the primary. The primary logs `Decide`, which records an
abort unless the attempt has committed. The record rejects a `Commit` that arrives later. It expires at the attempt's
deadline, because from then on the `Commit` is rejected as late. An attempt without a record is therefore
presumed to be aborted (Mohan et al., 1986).
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from typing import Final

import msgspec

from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.common.table import Rows, Table
from quorate.services.objects.store.commands import TIMESTAMP_BYTES, Attempt, Prepare, key_timestamp_ms, time_prefix
from quorate.services.objects.store.locks import LockSet, LockTable, locks_of
from quorate.services.objects.store.task_index import slots_of


class Decision(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The primary's record of an attempt's outcome. It belongs to the attempt's primary slot, and moves with it."""

    attempt: Attempt
    is_committed: bool
    participants: tuple[int, ...] = ()
    """The shards that must resolve a committed attempt before the record may be forgotten."""


_decode_prepare: Final = msgspec.msgpack.Decoder(Prepare).decode
_decode_decision: Final = msgspec.msgpack.Decoder(Decision).decode


class PreparedTransactions:
    """The transactions that hold locks on this shard. Iteration yields their `Attempt`s, in the order of their IDs."""

    def __init__(self, locks: LockTable, table: Table) -> None:
        """Take the locks of the transactions in `table`, which maps attempt IDs to encoded `Prepare` commands."""
        self.table: Final = table
        self._locks: Final = locks
        self._by_id: Final[dict[bytes, Prepare]] = {}
        self._lock_sets: Final[dict[bytes, LockSet]] = {}
        for attempt_id in table.keys(b"", None, len(table)):
            row = table.get(attempt_id)
            assert row is not None
            self._lock(_decode_prepare(row[1]))

    def _lock(self, prepare: Prepare) -> None:
        self._by_id[prepare.attempt.id] = prepare
        lock_set = self._lock_sets[prepare.attempt.id] = locks_of(prepare.commit)
        self._locks.acquire(lock_set)

    def __len__(self) -> int:
        return len(self._by_id)

    def __contains__(self, attempt_id: bytes) -> bool:
        return attempt_id in self._by_id

    def __iter__(self) -> Iterator[Attempt]:
        return iter([self._by_id[attempt_id].attempt for attempt_id in sorted(self._by_id)])

    def get(self, attempt_id: bytes) -> Prepare | None:
        return self._by_id.get(attempt_id)

    def touches(self, start: int, end: int) -> bool:
        """Return whether a prepared transaction holds a lock in a slot of [start, end)."""
        return any(start <= slot < end for prepare in self._by_id.values() for slot, _ in slots_of(prepare.commit))

    def count_before(self, revision: int) -> int:
        """Return the number of transactions that were prepared before the store reached this revision."""
        return sum((self.table.get(attempt_id) or (0, b""))[0] < revision for attempt_id in self._by_id)

    def purge(self, start: int, end: int) -> None:
        """Discard the transactions that hold a lock in a slot of [start, end)."""
        for attempt_id, prepare in [*self._by_id.items()]:
            if any(start <= slot < end for slot, _ in slots_of(prepare.commit)):
                self.pop(attempt_id)

    def add(self, prepare: Prepare, revision: int) -> None:
        """Record a validated transaction and take its locks."""
        self.table.put(prepare.attempt.id, revision, msgspec.msgpack.encode(prepare))
        self._lock(prepare)

    def pop(self, attempt_id: bytes) -> Prepare | None:
        """Remove a transaction and release its locks. Return None if it is not prepared."""
        prepare = self._by_id.pop(attempt_id, None)
        if prepare is not None:
            self.table.delete(attempt_id)
            self._locks.release(self._lock_sets.pop(attempt_id))
        return prepare


class Decisions:
    """The outcomes of the attempts whose primary slot is on this shard."""

    def __init__(self) -> None:
        self.table = Table()
        """Maps attempt IDs to encoded `Decision`s."""
        self._committed: Final = SortedKeys()
        self._aborted: Final = SortedKeys()
        """The deadline of each aborted attempt, followed by its ID."""

    def __len__(self) -> int:
        return len(self.table)

    def __contains__(self, attempt_id: bytes) -> bool:
        return self.table.get(attempt_id) is not None

    def get(self, attempt_id: bytes) -> Decision | None:
        row = self.table.get(attempt_id)
        return None if row is None else _decode_decision(row[1])

    def committed(self, limit: int, start: bytes = b"", excluded: Container[bytes] = ()) -> list[Decision]:
        """Return up to `limit` commit decisions, which await a `Forget`, in the order of their IDs from `start`."""
        keys = self._committed.take(start, None, limit)
        return [decision for key in keys if key not in excluded and (decision := self.get(key))]

    def has_expired(self, clock_ms: int) -> bool:
        return bool(self._aborted.take(b"", time_prefix(clock_ms), 1))

    def has_aborts(self) -> bool:
        return len(self._aborted) > 0

    def clock_to_limit_aborts_ms(self, limit: int) -> int:
        """Return the time at which the oldest abort record expires if there are more than `limit`, and otherwise 0."""
        return key_timestamp_ms(self._aborted.take(b"", None, 1)[0]) + 1 if len(self._aborted) > limit else 0

    def put(self, decision: Decision, revision: int) -> None:
        self.remove(decision.attempt.id)
        self.table.put(decision.attempt.id, revision, msgspec.msgpack.encode(decision))
        self._index(decision)

    def remove(self, attempt_id: bytes) -> None:
        """Remove a decision, if it exists."""
        if (decision := self.get(attempt_id)) is not None:
            self.table.delete(attempt_id)
            if decision.is_committed:
                self._committed.remove(attempt_id)
            else:
                self._aborted.remove(_expiry_key(decision.attempt))

    def expire(self, clock_ms: int, limit: int) -> None:
        """Remove up to `limit` abort records whose deadline is before `clock_ms`."""
        for key in self._aborted.take(b"", time_prefix(clock_ms), limit):
            self.remove(key[TIMESTAMP_BYTES:])

    def adopt(self, rows: Rows) -> None:
        """Add the rows of moving slots from another shard. This is idempotent."""
        for _, revision, data in rows:
            self.put(_decode_decision(data), revision)

    def purge(self, attempt_ids: Iterable[bytes], start: int, end: int) -> None:
        """Remove the decisions among `attempt_ids` that belong to the released slots [start, end)."""
        for attempt_id in attempt_ids:
            if (decision := self.get(attempt_id)) is not None and start <= decision.attempt.primary_slot < end:
                self.remove(attempt_id)

    def load(self, rows: Rows) -> None:
        """Index one chunk of rows from a snapshot. The caller sets `table` after the last one."""
        for _, _, data in rows:
            self._index(_decode_decision(data))

    def _index(self, decision: Decision) -> None:
        if decision.is_committed:
            self._committed.add(decision.attempt.id)
        else:
            self._aborted.add(_expiry_key(decision.attempt))


def _expiry_key(attempt: Attempt) -> bytes:
    return time_prefix(attempt.deadline_ms) + attempt.id
