"""Runs single attempts of activities and outbound HTTP requests, and reports whether they may have taken effect.

In production, this code runs in an activity process (`objects.supervision.activity_pool`). The node decides about
retries. Only the activity's own `ObjectError`, a 4xx response or a failure before the start proves that an attempt had
no effect: a client library reports a lost response with an ordinary exception.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from quorate.common.runtime.loop_thread import call_soon_if_open
from quorate.common.security.outbound_policy import DestinationRefused
from quorate.common.text import get_logger
from quorate.errors import ObjectError
from quorate.objects.model.activity import CURRENT_ACTIVITY, ActivityInfo
from quorate.objects.model.errors import SEE_LOG, describe_cause, describe_traceback, problem_from_exception
from quorate.objects.model.json_values.encoder import has_hidden_values
from quorate.objects.model.outbound import Secret, decode_headers
from quorate.objects.model.reflection import RemoteFunction
from quorate.objects.protocol.messages import (
    MAX_ERROR_CHARS,
    MAX_JOB_RESULT_BYTES,
    MAX_RESULT_BYTES,
    NOT_STARTED,
    ActivityResult,
    OutboundRequest,
    Problem,
    RunActivity,
    failed_result,
    timeout_result,
)
from quorate.objects.worker.outbound import OutboundError, OutboundResponse, check_host
from quorate.objects.worker.threads import BUSY_THREADS, ActivityThreads
from quorate.values.models import DEFAULTED_MEMBER

_log = get_logger(__name__)

CANCELLATION_TIMEOUT_S: Final = 1.0
"""An async activity counts as stuck if it has not ended this long after its timeout."""
BLOCKED_AFTER_S: Final = 1.5
"""The shared event loop counts as blocked if an async activity has not started after this long."""
START_POLL_S: Final = 0.1
MAX_DETAILS_BYTES: Final = 64 << 10
_RETRYABLE_STATUSES: Final = frozenset({408, 425, 429, *range(500, 1000)})
_AMBIGUOUS_STATUSES: Final = frozenset({302, 303, *range(500, 1000)})
"""A server may send these after it has processed the request."""


class ActivityAttempt:
    """One execution of a user's activity, with its timeout.

    The worker's event loop holds the attempt's only timer, and sends its result. A task there, or a second timer on the
    loop of async activities, would cost more than a short function does.
    """

    def __init__(
        self,
        request: RunActivity,
        activity: RemoteFunction,
        call: Callable[[], Any],
        respond: Callable[[ActivityResult], None],
    ) -> None:
        """`call` calls the activity's function with its arguments, unless a test has replaced the function."""
        self._request: Final = request
        self._activity: Final = activity
        self._call = call
        self._respond: Final = respond
        self._loop: Final = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        """None once the attempt has a result."""
        self._task: asyncio.Task[Any] | None = None
        self._task_start_s = 0.0
        """By the clock of the task's loop."""
        self._start_permit: Final = threading.Lock()
        """Acquired either to start the task, or to report that it never will start."""
        self._busy_threads: Final[set[int]] = set()
        self._is_expired = False
        self._was_cancelled = False
        """Whether the timeout has reached the task. An error that the function raises before then is its own."""

    def start(self, threads: ActivityThreads | None, *, is_async: bool) -> None:
        """Run the function in another thread, or in this one if `threads` is None."""
        request = self._request
        CURRENT_ACTIVITY.set(ActivityInfo(request.task_id, request.attempt, request.token))
        try:
            if is_async:
                self._set_timer(min(request.timeout_s, START_POLL_S), self._check_start, self._loop.time())
                self._start_task(threads)
                return
            self._set_timer(request.timeout_s, self._expire)
            if threads is None:
                self._on_return(threads, self._start)
            else:
                threads.call(self._block).add_done_callback(lambda done: self._on_return(threads, done.result))
        except (MemoryError, RuntimeError) as error:
            self._report(self._lacks_resources(error))

    def _lacks_resources(self, error: Exception) -> ActivityResult:
        request = self._request
        _log.error("cannot start a thread for %s: %s", request.task_label, error)
        problem = problem_from_exception(MemoryError(), request.activity)
        if request.is_job:  # No memory limit applies.
            problem = Problem("failed", type(error).__name__, f"the process is out of threads or memory: {error}")
        return failed_result(request.work_id, problem, outcome_unknown=True, is_stuck=True)

    def _block(self) -> ActivityResult | Awaitable[Any]:
        """Call the function in a thread of the pool."""
        _close_old_django_connections()
        started = self._start()
        _close_old_django_connections()
        return started

    def _start(self) -> ActivityResult | Awaitable[Any]:
        try:
            value = self._call()
        except BaseException as error:  # user code may raise anything, including SystemExit
            return self._fail(error)
        return value if value is not None and inspect.isawaitable(value) else self._succeed(value)

    def _on_return(self, threads: ActivityThreads | None, get: Callable[[], ActivityResult | Awaitable[Any]]) -> None:
        try:
            if isinstance(started := get(), ActivityResult):
                self._report(started)
            elif not self._is_expired:  # A decorator can make an async function look like a blocking one.
                self._call = lambda: started
                self._start_task(threads)
        except (MemoryError, RuntimeError) as error:
            self._report(self._lacks_resources(error))

    def _start_task(self, threads: ActivityThreads | None) -> None:
        if threads is None:
            self._loop.create_task(self._run_async())
        else:
            threads.start(self._run_async)

    async def _run_async(self) -> None:
        if not self._start_permit.acquire(blocking=False):
            return
        self._task_start_s = asyncio.get_running_loop().time()
        self._task = asyncio.current_task()
        BUSY_THREADS.set(self._busy_threads)
        try:
            result = await self._await_function()
        except MemoryError as error:
            result = self._lacks_resources(error)
        call_soon_if_open(self._loop, partial(self._report, result))

    async def _await_function(self) -> ActivityResult:
        try:
            value = await _reconnect_django_on_error(self._call())
        except GeneratorExit:
            raise  # the coroutine is being garbage collected
        except BaseException as error:
            is_cancelled = isinstance(error, asyncio.CancelledError) and self._task and self._task.cancelling()
            if not self._was_cancelled and not is_cancelled:
                return self._fail(error)
            where = describe_traceback(error) if self._request.is_job else ""
            return timeout_result(self._request, is_stuck=bool(self._busy_threads), traceback=where)
        return self._succeed(value)

    def _set_timer(self, delay_s: float, callback: Callable[..., None], *args: object) -> None:
        self._timer = self._loop.call_later(delay_s, callback, *args)

    def _check_start(self, submitted_s: float) -> None:
        """Wait for an async function to start. Its timeout does not include the wait."""
        if self._task is not None:
            self._set_timer(self._task_start_s + self._request.timeout_s - self._task.get_loop().time(), self._expire)
        elif self._loop.time() < submitted_s + BLOCKED_AFTER_S or not self._start_permit.acquire(blocking=False):
            self._set_timer(START_POLL_S, self._check_start, submitted_s)
        else:
            message = "an async activity is blocking the event loop: define it with `def`, or use asyncio.to_thread"
            problem = Problem(NOT_STARTED, "NotStarted", message)
            self._report(failed_result(self._request.work_id, problem, is_stuck=True))

    def _expire(self) -> None:
        self._is_expired = True
        self._start_permit.acquire(blocking=False)
        stuck = timeout_result(self._request, is_stuck=True)
        if self._task is None:
            self._report(stuck)
        else:
            call_soon_if_open(self._task.get_loop(), partial(self._cancel, self._task))
            self._set_timer(CANCELLATION_TIMEOUT_S, self._report, stuck)

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        self._was_cancelled = True
        task.cancel()

    def _report(self, result: ActivityResult) -> None:
        """Send the first result. For a job that was reported as stuck, also tell the pool when it has ended."""
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.cancel()
            self._respond(result)
        elif self._request.is_job and not self._busy_threads:
            self._respond(timeout_result(self._request, is_stuck=False))

    def _fail(self, error: BaseException) -> ActivityResult:
        request, is_final = self._request, isinstance(error, ObjectError)
        if not is_final or request.is_job:
            _log.error(
                "attempt %d of the activity %s failed in %s",
                request.attempt,
                request.activity,
                request.task_label,
                exc_info=error,
            )
        problem = _limit_details(problem_from_exception(error, request.activity))
        is_stuck = isinstance(error, MemoryError)  # The process may still hold the memory.
        is_unknown = not is_final or _comes_from_client(error)
        if request.is_job:
            fields = {"is_final": is_final, "outcome_unknown": is_unknown, "is_stuck": is_stuck}
            problem = Problem("failed", problem.name, describe_cause(error))
            path = f"{type(error).__module__}.{type(error).__qualname__}"[:MAX_ERROR_CHARS]
            return failed_result(
                request.work_id, problem, traceback=describe_traceback(error), error_class=path, **fields
            )
        return ActivityResult(request.work_id, b"", problem, is_final, outcome_unknown=is_unknown, is_stuck=is_stuck)

    def _succeed(self, value: Any) -> ActivityResult:
        request = self._request
        if not request.needs_result:
            return ActivityResult(request.work_id)
        try:
            encoded = self._activity.encode_result(value, for_callback=True)
            is_secret = "pydantic" in sys.modules and has_hidden_values(value)
        except BaseException as error:  # encoding runs user code
            _log.error("%s returned an invalid result", request.task_label, exc_info=error)
            detail = describe_cause(error) if request.is_job else SEE_LOG
            message = f"the result of {request.activity} is not JSON of its declared type; {detail}"
            return _unusable_result(
                request.work_id, Problem("failed", "InvalidResult", message, cause=describe_cause(error))
            )
        if len(encoded) > (limit_bytes := MAX_JOB_RESULT_BYTES if request.is_job else MAX_RESULT_BYTES):
            return _oversized_result(
                request.work_id, f"the result of {request.activity} has {len(encoded)} bytes, and", limit_bytes
            )
        return ActivityResult(request.work_id, encoded, is_secret=is_secret)


def _comes_from_client(error: BaseException) -> bool:
    """Return whether `quorate.Objects` raised the error, which then describes one request and not the whole attempt.

    The client cannot mark the error, because its class and attributes belong to the application.
    """
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
    return any(name.startswith("quorate.client.objects.") for name in modules)


def _close_old_django_connections() -> None:
    """Do what Django does around a request. Otherwise, this thread would keep a broken connection forever."""
    if (database := sys.modules.get("django.db")) is not None:
        with suppress(Exception):  # Django may not be configured, and the attempt's result must not be lost.
            database.close_old_connections()


async def _reconnect_django_on_error(awaitable: Awaitable[Any]) -> Any:
    """Await an activity. Django's async queries share one connection, so it is only closed after a database error."""
    try:
        return await awaitable
    except Exception as error:
        if isinstance(error, getattr(sys.modules.get("django.db"), "Error", ())):
            await sys.modules["asgiref.sync"].sync_to_async(_close_old_django_connections)()
        raise


async def send_outbound(
    request: OutboundRequest, post: Callable[[OutboundRequest], Awaitable[OutboundResponse]]
) -> ActivityResult:
    """Run one attempt of the built-in activity behind `later().post()`."""
    work_id = request.work_id
    try:
        check_host(request)
        status, body = await post(request)
    except DestinationRefused as error:
        return ActivityResult(work_id, problem=Problem("failed", "DestinationRefused", str(error)), is_final=True)
    except OutboundError as error:
        problem = Problem("failed", "NoResponse", str(error))
        return ActivityResult(work_id, problem=problem, outcome_unknown=error.may_have_arrived)
    except (MemoryError, RuntimeError) as error:
        # User code has left no memory for another thread.
        _log.error("%s: cannot send the request: %s", request.task_label, error)
        problem = problem_from_exception(MemoryError(), "the request")
        return ActivityResult(work_id, problem=problem, outcome_unknown=True, is_stuck=True)
    # The server could repeat a secret in its response.
    is_secret = any(isinstance(value, Secret) for value in decode_headers(request.headers).values())
    value = _body_as_json(body)
    if 200 <= status < 300:
        if request.needs_result and len(value) > MAX_RESULT_BYTES:
            return _oversized_result(work_id, "the response")
        # The callback is a task, which would trust this member. Encoding again removes any escapes from its name.
        if request.needs_result and f'"{DEFAULTED_MEMBER}":'.encode() in msgspec.json.encode(
            msgspec.json.decode(value)
        ):
            message = f"the response has the reserved member `{DEFAULTED_MEMBER}`"
            return _unusable_result(work_id, Problem("failed", "InvalidResult", message))
        return ActivityResult(work_id, value if request.needs_result else b"", is_secret=is_secret)
    details = b'{"status":%d,"body":%s}' % (status, value if len(value) <= MAX_DETAILS_BYTES else b"null")
    problem = Problem("failed", "HTTPError", f"the server responded with status {status}", details)
    is_final, is_unknown = status not in _RETRYABLE_STATUSES, status in _AMBIGUOUS_STATUSES
    return ActivityResult(work_id, b"", problem, is_final, outcome_unknown=is_unknown, is_secret=is_secret)


def _body_as_json(body: bytes) -> bytes:
    """Return a JSON body unchanged, any other as a JSON string, and an empty one as null."""
    with suppress(msgspec.DecodeError, RecursionError):
        msgspec.json.decode(body)
        return body
    return msgspec.json.encode(body.decode(errors="replace") or None)


def _limit_details(problem: Problem) -> Problem:
    details = problem.details if len(problem.details) <= MAX_DETAILS_BYTES else b"{}"
    return msgspec.structs.replace(problem, message=problem.message[:MAX_DETAILS_BYTES], details=details)


def _oversized_result(work_id: int, subject: str, limit_bytes: int = MAX_RESULT_BYTES) -> ActivityResult:
    message = f"{subject} exceeds the limit of {limit_bytes} bytes: store large data elsewhere, and return its key"
    return _unusable_result(work_id, Problem("too_large", "TooLarge", message))


def _unusable_result(work_id: int, problem: Problem) -> ActivityResult:
    """Fail an attempt that has taken effect. A retry would repeat the effect, only to return the same result."""
    return failed_result(work_id, problem, is_final=True, outcome_unknown=True)
