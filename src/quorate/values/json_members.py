"""Handles the JSON that msgspec would drop or refuse: repeated or unknown members, and time zones."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cached_property
from itertools import chain
from typing import Any, Final

import msgspec
from msgspec import inspect

from quorate.values.declared_types import DeclaredType, json_names
from quorate.values.zoned_times import parse_zoned

_RECORD_TYPES: Final = (inspect.StructType, inspect.DataclassType, inspect.TypedDictType)


def _unique_members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        [(name, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise msgspec.ValidationError(f"Object contains the field `{name[:100]}` more than once")
    return members


# Only the standard library's decoder reports repeated members. Numbers are not needed, and may be slow to convert.
_decode: Final = json.JSONDecoder(object_pairs_hook=_unique_members, parse_int=str, parse_float=str).raw_decode


def reject_repeated_members(data: bytes) -> Any:
    """Raise `msgspec.ValidationError` if an object in valid JSON repeats a name.

    Return the document, with its numbers as strings.
    """
    return _decode(data.lstrip().decode())[0]


class MemberChecker:
    """Checks that decoding a JSON object as a struct has used all of its members, also in nested objects.

    msgspec can refuse unknown fields only for a struct that asks for it, and never for a dataclass or a `TypedDict`.
    """

    def __init__(self, struct_type: type[msgspec.Struct]) -> None:
        """The struct itself must have `forbid_unknown_fields`."""
        self._struct_type = struct_type
        self._declared = DeclaredType(struct_type)

    def check(self, data: bytes) -> None:
        """Raise `msgspec.ValidationError` for a repeated or unknown member. msgspec must have accepted `data`."""
        if data.count(b":") > 1 or (self._fields_with_records and data):
            document = reject_repeated_members(data)
            for field in self._fields_with_records:
                value, path = document.get(field.encode_name), f"$.{field.encode_name}"
                if may_have_unknown([value], self._declared.fields[field.name]):
                    _reject_unknown(value, field.type, path)

    @cached_property
    def _fields_with_records(self) -> list[inspect.Field]:
        info = inspect.type_info(self._struct_type)
        assert isinstance(info, inspect.StructType)
        return [field for field in info.fields if _has_records(field.type)]


def may_have_unknown(column: list[Any], declared: DeclaredType) -> bool:
    """Return False only if no object in a column of parsed JSON has a member that its record lacks.

    A search that reports the place of such a member visits each value in Python, so it asks this function first.
    """
    dicts = [value for value in column if type(value) is dict]
    lists = [value for value in column if type(value) is list]
    parts: list[tuple[list[Any], DeclaredType]] = []
    for member in declared.members if dicts or lists else ():
        if lists and list in member.json_types:
            if member.is_record:
                return True
            parts += [([*chain.from_iterable(lists)], each) for each in member.fields.values() or member.args]
        if not dicts or dict not in member.json_types or member.cls is Any:
            continue
        if member.fields and not member.is_root_model:
            keys = json_names(member.cls)
            if set().union(*dicts).difference(keys.values(), member.tags):
                return True
            nested = [(keys[name], each) for name, each in member.fields.items() if each.json_types & {dict, list}]
            parts += [([value.get(key) for value in dicts], each) for key, each in nested]
        elif issubclass(member.cls, Mapping) and member.args:
            parts.append(([*chain.from_iterable(map(dict.values, dicts))], member.value_type(None)))
        else:
            return True
    return any(may_have_unknown(*part) for part in parts)


def parse_extended(data: bytes, info: inspect.Type) -> Any:
    """Parse JSON for `msgspec.convert`, and convert the times with zones and the whole floats that it would refuse."""
    texts: dict[int, str] = {}

    def parse_float(text: str) -> float:
        number = msgspec.json.decode(text, type=float)
        texts[id(number)] = text
        return number

    def convert(value: Any, info: inspect.Type, path: str) -> Any:
        options = [*_options(info)]
        if isinstance(value, dict | list):
            container: Any = value
            for key, child, child_info in [*_children(value, info, path)]:
                container[key] = convert(child, child_info, _child_path(path, key))
            for option in options:
                if isinstance(option, inspect.DictType) and isinstance(value, dict):
                    return {convert(key, option.key_type, path): item for key, item in value.items()}
        kinds = {*map(type, options)}
        if isinstance(value, float) and kinds.isdisjoint((inspect.FloatType, inspect.AnyType)):
            text = texts[id(value)]  # the float may have lost digits
            return text if inspect.DecimalType in kinds else int(text[:-2]) if text.endswith(".0") else value
        try:
            return parse_zoned(value) if inspect.DateTimeType in kinds else value
        except ValueError as error:
            raise msgspec.ValidationError(f"{error} - at `{path}`") from None

    return convert(msgspec.json.Decoder(float_hook=parse_float).decode(data), info, "$")


def _options(info: inspect.Type) -> Iterator[inspect.Type]:
    if isinstance(info, inspect.Metadata):
        yield from _options(info.type)
    elif isinstance(info, inspect.UnionType):
        for member in info.types:
            yield from _options(member)
    else:
        yield info


def _child_path(path: str, key: str | int) -> str:
    return f"{path}[{key}]" if isinstance(key, int) else f"{path}.{key[:100]}"


def _has_records(info: inspect.Type) -> bool:
    match info:
        case inspect.Metadata():
            return _has_records(info.type)
        case inspect.UnionType():
            return any(map(_has_records, info.types))
        case inspect.TupleType():
            return any(map(_has_records, info.item_types))
        case inspect.CollectionType():
            return _has_records(info.item_type)
        case inspect.DictType():
            return _has_records(info.value_type)
    return isinstance(info, (*_RECORD_TYPES, inspect.NamedTupleType))


def _reject_unknown(value: Any, info: inspect.Type, path: str) -> None:
    if isinstance(value, dict | list):
        for key, child, child_info in _children(value, info, path):
            if isinstance(child, dict | list):
                _reject_unknown(child, child_info, _child_path(path, key))


def _children(value: Any, info: inspect.Type, path: str) -> Iterator[tuple[str | int, Any, inspect.Type]]:
    """Yield the key, the value and the type of each member or element, if `value` was decoded as this type."""
    match info, value:
        case inspect.Metadata(type=inner), _:
            yield from _children(value, inner, path)
        case inspect.UnionType(types=options), _:  # msgspec allows only unions in which a value has one type.
            for option in options:
                yield from _children(value, option, path)
        case inspect.DictType(value_type=value_type), dict():
            yield from ((key, child, value_type) for key, child in value.items())
        case inspect.CollectionType(item_type=item_type), list():
            yield from ((index, child, item_type) for index, child in enumerate(value))
        case inspect.TupleType(item_types=types), list():
            yield from zip(range(len(value)), value, types, strict=False)
        case inspect.NamedTupleType(fields=fields), list():
            yield from zip(range(len(value)), value, (field.type for field in fields), strict=False)
        case inspect.StructType(array_like=True, fields=fields, tag=array_tag), list():
            start = int(array_tag is not None)
            if start and [*map(str, value[:1])] != [str(array_tag)]:
                return
            if len(value) > (limit := start + len(fields)):
                raise msgspec.ValidationError(f"Expected `array` of at most length {limit} - at `{path}`")
            yield from zip(range(start, limit), value[start:], (field.type for field in fields), strict=False)
        case _, dict() if isinstance(info, _RECORD_TYPES) and not getattr(info, "array_like", False):
            tag_field, tag = getattr(info, "tag_field", None), str(getattr(info, "tag", None))
            if tag_field is not None and str(value.get(tag_field, tag)) != tag:
                return
            known = {field.encode_name: field.type for field in info.fields}
            for name, child in value.items():
                if name in known:
                    yield name, child, known[name]
                elif name != tag_field:
                    problem = f"Object contains unknown field `{name[:100]}` (it takes {', '.join(known) or 'none'})"
                    raise msgspec.ValidationError(f"{problem} - at `{path}`")
