"""Codecs for values with named fields: dataclasses, Structs, pydantic models and the state of a class."""

from __future__ import annotations

import dataclasses
import inspect
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from itertools import repeat, starmap
from operator import attrgetter, itemgetter, setitem
from typing import Any, Final

import msgspec

from quorate.values.models import config_of, dataclass_fields, is_model, model_fields
from quorate.values.type_codecs import (
    DecodedObjects,
    NotInLayout,
    OptionalKey,
    Plain,
    SeenObjects,
    SerializationError,
    TypeCodec,
    back_reference,
    register_new,
)

_fields_set_of: Final = attrgetter("__pydantic_fields_set__")


class AddedField:
    """A field that an earlier layout lacks, with the value that it has in the data of that layout."""

    def __init__(self, codec: TypeCodec, default: Any = dataclasses.MISSING) -> None:
        self._codec = codec
        self.is_immutable = codec.is_immutable
        self._encoded = None if default is dataclasses.MISSING else msgspec.msgpack.encode(codec.encode(default, None))
        self._length = len(default) if isinstance(default, list | dict) else None

    def check_default(self, value: Any, omitted_ids: list[int]) -> None:
        """Raise `NotInLayout` unless the value is the default, and append the IDs of its mutable objects."""
        if isinstance(value, list | dict) and len(value) != self._length:
            raise NotInLayout  # without encoding a container that may be large
        seen: dict[int, int] = {}
        try:
            encoded = msgspec.msgpack.encode(self._codec.encode(value, seen))
        except TypeError, ValueError, OverflowError:
            raise NotInLayout from None  # the layout that has the field reports the error with its path
        if encoded != self._encoded:
            raise NotInLayout
        omitted_ids += seen

    def new_default(self, name: str) -> Any:
        if self._encoded is None:
            raise SerializationError(f"Object missing field `{name}`, which has no constant default")
        return self._codec.decode(msgspec.msgpack.decode(self._encoded), [])


@dataclasses.dataclass(frozen=True)
class Additions:
    """Everything that some annotations have gained since an earlier layout. Codecs use it to keep to that layout."""

    fields: Mapping[Any, Mapping[str, AddedField]] = dataclasses.field(default_factory=dict)
    """The added fields by the annotation of their record, which is None for the outermost fields."""
    members: Mapping[Any, Sequence[Any]] = dataclasses.field(default_factory=dict)
    classes: Collection[Any] = ()
    is_migrated: bool = False
    """Whether the data passes through a migration. The codecs then supply defaults, but encode every field."""
    omitted_ids: list[int] = dataclasses.field(default_factory=list)
    """The mutable objects that were left out of the value that is being encoded. None of them may be shared."""


class FieldCodecs:
    """Encodes and decodes a fixed set of named fields, each with its own codec."""

    def __init__(
        self,
        codecs: Mapping[str, TypeCodec],
        encoded_names: Mapping[str, str] | None = None,
        additions: Additions | None = None,
        annotation: Any = None,
    ) -> None:
        """Store the codecs by field name.

        `encoded_names` gives the fields that have a different name when encoded. The fields that `additions` has for
        `annotation` are not encoded, and get their recorded defaults when they are missing.
        """
        self._codecs = {(encoded_names or {}).get(name, name): (name, codec) for name, codec in codecs.items()}
        self.added = {} if additions is None else additions.fields.get(annotation, {})
        self._omitted_ids = [] if additions is None else additions.omitted_ids
        self.omitted = {} if additions is None or additions.is_migrated else self.added
        self._stored = {key: item for key, item in self._codecs.items() if item[0] not in self.omitted}
        self.stored_names = tuple(self._stored)

    def keep_unknown_fields(self, plain: Plain, previous: Plain) -> Plain:
        """Implement `TypeCodec.keep_unknown_fields` for two dicts, or for two lists of fields."""
        if type(plain) is not dict:
            pairs = zip(self._codecs.values(), plain, previous, strict=False)
            known = [codec.keep_unknown_fields(item, old) for (_, codec), item, old in pairs]
            return [*known, *plain[len(known) :], *previous[len(plain) :]]
        for key, old in previous.items():
            plain[key] = self._codecs[key][1].keep_unknown_fields(plain[key], old) if key in self._codecs else old
        return plain

    def without_unknown(self, plain: Plain) -> Plain:
        if type(plain) is dict:
            return {key: item for key, item in plain.items() if key in self._codecs}
        return plain[: len(self._codecs)]

    def encode_columns(self, columns: Mapping[str, list[Any]], seen: SeenObjects) -> list[Plain]:
        """Like `encode`, for the values that each field has in many records."""
        for name, added in self.omitted.items():
            values = columns[name]
            for value in dict(zip(map(id, values), values, strict=True)).values() if added.is_immutable else values:
                added.check_default(value, self._omitted_ids)
        encoded = [codec.encode_many(columns[name], seen) for name, codec in self._stored.values()]
        return [*starmap(self._row_type, zip(*encoded, strict=True))]

    @cached_property
    def _row_type(self) -> type[msgspec.Struct]:
        """A Struct that is encoded like a dict of the stored fields, and is several times as fast to create."""
        names = {f"field{position}": name for position, name in enumerate(self.stored_names)}
        return msgspec.defstruct("Row", [*names], rename=names, gc=False)

    def decode_columns(self, rows: list[Plain], decoded: DecodedObjects) -> Iterator[tuple[str, Iterable[Any]]]:
        """Like `decode`, for many records that have exactly the `stored_names`."""
        for encoded_name, (name, codec) in self._stored.items():
            yield name, codec.decode_many([*map(itemgetter(encoded_name), rows)], decoded)
        for name, added in self.omitted.items():
            names = repeat(name, len(rows))
            yield name, repeat(added.new_default(name)) if added.is_immutable else map(added.new_default, names)

    def encode(self, values: Mapping[str, Any], seen: SeenObjects) -> dict[str, Plain]:
        """Encode all fields in declaration order. Raises `SerializationError` or `NotInLayout`."""
        plain: dict[str, Plain] = {}
        name = ""
        try:
            if self.omitted:
                for name, added in self.omitted.items():
                    added.check_default(values[name], self._omitted_ids)
            for encoded_name, (name, codec) in self._stored.items():
                plain[encoded_name] = codec.encode(values[name], seen)
        except SerializationError as error:
            raise error.prepend_path(f".{name}") from None
        except KeyError:
            raise SerializationError(f"`{name}` is declared, but not set") from None
        return plain

    def decode(self, plain: Plain, decoded: DecodedObjects) -> Iterator[tuple[str, Any]]:
        """Yield the name and value of each field that is present, in encoded order, and then of the added ones.

        If `plain` is a list, it holds the leading fields by position. Raises `SerializationError`.
        """
        if type(plain) is not dict:
            if len(plain) > len(self._codecs):
                raise SerializationError(f"Expected at most {len(self._codecs)} values, got {len(plain)}")
            plain = dict(zip(self._codecs, plain, strict=False))
        for encoded_name, item in plain.items():
            if encoded_name not in self._codecs:
                if type(encoded_name) is OptionalKey:
                    continue
                raise SerializationError(f"Object contains unknown field `{encoded_name}`")
            name, codec = self._codecs[encoded_name]
            try:
                value = codec.decode(item, decoded)
            except SerializationError as error:
                raise error.prepend_path(f".{name}") from None
            yield name, value
        if self.added:
            for encoded_name, (name, _) in self._codecs.items():
                if name in self.added and encoded_name not in plain:
                    yield name, self.added[name].new_default(name)


def fields_of(record_type: Any) -> Sequence[Any]:
    """Return the field descriptors of a dataclass, a `msgspec.Struct` or a pydantic model."""
    if is_model(record_type):
        return model_fields(record_type)
    return (
        msgspec.structs.fields(record_type)
        if issubclass(record_type, msgspec.Struct)
        else dataclass_fields(record_type)
    )


class RecordCodec(TypeCodec):
    """Encodes a dataclass, a `msgspec.Struct` or a pydantic model field by field.

    Decoding runs none of the class's code, except the default factories of fields that are missing from the data.
    """

    def __init__(self, record_type: type, build_codec: Callable[[type], TypeCodec], ignores_unknown: bool) -> None:
        self._ignores_unknown = ignores_unknown
        self._is_added = self._has_columns = False
        self._record_type = record_type
        self._new_instance = blank_factory(record_type)
        self._set_field = field_setter(record_type)
        self._has_dict = any("__dict__" in vars(base) for base in record_type.__mro__)
        self._is_array_like = False
        self._tag: tuple[str, Any] | None = None
        if issubclass(record_type, msgspec.Struct):
            config = record_type.__struct_config__
            self._is_array_like = config.array_like
            if config.tag is not None:
                self._tag = (config.tag_field or "", config.tag)
            has_value_semantics = config.frozen and config.eq
        elif is_model(record_type):
            if config_of(record_type).get("extra") == "allow":
                raise TypeError(f'{record_type.__name__} has extra="allow", and undeclared fields would be lost')
            has_value_semantics = False
        else:
            frozen = record_type.__dataclass_params__.frozen  # type: ignore[attr-defined]
            has_value_semantics = frozen and record_type.__hash__ is not object.__hash__
        self.has_value_semantics = has_value_semantics
        """Whether equal instances are interchangeable, so that sharing does not need to be preserved."""
        self.lost_unset_count = 0
        """Grows whenever a model is encoded that has other unset fields than it will have after decoding."""
        self._field_names: tuple[str, ...] = ()
        self._decoded_fields_set: set[str] | None = None
        """The `model_fields_set` of a decoded model. `None` unless this is a model with optional fields."""
        self._defaults: dict[str, Callable[[], Any]] = {}
        self._fields = FieldCodecs({})
        super().__init__((record_type,), (list, tuple) if self._is_array_like else (dict,), build_codec)

    def set_field_codecs(self, codecs: Mapping[str, TypeCodec], additions: Additions | None, annotation: Any) -> None:
        """Set the codecs of the fields. This is separate from the constructor because the type may be recursive."""
        self._field_names = tuple(codecs)
        encoded_names = {}
        for field in fields_of(self._record_type):
            encoded_names[field.name] = getattr(field, "encode_name", field.name)
            if field.default_factory not in (dataclasses.MISSING, msgspec.NODEFAULT):
                self._defaults[field.name] = field.default_factory
            elif field.default not in (dataclasses.MISSING, msgspec.NODEFAULT):
                self._defaults[field.name] = partial(lambda value: value, field.default)
        self._fields = FieldCodecs(codecs, encoded_names, additions, annotation)
        if self._fields.omitted and is_model(self._record_type):
            # A task that carries the model can then keep to the earlier layout too.
            self._new_instance = blank_factory(self._record_type, self._fields.omitted)
        if self._defaults and is_model(self._record_type):
            self._decoded_fields_set = codecs.keys() - self._fields.omitted.keys()
        self._is_added = additions is not None and annotation in additions.classes
        self._has_columns = bool(self._fields.stored_names and not (self._is_added or self._is_array_like or self._tag))
        self.has_immutable_parts = all(codec.is_immutable for codec in codecs.values())

    def accepts(self, plain: Plain) -> bool:
        if not super().accepts(plain) or self._tag is None:
            return super().accepts(plain)
        field, tag = self._tag
        return bool((plain[0] if plain else None) == tag if self._is_array_like else plain.get(field) == tag)

    def keep_unknown_fields(self, plain: Plain, previous: Plain) -> Plain:
        if not self.accepts(plain) or not self.accepts(previous):
            return plain
        if self._is_array_like and self._tag is not None:
            return [plain[0], *self._fields.keep_unknown_fields(plain[1:], previous[1:])]
        return self._fields.keep_unknown_fields(plain, previous)

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        if not self._has_columns or (columns := self._read_columns(values)) is None:
            return super()._encode_column(values, seen)
        if not self.has_value_semantics:
            register_new(values, seen)
        self._count_lost_unset(values)
        return self._fields.encode_columns(columns, seen)

    def _read_columns(self, values: list[Any]) -> dict[str, list[Any]] | None:
        """Return the values of each field, or None if a record has other attributes than its fields."""
        rows, getter = ([*map(vars, values)], itemgetter) if self._has_dict else (values, attrgetter)
        if self._has_dict and {*map(len, rows)} != {len(self._field_names)}:
            return None
        try:
            return {name: [*map(getter(name), rows)] for name in self._field_names}
        except KeyError, AttributeError:
            return None

    def _count_lost_unset(self, values: Iterable[Any]) -> None:
        if self._decoded_fields_set is not None:
            self.lost_unset_count += any(map(self._decoded_fields_set.__ne__, map(_fields_set_of, values)))

    def _decode_column(self, plain_values: list[Plain], decoded: DecodedObjects) -> list[Any]:
        if (
            not self._has_columns
            or type(plain_values[0]) is not dict
            or {*map(tuple, plain_values)} != {self._fields.stored_names}
        ):
            return super()._decode_column(plain_values, decoded)
        instances = [self._new_instance() for _ in plain_values]
        if not self.has_value_semantics:
            decoded.extend(instances)
        set_fields(instances, self._fields.decode_columns(plain_values, decoded))
        return instances

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        if self._is_added:
            raise NotInLayout
        reference = None if self.has_value_semantics else back_reference(value, seen)
        if reference is not None:
            return reference
        self._count_lost_unset((value,))
        values = getattr(value, "__dict__", {})
        if (*values,) != self._field_names:
            undeclared = values.keys() - {*self._field_names}
            if undeclared:
                is_cache = isinstance(getattr(type(value), min(undeclared), None), cached_property)
                advice = ": replace @cached_property, which could become stale, with @property" if is_cache else ""
                raise SerializationError(
                    f"`{self}` has an attribute `{min(undeclared)}` that is not a field, so it would be lost{advice}"
                )
            values = {name: getattr(value, name) for name in self._field_names if hasattr(value, name)}
        plain = self._fields.encode(values, seen)
        if self._is_array_like:
            return [*([self._tag[1]] if self._tag else []), *plain.values()]
        return {self._tag[0]: self._tag[1], **plain} if self._tag else plain

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        instance = self._new_instance()
        if not self.has_value_semantics:
            decoded.append(instance)
        if self._tag is not None:
            plain = (
                plain[1:]
                if self._is_array_like
                else {name: item for name, item in plain.items() if name != self._tag[0]}
            )
        if self._ignores_unknown:
            plain = self._fields.without_unknown(plain)
        missing = set(self._field_names)
        for name, value in self._fields.decode(plain, decoded):
            self._set_field(instance, name, value)
            missing.discard(name)
        for name in sorted(missing):
            if name not in self._defaults:
                raise SerializationError(f"Object missing required field `{name}`")
            self._set_field(instance, name, self._defaults[name]())
        return instance


def set_fields(records: list[Any], columns: Iterable[tuple[str, Iterable[Any]]]) -> None:
    """Assign the named columns to the fields of records of one class, as `field_setter` would."""
    cls = type(records[0])
    assign: Any
    targets, assign = ([*map(vars, records)], setitem) if is_model(cls) else (records, field_setter(cls))
    for name, column in columns:
        deque(map(assign, targets, repeat(name), column, strict=False), maxlen=0)


def field_setter(cls: Any) -> Callable[[Any, str, Any], None]:
    """Return a function that assigns a field of a record, even of a frozen one, without validation."""
    if is_model(cls):  # A deprecated field has a descriptor that refuses `object.__setattr__`.
        return lambda model, name, value: vars(model).__setitem__(name, value)
    return msgspec.structs.force_setattr if issubclass(cls, msgspec.Struct) else object.__setattr__


def construction_problem(cls: Any) -> str:
    """Return the reason why a record cannot be created without running its code, or an empty string."""
    if issubclass(cls, msgspec.Struct) and hasattr(cls, "__post_init__"):
        return f"{cls.__name__}.__post_init__ would run again on every read: make the Struct a dataclass"
    # pydantic also defines this hook for a model with private attributes.
    if is_model(cls) and sum("model_post_init" in vars(base) for base in cls.__mro__) > 1:
        return (
            f"{cls.__name__} has a private attribute, which would be lost, or `model_post_init`, which would run "
            'again on every read: use a field, a @property or @model_validator(mode="after")'
        )
    if is_model(cls) and "cls" in cls.model_fields:
        return f"{cls.__name__}.cls clashes with a parameter of `model_construct`: rename it, and give it an alias"
    return ""


def blank_factory(cls: Any, unset: Collection[str] = ()) -> Callable[[], Any]:
    """Return a function that creates a record whose fields must still be assigned. Raises `TypeError`.

    `unset` are the fields that a model leaves out of its `model_fields_set`.
    """
    if problem := construction_problem(cls):
        raise TypeError(problem)
    if dataclasses.is_dataclass(cls) or inspect.isabstract(cls):
        return partial(object.__new__, cls)
    fields = dict.fromkeys(field.name for field in fields_of(cls))
    blank = cls.model_construct(_fields_set=fields.keys() - unset, **fields) if is_model(cls) else cls(**fields)
    return blank.__copy__  # type: ignore[no-any-return]
