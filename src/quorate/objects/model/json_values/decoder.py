"""Decodes JSON: strictly for arguments, and without constraints for results and states."""

from __future__ import annotations

import copy
import dataclasses
import enum
import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Hashable, Mapping
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from functools import cached_property, lru_cache, partial
from operator import itemgetter
from typing import Any, Final

import msgspec

from quorate.objects.model.base import ObjectBase
from quorate.objects.model.json_values.decimals import may_have_decimals, quote_decimals
from quorate.objects.model.json_values.encoder import EXACT_TYPES
from quorate.objects.model.json_values.known_fields import note_dropped
from quorate.values import pydantic_json
from quorate.values.columns import is_mixed, map_distinct, map_groups, map_items
from quorate.values.declared_types import (
    DeclaredType,
    has_non_finite_decimal,
    is_pydantic_class,
    is_wrapper,
    json_names,
)
from quorate.values.json_members import MemberChecker, parse_extended
from quorate.values.models import (
    DEFAULTED_MEMBER,
    annotate,
    derives_from,
    map_arguments,
    stored_type,
)
from quorate.values.plain_values import CLASS_MEMBER
from quorate.values.pydantic_json import needs_pydantic
from quorate.values.schema import required_keys
from quorate.values.struct_codecs import blank_factory, fields_of, set_fields
from quorate.values.type_codecs import find_subclass
from quorate.values.zoned_times import may_have_zones, parse_zoned

_CLASS_MEMBER_JSON: Final = msgspec.json.encode(CLASS_MEMBER)
_KEY_PATTERN: Final = re.compile(rb'"([^"]*)":')
_WHOLE_FLOAT_PATTERN: Final = re.compile(rb"\d\.0(?![\deE])")


class InputDecoder:
    """Decodes and validates the JSON object of some arguments, and refuses any part that it would have to ignore."""

    def __init__(self, struct_type: type[msgspec.Struct], dec_hook: Callable[[Any, Any], Any]) -> None:
        """The struct must have `forbid_unknown_fields`."""
        self._struct_type = struct_type
        self._hook = dec_hook
        self._decoder = msgspec.json.Decoder(struct_type, dec_hook=dec_hook)
        self._check_members = MemberChecker(struct_type).check
        self._declared = DeclaredType(struct_type)
        fields = self._declared.fields
        self._decimal_fields = [name for name in fields if any(part.cls is Decimal for part in fields[name].walk())]

    def decode(self, data: bytes) -> tuple[Any, ...]:
        """Return the values of the struct's fields. Raises `msgspec.DecodeError`, whose message gives the location."""
        exact = quote_decimals(data, self._declared) if self._hook_has_decimals else data
        try:
            struct = self._decoder.decode(exact)
        except msgspec.ValidationError as error:
            if not _WHOLE_FLOAT_PATTERN.search(data) and not may_have_zones(data):
                raise pydantic_json.with_full_path(error) from None
            struct = self._decode_extended(exact)
        self._check_members(data)
        for name in self._decimal_fields:
            if has_non_finite_decimal(getattr(struct, name)) and name in msgspec.json.decode(data):  # not a default
                raise msgspec.ValidationError(f"Expected a finite decimal, got infinity or NaN - at `$.{name}`")
        return msgspec.structs.astuple(struct)

    def _decode_extended(self, data: bytes) -> Any:
        """Also accept time zones, and 3.0 as an integer, which JSON Schema and so the OpenAPI description allow."""
        try:
            plain = parse_extended(data, self._type_info)
            return msgspec.convert(plain, self._struct_type, str_keys=True, dec_hook=self._hook)
        except msgspec.ValidationError as error:
            raise pydantic_json.with_full_path(error) from None

    @cached_property
    def _hook_has_decimals(self) -> bool:
        """Whether a `Decimal` may be inside a value that msgspec parses without its type, and passes to the hook."""
        return any(
            may_have_decimals(part)
            for part in self._declared.walk()
            if needs_pydantic(annotate(part.hint, part.metadata))
            or (issubclass(part.cls, dict | ObjectBase) and part.cls is not dict)
        )

    @cached_property
    def _type_info(self) -> msgspec.inspect.Type:
        return msgspec.inspect.type_info(self._struct_type)


class OutputDecoder:
    """Decodes the results or states of one type without constraints or validators, which are for new values only."""

    def __init__(
        self,
        hint: Any,
        dec_hook: Callable[[Any, Any], Any] | None,
        *,
        refuses_missing: bool = False,
        refuses_unknown: bool = False,
        is_client: bool = False,
    ) -> None:
        """Prepare the decoder.

        Args:
            hint: The type of the values.
            dec_hook: Decodes the replicated objects in a value.
            refuses_missing: Whether a field must be present even if it has a default. A node sends every field, so a
                missing one means that its code declares another type.
            refuses_unknown: Whether the JSON of a pydantic model must have only its fields.
            is_client: Whether the JSON may come from another release. The decoder then refuses a record with a renamed
                field, and notes the members that it drops.
        """
        self._is_client = is_client
        self._refuses_missing, self._refuses_unknown = refuses_missing, refuses_unknown
        self._declared = DeclaredType(hint)
        self._hook = dec_hook
        needs_conversion = any(
            hasattr(part.cls, "__post_init__")
            or is_pydantic_class(part.cls)
            or (part.constants and part.json_types not in ({str}, {int}))
            or (refuses_missing and _array_length(part.cls) is not None)
            or (refuses_missing and part.is_record and any(map(_has_default, _fields_of(part.cls))))
            for part in self._declared.walk()
        )
        self._decoder = None if needs_conversion else msgspec.json.Decoder(stored_type(hint), dec_hook=dec_hook)
        self._may_drop = is_client and any(
            part.fields and not getattr(getattr(part.cls, "__struct_config__", None), "forbid_unknown_fields", False)
            for part in self._declared.walk()
        )

    def decode(self, data: bytes) -> Any:
        """Raises `msgspec.DecodeError` if the JSON does not match the type."""
        if self._decoder is not None and _CLASS_MEMBER_JSON not in data:
            try:
                value = self._decoder.decode(data)
                if not self._may_drop or _has_same_keys(value, data):
                    return value
            except msgspec.ValidationError:
                pass  # The cause may be a constraint or a time zone.
        with suppress(msgspec.ValidationError, RecursionError):
            return self._convert([msgspec.json.decode(data)], self._declared, "")[0]
        return self._convert([msgspec.json.decode(data)], self._declared, "$")[0]

    def _convert(self, column: list[Any], declared: DeclaredType, path: str) -> list[Any]:
        """Convert a column of parsed JSON. With a `path`, each column has one value, so that errors can locate it."""
        if declared.cls is Any or not column:
            return column
        if is_mixed(column, type):
            return map_groups(column, type, partial(self._convert, declared=declared, path=path))
        cls, json_type = declared.cls, type(column[0])
        if json_type is cls and cls in EXACT_TYPES:
            return column
        if self._refuses_missing and json_type is list and (length := _array_length(cls)) is not None:
            for wrong in {*map(len, column)} - {length}:
                raise msgspec.ValidationError(f"Expected {length} values for {cls.__name__}, got {wrong} - at `{path}`")
        if declared.is_union:
            is_ambiguous = sum(json_type in member.json_types for member in declared.members) > 1
            if is_ambiguous and is_mixed(column, declared.member_for_json):
                return map_groups(
                    column, declared.member_for_json, partial(self._convert, declared=declared, path=path)
                )
            if (member := declared.member_for_json(column[0])) is not None:
                return self._convert(column, member, path)
            return [self._try_members(plain, declared, path) for plain in column]
        if declared.is_record:
            return self._convert_records(column, declared, path)
        if declared.constants:
            return map_distinct(column, partial(_convert_constant, declared=declared, path=path))
        if issubclass(cls, Mapping):
            return self._convert_dicts(self._convert_leaves(column, dict, path), declared, path)
        if declared.args or declared.fields:
            return self._convert_arrays(self._convert_leaves(column, list, path), declared, path)
        if cls is bytes and declared.has_text_bytes:
            return [*map(str.encode, self._convert_leaves(column, str, path))]
        return self._convert_leaves(column, declared.hint if cls is object else cls, path)

    def _convert_leaves(self, column: list[Any], hint: Any, path: str) -> list[Any]:
        """Convert values of one JSON type to a type whose parts, if any, need no conversion."""
        if type(column[0]) is hint:
            return column
        try:
            if isinstance(column[0], str) and is_wrapper(hint):
                return [*map(hint, map(str.encode, column) if derives_from(hint, "SecretBytes") else column)]
            column = [*map(parse_zoned, column)] if hint is datetime else column
            if len(column) == 1:
                return [msgspec.convert(column[0], hint, str_keys=True, dec_hook=self._hook)]
            return msgspec.convert(column, list[hint], str_keys=True, dec_hook=self._hook)
        except ValueError as error:
            raise msgspec.ValidationError(f"{error} - at `{path}`") from error

    def _try_members(self, plain: Any, union: DeclaredType, path: str) -> Any:
        errors = []
        for member in union.members:  # For example, an integer also fits a float.
            try:
                return self._convert([plain], member, path)[0]
            except msgspec.ValidationError as error:
                errors.append(error)
        raise errors[0]

    def _convert_arrays(self, arrays: list[Any], declared: DeclaredType, path: str) -> list[Any]:
        if path or declared.has_fixed_items:
            arrays = map_groups(arrays, len, partial(self._convert_positions, declared=declared, path=path))
        else:
            arrays = [*map_items(arrays, partial(self._convert, declared=declared.args[0], path=path))]
        if not declared.fields:
            return arrays if declared.cls is list else self._convert_leaves(arrays, _erased(declared), path)
        try:
            return [declared.cls(*items) for items in arrays]
        except TypeError as error:
            raise msgspec.ValidationError(f"{error} - at `{path}`") from error

    def _convert_positions(self, arrays: list[Any], declared: DeclaredType, path: str) -> list[Any]:
        pairs = enumerate(zip(zip(*arrays, strict=True), declared.item_types(), strict=False))
        columns = [self._convert([*items], each, path and f"{path}[{index}]") for index, (items, each) in pairs]
        return [*map(list, zip(*columns, strict=True))] or arrays

    def _convert_dicts(self, dicts: list[Any], declared: DeclaredType, path: str) -> list[Any]:
        if path or declared.is_typed_dict:
            dicts = map_groups(dicts, tuple, partial(self._convert_members, declared=declared, path=path))
        else:
            keys = map_items(dicts, lambda texts: self._convert_keys(texts, declared.key_type, path))
            convert = partial(self._convert, declared=declared.value_type(None), path=path)
            items = map_items([*map(dict.values, dicts)], convert)
            dicts = [*map(dict, map(zip, keys, items, strict=True))]
        if declared.cls is defaultdict:
            return [defaultdict(declared.args[1].cls if declared.args else None, each) for each in dicts]
        return [*map(declared.cls, dicts)] if declared.cls in (Counter, OrderedDict) else dicts

    def _convert_members(self, dicts: list[Any], declared: DeclaredType, path: str) -> list[Any]:
        """Convert dicts that have the same keys, key by key."""
        texts = [*dicts[0]]
        if declared.is_typed_dict:
            if missing := _required_keys(declared.hint) - {*texts}:
                raise msgspec.ValidationError(f"Object missing required field `{min(missing)}` - at `{path}`")
            if self._is_client:
                _note_unknown(dicts, declared)
            texts = [text for text in texts if text in declared.fields]
        results: list[dict[Any, Any]] = [{} for _ in dicts]
        for text in texts:
            items = self._convert([*map(itemgetter(text), dicts)], declared.value_type(text), path and f"{path}[...]")
            [key] = self._convert_keys([text], declared.key_type, path)
            for result, item in zip(results, items, strict=True):
                result[key] = item
        return results

    def _convert_keys(self, texts: list[Any], key_type: DeclaredType, path: str) -> list[Any]:
        if str not in key_type.json_types and key_type.json_types & {int, float}:
            dicts = self._convert_leaves([{text: None} for text in texts], dict[int | float, None], path)
            texts = [key for each in dicts for key in each]
        return self._convert(texts, key_type, path)

    def _convert_records(self, column: list[Any], declared: DeclaredType, path: str) -> list[Any]:
        has_only_fields = (
            type(first := column[0]) is dict and CLASS_MEMBER not in first and DEFAULTED_MEMBER not in first
        )
        if is_mixed(column, key := tuple if has_only_fields else _shape):
            return map_groups(column, key, partial(self._convert_records, declared=declared, path=path))
        cls = declared.cls
        if isinstance(column[0], dict) and CLASS_MEMBER in column[0]:
            name = column[0][CLASS_MEMBER]
            if (subclass := find_subclass([cls], name)) is None:
                raise msgspec.ValidationError(f"{cls.__name__} has no subclass `{name}` - at `{path}`")
            column = [{key: item for key, item in plain.items() if key != CLASS_MEMBER} for plain in column]
            return self._convert(column, _declared_class(subclass), path)
        column, names = [{"root": plain} for plain in column] if declared.is_root_model else column, json_names(cls)
        if issubclass(cls, msgspec.Struct):
            rows = map(msgspec.structs.astuple, self._convert_leaves(column, _untyped_struct(cls), path))
            pairs = zip(names, zip(*rows, strict=True), strict=True)
            members = {name: [*items] for name, items in pairs if items[0] is not msgspec.UNSET}
        else:
            first = self._convert_leaves(column, dict, path)[0]
            members = {name: [*map(itemgetter(each), column)] for name, each in names.items() if each in first}
        if self._refuses_unknown and is_pydantic_class(cls) and (extra := column[0].keys() - _expected_keys(cls)):
            raise msgspec.ValidationError(f"{cls.__name__} has no field `{min(extra)}` - at `{path}`")
        unknown = _note_unknown(column, declared) if self._is_client else set()
        values = {
            field.name: self._convert(members[field.name], declared.fields[field.name], path and f"{path}.{field.name}")
            if field.name in members
            else self._default_column(cls, field, len(column), unknown, path)
            for field in _fields_of(cls)
        }
        unset = [name for name in names if name not in members]
        if DEFAULTED_MEMBER in column[0] and self._is_client:
            unset += str(column[0][DEFAULTED_MEMBER]).split()
        new_instance = _blank_factory(cls, tuple(unset))
        instances = [new_instance() for _ in column]
        if hasattr(cls, "__post_init__") and hasattr(instances[0], "__dict__"):
            # It may derive attributes that are not fields. It gets copies, so that it cannot change the fields.
            for position, instance in enumerate(instances):
                vars(instance).update(copy.deepcopy({name: items[position] for name, items in values.items()}))
                with suppress(Exception):
                    instance.__post_init__()
        set_fields(instances, values.items())
        return instances

    def _default_column(self, cls: Any, field: Any, length: int, unknown: set[str], path: str) -> list[Any]:
        """Return the values of a field that the JSON lacks, or raise `msgspec.ValidationError`."""
        key = json_names(cls)[field.name]
        if not _has_default(field):
            raise msgspec.ValidationError(f"Object missing required field `{key}` - at `{path}`")
        if self._refuses_missing and field.default is not msgspec.UNSET:
            raise msgspec.ValidationError(
                f"the field `{path}.{key}` is missing, so it was renamed, removed or not yet added"
            )
        if unknown and field.default is not msgspec.UNSET:
            raise msgspec.ValidationError(
                f"{cls.__name__} has `{min(unknown)}` instead of `{key}`, so a field has another name or alias - at "
                f"`{path}`"
            )
        if field.default_factory in _NO_DEFAULT:
            return [field.default] * length
        return [field.default_factory() for _ in range(length)]


_NO_DEFAULT: Final = (dataclasses.MISSING, msgspec.NODEFAULT)
_blank_factory: Final = lru_cache(maxsize=1024)(blank_factory)
_required_keys: Final = lru_cache(maxsize=1024)(required_keys)
_declared_class: Final = lru_cache(maxsize=1024)(DeclaredType)
_fields_of: Final = lru_cache(maxsize=1024)(fields_of)


def _has_same_keys(value: Any, data: bytes) -> bool:
    """Return whether msgspec, which silently skips unknown members, has certainly decoded all of them."""
    try:
        encoded = msgspec.json.encode(value)
    except TypeError:  # It contains an object.
        return False
    if data.startswith(encoded):
        return True
    # The items of a set may have another order. The commas reveal an array that has lost some fields.
    return data.count(b",") == encoded.count(b",") and _KEY_PATTERN.findall(data) == _KEY_PATTERN.findall(encoded)


def _shape(plain: Any) -> Hashable:
    """Return everything about the JSON of a record, apart from the fields' values, that affects its conversion."""
    if type(plain) is dict:
        return *plain, str(plain.get(CLASS_MEMBER)), str(plain.get(DEFAULTED_MEMBER))
    return len(plain) if type(plain) is list else None


def _note_unknown(column: list[Any], declared: DeclaredType) -> set[str]:
    """Note the members that a class lacks in the JSON of records of one shape, and return those that have names."""
    if isinstance(column[0], list):
        length = _array_length(declared.cls) or 0
        for plain in column if len(column[0]) > length else ():
            note_dropped(declared.cls, dict(enumerate(plain[length:], length)))
        return set()
    unknown: set[str] = column[0].keys() - _expected_keys(declared.cls)
    for plain in column if unknown else ():
        note_dropped(declared.cls, {key: item for key, item in plain.items() if key in unknown})
    return unknown


@lru_cache(maxsize=1024)
def _expected_keys(cls: Any) -> frozenset[str | None]:
    computed = [info.alias or name for name, info in getattr(cls, "model_computed_fields", {}).items()]
    tag_field = getattr(getattr(cls, "__struct_config__", None), "tag_field", None)
    return frozenset([*json_names(cls).values(), *computed, tag_field, DEFAULTED_MEMBER])


def _convert_constant(plain: Any, declared: DeclaredType, path: str) -> Any:
    value = declared.constants.get(msgspec.json.encode(plain), msgspec.UNSET)
    if value is msgspec.UNSET and not declared.is_literal:
        with suppress(ValueError):
            value = declared.cls(plain)  # a combination of flags, or a member from `_missing_`
    if value is msgspec.UNSET:
        raise msgspec.ValidationError(f"Invalid enum value {plain!r} - at `{path}`")
    return value.value if isinstance(value, enum.Enum) and declared.config.get("use_enum_values") else value


def _array_length(cls: Any) -> int | None:
    """Return the length of the JSON array for a named tuple or an `array_like` Struct, and None for other classes."""
    if (config := getattr(cls, "__struct_config__", None)) is not None and config.array_like:
        return len(cls.__struct_fields__) + (config.tag is not None)
    return len(cls._fields) if issubclass(cls, tuple) and hasattr(cls, "_fields") else None


def _has_default(field: Any) -> bool:
    return field.default not in _NO_DEFAULT or field.default_factory not in _NO_DEFAULT


@lru_cache(maxsize=1024)
def _erased(declared: DeclaredType) -> Any:
    return map_arguments(declared.hint, lambda hint: hint if hint is ... else Any)


@lru_cache(maxsize=1024)
def _untyped_struct(cls: Any) -> Any:
    """Return a Struct that has the JSON names and the tag of another, and accepts any values."""
    config = cls.__struct_config__
    options = {name: getattr(config, name) for name in ("tag", "tag_field", "array_like")}
    fields = [(field.name, Any, msgspec.UNSET) for field in fields_of(cls)]
    return msgspec.defstruct(cls.__name__, fields, rename=json_names(cls), **options)
