"""Applies the JSON of `quorate object show` to an object, and keeps the stored secrets that this JSON masks.

The JSON is decoded as a client would decode it, and then merged with the stored value, part by part. A mask without a
stored counterpart is refused.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence, Set
from functools import cache
from typing import Any, Final

import msgspec

from quorate.objects.model.json_values.decimals import quote_decimals
from quorate.objects.model.json_values.decoder import OutputDecoder
from quorate.objects.model.reflection import ObjectType, decode_custom_type
from quorate.objects.protocol.repair_messages import RepairRefused
from quorate.values.declared_types import (
    SECRET_MASK,
    SECRETS,
    UNDECLARED,
    generic_origin,
    is_record,
)
from quorate.values.models import derives_from
from quorate.values.struct_codecs import field_setter

_ABSENT: Final = object()
_MASKS: Final = (SECRET_MASK, SECRET_MASK.encode())


def apply(
    object_type: ObjectType[Any], key: str, current: Any, state: Mapping[str, Any], is_stale: bool = False
) -> Any:
    """Return a new instance with these fields and the other fields of `current`, which may be None.

    `is_stale` means that the object has changed since the operator saw it.
    """
    fields = {} if current is None else {**vars(current)}
    shown = {} if current is None else msgspec.json.decode(object_type.to_json(current))
    changed = [name for name in state if name not in shown or repr(state[name]) != repr(shown[name])]
    for name in changed:
        try:
            data = quote_decimals(msgspec.json.encode(state[name]), object_type.field_types[name])
            value = _field_decoder(object_type, name).decode(data)
        except msgspec.DecodeError as error:
            raise RepairRefused(f"`{name}`: {error}") from error
        if name not in fields and isinstance(default := object_type.defaults.get(name), dict):
            fields[name] = _empty_copy(default)
        fields[name] = _merge(value, fields.get(name, _ABSENT), name, is_stale)
    instance = object_type.create(key, fields)
    result = msgspec.json.decode(object_type.to_json(instance))
    for name in changed:
        _check_members(state[name], result[name], name, needs_all=object_type.field_types[name].has_secrets)
    return instance


@cache
def _field_decoder(object_type: ObjectType[Any], name: str) -> OutputDecoder:
    return OutputDecoder(object_type.hints[name], decode_custom_type)


def match_items(new: Sequence[Hashable], old: Sequence[Hashable], is_stale: bool = False) -> list[int | None]:
    """Return the old position of each item of an edited list, or None for an item that is new or ambiguous.

    A single changed item counts as edited in place, unless the list `is_stale`: another item may have taken its place.
    """
    changed = [item for item, previous in zip(new, old, strict=False) if item != previous]
    if len(new) == len(old) and len(changed) <= (0 if is_stale else 1):
        return [*range(len(new))]
    positions, new_counts, old_counts = {item: index for index, item in enumerate(old)}, Counter(new), Counter(old)
    return [positions[item] if new_counts[item] == old_counts[item] == 1 else None for item in new]


def _check_members(given: Any, result: Any, path: str, *, needs_all: bool) -> None:
    """Refuse the members that decoding has ignored, and with `needs_all` those that it has filled with defaults."""
    if isinstance(given, dict) and isinstance(result, dict):
        if unknown := given.keys() - result.keys():
            raise RepairRefused(f"`{path}.{min(unknown)}` is not a field that clients can see")
        if needs_all and (missing := result.keys() - given.keys()):
            raise RepairRefused(f"`{path}.{min(missing)}` is missing, and its default would replace the real value")
        for name, item in given.items():
            _check_members(item, result[name], f"{path}.{name}", needs_all=needs_all)
    elif isinstance(given, list) and isinstance(result, list):
        if len(given) > len(result) or (needs_all and len(given) < len(result)):
            raise RepairRefused(f"`{path}` has {len(given)} items, but would be stored with {len(result)}")
        for index, item in enumerate(given):
            _check_members(item, result[index], f"{path}[{index}]", needs_all=needs_all)


def _merge(new: Any, old: Any, path: str, is_stale: bool) -> Any:
    if old is not _ABSENT and _visible(new) == _visible(old) and not _sets_secret(new):
        return old
    cls: Any = type(new)
    if derives_from(cls, *SECRETS):
        if new.get_secret_value() in _MASKS or (type(old) is cls and not _sets_secret(new)):
            raise RepairRefused(
                f"`{path}` is a secret, and no stored value matches it: use `quorate object edit --stored`, or "
                "restore a backup"
            )
        return new
    if is_record(cls):
        return _merge_record(new, old if generic_origin(type(old)) is generic_origin(cls) else _ABSENT, path, is_stale)
    if isinstance(new, dict):
        previous = old if isinstance(old, dict) else {}
        merged = _empty_copy(previous if isinstance(previous, cls) else new)
        for key, item in new.items():
            merged[_merge(key, _ABSENT, path, is_stale)] = _merge(
                item, previous.get(key, _ABSENT), f"{path}[{key!r}]", is_stale
            )
        return merged
    if items := _items(new):
        olds = _items(old)
        positions = match_items([*map(_visible, items)], [*map(_visible, olds)], is_stale)
        for index, position in enumerate(positions):
            items[index] = _merge(
                items[index], _ABSENT if position is None else olds[position], f"{path}[{index}]", is_stale
            )
        return cls(*items) if hasattr(cls, "_fields") else cls(items)
    return new


def _empty_copy(original: dict[Any, Any]) -> dict[Any, Any]:
    """Return an empty dict of the same class, and with the same factory if it is a `defaultdict`."""
    result = copy.copy(original)
    result.clear()
    return result


def _merge_record(new: Any, old: Any, path: str, is_stale: bool) -> Any:
    merged = copy.copy(new)
    for name, part, _ in UNDECLARED.parts(new):
        value = _merge(part, getattr(old, name, _ABSENT), f"{path}.{name}", is_stale)
        field_setter(type(new))(merged, name, value)
    return merged


def _visible(value: Any) -> Hashable:
    """Return the parts of a value that clients see, for a comparison that depends on no user-defined `__eq__`."""
    cls: Any = type(value)
    if derives_from(cls, *SECRETS):
        return cls, str(value)
    if is_record(cls) or isinstance(value, dict):
        parts = tuple([(repr(name), _visible(part)) for name, part, _ in UNDECLARED.parts(value)])
        return generic_origin(cls) if is_record(cls) else dict, parts
    if isinstance(value, Set):
        return frozenset(Counter(map(_visible, value)).items())
    return tuple(map(_visible, _items(value))) or repr(value)


def _sets_secret(value: Any) -> bool:
    if derives_from(type(value), *SECRETS):
        return value.get_secret_value() not in (*_MASKS, "", b"")
    return any(_sets_secret(part) for _, part, _ in UNDECLARED.parts(value))


def _items(value: Any) -> list[Any]:
    return (
        []
        if isinstance(value, dict) or is_record(value.__class__)
        else [part for _, part, _ in UNDECLARED.parts(value)]
    )
