"""Encodes values as JSON by their declared types, and detects those that would arrive changed."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property, lru_cache, partial
from itertools import chain, compress, repeat
from math import isfinite
from operator import attrgetter, ne
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import msgspec
from msgspec import UNSET

from quorate._stored_names import stored_name
from quorate.crdt.datatypes import CRDT
from quorate.objects.model.base import ObjectBase, UnsupportedOperation
from quorate.values.accepted_types import Use, check_type
from quorate.values.columns import is_mixed, map_groups, map_items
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
from quorate.values.object_codecs import check_fits_float, check_json_values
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
_NESTING_TYPES: Final = (list, tuple, dict)
_NOT_SET: Final = object()
_fields_set_of: Final = attrgetter("__pydantic_fields_set__")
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
        return msgspec.json.encode(self._to_plain([value], declared)[0])

    def fields_to_plain(self, instance: ObjectBase) -> dict[str, Any]:
        types = self._field_types(type(instance))
        return {name: self._to_plain([value], types.get(name, UNDECLARED))[0] for name, value in vars(instance).items()}

    def _to_plain(self, values: list[Any], declared: DeclaredType) -> list[Any]:
        """Convert a column to values that msgspec encodes exactly."""
        if EXACT_TYPES.issuperset(map(type, values)):
            return values
        if is_mixed(values, type):
            return map_groups(values, type, partial(self._to_plain, declared=declared))
        if (first := values[0]) is UNSET:
            return values
        cls: Any = type(first)
        outer, declared = declared, declared.resolve(first)
        if isinstance(first, CRDT):
            return self._to_plain([value.to_plain() for value in values], UNDECLARED)
        _check_instances(values, declared)
        if is_record(cls):
            return self._records_to_plain(values, declared, sum(each.is_record for each in outer.members) > 1)
        if isinstance(first, dict):
            return self._dicts_to_plain(values, declared)
        if isinstance(first, _ARRAY_TYPES) and not isinstance(first, enum.Enum):
            return self._arrays_to_plain(values, declared)
        if isinstance(first, ObjectBase):
            return [self._object_to_plain(value, declared) for value in values]
        return self._scalars_to_plain(values, declared)

    def _dicts_to_plain(self, values: list[Any], declared: DeclaredType) -> list[Any]:
        if self._form == "input" and any(DEFAULTED_MEMBER in value for value in values):
            # A task would trust it, if it becomes a model.
            raise ValueError(f"`{DEFAULTED_MEMBER}` is reserved, and cannot be the key of a dict")
        keys: Sequence[Any] = values
        if {*map(type, chain.from_iterable(values))} != {str}:
            convert_keys = partial(self._scalars_to_plain, declared=declared.key_type)
            keys = map_items(values, partial(map_groups, key=type, convert=convert_keys))
        plain: Sequence[Any]
        if declared.fields:
            plain = map_groups(values, tuple, partial(self._members_to_plain, declared=declared))
        else:
            items = [value.values() for value in values]
            plain = map_items(items, partial(self._to_plain, declared=declared.value_type(None)))
            if plain is items and keys is values and type(values[0]) is dict:
                return values
        return [*map(dict, map(zip, keys, plain, strict=True))]

    def _members_to_plain(self, values: list[Any], declared: DeclaredType) -> list[Any]:
        """Convert the values of `TypedDict`s that have the same keys."""
        return self._rows_to_plain([value.values() for value in values], map(declared.value_type, values[0]))

    def _arrays_to_plain(self, values: list[Any], declared: DeclaredType) -> list[Any]:
        arrays: Sequence[Any]
        if declared.has_fixed_items:
            arrays = map_groups(values, len, lambda group: self._rows_to_plain(group, declared.item_types()))
        else:
            arrays = map_items(values, partial(self._to_plain, declared=next(iter(declared.item_types()))))
        if isinstance(values[0], set | frozenset):
            return [sorted_items(items, msgspec.json.encode) for items in arrays]
        return values if arrays is values and type(values[0]) is list else [*map(list, arrays)]

    def _rows_to_plain(self, rows: list[Any], types: Iterable[DeclaredType]) -> list[Any]:
        """Convert rows of the same length, position by position."""
        columns = map(self._to_plain, map(list, zip(*rows, strict=True)), types, strict=False)
        return [*zip(*columns, strict=True)] or rows

    def _object_to_plain(self, value: ObjectBase, declared: DeclaredType) -> dict[str, Any]:
        cls = type(value)
        if issubclass(declared.cls, ObjectBase) and cls is not declared.cls:
            raise TypeError(f"{cls.__name__} would arrive as {declared.cls.__name__}: declare its own class")
        encoder = JsonEncoder("state", self._field_types) if self._form == "result" else self
        if encoder is not self and any(field.has_secrets for field in self._field_types(cls).values()):
            raise UnsupportedOperation(_SECRET_IN_OUTPUT)
        version = {} if value._quorate_version == 1 else {VERSION_MEMBER: value._quorate_version}
        return {KEY_MEMBER: value._quorate_key, **version, **encoder.fields_to_plain(value)}

    def _scalars_to_plain(self, values: list[Any], declared: DeclaredType) -> list[Any]:
        """Convert a column of scalars or dict keys that have the same class."""
        cls: Any = type(values[0])
        if is_wrapper(cls):
            if not derives_from(cls, *SECRETS):
                return [*map(str, values)]
            values = [value.get_secret_value() for value in values]
            if self._form == "state":
                return [SECRET_MASK if value else "" for value in values]
            if self._form != "input":
                raise UnsupportedOperation(_SECRET_IN_OUTPUT)
            return map_groups(values, type, lambda group: self._scalars_to_plain(group, declared))
        if issubclass(cls, float) and not all(map(isfinite, values)):
            raise TypeError(_NOT_FINITE)
        if issubclass(cls, bytes) and declared.has_text_bytes:
            try:
                return [*map(bytes.decode, values)]
            except ValueError:
                raise ValueError(NOT_TEXT) from None
        if issubclass(cls, datetime) and self._form != "outbound":
            return [format_zoned(value) if is_zoned(value) else value for value in values]
        return values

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
            return self._to_plain([value.root for value in values], declared.fields_for(cls)["root"])
        config = getattr(cls, "__struct_config__", None)
        if config is not None and config.tag is not None:
            plain[config.tag_field] = config.tag
        names, is_array = json_names(cls), config is not None and config.array_like
        rows = [plain.copy() for _ in values]
        fields_sets = [*map(_fields_set_of, values)] if is_model(cls) else []
        is_model_input = self._form == "input" and fields_sets
        always_set = {*names}.intersection(*fields_sets)
        # `omit_defaults` does not apply, because the receiver's release may have other defaults.
        for name, part_type in declared.fields_for(cls).items():
            if part_type.is_excluded:  # No annotation has declared this class, so loading the code could not refuse it.
                _check_undeclared(cls)
            key, column = names[name], [*map(getattr, values, repeat(name), repeat(UNSET), strict=False)]
            if (
                is_model_input
                and name not in always_set
                and not (part_type.is_literal and len(part_type.constants) == 1)
            ):
                info, is_tag = cls.model_fields[name], in_union and part_type.is_literal
                column = [
                    part if name in fields_set else _unset_input(part, name, info, row, is_tag)
                    for part, fields_set, row in zip(column, fields_sets, rows, strict=True)
                ]
            for row, part in zip(rows, self._to_plain(column, part_type), strict=True):
                if part is not UNSET or is_array:
                    row[key] = part
        if fields_sets:
            has_computed = self._form != "input" and cls.model_computed_fields
            marks_unset = self._marks_unset and names.keys() - always_set
            for value, fields_set, row in zip(values, fields_sets, rows, strict=True):
                if extra := value.__pydantic_extra__:
                    row.update(self._to_plain([extra], _JSON_VALUE)[0] | row)
                if has_computed:
                    row.update(computed_members(value))
                if marks_unset and (unset := marks_unset.difference(fields_set)):
                    row[DEFAULTED_MEMBER] = " ".join(sorted(unset))
        return [[*row.values()] for row in rows] if is_array else rows


@lru_cache(maxsize=1024)
def _check_undeclared(cls: Any) -> None:
    """Check the class of a record in a result without a type, in an error, or in the body of a request."""
    try:
        check_type(cls, cls.__name__, Use.ARGUMENT)
    except TypeError as error:
        raise UnsupportedOperation(str(error)) from None


def _unset_input(value: Any, name: str, info: Any, row: dict[str, Any], is_tag: bool) -> Any:
    """Return the value to send for an unset field, or `UNSET`. The field stays unset, which partial updates rely on."""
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


def _check_instances(values: list[Any], declared: DeclaredType) -> None:
    """Check a column whose values have the same class, without the declared parts of those values."""
    first = values[0]
    if declared.cls is Any:
        check_json_values(values)
    elif isinstance(first, Decimal) and not all(map(Decimal.is_finite, values)):
        raise TypeError(_NOT_FINITE)
    elif isinstance(first, tuple) and declared.fields and hasattr(first, "_fields"):
        if first._fields != tuple(declared.fields):  # JSON has only their positions
            raise changed_class_error(type(first), declared.cls)
    elif isinstance(first, datetime | time):
        for value in values:
            if value.tzinfo is not None and value.tzinfo is not UTC and not is_zoned(value):
                offset = value.utcoffset()
                if offset is None or offset % timedelta(minutes=1):
                    raise ValueError("a time zone must be an offset in whole minutes, or the ZoneInfo of a datetime")


def check_unchanged(sent: Any, received: Any, *, allows_base64: bool = True) -> None:
    """Raise `ValueError` unless `received`, which was decoded from the JSON of `sent`, stands for the same value.

    A sender may pass a value in its JSON form, such as a dict for a dataclass, or one kind of collection for another.
    A parameter's own validator may change a value, but not that of a record, which has already run once.
    Without `allows_base64`, a string cannot stand for bytes, because ordinary text is often valid base64 by accident.
    """
    _compare([sent], [received], False, allows_base64)


def _compare(sent: list[Any], received: list[Any], in_record: bool, allows_base64: bool) -> None:
    """Implement `check_unchanged` for two columns of the same length."""
    classes = {*map(type, sent)}
    if (classes <= EXACT_TYPES or not _may_hide_changes(sent, classes)) and sent == received:
        return
    if len(classes) == 1 and len({*map(type, received)}) == 1:
        _compare_instances(sent, received, in_record, allows_base64)
        return
    pairs = [*zip(map(type, sent), map(type, received), strict=True)]
    for pair in dict.fromkeys(pairs):
        selected = [*map(pair.__eq__, pairs)]
        _compare([*compress(sent, selected)], [*compress(received, selected)], in_record, allows_base64)


def _compare_instances(sent: list[Any], received: list[Any], in_record: bool, allows_base64: bool) -> None:
    """Compare two columns, in each of which all values have the same class."""
    cls: Any = type(sent[0])
    received_class: Any = type(received[0])
    if is_record(cls):
        if generic_origin(received_class) is not generic_origin(cls):
            raise changed_class_error(cls, received_class)
        for name, declared in UNDECLARED.fields_for(cls).items():
            parts = [*map(getattr, sent, repeat(name), repeat(_NOT_SET), strict=False)]
            arrived = [*map(getattr, received, repeat(name), repeat(None), strict=False)]
            if declared.config.get("use_enum_values"):  # pydantic converts neither defaults nor assigned values.
                parts, arrived = [*map(_enum_values, parts)], [*map(_enum_values, arrived)]
            _compare(parts, arrived, True, allows_base64)
        if not is_model(cls):
            _check_extra_attributes(sent, received)
    elif issubclass(cls, dict) and (issubclass(received_class, dict) or is_record(received_class)):
        if issubclass(received_class, dict) and [*map(list, sent)] == [*map(list, received)]:
            parts, arrived = ([*chain.from_iterable(each.values() for each in side)] for side in (sent, received))
        else:
            members = [*chain.from_iterable(map(_paired_members, sent, received, repeat(in_record), strict=False))]
            parts, arrived = [part for part, _ in members], [part for _, part in members]
        _compare(parts, arrived, in_record, allows_base64)
    elif issubclass(cls, _ARRAY_TYPES) and issubclass(received_class, _ARRAY_TYPES):
        if issubclass(cls, Set) or issubclass(received_class, Set):
            differs = [*map(ne, sent, received, strict=True)]
            sent, received = ([sorted(each, key=repr) for each in compress(side, differs)] for side in (sent, received))
        if [*map(len, sent)] != [*map(len, received)]:
            if in_record:
                raise ValueError(_CHANGED_FIELD)
            pairs = [*zip(sent, received, strict=True)]
            sent, received = [a[: len(b)] for a, b in pairs], [b[: len(a)] for a, b in pairs]
        _compare([*chain.from_iterable(sent)], [*chain.from_iterable(received)], in_record, allows_base64)
    elif not issubclass(cls, ObjectBase | CRDT | msgspec.Raw) and sent[0] is not _NOT_SET:
        for value, arrived_value in zip(sent, received, strict=True):
            if value != arrived_value:
                _check_converted(value, arrived_value, in_record, allows_base64)


def _check_converted(sent: Any, received: Any, in_record: bool, allows_base64: bool) -> None:
    """Raise `ValueError` unless decoding may convert a value to one that does not equal it."""
    cls: Any = type(sent)
    if cls is int and type(received) is float:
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


def _paired_members(sent: dict[Any, Any], received: Any, in_record: bool) -> Iterator[tuple[Any, Any]]:
    """Pair the values of a dict with those of the dict or record that it became. Raises `ValueError` if one is lost."""
    cls: Any = type(received)
    if isinstance(received, dict):
        if in_record and len(received) > len(sent):
            raise ValueError(_CHANGED_FIELD)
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


def _may_hide_changes(values: list[Any], classes: set[Any]) -> bool:
    """Return whether a column may have or contain a record, whose `==` can skip fields and other attributes."""
    if classes in ({list}, {dict}):
        items = chain.from_iterable(map(dict.values, values) if dict in classes else values)
        return not EXACT_TYPES.issuperset(map(type, items))
    return any(is_record(cls) or issubclass(cls, _NESTING_TYPES) for cls in classes)


def _check_extra_attributes(sent: list[Any], received: list[Any]) -> None:
    """Raise `ValueError` if a record has an attribute besides its fields that the receiver does not derive again."""
    cls = type(sent[0])
    attributes = [*map(getattr, sent, repeat("__dict__"), repeat(()), strict=False)]
    for name in sorted(set().union(*attributes) - getattr(cls, "__dataclass_fields__", {}).keys()):
        if name.startswith("__") or isinstance(getattr(cls, name, None), cached_property):
            continue
        for record, arrived in compress(zip(sent, received, strict=True), [name in each for each in attributes]):
            value, derived = getattr(record, name), getattr(arrived, name, msgspec.UNSET)
            is_comparable = isinstance(value, enum.Enum) or value.__class__.__eq__ is not object.__eq__  # a lock is not
            if value != derived if is_comparable else type(value) is not type(derived):
                raise ValueError(
                    f"{cls.__name__}.{name} is not a field, so it would be lost: give it a type annotation"
                )


_CHANGED_FIELD: Final = (
    "decoding changes a field: `__post_init__` and validators must accept their own results unchanged"
)
