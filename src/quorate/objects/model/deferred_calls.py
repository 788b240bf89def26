"""Implements `later`, which schedules durable tasks and their callbacks, and encodes calls as a URL path and JSON."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from functools import lru_cache, wraps
from types import MappingProxyType, NoneType, UnionType
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, Union, get_args, get_origin, overload
from urllib.parse import quote

import msgspec

from quorate.common.cron import CronSchedule
from quorate.common.duration import Duration, to_seconds
from quorate.errors import InvalidCommand
from quorate.objects.model.base import (
    ACTIVITY_NAME_ATTR,
    IN_OBJECT_CODE,
    OWNER_ATTR,
    InvalidSchedule,
    ObjectBase,
    PendingTask,
    UnsupportedOperation,
    is_activity,
    is_transaction,
    receiver_count,
    reject_wrapped_activity,
    to_url_name,
)
from quorate.objects.model.declarations import function_type_hints
from quorate.objects.model.json_values.encoder import has_hidden_values
from quorate.objects.model.json_values.known_fields import UNSET_FIELDS, KnownFields
from quorate.objects.model.outbound import Secret, encode_headers, host_of
from quorate.objects.model.reflection import RemoteFunction, encode_outbound, object_type_of, record_type
from quorate.objects.protocol.messages import ACTIVITY_SCHEME, HIDDEN_ARGUMENTS, Callback, ClassVersions, TaskSpec
from quorate.objects.protocol.task_info import TaskFailure
from quorate.values.declared_types import DeclaredType
from quorate.values.models import is_model

P = ParamSpec("P")
O = TypeVar("O")  # noqa: E741

MAX_KEY_BYTES: Final = 1024
"""The maximum size of an object's key in UTF-8."""
MAX_TASKS_PER_COMMIT: Final = 1_000
"""The maximum number of tasks that one method or transaction may schedule."""
_UNRESERVED: Final = re.compile(r"[A-Za-z0-9_.~-]*")
_SIMPLE_TYPES: Final = frozenset({str, int, bool, NoneType})
"""Arguments of these types contain no infinity, dataclass or model."""


def build_path(*parts: str) -> str:
    """Join the parts into a path such as `/stock/apples/add`.

    Each is percent-encoded, so it may contain any character.
    """
    is_plain = _UNRESERVED.fullmatch("".join(parts)) is not None
    return "/" + "/".join(parts if is_plain else [quote(part, safe="") for part in parts])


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
        except TypeError as error:  # Loading the code could not tell this method from a helper.
            raise (UnsupportedOperation if IN_OBJECT_CODE.get(False) else InvalidCommand)(str(error)) from error
    return build_path(object_type_of(owner).name, validate_key(owner, key), name), encode_arguments(
        method, args, kwargs
    )


def encode_transaction(function: Callable[..., Any], args: Any, kwargs: Any) -> tuple[str, bytes]:
    """Return the path and JSON body for a transaction such as `run(place_order, "ann")`.

    Raises:
        InvalidCommand: The function is not a transaction, or the arguments are invalid.
    """
    if not is_transaction(function):
        raise InvalidCommand(f"{getattr(function, '__name__', function)!r} is not decorated with @quorate.transaction")
    return build_path(function.__name__), encode_arguments(function, args, kwargs)


def encode_arguments(function: Callable[..., Any], args: Any, kwargs: Any) -> bytes:
    """Encode the arguments as a JSON object, keyed by parameter name.

    Raises:
        InvalidCommand: The arguments do not match the signature, or cannot be encoded as JSON.
    """
    try:
        by_name = bind_arguments(function, args, kwargs)
        may_be_rounded = any(type(value) is int and abs(value) > 2**53 for value in by_name.values())  # as a float
        if _SIMPLE_TYPES.issuperset(map(type, by_name.values())) and not may_be_rounded:
            return msgspec.json.encode(by_name)
        return cached_remote_function(function, function.__name__).encode_arguments(by_name)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidCommand(f"{function.__qualname__}: {error}") from error


@lru_cache(maxsize=1024)
def result_classes(function: Callable[..., Any]) -> Mapping[str, type[ObjectBase]]:
    """Return the object classes in the return type of a method or transaction, by their names in URLs."""
    declared = DeclaredType(function_type_hints(function, function.__qualname__).get("return"))
    return {to_url_name(part.cls.__name__): part.cls for part in declared.walk() if issubclass(part.cls, ObjectBase)}


@lru_cache(maxsize=1024)
def parameter_records(function: Callable[..., Any]) -> Sequence[DeclaredType]:
    """Return the types with fields that a function's parameters contain, also inside objects."""
    hints = function_type_hints(function, function.__qualname__)
    names = [*_cached_signature(function).parameters][receiver_count(function) :]
    parts = [part for name in names for part in DeclaredType(hints.get(name)).walk()]
    parts += [inner for part in parts if issubclass(part.cls, ObjectBase) for inner in record_type(part).walk()]
    return [*{part.cls: part for part in parts if part.fields and not part.is_root_model}.values()]


def caller_versions(function: Callable[..., Any]) -> ClassVersions:
    """Return the `Call.versions` that describe this program's declaration of a method or transaction."""
    result_entries, known_fields = _describe_declaration(function)
    return result_entries if known_fields is None else result_entries + known_fields.entries()


@lru_cache(maxsize=1024)
def _describe_declaration(function: Callable[..., Any]) -> tuple[ClassVersions, KnownFields | None]:
    entries = sorted((name, cls._quorate_version) for name, cls in result_classes(function).items())
    result = DeclaredType(function_type_hints(function, function.__qualname__).get("return"))
    if any(is_model(part.cls) for part in result.walk()):
        entries.append(UNSET_FIELDS)
    parameters = [*_cached_signature(function).parameters.values()][receiver_count(function) :]
    if (records := parameter_records(function)) or any(each.default is not each.empty for each in parameters):
        return tuple(entries), KnownFields([each.name for each in parameters], records)
    return tuple(entries), None


def check_task_arguments(function: Callable[..., Any], body: bytes) -> None:
    """Raise `UnsupportedOperation` for invalid arguments, with which a task could only become a dead letter."""
    remote = cached_remote_function(function, function.__name__)
    if remote.task_problem:
        raise UnsupportedOperation(remote.task_problem)
    try:
        remote.decode_arguments(body)
    except msgspec.DecodeError as error:  # Its message may contain values, which callers must not see.
        raise UnsupportedOperation(f"the task for {function.__qualname__} has invalid arguments") from error


def bind_arguments(function: Callable[..., Any], args: Any, kwargs: Any) -> dict[str, Any]:
    """Return a caller's arguments by parameter name, without `self` or the `Transaction`. Raises `TypeError`."""
    if not kwargs and (names := _positional_names(function, len(args))) is not None:
        return dict(zip(names, args, strict=True))
    skipped = receiver_count(function)
    bound = _cached_signature(function).bind(*[None] * skipped, *args, **kwargs).arguments
    return dict([*bound.items()][skipped:])


@lru_cache(maxsize=1024)
def _positional_names(function: Callable[..., Any], count: int) -> tuple[str, ...] | None:
    """Return the parameters that this many positional arguments fill, or None for `*args`. Raises `TypeError`."""
    skipped = receiver_count(function)
    bound = _cached_signature(function).bind(*[None] * (skipped + count)).arguments
    return None if any(bound.values()) else tuple(bound)[skipped:]


cached_remote_function = lru_cache(maxsize=1024)(RemoteFunction)
_cached_signature = lru_cache(maxsize=1024)(inspect.signature)
"""Signatures are cached because one method may schedule a thousand calls."""


def _call_headers(function: Callable[..., Any], args: Any, kwargs: Any) -> tuple[tuple[str, str], ...]:
    """Return the `TaskSpec.headers` of a scheduled call or transaction."""
    if "pydantic" not in sys.modules:
        return ()
    is_hidden = cached_remote_function(function, function.__name__).has_hidden_parameters
    return (HIDDEN_ARGUMENTS,) if is_hidden or has_hidden_values((args, kwargs)) else ()


def _may_return_hidden_values(source: Any) -> bool:
    """Return whether the result of a task may contain secrets. Activities and requests report that with each result."""
    if source is None or source is TaskFailure or is_activity(source):
        return False
    return cached_remote_function(source, source.__name__).return_type is Any  # A declared result has none.


class TaskBuilder:
    """Schedules or cancels a durable task: a later method call, transaction, activity or HTTP POST.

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

    def __init__(
        self,
        tasks: list[PendingTask],
        delay: Duration,
        name: str,
        cron: str | None = None,
        timezone: str | None = None,
        origin: ObjectBase | None = None,
        at: datetime | None = None,
    ) -> None:
        delay_s = to_seconds(delay)
        _check_due_time(delay_s, at)
        if not isinstance(name, str):
            raise TypeError(f"later(name={name!r}): the name must be a string")
        if cron is not None:
            _check_schedule(name, cron, timezone)
        elif timezone is not None:
            raise InvalidSchedule("later(timezone=...) applies only to a cron expression: pass cron=... too")
        self._tasks = tasks
        self._cron, self._timezone = (cron, timezone or "UTC") if cron else ("", "")
        self._origin = None if origin is None else (type(origin), origin._quorate_key)
        self._delay_s, self._at = max(delay_s, 0), at
        # An overdue timer is still a timer, so the clock does not decide whether a deletion cancels it.
        self._is_timer = bool(delay_s or at or cron)
        self._name = name

    def call(
        self, method: Callable[Concatenate[O, P], Any], key: str, /, *args: P.args, **kwargs: P.kwargs
    ) -> TaskHandle:
        """Schedule a method call on this or another object. The call takes effect at most once, even if it is retried.

        Args:
            method: The method, accessed through its class, such as `Stock.add`. It may be private.
            key: The key of the target object. With the scheduling object's own key, a method of one of its base classes
                is called on that object, and an override applies.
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
        if self._origin is not None and key == self._origin[1]:
            method = _own_method(self._origin[0], method) or method
        owner = getattr(method, OWNER_ATTR, None)
        if owner is not None and owner._quorate_is_eventual:
            raise UnsupportedOperation(
                f"{owner.__name__} is eventually consistent, so a task cannot call it: a retry would repeat the call"
            )
        return self._schedule(*encode_call(method, key, args, kwargs), _call_headers(method, args, kwargs), method)

    @overload
    def run(self, function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> TaskHandle: ...

    @overload
    def run(
        self, function: Callable[Concatenate[Any, P], Awaitable[Any]], /, *args: P.args, **kwargs: P.kwargs
    ) -> TaskHandle: ...

    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> TaskHandle:
        """Schedule a transaction, which takes effect at most once, or an activity, which may run several times.

        Args:
            function: A function decorated with `@quorate.transaction` or `@quorate.activity`.
            *args: Positional arguments for the function, without the `Transaction`.
            **kwargs: Keyword arguments for the function.

        Raises:
            InvalidCommand: The arguments do not match the signature, or cannot be encoded as JSON.
            TypeError: The function is neither a transaction nor an activity.
            ValueError: Too many tasks have been scheduled.

        Example:
            ```python
            self.later(60).run(place_order, "ann", "apples", 3)
            ```
        """
        if is_activity(function):
            url, body = (
                ACTIVITY_SCHEME + getattr(function, ACTIVITY_NAME_ATTR),
                encode_arguments(function, args, kwargs),
            )
        elif is_transaction(function):
            url, body = encode_transaction(function, args, kwargs)
        else:
            reject_wrapped_activity(function)
            name = getattr(function, "__name__", type(function).__name__)
            raise UnsupportedOperation(f"{name} is not decorated with @quorate.transaction or @quorate.activity")
        return self._schedule(url, body, _call_headers(function, args, kwargs), function)

    def post(self, url: str, body: Any = None, headers: Mapping[str, str | Secret] | None = None) -> TaskHandle:
        """Schedule an HTTP POST request to an external server.

        The request is retried with exponential backoff for about a day if no response arrives or the status is 5xx,
        408, 425 or 429. The server may therefore receive it more than once. Every attempt has the same
        `Idempotency-Key` header, so the server can detect duplicates. Redirects are not followed.

        The result, for `then`, is the response body: decoded JSON, or else text, or `None` if it is empty.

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
        return self._schedule(
            url,
            b"" if body is None else encode_outbound(body),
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
    ) -> TaskHandle:
        if len(self._tasks) >= MAX_TASKS_PER_COMMIT:
            raise ValueError(
                f"later: a method or transaction can schedule at most {MAX_TASKS_PER_COMMIT} tasks; let one of them "
                "schedule the rest"
            )
        for text in (url, self._name, *(part for header in headers for part in header)):
            text.encode()  # raise on invalid Unicode here, so that the traceback points to the user's code
        spec = TaskSpec(
            0, url, body, headers, self._name, is_timer=self._is_timer, cron=self._cron, timezone=self._timezone
        )
        self._tasks.append(task := PendingTask(self._delay_s, spec, function, self._at))
        return TaskHandle(task, self._origin)


def _own_method(cls: type, method: Callable[..., Any]) -> Callable[..., Any] | None:
    """Return the version in `cls` of a method that was accessed through it, a base class or a mixin, or else None."""
    name = getattr(method, "__name__", "")
    own = getattr(cls, name, None)
    versions = [getattr(base, name, None) for base in cls.__mro__]
    is_own = any(method is each or method is getattr(each, "__wrapped__", None) for each in versions)
    return own if is_own and hasattr(own, OWNER_ATTR) else None


def _check_due_time(delay_s: object, at: object) -> None:
    if not isinstance(delay_s, int | float) or not delay_s < 1e10:
        raise InvalidSchedule(
            "later(): the delay must be a number of seconds below 1e10, or a timedelta; pass a datetime as at=..."
        )
    if at is None:
        return
    if delay_s:
        raise InvalidSchedule("later() takes a delay or at=..., but not both")
    if not isinstance(at, datetime) or at.utcoffset() is None:
        raise InvalidSchedule(
            "later(at=...) needs a datetime with a time zone, such as datetime(2030, 1, 1, tzinfo=UTC), not a naive one"
        )
    if at.year >= 3000:
        raise InvalidSchedule("later(at=...) needs a time before the year 3000")


def _check_schedule(name: str, cron: str, timezone: str | None) -> None:
    try:
        CronSchedule(cron, "UTC" if timezone is None else timezone)
    except ValueError as error:
        raise InvalidSchedule(str(error)) from None
    if not name:
        raise InvalidSchedule(
            "a cron task needs a name, by which it is replaced or cancelled: later(name=..., cron=...)"
        )


class TaskHandle:
    """A task that was just scheduled, to which callbacks can be added. The methods of `TaskBuilder` return it."""

    __slots__ = ("_origin", "_task")

    def __init__(self, task: PendingTask, origin: tuple[type, str] | None) -> None:
        self._task = task
        self._origin = origin

    def then(
        self,
        on_result: Callable[..., Any] | None = None,
        *args: Any,
        on_error: Callable[..., Any] | None = None,
        **kwargs: Any,
    ) -> None:
        """Call a method of the scheduling object when the task has finished. At most one of the two runs, once.

        A callback is a task too. If it fails, or if its object was deleted, it becomes a dead letter that keeps the
        result. A task that is cancelled or replaced has no callback.

        Args:
            on_result: A method that takes the task's result, or no argument. Make it private, so that clients cannot
                call it.
            *args: Extra arguments for both callbacks, which follow the result or the failure.
            on_error: A method that takes a `quorate.TaskFailure`, or no argument. It is called after the last attempt
                has failed. Without it, the task becomes a dead letter.
            **kwargs: Extra keyword arguments for both callbacks. A callback whose first parameter is among them does
                not receive the result or the failure.

        Raises:
            TypeError: A callback is not a method of the scheduling object, or cannot accept its arguments.

        Example:
            ```python
            self.later().run(charge, self.key, cents).then(Order._paid, on_error=Order._failed)
            self.later().run(refund, cents).then(Order._refunded, refund_id, on_error=Order._refund_failed)
            ```
        """
        task = self._task
        if task.spec.has_callbacks() or (on_result is None and on_error is None):
            raise UnsupportedOperation("call then() once, with one or both callbacks: then(Order._paid, on_error=...)")
        if any(map(inspect.isroutine, args)):
            raise UnsupportedOperation("pass the failure callback by name: then(Order._paid, on_error=Order._failed)")
        task.spec = msgspec.structs.replace(
            task.spec,
            on_result=self._encode_callback(on_result, task.function, args, kwargs),
            on_error=self._encode_callback(on_error, TaskFailure, args, kwargs),
        )

    def _encode_callback(
        self, method: Callable[..., Any] | None, source: Any, args: Any, kwargs: Any
    ) -> Callback | None:
        if method is None:
            return None
        if self._origin is None:
            raise UnsupportedOperation(
                "then() calls back the object that schedules the task: use that object's later() instead of t.later()"
            )
        cls, key = self._origin
        name = getattr(method, "__name__", type(method).__name__)
        if inspect.ismethod(method) and isinstance(method.__self__, cls):
            raise UnsupportedOperation(
                f"the callback {name} is bound to an instance: pass {cls.__name__}.{name} instead"
            )
        if (own := _own_method(cls, method)) is None:
            raise UnsupportedOperation(
                f"the callback {name} must be a method of {cls.__name__}, which schedules the task"
            )
        parameter = _callback_parameter(cls, name, source, len(args), frozenset(kwargs))
        return Callback(
            build_path(object_type_of(cls).name, key, name),
            parameter,
            arguments=_encode_extra_arguments(without_parameter(own, parameter), args, kwargs),
            is_secret=bool(_call_headers(own, args, kwargs)) or (bool(parameter) and _may_return_hidden_values(source)),
        )


@lru_cache(maxsize=1024)
def without_parameter(method: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Return a placeholder for a callback, whose signature lacks the parameter that receives the task's result."""
    signature = inspect.signature(method)
    placeholder = wraps(method)(lambda: None)
    parameters = [parameter for parameter in signature.parameters.values() if parameter.name != name]
    vars(placeholder)["__signature__"] = signature.replace(parameters=parameters)
    return placeholder


def _encode_extra_arguments(callback: Callable[..., Any], args: Any, kwargs: Any) -> bytes:
    """Encode and check a callback's extra arguments. A later error would come after the task's side effect."""
    if not args and not kwargs:
        return b"{}"
    remote = cached_remote_function(callback, callback.__name__)
    try:
        encoded = encode_arguments(callback, args, kwargs)
        remote.decode_arguments(encoded)
    except (
        InvalidCommand,
        msgspec.DecodeError,
    ) as error:  # Its message may contain values, which callers must not see.
        raise UnsupportedOperation(
            f"the extra arguments of then() do not have the types that the callback {callback.__qualname__} declares "
            f"for {remote.describe_parameters()}"
        ) from error
    return encoded


@lru_cache(maxsize=1024)
def _callback_parameter(cls: Any, name: str, source: Any, extra_count: int, extra_names: frozenset[str]) -> str:
    """Return the parameter through which a method receives the outcome, if any. Raises `UnsupportedOperation`.

    `source` is the function whose result the method receives, None for an HTTP response, or `TaskFailure`. The last two
    parameters describe the positional and the keyword arguments that `then` adds.
    """
    object_type, label = object_type_of(cls), f"the callback {cls.__name__}.{name}"
    try:
        method = object_type.methods.get(name) or object_type.private_method(name)
    except TypeError as error:
        raise UnsupportedOperation(f"the callback {error}") from None
    if method.task_problem:
        raise UnsupportedOperation(f"the callback {method.task_problem}")
    parameters = msgspec.structs.fields(method.arguments_struct)
    expected = "a quorate.TaskFailure" if source is TaskFailure else "the task's result"
    parameter = parameters[0].name if parameters and parameters[0].name not in extra_names else ""
    try:
        bind_arguments(without_parameter(method.run, parameter), [None] * extra_count, dict.fromkeys(extra_names))
    except TypeError as error:
        raise UnsupportedOperation(
            f"{label} must take one parameter, {expected}, followed by the extra arguments of then(), but its "
            f"signature has: {method.describe_parameters()} ({error})"
        ) from None
    if not parameter:
        return ""
    hint = parameters[0].type
    if source is TaskFailure:
        if TaskFailure not in (hint, *get_args(hint)) or get_origin(hint) not in (None, Union, UnionType):
            raise UnsupportedOperation(f"{label} receives {expected}: write `{parameter}: quorate.TaskFailure`")
    elif source is not None:
        returned = cached_remote_function(source, source.__name__).return_type
        if hint is TaskFailure or not _may_accept(msgspec.inspect.type_info(hint), msgspec.inspect.type_info(returned)):
            raise UnsupportedOperation(
                f"{label} has the parameter `{parameter}: {inspect.formatannotation(hint)}`, but {source.__name__} "
                f"returns {inspect.formatannotation(returned)}"
            )
    return parameter


def _may_accept(parameter: msgspec.inspect.Type, result: msgspec.inspect.Type) -> bool:
    """Return False if a result can have another JSON type than the parameter. Decoding finds all other mismatches."""
    if isinstance(result, msgspec.inspect.UnionType):
        return all(_may_accept(parameter, each) for each in result.types)
    if isinstance(parameter, msgspec.inspect.UnionType):
        return any(_may_accept(each, result) for each in parameter.types)
    accepted, given = _JSON_TYPES.get(type(parameter)), _JSON_TYPES.get(type(result))
    return accepted is None or given is None or accepted == given or (accepted, given) == ("number", "integer")


_JSON_TYPES: Final[Mapping[type, str]] = MappingProxyType(
    {
        msgspec.inspect.NoneType: "null",
        msgspec.inspect.BoolType: "boolean",
        msgspec.inspect.IntType: "integer",
        msgspec.inspect.FloatType: "number",
        msgspec.inspect.StrType: "string",
        msgspec.inspect.ListType: "array",
        msgspec.inspect.DictType: "object",
        msgspec.inspect.DataclassType: "object",
    }
)
