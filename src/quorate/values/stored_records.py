"""Compares the records in a key or a job with their JSON, to find renamed, dropped and unset fields.

The JSON names no class, so the reader's types may be older or newer than the writer's.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Mapping, Set
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from quorate.values.declared_types import UNDECLARED, DeclaredType, is_pydantic_class, is_record, json_names
from quorate.values.json_members import may_have_unknown
from quorate.values.models import is_model, is_root_model


class StoredRecord(NamedTuple):
    """A model, dataclass, Struct or `TypedDict`, and the JSON object that represents it."""

    value: Any
    cls: Any
    members: dict[str, Any]
    keys: dict[str, str | None]
    """The member that holds each field, or `None` if the field has none."""
    path: str


class DroppedMembers(NamedTuple):
    """The members of a stored JSON object that the reader's type has no fields for."""

    type_name: str
    known: frozenset[str | None]
    """The members that the type can write."""
    stored: frozenset[str]
    example: str
    """One of the dropped members."""


@lru_cache(maxsize=4096)
def _member_names(cls: Any) -> Mapping[str, list[str]]:
    """Return the names under which each field of a record can appear in JSON."""
    if hasattr(cls, "__attrs_attrs__"):
        return {field.name: [field.name] for field in cls.__attrs_attrs__}
    names = {name: [key] for name, key in json_names(cls).items()}
    for name, info in getattr(cls, "__pydantic_fields__", {}).items():
        if name in names:
            aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
            names[name] += [*(getattr(alias, "path", [alias])[0] for alias in aliases if alias), name]
    return names


def stored_records(
    value: Any, plain: Any, declared: DeclaredType, dump: Callable[[Any], Any] | None = None, path: str = "$"
) -> Iterator[StoredRecord]:
    """Yield the records in a value, each with its part of the parsed JSON `plain`.

    `dump` returns the JSON of a pydantic record. It identifies the items of a set, which are skipped without it.
    """
    if not isinstance(plain, dict | list):
        return
    declared = declared.resolve(value)
    cls: Any = declared.cls if declared.is_typed_dict and isinstance(value, dict) else type(value)
    parts: list[tuple[Any, Any, DeclaredType, str]] = []
    if is_root_model(cls):
        parts = [(value.root, plain, declared.fields_for(cls)["root"], "")]
    elif is_record(cls) and isinstance(plain, list):  # a Struct with `array_like`, which may start with a tag
        items = plain[bool(DeclaredType(cls).tags) :]
        pairs = zip(declared.parts(value), items, strict=False)
        parts = [(part, item, hint, f".{name}") for (name, part, hint), item in pairs]
    elif isinstance(plain, dict) and (is_record(cls) or declared.is_typed_dict or hasattr(cls, "__attrs_attrs__")):
        keys = {name: next((key for key in known if key in plain), None) for name, known in _member_names(cls).items()}
        if declared.config.get("alias_generator") and not is_pydantic_class(cls):
            # The enclosing model names the fields of a plain dataclass or a `TypedDict`.
            generator = declared.config["alias_generator"]
            generate = generator if callable(generator) else lambda name: generator.generate_aliases(name)[0]
            keys = {name: generate(name) if generate(name) in plain else key for name, key in keys.items()}
        yield StoredRecord(value, cls, plain, keys, path)
        fields, read = declared.fields_for(cls), dict.get if isinstance(value, dict) else getattr
        parts = [
            (read(value, name, None), plain[key], fields.get(name, UNDECLARED), f".{key}")
            for name, key in keys.items()
            if key is not None and isinstance(plain[key], dict | list)
        ]
    elif isinstance(value, Mapping) and isinstance(plain, dict):
        parts = [
            (part, plain.get(key, item), declared.value_type(key), f".{key}")
            for (key, part), item in zip(value.items(), plain.values(), strict=False)
            if isinstance(item, dict | list)
        ]
    elif isinstance(value, Collection) and isinstance(plain, list):
        if isinstance(value, Set):
            value = _in_stored_order(value, plain, dump)
        parts = [
            (part, item, hint, f"[{index}]")
            for index, (part, item, hint) in enumerate(zip(value, plain, declared.item_types(), strict=False))
            if isinstance(item, dict | list)
        ]
    for part, item, hint, step in parts:
        yield from stored_records(part, item, hint, dump, path + step)


def _in_stored_order(items: Set[Any], plain: list[Any], dump: Callable[[Any], Any] | None) -> list[Any]:
    """Return the item of a set that each JSON element stands for, or an arbitrary item if `dump` does not tell."""
    by_json = {json.dumps(dump(item)): item for item in items if dump and is_pydantic_class(item.__class__)}
    other = next(iter(items), None)
    return [by_json.get(json.dumps(element), other) for element in plain]


def check_members(
    value: Any, plain: Any, hint: Any, ignored_members: Callable[[Any, Any], Collection[str]]
) -> list[DroppedMembers]:
    """Return the members that decoding `plain` as `value` has dropped.

    Args:
        value: The result of decoding.
        plain: The parsed JSON.
        hint: The type that was asked for.
        ignored_members: Returns the members of a JSON object that a pydantic class neither reads nor converts.

    Raises:
        ValueError: A record lacks a field and has an unknown member, which is the sign of a rename.
    """
    dropped, declared = [], DeclaredType(hint)
    for record in stored_records(value, plain, declared) if may_have_unknown([plain], declared) else ():
        cls = record.cls
        known = {*record.keys.values(), *getattr(cls, "model_computed_fields", ())}
        if issubclass(cls, msgspec.Struct):
            known.add(cls.__struct_config__.tag_field)
        unknown = [key for key in record.members if key not in known]
        if unknown and is_pydantic_class(cls):
            unknown = sorted({*unknown}.intersection(ignored_members(cls, record.members)))
        if not unknown:
            continue
        missing = [name for name, key in record.keys.items() if key is None]
        if is_model(cls):
            missing = [name for name in missing if name not in record.value.model_fields_set]
        if missing:
            raise ValueError(
                f"{cls.__name__} has no field for the stored member `{unknown[0][:100]}`, and its field `{missing[0]}` "
                f"is not stored - at `{record.path}`. The field may have been renamed, so its default is not used. "
                "Accept the stored name as an alias, or convert the result of `json()` without a type"
            )
        if not getattr(record.value, "model_extra", None):
            writable = frozenset(known).union(*_member_names(cls).values())
            dropped.append(DroppedMembers(cls.__name__, writable, frozenset(record.members), unknown[0]))
    return dropped


def json_objects(plain: Any) -> Iterator[dict[str, Any]]:
    """Yield the objects in parsed JSON, in an order that depends only on the JSON."""
    stack = [plain]
    while stack:
        if isinstance(item := stack.pop(), dict):
            yield item
            stack += item.values()
        elif isinstance(item, list):
            stack += item


def _model_fields(value: Any, plain: Any, dump: Callable[[Any], Any]) -> Iterator[tuple[Any, str, int]]:
    """Yield each model in a value with the name of a field, and that field's position among all members of `plain`."""
    members = ((id(item), key) for item in json_objects(plain) for key in item)
    positions = {member: position for position, member in enumerate(members)}
    for record in stored_records(value, plain, UNDECLARED, dump):
        if is_model(record.cls):
            for name, key in record.keys.items():
                if key is not None:
                    yield record.value, name, positions[id(record.members), key]


def unset_members(value: Any, plain: Any, dump: Callable[[Any], Any]) -> bytes:
    """Return a bitmap of the JSON members that stand for unset fields of the models in a value."""
    bitmap = bytearray()
    for model, name, position in _model_fields(value, plain, dump):
        if name not in model.model_fields_set:
            bitmap += bytes(max(position // 8 + 1 - len(bitmap), 0))
            bitmap[position // 8] |= 1 << position % 8
    return bytes(bitmap)


def restore_unset(value: Any, plain: Any, dump: Callable[[Any], Any], bitmap: bytes) -> None:
    """Mark the fields that a result of `unset_members` names as unset. They keep their stored values."""
    for model, name, position in _model_fields(value, plain, dump):
        if position // 8 < len(bitmap) and bitmap[position // 8] >> position % 8 & 1:
            model.model_fields_set.discard(name)
