"""Sends work to a node's worker, and routes each response to the component that is waiting for it."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final, Protocol, TypeAlias

from quorate.objects.protocol.messages import (
    NEWER_SCHEMA,
    UNKNOWN_TARGET,
    VERSION_MISMATCH,
    ActivityResult,
    BatchResult,
    CallBatch,
    CancelWork,
    Catalogue,
    FromWorker,
    ObjectName,
    ObjectState,
    Problem,
    ReadObject,
    RunTransaction,
    SetSchemas,
    ToWorker,
    TransactionResult,
    WorkerOperation,
)
from quorate.objects.protocol.schema_parts import SchemaPart
from quorate.objects.protocol.worker_api import Worker
from quorate.services.common.table import Row

ResponseHandler: TypeAlias = Callable[[BatchResult | ReadObject | TransactionResult | ActivityResult | None], None]
"""Receives the worker's messages for one work item, or None if the worker was restarted and the work is lost."""

UserWork: TypeAlias = CallBatch | RunTransaction
WorkResult: TypeAlias = BatchResult | TransactionResult

MAX_CACHE_ENTRIES: Final = 10_000


class Fallback(Protocol):
    """The interface of `schemas.newer_code`, which runs work on another node if this node's code cannot."""

    def takes(self, work: UserWork) -> bool:
        """Return whether the schemas forbid this node's code to run the work."""
        ...

    def start(self, work: UserWork, local_result: WorkResult | None) -> None:
        """Take over a work item, and later pass its reads and its result to `WorkerClient.deliver`."""
        ...

    def receive(self, message: ObjectState | CancelWork) -> bool:
        """Handle a message for a work item. Return False if that item was not taken over."""
        ...


class WorkerClient:
    """Sends work to the worker that runs a node's user code, routes the responses and tracks its cached states."""

    def __init__(self, worker: Worker) -> None:
        self.catalogue: Catalogue | None = None
        """None until the worker has loaded the code. Earlier work is not sent, and its handlers receive None after the
        load.
        """
        self.loaded: Final = asyncio.Event()
        self.on_loaded: Callable[[Catalogue], None] = self.resume
        """Called when a worker process has loaded the code. It must call `resume` once the code has been checked."""
        self.on_unreadable: Callable[[ObjectName], None] = lambda target: None
        """Called when this node's worker has failed to migrate a stored object."""
        self.on_crashed: Callable[[ObjectName], None] = lambda target: None
        """Called when work on a stored object has hung or ended the worker, in a method or in the migration."""
        self._worker: Final = worker
        self.fallback: Fallback | None = None
        self._schemas: SetSchemas | None = None
        self._last_work_id = 0
        self._local_work: dict[int, UserWork] = {}
        """The work in flight that goes to the `fallback` if it turns out to need newer code."""
        self._handlers: dict[int, ResponseHandler] = {}
        self._cache_entries: OrderedDict[ObjectName, tuple[int, int, int]] = OrderedDict()
        """For each object: the last work id sent for it, then the revision and cache tag of the state that this work
        left in the worker's cache. The revision is 0 until that state is known to be the stored one.
        """

    async def start(self) -> None:
        await self._worker.start(self.on_message)

    async def stop(self) -> None:
        await self._worker.stop()

    def is_failing(self) -> bool:
        """Return whether the worker cannot start. It may have loaded the code before it exited."""
        return self._worker.is_failing

    def set_schemas(
        self,
        schemas: Sequence[str],
        retired: Collection[SchemaPart] = (),
        stranded: Collection[SchemaPart] = (),
        number: int = 0,
    ) -> None:
        """Give the worker the JSON of the registered schemas in order, now and whenever it restarts."""
        message = SetSchemas(tuple(schemas), _as_pairs(retired), _as_pairs(stranded), number)
        if message != self._schemas:
            self._schemas = message
            self._cache_entries.clear()
            self.send(message)

    @property
    def schemas(self) -> SetSchemas | None:
        return self._schemas

    def in_flight_count(self) -> int:
        """Return the number of work items in flight."""
        return len(self._handlers)

    def register(self, handler: ResponseHandler) -> int:
        """Return a new work id whose messages go to `handler`. The handler is removed after the final response."""
        self._last_work_id += 1
        self._handlers[self._last_work_id] = handler
        return self._last_work_id

    def send(self, message: ToWorker) -> None:
        """Send a message to the worker, or to the `fallback`. It is dropped if the code is not loaded yet."""
        fallback = self.fallback
        if fallback is not None:
            if isinstance(message, (CallBatch, RunTransaction)) and self.catalogue is not None:
                if fallback.takes(message):
                    self._hand_on(fallback, message, None)
                    return
                self._local_work[message.work_id] = message
            elif isinstance(message, (ObjectState, CancelWork)) and fallback.receive(message):
                return
        self.send_locally(message)

    def send_locally(self, message: ToWorker) -> None:
        """Like `send`, but the work never goes to the `fallback`."""
        if self.catalogue is not None:
            self._worker.send(message)

    def cancel(self, work_id: int) -> None:
        """Cancel the work item if it is still in flight."""
        if self._handlers.pop(work_id, None) is not None:
            self._local_work.pop(work_id, None)
            self.send(CancelWork(work_id))

    def resume(self, catalogue: Catalogue) -> None:
        """Start sending work to the loaded code, and report all work in flight as lost."""
        self.catalogue = catalogue
        if self._schemas is not None:
            self.send(self._schemas)
        self.loaded.set()
        self._cache_entries.clear()
        lost_handlers, self._handlers = self._handlers, {}
        self._local_work.clear()
        for work_id, lost_handler in lost_handlers.items():
            if self.fallback is not None:
                self.fallback.receive(CancelWork(work_id))
            lost_handler(None)

    def on_message(self, message: FromWorker) -> None:
        """Pass a worker's message to its handler."""
        if isinstance(message, Catalogue):
            self.on_loaded(message)
            return
        if isinstance(message, (BatchResult, TransactionResult)):
            if message.unreadable is not None:
                self.on_unreadable(message.unreadable)
            work = self._local_work.pop(message.work_id, None)
            if work is not None and self.fallback is not None and _may_need_newer_code(message):
                self._hand_on(self.fallback, work, message)
                return
        self.deliver(message)

    def _hand_on(self, fallback: Fallback, work: UserWork, local_result: WorkResult | None) -> None:
        if isinstance(work, CallBatch) and work.cache_tag:
            self.deliver(BatchResult(work.work_id, (), needs_state=True))  # No other worker has the state cached.
        else:
            fallback.start(work, local_result)

    def deliver(self, message: BatchResult | ReadObject | TransactionResult | ActivityResult) -> None:
        """Pass a message from the worker or from the `fallback` to its handler."""
        handler = self._handlers.get(message.work_id)
        if handler is not None:
            if not isinstance(message, ReadObject):
                del self._handlers[message.work_id]
            handler(message)

    # --- method calls ------------------------------------------------------------------------------------

    def call(
        self,
        target: ObjectName,
        row: Row | None,
        calls: tuple[WorkerOperation, ...],
        on_result: Callable[[BatchResult | None], None],
    ) -> None:
        """Run calls on the state in `row`, which is sent only if the worker is not known to have it cached.

        `on_result` receives the result, or None if the worker was restarted.
        """
        work_id = self.register(partial(self._on_batch_result, target, row, calls, on_result))
        revision, state = (0, None) if row is None else row
        cache_tag = 0
        entry = self._cache_entries.pop(target, None)
        if entry is None:
            if len(self._cache_entries) >= MAX_CACHE_ENTRIES:
                self._cache_entries.popitem(last=False)
        elif revision and entry[1] == revision:
            state, cache_tag = None, entry[2]
        self._cache_entries[target] = (work_id, 0, 0)
        self.send(CallBatch(work_id, target, revision, state, calls, cache_tag))

    def _on_batch_result(
        self,
        target: ObjectName,
        row: Row | None,
        calls: tuple[WorkerOperation, ...],
        on_result: Callable[[BatchResult | None], None],
        result: BatchResult | ReadObject | TransactionResult | ActivityResult | None,
    ) -> None:
        if result is None:
            on_result(None)
            return
        assert isinstance(result, BatchResult), result
        if result.needs_state:
            self._cache_entries.pop(target, None)
            self.call(target, row, calls, on_result)
            return
        if result.problem is not None and result.problem.code in ("too_long", "failed") and row is not None:
            self.on_crashed(target)
        if result.state is None and row is not None:
            self.record_cached_state(target, row[0], result)
        on_result(result)

    def record_cached_state(self, target: ObjectName, revision: int, result: BatchResult) -> None:
        """Record that the state which this execution left in the worker's cache is the stored state at `revision`."""
        entry = self._cache_entries.get(target)
        # Later work for the same object replaces that state, so sending its tag would only cost a round trip.
        if result.cache_tag and entry is not None and entry[0] == result.work_id:
            self._cache_entries[target] = (result.work_id, revision, result.cache_tag)


def _as_pairs(parts: Collection[SchemaPart]) -> tuple[tuple[int, str], ...]:
    return tuple([(part.number, part.name) for part in sorted(parts)])


def is_unknown_target(problem: Problem) -> bool:
    """Return whether the worker's code lacks the class, method or transaction."""
    return problem.code == "not_found" and problem.name == UNKNOWN_TARGET


def _is_mismatch(problem: Problem) -> bool:
    # This node may not have heard yet of the schema that has added the function, or changed its signature.
    return problem.code in (NEWER_SCHEMA, VERSION_MISMATCH, "invalid") or is_unknown_target(problem)


def _may_need_newer_code(result: WorkResult) -> bool:
    if isinstance(result, BatchResult):
        for call_result in result.results:
            if call_result.problem is not None and _is_mismatch(call_result.problem):
                return True
    return result.problem is not None and _is_mismatch(result.problem)
