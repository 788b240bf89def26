"""Decodes JSON: strictly for arguments, and without constraints for results and states."""

from __future__ import annotations

import copy
import dataclasses
import enum
import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from functools import cached_property, lru_cache
from typing import Any, Final

import msgspec

from quorate.objects.model.base import ObjectBase
from quorate.objects.model.json_values.decimals import may_have_decimals, quote_decimals
from quorate.objects.model.json_values.encoder import EXACT_TYPES
from quorate.objects.model.json_values.known_fields import note_dropped
from quorate.values import pydantic_json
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
from quorate.values.struct_codecs import blank_factory, field_setter, fields_of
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
        return self._convert(msgspec.json.decode(data), self._declared, "$")

    def _convert(self, plain: Any, declared: DeclaredType, path: str) -> Any:
        cls = declared.cls
        if cls is Any or (type(plain) is cls and cls in EXACT_TYPES):
            return plain
        if self._refuses_missing and isinstance(plain, list) and _array_length(cls) not in (None, len(plain)):
            raise msgspec.ValidationError(
                f"Expected {_array_length(cls)} values for {cls.__name__}, got {len(plain)} - at `{path}`"
            )
        if declared.is_record and isinstance(plain, dict) and CLASS_MEMBER in plain:
            if (subclass := find_subclass([cls], plain[CLASS_MEMBER])) is None:
                raise msgspec.ValidationError(f"{cls.__name__} has no subclass `{plain[CLASS_MEMBER]}` - at `{path}`")
            fields = {name: item for name, item in plain.items() if name != CLASS_MEMBER}
            return self._convert(fields, _declared_class(subclass), path)
        if declared.is_union:
            return self._convert_union(plain, declared, path)
        if declared.is_record:
            return self._convert_record({"root": plain} if declared.is_root_model else plain, declared, path)
        if declared.constants:
            return _convert_constant(plain, declared, path)
        if issubclass(cls, Mapping):
            return self._convert_dict(self._convert_leaf(plain, dict, path), declared, path)
        if declared.args or declared.fields:
            pairs = enumerate(zip(self._convert_leaf(plain, list, path), declared.item_types(), strict=False))
            plain = [self._convert(item, item_type, f"{path}[{index}]") for index, (item, item_type) in pairs]
            if not declared.fields:
                return self._convert_leaf(plain, map_arguments(declared.hint, _erase), path)
            try:
                return cls(*plain)
            except TypeError as error:
                raise msgspec.ValidationError(f"{error} - at `{path}`") from error
        if cls is bytes and declared.has_text_bytes:
            return self._convert_leaf(plain, str, path).encode()
        return self._convert_leaf(plain, declared.hint if cls is object else cls, path)

    def _convert_leaf(self, plain: Any, hint: Any, path: str) -> Any:
        try:
            if isinstance(plain, str) and is_wrapper(hint):
                return hint(plain.encode() if derives_from(hint, "SecretBytes") else plain)
            plain = parse_zoned(plain) if hint is datetime else plain
            return msgspec.convert(plain, hint, str_keys=True, dec_hook=self._hook)
        except ValueError as error:
            raise msgspec.ValidationError(f"{error} - at `{path}`") from error

    def _convert_union(self, plain: Any, declared: DeclaredType, path: str) -> Any:
        if (member := declared.member_for_json(plain)) is not None:
            return self._convert(plain, member, path)
        errors = []
        for member in declared.members:  # For example, an integer also fits a float.
            try:
                return self._convert(plain, member, path)
            except msgspec.ValidationError as error:
                errors.append(error)
        raise errors[0]

    def _convert_dict(self, plain: dict[str, Any], declared: DeclaredType, path: str) -> Any:
        if declared.is_typed_dict:
            if missing := _required_keys(declared.hint) - plain.keys():
                raise msgspec.ValidationError(f"Object missing required field `{min(missing)}` - at `{path}`")
            if self._is_client:
                _note_unknown(plain, declared)
            plain = {name: item for name, item in plain.items() if name in declared.fields}
        result = declared.cls() if declared.cls in (Counter, OrderedDict) else {}
        if declared.cls is defaultdict:
            result = defaultdict(declared.args[1].cls if declared.args else None)
        key_type = declared.key_type
        for text, item in plain.items():
            key = text
            if str not in key_type.json_types and key_type.json_types & {int, float}:
                [key] = self._convert_leaf({text: None}, dict[int | float, None], path)
            result[self._convert(key, key_type, path)] = self._convert(item, declared.value_type(text), f"{path}[...]")
        return result

    def _convert_record(self, plain: Any, declared: DeclaredType, path: str) -> Any:
        cls = declared.cls
        is_struct, names = issubclass(cls, msgspec.Struct), json_names(cls)
        if is_struct:
            members = msgspec.structs.asdict(self._convert_leaf(plain, _untyped_struct(cls), path))
        else:
            plain = self._convert_leaf(plain, dict, path)
            members = {name: plain.get(key, msgspec.UNSET) for name, key in names.items()}
        if self._refuses_unknown and is_pydantic_class(cls) and (extra := plain.keys() - _expected_keys(cls)):
            raise msgspec.ValidationError(f"{cls.__name__} has no field `{min(extra)}` - at `{path}`")
        unknown = _note_unknown(plain, declared) if self._is_client else ()
        values = {}
        for field in _fields_of(cls):
            name = field.name
            if (item := members[name]) is not msgspec.UNSET:
                values[name] = self._convert(item, declared.fields[name], f"{path}.{name}")
            elif not _has_default(field):
                raise msgspec.ValidationError(f"Object missing required field `{names[name]}` - at `{path}`")
            elif self._refuses_missing and field.default is not msgspec.UNSET:
                raise msgspec.ValidationError(
                    f"the field `{path}.{names[name]}` is missing, so it was renamed, removed or not yet added"
                )
            elif unknown and field.default is not msgspec.UNSET:
                raise msgspec.ValidationError(
                    f"{cls.__name__} has `{min(unknown)}` instead of `{names[name]}`, so a field has another name or "
                    f"alias - at `{path}`"
                )
            else:
                values[name] = field.default if field.default_factory in _NO_DEFAULT else field.default_factory()
        unset = [name for name in members if members[name] is msgspec.UNSET]
        if DEFAULTED_MEMBER in plain and self._is_client:
            unset += str(plain[DEFAULTED_MEMBER]).split()
        instance = _blank_factory(cls, tuple(unset))()
        if hasattr(cls, "__post_init__") and hasattr(instance, "__dict__"):
            # It may derive attributes that are not fields. It gets copies, so that it cannot change the fields.
            vars(instance).update(copy.deepcopy(values))
            with suppress(Exception):
                instance.__post_init__()
        for name, value in values.items():
            _field_setter(cls)(instance, name, value)
        return instance


_NO_DEFAULT: Final = (dataclasses.MISSING, msgspec.NODEFAULT)
_blank_factory: Final = lru_cache(maxsize=1024)(blank_factory)
_field_setter: Final = lru_cache(maxsize=1024)(field_setter)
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


def _note_unknown(plain: Any, declared: DeclaredType) -> dict[str, Any]:
    """Note the members of a record's JSON that its class lacks, and return those that have names."""
    if isinstance(plain, list):
        if len(plain) > (length := _array_length(declared.cls) or 0):
            note_dropped(declared.cls, dict(enumerate(plain[length:], length)))
        return {}
    expected = _expected_keys(declared.cls)
    if plain.keys() <= expected:
        return {}
    note_dropped(declared.cls, unknown := {key: item for key, item in plain.items() if key not in expected})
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


def _erase(hint: Any) -> Any:
    return hint if hint is ... else Any


@lru_cache(maxsize=1024)
def _untyped_struct(cls: Any) -> Any:
    """Return a Struct that has the JSON names and the tag of another, and accepts any values."""
    config = cls.__struct_config__
    options = {name: getattr(config, name) for name in ("tag", "tag_field", "array_like")}
    fields = [(field.name, Any, msgspec.UNSET) for field in fields_of(cls)]
    return msgspec.defstruct(cls.__name__, fields, rename=json_names(cls), **options)
