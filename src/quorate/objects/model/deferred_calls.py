"""Implements `later`, which schedules durable calls and HTTP posts, and encodes calls as a URL path and JSON."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from typing import Any, Concatenate, Final, ParamSpec, TypeVar
from urllib.parse import quote

import msgspec

from quorate.errors import InvalidCommand
from quorate.objects.model.base import OWNER_ATTR, PendingTask, UnsupportedOperation, is_transaction
from quorate.objects.model.outbound import Secret, encode_headers, host_of
from quorate.objects.model.pydantic_json import (
    check_same_classes,
    encode_finite,
    encode_input,
    encode_result,
    has_hidden_values,
)
from quorate.objects.model.reflection import RemoteFunction, object_type_of
from quorate.objects.protocol.messages import HIDDEN_ARGUMENTS, TaskSpec

P = ParamSpec("P")
O = TypeVar("O")  # noqa: E741

MAX_KEY_BYTES: Final = 1024
"""The maximum size of an object's key in UTF-8."""
MAX_TASKS_PER_COMMIT: Final = 1_000
"""The maximum number of tasks that one method or transaction may schedule."""


def build_path(*parts: str) -> str:
    """Join the parts into a path such as `/stock/apples/add`.

    Each is percent-encoded, so it may contain any character.
    """
    return "".join(f"/{quote(part, safe='')}" for part in parts)


def validate_key(cls: type, key: object) -> str:
    """Return `key` if it is a valid key for an object of `cls`, and raise `InvalidCommand` otherwise."""
    if not isinstance(key, str):
        raise InvalidCommand(f"the key of a {cls.__name__} must be a string: use {str(key)!r}, not {key!r}")
    try:
        size_bytes = len(key.encode())
    except UnicodeEncodeError as error:
        raise InvalidCommand(f"the key of a {cls.__name__} must be encodable as UTF-8, got {key!r}") from error
    if not 0 < size_bytes <= MAX_KEY_BYTES:
        raise InvalidCommand(f"the key of a {cls.__name__} must be 1 to {MAX_KEY_BYTES} bytes long, not {size_bytes}")
    return key


def encode_call(method: Callable[..., Any], key: str, args: Any, kwargs: Any) -> tuple[str, bytes]:
    """Return the path and JSON body for a call such as `call(Stock.take, "apples", 3)`.

    Raises:
        InvalidCommand: The method, the key or the arguments are invalid.
    """
    owner = getattr(method, OWNER_ATTR, None)
    name = getattr(method, "__name__", repr(method))
    if owner is None:
        raise InvalidCommand(f"{name} is not a method of a quorate.Object subclass: pass a method such as Stock.take")
    if inspect.ismethod(method):
        raise InvalidCommand(f"{name} is bound to an instance: pass {owner.__name__}.{name} instead")
    if not isinstance(key, str) or not key:
        raise InvalidCommand(
            f"{owner.__name__}.{name} needs the object's key as its first argument, as in ('apples', 3)"
        )
    if name.startswith("_"):
        try:
            object_type_of(owner).private_method(name)
        except TypeError as error:
            raise InvalidCommand(str(error)) from error
    return build_path(object_type_of(owner).name, validate_key(owner, key), name), encode_arguments(
        method, key, args, kwargs
    )


def encode_transaction(function: Callable[..., Any], args: Any, kwargs: Any) -> tuple[str, bytes]:
    """Return the path and JSON body for a transaction such as `run(place_order, "ann")`.

    Raises:
        InvalidCommand: The function is not a transaction, or the arguments are invalid.
    """
    if not is_transaction(function):
        raise InvalidCommand(f"{getattr(function, '__name__', function)!r} is not decorated with @quorate.transaction")
    return build_path(function.__name__), encode_arguments(function, None, args, kwargs)


def encode_arguments(function: Callable[..., Any], first_arg: Any, args: Any, kwargs: Any) -> bytes:
    """Encode the arguments as a JSON object, keyed by parameter name.

    `first_arg` is a placeholder for `self` or the `Transaction`, and is omitted from the result.

    Raises:
        InvalidCommand: The arguments do not match the signature, or cannot be encoded as JSON.
    """
    try:
        bound = _cached_signature(function).bind(first_arg, *args, **kwargs).arguments
        by_name = dict([*bound.items()][1:])
        try:
            return encode_finite(by_name, None)
        except TypeError:
            return _encode_with_models(function, by_name)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidCommand(f"{function.__qualname__}: {error}") from error


def _encode_with_models(function: Callable[..., Any], by_name: dict[str, Any]) -> bytes:
    """Encode arguments that contain pydantic's types, and check that each model will arrive as its own class."""
    encoded = encode_finite(by_name, encode_input)
    with suppress(msgspec.DecodeError):  # The server reports invalid arguments.
        args, kwargs = _cached_remote_function(function, function.__name__).decode_arguments(encoded)
        check_same_classes(by_name, _cached_signature(function).bind(None, *args, **kwargs).arguments)
    return encoded


_cached_remote_function = lru_cache(maxsize=1024)(RemoteFunction)
_cached_signature = lru_cache(maxsize=1024)(inspect.signature)
"""Signatures are cached because one method may schedule a thousand calls."""


def _call_headers(args: Any, kwargs: Any) -> tuple[tuple[str, str], ...]:
    """Return the `TaskSpec.headers` of a scheduled call or transaction."""
    return (HIDDEN_ARGUMENTS,) if "pydantic" in sys.modules and has_hidden_values((args, kwargs)) else ()


class TaskBuilder:
    """Schedules or cancels a durable task: a later method call, transaction or HTTP POST.

    Returned by `Object.later` and `Transaction.later`.

    A task is committed atomically with the changes of the method or transaction that schedules it, and it survives
    restarts and leader changes. One method or transaction can schedule up to 1,000 tasks.

    Example:
        ```python
        class Cart(quorate.Object):
            items: list[str] = []

            def add(self, item: str) -> None:
                self.items.append(item)
                self.later(3600, name="expiry").call(Cart.clear, self.key)

            def check_out(self) -> None:
                self.later(name="expiry").cancel()
                self.later().post("https://example.com/orders", {"items": self.items})
                self.clear()

            def clear(self) -> None:
                self.items = []
        ```
    """

    def __init__(self, tasks: list[PendingTask], delay: float | timedelta, name: str) -> None:
        if isinstance(delay, timedelta):
            delay = delay.total_seconds()
        if not isinstance(delay, int | float) or not 0 <= delay < 1e10:
            raise ValueError(f"later({delay!r}): the delay must be a number of seconds, at least 0 and less than 1e10")
        if not isinstance(name, str):
            raise TypeError(f"later(name={name!r}): the name must be a string")
        self._tasks = tasks
        self._delay_s = delay
        self._name = name

    def call(self, method: Callable[Concatenate[O, P], Any], key: str, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Schedule a method call on this or another object. The call takes effect at most once, even if it is retried.

        Args:
            method: The method, accessed through its class, such as `Stock.add`. It may be private.
            key: The key of the target object.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Raises:
            InvalidCommand: The method or key is invalid, or the arguments do not match the signature or cannot be
                encoded as JSON.
            ValueError: Too many tasks have been scheduled.

        Example:
            ```python
            self.later(60).call(Stock.add, "apples", 3)
            ```
        """
        owner = getattr(method, OWNER_ATTR, None)
        if owner is not None and owner._quorate_is_eventual:
            raise UnsupportedOperation(
                f"{owner.__name__} is eventually consistent, so a task cannot call it: a retry would repeat the call"
            )
        self._schedule(*encode_call(method, key, args, kwargs), _call_headers(args, kwargs), method)

    def run(
        self,
        function: Callable[Concatenate[Any, P], Awaitable[Any]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Schedule a transaction. The transaction takes effect at most once, even if it is retried.

        Args:
            function: A function decorated with `@quorate.transaction`.
            *args: Positional arguments for the function, without the `Transaction`.
            **kwargs: Keyword arguments for the function.

        Raises:
            InvalidCommand: The function is not a transaction, or the arguments do not match the signature or cannot be
                encoded as JSON.
            ValueError: Too many tasks have been scheduled.

        Example:
            ```python
            self.later(60).run(place_order, "ann", "apples", 3)
            ```
        """
        self._schedule(*encode_transaction(function, args, kwargs), _call_headers(args, kwargs), function)

    def post(self, url: str, body: Any = None, headers: Mapping[str, str | Secret] | None = None) -> None:
        """Schedule an HTTP POST request to an external server.

        The request is retried with exponential backoff for about a day if no response arrives or the status is 5xx,
        408, 425 or 429. The server may therefore receive it more than once. Every attempt has the same
        `Idempotency-Key` header, so the server can detect duplicates. Redirects are not followed.

        Args:
            url: A URL that starts with `http://` or `https://`.
            body: A value to send as JSON. `None` sends an empty body.
            headers: Additional request headers. They are stored with the task, so pass credentials as a
                `quorate.Secret`. An `Idempotency-Key` replaces the generated one.

        Raises:
            ValueError: The URL or a header is invalid, or too many tasks have been scheduled.
            TypeError: The body cannot be encoded as JSON, or a header value has another type.

        Example:
            ```python
            self.later().post("https://example.com/hooks/sold-out", {"item": self.key})
            ```
        """
        host_of(url)  # validates the URL
        self._schedule(
            url,
            b"" if body is None else encode_finite(body, encode_result),
            encode_headers(headers or {}),
        )

    def cancel(self) -> None:
        """Cancel the pending task with the name that was passed to `later`, if there is one.

        Raises:
            ValueError: No name was passed to `later`.

        Example:
            ```python
            self.later(name="expiry").cancel()
            ```
        """
        if not self._name:
            raise ValueError("cancel() needs the name of a task: later(name=...).cancel()")
        self._schedule("", b"")

    def _schedule(
        self,
        url: str,
        body: bytes,
        headers: tuple[tuple[str, str], ...] = (),
        function: Callable[..., Any] | None = None,
    ) -> None:
        if len(self._tasks) >= MAX_TASKS_PER_COMMIT:
            raise ValueError(
                f"later: a method or transaction can schedule at most {MAX_TASKS_PER_COMMIT} tasks; let one of them "
                "schedule the rest"
            )
        for text in (url, self._name, *(part for header in headers for part in header)):
            text.encode()  # raise on invalid Unicode here, so that the traceback points to the user's code
        self._tasks.append(
            PendingTask(
                self._delay_s, TaskSpec(0, url, body, headers, self._name, is_timer=self._delay_s > 0), function
            )
        )
