"""Carries out what a node asks for: one call after another, and transactions that wait for their objects."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Generator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec

from quorate.errors import ObjectError, ObjectNotFound
from quorate.objects.model.base import Asked, PendingRevision, RevisionNotAssigned, asked_by
from quorate.objects.model.errors import SEE_LOG, invalid, problem_of, unknown
from quorate.objects.model.loader import Code
from quorate.objects.model.object import Object
from quorate.objects.model.reflection import Function, Kind, Misfit, TooLarge
from quorate.objects.model.transaction import Transaction
from quorate.objects.protocol.messages import (
    Call,
    Called,
    Calls,
    CallsDone,
    FromWorker,
    Later,
    ObjectName,
    Problem,
    Read,
    Run,
    RunDone,
    Send,
    Sent,
    State,
    Stop,
    ToWorker,
)
from quorate.serialization.type_codecs import Unfit

_log = logging.getLogger(__name__)

MAX_HELD: Final = 10_000
"""Instances that are kept for the next call."""
MAX_HELD_BYTES: Final = 8 << 20
"""Of their states.  Many small dicts take fifty times as much in Python's memory."""

_DIGITS: Final = "0123456789abcdefghjkmnpqrstvwxyz"


@dataclass(frozen=True, slots=True)
class World:
    """What is around the code: the real one, or a simulated one."""

    now_ms: Callable[[], int]
    random_bits: Callable[[int], int]
    post: Callable[[Send], Awaitable[int]]
    """Makes an HTTP request; gives the answer's status, 0 where none came."""
    at_work: Callable[[int, int], None] = lambda work, call: None
    """Told of each piece of work, and which of its calls it is, before user code runs for it, and 0 after that."""
    clock_s: Callable[[], float] = time.perf_counter
    """A monotonic clock that measures how long calls take."""


class _Held:
    """An instance, and its state as it is written."""

    __slots__ = ("cache_tag", "data", "now")

    def __init__(self, now: Object, data: bytes) -> None:
        self.now = now
        self.data = data
        self.cache_tag = 0

    def is_unchanged(self, kind: Kind[Any]) -> bool:
        """Return whether the instance still equals `data`.

        A field may hold a list that a global or another object also holds, so other calls can change it.
        """
        try:
            return kind.write(self.now) == self.data
        except (TooLarge, Unfit):
            return False


class Runner:
    """Runs in an event loop, which it holds up while a method runs."""

    def __init__(self, code: Code, world: World, tell: Callable[[FromWorker], None]) -> None:
        self._code = code
        self._world = world
        self._tell = tell
        self._held: dict[ObjectName, _Held] = {}
        self._held_bytes = 0
        self._last_cache_tag = world.random_bits(62)
        """Starts at a random value, so that the tags of different worker processes do not collide."""
        self._running: dict[int, asyncio.Task[None]] = {}
        self._reading: dict[tuple[int, ObjectName], asyncio.Future[State]] = {}
        self.was_short_of_memory = False
        """User code wanted more than there was.  It may still hold what it got."""

    def take(self, message: ToWorker) -> None:
        """Answers follow through `tell`, now or later."""
        if isinstance(message, Calls):
            self._tell(self._call_all(message))
            # Not where something was raised.  Then the process ends, and its node sees that this work did it.
            self._world.at_work(0, 0)
        elif isinstance(message, Run):
            self._begin(message.work, _Watched(self._run(message), self._world.at_work, message.work))
        elif isinstance(message, State):
            future = self._reading.pop((message.work, message.target), None)
            if future is not None and not future.done():
                future.set_result(message)
        elif isinstance(message, Send):
            self._begin(message.work, self._send(message))
        elif message.work in self._running:
            assert isinstance(message, Stop)
            self._running.pop(message.work).cancel()

    def _begin(self, work: int, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._running[work] = asyncio.get_running_loop().create_task(coroutine)
        task.add_done_callback(partial(self._ended, work))

    def _ended(self, work: int, task: asyncio.Task[None]) -> None:
        # It may have been stopped, and asked for again since.
        if self._running.get(work) is task:
            del self._running[work]

    async def _send(self, send: Send) -> None:
        try:
            status = await self._world.post(send)
        except (MemoryError, RuntimeError) as error:
            # The code has left no memory for another thread.
            _log.error("%s: no request can be made: %s", send.url, error)
            status = 0
        self._tell(Sent(send.work, status))

    # --- calls of one object -----------------------------------------------------------------

    def _call_all(self, calls: Calls) -> CallsDone:
        kind = self._code.kinds.get(calls.target.kind)
        if kind is None:
            return _refused(calls, unknown(f"there is no class {calls.target.kind}", self._code.kinds))
        began_s = self._world.clock_s()
        try:
            self._world.at_work(calls.work, 0)
            held = self._find(kind, calls)
            if held is None:
                return CallsDone(calls.work, (), needs_state=True)
            results = self._run_batch(kind, calls, held)
        except (Misfit, ObjectError, TooLarge, Unfit) as error:
            self._show(error, f"loading {kind.made.__name__} {calls.target.key!r}")
            return _refused(calls, problem_of(error, kind.made.__name__))
        held.cache_tag = self._last_cache_tag = self._last_cache_tag + 1
        self._keep(calls.target, held)
        state = held.data if any(result.has_changed for result in results) else None
        took_s = self._world.clock_s() - began_s
        return CallsDone(calls.work, tuple(results), state, took_s=took_s, cache_tag=held.cache_tag)

    def _run_batch(self, kind: Kind[Any], calls: Calls, held: _Held) -> list[Called]:
        """Run the longest prefix of the batch that behaves as if each call were committed before the next one.

        A call can observe two effects of a commit besides the state: the new revision, and the cancellation of its own
        task.  The batch ends before such a call.  The first call always runs.
        """
        results: list[Called] = []
        revision: int | PendingRevision = calls.revision
        replaced_tasks: set[str] = set()
        for number, call in enumerate(calls.calls):
            if call.task_name and call.task_name in replaced_tasks:
                break
            self._world.at_work(calls.work, number)  # each has the whole limit
            called = self._call(kind, calls.target, held, call, revision)
            if called is None:
                break
            results.append(called)
            if called.has_changed and isinstance(revision, int):
                revision = PendingRevision()
            if called.later:
                replaced_tasks.update([later.name for later in called.later])
        return results

    def _find(self, kind: Kind[Any], calls: Calls) -> _Held | None:
        """None where the node has to send the state.  Raises Misfit and ObjectNotFound."""
        held = self._held.pop(calls.target, None)
        if held is not None:
            self._held_bytes -= len(held.data)
        if calls.state is None and calls.revision:
            if held is None or held.cache_tag != calls.cache_tag:
                return None
            if kind.has_mutable_fields and not held.is_unchanged(kind):
                held.now = kind.read(calls.target.key, calls.revision, held.data)
            return held
        if calls.state is not None:
            now = kind.read(calls.target.key, calls.revision, calls.state)
        elif kind.has_defaults:
            now = kind.blank(calls.target.key)
        else:
            raise ObjectNotFound(f"{kind.made.__name__} {calls.target.key}")
        return _Held(now, kind.write(now))

    def _keep(self, target: ObjectName, held: _Held) -> None:
        self._held[target] = held
        self._held_bytes += len(held.data)
        while len(self._held) > MAX_HELD or self._held_bytes > MAX_HELD_BYTES:
            oldest = next(iter(self._held))
            self._held_bytes -= len(self._held.pop(oldest).data)

    def _call(
        self, kind: Kind[Any], target: ObjectName, held: _Held, call: Call, revision: int | PendingRevision
    ) -> Called | None:
        """Run one call.  Return None, and leave the state unchanged, if the call read a pending revision."""
        if not call.method:
            try:
                return Called(kind.as_json(held.now))
            except (TypeError, ValueError, RecursionError) as error:
                self._show(error, f"reading {kind.made.__name__} {target.key!r}")
                why = f"{kind.made.__name__} {target.key} has no JSON form; {SEE_LOG}"
                return Called(problem=Problem("failed", type(error).__name__, why))
        what = f"{kind.made.__name__}.{call.method}"
        method = kind.methods.get(call.method)
        if method is None:
            try:
                method = kind.private_method(call.method)  # from a task: the frontend refuses these names
            except TypeError:
                return Called(problem=unknown(f"{kind.made.__name__} has no method {call.method}", kind.methods))
        try:
            args, kwargs = method.read(call.arguments)
        except BaseException as error:
            return Called(problem=self._argument_problem(error, what, method))
        held.now._revision = revision
        threads, references = threading.active_count(), sys.getrefcount(held.now)
        try:
            answer = method.answer(method.run(held.now, *args, **kwargs))
            data = kind.write(held.now)
            asked = asked_by(held.now)
            if isinstance(revision, PendingRevision) and revision.was_read:
                raise RevisionNotAssigned  # the method caught the first one
        except BaseException as error:  # of the user's code, which may even say sys.exit()
            if isinstance(revision, PendingRevision) and revision.was_read:
                held.now = kind.read(target.key, 0, held.data)
                return None
            is_crowded = isinstance(error, MemoryError) and bool(self._held)
            if not is_crowded:
                self._show(error, f"{what} of {target.key!r}")
            held.now = kind.read(target.key, 0, held.data)
            if is_crowded:
                # What is kept of other objects may have been in the way.
                traceback.clear_frames(error.__traceback__)
                self._held, self._held_bytes = {}, 0
                return self._call(kind, target, held, call, revision)
            return Called(problem=problem_of(error, what))
        has_changed = data != held.data
        held.data = data
        if threading.active_count() > threads or sys.getrefcount(held.now) > references:
            # A thread that the method has left may change its object any time, as may who finds it in a global dict.
            # Nobody shall see that.
            held.now = kind.read(target.key, 0, data)
        return Called(answer, None, has_changed, self._dated(asked) if asked else ())

    def _argument_problem(self, error: BaseException, what: str, function: Function) -> Problem:
        """Return the response for arguments that did not decode.  Decoding runs user code, such as `__post_init__`."""
        if isinstance(error, msgspec.DecodeError | UnicodeDecodeError | RecursionError):
            return invalid(error, what, function)
        self._show(error, f"decoding the arguments of {what}")
        return problem_of(error, what)

    def _dated(self, asked: list[Asked]) -> tuple[Later, ...]:
        now_ms = self._world.now_ms()
        return tuple(msgspec.structs.replace(one.what, at_ms=now_ms + int(one.after_s * 1000)) for one in asked)

    # --- transactions ------------------------------------------------------------------------

    async def _run(self, run: Run) -> None:
        function = self._code.transactions.get(run.transaction)
        if function is None:
            problem = unknown(f"there is no transaction {run.transaction}", self._code.transactions)
            self._tell(RunDone(run.work, problem=problem))
            return
        try:
            args, kwargs = function.read(run.arguments)
        except BaseException as error:
            self._tell(RunDone(run.work, problem=self._argument_problem(error, run.transaction, function)))
            return
        known = {state.target: state for state in run.states}
        pending = PendingRevision()
        transaction = Transaction(partial(self._read, run.work, known), self._new_key, pending)
        try:
            answer = function.answer(await function.run(transaction, *args, **kwargs))
            done = RunDone(
                run.work, answer, None, transaction.collect_writes(), self._dated(transaction.collect_tasks())
            )
        except GeneratorExit:
            raise  # the coroutine is being garbage collected, so there is no event loop to respond on
        except BaseException as error:  # as above
            if isinstance(error, asyncio.CancelledError) and self._running.get(run.work) is not asyncio.current_task():
                raise  # nobody waits for it
            if not pending.was_read:
                self._show(error, run.transaction)
            done = RunDone(run.work, problem=problem_of(error, run.transaction))
        if pending.was_read:
            done = RunDone(run.work, needs_revision=True)
        unread = tuple([state.target for state in run.states if not transaction.has_read(state.target)])
        self._tell(msgspec.structs.replace(done, unread=unread) if unread else done)

    async def _read(self, work: int, known: dict[ObjectName, State], target: ObjectName) -> State:
        if target in known:
            return known[target]
        place = (work, target)
        if place not in self._reading:
            self._reading[place] = asyncio.get_running_loop().create_future()
            self._tell(Read(work, target))
        try:
            return await self._reading[place]
        finally:
            self._reading.pop(place, None)

    def _show(self, error: BaseException, what: str) -> None:
        """In the node's log, for the author of the code."""
        if isinstance(error, MemoryError):
            self.was_short_of_memory = True
            traceback.clear_frames(error.__traceback__)  # they hold what the code has got, and we need some
        if not isinstance(error, ObjectError):
            _log.error("%s failed", what, exc_info=error)

    def _new_key(self) -> str:
        """Grows with time, so a list of objects is in the order in which they were made."""
        number = self._world.now_ms() << 35 | self._world.random_bits(35)
        return "".join(_DIGITS[number >> shift & 31] for shift in range(75, -1, -5))


class _Watched(Coroutine[Any, Any, None]):
    """Tells before each step and after it: a transaction that waits holds nobody up."""

    def __init__(self, inner: Coroutine[Any, Any, None], at_work: Callable[[int, int], None], work: int) -> None:
        self._inner = inner
        self._at_work = at_work
        self._work = work

    def send(self, value: Any) -> Any:
        self._at_work(self._work, 0)
        try:
            return self._inner.send(value)
        finally:
            self._at_work(0, 0)

    def throw(self, *error: Any) -> Any:
        self._at_work(self._work, 0)
        try:
            return self._inner.throw(*error)
        finally:
            self._at_work(0, 0)

    def close(self) -> None:
        self._inner.close()

    def __await__(self) -> Generator[Any, Any, None]:
        return self._inner.__await__()


def _refused(calls: Calls, problem: Problem) -> CallsDone:
    return CallsDone(calls.work, (Called(problem=problem),) * len(calls.calls))
