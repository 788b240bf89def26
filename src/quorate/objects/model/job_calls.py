"""Encodes the calls of activities that run as jobs of a queue, and defines `quorate.periodic`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

from quorate.common.cron import CronSchedule
from quorate.objects.model.activity import F
from quorate.objects.model.base import (
    ACTIVITY_ATTR,
    ACTIVITY_NAME_ATTR,
    SCHEDULES_ATTR,
    is_activity,
    reject_wrapped_activity,
)
from quorate.objects.model.deferred_calls import bind_arguments, cached_remote_function
from quorate.objects.model.json_values.encoder import has_hidden_values
from quorate.objects.protocol.messages import ActivityOptions, JobSchedule


def job_options(function: Callable[..., Any]) -> ActivityOptions:
    """Return the options of an activity. Raises `TypeError` for any other function."""
    if not is_activity(function):
        reject_wrapped_activity(function)
        raise TypeError(f"{getattr(function, '__name__', function)!r} is not decorated with @quorate.activity")
    return cast(ActivityOptions, getattr(function, ACTIVITY_ATTR))


def encode_job_call(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[str, bytes, bool]:
    """Return the activity's name, its arguments as JSON, and whether they contain secrets that listings must hide.

    Raises:
        TypeError: The function is not an activity, or the arguments do not match its signature or annotations.
    """
    job_options(function)
    remote = cached_remote_function(function, function.__name__)
    try:
        by_name = bind_arguments(function, args, kwargs)
        arguments = remote.encode_arguments(by_name, must_decode=True)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise TypeError(f"{function.__qualname__}: {error}") from error
    is_secret = "pydantic" in sys.modules and (remote.has_hidden_parameters or has_hidden_values(by_name))
    return getattr(function, ACTIVITY_NAME_ATTR), arguments, is_secret


def decode_job_result(function: Callable[..., Any], data: bytes) -> Any:
    """Convert the JSON of a result to the activity's return type. Raises `ValueError` if it does not match."""
    job_options(function)
    return cached_remote_function(function, function.__name__).decode_task_result(data)


def periodic(
    expression: str,
    *,
    queue: str = "default",
    timezone: str = "UTC",
    arguments: Mapping[str, Any] | None = None,
    name: str | None = None,
) -> Callable[[F], F]:
    """Submit an activity as a job on a cron schedule. Write it above `@quorate.activity`, once for each schedule.

    Of the workers that load the function and serve the queue, one submits each run. Times that pass while no worker
    runs become one job.

    Args:
        expression: Five fields, six fields that start with the second, or a nickname such as `@daily`.
        queue: The name of the queue that receives the jobs.
        timezone: An IANA name such as `Europe/Berlin`.
        arguments: The function's arguments, by parameter name.
        name: Identifies the schedule within its queue. The default is the activity's name.

    Raises:
        ValueError: The expression, the time zone or a name is invalid.
        TypeError: The function is not an activity, or the arguments do not match its parameters.

    Example:
        ```python
        @quorate.periodic("0 3 * * *", queue="emails", timezone="Europe/Berlin")
        @quorate.activity
        def send_digest() -> None: ...
        ```
    """
    CronSchedule(expression, timezone)  # validates both
    for option, text in {"queue": queue, "name": queue if name is None else name}.items():
        if not isinstance(text, str) or not text or not text.isprintable():
            raise ValueError(f"periodic({option}={text!r}): expected a string of one or more printable characters")
    if not isinstance(arguments, Mapping | None):
        raise TypeError(f"periodic(arguments=...): expected a dict by parameter name, not a {type(arguments).__name__}")

    def mark(function: F) -> F:
        if not is_activity(function):
            raise TypeError(
                f"{getattr(function, '__name__', function)}: write @quorate.periodic above @quorate.activity"
            )
        activity, encoded, is_secret = encode_job_call(function, (), arguments or {})
        schedule = JobSchedule(name or activity, activity, expression, timezone, queue, encoded, is_secret)
        setattr(function, SCHEDULES_ATTR, (schedule, *getattr(function, SCHEDULES_ATTR, ())))
        return function

    return mark
