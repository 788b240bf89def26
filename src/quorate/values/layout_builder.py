"""Derives a `Layout` from type annotations, and decides which defaults are constants."""

from __future__ import annotations

import dataclasses
import enum
import os
import socket
import time
import typing
from collections.abc import Callable, Iterable
from datetime import date, datetime
from functools import partial
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NotRequired, Required, Union, get_args, get_origin

import msgspec
from msgspec.structs import replace

from quorate._stored_names import stored_module, stored_name
from quorate.values.layout import (
    LITERAL,
    ROOT,
    UNION,
    Field,
    Layout,
    Presence,
    Record,
    Type,
    canonical_json,
)
from quorate.values.models import (
    annotate,
    config_of,
    derives_from,
    is_from_pydantic,
    is_json_alias,
    is_model,
    is_root_model,
    stored_type,
)
from quorate.values.object_codecs import ObjectCodecBuilder
from quorate.values.schema import CONSTRAINT_NAMES, field_hints, required_keys
from quorate.values.struct_codecs import RecordCodec, fields_of
from quorate.values.type_codecs import literal_value

_VARYING_FACTORIES: Final = (
    date.today,
    datetime.today,
    datetime.now,
    datetime.utcnow,
    time.time,
    time.time_ns,
    time.monotonic,
    os.getpid,
    socket.gethostname,
)
"""Functions whose result depends on when or where they run, although two successive calls may agree."""

_SCALAR_NAMES: Final = ("bool", "bytes", "float", "int", "str")

_JSON_CONSTRAINT_NAMES: Final = (
    *CONSTRAINT_NAMES,
    "tz",
    "strict",
    "max_digits",
    "decimal_places",
    "uuid_version",
    "to_lower",
    "to_upper",
    "strip_whitespace",
    "str_min_length",
    "str_max_length",
    "str_to_lower",
    "str_to_upper",
    "str_strip_whitespace",
)
"""The options of msgspec and pydantic that reject or change an argument when it is decoded."""


@dataclasses.dataclass(frozen=True)
class DeclaredField:
    """A field or parameter as the code declares it."""

    name: str
    hint: Any
    key: str | int
    presence: Presence = Presence.REQUIRED
    make_default: Callable[[], Any] | None = None


def declared_field(name: str, hint: Any, default: Any) -> DeclaredField:
    """Return a field that is encoded under its name. `default` is `dataclasses.MISSING` if it has none."""
    if default is dataclasses.MISSING:
        return DeclaredField(name, hint, name)
    return DeclaredField(name, hint, name, Presence.CONSTANT_DEFAULT, lambda: default)


class LayoutBuilder:
    """Builds the layout of some fields as this package encodes them in MessagePack."""

    def __init__(self, name: str, fields: Iterable[DeclaredField]) -> None:
        self._records: dict[str, Record] = {}
        self._record_classes: set[type] = set()
        self._codecs = ObjectCodecBuilder()
        self.record_names: dict[Any, str] = {}
        """Maps the annotation of each nested record to its name in the layout."""
        self.hints: dict[str, dict[str, Any]] = {}
        """The annotation of each field, by the names of its record and of the field."""
        self._records[ROOT] = Record(self._describe_fields(ROOT, fields))
        self.layout = Layout(name, self._records)

    def _encode(self, hint: Any, value: Any) -> bytes:
        return msgspec.msgpack.encode(self._codecs.codec_for(hint).encode(value, None))

    def _encode_member(self, member: enum.Enum) -> Any:
        return self._codecs.codec_for(type(member)).encode(member, None)

    def _describe_fields(self, record: str, fields: Iterable[DeclaredField]) -> dict[str, Field]:
        described = {}
        for field in fields:
            self.hints.setdefault(record, {})[field.name] = field.hint
            presence, default = field.presence, None
            if presence is Presence.CONSTANT_DEFAULT and field.make_default is not None:
                try:
                    default = self._encode(field.hint, field.make_default())
                    if default != self._encode(field.hint, field.make_default()):
                        presence, default = Presence.VARYING_DEFAULT, None
                except Exception:  # a factory may raise anything, and a default need not match its annotation
                    default = None
            described[field.name] = Field(field.key, self._describe(field.hint), presence, default)
        return described

    def _describe(self, hint: Any) -> Type:
        return self._describe_as_declared(stored_type(hint))

    def _describe_metadata(self, item: Any) -> list[str]:
        """Return the constraints in one item of `Annotated`."""
        return _constraints(partial(getattr, item), CONSTRAINT_NAMES) if isinstance(item, msgspec.Meta) else []

    def _describe_config(self, cls: type, hint: Any, record: Record) -> Record:
        """Complete a record with the options of its class that affect the encoding."""
        codec = self._codecs.codec_for(hint)
        return replace(record, has_value_semantics=isinstance(codec, RecordCodec) and codec.has_value_semantics)

    def _describe_as_declared(self, hint: Any) -> Type:
        origin, args = get_origin(hint), get_args(hint)
        if origin is Annotated:
            constraints = [text for item in args[1:] for text in self._describe_metadata(item)]
            return _constrain(self._describe(args[0]), constraints)
        if origin in (Required, NotRequired, Final):
            return self._describe(args[0])
        if isinstance(hint, typing.NewType):
            return self._describe(hint.__supertype__)
        if origin is Literal:
            return Type(LITERAL, tuple(map(Type, sorted(repr(literal_value(arg)) for arg in args))))
        if origin in (Union, UnionType):
            members = [member for arg in args for member in self._describe(arg).members]
            return Type(UNION, tuple(sorted(members, key=_union_order)))
        cls = origin or hint
        if not isinstance(cls, type) or cls is NoneType:
            return Type("None" if cls in (None, NoneType) else "..." if cls is ... else getattr(cls, "__name__", "?"))
        if cls in self._record_classes and hint in self.record_names:  # other annotations may be unhashable
            return Type(self.record_names[hint])
        plain = Type(stored_name(cls), tuple(map(self._describe, args)))
        fields = [] if issubclass(cls, enum.Enum) else self._declared_fields(cls, hint)
        return plain if fields is None else Type(self._add_record(str(plain), cls, hint, fields))

    def _add_record(self, name: str, cls: type, hint: Any, fields: list[DeclaredField]) -> str:
        if name in self._records:
            name = f"{stored_module(cls)}.{name}"
        self._record_classes.add(cls)
        self.record_names[hint] = name
        self._records[name] = Record()  # the fields may refer to this record
        if issubclass(cls, enum.Enum):
            members = {member.name: canonical_json(self._encode_member(member)) for member in cls}
            self._records[name] = Record(members=members)
        else:
            config = getattr(cls, "__struct_config__", None)
            tag = None if config is None or config.tag is None else (config.tag_field, config.tag)
            record = Record(self._describe_fields(name, fields), {}, tag, self._describe_subclasses(cls), is_model(cls))
            self._records[name] = self._describe_config(cls, hint, record)
        self._records[name] = self._records.pop(name)  # follows the records that it uses
        return name

    def _describe_subclasses(self, cls: Any) -> tuple[str, ...]:
        """Describe the subclasses that a field of this type can store."""
        # `dataclass(slots=True)` and module reloads leave older classes with the same name behind.
        subclasses = {stored_name(subclass): subclass for subclass in cls.__subclasses__()}
        names = []
        for name, subclass in sorted(subclasses.items()):
            if "[" in name:  # created by pydantic for a generic model
                continue
            try:
                self._codecs.subclass_codec(subclass)
            except TypeError:
                continue
            names.append(self._describe(subclass).name)
        return tuple(names)

    def _declared_fields(self, cls: type, hint: Any) -> list[DeclaredField] | None:
        """Return the fields of a class, or None if it is not a record."""
        if issubclass(cls, tuple) and hasattr(cls, "_fields"):  # a named tuple is decoded without its defaults
            hints = field_hints(hint)
            return [DeclaredField(name, hints.get(name, Any), index) for index, name in enumerate(cls._fields)]
        if not _has_fields(cls):
            return None
        hints, config = field_hints(hint), getattr(cls, "__struct_config__", None)
        fields = []
        for index, field in enumerate(fields_of(cls)):
            key = getattr(field, "encode_name", field.name)
            if config is not None and config.array_like:
                key = index + (config.tag is not None)
            if (factory := _factory_of(field)) is not None:
                presence = Presence.VARYING_DEFAULT if _is_known_to_vary(factory) else Presence.CONSTANT_DEFAULT
                fields.append(DeclaredField(field.name, hints[field.name], key, presence, factory))
            else:
                default = dataclasses.MISSING if field.default is msgspec.NODEFAULT else field.default
                fields.append(dataclasses.replace(declared_field(field.name, hints[field.name], default), key=key))
        return fields


class JsonLayoutBuilder(LayoutBuilder):
    """Builds the layout of some fields as msgspec and pydantic decode them from JSON."""

    def __init__(self, name: str, fields: Iterable[DeclaredField], encode: Callable[[Any], bytes]) -> None:
        """`encode` converts a default to JSON. It raises an exception for one that should not be recorded."""
        self._encode_json = encode
        self._unwrapping: list[Any] = []
        super().__init__(name, fields)

    def _encode(self, hint: Any, value: Any) -> bytes:
        return canonical_json(msgspec.json.decode(self._encode_json(value))).encode()

    def _encode_member(self, member: enum.Enum) -> Any:
        return msgspec.to_builtins(member.value, enc_hook=lambda value: member.name)

    def _describe(self, hint: Any) -> Type:
        hint = Any if is_json_alias(hint) else hint
        is_root = is_root_model(hint)
        if hint in self._unwrapping or not (is_root or type(hint).__name__ == "TypeAliasType"):
            if isinstance(hint, type) and (plain := stored_type(hint)) is not hint:  # such as `EmailStr`
                return _constrain(self._describe(plain), [hint.__name__])
            return self._describe_as_declared(hint)
        self._unwrapping.append(hint)  # the inner type may be recursive
        described = self._describe(hint.model_fields["root"].rebuild_annotation() if is_root else hint.__value__)
        self._unwrapping.pop()
        return described

    def _describe_metadata(self, item: Any) -> list[str]:
        if derives_from(type(item), "FieldInfo"):
            return [text for inner in item.metadata for text in self._describe_metadata(inner)]
        is_known = isinstance(item, msgspec.Meta) or is_from_pydantic(type(item))
        return _constraints(lambda name: getattr(item, name, None), _JSON_CONSTRAINT_NAMES) if is_known else []

    def _describe_config(self, cls: type, hint: Any, record: Record) -> Record:
        config = config_of(cls)
        constraints = tuple(_constraints(config.get, _JSON_CONSTRAINT_NAMES))
        return replace(record, constraints=constraints, allows_extra=config.get("extra") == "allow")

    def _describe_subclasses(self, cls: type) -> tuple[str, ...]:
        return ()  # JSON is always decoded as the declared class

    def _declared_fields(self, cls: type, hint: Any) -> list[DeclaredField] | None:
        if hasattr(cls, "__required_keys__"):  # a TypedDict
            required = required_keys(hint)
            return [
                DeclaredField(
                    name,
                    inner,
                    name,
                    Presence.REQUIRED if name in required else Presence.CONSTANT_DEFAULT,
                )
                for name, inner in field_hints(hint).items()
            ]
        fields = super()._declared_fields(cls, hint)
        return None if fields is None else [_as_input_field(cls, field) for field in fields]


def _as_input_field(cls: Any, field: DeclaredField) -> DeclaredField:
    """Give a field the alias and the constraints that pydantic's `Field()` declares."""
    if is_model(cls):
        key = cls.model_fields[field.name].serialization_alias or field.name
        return dataclasses.replace(field, key=key, hint=cls.model_fields[field.name].rebuild_annotation())
    default = cls.__dataclass_fields__[field.name].default if dataclasses.is_dataclass(cls) else None
    is_field_info = derives_from(type(default), "FieldInfo")
    return dataclasses.replace(field, hint=annotate(field.hint, [default])) if is_field_info else field


def _constraints(get_option: Callable[[str], Any], names: Iterable[str]) -> list[str]:
    """Describe the options that are set, as in `gt=0`."""
    constraints = []
    for name in names:
        value = get_option(name)
        if hasattr(value, "isoformat"):
            constraints.append(f"{name}=...")  # a date may be computed at import, and so differ between nodes
        elif value is not None and (value is not False or name == "tz") and not callable(value):
            constraints.append(f"{name}={value!r}" if isinstance(value, str) else f"{name}={value}")
    return constraints


def _constrain(type_: Type, constraints: list[str]) -> Type:
    if type_.name == UNION:
        return Type(UNION, tuple(_constrain(member, constraints) for member in type_.args))
    return (
        type_ if type_.name == "None" else replace(type_, constraints=tuple(sorted({*type_.constraints, *constraints})))
    )


def _union_order(member: Type) -> tuple[int, str]:
    """Order a union's members as its codec tries them: scalars first, and the others as they are declared."""
    return (2, "") if member.name == "None" else (0, member.name) if member.name in _SCALAR_NAMES else (1, "")


def _has_fields(cls: type) -> bool:
    return dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct) or is_model(cls)


def _factory_of(field: Any) -> Callable[[], Any] | None:
    factory: Callable[[], Any] = field.default_factory
    return None if field.default_factory in (dataclasses.MISSING, msgspec.NODEFAULT) else factory


def _is_known_to_vary(factory: Any) -> bool:
    """Return whether a default factory is one of `_VARYING_FACTORIES`. All others are evaluated twice.

    Both checks miss `lambda: date.today()`. That does no harm to old data, which is read with the one recorded value.
    """
    if isinstance(factory, partial):
        field_info = getattr(factory.func, "__self__", None)  # see `models.ModelField`
        return _is_known_to_vary(getattr(field_info, "default_factory", factory.func))
    return factory in _VARYING_FACTORIES
