"""Encodes values as JSON by their declared types, and detects those that would arrive changed."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Mapping, Set
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property, lru_cache
from math import isfinite
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias
from uuid import UUID

import msgspec
from msgspec import UNSET

from quorate._stored_names import stored_name
from quorate.crdt.datatypes import CRDT
from quorate.objects.model.base import ObjectBase, UnsupportedOperation
from quorate.values.accepted_types import Use, check_type
from quorate.values.constraints import NOT_TEXT
from quorate.values.declared_types import (
    SECRET_MASK,
    SECRETS,
    UNDECLARED,
    DeclaredType,
    changed_class_error,
    generic_origin,
    is_pydantic_class,
    is_record,
    is_wrapper,
    json_names,
)
from quorate.values.models import (
    DEFAULTED_MEMBER,
    add_defaulted,
    computed_members,
    derives_from,
    is_model,
    is_root_model,
)
from quorate.values.object_codecs import check_fits_float, check_json_value
from quorate.values.plain_values import CLASS_MEMBER
from quorate.values.type_codecs import sorted_items
from quorate.values.zoned_times import format_zoned, is_zoned

if TYPE_CHECKING:
    JsonValue: TypeAlias = "dict[str, JsonValue] | list[JsonValue] | str | int | float | bool | None"
    """Any JSON value, as the type of a field, a parameter or a result. At run time, it means the same as `Any`."""
else:
    JsonValue = Any

KEY_MEMBER: Final = "$key"
VERSION_MEMBER: Final = "$version"
"""These accompany the fields of an object inside an argument or a result. Version 1 is omitted."""

Form: TypeAlias = Literal["input", "result", "state", "outbound"]
"""Where JSON goes.

- `input` is validated by its receiver. It has the secrets, and tells which fields of a model were set.
- `result` and `state` have every field, also the computed ones. Only operators see a state with secrets, as masks.
- `outbound` is a result for another system, whose times have only their offsets.
"""

_NOT_FINITE: Final = "the value contains infinity or NaN, which JSON cannot represent: use None"
_SECRET_IN_OUTPUT: Final = "only the mask of a secret would arrive: omit it, or pass its `get_secret_value()`"
_JSON_VALUE: Final = DeclaredType(Any)

EXACT_TYPES: Final = frozenset({NoneType, bool, int, str})
_JSON_TYPES: Final = frozenset({*EXACT_TYPES, float, list, dict})
_VERBATIM_TYPES: Final = (NoneType, Decimal, UUID, timedelta, enum.Enum)
"""msgspec encodes every value of these classes exactly."""
_ARRAY_TYPES: Final = (list, tuple, set, frozenset)


class JsonEncoder:
    """Encodes values in one form. It raises `TypeError` or `ValueError` for a value that JSON would change."""

    def __init__(
        self, form: Form, field_types: Callable[[Any], Mapping[str, DeclaredType]], *, marks_unset: bool = False
    ) -> None:
        """`field_types` returns the types of the fields of an object's class.

        With `marks_unset`, a model in a result names its unset fields, as it does in an argument.
        """
        self._marks_unset = marks_unset
        self._form = form
        self._field_types = field_types

    def encode(self, value: Any, declared: DeclaredType = UNDECLARED) -> bytes:
        return msgspec.json.encode(self._to_plain(value, declared))

    def fields_to_plain(self, instance: ObjectBase) -> dict[str, Any]:
        types = self._field_types(type(instance))
        return {name: self._to_plain(value, types.get(name, UNDECLARED)) for name, value in vars(instance).items()}

    def _to_plain(self, value: Any, declared: DeclaredType) -> Any:
        cls: Any = type(value)
        if cls in EXACT_TYPES or value is UNSET:
            return value
        outer, declared = declared, declared.resolve(value)
        if isinstance(value, CRDT):
            return self._to_plain(value.to_plain(), UNDECLARED)
        _check_scalar(value, declared)
        if is_record(cls):
            return self._records_to_plain([value], declared, sum(each.is_record for each in outer.members) > 1)[0]
        if isinstance(value, dict):
            if self._form == "input" and DEFAULTED_MEMBER in value:  # A task would trust it, if it becomes a model.
                raise ValueError(f"`{DEFAULTED_MEMBER}` is reserved, and cannot be the key of a dict")
            keys = [key if type(key) is str else self._scalar_to_plain(key, declared.key_type) for key in value]
            if declared.fields:
                items = [self._to_plain(item, declared.value_type(key)) for key, item in value.items()]
            else:
                items = self._column_to_plain([*value.values()], declared.value_type(None))
            return dict(zip(keys, items, strict=True))
        if isinstance(value, _ARRAY_TYPES) and not isinstance(value, enum.Enum):
            if issubclass(declared.cls, tuple):
                items = [*map(self._to_plain, value, declared.item_types(), strict=False)]
            else:
                items = self._column_to_plain([*value], next(iter(declared.item_types())))
            return sorted_items(items, msgspec.json.encode) if isinstance(value, set | frozenset) else items
        if isinstance(value, ObjectBase):
            if issubclass(declared.cls, ObjectBase) and cls is not declared.cls:
                raise TypeError(f"{cls.__name__} would arrive as {declared.cls.__name__}: declare its own class")
            encoder = JsonEncoder("state", self._field_types) if self._form == "result" else self
            if encoder is not self and any(field.has_secrets for field in self._field_types(cls).values()):
                raise UnsupportedOperation(_SECRET_IN_OUTPUT)
            version = {} if value._quorate_version == 1 else {VERSION_MEMBER: value._quorate_version}
            return {KEY_MEMBER: value._quorate_key, **version, **encoder.fields_to_plain(value)}
        return self._scalar_to_plain(value, declared)

    def _scalar_to_plain(self, value: Any, declared: DeclaredType) -> Any:
        if is_wrapper(value.__class__):
            if not derives_from(type(value), *SECRETS):
                return str(value)
            if self._form == "state":
                return SECRET_MASK if value.get_secret_value() else ""
            if self._form != "input":
                raise UnsupportedOperation(_SECRET_IN_OUTPUT)
            value = value.get_secret_value()
        if isinstance(value, float) and not isfinite(value):
            raise TypeError(_NOT_FINITE)
        if isinstance(value, bytes) and declared.has_text_bytes:
            try:
                return value.decode()
            except ValueError:
                raise ValueError(NOT_TEXT) from None
        return format_zoned(value) if is_zoned(value) and self._form != "outbound" else value

    def _column_to_plain(self, values: list[Any], declared: DeclaredType) -> list[Any]:
        """Convert values of one declared type. Deciding once for all of them is several times as fast."""
        classes: set[Any] = {*map(type, values)}
        if classes <= EXACT_TYPES:
            return values
        if classes == {declared.cls} and declared.is_record:
            return self._records_to_plain(values, declared)
        if classes <= {declared.cls, *(arg.cls for arg in declared.args if declared.is_union)} and (
            all(cls is date or issubclass(cls, _VERBATIM_TYPES) for cls in classes)
            or (classes == {float} and all(map(isfinite, values)))
            or (classes <= {datetime, NoneType} and all(not each or each.tzinfo in (UTC, None) for each in values))
        ):
            return values
        return [self._to_plain(value, declared) for value in values]

    def _records_to_plain(self, values: list[Any], declared: DeclaredType, in_union: bool = False) -> list[Any]:
        """Convert one or more records of the same class, field by field."""
        cls: Any = type(values[0])
        is_subclass = declared.is_subclass_instance(values[0])
        if is_subclass and self._form != "state":
            raise changed_class_error(cls, declared.cls)
        plain: dict[str, Any] = {CLASS_MEMBER: stored_name(cls)} if is_subclass else {}
        if cls is not declared.cls and self._form != "state" and is_pydantic_class(cls):
            _check_undeclared(cls)
        if is_root_model(cls):
            return self._column_to_plain([value.root for value in values], declared.fields_for(cls)["root"])
        config = getattr(cls, "__struct_config__", None)
        if config is not None and config.tag is not None:
            plain[config.tag_field] = config.tag
        names, is_array = json_names(cls), config is not None and config.array_like
        rows = [plain.copy() for _ in values]
        # `omit_defaults` does not apply, because the receiver's release may have other defaults.
        for name, part_type in declared.fields_for(cls).items():
            if part_type.is_excluded:  # No annotation has declared this class, so loading the code could not refuse it.
                _check_undeclared(cls)
            key, column = names[name], [getattr(value, name, UNSET) for value in values]
            if self._form == "input" and is_model(cls) and not (part_type.is_literal and len(part_type.constants) == 1):
                column = [
                    _input_field(value, name, row, in_union and part_type.is_literal)
                    for value, row in zip(values, rows, strict=True)
                ]
            for row, part in zip(rows, self._column_to_plain(column, part_type), strict=True):
                if part is not UNSET or is_array:
                    row[key] = part
        if is_model(cls):
            has_computed = self._form != "input" and cls.model_computed_fields
            for value, row in zip(values, rows, strict=True):
                if value.model_extra:
                    row.update(self._to_plain(value.model_extra, _JSON_VALUE) | row)
                if has_computed:
                    row.update(computed_members(value))
                if self._marks_unset and (unset := names.keys() - value.model_fields_set):
                    row[DEFAULTED_MEMBER] = " ".join(sorted(unset))
        return [[*row.values()] for row in rows] if is_array else rows


@lru_cache(maxsize=1024)
def _check_undeclared(cls: Any) -> None:
    """Check the class of a record in a result without a type, in an error, or in the body of a request."""
    try:
        check_type(cls, cls.__name__, Use.ARGUMENT)
    except TypeError as error:
        raise UnsupportedOperation(str(error)) from None


def _input_field(model: Any, name: str, row: dict[str, Any], is_tag: bool) -> Any:
    """Return the value to send for a field, or `UNSET`. An unset field stays so, which partial updates rely on."""
    value = getattr(model, name, UNSET)
    if name not in model.model_fields_set:
        info = type(model).model_fields[name]
        default = info.default_factory() if info.default_factory in (list, dict, set) else info.default
        if value == default and not is_tag:
            return UNSET
        add_defaulted(row, name)  # The receiver needs the tag, or its factory could return another value.
    return value


def has_hidden_values(value: Any) -> bool:
    """Return whether a value contains a secret or an excluded field, which no listing or message may show."""
    if value is None or isinstance(value, str | int | float):
        return False
    if derives_from(type(value), *SECRETS):
        return True
    if is_model(type(value)):
        try:
            _check_undeclared(value.__class__)
        except UnsupportedOperation:
            return True  # It may have a serializer that masks a value.
    parts = UNDECLARED.parts(vars(value) if isinstance(value, ObjectBase) else value)
    return any(declared.is_excluded or has_hidden_values(part) for _, part, declared in parts)


def _check_scalar(value: Any, declared: DeclaredType) -> None:
    if declared.cls is Any:
        check_json_value(value)
    elif isinstance(value, Decimal) and not value.is_finite():
        raise TypeError(_NOT_FINITE)
    elif isinstance(value, tuple) and declared.fields and hasattr(value, "_fields"):
        if value._fields != tuple(declared.fields):  # JSON has only their positions
            raise changed_class_error(type(value), declared.cls)
    elif isinstance(value, datetime | time) and value.tzinfo is not None and not is_zoned(value):
        offset = value.utcoffset()
        if offset is None or offset % timedelta(minutes=1):
            raise ValueError("a time zone must be an offset in whole minutes, or the ZoneInfo of a datetime")


def check_unchanged(sent: Any, received: Any, in_record: bool = False, *, allows_base64: bool = True) -> None:
    """Raise `ValueError` unless `received`, which was decoded from the JSON of `sent`, stands for the same value.

    A sender may pass a value in its JSON form, such as a dict for a dataclass, or one kind of collection for another.
    A parameter's own validator may change a value, but not that of a record, which has already run once.
    Without `allows_base64`, a string cannot stand for bytes, because ordinary text is often valid base64 by accident.
    """
    if not _may_hide_changes(sent) and sent == received:
        return
    cls: Any = type(sent)
    if is_record(cls):
        if generic_origin(type(received)) is not generic_origin(cls):
            raise changed_class_error(cls, type(received))
        for name, part, declared in UNDECLARED.parts(sent):
            arrived = getattr(received, name, None)
            if declared.config.get("use_enum_values"):  # pydantic converts neither defaults nor assigned values.
                part, arrived = _enum_values(part), _enum_values(arrived)
            check_unchanged(part, arrived, True, allows_base64=allows_base64)
        if not is_model(cls):
            _check_extra_attributes(sent, received)
    elif isinstance(sent, dict) and (isinstance(received, dict) or is_record(received.__class__)):
        if in_record and isinstance(received, dict) and len(received) > len(sent):
            raise ValueError(_CHANGED_FIELD)
        for pair in _paired_members(sent, received):
            check_unchanged(*pair, in_record, allows_base64=allows_base64)
    elif isinstance(sent, _ARRAY_TYPES) and isinstance(received, _ARRAY_TYPES):
        if in_record and len(sent) != len(received):
            raise ValueError(_CHANGED_FIELD)
        if isinstance(sent, Set) or isinstance(received, Set):
            sent, received = sorted(sent, key=repr), sorted(received, key=repr)
        for pair in zip(sent, received, strict=False):
            check_unchanged(*pair, in_record, allows_base64=allows_base64)
    elif isinstance(sent, ObjectBase | CRDT | msgspec.Raw):
        return
    elif cls is int and type(received) is float:
        check_fits_float(sent)
    elif not allows_base64 and cls is str and isinstance(received, bytes | bytearray) and received != sent.encode():
        raise ValueError("a str would be decoded as base64: pass bytes")
    elif type(received) is cls or sent is None or received is None:
        if in_record and (repr(sent) != repr(received) or is_wrapper(cls)):
            raise ValueError(_CHANGED_FIELD)
    elif cls not in _JSON_TYPES and not isinstance(sent, dict | tuple):
        raise ValueError(f"a {cls.__name__} would arrive as a {type(received).__name__}: declare its type")


def _enum_values(value: Any) -> Any:
    if type(value) in _ARRAY_TYPES:
        return type(value)(map(_enum_values, value))
    return value.value if isinstance(value, enum.Enum) else value


def _paired_members(sent: dict[Any, Any], received: Any) -> Iterator[tuple[Any, Any]]:
    """Pair the values of a dict with those of the dict or record that it became. Raises `ValueError` if one is lost."""
    cls: Any = type(received)
    if isinstance(received, dict):
        if len(received) < len(sent):
            raise ValueError("a dict would lose some of its keys")
        for (key, item), position in zip(sent.items(), received, strict=False):
            if key not in received and not isinstance(key, str):
                raise ValueError(f"a dict key of type {type(key).__name__} would arrive as a {type(position).__name__}")
            yield item, received[key if key in received else position]
    elif not is_pydantic_class(cls):  # Decoding a model has already checked the keys, by its own settings.
        fields = {json_names(cls)[name]: part for name, part, _ in UNDECLARED.parts(received)}
        for key, item in sent.items():
            if key in fields:
                yield item, fields[key]
            elif key != getattr(getattr(cls, "__struct_config__", None), "tag_field", None):
                raise ValueError(f"{cls.__name__} has no field `{key}`")


def _may_hide_changes(value: Any) -> bool:
    """Return whether a value may be or contain a record, whose `==` can skip fields and other attributes."""
    if isinstance(value, list | tuple | dict) and not isinstance(value, enum.Enum):
        return not EXACT_TYPES.issuperset(map(type, value.values() if isinstance(value, dict) else value))
    cls: Any = type(value)
    return is_record(cls)


def _check_extra_attributes(sent: Any, received: Any) -> None:
    """Raise `ValueError` if a record has an attribute besides its fields that the receiver does not derive again."""
    cls = type(sent)
    for name in sorted(getattr(sent, "__dict__", {}).keys() - getattr(cls, "__dataclass_fields__", {}).keys()):
        if name.startswith("__") or isinstance(getattr(cls, name, None), cached_property):
            continue
        value, derived = getattr(sent, name), getattr(received, name, msgspec.UNSET)
        is_comparable = isinstance(value, enum.Enum) or value.__class__.__eq__ is not object.__eq__  # a lock is not
        if value != derived if is_comparable else type(value) is not type(derived):
            raise ValueError(f"{cls.__name__}.{name} is not a field, so it would be lost: give it a type annotation")


_CHANGED_FIELD: Final = (
    "decoding changes a field: `__post_init__` and validators must accept their own results unchanged"
)
