"""Reads Consul's configuration files, in HCL or JSON, into typed structs.

Both syntaxes are ambiguous without the types: a repeated block may be a list, or one object in parts. The struct's
fields decide. As in Consul, objects are merged, lists are appended, and otherwise the last value wins. Several files
are combined by the same rules. Decoding continues after an invalid value, so that one run finds all of them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cache
from itertools import chain
from types import MappingProxyType, NoneType, UnionType
from typing import Any, Final, TypeAlias, get_args, get_origin

import msgspec

from quorate.common.runtime.steps import run_to_completion
from quorate.services.consul import hcl

Members: TypeAlias = tuple[tuple[str, Any], ...]
"""The names and values of an object, in which names may repeat."""
Location: TypeAlias = tuple[str | int, ...]
"""The names and list indexes that lead to a value."""

_SYNONYMS: Final = MappingProxyType({"service": "services", "check": "checks", "agentmaster": "agentrecovery"})


@dataclass(frozen=True, slots=True)
class UnknownSetting:
    """A setting for which the struct has no field."""

    name: str
    """The dotted name, without list indexes."""
    value: Any
    similar_field: str


@dataclass(frozen=True, slots=True)
class InvalidValue:
    """A value that its field does not accept."""

    location: Location
    reason: str

    def __str__(self) -> str:
        path = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in self.location)[1:]
        return self.reason if self.reason.startswith(path) else f"{path}: {self.reason}"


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


class Decoded[T: msgspec.Struct]:
    """The struct that results from merging documents, and the settings that were left out of it.

    Every field needs a default, and a struct's `__post_init__` must accept each valid field without the others.
    """

    def __init__(self, documents: Sequence[Members], struct_type: type[T]) -> None:
        self.unknown: list[UnknownSetting] = []
        self.invalid: list[InvalidValue] = []
        self._struct_type = struct_type
        valid = self._keep_valid(self._merge(documents, struct_type, ()), ())
        self.struct: T = msgspec.convert(valid or {}, struct_type, strict=False)

    def _merge(self, values: Sequence[Any], value_type: Any, location: Location) -> Any:
        """Combine the values that were given for one setting."""
        origin, arguments = get_origin(value_type), get_args(value_type)
        if origin is UnionType and NoneType in arguments:
            return self._merge(values, arguments[0], location)
        items = list(chain.from_iterable(value if isinstance(value, list) else [value] for value in values))
        if origin is tuple:
            return [self._merge([item], arguments[0], (*location, index)) for index, item in enumerate(items)]
        if origin is not dict and not (isinstance(value_type, type) and issubclass(value_type, msgspec.Struct)):
            value = values[-1]
            return json.dumps(value) if value_type is str and isinstance(value, int) else value
        if len(blocks := [item for item in items if isinstance(item, tuple)]) < len(items):
            self.invalid.append(InvalidValue(location, "the value must be a block or an object"))
        members = [(name, value) for name, value in chain.from_iterable(blocks) if value is not None]
        if origin is not dict:
            return self._merge_fields(members, value_type, location)
        by_name: dict[str, list[Any]] = {}
        for name, value in members:
            by_name.setdefault(name, []).append(value)
        return {name: self._merge(given, arguments[1], (*location, name)) for name, given in by_name.items()}

    def _merge_fields(
        self, members: Sequence[tuple[str, Any]], struct_type: type[msgspec.Struct], location: Location
    ) -> dict[str, Any]:
        fields = _fields_of(struct_type)
        by_key: dict[str, list[Any]] = {}
        # Consul puts `check` after `checks`, and the default IDs depend on that order.
        for name, value in sorted(members, key=lambda member: member[0].lower() == "check"):
            key = name.lower().replace("_", "")
            if (key := _SYNONYMS.get(key, key)) in fields:
                by_key.setdefault(key, []).append(value)
            else:
                path = ".".join(step for step in (*location, name) if isinstance(step, str))
                similar = get_close_matches(name, struct_type.__struct_fields__, 1, 0.75)
                self.unknown.append(UnknownSetting(path, value, similar[0] if similar else ""))
        return {
            fields[key].name: self._merge(given, fields[key].type, (*location, fields[key].name))
            for key, given in by_key.items()
        }

    def _keep_valid(self, value: Any, location: Location) -> Any:
        """Return the valid part of a value, or None. msgspec stops at the first error, so each part is tried alone."""
        reason = self._find_error(value, location)
        if reason and isinstance(value, dict | list) and not self._find_error(type(value)(), location):
            parts = value.items() if isinstance(value, dict) else enumerate(value)
            kept = {
                step: valid for step, part in parts if (valid := self._keep_valid(part, (*location, step))) is not None
            }
            value = kept if isinstance(value, dict) else [*kept.values()]
            reason = self._find_error(value, location)  # The parts can exceed a limit together.
        if reason:
            self.invalid.append(InvalidValue(location, reason))
            return None
        return value

    def _find_error(self, value: Any, location: Location) -> str:
        """Return why a document with only this value is invalid, or an empty string."""
        for step in reversed(location):
            value = [value] if isinstance(step, int) else {step: value}
        try:
            msgspec.json.encode(value)  # A file can express an unpaired surrogate, which cannot be stored.
            msgspec.convert(value, self._struct_type, strict=False)
        except (msgspec.ValidationError, UnicodeError, RecursionError) as error:
            return re.sub(r" - at `\$.*", "", str(error))
        return ""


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


@cache
def _fields_of(struct_type: type) -> Mapping[str, msgspec.structs.FieldInfo]:
    """Return a struct's fields by key. Evaluating its annotations takes milliseconds, too long for each block."""
    return {field.name.replace("_", ""): field for field in msgspec.structs.fields(struct_type)}
