"""Decodes JSON: strictly for arguments, and without constraints for results and states."""

from __future__ import annotations

import copy
import dataclasses
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from functools import cached_property, lru_cache
from typing import Any, Final, cast

import msgspec

from quorate.common.serialization.declared_types import (
    DeclaredType,
    has_non_finite_decimal,
)
from quorate.common.serialization.json_members import MemberChecker, parse_extended
from quorate.common.serialization.models import Delegated, annotate, is_model, map_arguments, stored_type
from quorate.common.serialization.plain_values import CLASS_MEMBER
from quorate.common.serialization.struct_codecs import blank_struct, fields_of
from quorate.common.serialization.type_codecs import find_subclass
from quorate.common.serialization.zoned_times import may_have_zones, parse_zoned
from quorate.objects.model import pydantic_json
from quorate.objects.model.base import ObjectBase
from quorate.objects.model.json_values.decimals import may_have_decimals, quote_decimals
from quorate.objects.model.json_values.encoder import EXACT_TYPES, encoded_names
from quorate.objects.model.pydantic_json import json_type, needs_pydantic

_CLASS_MEMBER_JSON: Final = msgspec.json.encode(CLASS_MEMBER)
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
    """Decodes the results or states of one type without applying constraints, which are for new values only."""

    def __init__(self, hint: Any, dec_hook: Callable[[Any, Any], Any], *, detects_renames: bool = False) -> None:
        """With `detects_renames`, a record must not both lack a field and have an unknown one.

        A record that is an array must then have exactly its fields, because nothing tells which one was added.
        """
        self._detects_renames = detects_renames
        self._declared = DeclaredType(hint)
        self._hook = dec_hook
        self._decoder = msgspec.json.Decoder(json_type(hint), dec_hook=dec_hook)
        self._needs_conversion = any(
            hasattr(part.cls, "__post_init__")
            or (dataclasses.is_dataclass(part.cls) and needs_pydantic(part.cls))
            or (detects_renames and _array_length(part.cls) is not None)
            or (
                detects_renames
                and part.is_record
                and not is_model(part.cls)
                and any(map(_has_default, _fields_of(part.cls)))
            )
            for part in self._declared.walk()
        )
        self._leaf_types: dict[DeclaredType, Any] = {}

    def decode(self, data: bytes) -> Any:
        """Raises `msgspec.DecodeError` if the JSON does not match the type."""
        if not self._needs_conversion and _CLASS_MEMBER_JSON not in data:
            try:
                return self._decoder.decode(data)
            except msgspec.ValidationError:
                pass  # The cause may be a constraint or a time zone.
        return self._convert(msgspec.json.decode(data), self._declared, "$")

    def _convert(self, plain: Any, declared: DeclaredType, path: str) -> Any:
        cls = declared.cls
        if cls is Any or (type(plain) is cls and cls in EXACT_TYPES):
            return plain
        if self._detects_renames and isinstance(plain, list) and _array_length(cls) not in (None, len(plain)):
            raise msgspec.ValidationError(
                f"Expected {_array_length(cls)} values for {cls.__name__}, got {len(plain)} - at `{path}`"
            )
        if declared.is_record and isinstance(plain, dict) and CLASS_MEMBER in plain:
            if (subclass := find_subclass([cls], plain[CLASS_MEMBER])) is None:
                raise msgspec.ValidationError(f"{cls.__name__} has no subclass `{plain[CLASS_MEMBER]}` - at `{path}`")
            fields = {name: item for name, item in plain.items() if name != CLASS_MEMBER}
            return self._convert(fields, _declared_class(subclass), path)
        if not isinstance(self._leaf_type(declared), Delegated):
            if declared.is_union:
                return self._convert_union(plain, declared, path)
            if declared.is_record:
                return self._convert_record(plain, declared, path)
            if isinstance(plain, dict) and issubclass(cls, Mapping):
                return self._convert_dict(plain, declared, path)
            if isinstance(plain, list) and (declared.args or declared.fields) and not issubclass(cls, Mapping):
                pairs = enumerate(zip(plain, declared.item_types(), strict=False))
                plain = [self._convert(item, item_type, f"{path}[{index}]") for index, (item, item_type) in pairs]
                if declared.fields and len(plain) <= len(declared.fields):
                    with suppress(TypeError):
                        return cls(*plain)
                return self._convert_leaf(plain, map_arguments(declared.hint, _erase), path)
        return self._convert_leaf(plain, self._leaf_type(declared), path)

    def _leaf_type(self, declared: DeclaredType) -> Any:
        if declared not in self._leaf_types:
            self._leaf_types[declared] = json_type(stored_type(declared.hint))
        return self._leaf_types[declared]

    def _convert_leaf(self, plain: Any, hint: Any, path: str) -> Any:
        try:
            plain = parse_zoned(plain) if hint is datetime else plain
            return msgspec.convert(plain, hint, str_keys=True, dec_hook=self._hook)
        except ValueError as error:
            raise msgspec.ValidationError(f"{error} - at `{path}`") from error

    def _convert_union(self, plain: Any, declared: DeclaredType, path: str) -> Any:
        errors = []
        # msgspec allows only unions in which the JSON fits one member, except that an integer also fits a float.
        for member in sorted(declared.args, key=lambda member: member.cls is not type(plain)):
            try:
                return self._convert(plain, member, path)
            except msgspec.ValidationError as error:
                errors.append(error)
        raise errors[0]

    def _convert_dict(self, plain: dict[str, Any], declared: DeclaredType, path: str) -> Any:
        if declared.is_typed_dict:
            fields = cast(Any, msgspec.inspect.type_info(declared.hint)).fields
            if missing := [field.name for field in fields if field.required and field.name not in plain]:
                raise msgspec.ValidationError(f"Object missing required field `{missing[0]}` - at `{path}`")
            plain, result = {name: item for name, item in plain.items() if name in declared.fields}, {}
        else:
            result = self._convert_leaf({}, self._leaf_type(declared), path)
        key_type = self._leaf_type(declared.key_type)
        for text, item in plain.items():
            if key_type is datetime:
                key = self._convert_leaf(text, key_type, path)
            else:
                [key] = self._convert_leaf({text: None}, dict[key_type, None], path)  # type: ignore[valid-type]
            result[key] = self._convert(item, declared.value_type(text), f"{path}[...]")
        return result

    def _convert_record(self, plain: Any, declared: DeclaredType, path: str) -> Any:
        cls = declared.cls
        untyped = _untyped_struct(cls)
        members = msgspec.structs.asdict(self._convert_leaf(plain, untyped, path))
        values = {}
        for field in _fields_of(cls):
            if (item := members[field.name]) is not msgspec.UNSET:
                values[field.name] = self._convert(item, declared.fields[field.name], f"{path}.{field.name}")
                continue
            name = encoded_names(cls).get(field.name, field.name)
            if not _has_default(field):
                raise msgspec.ValidationError(f"Object missing required field `{name}` - at `{path}`")
            if self._detects_renames and isinstance(plain, dict) and field.default is not msgspec.UNSET:
                known = {*untyped.__struct_encode_fields__, untyped.__struct_config__.tag_field}
                pydantic_json.check_not_renamed(name, plain.keys() - known)
            values[field.name] = field.default if field.default_factory in _NO_DEFAULT else field.default_factory()
        is_struct = issubclass(cls, msgspec.Struct)
        instance = copy.copy(_blank_struct(cls)) if is_struct else object.__new__(cls)
        if not is_struct and hasattr(cls, "__post_init__") and hasattr(instance, "__dict__"):
            # It may derive attributes that are not fields. It gets copies, so that it cannot change the fields.
            vars(instance).update(copy.deepcopy(values))
            with suppress(Exception):
                instance.__post_init__()
        for name, value in values.items():
            (msgspec.structs.force_setattr if is_struct else object.__setattr__)(instance, name, value)
        return instance


_NO_DEFAULT: Final = (dataclasses.MISSING, msgspec.NODEFAULT)
_blank_struct: Final = lru_cache(maxsize=1024)(blank_struct)
_declared_class: Final = lru_cache(maxsize=1024)(DeclaredType)
_fields_of: Final = lru_cache(maxsize=1024)(fields_of)


def _array_length(cls: Any) -> int | None:
    """Return the length of the JSON array for a named tuple or an `array_like` Struct, and None for other classes."""
    if (config := getattr(cls, "__struct_config__", None)) is not None and config.array_like:
        return len(cls.__struct_fields__) + (config.tag is not None)
    return len(cls._fields) if issubclass(cls, tuple) and hasattr(cls, "_fields") else None


def _has_default(field: Any) -> bool:
    return field.default not in _NO_DEFAULT or field.default_factory not in _NO_DEFAULT


def _erase(hint: Any) -> Any:
    return hint if hint is ... else Any


@lru_cache(maxsize=1024)
def _untyped_struct(cls: Any) -> Any:
    """Return a Struct that has the JSON names and the tag of a record, and accepts any values."""
    config = getattr(cls, "__struct_config__", None)
    options = {name: getattr(config, name) for name in ("tag", "tag_field", "array_like") if config is not None}
    fields = [(field.name, Any, msgspec.UNSET) for field in fields_of(cls)]
    return msgspec.defstruct(cls.__name__, fields, rename=encoded_names(cls), **options)
