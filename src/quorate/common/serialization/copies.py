"""Marks a client's copy of a record that may not be the whole stored value, and refuses to send that copy back.

A dataclass or Struct is marked by becoming an instance of a generated subclass.
`dataclasses.replace`, `msgspec.structs.replace` and `copy` keep a record's class, but not always its attributes. A mark
in the class therefore reaches every derived record, and no record that the application constructs.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from copy import copy as shallow_copy
from functools import cache
from typing import Any, Final, Generic, Protocol

import msgspec

from quorate._stored_names import stored_name
from quorate.common.serialization.declared_types import UNDECLARED, DeclaredType, is_record
from quorate.common.serialization.models import derives_from, is_model
from quorate.common.serialization.plain_values import CLASS_MEMBER
from quorate.common.serialization.type_codecs import DECLARED_CLASS_ATTR, declared_class

_LOSS_ATTR: Final = "__quorate_loss__"
"""Describes a loss of data that no assignment repairs."""
_COMPARISONS: Final = ("__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__")


class VisibleFields(set[str]):
    """The `model_fields_set` of a model that was read from output. It names the received and assigned fields.

    This mark survives `model_copy` and `pickle`, and does not affect equality.
    """

    computed: Mapping[str, Any]
    """The server's values of the computed fields that the client cannot reproduce."""
    fields: Mapping[str, Any]
    """A copy of the fields that arrived with those values."""
    serialized: frozenset[str] = frozenset()
    """The fields that a serializer wrote, until an assignment calls `add`, or `model_copy` calls `update`."""

    def add(self, name: str) -> None:
        self.update([name])

    def update(self, *groups: Iterable[str]) -> None:
        names = {name for group in groups for name in group}
        super().update(names)
        self.serialized -= names


def mark_of(model: Any) -> Any:
    """Return the `VisibleFields` of a model, after adding them if necessary."""
    if not isinstance(model.model_fields_set, VisibleFields):
        object.__setattr__(model, "__pydantic_fields_set__", VisibleFields(model.model_fields_set))
    return model.model_fields_set


def mark_hidden_fields(value: Any, hint: Any) -> None:
    """Mark the records in a decoded value whose own declarations exclude or serialize a field."""
    for part in walk(value) if _hides_fields(hint) else ():
        names = serialized_fields(part.__class__)
        if is_model(type(part)):
            if part.model_config.get("validate_assignment"):  # pydantic-core bypasses `VisibleFields.add`.
                mark_of(part).difference_update(names)
            else:
                mark_of(part).serialized = frozenset(names)
        elif names:
            _record_loss(part, f"`{min(names)}` was written by a serializer")


def mark_other_release(value: Any, plain: Any) -> None:
    """Mark the records in a decoded value whose parsed JSON has other fields than their classes."""
    cls: Any = declared_class(type(value))
    if not isinstance(plain, dict | list):
        return
    if getattr(cls, "__pydantic_root_model__", False):
        mark_other_release(value.root, None if serialized_fields(cls) else plain)
    elif is_record(cls) and isinstance(plain, dict):
        _compare_fields(value, plain)
        for name, key in _verbatim_keys(cls).items():
            mark_other_release(getattr(value, name, None), plain.get(key))
    elif isinstance(value, Set):  # The order is lost, but records of one class have the same keys.
        for item, members in zip(value, plain, strict=False) if len({*map(type, value)}) == 1 else ():
            if is_record(item.__class__) and isinstance(members, dict):
                _compare_fields(item, members)
    else:
        parts = [*UNDECLARED.parts(value)]
        items = [*plain.values()] if isinstance(plain, dict) else plain
        if isinstance(value, msgspec.Struct):
            items = items[value.__struct_config__.tag is not None :]
            if len(items) > len(parts):
                _record_loss(value, "this program does not declare its last field")
        elif cls is dict and isinstance(plain, dict) and value.keys() < plain.keys():
            value.update(plain | value)  # A `TypedDict` can simply keep the fields that it does not declare.
        for (key, part, _), item in zip(parts, items, strict=False):
            mark_other_release(part, plain.get(key, item) if isinstance(plain, dict) else item)


def _compare_fields(record: Any, members: dict[str, Any]) -> None:
    cls: Any = type(record)
    keys, received = _verbatim_keys(cls), members.keys() - {CLASS_MEMBER}
    if _has_model_serializer(cls) or getattr(cls, "__pydantic_root_model__", False):
        return
    unknown: Set[str] = set()
    if is_model(cls):
        unknown = received - output_keys(cls) - {*(record.model_extra or ())}
        for name in keys.keys() - record.model_fields_set:
            if keys[name] not in members and not UNDECLARED.fields_for(cls)[name].is_excluded:
                mark_of(record)
                vars(record).pop(name, None)  # The server may hide a value that differs from the default.
    elif dataclasses.is_dataclass(cls):
        computed = getattr(getattr(cls, "__pydantic_decorators__", None), "computed_fields", ())
        if len(received) > len(keys) + len(computed):  # An enclosing model may rename the fields.
            unknown = received - {*keys.values(), *computed}
    else:
        unknown = received - {*keys.values(), cls.__struct_config__.tag_field}
    if unknown:
        _record_loss(record, f"this program does not declare its field `{min(unknown)}`")


def _record_loss(record: Any, loss: str) -> None:
    if is_model(type(record)):
        vars(mark_of(record)).setdefault(_LOSS_ATTR, loss)
    else:
        _mark_record(record, loss)


def _mark_record(record: Any, loss: str) -> Any:
    """Mark a record in place, and return it. If a subclass would run the application's hook, mark its whole class."""
    cls: Any = type(record)
    if hasattr(cls, _LOSS_ATTR):
        return record
    if any("__init_subclass__" in vars(base) for base in cls.__mro__ if base not in (object, Generic, Protocol)):
        setattr(cls, _LOSS_ATTR, loss)
    else:
        _set_class(record, _marked_subclass(cls, loss))
    return record


@cache
def _marked_subclass(cls: Any, loss: str) -> Any:
    namespace = {
        _LOSS_ATTR: loss,
        DECLARED_CLASS_ATTR: cls,
        "__module__": cls.__module__,
        "__qualname__": stored_name(cls),
        "__reduce_ex__": lambda self, protocol: (_mark_record, (_unmarked(self), loss)),
    }
    config = getattr(cls, "__struct_config__", None)
    if config is None:
        namespace["__slots__"] = ()
    if cls.__eq__ is not object.__eq__ and (config is None or config.eq):
        for name in _COMPARISONS:  # The inherited methods depend on the exact class.
            namespace[name] = _compare_unmarked(getattr(cls, name))
        namespace["__hash__"] = None if cls.__hash__ is None else _hash_unmarked
    return type(cls)(cls.__name__, (cls,), namespace)


def _compare_unmarked(method: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    def compare(record: Any, other: Any) -> Any:
        copy = _unmarked(record)
        return method(copy, copy if other is record else _unmarked(other))

    return compare


def _hash_unmarked(record: Any) -> Any:
    """Hash a marked record like an unmarked one. If two copies disagree, the class hashes by identity."""
    first, second = _unmarked(record), _unmarked(record)
    return result if (result := hash(first)) == hash(second) else first.__class__.__hash__(record)


def _unmarked(value: Any) -> Any:
    """Return a shallow copy of a marked record with its declared class, and any other value unchanged."""
    if (cls := declared_class(type(value))) is type(value):
        return value
    copy: Any
    if isinstance(value, msgspec.Struct):
        _set_class(copy := shallow_copy(value), cls)
        return copy
    copy = object.__new__(cls)
    state: Any = object.__getstate__(value)  # With slots, this is a pair of `__dict__` and their values.
    for attributes in state if isinstance(state, tuple) else [state]:
        for name, attribute in (attributes or {}).items():
            object.__setattr__(copy, name, attribute)
    return copy


def _set_class(record: Any, cls: type) -> None:
    """Change the class of a record, even of a frozen one."""
    assign: Any = msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
    assign(record, "__class__", cls)


def move_marks_to_classes(value: Any) -> None:
    """Mark the declared classes of the marked records in a value, for a caller that does not keep the instances."""
    for part in walk(value):
        if loss := getattr(type(part), _LOSS_ATTR, None):
            _set_class(part, declared_class(type(part)))
            setattr(type(part), _LOSS_ATTR, loss)


def check_sendable(value: Any) -> None:
    """Raise `ValueError` if a value is a marked record, and its missing data has not been assigned since."""
    cls: Any = type(value)
    mark = getattr(value, "__pydantic_fields_set__", value)
    if loss := getattr(mark, _LOSS_ATTR, None):
        if hasattr(declared_class(cls), _LOSS_ATTR):
            raise ValueError(
                f"a {cls.__name__} was read from the server, and {loss}; this one may be that copy, which would "
                "overwrite the real value: upgrade this program, or pass only the fields that change"
            )
        raise _refusal(cls, f"the {cls.__name__} was read from the server, and {loss}")
    if not isinstance(mark, VisibleFields):
        return
    for name, field in UNDECLARED.fields_for(cls).items():
        is_frozen = cls.model_config.get("frozen")
        assignment = f"copy.model_copy(update={{{name!r}: ...}})" if is_frozen else f"copy.{name} = ..."
        subject, advice = f"{cls.__name__}.{name}", f"assign the field (`{assignment}`), "
        if name not in mark and (field.is_excluded or name not in vars(value)):
            raise _refusal(cls, f"{subject} is excluded from what clients read", advice)
        if name in mark.serialized or (name not in mark and name in serialized_fields(cls)):
            raise _refusal(cls, f"{subject} was written by a serializer, which may have changed it", advice)
    for inner in [type(part) for part in walk(value) if not is_model(type(part))]:
        for name, field in DeclaredType(inner).fields.items():
            if field.is_excluded:
                raise _refusal(cls, f"{inner.__name__}.{name} is excluded from what clients read")


def _refusal(cls: type, reason: str, advice: str = "") -> ValueError:
    return ValueError(
        f"{reason}, so this copy would overwrite the real value: {advice}create a new {cls.__name__}, or pass only the "
        "fields that change"
    )


@cache
def serialized_fields(cls: Any) -> Set[str]:
    """Return the fields of a class whose output comes from a user's function, which may lose information."""
    if not hasattr(cls, "__pydantic_decorators__"):
        return set()
    fields = DeclaredType(cls).fields
    names = {name for item in cls.__pydantic_decorators__.field_serializers.values() for name in item.info.fields}
    if "*" in names or _has_model_serializer(cls):
        return fields.keys()
    encoders = getattr(cls, "model_config", {}).get("json_encoders") or {}
    return {
        name
        for name, field in fields.items()
        for part in field.walk(into_models=False)
        if name in names
        or not encoders.keys().isdisjoint(part.cls.__mro__)
        or any(derives_from(type(item), "PlainSerializer", "WrapSerializer") for item in part.options)
    }


def _has_model_serializer(cls: Any) -> bool:
    return hasattr(cls, "__pydantic_decorators__") and bool(cls.__pydantic_decorators__.model_serializers)


@cache
def _hides_fields(hint: Any) -> bool:
    return any(part.is_excluded or serialized_fields(part.cls) for part in DeclaredType(hint).walk())


@cache
def _verbatim_keys(cls: Any) -> dict[str, str]:
    """Return the JSON key of each field of a record that has no serializer."""
    names, infos = DeclaredType(cls).fields, getattr(cls, "__pydantic_fields__", {})
    return {
        name: getattr(infos.get(name), "serialization_alias", None) or key
        for name, key in zip(names, getattr(cls, "__struct_encode_fields__", names), strict=True)
        if name not in serialized_fields(cls)
    }


@cache
def output_keys(model: Any) -> set[str]:
    computed = {info.alias or name for name, info in model.model_computed_fields.items()}
    return computed | {info.serialization_alias or name for name, info in model.model_fields.items()}


def walk(value: Any) -> Iterator[Any]:
    """Yield a value and all values that it contains."""
    yield value
    for _, part, _ in UNDECLARED.parts(value):
        yield from walk(part)
