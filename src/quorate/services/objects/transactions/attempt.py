"""Runs a user's transaction function once in a worker, serves its reads, and records its read set.

Within one shard, the function always sees a consistent snapshot: if an object that it has read changes before its next
read, the attempt ends. Objects of other shards are checked only when the function has finished, because each check
would cost a round trip. The function may therefore see states from two moments, but such an attempt is never accepted.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final

from quorate.objects.protocol.messages import (
    ActivityResult,
    BatchResult,
    ClassVersions,
    ObjectName,
    ObjectState,
    ReadObject,
    RunTransaction,
    TraceContext,
    TransactionResult,
)
from quorate.objects.protocol.slots import key_slot
from quorate.services.common.table import Row
from quorate.services.objects.execution.lock_waits import wait_until_unlocked
from quorate.services.objects.execution.speculative_state import ReadVersion
from quorate.services.objects.store.commands import object_key
from quorate.services.objects.transactions.advisory_locks import AdvisoryLocks
from quorate.services.objects.transactions.coordinator import AttemptFailed, Coordinator
from quorate.services.objects.transactions.replica import Replica
from quorate.services.objects.workers.client import WorkerClient

MAX_OBJECTS: Final = 1_000
"""The maximum number of objects that a transaction may read or write. It bounds the time to apply a commit."""
MAX_READ_BYTES: Final = 64 << 20
"""The limit on the total size of the states that a transaction reads, all of which are copied to the worker."""
MAX_PREFETCH_BYTES: Final = 1 << 20
"""Prefetching stops when the prefetched states exceed this size."""


class TransactionAttempt:
    """One execution of a user's transaction function, which serves the worker's reads and records the read set."""

    def __init__(
        self, replica: Replica, worker: WorkerClient, coordinator: Coordinator, locks: AdvisoryLocks | None
    ) -> None:
        """Without `locks`, the attempt fails as soon as it meets an object that another transaction is using."""
        self.reads: dict[bytes, ReadVersion] = {}
        """The version that was read of each object on this shard, by row key."""
        self.remote_reads: dict[bytes, int] = {}
        """The revision that was read of each object on another shard."""
        self.targets: dict[bytes, ObjectName] = {}
        """The names of the objects in `reads` and `remote_reads`."""
        self.prefetch_misses: list[ObjectName] = []
        """The objects that the worker had to request because they were not prefetched."""
        self.read_bytes = 0
        self._replica = replica
        self._store = replica.store
        self._speculative = replica.speculative
        self._worker = worker
        self._coordinator = coordinator
        self._has_locks = locks is not None
        self._remote_rows: dict[bytes, Row | None] = {} if locks is None else locks.remote_rows
        """The rows that other shards have returned."""
        self._validated_version = self._speculative.version()
        """The latest `SpeculativeState.version` at which the read set was known to be valid."""
        self._slots: dict[str, int] = {}
        self._work_id = 0
        self._inbox: deque[ReadObject | TransactionResult | None] = deque()
        self._has_message: asyncio.Future[None] | None = None

    async def run(
        self,
        transaction: str,
        arguments: bytes,
        request_id: str,
        caller: str | None,
        schema: int,
        trace: TraceContext | None,
        new_key_slot: int | None,
        prefetch: Sequence[ObjectName],
        has_callback: bool,
        task_label: str,
        versions: ClassVersions,
    ) -> TransactionResult | None:
        """Run the function, and return its result. Return None if it reads too much (`exceeds_read_limit`).

        Args:
            transaction: The name of the function.
            arguments: Its arguments, as a JSON object.
            request_id: The id that deduplicates retries.
            caller: See `Call.caller`.
            schema: See `Call.schema`.
            trace: The context of the span that caused the transaction.
            new_key_slot: The slot for the keys that it generates, or None for any slot.
            prefetch: The objects that it will probably read.
            has_callback: See `Call.has_callback`.
            task_label: See `Call.task_label`.
            versions: See `Call.versions`.

        Raises:
            AttemptFailed: A read has become stale or was refused, or the worker was restarted.
        """
        if self._may_have_to_wait():
            await self._fetch(prefetch)
        self._work_id = self._worker.register(self._on_message)
        try:
            prefetched = [
                self._read_object(target)
                for target in prefetch
                if self.read_bytes <= MAX_PREFETCH_BYTES and self._is_readable(target)
            ]
            self._validated_version = self._speculative.version()
            for state in prefetched:
                self._fail_if_busy(state.target)
            self._worker.send(
                RunTransaction(
                    self._work_id,
                    transaction,
                    arguments,
                    request_id,
                    tuple(prefetched),
                    new_key_slot,
                    caller,
                    schema,
                    trace,
                    has_callback,
                    task_label,
                    versions,
                )
            )
            while isinstance(message := await self._next_message(), ReadObject):
                if self.exceeds_read_limit():
                    return None
                await self._serve_read(message.target)
        finally:
            self._worker.cancel(self._work_id)
        if message is None:
            raise AttemptFailed
        return None if self.exceeds_read_limit() else message

    def _on_message(self, message: BatchResult | ReadObject | TransactionResult | ActivityResult | None) -> None:
        assert message is None or isinstance(message, ReadObject | TransactionResult), message
        self._inbox.append(message)
        if self._has_message is not None and not self._has_message.done():
            self._has_message.set_result(None)

    async def _next_message(self) -> ReadObject | TransactionResult | None:
        if not self._inbox:
            self._has_message = asyncio.get_running_loop().create_future()
            await self._has_message
        return self._inbox.popleft()

    async def _serve_read(self, target: ObjectName) -> None:
        self.prefetch_misses.append(target)
        while not self._is_readable(target):
            # The function may have asked for several objects at once.
            waiting = [message.target for message in self._inbox if isinstance(message, ReadObject)]
            await self._fetch([target, *waiting[:MAX_OBJECTS]])
        self.validate()
        state = self._read_object(target)
        self._fail_if_busy(target)
        self._worker.send(state)

    def _may_have_to_wait(self) -> bool:
        return not self._store.ownership.owns_all or bool(self._store.locks)

    def _is_local(self, target: ObjectName) -> bool:
        ownership = self._store.ownership
        if ownership.owns_all:
            return True
        slot = self._slots.get(target.key)
        if slot is None:
            slot = self._slots[target.key] = key_slot(target.key)
        return ownership.owns(slot)

    def _is_readable(self, target: ObjectName) -> bool:
        """Return whether `_read_object` can return the object now."""
        if not self._may_have_to_wait():
            return True
        key = object_key(target)
        return not self._store.locks.is_write_locked(key) if self._is_local(target) else key in self._remote_rows

    async def _fetch(self, targets: Sequence[ObjectName]) -> None:
        """Get the rows of objects on other shards, and wait for the write locks on those of this shard."""
        missing = [target for target in targets if not self._is_readable(target)]
        if remote := [target for target in missing if not self._is_local(target)]:
            self._remote_rows |= await self._coordinator.read(remote, yields_to_locks=not self._has_locks)
        for target in missing:
            await wait_until_unlocked(self._store, object_key(target))

    def _read_object(self, target: ObjectName) -> ObjectState:
        key = object_key(target)
        self.targets[key] = target
        if self._is_local(target):
            version, state = self._speculative.get(key)
            self.reads.setdefault(key, version)
        else:
            version, state = self._remote_rows[key] or (0, None)
            self.remote_reads.setdefault(key, version)
        self.read_bytes += len(state or b"")
        return ObjectState(self._work_id, target, version if isinstance(version, int) else None, state)

    def _fail_if_busy(self, target: ObjectName) -> None:
        if not self._has_locks and self._replica.call_queues.is_busy(target):
            raise AttemptFailed(object_key(target))

    def forget_read(self, target: ObjectName) -> None:
        """Remove an object that was prefetched but not used from the read set."""
        key = object_key(target)
        self.reads.pop(key, None)
        self.remote_reads.pop(key, None)
        self.targets.pop(key, None)

    def existing_objects(self) -> list[ObjectName]:
        """Return the objects that were read and were not missing."""
        return [target for key, target in self.targets.items() if self.remote_reads.get(key) or self.reads.get(key)]

    def exceeds_read_limit(self) -> bool:
        return len(self.reads) + len(self.remote_reads) > MAX_OBJECTS or self.read_bytes > MAX_READ_BYTES

    def validate(self) -> None:
        """Raise `AttemptFailed` if an object of this shard has changed since it was read, counting writes in flight."""
        version = self._speculative.version()
        if version != self._validated_version:
            conflict_key = self._speculative.find_conflict(self.reads)
            if conflict_key is not None:
                raise AttemptFailed(conflict_key)
            self._validated_version = version
