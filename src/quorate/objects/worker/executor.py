"""Runs user code inside a worker: batches of method calls, transactions, activities and outbound HTTP requests.

Method calls run synchronously, one after another. Each transaction is an asyncio task that is suspended while the node
fetches an object for it. The executor commits nothing. It returns new states to the node, which may discard them and
request the same work again.

Recently used instances are cached, so the node need not send an object's state with every batch. After a failed call,
the instance is decoded again from its last good state, which discards the call's changes. Merges change an
eventually consistent object at any time, so every batch carries its state, and the cache only saves decoding the
unchanged chunks of a large one. A failed call to such an object is undone with the journal of its `EntryStore`.
A request that has caught the exception of a method may have to run again, as `model.undo` explains.

Reference counts reveal whether a method kept a reference to its object, or to a part of its state. On an untested
interpreter, the executor assumes that every method did, and gives each call a fresh instance.

Python cannot report changes to a plain list or record, so the executor encodes the whole state after each call that may
have written. A fingerprint would not be cheaper, because it would still visit every value.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import threading
import time
import traceback
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Generator, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from decimal import getcontext, setcontext
from functools import partial
from typing import Any, Final

import msgspec

from quorate._stored_names import error_name
from quorate.common.cron import CronSchedule
from quorate.common.runtime.interpreter import is_tested_interpreter
from quorate.common.text import get_logger
from quorate.crdt import TypeMismatchError
from quorate.crdt.clocks import HybridClock
from quorate.crdt.context import Dot
from quorate.crdt.entries import Entry
from quorate.crdt.entry_store import EntryStore
from quorate.errors import ObjectError, ObjectNotFound
from quorate.objects.model.activity import IS_METHOD_WORKER
from quorate.objects.model.base import (
    CALLER,
    IN_OBJECT_CODE,
    LOCAL_INSTANCES,
    OWNER_ATTR,
    TASK_LABEL,
    WORKER_CLOCK,
    PendingRevision,
    PendingTask,
    RevisionNotAssigned,
    UnsupportedOperation,
    take_pending_tasks,
)
from quorate.objects.model.deferred_calls import check_task_arguments
from quorate.objects.model.errors import (
    SEE_LOG,
    FieldReset,
    describe_cause,
    invalid_arguments,
    problem_from_exception,
    unknown_target,
    version_refusal,
    wrong_base_class,
)
from quorate.objects.model.eventual_object import EventualObject, EventualType
from quorate.objects.model.loader import UserCode
from quorate.objects.model.object import Object
from quorate.objects.model.read_analysis import method_only_reads
from quorate.objects.model.references import inspect_state
from quorate.objects.model.reflection import ObjectType, RemoteFunction
from quorate.objects.model.schema import parse_schema
from quorate.objects.model.stored_state import NewerSchema, SchemaMismatchError, StateFormats, TooLarge
from quorate.objects.model.transaction import Transaction, check_created
from quorate.objects.model.undo import FIRST_CALLS, UNDO_PLAN, UndoPlan
from quorate.objects.protocol.eventual import (
    FIRST_PROVISIONAL_DOT,
    NO_ENTRIES,
    decode_entries,
    differing_entries,
    encode_changes,
    is_large,
)
from quorate.objects.protocol.indexes import encoded_entries
from quorate.objects.protocol.messages import (
    ACTIVITY_SCHEME,
    ActivityResult,
    ActivityWork,
    BatchResult,
    Call,
    CallBatch,
    CallResult,
    CancelWork,
    FromWorker,
    ObjectName,
    ObjectState,
    OutboundRequest,
    Problem,
    ReadIndexEntries,
    ReadObject,
    Repair,
    RunActivity,
    RunTransaction,
    SetSchemas,
    TaskSpec,
    ToWorker,
    TransactionResult,
    WorkerOperation,
    activity_name,
    failed_result,
)
from quorate.objects.protocol.schema_parts import NO_SCHEMA, SchemaPart, function_part_name
from quorate.objects.protocol.slots import extend_to_slot
from quorate.objects.worker.activities import ActivityAttempt, send_outbound
from quorate.objects.worker.history import SchemaHistory
from quorate.objects.worker.omitted_fields import OmittedFields
from quorate.objects.worker.outbound import OutboundResponse
from quorate.objects.worker.repair.records import run_repair
from quorate.objects.worker.threads import ActivityThreads
from quorate.objects.worker.tracing import Respond, trace_call, trace_work
from quorate.values.type_codecs import SerializationError

_log = get_logger(__name__)

MAX_CACHED_OBJECTS: Final = 10_000
"""The maximum number of decoded instances that are cached between calls."""
MAX_CACHED_BYTES: Final = 8 << 20
"""The maximum total size of their encoded states. Many small dicts take fifty times as much memory once decoded."""
MEMORY_PER_CACHED_BYTE: Final = 128
"""With this much of the worker's memory limit for each encoded byte, the cache uses less than half of the limit."""
MIN_ANALYZED_BYTES: Final = 2048
"""Encoding a smaller state to find its changes is faster than `method_only_reads`."""
MEMORY_RESERVE_BYTES: Final = 4 << 20
"""Freed to report a `MemoryError`, because formatting a traceback imports modules. Its pages are never touched."""

_NO_CALLS: Final[frozenset[Hashable]] = frozenset()
_BASE32_DIGITS: Final = "0123456789abcdefghjkmnpqrstvwxyz"


@dataclass(frozen=True, slots=True)
class WorkerEnvironment:
    """The clocks, randomness and HTTP client with which a worker runs user code, either real or simulated."""

    now_ms: Callable[[], int]
    random_bits: Callable[[int], int]
    post: Callable[[OutboundRequest], Awaitable[OutboundResponse]]
    """Sends an HTTP request. Without a response, it raises `OutboundError`."""
    on_progress: Callable[[int, int], None] = lambda work_id, call: None
    """Called with the work id and the call index before user code runs, and with zeros afterwards."""
    clock_s: Callable[[], float] = time.perf_counter
    """A monotonic clock that measures how long calls take."""
    threads: ActivityThreads | None = None
    """Runs activities. The simulator has no threads, so it runs them on the worker's event loop."""
    replaced_activities: Mapping[Callable[..., Any], Callable[..., Any]] = field(default_factory=dict)
    """The functions that a test runs in place of activities."""
    max_cached_bytes: int = MAX_CACHED_BYTES
    """Smaller under a low memory limit, because a `MemoryError` outside of user code ends the worker."""
    await_transaction: Callable[[Awaitable[Any]], Awaitable[Any]] = lambda function_call: function_call
    """`unawaited.await_completely`, except in the simulator, whose nodes share the hooks of one process."""


class _FailureNotUndone(Exception):
    """Discards a run of user code that has continued after a failed method. Callers never see this exception."""


@dataclass(slots=True, eq=False)
class _CachedObject:
    """A replicated object that a worker keeps decoded between calls, together with its encoded state."""

    instance: Object
    state: bytes
    formats: StateFormats
    may_be_shared: bool
    """Whether user code may have kept a part of the instance since the last `settle`."""
    cache_tag: int = 0
    classes: frozenset[type] | None = None
    """The classes in `state`, if it is large and has not changed since the last `settle`."""
    has_lost_unset: bool = False
    """Whether a model in the instance has unset fields, of which a worker that decodes `state` would not know."""

    def encode(self, object_type: ObjectType[Any]) -> bytes:
        """Return the state of the instance after a call."""
        if not object_type.has_models:
            return object_type.encode_state(self.instance, self.state, self.formats)
        before = self._lost_unset_count()
        state = object_type.encode_state(self.instance, self.state, self.formats)
        self.has_lost_unset = self._lost_unset_count() != before
        return state

    def _lost_unset_count(self) -> int:
        return sum([codec.lost_unset_count() for _, codec in self.formats.writers])

    def cost_bytes(self) -> int:
        return len(self.state)

    def decode_again(self, object_type: ObjectType[Any]) -> None:
        """Replace the instance with the one that any other worker would decode from `state`."""
        self.instance = object_type.decode_state(self.instance._quorate_key, 0, self.state, self.formats)
        self.has_lost_unset = self.may_be_shared = False

    def settle(self, object_type: ObjectType[Any]) -> None:
        """Prepare the instance for the cache, where it must keep matching `state`.

        A field may hold a list that a global or another object also holds, so that other calls could change it.
        """
        is_large = len(self.state) >= MIN_ANALYZED_BYTES
        if (self.may_be_shared and object_type.has_mutable_fields) or (is_large and self.classes is None):
            classes, is_shared = inspect_state(self.instance)
            self.classes = classes if is_large else None
            if is_shared and self.may_be_shared:
                self.decode_again(object_type)
        self.may_be_shared = False

    def only_reads(self, method: RemoteFunction, arguments: Iterable[Any], error: BaseException | None = None) -> bool:
        """Return True only if a call cannot change the instance, or has not done so before it raised `error`."""
        if self.classes is None:
            return False
        run: Any = method.run
        first = None if error is None else error.__traceback__
        entry = first.tb_next if first else None
        offset = entry.tb_lasti if entry and entry.tb_frame.f_code is run.__wrapped__.__code__ else sys.maxsize
        return method_only_reads(run, self.classes, arguments, offset)


@dataclass(frozen=True, slots=True)
class _CachedEntries:
    """A large state of an eventually consistent object, and the store that holds exactly its entries."""

    state: bytes
    store: EntryStore

    def cost_bytes(self) -> int:
        """Count the state four times. A store takes up to 40 times its size, so a full cache would take 300 MB."""
        return 4 * len(self.state)


class UserCodeExecutor:
    """Runs method calls, transactions and activities in a worker, and returns the results uncommitted.

    It blocks the event loop while a method runs.
    """

    def __init__(self, code: UserCode, environment: WorkerEnvironment, send: Callable[[FromWorker], None]) -> None:
        self._code = code
        self._served = {
            *(each.cls for each in code.object_types.values()),
            *(each.run for each in code.transactions.values()),
        }
        self._history = SchemaHistory(code.schema)
        self._environment = environment
        self._send_to_node = send
        self._can_count_references = is_tested_interpreter()
        self._cache: OrderedDict[ObjectName, _CachedObject | _CachedEntries] = OrderedDict()
        self._cache_bytes = 0
        self._last_cache_tag = environment.random_bits(62)
        """Starts at a random value, so that the tags of different worker processes do not collide."""
        self._running: dict[int, asyncio.Task[None]] = {}
        self._pending_reads: dict[tuple[int, ObjectName], list[asyncio.Future[ObjectState]]] = {}
        """Each asyncio task that waits for a read has its own future, so that it can be cancelled alone."""
        self._failing_calls: dict[RemoteFunction, frozenset[Hashable]] = {}
        """For each method or transaction, those of its `FIRST_CALLS` whose failures it has caught."""
        self._work_id = self._call_index = 0
        """The position of the running method call."""
        self.had_memory_error = False
        """Whether user code has raised `MemoryError`. It may still hold the memory that it allocated."""
        self._memory_reserve = bytes(MEMORY_RESERVE_BYTES)

    def handle(self, message: ToWorker) -> None:
        """Process a message from the node. Responses go to the `send` callback, either immediately or later."""
        previous_clock = WORKER_CLOCK.set(self._environment.now_ms)  # The asyncio task of a transaction inherits it.
        previous_flag = IN_OBJECT_CODE.set(not isinstance(message, ActivityWork))
        previous_context = getcontext()
        setcontext(self._code.decimal_context.copy())
        try:
            self._dispatch(message)
        finally:
            setcontext(previous_context)
            IN_OBJECT_CODE.reset(previous_flag)
            WORKER_CLOCK.reset(previous_clock)

    def _dispatch(self, message: ToWorker) -> None:
        if isinstance(message, CallBatch):
            self._send_to_node(self._execute_batch(message))
            # This is deliberately not in a `finally`. An exception ends the process, and the node must see which work
            # caused it.
            self._environment.on_progress(0, 0)
        elif isinstance(message, RunTransaction):
            self._start_task(
                message.work_id,
                _TrackedCoroutine(
                    self._run_work(self._run_transaction, message), self._environment.on_progress, message.work_id
                ),
            )
        elif isinstance(message, ObjectState):
            for future in self._pending_reads.pop((message.work_id, message.target), ()):
                if not future.done():
                    future.set_result(message)
        elif isinstance(message, RunActivity):
            if message.trace is None:
                copy_context().run(self._start_activity, message, self._send_to_node)
            else:
                self._start_task(message.work_id, trace_work(message, self._run_activity, self._send_to_node))
        elif isinstance(message, OutboundRequest):
            self._start_task(message.work_id, self._run_work(self._send_outbound, message))
        elif isinstance(message, SetSchemas):
            retired = [SchemaPart(*part) for part in message.retired]
            stranded = [SchemaPart(*part) for part in message.stranded]
            registered = [*map(parse_schema, message.schemas)]
            self._history = SchemaHistory(self._code.schema, registered, retired, stranded, message.number)
            self._cache, self._cache_bytes = OrderedDict(), 0  # the states may be encoded differently from now on
        elif message.work_id in self._running:
            assert isinstance(message, CancelWork)
            self._running.pop(message.work_id).cancel()

    def _run_work(
        self, run: Callable[[Any, Respond], Coroutine[Any, Any, None]], work: RunTransaction | ActivityWork
    ) -> Coroutine[Any, Any, None]:
        return run(work, self._send_to_node) if work.trace is None else trace_work(work, run, self._send_to_node)

    def _start_task(self, work_id: int, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._running[work_id] = asyncio.get_running_loop().create_task(coroutine)
        task.add_done_callback(partial(self._on_task_done, work_id))

    def _on_task_done(self, work_id: int, task: asyncio.Task[None]) -> None:
        # The work may have been cancelled and started again under the same id.
        if self._running.get(work_id) is task:
            del self._running[work_id]

    # --- side effects ----------------------------------------------------------------------------------

    async def _send_outbound(self, request: OutboundRequest, respond: Respond) -> None:
        respond(await send_outbound(request, self._environment.post))

    async def _run_activity(self, request: RunActivity, respond: Respond) -> None:
        """Start an attempt, and return at its first result, which ends its span."""
        has_result = asyncio.Event()

        def on_result(result: ActivityResult) -> None:
            (self._send_to_node if has_result.is_set() else respond)(result)
            has_result.set()

        self._start_activity(request, on_result)
        await has_result.wait()

    def _start_activity(self, request: RunActivity, respond: Callable[[ActivityResult], None]) -> None:
        if IS_METHOD_WORKER.is_set():
            IS_METHOD_WORKER.clear()
        TASK_LABEL.set(request.task_label)
        UNDO_PLAN.set(None)  # A node in the same process may have inherited one.
        call = self._prepare_activity(request)
        if not isinstance(call, Problem):
            attempt = ActivityAttempt(request, self._code.activities[request.activity], call, respond)
            attempt.start(self._environment.threads, is_async=inspect.iscoroutinefunction(call.func))
        elif request.is_job:
            respond(failed_result(request.work_id, call, is_unreadable=True))
        else:
            respond(ActivityResult(request.work_id, problem=call, is_final=True))

    def _prepare_activity(self, request: RunActivity) -> partial[Any] | Problem:
        arguments = self._read_task(ACTIVITY_SCHEME, request.activity, request.schema, request.arguments)
        if isinstance(arguments, Problem):
            return arguments
        activity = self._code.activities.get(request.activity)
        if activity is None:
            return unknown_target(f"there is no activity {request.activity}", self._code.activities)
        try:
            args, kwargs = activity.decode_arguments(arguments, is_task=True)
        except BaseException as error:
            if request.is_job:
                message = f"{request.activity} cannot take the job's arguments: {describe_cause(error)}"
                return Problem("invalid", error_name(type(error)), message)
            return self._argument_problem(error, request.activity, activity)
        return partial(self._environment.replaced_activities.get(activity.run, activity.run), *args, **kwargs)

    # --- method calls ----------------------------------------------------------------------------------

    def _execute_batch(self, batch: CallBatch) -> BatchResult:
        self._work_id = batch.work_id
        object_type = self._code.object_types.get(batch.target.type_name)
        if object_type is None:
            return _fail_batch(
                batch, unknown_target(f"there is no class {batch.target.type_name}", self._code.object_types)
            )
        if object_type.is_eventual != bool(batch.replica):
            return _fail_batch(batch, wrong_base_class(object_type))
        if isinstance(object_type, EventualType):
            return self._execute_eventual_batch(object_type, batch)
        start_s = self._environment.clock_s()
        try:
            self._environment.on_progress(batch.work_id, 0)
            if batch.calls and type(batch.calls[0]) is Repair:
                return run_repair(object_type, self._history.formats(object_type), batch)
            cached = self._load_object(object_type, batch)
            if cached is None:
                return BatchResult(batch.work_id, (), needs_state=True)
            results = self._run_batch(object_type, batch, cached)
            cached.settle(object_type)
        except (NewerSchema, SchemaMismatchError, ObjectError, TooLarge, SerializationError) as error:
            self._report_error(error, f"loading {object_type.cls.__name__} {batch.target.key!r}")
            failure = _fail_batch(batch, problem_from_exception(error, object_type.cls.__name__))
            is_unreadable = batch.revision and not isinstance(error, NewerSchema)
            return msgspec.structs.replace(failure, unreadable=batch.target) if is_unreadable else failure
        cached.cache_tag = self._last_cache_tag = self._last_cache_tag + 1
        self._add_to_cache(batch.target, cached)
        state = cached.state if any(result.has_changed for result in results) else None
        duration_s = self._environment.clock_s() - start_s
        return BatchResult(batch.work_id, tuple(results), state, duration_s=duration_s, cache_tag=cached.cache_tag)

    def _run_batch(self, object_type: ObjectType[Any], batch: CallBatch, cached: _CachedObject) -> list[CallResult]:
        """Run the longest prefix of the batch that behaves as if each call were committed before the next one.

        A call can observe two effects of a commit besides the state: the new revision, and the cancellation of its own
        task.  The batch ends before such a call.  The first call always runs.
        """
        results: list[CallResult] = []
        revision: int | PendingRevision = batch.revision
        replaced_tasks: set[str] = set()
        for index, call in enumerate(batch.calls):
            self._environment.on_progress(batch.work_id, index)  # restarts the time limit for each call
            self._call_index = index
            if index:
                setcontext(self._code.decimal_context.copy())
            if not isinstance(call, Call):
                results.append(self._run_read(object_type, cached, call))
                continue
            if call.task_name and call.task_name in replaced_tasks:
                break
            previous_label = TASK_LABEL.set(call.task_label) if call.task_label else None
            try:
                if call.trace is None:
                    result = self._run_call(object_type, batch.target, cached, call, revision)
                else:
                    name, key = object_type.cls.__name__, batch.target.key
                    result = trace_call(
                        name, key, call, self._run_call, object_type, batch.target, cached, call, revision
                    )
            finally:
                if previous_label is not None:
                    TASK_LABEL.reset(previous_label)
            if result is None:
                break
            results.append(result)
            if result.has_changed and isinstance(revision, int):
                revision = PendingRevision()
            if result.tasks:
                replaced_tasks.update([task.name for task in result.tasks])
        return results

    def _load_object(self, object_type: ObjectType[Any], batch: CallBatch) -> _CachedObject | None:
        """Return the batch's object, removed from the cache or newly decoded, or None if the node must send its state.

        Raises:
            NewerSchema: Newer code has written the state.
            SchemaMismatchError: The stored state does not match the class.
            ObjectNotFound: The object does not exist, and a field has no default.
        """
        cached = self._take_from_cache(batch.target)
        if batch.state is None and batch.revision:
            if not isinstance(cached, _CachedObject) or cached.cache_tag != batch.cache_tag:
                return None
            return cached
        formats = self._history.formats(object_type)
        if batch.state is not None:
            instance = object_type.decode_state(batch.target.key, batch.revision, batch.state, formats)
        elif object_type.has_defaults:
            instance = object_type.create_default(batch.target.key)
        else:
            raise ObjectNotFound(f"{object_type.cls.__name__} {batch.target.key}")
        state = object_type.encode_state(instance, batch.state, formats)
        return _CachedObject(instance, state, formats, state != batch.state)

    def _take_from_cache(self, target: ObjectName) -> _CachedObject | _CachedEntries | None:
        cached = self._cache.pop(target, None)
        if cached is not None:
            self._cache_bytes -= cached.cost_bytes()
        return cached

    def _add_to_cache(self, target: ObjectName, cached: _CachedObject | _CachedEntries) -> None:
        self._cache[target] = cached
        self._cache_bytes += cached.cost_bytes()
        while len(self._cache) > MAX_CACHED_OBJECTS or self._cache_bytes > self._environment.max_cached_bytes:
            self._cache_bytes -= self._cache.popitem(last=False)[1].cost_bytes()

    def _run_read(self, object_type: ObjectType[Any], cached: _CachedObject, read: WorkerOperation) -> CallResult:
        if isinstance(read, ReadIndexEntries):
            return CallResult(encoded_entries(cached.state))
        return self._read_fields(object_type, cached.instance)

    def _run_call(
        self,
        object_type: ObjectType[Any],
        target: ObjectName,
        cached: _CachedObject,
        call: Call,
        revision: int | PendingRevision,
        plan: UndoPlan | None = None,
    ) -> CallResult | None:
        """Run one call.  Return None, and leave the state unchanged, if the call read a pending revision."""
        decoded = self._decode_call(object_type, call)
        if isinstance(decoded, Problem):
            return CallResult(problem=decoded)
        method, args, kwargs, omitted = decoded
        cached.instance._quorate_revision = revision
        arguments, was_shared = (*args, *kwargs.values()), cached.may_be_shared
        only_reads = cached.only_reads(method, arguments)
        cached.may_be_shared |= not only_reads
        plan = plan or UndoPlan(self._failing_calls.get(method, _NO_CALLS))
        plan.root = cached.instance
        thread_count = threading.active_count()
        reference_count = sys.getrefcount(cached.instance) if self._can_count_references else None
        previous_caller, previous_plan = CALLER.set(call.caller or None), UNDO_PLAN.set(plan)
        try:
            run: Any = method.run  # Only nested calls need the wrapper of `undoable`.
            if omitted is not None:
                omitted.before(cached.instance)
            value = method.encode_result(
                run.__wrapped__(cached.instance, *args, **kwargs), call.has_callback, call.versions
            )
            if plan.failures and plan.has_failed_changes():
                raise _FailureNotUndone
            state = cached.state if only_reads else cached.encode(object_type)
            if object_type.constraints.fields and state != cached.state:
                object_type.check_changes(cached.instance, cached.state, cached.formats)
            pending = take_pending_tasks(cached.instance)
            if omitted is not None:
                omitted.after(cached.instance, pending)
            tasks = self._finish_tasks(pending) if pending else ()
            if isinstance(revision, PendingRevision) and revision.was_read:
                raise RevisionNotAssigned  # the method caught the original exception
        except BaseException as error:  # user code may raise anything, including SystemExit
            if isinstance(revision, PendingRevision) and revision.was_read:
                cached.decode_again(object_type)
                return None
            if next_plan := self._plan_next_run(method, plan, error):
                self._environment.on_progress(self._work_id, self._call_index)
                cached.decode_again(object_type)
                return self._run_call(object_type, target, cached, call, revision, next_plan)
            label = f"{object_type.cls.__name__}.{call.method}"
            can_free_memory = isinstance(error, MemoryError) and bool(self._cache)
            if not can_free_memory:
                self._report_error(error, f"{label} of {target.key!r}")
            if cached.only_reads(method, arguments, error):
                cached.may_be_shared = was_shared
            else:
                cached.decode_again(object_type)
            if can_free_memory:
                # The cached instances of other objects may have used up the memory, so drop them and retry.
                traceback.clear_frames(error.__traceback__)
                self._cache, self._cache_bytes = OrderedDict(), 0
                return self._run_call(object_type, target, cached, call, revision)
            return CallResult(problem=problem_from_exception(error, label))
        finally:
            UNDO_PLAN.reset(previous_plan)
            CALLER.reset(previous_caller)
        if has_changed := state != cached.state:
            cached.state, cached.classes = state, None
        if (
            reference_count is None
            or cached.has_lost_unset
            or threading.active_count() > thread_count
            or sys.getrefcount(cached.instance) > reference_count
        ):
            # The method started a thread or kept a reference to its object, for example in a global. The instance could
            # now change at any time, so later calls get a fresh one. They also must not see a model's unset fields.
            cached.decode_again(object_type)
        return CallResult(value, None, has_changed, tasks)

    def _plan_next_run(self, function: RemoteFunction, plan: UndoPlan, error: BaseException) -> UndoPlan | None:
        """Prepare to run a request again if it has continued after a failure that was not undone."""
        next_plan = plan.next_plan(error)
        if next_plan is not None:
            self._failing_calls[function] = next_plan.protected & FIRST_CALLS
            setcontext(self._code.decimal_context.copy())
        return next_plan

    def _execute_eventual_batch(self, object_type: EventualType, batch: CallBatch) -> BatchResult:
        """Run calls on the entries that the batch carries, and return their net changes."""
        environment = self._environment
        start_s = environment.clock_s()
        environment.on_progress(batch.work_id, 0)
        state = batch.state or NO_ENTRIES
        store = self._load_entries(batch, state)
        originals: dict[Dot, Entry | None] = {}
        results: list[CallResult] = []
        for index, call in enumerate(batch.calls):
            environment.on_progress(batch.work_id, index)
            self._call_index = index
            if index:
                setcontext(self._code.decimal_context.copy())
            reference_count = sys.getrefcount(store) if self._can_count_references else None
            if not isinstance(call, Call) or call.trace is None:
                result = self._run_eventual_call(object_type, batch.target.key, store, call)
            else:
                name, key = object_type.cls.__name__, batch.target.key
                result = trace_call(name, key, call, self._run_eventual_call, object_type, key, store, call)
            if reference_count is None or sys.getrefcount(store) > reference_count:
                # The method kept its object or a field, for example in a global or a thread. A later change through
                # that reference must not become part of another call.
                store = store.freeze_and_copy()
            if result.problem is not None:
                store.roll_back()
                if result.problem.name == error_name(TypeMismatchError) and self._history.has_later_layout(
                    object_type.name
                ):
                    error = NewerSchema(f"{object_type.cls.__name__} holds a value that only newer code can read")
                    result = CallResult(problem=problem_from_exception(error, object_type.cls.__name__))
            journal = store.take_journal()
            results.append(CallResult(result.value, None, True) if journal else result)
            for dot, entry in journal.items():
                originals.setdefault(dot, entry)
        changes = encode_changes(originals, store.entries)
        if is_large(state):
            store.patch(originals)  # If the node commits the changes, the next state has them under their final dots.
            self._add_to_cache(batch.target, _CachedEntries(state, store))
        return BatchResult(batch.work_id, tuple(results), changes, duration_s=environment.clock_s() - start_s)

    def _load_entries(self, batch: CallBatch, state: bytes) -> EntryStore:
        """Return a store that holds the entries of `state`. A cached store is made to behave like a new one."""
        cached, now_ms = self._take_from_cache(batch.target), self._environment.now_ms
        if not (isinstance(cached, _CachedEntries) and cached.store.replica == batch.replica and is_large(state)):
            return EntryStore(batch.replica, FIRST_PROVISIONAL_DOT - 1, decode_entries(state), now_ms)
        store = cached.store
        store.patch(differing_entries(cached.state, state))
        store.last_number, store.clock = FIRST_PROVISIONAL_DOT - 1, HybridClock(now_ms)
        return store

    def _run_eventual_call(
        self,
        object_type: EventualType,
        key: str,
        store: EntryStore,
        call: WorkerOperation,
        plan: UndoPlan | None = None,
    ) -> CallResult:
        """Run one call on a new instance, and leave its changes in the store's journal."""
        instance = object_type.bind(object.__new__(object_type.cls), key, store)
        if not isinstance(call, Call):
            return self._read_fields(object_type, instance)
        decoded = self._decode_call(object_type, call)
        if isinstance(decoded, Problem):
            return CallResult(problem=decoded)
        method, args, kwargs, omitted = decoded
        plan = plan or UndoPlan(self._failing_calls.get(method, _NO_CALLS))
        plan.root = instance
        previous_caller, previous_plan = CALLER.set(call.caller or None), UNDO_PLAN.set(plan)
        try:
            if omitted is not None:
                omitted.before(instance)
            value = method.encode_result(method.run(instance, *args, **kwargs), False, call.versions)
            if plan.failures and plan.has_failed_changes():
                raise _FailureNotUndone
            if omitted is not None:
                omitted.after(instance)
            return CallResult(value)
        except BaseException as error:  # user code may raise anything, including SystemExit
            if next_plan := self._plan_next_run(method, plan, error):
                self._environment.on_progress(self._work_id, self._call_index)
                store.roll_back()
                return self._run_eventual_call(object_type, key, store, call, next_plan)
            if isinstance(error, MemoryError) and self._cache:  # as in `_run_call`
                traceback.clear_frames(error.__traceback__)
                self._cache, self._cache_bytes = OrderedDict(), 0
                store.roll_back()
                return self._run_eventual_call(object_type, key, store, call)
            label = f"{object_type.cls.__name__}.{call.method}"
            self._report_error(error, f"{label} of {key!r}")
            return CallResult(problem=problem_from_exception(error, label))
        finally:
            UNDO_PLAN.reset(previous_plan)
            CALLER.reset(previous_caller)

    def _read_fields(self, object_type: ObjectType[Any], instance: Object | EventualObject) -> CallResult:
        name = object_type.cls.__name__
        try:
            return CallResult(object_type.to_json(instance), class_version=object_type.version)
        except (TypeError, ValueError, RecursionError, TypeMismatchError) as error:
            self._report_error(error, f"reading {name} {instance._quorate_key!r}")
            if isinstance(error, TypeMismatchError):
                return CallResult(problem=problem_from_exception(error, name))
            message = f"{name} {instance._quorate_key} cannot be encoded as JSON; {SEE_LOG}"
            return CallResult(problem=Problem("failed", error_name(type(error)), message))

    def _decode_call(
        self, object_type: ObjectType[Any], call: Call
    ) -> tuple[RemoteFunction, Sequence[Any], Mapping[str, Any], OmittedFields | None] | Problem:
        """Return the call's method, its arguments and the fields that they omit, or the reason why it cannot run."""
        arguments = call.arguments
        if call.schema:
            arguments_or_problem = self._read_task(object_type.name, call.method, call.schema, arguments)
            if isinstance(arguments_or_problem, Problem):
                return arguments_or_problem
            arguments = arguments_or_problem
        method = object_type.methods.get(call.method)
        if method is None:
            try:
                # Only tasks get here: the frontend rejects these names.
                method = object_type.private_method(call.method)
            except TypeError:
                return unknown_target(f"{object_type.cls.__name__} has no method {call.method}", object_type.methods)
        if call.versions and (refusal := version_refusal(method.run, call.versions)):
            return refusal
        try:
            args, kwargs = method.decode_arguments(arguments, call.schema != NO_SCHEMA)
            omitted = None
            if method.has_optional_parts and not call.schema:
                checker = self._history.argument_checker(object_type.name, call.method, method)
                omitted = checker.find_omitted(arguments, args, kwargs, call.versions)
        except BaseException as error:
            return self._argument_problem(error, f"{object_type.cls.__name__}.{call.method}", method)
        return method, args, kwargs, omitted

    def _read_task(self, type_name: str, function: str, schema: int, arguments: bytes) -> bytes | Problem:
        """Return the arguments with which to run a task, or the reason why this code cannot run it."""
        try:
            return self._history.read_arguments(function_part_name(type_name, function), schema, arguments)
        except (NewerSchema, SchemaMismatchError) as error:
            self._report_error(error, f"reading the arguments of {function}")
            return problem_from_exception(error, function)

    def _argument_problem(self, error: BaseException, label: str, function: RemoteFunction) -> Problem:
        """Return the response for arguments that did not decode.  Decoding runs user code, such as `__post_init__`."""
        if isinstance(error, msgspec.DecodeError | UnicodeDecodeError | RecursionError):
            return invalid_arguments(error, label, function)
        self._report_error(error, f"decoding the arguments of {label}")
        return problem_from_exception(error, label)

    def _finish_tasks(self, tasks: list[PendingTask]) -> tuple[TaskSpec, ...]:
        """Give new tasks their due times and schema numbers. Raises `NewerSchema` or `UnsupportedOperation`."""
        now_ms, specs = self._environment.now_ms(), []
        for task in tasks:
            spec, due_ms = task.spec, task.due_ms(now_ms)
            if spec.cron:
                start_ms = task.due_ms(0)
                spec = msgspec.structs.replace(spec, cron_start_ms=start_ms if due_ms > now_ms else -start_ms)
                due_ms = CronSchedule(spec.cron, spec.timezone).next_after_ms(due_ms)
            if name := activity_name(spec.url):
                served = self._code.activities.get(name)
                if served is None or served.run is not task.function:
                    advice = "" if served is None else ", and give it a unique name with @quorate.activity(name=...)"
                    raise UnsupportedOperation(
                        f"the activity {name} is not served: import it in the served file{advice}"
                    )
            elif task.function is not None and spec.url:
                self._check_served(getattr(task.function, OWNER_ATTR, task.function))
            if task.function is not None:
                check_task_arguments(task.function, spec.body)
            specs.append(self._history.mark_task(msgspec.structs.replace(spec, due_ms=due_ms)))
        return tuple(specs)

    def _check_served(self, definition: Any) -> None:
        """Raise `UnsupportedOperation` for a class or transaction whose data no schema would describe."""
        if definition not in self._served:
            raise UnsupportedOperation(
                f"{definition.__name__} is not served, so it cannot be stored or scheduled: import it by name in the "
                "served file; a served class is not abstract, and its name does not start with `_`"
            )

    def _served_formats(self, object_type: ObjectType[Any]) -> StateFormats:
        self._check_served(object_type.cls)
        return self._history.formats(object_type)

    # --- transactions ------------------------------------------------------------------------

    async def _run_transaction(
        self,
        request: RunTransaction,
        respond: Respond,
        plan: UndoPlan | None = None,
        fetched: dict[ObjectName, ObjectState] | None = None,
    ) -> None:
        """Run a transaction. If it runs again with a new `plan`, it reuses the states that it has `fetched`."""
        TASK_LABEL.set(request.task_label)
        arguments = self._read_task("", request.transaction, request.schema, request.arguments)
        if isinstance(arguments, Problem):
            respond(TransactionResult(request.work_id, problem=arguments))
            return
        function = self._code.transactions.get(request.transaction)
        if function is None:
            problem = unknown_target(f"there is no transaction {request.transaction}", self._code.transactions)
            respond(TransactionResult(request.work_id, problem=problem))
            return
        if request.versions and (refusal := version_refusal(function.run, request.versions)):
            unused = tuple([state.target for state in request.prefetched])
            respond(TransactionResult(request.work_id, problem=refusal, unused_prefetches=unused))
            return
        try:
            args, kwargs = function.decode_arguments(arguments, request.schema != NO_SCHEMA)
            omitted = None
            if function.has_optional_parts and not request.schema:
                checker = self._history.argument_checker("", request.transaction, function)
                omitted = checker.find_omitted(arguments, args, kwargs, request.versions)
        except BaseException as error:
            problem = self._argument_problem(error, request.transaction, function)
            respond(TransactionResult(request.work_id, problem=problem))
            return
        prefetched, fetched = {state.target: state for state in request.prefetched}, fetched or {}
        CALLER.set(request.caller or None)  # Each transaction is an asyncio task with its own context.
        LOCAL_INSTANCES.set([])
        pending_revision = PendingRevision()
        transaction = Transaction(
            partial(self._read_object, request.work_id, prefetched, fetched),
            partial(self._new_key, request.key_slot),
            pending_revision,
            self._served_formats,
        )
        plan = plan or UndoPlan(self._failing_calls.get(function, _NO_CALLS))
        plan.root = transaction
        UNDO_PLAN.set(plan)
        try:
            returned = await self._environment.await_transaction(function.run(transaction, *args, **kwargs))
            if plan.failures and plan.has_failed_changes():
                raise _FailureNotUndone
            transaction._check_awaited()
            check_created(returned)
            value = function.encode_result(returned, request.has_callback, request.versions)
            result = self._finish_transaction(request.work_id, transaction, value, omitted)
        except GeneratorExit:
            raise  # the coroutine is being garbage collected, so there is no event loop to respond on
        except BaseException as error:  # user code may raise anything
            if (
                isinstance(error, asyncio.CancelledError)
                and self._running.get(request.work_id) is not asyncio.current_task()
            ):
                raise  # the node cancelled this work
            if not pending_revision.was_read and transaction._newer_schema is None:
                if next_plan := self._plan_next_run(function, plan, error):
                    self._environment.on_progress(request.work_id, 0)
                    return await self._run_transaction(request, respond, next_plan, fetched)
                self._report_error(error, request.transaction)
            result = TransactionResult(request.work_id, problem=problem_from_exception(error, request.transaction))
        if (newer_schema := transaction._newer_schema) is not None:
            # The object that it could not decode counts as read, so this result names no unused prefetches.
            problem = problem_from_exception(newer_schema, request.transaction)
            respond(TransactionResult(request.work_id, problem=problem))
            return
        if pending_revision.was_read:
            result = TransactionResult(request.work_id, needs_revision=True)
        unused = tuple([state.target for state in request.prefetched if not transaction._has_read(state.target)])
        if transaction._unreadable is not None:  # That object counts as read, because a repair changes the result.
            result, unused = msgspec.structs.replace(result, unreadable=transaction._unreadable), ()
        respond(msgspec.structs.replace(result, unused_prefetches=unused) if unused else result)

    def _finish_transaction(
        self, work_id: int, transaction: Transaction, value: bytes, omitted: OmittedFields | None
    ) -> TransactionResult:
        """Collect the writes and tasks of a transaction that has returned. Raises if they cannot be committed."""
        writes = transaction._collect_writes()
        pending = transaction._collect_tasks(writes)
        if omitted is not None:
            for stored, instance in transaction._stored_and_current():
                omitted.before(stored)
                omitted.after(instance, pending, is_alone=False)
        return TransactionResult(work_id, value, None, writes, self._finish_tasks(pending))

    async def _read_object(
        self,
        work_id: int,
        prefetched: dict[ObjectName, ObjectState],
        fetched: dict[ObjectName, ObjectState],
        target: ObjectName,
    ) -> ObjectState:
        if target in prefetched:
            return prefetched[target]
        if target in fetched:
            await asyncio.sleep(0)  # The other asyncio tasks continue first, as in the previous run.
            return fetched[target]
        read_key = (work_id, target)
        waiters = self._pending_reads.setdefault(read_key, [])
        future: asyncio.Future[ObjectState] = asyncio.get_running_loop().create_future()
        waiters.append(future)
        if len(waiters) == 1:
            self._send_to_node(ReadObject(work_id, target))
        try:
            return fetched.setdefault(target, await future)
        finally:
            waiters.remove(future)
            if not waiters and self._pending_reads.get(read_key) is waiters:
                del self._pending_reads[read_key]

    def _report_error(self, error: BaseException, label: str) -> None:
        """Log an exception from user code, unless it is expected, and record whether memory ran out."""
        if isinstance(error, MemoryError):
            self.had_memory_error = True
            # Free the frames' local variables, because logging needs memory.
            traceback.clear_frames(error.__traceback__)
            self._memory_reserve = b""
        if not isinstance(error, ObjectError | NewerSchema | FieldReset):
            _log.error("%s failed%s", label, f" in {task}" if (task := TASK_LABEL.get()) else "", exc_info=error)
        if not self._memory_reserve:
            with suppress(MemoryError):  # Twice the size must fit, so that the response still has room.
                bytes(2 * MEMORY_RESERVE_BYTES)
                self._memory_reserve = bytes(MEMORY_RESERVE_BYTES)

    def _new_key(self, slot: int | None) -> str:
        """Generate an object key that starts with a timestamp, so that objects are listed in creation order."""
        number = self._environment.now_ms() << 35 | self._environment.random_bits(35)
        key = "".join(_BASE32_DIGITS[number >> shift & 31] for shift in range(75, -1, -5))
        return key if slot is None else extend_to_slot(key, slot)


class _TrackedCoroutine(Coroutine[Any, Any, None]):
    """Wraps a coroutine in a worker to report progress around each step, so that suspended time is not counted."""

    def __init__(self, inner: Coroutine[Any, Any, None], on_progress: Callable[[int, int], None], work_id: int) -> None:
        self._inner = inner
        self._on_progress = on_progress
        self._work_id = work_id

    def send(self, value: Any) -> Any:
        self._on_progress(self._work_id, 0)
        try:
            return self._inner.send(value)
        finally:
            self._on_progress(0, 0)

    def throw(self, *error: Any) -> Any:
        self._on_progress(self._work_id, 0)
        try:
            return self._inner.throw(*error)
        finally:
            self._on_progress(0, 0)

    def close(self) -> None:
        self._inner.close()

    def __await__(self) -> Generator[Any, Any]:
        return self._inner.__await__()


def _fail_batch(batch: CallBatch, problem: Problem) -> BatchResult:
    """Return a result in which every call of the batch fails with `problem`."""
    return BatchResult(batch.work_id, (CallResult(problem=problem),) * len(batch.calls))
