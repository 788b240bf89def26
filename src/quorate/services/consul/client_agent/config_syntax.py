"""Reads Consul's configuration files, in HCL or JSON, into typed structs.

Both syntaxes are ambiguous without the types: a repeated block may be a list, or one object in parts. The struct's
fields decide. As in Consul, objects are merged, lists are appended, and otherwise the last value wins. Several files
are combined by the same rules.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from functools import cache
from itertools import chain
from types import MappingProxyType, NoneType, UnionType
from typing import Any, Final, TypeAlias, TypeVar, get_args, get_origin

import msgspec

from quorate.common.runtime.steps import run_to_completion
from quorate.services.consul import hcl

T = TypeVar("T", bound=msgspec.Struct)

Members: TypeAlias = tuple[tuple[str, Any], ...]
"""The names and values of an object, in which names may repeat."""
IsIgnored: TypeAlias = Callable[[str, Any], bool]
"""Receives the dotted name and the value of a setting that has no field. It may raise `ValueError` with advice."""

_SYNONYMS: Final = MappingProxyType({"service": "services", "check": "checks", "agentmaster": "agentrecovery"})


def parse(text: str, *, is_json: bool) -> Members:
    """Return the members of a document. Raises `ValueError`."""
    try:
        document = (
            json.loads(text, object_pairs_hook=tuple) if is_json else _from_hcl(run_to_completion(hcl.parse(text)))
        )
    except RecursionError:
        raise ValueError("objects and lists are nested too deeply") from None
    if not isinstance(document, tuple):
        raise ValueError("expected an object")
    return document


def decode(documents: Sequence[Members], struct_type: type[T], is_ignored: IsIgnored) -> T:
    """Merge documents into a struct. Raises `ValueError`, which names the setting."""
    try:
        return msgspec.convert(_merge(documents, struct_type, "", is_ignored), struct_type, strict=False)
    except msgspec.ValidationError as error:
        raise ValueError(str(error).replace("`$.", "`")) from None


def _from_hcl(value: hcl.Value) -> Any:
    if isinstance(value, list):
        return [_from_hcl(each) for each in value]
    if not isinstance(value, tuple):
        return value
    members = []
    for (name, *labels), item_value, _ in value:
        converted = _from_hcl(item_value)
        for label in reversed(labels):
            converted = ((label, converted),)
        members.append((name, converted))
    return tuple(members)


def _merge(values: Sequence[Any], value_type: Any, path: str, is_ignored: IsIgnored) -> Any:
    """Combine the values that were given for one setting."""
    origin, arguments = get_origin(value_type), get_args(value_type)
    if origin is UnionType and NoneType in arguments:
        return _merge(values, arguments[0], path, is_ignored)
    items = list(chain.from_iterable(value if isinstance(value, list) else [value] for value in values))
    if origin is tuple:
        return [_merge([item], arguments[0], path, is_ignored) for item in items]
    if origin is not dict and not (isinstance(value_type, type) and issubclass(value_type, msgspec.Struct)):
        value = values[-1]
        if isinstance(value, str):
            value.encode()  # JSON can express an unpaired surrogate, which cannot be stored.
        return json.dumps(value) if value_type is str and isinstance(value, int) else value
    if not all(isinstance(item, tuple) for item in items):
        raise ValueError(f"{path} must be a block or an object")
    members = [(name, value) for name, value in chain.from_iterable(items) if value is not None]
    if origin is not dict:
        return _merge_fields(members, value_type, f"{path}." if path else "", is_ignored)
    by_name: dict[str, list[Any]] = {}
    for name, value in members:
        by_name.setdefault(name, []).append(value)
    return {name: _merge(given, arguments[1], f"{path}.{name}", is_ignored) for name, given in by_name.items()}


@cache
def _fields_of(struct_type: type) -> Mapping[str, msgspec.structs.FieldInfo]:
    """Return a struct's fields by key. Evaluating its annotations takes milliseconds, too long for each block."""
    return {field.name.replace("_", ""): field for field in msgspec.structs.fields(struct_type)}


def _merge_fields(
    members: Sequence[tuple[str, Any]], struct_type: type[msgspec.Struct], prefix: str, is_ignored: IsIgnored
) -> dict[str, Any]:
    fields = _fields_of(struct_type)
    by_key: dict[str, list[Any]] = {}
    # Consul puts `check` after `checks`, and the default IDs depend on that order.
    for name, value in sorted(members, key=lambda member: member[0].lower() == "check"):
        key = name.lower().replace("_", "")
        if (key := _SYNONYMS.get(key, key)) in fields:
            by_key.setdefault(key, []).append(value)
        elif not is_ignored(prefix + name.lower(), value):
            similar = get_close_matches(name, struct_type.__struct_fields__, 1, 0.75)
            advice = f"did you mean {similar[0]}?" if similar else "see docs/reference/consul-agent.md"
            raise ValueError(f"the setting {prefix}{name} is unknown or not supported; {advice}")
    return {
        fields[key].name: _merge(given, fields[key].type, prefix + fields[key].name, is_ignored)
        for key, given in by_key.items()
    }
