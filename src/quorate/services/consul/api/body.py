"""Decodes JSON request bodies as leniently as Consul does.

A body is described by a `msgspec.Struct` whose fields all have defaults. A JSON name matches a field regardless of
case and underscores, so the field `lock_delay` accepts "LockDelay" and "lock_delay". Unknown names are ignored, and
null selects the default. The keys of a `dict` field are left as they are, and a `bytes` field is Base64.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from types import UnionType
from typing import Any, Final, TypeVar, get_args, get_origin

import msgspec

from quorate.services.consul.errors import ConsulError

T = TypeVar("T")

MAX_ITEMS: Final = 10_000
"""A body is decoded in one step, before its sender is authorized. A megabyte of empty objects would take seconds."""


def decode_body(body: bytes, body_type: type[T], error_prefix: str = "Request decode failed: ") -> T:
    """Decode a body into a struct or a list of structs. Raise `ConsulError` with status 400 if it is invalid."""
    if not body.strip():
        raise ConsulError(400, f"{error_prefix}EOF")
    if len(body) > MAX_ITEMS and _has_too_many_items(body):
        raise ConsulError(400, f"{error_prefix}the body has more than {MAX_ITEMS} items")
    try:
        document = msgspec.json.decode(body)
        if document is None:
            document = [] if get_origin(body_type) is list else {}
        return msgspec.convert(_rename(document, body_type), body_type)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ConsulError(400, f"{error_prefix}{error}") from None


def _has_too_many_items(body: bytes) -> bool:
    """Count the commas and opening brackets outside of strings. An item has at most two strings."""
    parts = body.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"', 4 * MAX_ITEMS)
    return len(parts) > 4 * MAX_ITEMS or sum(map(b"".join(parts[::2]).count, b",[{")) > MAX_ITEMS


def _rename(value: Any, value_type: Any) -> Any:
    """Return `value` with the names that `value_type` declares."""
    if not isinstance(value, dict | list):
        return value
    origin, arguments = get_origin(value_type), get_args(value_type)
    if origin is UnionType:
        for option in arguments:
            if (renamed := _rename(value, option)) is not value:
                return renamed
    elif isinstance(value, list):
        if origin in (list, tuple):
            return [_rename(item, arguments[0]) for item in value]
    elif origin is dict:
        return {name: _rename(item, arguments[1]) for name, item in value.items()}
    elif origin is None and isinstance(value_type, type) and issubclass(value_type, msgspec.Struct):
        fields = _fields_of(value_type)
        return {
            field.encode_name: _rename(item, field.type)
            for name, item in value.items()
            if item is not None and (field := fields.get(_fold(name))) is not None
        }
    return value


@cache
def _fields_of(struct_type: Any) -> Mapping[str, msgspec.structs.FieldInfo]:
    return {_fold(field.encode_name): field for field in msgspec.structs.fields(struct_type)}


def _fold(name: str) -> str:
    return name.replace("_", "").lower()
