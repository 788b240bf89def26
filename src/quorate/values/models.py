"""Recognizes pydantic's types, and describes how they are stored, without importing pydantic.

A model is stored field by field under its attribute names, like a dataclass. Validators do not run when a stored model
is decoded: one that is stricter than before would lock away old objects, and one that transforms its input would change
them on every load.
"""

from __future__ import annotations

import dataclasses
import enum
import operator
from collections.abc import Callable, Mapping
from datetime import date, datetime
from functools import partial, reduce
from types import MappingProxyType, UnionType
from typing import Annotated, Any, Final, Literal, NewType, Union, get_args, get_origin

_PACKAGES: Final = frozenset({"pydantic", "pydantic_core", "annotated_types"})

DEFAULTED_MEMBER: Final = "$defaulted"
"""In the JSON of a model argument, the space-separated names of the fields that have a value but were never set."""

_STORED_AS: Final[Mapping[str, type]] = MappingProxyType(
    {
        **dict.fromkeys(("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"), datetime),
        **dict.fromkeys(("PastDate", "FutureDate"), date),
    }
)
"""The classes that pydantic uses only as annotations, and the classes of their values."""


@dataclasses.dataclass(frozen=True)
class ModelField:
    """A field of a pydantic model, with the attributes that the field of a dataclass has."""

    name: str
    type: Any
    default: Any
    default_factory: Any


class Delegated(type):
    """A class that stands for an annotation in a msgspec type, so that msgspec passes its values to a hook."""

    hint: Any

    def __instancecheck__(cls, instance: object) -> bool:
        return True  # msgspec checks the class of the value that a hook returns


def is_from_pydantic(cls: Any) -> bool:
    """Return whether `cls` is a class that pydantic defines, or a subclass of one."""
    # The module of a generated protobuf class can be None.
    return isinstance(cls, type) and any(str(base.__module__).partition(".")[0] in _PACKAGES for base in cls.__mro__)


def derives_from(cls: Any, *names: str) -> bool:
    """Return whether `cls` is a subclass of a pydantic class with one of these names."""
    return isinstance(cls, type) and any(
        base.__name__ in names and base.__module__.partition(".")[0] in _PACKAGES and ".v1" not in base.__module__
        for base in cls.__mro__
    )


def is_model(cls: Any) -> bool:
    return hasattr(cls, "model_config") and derives_from(cls, "BaseModel")


def is_root_model(cls: Any) -> bool:
    return hasattr(cls, "model_config") and derives_from(cls, "RootModel")


def config_of(cls: Any) -> Mapping[str, Any]:
    """Return the pydantic settings that a model, a dataclass or a `TypedDict` declares."""
    return cls.model_config if is_model(cls) else getattr(cls, "__pydantic_config__", {})


def is_json_alias(hint: Any) -> bool:
    """Return whether the hint is `pydantic.JsonValue`."""
    return getattr(hint, "__name__", "") == "JsonValue" and hint.__module__ == "pydantic.types"


def aliased_type(hint: Any) -> Any:
    """Return the annotation behind a `NewType` or a user's `type` statement, or None for any other hint."""
    if type(hint).__name__ == "TypeAliasType" and not is_json_alias(hint):
        return hint.__value__
    return hint.__supertype__ if isinstance(hint, NewType) else None


def map_arguments(hint: Any, function: Callable[[Any], Any]) -> Any:
    """Return a union or a generic type with `function` applied to each type argument. Other hints are unchanged."""
    origin, type_args = get_origin(hint), get_args(hint)
    if origin is Literal or not type_args:
        return hint
    if origin is Annotated:
        inner = function(type_args[0])
        return hint if inner is type_args[0] else annotate(inner, [*type_args[1:]])
    mapped = [function(type_arg) for type_arg in type_args]
    if all(map(operator.is_, mapped, type_args, strict=True)):
        return hint
    return reduce(operator.or_, mapped) if origin in (Union, UnionType) else operator.getitem(origin, tuple(mapped))


def annotate(hint: Any, metadata: list[Any]) -> Any:
    annotated: Any = Annotated
    return annotated[(hint, *metadata)] if metadata else hint


def stored_type(hint: Any) -> Any:
    """Return the hint without pydantic's validators and constraints, which do not affect how a value is stored."""
    if get_origin(hint) is Annotated:
        inner, *metadata = get_args(hint)
        kept = [item for item in metadata if not is_from_pydantic(type(item))]
        if len(kept) < len(metadata):
            return annotate(stored_type(inner), kept)
    elif is_json_alias(hint):
        return Any
    elif derives_from(hint, "EmailStr"):
        return str
    elif derives_from(hint, *_STORED_AS):
        return _STORED_AS[hint.__name__]
    return map_arguments(hint, stored_type)


def model_fields(model: Any) -> list[ModelField]:
    """Return the stored fields of a model. Raises `TypeError` if an annotation cannot be resolved."""
    if model.model_rebuild(raise_errors=False) is False:
        raise TypeError(f"{model.__qualname__}: an annotation uses a name that is not defined in its module")
    fields = []
    for name, info in model.model_fields.items():
        hint = stored_type(info.annotation)
        if model.model_config.get("use_enum_values"):
            hint = _allow_enum_values(hint)
        fields.append(_describe_field(name, hint, info))
    return fields


def computed_members(model: Any) -> Any:
    """Return the JSON members for the computed fields of a model. Raises `ValueError` if one of them fails."""
    try:
        return model.model_dump(mode="json", by_alias=True, include={*type(model).model_computed_fields})
    except Exception as error:
        raise ValueError(f"a computed field of {type(model).__name__} raised {type(error).__name__}") from error


def add_defaulted(members: dict[str, Any], name: str) -> None:
    """Record in the JSON object of a model that a field was never set."""
    members[DEFAULTED_MEMBER] = " ".join([*members.get(DEFAULTED_MEMBER, "").split(), name])


def dataclass_fields(cls: Any) -> list[Any]:
    """Return the fields of a dataclass. A default that is pydantic's `Field(...)` is replaced by the one it holds."""
    return [
        _describe_field(field.name, field.type, field.default)
        if derives_from(type(field.default), "FieldInfo")
        else field
        for field in dataclasses.fields(cls)
    ]


def _describe_field(name: str, hint: Any, info: Any) -> ModelField:
    # A factory that reads the other fields cannot fill in a field that is missing from stored data.
    has_default = not info.is_required() and not info.default_factory_takes_validated_data
    factory = partial(info.get_default, call_default_factory=True) if has_default else dataclasses.MISSING
    return ModelField(name, hint, dataclasses.MISSING, factory)


def _allow_enum_values(hint: Any) -> Any:
    if isinstance(hint, type) and issubclass(hint, enum.Enum):
        # The member itself remains possible, because pydantic converts neither defaults nor assigned values.
        return reduce(operator.or_, [type(member.value) for member in hint], hint)
    return map_arguments(hint, _allow_enum_values)
