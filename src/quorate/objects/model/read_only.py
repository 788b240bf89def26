"""Makes the copies of objects in reads, results and arguments read-only, because a change would never be stored.

Only running a method shows whether it changes its object. A method of a copy therefore runs on a duplicate, which is
checked for changes afterwards. Assignments, changes to CRDTs and `later` are refused at once. So is a public method
without a result: it is called for its effect, even if it would change nothing on a stale copy.

A copy is an instance of the user's own class, so that `type`, `vars` and `pickle` work as usual. The hooks that
protect it are installed when a process creates its first copy. Most workers create none, and so stay fast.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable
from types import MethodType
from typing import Any, Final, TypeVar, cast

import msgspec

from quorate.crdt.datatypes import CRDT
from quorate.errors import InvalidCommand
from quorate.objects.model.base import IN_OBJECT_CODE, OWNER_ATTR, ObjectBase
from quorate.values.models import is_model
from quorate.values.schema import wraps_with_hints

O = TypeVar("O", bound=ObjectBase)  # noqa: E741

_GUARD_ATTR: Final = "_quorate_guard"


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

    def __reduce__(self) -> tuple[Any, ...]:
        return _Guard, (self._class_name, self._key, self._is_argument)  # Another process needs the hooks too.

    def refusal(self) -> InvalidCommand:
        self.has_refused = True
        call = self.call or f"{self._class_name}.<method>, {self._key!r}, ..."
        advice = f"use objects.call({call})"
        if self._is_argument:
            advice = f"pass its key, and use `await t.get({self._class_name}, key)` in a transaction"
        return InvalidCommand(f"this {self._class_name} is a read-only copy, so a change would not be stored: {advice}")


def make_read_only(instance: O, *, is_argument: bool = False) -> O:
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
        if guard is not None and not guard.call:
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
        duplicate = copy.deepcopy(instance)
        guard: _Guard = getattr(duplicate, _GUARD_ATTR)
        arguments = ", ..." if args or kwargs else ""
        guard.call = f"{type(instance).__name__}.{method.__name__}, {instance._quorate_key!r}{arguments}"
        if declared in (None, "None"):
            raise guard.refusal()
        fields = {**vars(duplicate)}
        before, previous = _snapshot(fields), IN_OBJECT_CODE.set(True)
        try:
            result = method(duplicate, *args, **kwargs)
            if result is None and declared is inspect.Signature.empty:
                raise guard.refusal()
            return result
        finally:
            IN_OBJECT_CODE.reset(previous)
            if guard.has_refused or before != _snapshot({name: vars(duplicate).get(name) for name in fields}):
                raise guard.refusal() from None
            guard.call = ""  # The method may have returned `self`.

    return run


def _snapshot(value: Any) -> Any:
    """Return the content of a value, for a comparison that depends on no user-defined `__eq__` or serializer."""
    if isinstance(value, CRDT):
        return None  # Its store refuses changes.
    if isinstance(value, dict):
        return [(key, _snapshot(item)) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return [*map(_snapshot, value)]
    if isinstance(value, set | bytearray):
        return value.copy()
    if isinstance(value, msgspec.Struct):
        fields: Any = msgspec.structs.astuple(value)
    elif is_model(type(value)):
        fields = [*map(vars(value).get, type(value).model_fields), value.model_extra]
    elif dataclasses.is_dataclass(value):
        fields = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    else:
        return value
    return type(value), _snapshot(fields)
