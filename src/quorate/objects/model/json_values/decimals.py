"""Keeps the digits of a JSON number that is meant for a `Decimal`, where a parser would first make it a float."""

from __future__ import annotations

import re
from collections.abc import Iterator
from decimal import Decimal
from functools import lru_cache
from itertools import islice
from typing import Any, Final

import msgspec

from quorate.objects.model.base import ObjectBase
from quorate.objects.model.json_values.known_fields import json_keys
from quorate.values.declared_types import DeclaredType

_FLOAT_PATTERN: Final = re.compile(rb"(?:^|[:,\[])\s*-?\d+[.eE]")
_PARSER: Final = msgspec.json.Decoder(float_hook=msgspec.Raw)
_MAY_HAVE_FLOATS: Final = (dict, list, msgspec.Raw)
_UNKNOWN: Final = DeclaredType(Decimal | float)
"""The type of a member that a model's validator may move into any field."""


@lru_cache(maxsize=4096)
def may_have_decimals(declared: DeclaredType) -> bool:
    return any(issubclass(part.cls, Decimal | ObjectBase) for part in declared.walk())


def quote_decimals(data: bytes, declared: DeclaredType) -> bytes:
    """Turn the numbers for decimals into strings.

    Raises:
        msgspec.DecodeError: The JSON is malformed, or a number would lose digits and may or may not be a decimal.
    """
    if not may_have_decimals(declared) or not _FLOAT_PATTERN.search(data):
        return data
    return msgspec.json.encode(_quote(_PARSER.decode(data), [declared]))


def _quote(plain: Any, candidates: list[DeclaredType]) -> Any:
    if not isinstance(plain, _MAY_HAVE_FLOATS) or not any(map(may_have_decimals, candidates)):
        return plain
    members = {member for candidate in candidates for member in _members(candidate)}
    if isinstance(plain, dict | list):
        container: Any = plain
        for key in plain if isinstance(plain, dict) else range(len(plain)):
            if isinstance(item := container[key], _MAY_HAVE_FLOATS):
                container[key] = _quote(item, [part for member in members for part in _types_at(member, key)])
    elif Decimal in (classes := {member.cls for member in members}):
        text = bytes(plain).decode()
        if classes.isdisjoint((float, str, Any)):
            return text
        if _digits(text) != _digits(repr(float(text))):
            raise msgspec.ValidationError("a number that may be a Decimal would lose digits: send it as a string")
    return plain


def _digits(number: str) -> str:
    return number.lower().partition("e")[0].replace(".", "").strip("-0")


def _members(declared: DeclaredType) -> list[DeclaredType]:
    if declared.is_root_model:
        return _members(declared.fields["root"])
    if declared.is_union:
        return [member for arg in declared.args for member in _members(arg)]
    return [declared]


def _types_at(declared: DeclaredType, key: str | int) -> Iterator[DeclaredType]:
    """Yield the types that a member or an element of the JSON for a type may have."""
    cls = declared.cls
    if cls is Any:
        yield declared
    elif declared in _UNKNOWN.args or issubclass(cls, ObjectBase):
        yield _UNKNOWN
    elif declared.is_record:
        yield from _fields_by_key(declared).get(key) or [_UNKNOWN] * may_have_decimals(declared)
    elif isinstance(key, str):
        yield declared.value_type(key)
    else:
        yield next(islice(declared.item_types(), min(key, len(declared.fields or declared.args)), None))


@lru_cache(maxsize=4096)
def _fields_by_key(declared: DeclaredType) -> dict[str | int, list[DeclaredType]]:
    fields: dict[str | int, list[DeclaredType]] = {}
    for name, key in json_keys(declared).items():
        for each in {key, name if isinstance(key, str) else key}:
            fields.setdefault(each, []).append(declared.fields[name])
    return fields
