"""Pairs the parts of a value with the annotations that declare them, for the checks that need both."""

from __future__ import annotations

import dataclasses
import enum
import typing
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from decimal import Decimal
from functools import cached_property, lru_cache
from itertools import chain, compress, count, repeat
from operator import is_
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NotRequired, Required, TypeVar, Union, get_args, get_origin

import msgspec

from quorate.values.models import (
    Delegated,
    annotate,
    config_of,
    derives_from,
    is_from_pydantic,
    is_json_alias,
    is_model,
    is_root_model,
    stored_type,
)
from quorate.values.schema import TEXT_TYPES, field_hints
from quorate.values.type_codecs import object_id

SECRETS: Final = ("Secret", "SecretStr", "SecretBytes")
SECRET_MASK: Final = "**********"


class DeclaredType:
    """An annotation without its aliases and qualifiers. Its parts are resolved on first use, so it may be recursive."""

    def __init__(self, hint: Any, owner: Any = None) -> None:
        self.owner = owner
        """The innermost pydantic class that contains this type, if any."""
        self.metadata: list[Any] = []
        """The items of `Annotated`."""
        while True:
            if get_origin(hint) in (Annotated, Final, Required, NotRequired):
                hint, *metadata = get_args(hint)
                self.metadata += metadata
            elif isinstance(hint, typing.NewType):
                hint = hint.__supertype__
            elif isinstance(hint, Delegated):
                hint = hint.hint
            elif hint is object or is_json_alias(hint):
                hint = Any
            elif type(hint).__name__ == "TypeAliasType":
                hint = hint.__value__
            else:
                break
        self.hint: Any = NoneType if hint is None else hint
        self.is_union = get_origin(hint) in (Union, UnionType)
        self.is_literal = get_origin(hint) is Literal
        origin = get_origin(hint) or stored_type(self.hint)
        self.cls: Any = origin if isinstance(origin, type) and not self.is_union else object
        """The class of the values, `Any` for a JSON value, or `object` if the annotation names no single class."""
        self.is_record = is_record(self.cls)
        self.is_root_model = is_root_model(self.cls)
        self.is_typed_dict = hasattr(self.cls, "__required_keys__")
        self._members: dict[type, DeclaredType] = {}

    @cached_property
    def args(self) -> list[DeclaredType]:
        """The members of a union, or the item types of a container."""
        args = () if self.is_literal else get_args(self.hint)
        return [
            DeclaredType(arg, self.owner) for arg in (*args, *([int] if self.cls is Counter else [])) if arg is not ...
        ]

    @cached_property
    def fields(self) -> Mapping[str, DeclaredType]:
        """The fields of a record, a named tuple or a `TypedDict`."""
        has_fields = self.is_record or self.is_typed_dict or hasattr(self.cls, "_fields")
        return _declared_fields(self.hint, self.owner) if has_fields else {}

    def fields_for(self, cls: Any) -> Mapping[str, DeclaredType]:
        """Return the fields of a record whose class may differ from the declared one."""
        return self.fields if cls is self.cls else _declared_fields(cls, self.owner)

    def member_for(self, value: Any) -> DeclaredType:
        """Return the member of this union that declares a value, or `UNDECLARED` if its class does not tell."""
        cls = type(value)
        if cls not in self._members:
            candidates = [(arg, arg.resolve(value)) for arg in self.args]
            classes = [(arg, dict if inner.is_typed_dict else inner.cls) for arg, inner in candidates]
            matches = (
                [arg for arg, declared in classes if declared is cls]
                or [arg for arg, declared in classes if declared is not object and issubclass(cls, declared)][:1]
                or [arg for arg, declared in classes if declared is Any or (declared, cls) == (float, int)]
                or [arg for arg, inner in candidates if inner.fields and hasattr(cls, "_fields")]  # another named tuple
            )
            self._members[cls] = matches[0] if len(matches) == 1 else UNDECLARED
        return self._members[cls]

    def resolve(self, value: Any) -> DeclaredType:
        return self.member_for(value).resolve(value) if self.is_union else self

    @cached_property
    def members(self) -> list[DeclaredType]:
        """The members of a union and of the unions in it, with the constants first. Any other type is its own."""
        members = [member for arg in self.args for member in arg.members] if self.is_union else [self]
        return sorted(members, key=lambda member: not member.constants)

    def member_for_json(self, plain: Any) -> DeclaredType | None:
        """Return the member of this union whose values have JSON like `plain`, or None if that is not certain."""
        members = [member for member in self.members if type(plain) in member.json_types]
        if len(members) > 1:
            members = [member for member in members if member._has_constants_of(plain)]
        return members[0] if members else None

    def _has_constants_of(self, plain: Any) -> bool:
        if self.constants:
            return msgspec.json.encode(plain) in self.constants
        parts = dict(enumerate(plain[:1])) if isinstance(plain, list) else plain
        present = [key for key in self.tags if key in parts]
        return not self.tags or (
            bool(present) and all(msgspec.json.encode(parts[key]) in self.tags[key] for key in present)
        )

    @cached_property
    def json_types(self) -> set[type]:
        """The classes that the parsed JSON of a value can have."""
        cls = self.cls
        if self.is_union or self.is_root_model:
            return {kind for part in self.args or self.fields.values() for kind in part.json_types}
        if self.constants or cls is msgspec.UnsetType:
            return {type(msgspec.json.decode(text)) for text in self.constants}
        if cls in (NoneType, bool, int, float):
            return {cls}
        if self.is_record:
            return {list if issubclass(cls, msgspec.Struct) and cls.__struct_config__.array_like else dict}
        if cls in (str, bytes) or (cls.__module__, cls.__qualname__) in TEXT_TYPES or is_wrapper(cls):
            return {str}
        return {list if issubclass(cls, Collection) and not issubclass(cls, Mapping) else dict}

    @cached_property
    def constants(self) -> dict[bytes, Any]:
        """The values of a `Literal` or the members of an enum, by their JSON."""
        is_enum = issubclass(self.cls, enum.Enum) and self.cls is not msgspec.UnsetType
        values = get_args(self.hint) if self.is_literal else self.cls if is_enum else ()
        return {msgspec.json.encode(value): value for value in values}

    @cached_property
    def tags(self) -> dict[Any, set[bytes]]:
        """The JSON that identifies a record in a union, by the key of the Struct's tag or of a `Literal` field."""
        if issubclass(self.cls, msgspec.Struct):
            config = self.cls.__struct_config__
            key = 0 if config.array_like else config.tag_field
            return {} if config.tag is None else {key: {msgspec.json.encode(config.tag)}}
        fields = self.fields if self.is_record and not self.is_root_model else {}
        return {json_names(self.cls)[name]: {*field.constants} for name, field in fields.items() if field.is_literal}

    @cached_property
    def config(self) -> Mapping[str, Any]:
        """The pydantic settings that apply to a value."""
        return config_of(self.owner)

    @cached_property
    def has_text_bytes(self) -> bool:
        """Whether bytes are UTF-8 text in JSON, which is pydantic's default. Elsewhere they are base64."""
        return bool(self.owner or is_pydantic_class(self.cls)) and self.config.get("val_json_bytes") != "base64"

    @cached_property
    def has_fixed_items(self) -> bool:
        """Whether this is a tuple that declares a type for each position."""
        return issubclass(self.cls, tuple) and ... not in get_args(self.hint)

    def item_types(self) -> Iterable[DeclaredType]:
        """Return an endless sequence with the type of each item of a list, set or tuple."""
        if self.has_fixed_items:
            return chain(self.fields.values() or self.args, repeat(UNDECLARED))
        return repeat(self.args[0] if self.args else UNDECLARED)

    @property
    def key_type(self) -> DeclaredType:
        return self.args[0] if len(self.args) == 2 and not self.is_typed_dict else UNDECLARED

    def value_type(self, key: Any) -> DeclaredType:
        return self.fields.get(key, UNDECLARED) if self.fields or len(self.args) != 2 else self.args[1]

    def parts(self, value: Any) -> Iterable[tuple[Any, Any, DeclaredType]]:
        """Return the name, key or position of each part of a value, with the part and its type."""
        cls: Any = type(value)
        if is_record(cls):
            fields = self.fields_for(cls)
            return [(name, getattr(value, name), field) for name, field in fields.items() if hasattr(value, name)]
        if isinstance(value, Mapping):
            return [(key, item, self.value_type(key)) for key, item in value.items()]
        return zip(count(), value, self.item_types()) if is_container(cls) else ()

    def walk_columns(
        self, value: Any, is_wanted: Callable[[DeclaredType], Any] = bool, *, into_sets: bool = True
    ) -> Iterator[tuple[list[Any], Any, DeclaredType]]:
        """Yield a value and its parts at every depth as columns (see `columns`), with their class and their type.

        A column with several classes has the class None, and is followed by a column for each of them. The values of a
        union are yielded again for its member. The parts of a type that is not wanted are skipped.
        """
        stack: list[tuple[list[Any], DeclaredType]] = [([value], self)]
        visited: dict[tuple[type, DeclaredType], set[int]] = {}
        while stack:
            column, declared = stack.pop()
            if not column or not is_wanted(declared):
                continue
            if len(classes := {*map(type, column)}) > 1:
                yield column, None, declared
                types = [*map(type, column)]
                stack += [([*compress(column, map(is_, types, repeat(cls)))], declared) for cls in dict.fromkeys(types)]
                continue
            yield column, (cls := classes.pop()), declared
            if declared.is_union:
                stack.append((column, declared.member_for(column[0])))
            elif is_record(cls) or (is_container(cls) and (into_sets or not issubclass(cls, set))):
                if (ids := visited.get((cls, declared))) is not None:  # The value may contain itself.
                    column = [*{object_id(each): each for each in column if object_id(each) not in ids}.values()]
                    ids.update(map(object_id, column))
                visited.setdefault((cls, declared), set())
                stack += declared._part_columns(column, cls)

    def _part_columns(self, column: list[Any], cls: Any) -> list[tuple[list[Any], DeclaredType]]:
        if is_record(cls):
            fields = self.fields_for(cls).items()
            return [([*map(getattr, column, repeat(name), repeat(None), strict=False)], each) for name, each in fields]
        keys = [([*chain.from_iterable(column)], self.key_type)] if issubclass(cls, Mapping) else []
        if self.fields or self.has_fixed_items:
            parts: dict[DeclaredType, list[Any]] = {}
            for _, part, part_type in chain.from_iterable(map(self.parts, column)):
                parts.setdefault(part_type, []).append(part)
            return [*keys, *[(items, part_type) for part_type, items in parts.items()]]
        if keys:
            return [*keys, ([*chain.from_iterable(map(cls.values, column))], self.value_type(None))]
        return [([*chain.from_iterable(column)], next(iter(self.item_types())))]

    def is_subclass_instance(self, value: Any) -> bool:
        """Return whether a value belongs to a subclass of the declared record, which JSON would not tell."""
        if type(value) is self.cls or not self.is_record or not isinstance(value, self.cls):
            return False
        return generic_origin(type(value)) is not self.cls

    def walk(self, *, into_subclasses: bool = False, into_models: bool = True) -> Iterator[DeclaredType]:
        """Yield this type and all types that it contains."""
        stack, expanded = [self], []
        while stack:
            yield (declared := stack.pop())
            if (declared.hint, declared.owner) not in expanded and (into_models or not is_pydantic_class(declared.cls)):
                expanded.append((declared.hint, declared.owner))
                stack += [*declared.args, *declared.fields.values()]
                if into_subclasses and declared.is_record:
                    stack += map(DeclaredType, declared.cls.__subclasses__())

    @cached_property
    def is_excluded(self) -> bool:
        """Whether pydantic's `Field(exclude=...)` hides the value."""
        infos = [item for item in self.metadata if derives_from(type(item), "FieldInfo")]
        return any(info.exclude or info.exclude_if for info in infos)

    @cached_property
    def has_secrets(self) -> bool:
        return any(derives_from(part.cls, *SECRETS) for part in self.walk())

    @cached_property
    def options(self) -> list[Any]:
        """The metadata, with each `Field()` replaced by its constraints and validators."""
        groups = [item.metadata if derives_from(type(item), "FieldInfo") else [item] for item in self.metadata]
        return [*chain.from_iterable(groups)]


@lru_cache(maxsize=4096)
def is_record(cls: Any) -> bool:
    """Return whether a class is a dataclass, a Struct or a pydantic model."""
    has_fields = dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct) or is_model(cls)
    return has_fields and not issubclass(cls, enum.Enum)


@lru_cache(maxsize=4096)
def is_container(cls: Any) -> bool:
    return issubclass(cls, Collection) and not issubclass(cls, str | bytes | bytearray | memoryview | enum.Enum)


@lru_cache(maxsize=4096)
def is_wrapper(cls: Any) -> bool:
    """Return whether a class is one of pydantic's secrets or URLs, which wrap a string or bytes."""
    return derives_from(cls, *SECRETS, "AnyUrl")


@lru_cache(maxsize=4096)
def json_names(cls: Any) -> Mapping[str, str]:
    """Return the key that each field of a record or a `TypedDict` has in JSON."""
    if is_model(cls):
        return {name: cls.model_fields[name].serialization_alias or name for name in _declared_fields(cls, None)}
    if issubclass(cls, msgspec.Struct):
        return {field.name: field.encode_name for field in msgspec.structs.fields(cls)}
    return {name: name for name in _declared_fields(cls, None)}


@lru_cache(maxsize=4096)
def is_pydantic_class(cls: Any) -> bool:
    """Return whether a class derives from one of pydantic's, or is a pydantic dataclass."""
    return is_from_pydantic(cls) or hasattr(cls, "__pydantic_validator__")


def has_non_finite_decimal(value: Any) -> bool:
    if isinstance(value, Decimal):
        return not value.is_finite()
    columns = [column for column, cls, _ in UNDECLARED.walk_columns(value) if cls and issubclass(cls, Decimal)]
    return not all(map(Decimal.is_finite, chain.from_iterable(columns)))


def has_subclasses(cls: type) -> bool:
    return bool(cls.__subclasses__())


def changed_class_error(sent: type, received: type) -> ValueError:
    return ValueError(
        f"{sent.__name__} would arrive as {received.__name__}: declare its class, or a union of classes that each have "
        "a different Literal field or Struct tag"
    )


def generic_origin(cls: Any) -> Any:
    """Return `Box` for the model `Box[int]`, whose instances equal those of `Box`, and any other class unchanged."""
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls


@lru_cache(maxsize=4096)
def _declared_fields(hint: Any, owner: Any) -> Mapping[str, DeclaredType]:
    cls: Any = get_origin(hint) or hint
    try:
        hints = field_hints(hint)
    except TypeError:  # pydantic resolves local names, and a result without an annotation needs no types
        hints = {}
    if is_model(cls):
        hints = {name: annotate(info.annotation, [info]) for name, info in cls.model_fields.items()}
    elif is_record(cls):
        defaults = (
            {field.name: field.default for field in dataclasses.fields(cls)} if dataclasses.is_dataclass(cls) else {}
        )
        infos = {name: [default] for name, default in defaults.items() if derives_from(type(default), "FieldInfo")}
        names = getattr(cls, "__struct_fields__", defaults)
        hints = {name: annotate(hints.get(name, _Unknown), infos.get(name, [])) for name in names}
    return {name: DeclaredType(field, cls if is_pydantic_class(cls) else owner) for name, field in hints.items()}


_Unknown = TypeVar("_Unknown")

UNDECLARED: Final = DeclaredType(_Unknown)
"""Stands for a missing annotation, which allows every value."""
