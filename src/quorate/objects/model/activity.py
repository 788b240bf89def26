"""Defines `quorate.activity`, which marks a function with side effects that runs as an object's task or as a job."""

from __future__ import annotations

import inspect
import re
import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, TypeVar, cast, overload

from quorate.common.duration import Duration, to_seconds
from quorate.common.retry_policy import DEFAULT_ATTEMPTS, DEFAULT_BACKOFF, Backoff, RetryPolicy
from quorate.objects.model.base import (
    ACTIVITY_ATTR,
    ACTIVITY_NAME_ATTR,
    IN_OBJECT_CODE,
    UnsupportedOperation,
    is_transaction,
)
from quorate.objects.protocol.messages import ActivityOptions
from quorate.values.schema import wraps_with_hints

F = TypeVar("F", bound=Callable[..., Any])

MAX_TIMEOUT_S: Final = 7 * 86_400
MAX_CONCURRENCY: Final = 256
MAX_KEEP_RESULT_S: Final = 366 * 86_400


@dataclass(frozen=True, slots=True)
class ActivityInfo:
    """Describes the attempt that an activity is running. `quorate.current_activity` returns it."""

    idempotency_key: str
    """The ID of the task or job. It is the same for all attempts, so another system can detect duplicates with it."""
    attempt: int
    """The number of this attempt, starting at 1."""
    token: int = 0
    """A job's fencing token, which is greater than those of its earlier attempts. It is 0 for an object's task."""


CURRENT_ACTIVITY: Final[ContextVar[ActivityInfo]] = ContextVar("quorate_activity")

IS_METHOD_WORKER: Final = threading.Event()
"""Set in a worker process unless it runs activities. It applies to threads that did not inherit `IN_OBJECT_CODE`."""


def current_activity() -> ActivityInfo:
    """Return the idempotency key, the attempt number and the fencing token of the running activity.

    Raises:
        RuntimeError: The caller is not an activity that runs as a task or job.

    Example:
        ```python
        payments.charge(cents, idempotency_key=quorate.current_activity().idempotency_key)
        ```
    """
    try:
        return CURRENT_ACTIVITY.get()
    except LookupError:
        raise RuntimeError("current_activity() works only in an activity that runs as a task or job") from None


@overload
def activity(function: F, /) -> F: ...


@overload
def activity(
    *,
    name: str | None = None,
    attempts: int | None = DEFAULT_ATTEMPTS,
    backoff: Backoff = DEFAULT_BACKOFF,
    timeout: Duration = 30,
    concurrency: int | None = None,
    keep_result: Duration | None = None,
) -> Callable[[F], F]: ...


def activity(
    function: F | None = None,
    /,
    *,
    name: str | None = None,
    attempts: int | None = DEFAULT_ATTEMPTS,
    backoff: Backoff = DEFAULT_BACKOFF,
    timeout: Duration = 30,
    concurrency: int | None = None,
    keep_result: Duration | None = None,
) -> F | Callable[[F], F]:
    """Mark a blocking or async function as an activity, which may have side effects such as charging a card.

    A client submits it as a job with `queue.submit(function, ...)`, and `quorate worker` runs it. Or an object's method
    schedules it with `self.later().run(function, ...)`, and receives its result through `then`. It then runs after the
    method's commit, in another process than the methods. Either way it may run more than once, so make it idempotent.

    An `ObjectError`, such as `PermanentError`, is a final failure. It declares that the attempt had no effect, unless
    it comes from a call through `quorate.Objects`. Any other exception, a timeout or a crash causes a retry.

    Args:
        function: A function with annotated parameters. Its arguments and its result must be encodable as JSON, and the
            result is limited to 1 MiB. For a job, the arguments and a kept result are limited to 256 KiB each.
        name: The name under which tasks and jobs store the activity, such as `"billing.charge"`. It must be unique in
            the loaded code. The default is the function's name.
        attempts: The maximum number of attempts, including the first, 5 by default. `None` retries without limit.
        backoff: The delays between attempts. By default, they double from one second to one hour, with jitter.
        timeout: Seconds or a `timedelta` that one attempt may take, up to seven days.
        concurrency: The maximum number of attempts that run at the same time on one node or worker, up to 256. By
            default, a node runs 16, and a worker runs as many as its `--concurrency` allows.
        keep_result: Seconds or a `timedelta` for which the cluster keeps the result of a job, up to a year. By default,
            the result is discarded. This does not apply to an object's task.

    Returns:
        A function that a test or another activity can call. In a method or transaction, a call raises `TypeError`.

    Raises:
        TypeError: The function is a generator, a method or a transaction, or `backoff` is not a `quorate.Backoff`.
        ValueError: An option is out of range.

    Example:
        ```python
        @quorate.activity(attempts=5, timeout=30)
        def charge(order: str, cents: int) -> str:
            return payments.charge(cents, idempotency_key=order).id
        ```
    """
    timeout_s, keep_result_s = to_seconds(timeout), to_seconds(keep_result)
    if name is not None and not (isinstance(name, str) and re.fullmatch(r"[\w.:-]{1,200}", name)):
        raise ValueError(f"activity(name={name!r}): expected 1 to 200 letters, digits and characters of `_.:-`")
    RetryPolicy(attempts, backoff)  # validates both
    if not isinstance(timeout_s, int | float) or not 0 < timeout_s <= MAX_TIMEOUT_S:
        raise ValueError(f"activity(timeout={timeout!r}): expected more than 0 and at most {MAX_TIMEOUT_S} seconds")
    if concurrency is not None and (type(concurrency) is not int or not 1 <= concurrency <= MAX_CONCURRENCY):
        raise ValueError(f"activity(concurrency={concurrency!r}): expected an integer from 1 to {MAX_CONCURRENCY}")
    if keep_result_s is not None and not (
        type(keep_result_s) in (int, float) and 0 < keep_result_s <= MAX_KEEP_RESULT_S
    ):
        raise ValueError(
            f"activity(keep_result={keep_result!r}): expected seconds or a timedelta, above 0 and up to a year"
        )
    options = ActivityOptions(attempts, float(timeout_s), concurrency, backoff, float(keep_result_s or 0))

    def mark(function: F) -> F:
        _check_function(function)
        function = _refuse_in_object_code(function)
        setattr(function, ACTIVITY_NAME_ATTR, name or function.__name__)
        setattr(function, ACTIVITY_ATTR, options)
        return function

    return mark if function is None else mark(function)


def _refuse_in_object_code(function: F) -> F:
    """Wrap an activity. The wrapper is never `async`, because a method cannot await it and would see no error."""

    @wraps_with_hints(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if IN_OBJECT_CODE.get(IS_METHOD_WORKER.is_set()):
            name = function.__name__
            raise UnsupportedOperation(
                f"the activity {name} cannot be called directly, because a method or transaction may run several "
                f"times: write self.later().run({name}, ...) or t.later().run({name}, ...)"
            )
        return function(*args, **kwargs)

    if inspect.iscoroutinefunction(function):
        inspect.markcoroutinefunction(call)
    return cast(F, call)


def _check_function(function: object) -> None:
    if not inspect.isfunction(function) or not function.__name__.isidentifier():
        raise TypeError(f"@quorate.activity takes a function defined with `def`, and options by name, not {function!r}")
    name = function.__qualname__
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{name}: an activity returns one result, so it cannot use `yield`")
    if is_transaction(function) or "self" in inspect.signature(function).parameters:
        raise TypeError(f"{name}: an activity cannot access objects, so it cannot be a method or a transaction")
