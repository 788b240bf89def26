"""Decodes JSON request bodies by the rules of Consul, which are those of Go's JSON decoder.

A body is described by a `Body` whose fields all have defaults. A JSON name matches a field regardless of case, so the
field `lock_delay` accepts "LockDelay" and "lockdelay". An unknown name is an error, and null selects the default. If
a name repeats, objects are merged, and otherwise the last value wins. A `bytes` field is Base64.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from enum import Enum, auto
from functools import cache
from itertools import chain
from types import UnionType
from typing import Any, ClassVar, Final, get_args, get_origin

import msgspec
from msgspec.structs import FieldInfo

from quorate.services.consul.errors import ConsulError

MAX_ITEMS: Final = 10_000
"""A body is decoded in one step, before its sender is authorized. A megabyte of empty objects would take seconds."""
TENANCY_FIELDS: Final = ("Namespace", "Partition")
"""The fields of Consul Enterprise that clients send in most bodies."""
_CONTAINERS: Final = (tuple, list)
_decode_members: Final = json.JSONDecoder(object_pairs_hook=tuple).decode
_SNAKE_CASE_NAMES: Final = (
    "deregister_critical_service_after",
    "disable_redirects",
    "docker_container_id",
    "enable_tag_override",
    "grpc_use_tls",
    "h2ping_use_tls",
    "script_args",
    "service_id",
    "tagged_addresses",
    "tcp_use_tls",
    "tls_server_name",
    "tls_skip_verify",
)
"""Consul's HTTP API also accepts these names of its configuration files, but no others."""


class Body(msgspec.Struct):
    """A JSON object in a request. Its fields and the class variables below list every name that it accepts."""

    ignored_fields: ClassVar[tuple[str, ...]] = ()
    """Fields that have no effect in Consul either, such as the indexes of a response that a client sends back."""
    unsupported_fields: ClassVar[tuple[str, ...]] = ()
    """Fields that have an effect only in Consul. They must be empty, which is how clients send unused fields."""
    ignores_unknown_fields: ClassVar[bool] = False
    """True for the few objects in which Consul accepts any name."""


class _Use(Enum):
    IGNORED = auto()
    UNSUPPORTED = auto()


def decode_body[T](body: bytes, body_type: type[T], error_prefix: str = "Request decode failed: ") -> T:
    """Decode a body into a struct or a list of structs. Raise `ConsulError` with status 400 if it is invalid."""
    if not body.strip():
        raise ConsulError(400, f"{error_prefix}EOF")
    if len(body) > MAX_ITEMS and _has_too_many_items(body):
        raise ConsulError(400, f"{error_prefix}the body has more than {MAX_ITEMS} items")
    try:
        # msgspec refuses all invalid JSON, but only the standard library can report repeated members.
        if msgspec.json.decode(body) is None:
            return body_type()
        return msgspec.convert(_convert(_decode_members(body.decode()), body_type), body_type)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ConsulError(400, f"{error_prefix}{error}") from None


def count_bytes(body: bytes, characters: bytes) -> int:
    """Count the occurrences of some characters. A result above `MAX_ITEMS` is only a lower bound."""
    # `replace` searches with memchr. For long values, that is more than ten times faster than `count`.
    return sum(len(body) - len(body.replace(bytes([each]), b"", MAX_ITEMS + 1)) for each in characters)


def _has_too_many_items(body: bytes) -> bool:
    """Count the commas and opening brackets outside of strings. An item has at most two strings."""
    if count_bytes(body, b",[{") <= MAX_ITEMS:
        return False
    parts = body.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"', 4 * MAX_ITEMS)
    return len(parts) > 4 * MAX_ITEMS or count_bytes(b"".join(parts[::2]), b",[{") > MAX_ITEMS


def _convert(value: Any, value_type: Any) -> Any:
    """Return `value` with the names that `value_type` declares. In `value`, an object is a tuple of its members."""
    if not isinstance(value, _CONTAINERS):
        return "" if value is None and value_type is str else value
    origin, arguments = _split_type(value_type)
    if origin is UnionType:  # Only `X | None` can hold an object or an array.
        return _convert(value, arguments[0])
    if isinstance(value, list):
        return [_convert(item, arguments[0]) for item in value] if origin in (list, tuple) else value
    if origin is dict:
        return {name: _convert(item, arguments[1]) for name, item in value}
    if origin is None and isinstance(value_type, type) and issubclass(value_type, Body):
        return _convert_members(value, value_type)
    return dict(value)


@cache
def _split_type(value_type: Any) -> tuple[Any, tuple[Any, ...]]:
    return get_origin(value_type), get_args(value_type)


def _convert_members(members: tuple[tuple[str, Any], ...], body_type: Any) -> dict[str, Any]:
    fields = _fields_of(body_type)
    result: dict[str, Any] = {}
    repeated: dict[str, list[Any]] = {}
    for name, value in members:
        folded = name.lower()
        if "_" in folded and (folded in _SNAKE_CASE_NAMES or body_type.ignores_unknown_fields):
            folded = folded.replace("_", "")
        field = fields.get(folded)
        if field is None:
            if not body_type.ignores_unknown_fields:
                raise ValueError(f'json: unknown field "{name[:100]}"')
        elif not isinstance(field, FieldInfo):
            if field is _Use.UNSUPPORTED and not _is_empty(value):
                raise ValueError(f'Quorate does not support the field "{name}"; leave it out or empty')
        elif value is not None:
            if field.name in result:
                repeated.setdefault(field.name, [result[field.name]]).append(value)
            result[field.name] = value
    for name, value in result.items():
        if name in repeated or isinstance(value, _CONTAINERS):
            folded = name.replace("_", "")
            field = fields[folded]
            assert isinstance(field, FieldInfo)
            result[name] = _convert(_merge(folded, repeated[name]) if name in repeated else value, field.type)
    return result


def _merge(name: str, values: list[Any]) -> Any:
    """Return the value of a field that is given more than once."""
    if all(isinstance(value, tuple) for value in values):
        return tuple(chain.from_iterable(values))
    if any(isinstance(value, list) and value and isinstance(value[0], tuple) for value in values[:-1]):
        # Go would drop the earlier checks or policies, or mix their fields with those of the later ones.
        raise ValueError(f'the field "{name}" is given more than once; put all of its objects into one array')
    return values[-1]


def _is_empty(value: Any) -> bool:
    return all(_is_empty(member) for _, member in value) if isinstance(value, tuple) else not value


@cache
def _fields_of(body_type: Any) -> Mapping[str, FieldInfo | _Use]:
    """Return the fields of a body by their names in lower case and without underscores."""
    return {
        **{name.lower(): _Use.IGNORED for name in body_type.ignored_fields},
        **{name.lower(): _Use.UNSUPPORTED for name in body_type.unsupported_fields},
        **{field.name.replace("_", ""): field for field in msgspec.structs.fields(body_type)},
    }
