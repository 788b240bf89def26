"""A call as a path and JSON: what clients send, and what methods ask for at a later time."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from typing import Any, Concatenate, Final, ParamSpec, TypeVar
from urllib.parse import quote

import msgspec

from quorate.errors import InvalidCommand
from quorate.objects.model.base import OWNER, Asked, is_transaction
from quorate.objects.model.reflection import kind_of
from quorate.objects.protocol.messages import Later as Asking

P = ParamSpec("P")
O = TypeVar("O")  # noqa: E741

MAX_KEY_BYTES: Final = 1024
"""Of an object's key."""
MAX_LATER: Final = 1_000
"""Calls and requests that one method or transaction asks for."""


def path_of(*parts: str) -> str:
    """`/stock/apples/add`: each part may hold any character."""
    return "".join(f"/{quote(part, safe='')}" for part in parts)


def checked_key(made: type, key: object) -> str:
    """The key of an object of a class.  Raises InvalidCommand."""
    if not isinstance(key, str):
        raise InvalidCommand(f"the key of a {made.__name__} is text: {str(key)!r}, not {key!r}")
    try:
        size = len(key.encode())
    except UnicodeEncodeError as error:
        raise InvalidCommand(f"the key of a {made.__name__} is text that has a form in UTF-8, not {key!r}") from error
    if not 0 < size <= MAX_KEY_BYTES:
        raise InvalidCommand(f"the key of a {made.__name__} has from 1 to {MAX_KEY_BYTES} bytes, not {size}")
    return key


def call_request(method: Callable[..., Any], key: str, args: Any, kwargs: Any) -> tuple[str, bytes]:
    """(path, JSON) of `call(Stock.take, "apples", 3)`.  Raises InvalidCommand."""
    owner = getattr(method, OWNER, None)
    name = getattr(method, "__name__", repr(method))
    if owner is None:
        raise InvalidCommand(f"{name} is no method of an object's class: give one as Stock.take")
    if inspect.ismethod(method):
        raise InvalidCommand(f"{name} of one instance was given: call it as {owner.__name__}.{name}")
    if not isinstance(key, str) or not key:
        raise InvalidCommand(f"{owner.__name__}.{name} is called with the object's key first, as in ('apples', 3)")
    if name.startswith("_"):
        try:
            kind_of(owner).private_method(name)
        except TypeError as error:
            raise InvalidCommand(str(error)) from error
    return path_of(kind_of(owner).name, checked_key(owner, key), name), arguments_of(method, key, args, kwargs)


def run_request(function: Callable[..., Any], args: Any, kwargs: Any) -> tuple[str, bytes]:
    """(path, JSON) of `run(place_order, "ann")`.  Raises InvalidCommand."""
    if not is_transaction(function):
        raise InvalidCommand(f"{getattr(function, '__name__', function)!r} is no function with @quorate.transaction")
    return path_of(function.__name__), arguments_of(function, None, args, kwargs)


def arguments_of(function: Callable[..., Any], first: Any, args: Any, kwargs: Any) -> bytes:
    """As JSON, by name; `first` stands for the object or transaction.  Raises InvalidCommand."""
    try:
        bound = _signature(function).bind(first, *args, **kwargs).arguments
        named = dict([*bound.items()][1:])
        return msgspec.json.encode(named)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidCommand(f"{function.__qualname__}: {error}") from error


_signature = lru_cache(maxsize=1024)(inspect.signature)
"""One method may ask for a thousand calls."""


class TaskBuilder:
    """Schedules or cancels a task. Returned by `Object.later` and `Transaction.later`."""

    def __init__(self, asked: list[Asked], delay: float, name: str) -> None:
        if not isinstance(delay, int | float) or not 0 <= delay < 1e10:
            raise ValueError(f"later({delay!r}): must be so many seconds from now, 0 or more")
        if not isinstance(name, str):
            raise TypeError(f"later(name={name!r}): a name is text")
        self._asked = asked
        self._delay_s = delay
        self._name = name

    def call(self, method: Callable[Concatenate[O, P], Any], key: str, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """A method of this or another object: `call(Stock.add, "apples", 3)`."""
        self._ask(*call_request(method, key, args, kwargs))

    def run(
        self,
        function: Callable[Concatenate[Any, P], Awaitable[Any]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """A transaction: `run(place_order, "ann", "apples", 3)`."""
        self._ask(*run_request(function, args, kwargs))

    def post(self, url: str, body: Any = None, headers: Mapping[str, str] | None = None) -> None:
        """An HTTP request to the world outside, with `body` as JSON; None: it has no body.

        It is repeated until the answer is neither 5xx nor lost, each time with the same header `idempotency-key`.
        """
        if not url.startswith(("http://", "https://")):
            raise ValueError(f"post({url!r}): must be a URL with http:// or https://")
        self._ask(
            url,
            b"" if body is None else msgspec.json.encode(body),
            tuple((str(name), str(value)) for name, value in (headers or {}).items()),
        )

    def cancel(self) -> None:
        """Cancel the pending task that has this name, if there is one."""
        if not self._name:
            raise ValueError("cancel() needs the name of a task: later(name=...).cancel()")
        self._ask("", b"")

    def _ask(self, url: str, body: bytes, headers: tuple[tuple[str, str], ...] = ()) -> None:
        if len(self._asked) >= MAX_LATER:
            raise ValueError(
                f"later: at most {MAX_LATER} things can be asked for at once; have a later call ask for more"
            )
        for text in (url, self._name, *(part for header in headers for part in header)):
            text.encode()  # raises ValueError, where the author sees it
        self._asked.append(Asked(self._delay_s, Asking(0, url, body, headers, self._name, is_timer=self._delay_s > 0)))
