"""Converts the plain values that a migration sees to JSON, and applies an edited copy of that JSON to them.

Only dicts name their classes. `PlainState` remembers the others by identity, so an edit changes containers in place.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from quorate.objects.model.reflection import ObjectType
from quorate.objects.model.stored_state import StateFormats
from quorate.objects.protocol.repair_messages import RepairRefused
from quorate.objects.protocol.schema_parts import NO_SCHEMA
from quorate.objects.worker.repair.client_view import match_items
from quorate.values.plain_values import PlainState

BYTES_MEMBER: Final = "$base64"
ITEMS_MEMBER: Final = "$items"
"""Holds the pairs of a dict whose keys a JSON object cannot represent."""


def to_json(value: Any) -> Any:
    if isinstance(value, dict):
        if all(isinstance(key, str) and key not in (BYTES_MEMBER, ITEMS_MEMBER) for key in value):
            return {str(key): to_json(item) for key, item in value.items()}
        return {ITEMS_MEMBER: [[to_json(key), to_json(item)] for key, item in value.items()]}
    if isinstance(value, list):
        return [*map(to_json, value)]
    return {BYTES_MEMBER: base64.b64encode(value).decode()} if isinstance(value, bytes) else value


def apply(plain: PlainState, state: Mapping[str, Any]) -> None:
    _merge(plain, state, plain.fields)


def decode(
    object_type: ObjectType[Any], formats: StateFormats, stored: bytes | None, state: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the fields for the JSON of the class's current version. Raises `SerializationError`."""
    plain = PlainState(msgspec.msgpack.encode({}), ()) if stored is None else object_type.plain_state(stored, formats)
    apply(plain, state)
    return object_type.formats.reader(NO_SCHEMA).decode_migrated(plain)


def _merge(plain: PlainState, new: Any, old: Any) -> Any:
    if isinstance(new, msgspec.Raw):  # A stored decimal is a string, so this number is a float.
        new = float(bytes(new))
    if isinstance(new, dict):
        if [*new] == [BYTES_MEMBER]:
            return base64.b64decode(new[BYTES_MEMBER], validate=True)
        result = old if isinstance(old, dict) else {}
        previous = {key: (key, item) for key, item in result.items()}
        result.clear()
        for text, item in new[ITEMS_MEMBER] if [*new] == [ITEMS_MEMBER] else new.items():
            key = _merge(plain, text, None)
            key, old_item = previous.get(key, (key, None))
            result[key] = _merge(plain, item, old_item)
        return result
    if isinstance(new, list):
        items = old if isinstance(old, list) else []
        positions = match_items([*map(repr, new)], [repr(to_json(item)) for item in items])
        replaced = [items[index] for index in {*range(len(items))} - {*positions}]
        if None in positions and any(plain.class_of(item) for item in replaced if not isinstance(item, dict)):
            raise RepairRefused("the items of a list would lose their classes: change one at a time, without moving it")
        items[:] = [
            _merge(plain, item, None if at is None else items[at]) for item, at in zip(new, positions, strict=True)
        ]
        return items
    return old if type(new) is type(old) and new == old else new
