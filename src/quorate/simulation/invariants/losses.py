"""Records what the shard recoveries of a run have lost, so that the checks excuse that and nothing else.

A recovery's losses are the differences between two stores: the most advanced one of the shard's previous epoch, which
may be on a lost node, and the one from which the new epoch starts. As docs/operations/shard-recovery.md says:

- An object that differs was rolled back, or has a write that was never acknowledged. What clients saw of it before the
  recovery says nothing about its later state. It is checked as usual from then on.
- A request whose write, result, task or prepared part differs may be lost, partial or repeated.
- Another shard may discard its prepared part of a transaction whose commit decision was lost.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator

import msgspec

from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.common.shard_map import ShardId
from quorate.services.common.table import Table
from quorate.services.objects.store.commands import Commit, object_key, object_slot
from quorate.services.objects.store.result_cache import cached_result_slot
from quorate.services.objects.store.slot_moves import task_row_slot
from quorate.services.objects.store.store import ObjectsStore


class RecoveryLosses:
    """The objects and requests that the shard recoveries of one run have affected."""

    def __init__(self) -> None:
        self.first_indexes: dict[ShardId, list[int]] = {}
        """The first log index of each epoch of each recovered shard."""
        self.request_bodies: dict[bytes, bytes] = {}
        """The body of each write, by its idempotency key. A cached result has only the key."""
        self._times_s: dict[bytes, list[float]] = {}
        """When each object was affected, by row key."""
        self._differences: list[tuple[bytes, bytes]] = []
        """Two versions of each row that differs. The workload's rows contain the ids of their requests."""
        self._slots: set[int] = set()

    def record(self, latest: ObjectsStore, kept: ObjectsStore, others: Iterable[ObjectsStore], now_s: float) -> bool:
        """Compare a shard's stores before and after a recovery, given those of the other shards.

        Return whether anything was lost.
        """
        count = len(self._differences)
        for key, before, after in self._compare(latest, latest.objects, kept.objects, lambda key, _: object_slot(key)):
            self._times_s.setdefault(key, []).append(now_s)
            self._differences.append((before, after))
        results = self._compare(latest, latest.results.rows, kept.results.rows, lambda _, row: cached_result_slot(row))
        for key, _, _ in results:
            bodies = [body for request_key, body in self.request_bodies.items() if request_key in key]
            self._differences.append((b"".join([key, *bodies]), b""))
        tasks = self._compare(latest, latest.tasks.rows, kept.tasks.rows, lambda _, row: task_row_slot(row))
        self._differences += [(before, after) for _, before, after in tasks]
        lost_decisions = differing_decisions(latest, kept)
        for store in (latest, *others):
            for attempt in store.prepared:
                is_lost = attempt.id in lost_decisions or (store is latest and attempt.id not in kept.prepared)
                if is_lost and (prepare := store.prepared.get(attempt.id)) is not None:
                    self._record_part(store, prepare.commit, now_s)
        return len(self._differences) > count

    def _compare(
        self, latest: ObjectsStore, before: Table, after: Table, slot_of: Callable[[bytes, bytes], int | None]
    ) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield the key and both versions of the rows that differ, except those that have moved to another shard."""
        released = latest.ownership.released
        for key in sorted({*before.keys(b"", None, len(before)), *after.keys(b"", None, len(after))}):
            old, new = before.get(key) or (0, b""), after.get(key) or (0, b"")
            if old == new or (slot := slot_of(key, old[1] or new[1])) is None:
                continue
            if latest.ownership.owns(slot) or (released is not None and released.start <= slot < released.end):
                self._slots.add(slot)
                yield key, old[1], new[1]

    def _record_part(self, store: ObjectsStore, part: Commit, now_s: float) -> None:
        for key, _ in part.reads:
            self._times_s.setdefault(key, []).append(now_s)
            self._slots.add(object_slot(key))
        for key, state in part.writes:
            self._differences.append((state or b"", (store.objects.get(key) or (0, b""))[1]))
        self._differences.append((msgspec.msgpack.encode(part.tasks), b""))

    def count_before(self, kind: str, key: str, time_s: float) -> int:
        """Return how often an object had been affected by this time."""
        return bisect_right(self._times_s.get(object_key(ObjectName(kind, key)), ()), time_s)

    def is_affected_after(self, kind: str, key: str, time_s: float = 0.0) -> bool:
        """Return whether a recovery has affected an object after this time."""
        return self._times_s.get(object_key(ObjectName(kind, key)), [0.0])[-1] > time_s

    def is_slot_affected(self, key: str) -> bool:
        """Return whether any row in the slot of this key was affected."""
        return key_slot(key) in self._slots

    def excuses(self, request_id: str) -> bool:
        """Return whether a request may have been lost, applied in part, or repeated."""
        text = request_id.encode()
        return bool(text) and any((text in before) != (text in after) for before, after in self._differences)

    def is_first_revision(self, revision: int) -> bool:
        """Return whether a recovery has given this revision to objects that did not change."""
        return any(revision in indexes for indexes in self.first_indexes.values())


def differing_decisions(latest: ObjectsStore, kept: ObjectsStore) -> set[bytes]:
    """Return the ids of the attempts that only one of two stores of a shard records as committed."""
    first, second = (
        {d.attempt.id for d in store.decisions.committed(len(store.decisions))} for store in (latest, kept)
    )
    return first ^ second
