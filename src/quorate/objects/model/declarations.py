"""Reads and checks the declarations in user classes and functions: their type hints, class attributes and methods.

The checks raise `TypeError` for definitions that are valid Python, but would lose state or could not be called over
HTTP. `reflection` runs them when it first inspects a class or a function.
"""

from __future__ import annotations

import dataclasses
import enum
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from datetime import date, datetime
from decimal import Decimal
from functools import cached_property
from types import FunctionType, NoneType, UnionType
from typing import Annotated, Any, ClassVar, Final, Literal, Self, Union, cast, get_args, get_origin
from uuid import UUID

import msgspec

from quorate.crdt.datatypes import is_crdt
from quorate.objects.model.base import NO_DEFAULT, OWNER_ATTR, ObjectBase
from quorate.objects.protocol.indexes import ValueKind
from quorate.values.accepted_types import decorator_problems
from quorate.values.models import aliased_type, derives_from, is_json_alias, is_model, map_arguments, stored_type
from quorate.values.pydantic_json import json_type, needs_pydantic
from quorate.values.schema import resolve_hints

PLAIN_TYPES: Final = (int, float, str, bytes, list, dict, set, tuple)

_VALUE_KINDS: Final[tuple[tuple[Any, ValueKind], ...]] = (
    (str, "string"),
    (bool, "boolean"),
    (int | float | Decimal, "number"),
    (datetime, "date-time"),
    (date, "date"),
    (UUID, "uuid"),
)
"""The types that can be indexed. A subclass precedes its base."""


def function_type_hints(function: Callable[..., Any], label: str) -> dict[str, Any]:
    """Return the type hints of a method or transaction. They may refer to classes nested in the method's class."""
    owner = getattr(function, OWNER_ATTR, None)
    attributes = {name: inspect.getattr_static(owner, name) for name in dir(owner) if not name.startswith("__")}
    hints = resolve_hints(
        function, label, {name: value for name, value in attributes.items() if isinstance(value, type)}
    )

    def resolve_self(hint: Any) -> Any:
        return owner if hint is Self and owner is not None else map_arguments(hint, resolve_self)

    return {name: resolve_self(hint) for name, hint in hints.items()}


def result_type(hints: Mapping[str, Any]) -> Any:
    """Return the type that msgspec decodes for the result of a function with these hints."""
    hint = hints.get("return", Any)
    return Any if hint is object else json_type(stored_type(hint))


def parameter_type(hint: Any, parameter: inspect.Parameter, label: str) -> Any:
    """Return the type that msgspec decodes for a parameter. Raises `TypeError` if a constraint would be ignored."""
    if derives_from(type(parameter.default), "FieldInfo"):
        raise TypeError(f"{label}: Field() is not a default value; write `{parameter.name}: Annotated[..., Field()]`")
    decoded_type = json_type(hint)
    check_json_form(hint, label)
    for part in walk_types([decoded_type], into_models=False):
        defaults = [field.default for field in dataclasses.fields(part)] if dataclasses.is_dataclass(part) else []
        has_field_info = any(derives_from(type(default), "FieldInfo") for default in defaults)
        is_constraint = isinstance(part, type) and stored_type(part) is not part  # such as `AwareDatetime`
        if (
            has_field_info
            or is_constraint
            or (needs_pydantic(part) and (not isinstance(part, type) or dataclasses.is_dataclass(part)))
        ):
            raise TypeError(
                f"{label}: pydantic cannot validate {part} inside a dataclass or Struct, a TypedDict or a type alias; "
                "make that class a BaseModel"
            )
    return decoded_type


def check_json_form(hint: Any, label: str) -> None:
    """Raise `TypeError` for a type whose values could not be read back from JSON."""
    if any(map(is_json_alias, walk_types([json_type(stored_type(hint))], into_models=False))):
        raise TypeError(f"{label}: a dataclass or Struct cannot contain pydantic.JsonValue; use quorate.JsonValue")


def object_fields(cls: type) -> Mapping[str, Any] | None:
    """Return the annotations of the state for `check_type`. The class's `ObjectType` may not be complete yet."""
    if not issubclass(cls, ObjectBase):
        return {} if is_crdt(cls) else None
    hints, built_in = resolve_hints(cls, cls.__name__), inspect.get_annotations(ObjectBase)
    return {name: hint for name, hint in hints.items() if name not in built_in and not _is_constant(cls, name, hint)}


def class_attribute(cls: type, name: str) -> Any:
    return next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), NO_DEFAULT)


def _is_constant(cls: type, name: str, hint: Any) -> bool:
    """Return whether the annotation declares a class constant instead of a state field."""
    origin = get_origin(hint) or hint
    return origin is ClassVar or (origin is Final and class_attribute(cls, name) is not NO_DEFAULT)


def check_attributes(cls: type[ObjectBase], hints: Mapping[str, Any]) -> None:
    """Raise `TypeError` for class attributes that Python accepts, but that would cause lost or stale state."""
    for problem in decorator_problems(cls):
        raise TypeError(problem)
    for name in [name for name in dir(cls) if not name.startswith("_")]:
        attribute, label = inspect.getattr_static(cls, name), f"{cls.__name__}.{name}"
        if _is_ignored_option(cls, name, attribute) and (name not in hints or _is_constant(cls, name, hints[name])):
            raise TypeError(
                f"{label} has no effect as an attribute: write `class {cls.__name__}(..., {name}={attribute!r})`, or "
                f"name it `{name.upper()}` if it is your own constant"
            )
        if name in hints:
            if inspect.ismemberdescriptor(attribute):
                raise TypeError(f"{label} is in `__slots__`, which objects do not support: remove `__slots__`")
        elif isinstance(attribute, cached_property) or hasattr(attribute, "cache_clear"):
            raise TypeError(f"{label} would return a stale result after the object changes: remove the cache")
        elif isinstance(attribute, PLAIN_TYPES) and not name.isupper():
            field = "crdt.Register[...]" if cls._quorate_is_eventual else f"{type(attribute).__name__} = ..."
            raise TypeError(
                f"{label} has no type annotation, so it would not be stored: write `{name}: "
                f"{field}`, or `{name}: ClassVar = ...` for a class constant"
            )


def _is_ignored_option(cls: type[ObjectBase], name: str, value: object) -> bool:
    """Return whether a class constant has the name and the type of a keyword of the class statement."""
    if name == "version":
        return type(value) is int and value != cls._quorate_version
    if name == "indexes":
        return isinstance(value, str | list | tuple | Set) and all(isinstance(item, str) for item in value)
    return name in ("allow_read", "allow_list", "allow_delete") and isinstance(value, bool)


def public_methods(cls: type) -> dict[str, Callable[..., Any]]:
    methods: dict[str, Callable[..., Any]] = {}
    for name in dir(cls):
        method = getattr(cls, name)
        if name.startswith("_") or not isinstance(method, FunctionType) or not hasattr(method, OWNER_ATTR):
            continue
        if isinstance(inspect.getattr_static(cls, name), staticmethod):
            continue
        check_synchronous(method, f"{cls.__name__}.{name}")
        methods[name] = method
    return methods


def check_synchronous(method: Callable[..., Any], label: str) -> None:
    if inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method):
        raise TypeError(
            f"{label} must be synchronous, so it cannot use `async` or `yield`; to access other objects, write a "
            "function with @quorate.transaction"
        )


def walk_types(hints: Iterable[Any], into_models: bool = True) -> Iterator[Any]:
    """Yield each hint once, including nested type arguments and the field types of dataclasses and similar classes."""
    stack = [*hints]
    seen: list[Any] = []  # not a set, because an annotation may be unhashable
    while stack:
        hint = stack.pop()
        if hint in seen:
            continue
        seen.append(hint)
        yield hint
        stack += get_args(hint)
        origin = get_origin(hint) or hint
        if (aliased := aliased_type(origin)) is not None:
            stack.append(aliased)
        elif (hasattr(origin, "__required_keys__") and not into_models) or (
            isinstance(origin, type) and _has_fields(origin) and (into_models or not is_model(origin))
        ):
            stack += resolve_hints(origin, origin.__qualname__).values()


def _has_fields(cls: type) -> bool:
    return dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct) or hasattr(cls, "_fields") or is_model(cls)


def has_non_json_keys(hint: Any) -> bool:
    """Return whether the hint is a mapping whose keys cannot be the keys of a JSON object."""
    origin, type_args = get_origin(hint), get_args(hint)
    if not isinstance(origin, type) or not issubclass(origin, Mapping):
        return False
    keys = [get_origin(key) or key for key in walk_types(type_args[:1])]
    return any(
        isinstance(key, type) and (issubclass(key, bool | tuple | Set | NoneType) or key is Any or _has_fields(key))
        for key in keys
    )


def value_kinds(hint: Any) -> set[ValueKind | None]:
    """Return the kinds of the values that an annotation allows. None stands for those that cannot be indexed."""
    origin, parts = get_origin(hint), get_args(hint)
    if origin in (Annotated, Final):
        parts = parts[:1]
    elif origin is Literal:
        parts = tuple(map(type, parts))
    elif isinstance(hint, enum.EnumType):
        parts = tuple(type(member.value) for member in cast(Any, hint))
    elif aliased := getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None):
        parts = (aliased,)
    elif origin not in (Union, UnionType):
        return {next((kind for base, kind in _VALUE_KINDS if isinstance(hint, type) and issubclass(hint, base)), None)}
    return {kind for part in parts if part is not NoneType for kind in value_kinds(part)}
