"""Records the contents of objects' states and tasks, and restores them in place.

Decoding an earlier state would create new lists and records. The caller of a failed method may still hold the old ones,
and its later changes to them would be lost.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from functools import lru_cache
from itertools import chain, islice, repeat
from operator import is_
from types import NoneType
from typing import Any, Final

import msgspec

from quorate.crdt.datatypes import CRDT
from quorate.crdt.entry_store import EntryStore
from quorate.objects.model.base import ObjectBase
from quorate.values.models import is_model

SCALAR_TYPES: Final = frozenset({NoneType, bool, int, float, str, bytes})
_CONTAINERS: Final = (dict, list, deque, set, bytearray, tuple, frozenset)
_MISSING: Final = range(0)
"""Stands for an attribute that is not set. No state holds a range."""


class Restorable:
    """The base class of Quorate's own classes whose attributes a `Savepoint` covers, such as `Transaction`."""


class Savepoint:
    """A shallow copy of every container and record that is reachable from some objects or transactions.

    It handles all values of one class and depth together, so that the loops over a large state run in C.
    """

    def __init__(self, roots: Iterable[object]) -> None:
        self._groups: list[tuple[type, list[Any], list[list[Any]]]] = []
        self._stores: list[tuple[EntryStore, dict[Any, Any], dict[Any, Any]]] = []
        seen: dict[int, object] = {}
        pending = [*roots]
        while pending:
            groups, pending = group_new_values(pending, seen), []
            for cls, values in groups:
                if issubclass(cls, CRDT):
                    pending += [value._store for value in values]
                elif issubclass(cls, EntryStore):
                    self._stores += [(store, {**store.entries}, {**store.journal}) for store in values]
                elif contents := read_contents(cls, values):
                    self._groups.append((cls, values, contents))
                    for column in contents:
                        pending += column

    def __enter__(self) -> None:
        """Begin a block whose changes are undone if it raises an exception."""

    def __exit__(self, error_type: type[BaseException] | None, *details: object) -> None:
        if error_type is not None:
            self.restore()

    def restore(self) -> None:
        """Undo all changes. A value that has not changed is not touched, because the caller may be iterating it."""
        for cls, values, contents in self._groups:
            current = read_contents(cls, values)
            if issubclass(cls, _CONTAINERS) and current[0] == contents[0]:
                current[0] = contents[0]  # Equal lengths need not be identical.
            if not all(map(_is_same, current, contents, strict=True)):
                _restore_group(cls, values, contents)
        for store, entries, journal in self._stores:
            if store.entries != entries:
                store.replace(entries)
            store.journal = journal


def group_new_values(values: list[Any], seen: dict[int, object]) -> list[tuple[type, list[Any]]]:
    """Group values by class, without scalars and those that are in `seen`. Add the others to `seen`, by their id."""
    if SCALAR_TYPES.issuperset(map(type, values)):
        return []
    groups: defaultdict[type, list[Any]] = defaultdict(list)
    for value in values:
        if type(value) not in SCALAR_TYPES and (identity := id(value)) not in seen:
            seen[identity] = value
            groups[type(value)].append(value)
    return [*groups.items()]


def read_contents(cls: Any, values: list[Any]) -> list[list[Any]]:
    """Return the contents of some instances of one class as columns.

    For containers, these are their lengths, all their items or keys, and the values of dicts. Records have a column for
    each of their `attribute_names`. Other classes have none.
    """
    if issubclass(cls, _CONTAINERS):
        columns: list[list[Any]] = [[*map(len, values)], [*chain.from_iterable(values)]]
        return [*columns, [*chain.from_iterable(map(cls.values, values))]] if issubclass(cls, dict) else columns
    return [[*map(getattr, values, repeat(name), repeat(_MISSING))] for name in attribute_names(cls)]


def _restore_group(cls: Any, values: list[Any], contents: list[list[Any]]) -> None:
    if issubclass(cls, (dict, list, deque, set, bytearray)):
        lengths, *columns = map(iter, contents)
        for value, length in zip(values, lengths, strict=True):
            items = [*islice(columns[0], length)]
            if isinstance(value, dict):
                _restore_dict(value, items, [*islice(columns[1], length)])
            else:
                _restore_items(value, items)
    elif not issubclass(cls, (tuple, frozenset)):
        assign = setattr if issubclass(cls, msgspec.Struct) else object.__setattr__  # which runs no validator
        for name, column in zip(attribute_names(cls), contents, strict=True):
            for record, value in zip(values, column, strict=True):
                if value is not _MISSING and getattr(record, name, _MISSING) is not value:
                    assign(record, name, value)


@lru_cache(maxsize=1024)
def attribute_names(cls: type) -> tuple[str, ...]:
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
    return len(current) == len(saved) and all(map(is_, current, saved, strict=True))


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
