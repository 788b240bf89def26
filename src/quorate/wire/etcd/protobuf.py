"""Messages in protobuf's wire format, without the protobuf package.

An application may pin any version of protobuf, or have none: the client must run beside it.  A message is a class whose
fields name their type and number, as a .proto file does:

    class KeyValue(Message):
        key: bytes = octets(1)
        mod_revision: int = int64(3)

A message keeps only the fields that were set.  All others read as proto3's defaults, from the class.

Source: protobuf.dev, "Encoding".  Not done: groups, maps, fixed-width numbers, `sint` numbers; none is in etcd's API.
Unknown fields are skipped, of any type.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, Generic, Self, TypeAlias, TypeVar, cast, dataclass_transform

M = TypeVar("M", bound="Message")

_NUMBER: Final = 0
_UNSIGNED: Final = 1
_BOOLEAN: Final = 2
"""The last kind that is one number on the wire."""
_BYTES: Final = 3
_MESSAGE: Final = 4
_TEXT: Final = 5
_MESSAGES: Final = 6
_LIST_OF_BYTES: Final = 7
_LIST_OF_TEXT: Final = 8
_PACKED_NUMBERS: Final = 9

_VARINT: Final = 0
_DELIMITED: Final = 2
_FIXED_BYTES: Final = MappingProxyType({1: 8, 5: 4})
"""Wire types of a fixed width."""
MAX_VARINT_BYTES: Final = 10
_SIGN: Final = 1 << 63
_ALL: Final = 1 << 64

_Inner: TypeAlias = "type[Message] | Callable[[], type[Message]] | None"
_Reader: TypeAlias = "tuple[str, int, type[Message]]"
"""Name, kind, type of the message within (any type where there is none)."""


class MalformedMessage(ValueError):
    """These bytes are no such message."""


class _Field:
    """What a class says of a field."""

    __slots__ = ("default", "inner", "kind", "number", "tag", "tells_zero")

    def __init__(self, number: int, kind: int, default: object, inner: _Inner = None, tells_zero: bool = False) -> None:
        self.number = number
        self.kind = kind
        self.default = default
        self.inner = inner
        self.tag = _varint(number << 3 | (_VARINT if kind <= _BOOLEAN else _DELIMITED))
        self.tells_zero = tells_zero


# --- what fields are declared with -------------------------------------------------------------------


def octets(number: int, *, in_oneof: bool = False) -> Any:
    """`bytes`."""
    return _Field(number, _BYTES, b"", None, in_oneof)


def text(number: int) -> Any:
    """`string`."""
    return _Field(number, _TEXT, "")


def int64(number: int, *, in_oneof: bool = False) -> Any:
    """`int64` and enums.  A field of a `oneof` is sent also where it is zero."""
    return _Field(number, _NUMBER, 0, None, in_oneof)


def uint64(number: int) -> Any:
    return _Field(number, _UNSIGNED, 0)


def boolean(number: int) -> Any:
    return _Field(number, _BOOLEAN, False)


def message(number: int, inner: type[Message] | Callable[[], type[Message]]) -> Any:
    """A message within this one.  `inner` is its type, or a function that gives it where it is declared below."""
    return _Field(number, _MESSAGE, None, inner)


def messages(number: int, inner: type[Message]) -> Any:
    """`repeated`, of messages."""
    return _Field(number, _MESSAGES, None, inner)


def list_of_octets(number: int) -> Any:
    return _Field(number, _LIST_OF_BYTES, None)


def list_of_text(number: int) -> Any:
    return _Field(number, _LIST_OF_TEXT, None)


def list_of_enums(number: int) -> Any:
    return _Field(number, _PACKED_NUMBERS, None)


# --- messages ----------------------------------------------------------------------------------------


class _Empty(Generic[M]):
    """Reads a message that is absent: as an empty one, which does not become part of the message around it."""

    def __init__(self, inner: type[M] | Callable[[], type[M]]) -> None:
        self._inner = inner

    def __get__(self, owner: object, kind: type | None = None) -> M:
        made = self._inner()
        return made if isinstance(made, Message) else made()


class _NoItems:
    """Reads a list that nobody has set: as an empty one, which may be added to."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, owner: object, kind: type | None = None) -> list[object]:
        made: list[object] = []
        if owner is not None:
            owner.__dict__[self._name] = made
        return made


@dataclass_transform(kw_only_default=True)
class Message:
    """Made of keyword arguments; equal to a message of the same type with the same bytes."""

    _fields: Mapping[str, _Field] = MappingProxyType({})
    _readers: Mapping[int, _Reader] | None = None
    """By tag; made when the first one is read, because types may be declared below those that use them."""

    def __init_subclass__(cls) -> None:
        fields = {name: field for name, field in vars(cls).items() if isinstance(field, _Field)}
        for name, field in fields.items():
            if field.kind == _MESSAGE:
                setattr(cls, name, _Empty(cast("type[Message]", field.inner)))
            elif field.default is None:
                setattr(cls, name, _NoItems(name))
            else:
                setattr(cls, name, field.default)
        cls._fields = fields

    def __init__(self, **fields: object) -> None:
        self.__dict__ = fields

    def SerializeToString(self) -> bytes:
        """Fields in the order of their numbers, as all implementations write them.

        Raises ValueError for a number that 64 bits do not hold, TypeError for a value of the wrong type and for a field
        that the message has not.
        """
        parts: list[bytes] = []
        fields = self._fields
        last = 0
        for name, value in self.__dict__.items():
            field = fields.get(name)
            if field is None:
                raise TypeError(f"{type(self).__name__} has no {name}")
            if field.number < last:
                self.__dict__ = {name: self.__dict__[name] for name in fields if name in self.__dict__}
                return self.SerializeToString()
            last = field.number
            if value or (field.tells_zero and value is not None):
                kind = field.kind
                if kind <= _BOOLEAN:
                    parts += (field.tag, _SHORT[value] if 0 <= value < 0x80 else _varint(value))
                    continue
                if kind == _MESSAGE:
                    value = value.SerializeToString()
                elif kind != _BYTES:
                    _write_other(parts, field, value)
                    continue
                size = len(value)
                parts += (field.tag, _SHORT[size] if size < 0x80 else _varint(size), value)
        return b"".join(parts)

    @classmethod
    def FromString(cls, data: bytes) -> Self:
        """Raises MalformedMessage."""
        try:
            return _read(cls, data, 0, len(data))
        except (IndexError, UnicodeDecodeError, RecursionError) as error:
            raise MalformedMessage(f"{cls.__name__}: {len(data)} bytes that are none: {error}") from error

    def HasField(self, name: str) -> bool:
        """Whether a message, or a field of a `oneof`, is there."""
        return self.__dict__.get(name) is not None

    def replaced(self, **changes: object) -> Self:
        """A copy with other values; None leaves a field out.  Both share the messages and lists within."""
        values = {**self.__dict__, **changes}
        return type(self)(**{name: value for name, value in values.items() if value is not None})

    def __eq__(self, other: object) -> bool:
        if type(other) is not type(self):
            return NotImplemented
        # A default that was set, or came over the wire, is the same as none.
        return self.__dict__ == other.__dict__ or self.SerializeToString() == other.SerializeToString()

    __hash__ = None  # type: ignore[assignment]  # it can be changed

    def __repr__(self) -> str:
        values = self.__dict__
        told = (f"{name}={values[name]!r}" for name in self._fields if values.get(name) or self._tells(name))
        return f"{type(self).__name__}({', '.join(told)})"

    def _tells(self, name: str) -> bool:
        return self._fields[name].tells_zero and self.HasField(name)


# --- writing -----------------------------------------------------------------------------------------


def _varint(value: int) -> bytes:
    """Raises ValueError."""
    if value < 0:
        value += _ALL
    if not 0 <= value < _ALL:
        raise ValueError(f"{value} does not fit into 64 bits")
    output = bytearray()
    while value >= 0x80:
        output.append(value & 0x7F | 0x80)
        value >>= 7
    output.append(value)
    return bytes(output)


_SHORT: Final = tuple(bytes([value]) for value in range(0x80))


def _write_other(parts: list[bytes], field: _Field, value: Any) -> None:
    kind = field.kind
    if kind == _MESSAGES:
        items = [item.SerializeToString() for item in value]
    elif kind == _TEXT:
        items = [value.encode()]
    elif kind == _LIST_OF_TEXT:
        items = [item.encode() for item in value]
    elif kind == _PACKED_NUMBERS:
        items = [b"".join(map(_varint, value))]
    else:
        items = value
    for item in items:
        size = len(item)
        parts += (field.tag, _SHORT[size] if size < 0x80 else _varint(size), item)


# --- reading -----------------------------------------------------------------------------------------


def _readers(cls: type[Message]) -> Mapping[int, _Reader]:
    readers = {}
    for name, field in cls._fields.items():
        inner = field.inner if isinstance(field.inner, type) else field.inner() if field.inner else Message
        readers[_read_varint(field.tag, 0)[0]] = (name, field.kind, inner)
    cls._readers = readers
    return readers


def _read(cls: type[M], data: bytes, at: int, end: int) -> M:
    """The message in `data[at:end]`.  Raises MalformedMessage and what `FromString` makes one of."""
    readers = cls._readers or _readers(cls)
    values: dict[str, Any] = {}
    while at < end:
        tag = data[at]
        at += 1
        if tag >= 0x80:
            tag, at = _read_varint(data, at - 1)
        reader = readers.get(tag)
        if reader is None:
            at = _skip(data, at, tag)
            continue
        name, kind, inner = reader
        value = data[at]
        at += 1
        if value >= 0x80:
            value, at = _read_varint(data, at - 1)
        if kind <= _BOOLEAN:
            if kind == _BOOLEAN:
                value = value != 0
            elif value >= _SIGN and kind == _NUMBER:
                value -= _ALL
            values[name] = value
            continue
        stop = at + value
        if stop > end:
            raise MalformedMessage(f"{cls.__name__}: {name} ends {stop - end} bytes behind the message")
        if kind == _BYTES:
            values[name] = data[at:stop]
        elif kind == _MESSAGE:
            values[name] = _read(inner, data, at, stop)
        elif kind == _TEXT:
            values[name] = data[at:stop].decode()
        else:
            items = values.setdefault(name, [])
            if kind == _MESSAGES:
                items.append(_read(inner, data, at, stop))
            elif kind == _LIST_OF_BYTES:
                items.append(data[at:stop])
            elif kind == _LIST_OF_TEXT:
                items.append(data[at:stop].decode())
            else:
                while at < stop:
                    value, at = _read_varint(data, at)
                    items.append(value)
        at = stop
    if at != end:
        raise MalformedMessage(f"{cls.__name__}: its last field ends {at - end} bytes behind the message")
    made = cls.__new__(cls)
    made.__dict__ = values
    return made


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """The number that begins at `at`, and where it ends.  Raises IndexError where the data end before it does."""
    first = data[at]
    if first < 0x80:
        return first, at + 1
    second = data[at + 1]
    if second < 0x80:
        return first & 0x7F | second << 7, at + 2
    third = data[at + 2]
    if third < 0x80:
        return first & 0x7F | (second & 0x7F) << 7 | third << 14, at + 3
    value, size = _read_long_varint(data[at : at + MAX_VARINT_BYTES])
    return value, at + size


@lru_cache(maxsize=64)
def _read_long_varint(data: bytes) -> tuple[int, int]:
    """The number with which `data` begins, and its size.  Every answer of a member names the same two large numbers:
    those of the member and of the cluster."""
    value = shift = 0
    for byte in data:
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return value & (_ALL - 1), shift // 7
    if len(data) < MAX_VARINT_BYTES:
        raise IndexError("the data end amid a number")
    raise MalformedMessage("a number of more than ten bytes")


def _skip(data: bytes, at: int, tag: int) -> int:
    """Where a field of unknown number ends."""
    wire_type = tag & 7
    if wire_type == _VARINT:
        return _read_varint(data, at)[1]
    if wire_type == _DELIMITED:
        size, at = _read_varint(data, at)
        return at + size
    if wire_type in _FIXED_BYTES and tag >> 3:
        return at + _FIXED_BYTES[wire_type]
    raise MalformedMessage(f"field {tag >> 3} has the unknown wire type {wire_type}")
