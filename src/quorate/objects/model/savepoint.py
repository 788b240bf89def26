"""Records the contents of objects' states and tasks, and restores them in place.

Decoding an earlier state would create new lists and records. The caller of a failed method may still hold the old ones,
and its later changes to them would be lost.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Collection, Iterable
from functools import lru_cache, partial
from operator import is_
from types import NoneType
from typing import Any, Final

import msgspec

from quorate.crdt.datatypes import CRDT
from quorate.crdt.entry_store import EntryStore
from quorate.objects.model.base import ObjectBase
from quorate.values.models import is_model

SCALAR_TYPES: Final = frozenset({NoneType, bool, int, float, str, bytes})
_MISSING: Final = object()


class Restorable:
    """The base class of Quorate's own classes whose attributes a `Savepoint` covers, such as `Transaction`."""


class Savepoint:
    """A shallow copy of every container and record that is reachable from some objects or transactions."""

    def __init__(self, roots: Iterable[object]) -> None:
        self._restorers: list[Callable[[], None]] = []
        seen: dict[int, object] = {}
        pending = [*roots]
        while pending:
            value = pending.pop()
            if type(value) not in SCALAR_TYPES and id(value) not in seen:
                seen[id(value)] = value
                parts = self._record(value)
                if not SCALAR_TYPES.issuperset(map(type, parts)):
                    pending += parts

    def restore(self) -> None:
        """Undo all changes. A value that has not changed is not touched, because the caller may be iterating it."""
        for restore in self._restorers:
            restore()

    def _record(self, value: Any) -> Collection[object]:
        """Record the contents of one value, and return those of its parts that may be mutable too."""
        if isinstance(value, dict):
            values = [*value.values()]
            self._restorers.append(partial(_restore_dict, value, [*value], values))
            return values
        if isinstance(value, (list, deque, set, bytearray)):
            items = [*value]
            self._restorers.append(partial(_restore_items, value, items))
            return items
        if isinstance(value, (tuple, frozenset)):
            return value
        cls: type = type(value)
        if names := _attribute_names(cls):
            attributes = {name: getattr(value, name, _MISSING) for name in names}
            self._restorers.append(partial(_restore_attributes, value, attributes))
            return attributes.values()
        if isinstance(value, CRDT):
            return [value._store]
        if isinstance(value, EntryStore):
            self._restorers.append(partial(_restore_store, value, {**value.entries}, {**value.journal}))
        return ()


@lru_cache(maxsize=1024)
def _attribute_names(cls: type) -> tuple[str, ...]:
    """Return the attributes that hold the contents of an object or a record. Other classes have none."""
    if issubclass(cls, ObjectBase | Restorable):
        return "__dict__", "_quorate_tasks"
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_fields__
    if is_model(cls):  # An assignment that is validated replaces `__dict__`.
        return "__dict__", "__pydantic_fields_set__", "__pydantic_extra__"
    if dataclasses.is_dataclass(cls):
        slots = [field.name for field in dataclasses.fields(cls)] if hasattr(cls, "__slots__") else []
        return "__dict__", *slots
    return ()


def _is_same(current: Collection[object], saved: Collection[object]) -> bool:
    """Compare by identity, because equal values such as 1 and True may be stored differently."""
    return len(current) == len(saved) and all(map(is_, current, saved))


def _restore_dict(mapping: dict[Any, Any], keys: list[Any], values: list[Any]) -> None:
    if not _is_same(mapping, keys):
        mapping.clear()
    elif _is_same(mapping.values(), values):
        return
    for key, value in zip(keys, values, strict=True):
        mapping[key] = value  # noqa: PERF403, `Counter.update` would add


def _restore_items(container: list[Any] | deque[Any] | set[Any] | bytearray, items: list[Any]) -> None:
    if not _is_same(container, items):
        container.clear()
        if isinstance(container, set):
            container.update(items)
        else:
            container.extend(items)


def _restore_attributes(record: object, attributes: dict[str, object]) -> None:
    assign = setattr if isinstance(record, msgspec.Struct) else object.__setattr__  # which runs no validator
    for name, value in attributes.items():
        if value is not _MISSING and getattr(record, name, _MISSING) is not value:
            assign(record, name, value)


def _restore_store(store: EntryStore, entries: dict[Any, Any], journal: dict[Any, Any]) -> None:
    if store.entries != entries:
        store.replace(entries)
    store.journal = journal
