"""Finds the classes in an object's state, and whether code outside the state can reach a part of it.

The garbage collector lists each reference from one container or record to another exactly once. A part whose reference
count is higher is therefore also held elsewhere, for example by a global or by the state of another object.
"""

from __future__ import annotations

import enum
import gc
from collections import Counter
from functools import lru_cache
from itertools import chain, compress
from sys import getrefcount
from typing import Any, Final, NamedTuple
from weakref import getweakrefcount

import msgspec

from quorate.objects.model.base import ObjectBase
from quorate.values.declared_types import UNDECLARED, is_record
from quorate.values.models import config_of

_OWN_REFERENCES: Final = next(map(getrefcount, [[]]))
"""The references from one of this module's collections, and from the argument of `getrefcount`."""


class StateParts(NamedTuple):
    classes: frozenset[type]
    """The classes of the object and of all values in its state. Those of dict keys that are strings may be missing."""
    is_shared: bool
    """Whether other code can reach a mutable part. This is valid only if `is_tested_interpreter`."""


def inspect_state(instance: ObjectBase) -> StateParts:
    """Visit the state level by level, so that the loops over a large state run in C."""
    classes: set[type] = {type(instance), dict}
    repeated: dict[int, Any] = {}
    encounters: Counter[int] = Counter()
    has_weak_references = bool(getweakrefcount(instance))
    level: list[Any] = [vars(instance)]
    holders: set[type] = set()
    while level:
        if max(map(getrefcount, level)) > _OWN_REFERENCES + 1:  # Only then can a part be visited twice.
            encounters.update(map(id, level))
            level = [*{id(part): part for part in level if id(part) not in repeated}.values()]
            repeated.update(zip(map(id, level), level, strict=True))
        if any(cls.__weakrefoffset__ for cls in holders):
            has_weak_references |= any(map(getweakrefcount, level))
        level = _contents(level, {cls for cls in holders if issubclass(cls, msgspec.Struct)})
        classes |= (found := {*map(type, level)})
        if (holders := {*filter(_has_parts, found)}) != found:
            level = [*compress(level, map(holders.__contains__, map(type, level)))] if holders else []
    counts = [*map(getrefcount, repeated.values())]
    is_shared = has_weak_references or any(
        count > _OWN_REFERENCES + encounters[key] and not _is_constant(repeated[key])
        for key, count in zip(repeated, counts, strict=True)
    )
    return StateParts(frozenset(cls for cls in classes if not issubclass(cls, type)), is_shared)


def _contents(level: list[Any], struct_classes: set[type]) -> list[Any]:
    if not struct_classes:
        return gc.get_referents(*level)
    structs = [part for part in level if type(part) in struct_classes]  # A Struct may opt out of garbage collection.
    others = [part for part in level if type(part) not in struct_classes]
    return [*gc.get_referents(*others), *chain.from_iterable(map(msgspec.structs.astuple, structs))]


@lru_cache(maxsize=1024)
def _has_parts(cls: type) -> bool:
    is_container = issubclass(cls, dict | list | set | tuple | frozenset) and not issubclass(cls, enum.Enum)
    return is_container or is_record(cls)


def _is_constant(part: Any) -> bool:
    """Return whether a part is deeply immutable, like a module's frozen record or the one empty tuple."""
    return all(cls is None or _is_frozen(cls) for _, cls, _ in UNDECLARED.walk_columns(part))


def _is_frozen(cls: Any) -> bool:
    options = getattr(cls, "__dataclass_params__", None) or getattr(cls, "__struct_config__", None)
    is_frozen_record = options.frozen if options else config_of(cls).get("frozen")
    return bool(is_frozen_record) or issubclass(cls, tuple | frozenset) or not _has_parts(cls)
