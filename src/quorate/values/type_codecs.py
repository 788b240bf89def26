"""Codecs that convert scalars, containers and unions to and from values that MessagePack can represent.

Each `TypeCodec` handles one type annotation, and delegates to the codecs of its item types. The package docstring
describes the markers that represent everything MessagePack lacks.

A container passes its items to their codec as a column (see `columns`). That visits the mutable objects in another
order than the one that numbers them, so a state with shared objects has columns only for its innermost values.
"""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import UTC, datetime, time
from functools import partial
from itertools import count, islice, repeat
from operator import attrgetter
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.msgpack import Ext

from quorate._stored_names import stored_name
from quorate.values.columns import map_distinct, map_groups, map_items
from quorate.values.models import derives_from

Plain: TypeAlias = Any
"""A value that MessagePack can represent, including a marker."""

SeenObjects: TypeAlias = dict[int, int] | set[int] | None
"""Maps the `id` of each mutable object encoded so far to its number. `None` disables the tracking of shared objects.

A set allows columns at every depth. Encoding then raises `SerializationError` if an object is shared.
"""

DecodedObjects: TypeAlias = list[Any] | deque[Any]
"""The mutable objects decoded so far, indexed by their number. Data without references needs only an empty deque."""

MIN_COLUMN_LENGTH: Final = 4
"""Fewer values are converted faster one by one."""

MARKER_EXT_TYPE: Final = 1
"""The MessagePack extension type of markers."""

MIN_INT: Final = -(1 << 63)
MAX_INT: Final = (1 << 64) - 1
"""`MIN_INT` and `MAX_INT` bound the integers that MessagePack can represent."""

object_id: Final = id
"""Object IDs differ between processes, so they are compared only within one value and are never encoded."""


class SerializationError(ValueError):
    """A value does not match its annotation, or bytes do not decode to the annotated type.

    The message includes the path to the offending value.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self._path = ""

    def prepend_path(self, segment: str) -> SerializationError:
        """Add an outer segment to the path in the message, and return this exception."""
        self._path = segment + self._path
        return self

    def __str__(self) -> str:
        return f"{self.args[0]} - at `{self._path.lstrip('.')}`" if self._path else str(self.args[0])


class NotInLayout(Exception):
    """Raised when a value is encoded for an earlier layout, but uses a field, member or class that was added later."""


REFERENCE_MARKER: Final = "same"
ENCODED_REFERENCE_MARKER: Final = msgspec.msgpack.encode(REFERENCE_MARKER)
"""Encoded data that does not contain these bytes has no shared objects."""


def encode_marker(marker: str, *args: Plain) -> Ext:
    """Return the MessagePack extension value that holds a marker's name and arguments."""
    return Ext(MARKER_EXT_TYPE, msgspec.msgpack.encode((marker, *args)))


def back_reference(value: object, seen: SeenObjects) -> Ext | None:
    """Return a reference marker if `value` was already encoded. Otherwise, assign it a number and return `None`."""
    if not isinstance(seen, dict):
        register_new([value], seen)
        return None
    next_number = len(seen)
    number = seen.setdefault(object_id(value), next_number)
    return None if number == next_number else encode_marker(REFERENCE_MARKER, number)


def register_new(values: Collection[object], seen: SeenObjects) -> None:
    """Number some mutable objects. Raises `SerializationError` if one of them is repeated, or was encoded before."""
    if seen is not None:
        size, ids = len(seen), map(object_id, values)
        seen.update(ids if isinstance(seen, set) else zip(ids, count(size), strict=False))  # type: ignore[arg-type]
        if len(seen) < size + len(values):
            raise SerializationError("an object is shared")


FACTORY_FALLBACK_PREFIX: Final = "?"
"""Prefixes a default factory's name during a migration. If no item class has that name, the first item class is
used.
"""


class UntypedValue:
    """A value produced by a state migration, which converts itself once the codec of its new type is known.

    `quorate.values.plain_values` has the implementation.
    """

    def decode_as(self, codec: TypeCodec, decoded: DecodedObjects) -> Any:
        raise NotImplementedError


class OptionalKey(str, UntypedValue):
    """The name of a field that is given to a migration, and that is dropped if the new class does not have it."""

    __slots__ = ()

    def decode_as(self, codec: TypeCodec, decoded: DecodedObjects) -> Any:
        return codec.decode(str(self), decoded)


class TypeCodec:
    """The base class of codecs, each of which converts the values of one type annotation to and from plain values.

    `encode` and `decode` are inverses, and both raise `SerializationError` for input that does not match. The result of
    `encode` shares no mutable object with its input. `decode` takes ownership of its input, and may modify it in place.
    """

    markers: frozenset[str] = frozenset()
    """The names of the markers that only this kind of codec produces."""

    is_immutable = False
    """Whether the values are deeply immutable, in which case none of them is numbered for references."""

    has_immutable_parts = False
    """Whether a value of the declared class contains no numbered object, so that a column keeps the numbering."""

    def __init__(
        self, classes: Sequence[type], plain_types: Collection[type], build_codec: Callable[[type], TypeCodec]
    ) -> None:
        """Initialize the codec.

        Args:
            classes: The classes that a value may have.
            plain_types: The types of the plain values that this codec decodes.
            build_codec: Returns the codec for a subclass, or raises `TypeError` if it is not supported.
        """
        self.classes = tuple(classes)
        """The classes that a value may have. An instance of a subclass is allowed too, and gets a `class` marker."""
        self._plain_types = frozenset(plain_types)
        self._build_codec = build_codec
        self._subclass_codecs: dict[type, TypeCodec] = {}

    def encode(self, value: Any, seen: SeenObjects) -> Plain:
        value_type = type(value)
        if value_type in self.classes:
            return self._encode(value, seen)
        codec = self.codec_for(value_type)
        # The codec of a subclass knows neither the values of a declared `Literal` nor the items of a declared tuple.
        base = value.value if isinstance(value, enum.Enum) else (*value,) if isinstance(value, tuple) else value
        if codec.is_immutable and type(base) in self.classes:
            self._encode(base, None)
        return encode_marker("class", stored_name(value_type), codec._encode(value, seen))

    def decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        if type(plain) is Ext:
            marker, *args = decode_marker(plain)
            return self.decode_marked(marker, args, decoded)
        if not self.accepts(plain):
            if isinstance(plain, UntypedValue):
                return plain.decode_as(self, decoded)
            raise self._type_error(type(plain))
        return self._decode(plain, decoded)

    def accepts(self, plain: Plain) -> bool:
        """Return whether `plain`, which is not a marker, could be the encoding of one of this codec's values."""
        return type(plain) in self._plain_types

    def encode_many(
        self, values: Collection[Any], seen: SeenObjects, labels: Iterable[Any] | None = None
    ) -> Collection[Plain]:
        """Encode each value. The result may be `values` itself if none of them needs conversion.

        `labels` identifies the values in error paths, and defaults to their indexes.
        """
        if len(values) >= MIN_COLUMN_LENGTH and (
            type(seen) is set or self.is_immutable or (self.has_immutable_parts and self._are_distinct(values, seen))
        ):
            try:
                plain_column = map_groups(column := [*values], type, partial(self._encode_class, seen=seen))
                return values if plain_column is column else plain_column
            except SerializationError:
                if type(seen) is set:
                    raise
                seen = None  # The loop finds the path of the error.
        plain_values: list[Plain] = []
        try:
            for value in values:
                plain_values.append(self.encode(value, seen))  # noqa: PERF401 - its length is the place of an error
        except SerializationError as error:
            label = next(islice(range(len(values)) if labels is None else labels, len(plain_values), None))
            raise error.prepend_path(f"[{label!r}]") from None
        return plain_values

    def decode_many(self, plain_values: Collection[Plain], decoded: DecodedObjects) -> Collection[Any]:
        """Decode each value. The result may be `plain_values` itself if none of them needs conversion."""
        if len(plain_values) >= MIN_COLUMN_LENGTH and (
            type(decoded) is deque
            or self.is_immutable
            or (self.has_immutable_parts and {*map(type, plain_values)} == {dict})
        ):
            try:
                values = map_groups(column := [*plain_values], type, partial(self._decode_column, decoded=decoded))
                return plain_values if values is column else values
            except SerializationError:
                if type(decoded) is deque:
                    raise
        return [self.decode(plain, decoded) for plain in plain_values]

    def _are_distinct(self, values: Collection[Any], seen: dict[int, int] | set[int] | None) -> bool:
        """Return whether all values have the declared class, and none of them would become a reference."""
        ids = {*map(object_id, values)}
        return {*map(type, values)} == {*self.classes} and (
            seen is None or (len(ids) == len(values) and not any(map(seen.__contains__, ids)))
        )

    def _encode_class(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        if type(values[0]) in self.classes:
            return self._encode_column(values, seen)
        return [self.encode(value, seen) for value in values]

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        """Return the result of `_encode` for each value. All of them have the same class."""
        return [self._encode(value, seen) for value in values]

    def _decode_column(self, plain_values: list[Plain], decoded: DecodedObjects) -> list[Any]:
        """Return the result of `decode` for each plain value. All of them have the same class."""
        return [self.decode(plain, decoded) for plain in plain_values]

    def keep_unknown_fields(self, plain: Plain, previous: Plain) -> Plain:
        """Return an encoded value, completed with the undeclared fields of the value that it replaces."""
        return plain

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        """Encode a value whose type is exactly one of `classes`."""
        raise NotImplementedError

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        """Decode a plain value for which `accepts` returned true."""
        raise NotImplementedError

    def decode_marked(self, marker: str, args: Sequence[Plain], decoded: DecodedObjects) -> Any:
        """Decode a marker, given its name and arguments. Subclasses handle their own `markers`."""
        if marker == REFERENCE_MARKER:
            value = decoded[args[0]]
            if isinstance(value, self.classes):
                return value
            raise self._type_error(type(value))
        if marker == "class":
            value_type = find_subclass(self.classes, args[0])
            if value_type is None:
                raise SerializationError(
                    f"Expected `{self}`, got `{args[0]}`, which is not the name of any of its subclasses"
                )
            return self.codec_for(value_type).decode(args[1], decoded)
        raise SerializationError(f"Expected `{self}`, got the marker `{marker}`")

    def codec_for(self, value_type: type) -> TypeCodec:
        """Return the codec for one of `classes` or for a subclass of one. Raises `SerializationError`."""
        if value_type in self.classes:
            return self
        if value_type not in self._subclass_codecs:
            if not issubclass(value_type, self.classes):
                raise self._type_error(value_type)
            if find_subclass(self.classes, stored_name(value_type)) is not value_type:
                raise SerializationError(
                    f"a newer class is also named `{value_type.__qualname__}`, so decoding could not distinguish them"
                )
            try:
                codec = self._build_codec(value_type)
            except TypeError as error:
                raise SerializationError(f"Expected `{self}`, got `{value_type.__qualname__}`: {error}") from error
            if self.is_immutable and not codec.is_immutable:
                raise SerializationError(
                    f"Expected `{self}`, got `{value_type.__qualname__}`, which may contain mutable values"
                )
            self._subclass_codecs[value_type] = codec
        return self._subclass_codecs[value_type]

    def _type_error(self, value_type: type) -> SerializationError:
        return SerializationError(f"Expected `{self}`, got `{value_type.__qualname__}`")

    def __str__(self) -> str:
        return self.classes[0].__qualname__


def decode_marker(plain: Ext) -> Sequence[Plain]:
    """Return the name of a marker, followed by its arguments."""
    if plain.code != MARKER_EXT_TYPE:
        raise SerializationError(
            f"unknown MessagePack extension type {plain.code}: the data was written by a newer version of Quorate"
        )
    parts: Sequence[Plain] = msgspec.msgpack.decode(plain.data)
    return parts


def find_subclass(classes: Sequence[type], name: str) -> type | None:
    """Find a class by its qualified name among `classes` and all their subclasses.

    If several match, as happens after a module is reloaded, return the last one.
    """
    newest: type | None = None
    for value_type in classes:
        for subclass in walk_subclasses(value_type):
            if stored_name(subclass) == name:
                newest = subclass
    return newest


def walk_subclasses(value_type: Any) -> Iterator[type]:
    yield value_type
    for subclass in value_type.__subclasses__():
        yield from walk_subclasses(subclass)


class ScalarCodec(TypeCodec):
    """Encodes `None`, booleans, numbers, strings and bytes unchanged, except for integers beyond 64 bits."""

    is_immutable = True

    def __init__(self, classes: Sequence[type], build_codec: Callable[[type], TypeCodec]) -> None:
        super().__init__(classes, classes, build_codec)
        self.markers = frozenset({"int"} if int in classes else ())

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        if type(values[0]) is not int or (min(values) >= MIN_INT and max(values) <= MAX_INT):
            return values
        return super()._encode_column(values, seen)

    def decode_many(self, plain_values: Collection[Plain], decoded: DecodedObjects) -> Collection[Any]:
        is_exact = self._plain_types.issuperset(map(type, plain_values))
        return plain_values if is_exact else [self.decode(plain, decoded) for plain in plain_values]

    _decode_column = decode_many  # type: ignore[assignment]

    def decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        if type(plain) in self._plain_types:
            return plain
        if type(plain) is bool and int in self._plain_types:  # Up to format 15, objects could store one as a number.
            return int(plain)
        return super().decode(plain, decoded)

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        if type(value) is int and not MIN_INT <= value <= MAX_INT:
            return encode_marker("int", value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))
        return value

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        return plain

    def decode_marked(self, marker: str, args: Sequence[Plain], decoded: DecodedObjects) -> Any:
        if marker in self.markers:
            return int.from_bytes(args[0], "big", signed=True)
        return super().decode_marked(marker, args, decoded)

    def __str__(self) -> str:
        # Name the widest type: type checkers accept an `int` as a `float`, and a `bool` as an `int`.
        return next(value_type.__name__ for value_type in (float, int, *self.classes) if value_type in self.classes)


def literal_value(value: Any) -> Any:
    """Return the string or integer that an enum member equals, and any other value unchanged."""
    return value.value if isinstance(value, enum.Enum) and value == value.value else value


class ConstantCodec(TypeCodec):
    """The base class of the codecs whose types have few values, each of which is converted once per column."""

    is_immutable = True

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        return map_distinct(values, partial(self._encode, seen=seen))

    def _decode_column(self, plain_values: list[Plain], decoded: DecodedObjects) -> list[Any]:
        return map_distinct(plain_values, partial(self.decode, decoded=decoded))


class LiteralCodec(ConstantCodec):
    """Encodes a `Literal[...]` type, allowing only the listed values."""

    def __init__(self, values: Sequence[Any], build_codec: Callable[[type], TypeCodec]) -> None:
        self._values = [*map(literal_value, values)]
        self._members = {value.value: value for value in values if isinstance(value, enum.Enum)}
        value_types = dict.fromkeys(map(type, [*values, *self._values]))
        super().__init__(tuple(value_types), {*map(type, self._values)}, build_codec)

    def accepts(self, plain: Plain) -> bool:
        return any(type(plain) is type(value) and plain == value for value in self._values)

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        value = literal_value(value)
        if not self.accepts(value):
            raise SerializationError(f"Expected one of {', '.join(map(repr, self._values))}, got {value!r}")
        return value

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        return self._members.get(plain, plain)


class TextCodec(TypeCodec):
    """Encodes dates, times, durations, UUIDs and decimals in msgspec's text representation."""

    markers = frozenset({"fold"})
    is_immutable = True

    def __init__(self, value_type: type, build_codec: Callable[[type], TypeCodec]) -> None:
        # Stored states can also hold MessagePack's own timestamps, which are parsed as `datetime`.
        super().__init__((value_type,), (str, datetime) if value_type is datetime else (str,), build_codec)
        self._value_type = value_type

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        if getattr(value, "fold", 0) == 1:
            return encode_marker("fold", self._encode(value.replace(fold=0), seen))
        text = msgspec.to_builtins(value)
        # pydantic parses a fixed offset into its own class, which is decoded as an equal `datetime.timezone`.
        if getattr(value, "tzinfo", None) is not None and not derives_from(type(value.tzinfo), "TzInfo"):
            round_tripped: Any = msgspec.convert(text, self._value_type)
            if repr(round_tripped) != repr(value):
                raise SerializationError(
                    f"{value!r} would be decoded as {round_tripped!r}: use UTC or a fixed offset in whole minutes, "
                    "because time zone rules may differ between nodes"
                )
        return text

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        if self._value_type in (datetime, time) and not all(
            not fold and (zone is UTC or zone is None) for zone, fold in map(attrgetter("tzinfo", "fold"), values)
        ):
            return super()._encode_column(values, seen)
        return msgspec.to_builtins(values)  # type: ignore[no-any-return]

    def _decode_column(self, plain_values: list[Plain], decoded: DecodedObjects) -> list[Any]:
        if type(plain_values[0]) is str:
            try:
                return msgspec.convert(plain_values, list[self._value_type])  # type: ignore[name-defined]
            except msgspec.ValidationError:
                pass  # `decode` describes the error, or knows a named zone.
        return super()._decode_column(plain_values, decoded)

    def decode_marked(self, marker: str, args: Sequence[Plain], decoded: DecodedObjects) -> Any:
        if marker == "fold":
            return self._decode(args[0], decoded).replace(fold=1)
        return super().decode_marked(marker, args, decoded)

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        try:
            return msgspec.convert(plain, self._value_type)
        except msgspec.ValidationError as error:
            raise SerializationError(str(error)) from error


class WrapperCodec(TypeCodec):
    """Encodes one of pydantic's secrets or URLs as the string or bytes that it wraps."""

    is_immutable = True

    def __init__(
        self, value_type: type, plain_type: type, unwrap: Callable[[Any], Any], build_codec: Callable[[type], TypeCodec]
    ) -> None:
        super().__init__((value_type,), (plain_type,), build_codec)
        self._unwrap = unwrap

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        plain = self._unwrap(value)
        if not self.accepts(plain):
            raise self._type_error(type(plain))
        return plain

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        return self.classes[0](plain)


class EnumCodec(ConstantCodec):
    """Encodes an enum member by value if the values are all strings or all integers, and otherwise by name."""

    def __init__(
        self, value_type: type[enum.Enum], build_codec: Callable[[type], TypeCodec], added: Sequence[Any] = ()
    ) -> None:
        """`added` are the members that the layout for which this codec encodes does not have."""
        super().__init__((value_type,), (str, int), build_codec)
        self._added = added
        self._value_type = value_type
        by_value = issubclass(value_type, enum.Flag) or {type(member.value) for member in value_type} in ({str}, {int})
        self._plain_by_member = {member: member.value if by_value else member.name for member in value_type}
        self._member_by_plain = {plain: member for member, plain in self._plain_by_member.items()}

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        for member in self._added:
            if value is member or (isinstance(value, enum.Flag) and member in value):
                raise NotInLayout
        return self._plain_by_member.get(value, value.value)  # the default covers a combination of flags

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        if plain in self._member_by_plain:
            return self._member_by_plain[plain]
        if issubclass(self._value_type, enum.Flag):
            return self._value_type(plain)
        raise SerializationError(f"`{self}` has no member {plain!r}")


def _column_converter(method: Callable[..., Any], objects: Any) -> Callable[[list[Any]], list[Any]]:
    """Bind the `SeenObjects` of `encode_many` or the `DecodedObjects` of `decode_many`."""
    return lambda column: method(column, objects)


class ContainerCodec(TypeCodec):
    """The base class of the list and dict codecs, which can also encode and decode their items in batches."""

    supports_batches = True

    def encode_items(self, value: Any, seen: SeenObjects) -> Plain:
        """Encode the items without assigning a reference number to the container itself."""
        raise NotImplementedError

    def decode_items(self, plain: Any, decoded: DecodedObjects) -> Any:
        """Decode the items in place, and return the same list or dict."""
        raise NotImplementedError


class ListCodec(ContainerCodec):
    """Encodes a list whose items all have the same annotation."""

    def __init__(self, item_codec: TypeCodec, build_codec: Callable[[type], TypeCodec]) -> None:
        # A tuple is also encoded as an array, so a union that allows both adds a `class` marker.
        super().__init__((list,), (list, tuple), build_codec)
        self._item_codec = item_codec

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        return back_reference(value, seen) or self.encode_items(value, seen)

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        decoded.append(plain)
        return self.decode_items(plain, decoded)

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        register_new(values, seen)
        return [*map(list, map_items(values, _column_converter(self._item_codec.encode_many, seen)))]

    def _decode_column(self, plain_values: list[Plain], decoded: DecodedObjects) -> list[Any]:
        if type(plain_values[0]) is not list:
            return super()._decode_column(plain_values, decoded)
        return [*map_items(plain_values, _column_converter(self._item_codec.decode_many, decoded))]

    def encode_items(self, value: Any, seen: SeenObjects) -> Plain:
        plain_values = self._item_codec.encode_many(value, seen)
        return [*plain_values] if plain_values is value else plain_values

    def decode_items(self, plain: Any, decoded: DecodedObjects) -> Any:
        items = self._item_codec.decode_many(plain, decoded)
        if items is not plain:
            plain[:] = items
        return plain


class FixedTupleCodec(TypeCodec):
    """Encodes a fixed-length tuple or a named tuple, with one codec for each item."""

    def __init__(
        self, item_codecs: Sequence[TypeCodec], build_codec: Callable[[type], TypeCodec], value_type: type = tuple
    ) -> None:
        # An array that is a dict key is decoded as a tuple.
        super().__init__((value_type,), (list, tuple), build_codec)
        self.is_immutable = all(codec.is_immutable for codec in item_codecs)
        self._item_codecs = item_codecs
        self._value_type = value_type

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        self._check_length(value)
        return tuple([codec.encode(item, seen) for codec, item in zip(self._item_codecs, value, strict=True)])

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        self._check_length(plain)
        items = [codec.decode(item, decoded) for codec, item in zip(self._item_codecs, plain, strict=True)]
        return tuple.__new__(self._value_type, items)

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        return self._convert_items(values, lambda codec, column: codec.encode_many(column, seen))

    def _decode_column(self, plain_values: list[Plain], decoded: DecodedObjects) -> list[Any]:
        if not self.accepts(plain_values[0]):
            return super()._decode_column(plain_values, decoded)
        rows = self._convert_items(plain_values, lambda codec, column: codec.decode_many(column, decoded))
        return [*map(tuple.__new__, repeat(self._value_type), rows, strict=False)]

    def _convert_items(self, rows: list[Any], convert: Callable[[TypeCodec, Any], Any]) -> list[tuple[Any, ...]]:
        for row in dict(zip(map(len, rows), rows, strict=True)).values():
            self._check_length(row)
        columns = map(convert, self._item_codecs, zip(*rows, strict=True), strict=True)
        return [*zip(*columns, strict=True)] or [()] * len(rows)

    def keep_unknown_fields(self, plain: Plain, previous: Plain) -> Plain:
        if not self.accepts(plain) or not self.accepts(previous) or len(plain) != len(previous):
            return plain
        return [
            codec.keep_unknown_fields(*items) for codec, *items in zip(self._item_codecs, plain, previous, strict=True)
        ]

    def _check_length(self, items: Collection[Any]) -> None:
        if len(items) != len(self._item_codecs):
            raise SerializationError(f"Expected `{self}` of length {len(self._item_codecs)}, got {len(items)}")


class VariadicTupleCodec(TypeCodec):
    """Encodes a tuple of any length, annotated as `tuple[T, ...]`."""

    def __init__(self, item_codec: TypeCodec, build_codec: Callable[[type], TypeCodec]) -> None:
        super().__init__((tuple,), (list, tuple), build_codec)
        self.is_immutable = item_codec.is_immutable
        self._item_codec = item_codec

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        return tuple(self._item_codec.encode_many(value, seen))

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        return tuple(self._item_codec.decode_many(plain, decoded))


def sorted_items(items: Collection[Plain], encode: Callable[[Plain], Any]) -> list[Plain]:
    """Return the encoded items of a set in an order that is the same in every process."""
    types = {*map(type, items)}
    return sorted(items) if types == {str} or types <= {int, float} else sorted(items, key=encode)


def _encode_pairs(keys: Collection[Plain], items: Collection[Plain]) -> Plain:
    """Return a dict, or a `pairs` marker if the encoded keys cannot be dict keys."""
    try:
        plain = dict(zip(keys, items, strict=True))
    except TypeError:  # a marker or a record is not hashable
        plain = {}
    return plain if len(plain) == len(keys) else encode_marker("pairs", [*keys], [*items])


class DictCodec(ContainerCodec):
    """Encodes a `dict`, `defaultdict`, `Counter` or `OrderedDict`, preserving the order of its items."""

    def __init__(
        self,
        key_codec: TypeCodec,
        item_codec: TypeCodec,
        classes: Sequence[type],
        build_codec: Callable[[type], TypeCodec],
    ) -> None:
        super().__init__(classes, (dict,) if dict in classes else (), build_codec)
        self.supports_batches = key_codec.is_immutable
        """Mutable keys rule out batches, because all keys are numbered before any value."""
        self._key_codec = key_codec
        self._item_codec = item_codec
        self.markers = frozenset("pairs" if value_type is dict else value_type.__name__ for value_type in classes)

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        reference = back_reference(value, seen)
        if reference is not None:
            return reference
        value_type = type(value)
        if value_type is dict:
            return self.encode_items(value, seen)
        if value_type is not defaultdict:
            return encode_marker(value_type.__name__, self.encode_items(value, seen))
        return encode_marker("defaultdict", self._factory_name(value.default_factory), self.encode_items(value, seen))

    def encode_items(self, value: Any, seen: SeenObjects) -> Plain:
        keys = self._key_codec.encode_many(value, seen, value)
        dict_values = value.values()
        items = self._item_codec.encode_many(dict_values, seen, value)
        if keys is value and items is dict_values and type(value) is dict:
            return value.copy()
        return _encode_pairs(keys, items)

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        if type(values[0]) is not dict:
            return super()._encode_column(values, seen)
        register_new(values, seen)
        keys = map_items(values, _column_converter(self._key_codec.encode_many, seen))
        items = map_items([*map(dict.values, values)], _column_converter(self._item_codec.encode_many, seen))
        return [*map(_encode_pairs, keys, items, strict=True)]

    def _decode_column(self, plain_values: list[Plain], decoded: DecodedObjects) -> list[Any]:
        if not self.accepts(plain_values[0]):
            return super()._decode_column(plain_values, decoded)
        keys = map_items(plain_values, _column_converter(self._key_codec.decode_many, decoded))
        items = map_items([*map(dict.values, plain_values)], _column_converter(self._item_codec.decode_many, decoded))
        return [*map(dict, map(zip, keys, items, strict=True))]

    def _factory_name(self, factory: Callable[[], Any] | None) -> str | None:
        if factory is None:
            return None
        if isinstance(factory, type) and factory in self._item_codec.classes:
            return stored_name(factory)
        allowed = ", ".join(value_type.__qualname__ for value_type in self._item_codec.classes)
        raise SerializationError(f"the default factory {factory!r} cannot be serialized: use one of {allowed}")

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        decoded.append(plain)
        return self.decode_items(plain, decoded)

    def decode_items(self, plain: Any, decoded: DecodedObjects) -> Any:
        return self._fill(plain, plain, plain.values(), decoded)

    def _fill(
        self,
        result: dict[Any, Any],
        plain_keys: Collection[Plain],
        plain_items: Collection[Plain],
        decoded: DecodedObjects,
    ) -> dict[Any, Any]:
        # Decode all keys before the values, in the same order as they were encoded.
        keys = self._key_codec.decode_many(plain_keys, decoded)
        items = self._item_codec.decode_many(plain_items, decoded)
        if result is not plain_keys or keys is not plain_keys or items is not plain_items:
            pairs = [*zip(keys, items, strict=True)]
            result.clear()
            for key, item in pairs:
                result[key] = item  # noqa: PERF403 - it may be another kind of dict
        return result

    def decode_marked(self, marker: str, args: Sequence[Plain], decoded: DecodedObjects) -> Any:
        if marker not in self.markers:
            return super().decode_marked(marker, args, decoded)
        result: dict[Any, Any] = {}
        if marker == "Counter":
            result = Counter()
        elif marker == "OrderedDict":
            result = OrderedDict()
        elif marker == "defaultdict":
            result = defaultdict(self._resolve_factory(args[0]))
        decoded.append(result)
        if marker != "pairs":
            plain = args[-1]
            args = decode_marker(plain)[1:] if type(plain) is Ext else (plain, plain.values())
        return self._fill(result, args[0], args[1], decoded)

    def _resolve_factory(self, name: str | None) -> type | None:
        if name is None:
            return None
        for value_type in self._item_codec.classes:
            if stored_name(value_type) == name.removeprefix(FACTORY_FALLBACK_PREFIX):
                return value_type
        if name.startswith(FACTORY_FALLBACK_PREFIX):
            return self._item_codec.classes[0]
        raise SerializationError(f"unknown default factory `{name}` for `{self._item_codec}`")


class UnionCodec(TypeCodec):
    """Encodes a union type, adding a `class` marker to any value that an earlier member would decode as its own."""

    def __init__(self, members: Sequence[TypeCodec], build_codec: Callable[[type], TypeCodec]) -> None:
        """Combine the members' codecs. Raises `TypeError` if two of them have a class with the same name."""
        classes = [value_type for member in members for value_type in member.classes]
        names = [stored_name(value_type) for value_type in classes]
        if len({*names}) < len(names):
            duplicate = next(name for name in names if names.count(name) > 1)
            raise TypeError(f"the union contains `{duplicate}` twice, so decoding could not distinguish the two")
        super().__init__(classes, (), build_codec)
        self._ambiguous_members: list[TypeCodec] = []
        """The members that share a marker name with an earlier member."""
        for member in members:
            if member.markers & self.markers:
                self._ambiguous_members.append(member)
            self.markers |= member.markers
        self.is_immutable = all(member.is_immutable for member in members)
        self._members = members
        self._member_by_class = {value_type: member for member in members for value_type in member.classes}
        claims = Counter(plain_type for member in members for plain_type in member._plain_types)
        self._sole_members = {
            plain_type: member
            for member in members
            for plain_type in member._plain_types
            if all(claims[each] == 1 for each in member._plain_types) and all(each._plain_types for each in members)
        }
        """The members that can be told from all others by the classes of their plain values, indexed by those."""

    def accepts(self, plain: Plain) -> bool:
        return any(member.accepts(plain) for member in self._members)

    def _select_member(self, plain: Plain) -> TypeCodec:
        return next(member for member in self._members if member.accepts(plain))

    def keep_unknown_fields(self, plain: Plain, previous: Plain) -> Plain:
        if not self.accepts(plain) or not self.accepts(previous):
            return plain
        member = self._select_member(plain)
        return member.keep_unknown_fields(plain, previous) if member is self._select_member(previous) else plain

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        member = self._member_by_class[type(value)]
        plain = member._encode(value, seen)
        if member not in self._ambiguous_members if type(plain) is Ext else self._select_member(plain) is member:
            return plain
        return encode_marker("class", stored_name(type(value)), plain)

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        return self._select_member(plain)._decode(plain, decoded)

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        member = self._member_by_class[type(values[0])]
        if member in self._ambiguous_members or member not in self._sole_members.values():
            return super()._encode_column(values, seen)  # Some values may need a `class` marker.
        return member._encode_column(values, seen)

    def _decode_column(self, plain_values: list[Plain], decoded: DecodedObjects) -> list[Any]:
        if (member := self._sole_members.get(type(plain_values[0]))) is None:
            return super()._decode_column(plain_values, decoded)
        return member._decode_column(plain_values, decoded)

    def decode_marked(self, marker: str, args: Sequence[Plain], decoded: DecodedObjects) -> Any:
        for member in self._members:
            if marker in member.markers:
                return member.decode_marked(marker, args, decoded)
        return super().decode_marked(marker, args, decoded)

    def codec_for(self, value_type: type) -> TypeCodec:
        return (
            self._member_by_class[value_type].codec_for(value_type)
            if value_type in self._member_by_class
            else super().codec_for(value_type)
        )

    def __str__(self) -> str:
        return " | ".join(map(str, self._members))


class ConstrainedCodec(TypeCodec):
    """Encodes `Annotated[T, msgspec.Meta(...)]`, using msgspec to check the constraints when encoding."""

    def __init__(self, codec: TypeCodec, constraints: Any, build_codec: Callable[[type], TypeCodec]) -> None:
        """Wrap `codec`. `constraints` is the annotation to validate against, without any item types."""
        super().__init__(codec.classes, (), build_codec)
        self.markers = codec.markers
        self.is_immutable = codec.is_immutable
        self._codec = codec
        self._constraints = constraints

    def accepts(self, plain: Plain) -> bool:
        return self._codec.accepts(plain)

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        try:
            msgspec.convert(value, self._constraints)
        except msgspec.ValidationError as error:
            raise SerializationError(str(error)) from error
        return self._codec._encode(value, seen)

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        return self._codec._decode(plain, decoded)

    def decode_marked(self, marker: str, args: Sequence[Plain], decoded: DecodedObjects) -> Any:
        return self._codec.decode_marked(marker, args, decoded)
