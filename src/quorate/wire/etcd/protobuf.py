"""A small declarative protobuf encoder and decoder for etcd's messages that does not need the `protobuf` package.

An application may pin any version of protobuf, or none, and the client must work in either case. A message is a class
whose fields declare their type and number, as in a .proto file:

```python
class KeyValue(Message):
    key: bytes = bytes_(1)
    mod_revision: int = int64(3)
```

An instance stores only the fields that were set. Reading any other field returns the proto3 default from the class.
Groups, maps, fixed-width numbers and `sint` numbers are not supported, because etcd's API does not use them. Unknown
fields are skipped.

Source: protobuf.dev, "Encoding".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, Generic, Self, TypeAlias, TypeVar, cast, dataclass_transform

M = TypeVar("M", bound="Message")

_INT64: Final = 0
_UINT64: Final = 1
_BOOLEAN: Final = 2
"""Field kinds up to and including this one are encoded as a single varint."""
_BYTES: Final = 3
_MESSAGE: Final = 4
_STRING: Final = 5
_REPEATED_MESSAGE: Final = 6
_REPEATED_BYTES: Final = 7
_REPEATED_STRING: Final = 8
_PACKED_VARINTS: Final = 9

_WIRE_VARINT: Final = 0
_WIRE_LENGTH_DELIMITED: Final = 2
_FIXED_WIRE_SIZES: Final = MappingProxyType({1: 8, 5: 4})
"""Size in bytes of each fixed-width wire type."""
MAX_VARINT_BYTES: Final = 10
_SIGN_BIT: Final = 1 << 63
_UINT64_MODULUS: Final = 1 << 64

_MessageTypeRef: TypeAlias = "type[Message] | Callable[[], type[Message]] | None"
_FieldDecoder: TypeAlias = "tuple[str, int, type[Message]]"
"""A field's name, kind and embedded message type. The type is a placeholder for fields that hold no message."""


class MalformedMessage(ValueError):
    """Raised when bytes cannot be decoded as the expected protobuf message."""


class _Field:
    """The declaration of a protobuf message field: its number, kind, default value and encoded tag."""

    __slots__ = ("default", "has_presence", "kind", "message_type", "number", "tag")

    def __init__(
        self, number: int, kind: int, default: object, message_type: _MessageTypeRef = None, has_presence: bool = False
    ) -> None:
        self.number = number
        self.kind = kind
        self.default = default
        self.message_type = message_type
        self.tag = _varint(number << 3 | (_WIRE_VARINT if kind <= _BOOLEAN else _WIRE_LENGTH_DELIMITED))
        self.has_presence = has_presence


# --- field declarations ----------------------------------------------------------------------------------------


def bytes_(number: int, *, in_oneof: bool = False) -> Any:
    """Declare a `bytes` field. A member of a `oneof` is encoded even if it is empty."""
    return _Field(number, _BYTES, b"", None, in_oneof)


def string(number: int) -> Any:
    """Declare a `string` field."""
    return _Field(number, _STRING, "")


def int64(number: int, *, in_oneof: bool = False) -> Any:
    """Declare an `int64` or enum field. A member of a `oneof` is encoded even if it is zero."""
    return _Field(number, _INT64, 0, None, in_oneof)


def uint64(number: int) -> Any:
    return _Field(number, _UINT64, 0)


def boolean(number: int) -> Any:
    return _Field(number, _BOOLEAN, False)


def message(number: int, message_type: type[Message] | Callable[[], type[Message]]) -> Any:
    """Declare an embedded message field. For a type that is defined later, pass a function that returns it."""
    return _Field(number, _MESSAGE, None, message_type)


def repeated_message(number: int, message_type: type[Message]) -> Any:
    """Declare a `repeated` message field."""
    return _Field(number, _REPEATED_MESSAGE, None, message_type)


def repeated_bytes(number: int) -> Any:
    return _Field(number, _REPEATED_BYTES, None)


def repeated_string(number: int) -> Any:
    return _Field(number, _REPEATED_STRING, None)


def repeated_enum(number: int) -> Any:
    return _Field(number, _PACKED_VARINTS, None)


# --- messages ----------------------------------------------------------------------------------------


class _DefaultMessage(Generic[M]):
    """Descriptor that returns an empty protobuf message for an unset message field, without setting the field."""

    def __init__(self, message_type: type[M] | Callable[[], type[M]]) -> None:
        self._message_type = message_type

    def __get__(self, instance: object, owner_type: type | None = None) -> M:
        message_or_type = self._message_type()
        return message_or_type if isinstance(message_or_type, Message) else message_or_type()


class _DefaultList:
    """Descriptor that sets an unset repeated protobuf field to an empty list on first access, to allow appends."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner_type: type | None = None) -> list[object]:
        items: list[object] = []
        if instance is not None:
            instance.__dict__[self._name] = items
        return items


@dataclass_transform(kw_only_default=True)
class Message:
    """Base class of protobuf messages, which are constructed with one keyword argument per field.

    Two messages are equal if they have the same type and the same encoding.
    """

    _fields: Mapping[str, _Field] = MappingProxyType({})
    _decoders: Mapping[int, _FieldDecoder] | None = None
    """Field decoders by tag. They are built on first use, because a field may refer to a type that is defined later."""

    def __init_subclass__(cls) -> None:
        fields = {name: field for name, field in vars(cls).items() if isinstance(field, _Field)}
        for name, field in fields.items():
            if field.kind == _MESSAGE:
                setattr(cls, name, _DefaultMessage(cast("type[Message]", field.message_type)))
            elif field.default is None:
                setattr(cls, name, _DefaultList(name))
            else:
                setattr(cls, name, field.default)
        cls._fields = fields

    def __init__(self, **fields: object) -> None:
        self.__dict__ = fields

    def SerializeToString(self) -> bytes:
        """Encode the message. Fields are written in order of their numbers, as other implementations do.

        Raises:
            ValueError: An integer does not fit in 64 bits.
            TypeError: A value has the wrong type, or the message has no such field.
        """
        parts: list[bytes] = []
        fields = self._fields
        last_number = 0
        for name, value in self.__dict__.items():
            field = fields.get(name)
            if field is None:
                raise TypeError(f"{type(self).__name__} has no field {name}")
            if field.number < last_number:
                self.__dict__ = {name: self.__dict__[name] for name in fields if name in self.__dict__}
                return self.SerializeToString()
            last_number = field.number
            if value or (field.has_presence and value is not None):
                kind = field.kind
                if kind <= _BOOLEAN:
                    parts += (field.tag, _ONE_BYTE_VARINTS[value] if 0 <= value < 0x80 else _varint(value))
                    continue
                if kind == _MESSAGE:
                    value = value.SerializeToString()
                elif kind != _BYTES:
                    _write_string_or_repeated(parts, field, value)
                    continue
                size = len(value)
                parts += (field.tag, _ONE_BYTE_VARINTS[size] if size < 0x80 else _varint(size), value)
        return b"".join(parts)

    @classmethod
    def FromString(cls, data: bytes) -> Self:
        """Decode a message of this type. Raise `MalformedMessage` if `data` is not a valid encoding."""
        try:
            return _read_message(cls, data, 0, len(data))
        except (IndexError, UnicodeDecodeError, RecursionError) as error:
            raise MalformedMessage(f"{cls.__name__}: cannot decode {len(data)} bytes: {error}") from error

    def HasField(self, name: str) -> bool:
        """Return whether an embedded message or a member of a `oneof` is set."""
        return self.__dict__.get(name) is not None

    def replaced(self, **changes: object) -> Self:
        """Return a shallow copy with the given fields replaced. A value of None clears the field."""
        values = {**self.__dict__, **changes}
        return type(self)(**{name: value for name, value in values.items() if value is not None})

    def __eq__(self, other: object) -> bool:
        if type(other) is not type(self):
            return NotImplemented
        # A field that was explicitly set to its default equals an unset field.
        return self.__dict__ == other.__dict__ or self.SerializeToString() == other.SerializeToString()

    __hash__ = None  # type: ignore[assignment]  # messages are mutable

    def __repr__(self) -> str:
        values = self.__dict__
        formatted = (
            f"{name}={values[name]!r}" for name in self._fields if values.get(name) or self._is_explicitly_set(name)
        )
        return f"{type(self).__name__}({', '.join(formatted)})"

    def _is_explicitly_set(self, name: str) -> bool:
        return self._fields[name].has_presence and self.HasField(name)


# --- encoding --------------------------------------------------------------------------------------------------


def _varint(value: int) -> bytes:
    """Encode an integer as a varint. Raise ValueError if it does not fit in 64 bits."""
    if value < 0:
        value += _UINT64_MODULUS
    if not 0 <= value < _UINT64_MODULUS:
        raise ValueError(f"{value} does not fit into 64 bits")
    output = bytearray()
    while value >= 0x80:
        output.append(value & 0x7F | 0x80)
        value >>= 7
    output.append(value)
    return bytes(output)


_ONE_BYTE_VARINTS: Final = tuple(bytes([value]) for value in range(0x80))


def _write_string_or_repeated(parts: list[bytes], field: _Field, value: Any) -> None:
    kind = field.kind
    if kind == _REPEATED_MESSAGE:
        items = [item.SerializeToString() for item in value]
    elif kind == _STRING:
        items = [value.encode()]
    elif kind == _REPEATED_STRING:
        items = [item.encode() for item in value]
    elif kind == _PACKED_VARINTS:
        items = [b"".join(map(_varint, value))]
    else:
        items = value
    for item in items:
        size = len(item)
        parts += (field.tag, _ONE_BYTE_VARINTS[size] if size < 0x80 else _varint(size), item)


# --- decoding --------------------------------------------------------------------------------------------------


def _build_decoders(cls: type[Message]) -> Mapping[int, _FieldDecoder]:
    decoders = {}
    for name, field in cls._fields.items():
        message_type = (
            field.message_type
            if isinstance(field.message_type, type)
            else field.message_type()
            if field.message_type
            else Message
        )
        decoders[_read_varint(field.tag, 0)[0]] = (name, field.kind, message_type)
    cls._decoders = decoders
    return decoders


def _read_message(cls: type[M], data: bytes, offset: int, end: int) -> M:
    """Decode the message in `data[offset:end]`.

    Invalid input raises `MalformedMessage`, or one of the exceptions that `FromString` converts to it.
    """
    decoders = cls._decoders or _build_decoders(cls)
    values: dict[str, Any] = {}
    while offset < end:
        tag = data[offset]
        offset += 1
        if tag >= 0x80:
            tag, offset = _read_varint(data, offset - 1)
        decoder = decoders.get(tag)
        if decoder is None:
            offset = _skip(data, offset, tag)
            continue
        name, kind, message_type = decoder
        value = data[offset]
        offset += 1
        if value >= 0x80:
            value, offset = _read_varint(data, offset - 1)
        if kind <= _BOOLEAN:
            if kind == _BOOLEAN:
                value = value != 0
            elif value >= _SIGN_BIT and kind == _INT64:
                value -= _UINT64_MODULUS
            values[name] = value
            continue
        field_end = offset + value
        if field_end > end:
            raise MalformedMessage(
                f"{cls.__name__}: field {name} extends {field_end - end} bytes past the end of the message"
            )
        if kind == _BYTES:
            values[name] = data[offset:field_end]
        elif kind == _MESSAGE:
            values[name] = _read_message(message_type, data, offset, field_end)
        elif kind == _STRING:
            values[name] = data[offset:field_end].decode()
        else:
            items = values.setdefault(name, [])
            if kind == _REPEATED_MESSAGE:
                items.append(_read_message(message_type, data, offset, field_end))
            elif kind == _REPEATED_BYTES:
                items.append(data[offset:field_end])
            elif kind == _REPEATED_STRING:
                items.append(data[offset:field_end].decode())
            else:
                while offset < field_end:
                    value, offset = _read_varint(data, offset)
                    items.append(value)
        offset = field_end
    if offset != end:
        raise MalformedMessage(
            f"{cls.__name__}: the last field extends {offset - end} bytes past the end of the message"
        )
    decoded = cls.__new__(cls)
    decoded.__dict__ = values
    return decoded


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the varint at `offset` and the offset after it. Raise IndexError if it is truncated."""
    first = data[offset]
    if first < 0x80:
        return first, offset + 1
    second = data[offset + 1]
    if second < 0x80:
        return first & 0x7F | second << 7, offset + 2
    third = data[offset + 2]
    if third < 0x80:
        return first & 0x7F | (second & 0x7F) << 7 | third << 14, offset + 3
    value, size = _read_long_varint(data[offset : offset + MAX_VARINT_BYTES])
    return value, offset + size


@lru_cache(maxsize=64)
def _read_long_varint(data: bytes) -> tuple[int, int]:
    """Return the varint at the start of `data` and its size in bytes.

    Results are cached because every response from a member contains the same two large integers: the cluster ID and the
    member ID.
    """
    value = shift = 0
    for byte in data:
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return value & (_UINT64_MODULUS - 1), shift // 7
    if len(data) < MAX_VARINT_BYTES:
        raise IndexError("truncated varint")
    raise MalformedMessage("varint is longer than ten bytes")


def _skip(data: bytes, offset: int, tag: int) -> int:
    """Skip an unknown field and return the offset after it."""
    wire_type = tag & 7
    if wire_type == _WIRE_VARINT:
        return _read_varint(data, offset)[1]
    if wire_type == _WIRE_LENGTH_DELIMITED:
        size, offset = _read_varint(data, offset)
        return offset + size
    if wire_type in _FIXED_WIRE_SIZES and tag >> 3:
        return offset + _FIXED_WIRE_SIZES[wire_type]
    raise MalformedMessage(f"field {tag >> 3} has the unknown wire type {wire_type}")
