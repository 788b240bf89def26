"""Detects a default that decoding has put in place of a field that a result lacks, for example after a rename.

A node sends every visible field, so a missing one means that its code declares another type. Objects inside a result
are not searched, because their class version already says whether a default is right.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import suppress
from itertools import chain, repeat
from typing import Any, Final

import msgspec

from quorate.common.serialization.copies import mark_other_release
from quorate.objects.model import pydantic_json

_MISSING: Final = object()
_SCALARS: Final = frozenset({type(None), bool, int, float, str})


def check_complete(result: object, data: bytes) -> None:
    """Raise `msgspec.ValidationError` if a decoded result has a field that its JSON lacks, and mark ignored ones."""
    if type(result) in _SCALARS:
        return
    plain = msgspec.json.decode(data)
    if (path := _find_missing(result, plain)) is not None:
        raise msgspec.ValidationError(f"the field `${path}` is missing, so it was renamed, removed or not yet added")
    mark_other_release(result, plain)


def _find_missing(value: Any, received: Any) -> str | None:
    """Return the path of the first part of a value that its parsed JSON lacks, or None."""
    if received is _MISSING:
        return None if value is msgspec.UNSET else ""
    if not isinstance(received, dict | list):
        return None
    for name, part, received_part in _parts(value, received):
        if (path := _find_missing(part, received_part)) is not None:
            return f".{name}{path}"
    return None


def _parts(value: Any, received: Any) -> Iterable[tuple[object, Any, Any]]:
    """Return the name, the decoded value and the parsed JSON of each item or field."""
    if hasattr(value, "__pydantic_fields__"):
        value = _pydantic_output(value)
    elif isinstance(value, msgspec.Struct):
        config, fields = value.__struct_config__, msgspec.structs.astuple(value)
        if config.array_like:
            value = fields if config.tag is None else (config.tag, *fields)
        else:
            value = dict(zip(value.__struct_encode_fields__, fields, strict=True))
    elif dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name, msgspec.UNSET) for field in dataclasses.fields(value)}
    elif isinstance(value, Mapping) and isinstance(received, dict) and any(type(key) is not str for key in value):
        # The keys have been converted, for example to dates.
        return zip(value, value.values(), received.values(), strict=False)
    if isinstance(received, dict):
        items = value.items() if isinstance(value, Mapping) else ()
        return [(name, part, received.get(name, _MISSING)) for name, part in items]
    if isinstance(value, Set):
        return _incomplete_items(value, received)
    if isinstance(value, list | tuple | deque):
        return zip(range(len(value)), value, chain(received, repeat(_MISSING)), strict=False)
    return ()


def _incomplete_items(items: Set[Any], received: list[Any]) -> Iterator[tuple[object, Any, Any]]:
    """Yield the items of a set that are not complete in any element of its JSON, whose order is different."""
    for item in items:
        if received and all(_find_missing(item, each) is not None for each in received):
            yield "*", item, received[0]


def _pydantic_output(model: Any) -> Any:
    """Return the visible fields of a model by their names in JSON, or else whatever its serializers produce."""
    if pydantic_json.has_custom_output(model.__class__):
        with suppress(ValueError, AttributeError):  # A serializer may need a field that is hidden from clients.
            return msgspec.json.decode(pydantic_json.encode_output(model))
        return None
    return {
        info.serialization_alias or name: getattr(model, name, msgspec.UNSET)
        for name, info in model.__pydantic_fields__.items()
        if not info.exclude and not getattr(info, "exclude_if", None)
    }
