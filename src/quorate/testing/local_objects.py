"""Helpers for unit tests without a server: they set the caller, and show an object's tasks as plain values.

Arguments and bodies are decoded from the JSON that would be committed, so a test sees what the receiver would see.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from datetime import datetime
from typing import Any
from urllib.parse import unquote

from quorate.common.duration import Duration, to_seconds
from quorate.objects.model.base import CALLER, PendingTask
from quorate.objects.model.deferred_calls import bind_arguments, without_parameter
from quorate.objects.model.object import Object
from quorate.objects.model.outbound import decode_headers
from quorate.objects.model.reflection import RemoteFunction


@contextmanager
def as_caller(name: str | None) -> Iterator[None]:
    """Make `self.caller` return `name` in the methods of local objects. Calls through a server are not affected.

    Example:
        ```python
        with as_caller("ann"):
            Account(key="savings", owner="ann").set_pin("1234")
        ```
    """
    previous = CALLER.set(name)
    try:
        yield
    finally:
        CALLER.reset(previous)


@dataclass(frozen=True, kw_only=True, repr=False)
class ScheduledTask:
    """One use of `later`: a call, a transaction, an activity, an HTTP request or a cancellation.

    Attributes that do not apply keep their defaults, so a test can compare a task with one that it constructs.
    """

    delay: Duration = 0
    """Seconds until the task is due. A `timedelta` is converted to seconds."""
    at: datetime | None = None
    """The time that was passed to `later`."""
    name: str = ""
    """The name that was passed to `later`."""
    method: Callable[..., Any] | None = None
    """The method, transaction or activity to run, such as `Stock.add`."""
    key: str = ""
    """The key of the object whose method is called."""
    arguments: dict[str, Any] = field(default_factory=dict)
    """The arguments that were passed, by parameter name and with their declared types."""
    url: str = ""
    """The URL of an HTTP request."""
    body: Any = None
    """The decoded JSON body of an HTTP request."""
    headers: dict[str, Any] = field(default_factory=dict)
    """The headers that were passed to `post`."""
    cron: str = ""
    """The cron expression that was passed to `later`."""
    timezone: str = "UTC"
    """The time zone of `cron`."""
    on_result: Callable[..., Any] | None = None
    """The first callback that was passed to `then`."""
    on_error: Callable[..., Any] | None = None
    """The failure callback that was passed to `then`."""
    callback_arguments: dict[str, Any] = field(default_factory=dict)
    """The extra arguments that were passed to `then`, by the parameter names of the first callback."""
    cancel: bool = False
    """Whether this entry cancels the pending task that has the same name."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "delay", to_seconds(self.delay))

    def __repr__(self) -> str:
        default = ScheduledTask()
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        shown = [
            f"{name}={value.__qualname__ if callable(value) else repr(value)}"
            for name, value in values.items()
            if value != getattr(default, name)
        ]
        return f"ScheduledTask({', '.join(shown)})"


def scheduled_tasks(instance: Object) -> list[ScheduledTask]:
    """Return everything that a local object has scheduled or cancelled since it was constructed, oldest first.

    The list is a history, so it includes tasks that were replaced or cancelled afterwards. Without a server, an
    exception discards neither a method's tasks nor its changes.

    Raises:
        TypeError: The arguments of a task do not have the declared types, so a server could not run it.

    Example:
        ```python
        cart = Cart(key="ann")
        cart.add("tea")
        assert scheduled_tasks(cart) == [ScheduledTask(delay=3600, name="expiry", method=Cart.clear, key="ann")]
        ```
    """
    return [_describe(type(instance), task) for task in instance._quorate_tasks]


def _describe(cls: type[Object], task: PendingTask) -> ScheduledTask:
    spec, function = task.spec, task.function
    if not spec.url:
        return ScheduledTask(name=spec.name, cancel=True)
    on_result, on_error = [
        None if callback is None else getattr(cls, unquote(callback.path.rpartition("/")[2]))
        for callback in (spec.on_result, spec.on_error)
    ]
    common = ScheduledTask(
        delay=task.delay_s,
        at=task.at,
        name=spec.name,
        cron=spec.cron,
        timezone=spec.timezone or "UTC",
        on_result=on_result,
        on_error=on_error,
    )
    if (callback := spec.on_result or spec.on_error) is not None:
        extras = _decode_arguments(without_parameter(on_result or on_error, callback.parameter), callback.arguments)
        common = replace(common, callback_arguments=extras)
    if function is None:
        body = json.loads(spec.body) if spec.body else None
        return replace(common, url=spec.url, body=body, headers=decode_headers(spec.headers))
    key = "" if (target := spec.owner(None)) is None else target.key
    return replace(common, method=function, key=key, arguments=_decode_arguments(function, spec.body))


def _decode_arguments(function: Callable[..., Any], encoded: bytes) -> dict[str, Any]:
    remote = RemoteFunction(function, function.__name__)
    try:
        args, kwargs = remote.decode_arguments(encoded, is_task=True)
    except ValueError as error:
        raise TypeError(f"the task that calls {function.__qualname__} has invalid arguments: {error}") from error
    values = bind_arguments(function, args, kwargs)
    return {name: values[name] for name in json.loads(encoded)}
