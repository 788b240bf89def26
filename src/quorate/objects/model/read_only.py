"""Makes the copies of objects in reads, results and arguments read-only, because a change would never be stored.

A method whose code evidently only reads runs on the copy, and its result is copied. Any other runs on a duplicate,
which no other thread sees, and which is checked for changes afterwards. Assignments, changes to CRDTs and `later` are
refused at once. So is a public method without a result: it is called for its effect, even if it would change nothing on
a stale copy.

A copy is an instance of the user's own class, so that `type`, `vars` and `pickle` work as usual. The hooks that
protect it are installed when a process creates its first copy. Most workers create none, and so stay fast.
"""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable
from contextvars import ContextVar
from types import MethodType
from typing import Any, Final, cast

from quorate.errors import InvalidCommand
from quorate.objects.model.base import IN_OBJECT_CODE, OWNER_ATTR, ObjectBase
from quorate.objects.model.read_analysis import method_only_reads
from quorate.objects.model.references import inspect_state
from quorate.objects.model.savepoint import SCALAR_TYPES
from quorate.values.declared_types import UNDECLARED, is_container, is_record
from quorate.values.schema import wraps_with_hints

_GUARD_ATTR: Final = "_quorate_guard"
_READ_COPY: Final[ContextVar[ObjectBase | None]] = ContextVar("quorate_read_copy", default=None)
"""The copy on which a method that only reads is running. The methods that it calls need no checks."""
_UNCOPYABLE: Final = object()
_only_reads_with_scalars: Final = functools.lru_cache(maxsize=1024)(method_only_reads)
"""A global may be replaced after the analysis. A copy is never stored, so that risks only a missed refusal."""


class _Guard:
    """Marks an instance as read-only, and describes the attempts to change it."""

    def __init__(self, class_name: str, key: str, is_argument: bool) -> None:
        _install_hooks()
        self._class_name = class_name
        self._key = key
        self._is_argument = is_argument
        self.call = ""
        """While a method runs on a duplicate, the arguments of the equivalent `Objects.call`."""
        self.has_refused = False
        """Checked after the method, because it can catch the error."""
        self.state_classes: frozenset[type] = frozenset()
        self.spares: list[tuple[list[Any], ObjectBase, list[Any]]] = []
        """Duplicates that can be used again, each between the `_snapshot` of its original and its own."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _Guard, (self._class_name, self._key, self._is_argument)  # Another process needs the hooks too.

    def refusal(self, call: str = "") -> InvalidCommand:
        self.has_refused = True
        call = call or self.call or f"{self._class_name}.<method>, {self._key!r}, ..."
        advice = f"use objects.call({call})"
        if self._is_argument:
            advice = f"pass its key, and use `await t.get({self._class_name}, key)` in a transaction"
        return InvalidCommand(f"this {self._class_name} is a read-only copy, so a change would not be stored: {advice}")


def make_read_only[O: ObjectBase](instance: O, *, is_argument: bool = False) -> O:
    """Make a new instance refuse changes, and return it."""
    guard = _Guard(type(instance).__name__, instance._quorate_key, is_argument)
    object.__setattr__(instance, _GUARD_ATTR, guard)
    if instance._quorate_is_eventual:
        for view in vars(instance).values():
            view._store.freeze(guard.refusal)
    return instance


def is_read_only(instance: ObjectBase) -> bool:
    return hasattr(instance, _GUARD_ATTR)


def check_writable(instance: ObjectBase) -> None:
    """Raise `InvalidCommand` if the instance is a read-only copy."""
    if (guard := getattr(instance, _GUARD_ATTR, None)) is not None:
        raise guard.refusal()


@functools.cache
def _install_hooks() -> None:
    base = cast(Any, ObjectBase)
    base.__getattribute__, base.__setattr__, base.__delattr__ = _get_attribute, _set_attribute, _delete_attribute


def _get_attribute(instance: ObjectBase, name: str) -> Any:
    value = super(ObjectBase, instance).__getattribute__(name)
    if type(value) is MethodType and hasattr(value, OWNER_ATTR):
        guard = getattr(instance, _GUARD_ATTR, None)
        if guard is not None and not guard.call and _READ_COPY.get() is not instance:
            return MethodType(_refusing_changes(value.__func__), instance)
    return value


def _set_attribute(instance: ObjectBase, name: str, value: Any) -> None:
    if name not in ObjectBase.__slots__:
        check_writable(instance)
    super(ObjectBase, instance).__setattr__(name, value)


def _delete_attribute(instance: ObjectBase, name: str) -> None:
    check_writable(instance)
    super(ObjectBase, instance).__delattr__(name)


@functools.lru_cache(maxsize=1024)
def _refusing_changes(method: Callable[..., Any]) -> Callable[..., Any]:
    # A private method without a result may be a check that a property uses.
    declared = Any if method.__name__.startswith("_") else inspect.signature(method).return_annotation

    @wraps_with_hints(method)
    def run(instance: ObjectBase, /, *args: Any, **kwargs: Any) -> Any:
        guard: _Guard = getattr(instance, _GUARD_ATTR)
        arguments = (*args, *kwargs.values())
        call = f"{type(instance).__name__}.{method.__name__}, {instance._quorate_key!r}{', ...' if arguments else ''}"
        if declared in (None, "None"):
            raise guard.refusal(call)
        guard.state_classes = guard.state_classes or inspect_state(instance).classes
        if SCALAR_TYPES.issuperset(map(type, arguments)):
            only_reads = _only_reads_with_scalars(method, guard.state_classes)
        else:
            only_reads = method_only_reads(method, guard.state_classes, arguments)
        with IN_OBJECT_CODE.set(True):
            result = _run_on_copy(method, instance, args, kwargs) if only_reads else _UNCOPYABLE
            if result is _UNCOPYABLE:
                result = _run_on_duplicate(method, instance, args, kwargs, call)
        if result is None and declared is inspect.Signature.empty:
            raise guard.refusal(call)
        return result

    return run


def _run_on_copy(
    method: Callable[..., Any], instance: ObjectBase, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Any:
    """Return a result that shares nothing with the copy, or `_UNCOPYABLE` for one such as a generator or a view."""
    with _READ_COPY.set(instance):
        result = method(instance, *args, **kwargs)
    try:
        return copy.deepcopy(result, {id(argument): argument for argument in (*args, *kwargs.values())})
    except TypeError:
        return _UNCOPYABLE


def _run_on_duplicate(
    method: Callable[..., Any], instance: ObjectBase, args: tuple[Any, ...], kwargs: dict[str, Any], call: str
) -> Any:
    spares, original = getattr(instance, _GUARD_ATTR).spares, _snapshot(instance)
    try:
        source, duplicate, before = spares.pop()
    except IndexError:  # Another thread may have taken the last one.
        source = None
    if source != original:
        before = _snapshot(duplicate := copy.deepcopy(instance))
    guard: _Guard = getattr(duplicate, _GUARD_ATTR)
    guard.call = call
    try:
        result = method(duplicate, *args, **kwargs)
    finally:
        if guard.has_refused or before != _snapshot(duplicate):
            raise guard.refusal() from None
        guard.call = ""  # The method may have returned `self`.
    if SCALAR_TYPES.issuperset(map(type, (result, *args, *kwargs.values()))):  # The caller holds no part of it.
        spares.append((original, duplicate, before))
    return result


def _snapshot(instance: ObjectBase) -> list[Any]:
    """Return the content of a state, for a comparison that depends on no `__eq__` or serializer of a record."""
    values = () if instance._quorate_is_eventual else vars(instance).values()  # The store of a CRDT refuses changes.
    columns = [each for value in values for each in UNDECLARED.walk_columns(value, into_sets=False)]
    return [_describe_column(column, cls) for column, cls, _ in columns]


def _describe_column(column: list[Any], cls: Any) -> tuple[Any, list[Any]]:
    if cls is None or is_record(cls):
        return cls, [*map(type, column)]
    if issubclass(cls, set):  # The order of its items can change without a change of its content.
        return cls, [*map(frozenset, column)]
    return cls, [*map(len, column)] if is_container(cls) else column
