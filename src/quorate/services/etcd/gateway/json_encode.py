"""Converts a serialized protobuf response to JSON incrementally, in the format of grpc-gateway 1.16.

Fields keep their proto names, default values are omitted, 64-bit integers become strings, and bytes become base64.

The conversion reads the wire format directly (protobuf.dev, "Encoding") and yields chunks, because a response may hold
a million keys and must not delay other clients.
"""

from __future__ import annotations

import json
from binascii import b2a_base64
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from quorate.net.grpc.chunked_message import ChunkedMessage

MAX_CHUNK_FIELDS: Final = 1_000
MAX_CHUNK_CHARS: Final = 64 << 10
"""With these limits, a chunk takes about a millisecond to encode."""

_WIRE_TYPE_LEN: Final = 2
"""The wire type of length-delimited fields. All other fields in etcd's messages are varints."""
_MAX_FIELD_HEADER_BYTES: Final = 15
"""Size of the longest tag plus the longest varint that can follow it."""


class MessageWindow:
    """A sliding window over the bytes of a chunked protobuf response that is being converted to JSON."""

    __slots__ = ("_message", "data", "end", "size_bytes", "start")

    def __init__(self, message: ChunkedMessage) -> None:
        self._message = message
        self.size_bytes: Final = message.size_bytes
        self.data = message.read_chunk()
        self.start = 0
        self.end = len(self.data)

    def advance(self, start: int, end: int) -> None:
        """Discard the bytes before `start`, and load those up to `end`. Raises GrpcError if the message was aborted."""
        chunks = [self.data]
        while self.end < min(end, self.size_bytes):
            chunks.append(self._message.read_chunk())
            self.end += len(chunks[-1])
        if len(chunks) > 1:
            self.data = b"".join(chunks)[start - self.start :]
            self.start = start


class _FieldEncoder(NamedTuple):
    """Describes how to write one protobuf field as JSON."""

    json_key: str
    """The quoted field name, followed by a colon."""
    is_repeated: bool
    emit_default: bool
    """Whether a zero or empty value is written. True where presence matters: repeated, message and oneof fields."""
    schema: MessageSchema | None
    """Set if the field is a nested message."""
    formatter: Callable[[Any], str] | None
    """Returns the JSON text of a scalar value. None if the field is a nested message."""


class MessageSchema:
    """Describes how the fields of one protobuf message type are written as JSON."""

    def __init__(self, descriptor: Descriptor) -> None:
        self._descriptor = descriptor

    @cached_property
    def fields(self) -> Mapping[int, _FieldEncoder]:
        """The fields by wire tag. They are computed on first use because message types can be recursive."""
        fields = {}
        for field in self._descriptor.fields:
            nested_type = field.message_type
            is_length_delimited = field.type in (
                FieldDescriptor.TYPE_MESSAGE,
                FieldDescriptor.TYPE_BYTES,
                FieldDescriptor.TYPE_STRING,
            )
            is_repeated = isinstance(field.default_value, list)
            assert is_length_delimited or not is_repeated, (
                "packed repeated fields are not supported; no etcd response has one"
            )
            fields[field.number << 3 | (_WIRE_TYPE_LEN if is_length_delimited else 0)] = _FieldEncoder(
                f'"{field.name}":',
                is_repeated,
                is_repeated or nested_type is not None or field.containing_oneof is not None,
                None if nested_type is None else MessageSchema(nested_type),
                _formatter_for(field) if nested_type is None else None,
            )
        return fields


def _formatter_for(field: FieldDescriptor) -> Callable[[Any], str]:
    if field.enum_type is not None:
        names = {value.number: f'"{value.name}"' for value in field.enum_type.values}
        return lambda number: names.get(number, str(_to_signed(number)))
    return _FORMATTERS[field.type]


def _to_signed(number: int) -> int:
    return number - (number >> 63 << 64)


_FORMATTERS: Final[Mapping[int, Callable[[Any], str]]] = MappingProxyType(
    {
        FieldDescriptor.TYPE_INT64: lambda number: f'"{_to_signed(number)}"',
        FieldDescriptor.TYPE_UINT64: lambda number: f'"{number}"',
        FieldDescriptor.TYPE_INT32: lambda number: str(_to_signed(number)),
        FieldDescriptor.TYPE_UINT32: str,
        FieldDescriptor.TYPE_BOOL: lambda number: "true" if number else "false",
        FieldDescriptor.TYPE_BYTES: lambda data: f'"{b2a_base64(data, newline=False).decode()}"',
        FieldDescriptor.TYPE_STRING: lambda data: json.dumps(data.decode("utf-8", "replace"), ensure_ascii=False),
    }
)


def to_json_chunks(schema: MessageSchema, window: MessageWindow, prefix: str = "", suffix: str = "") -> Iterator[bytes]:
    """Yield the message in `window` as chunks of JSON, enclosed in `prefix` and `suffix`."""
    fragments = [prefix]
    size = 0
    for fragment in _encode_message(schema, window, 0, window.size_bytes):
        fragments.append(fragment)
        size += len(fragment)
        if size >= MAX_CHUNK_CHARS or len(fragments) >= MAX_CHUNK_FIELDS:
            yield "".join(fragments).encode()
            fragments.clear()
            size = 0
    fragments.append(suffix)
    yield "".join(fragments).encode()


def _encode_message(schema: MessageSchema, window: MessageWindow, position: int, end: int) -> Iterator[str]:
    """Yield the JSON text of the message between `position` and `end`, one field at a time."""
    fields = schema.fields
    separator, open_list_tag = "{", 0
    while position < end:
        if position + _MAX_FIELD_HEADER_BYTES > window.end < window.size_bytes:
            window.advance(position, position + _MAX_FIELD_HEADER_BYTES)
        data, offset = window.data, position - window.start
        tag, value = data[offset], data[offset + 1]
        if tag < 0x80 and value < 0x80:
            position += 2  # the common case: a one-byte tag and a one-byte value or length
        else:
            tag, offset = _read_varint(data, offset)
            value, offset = _read_varint(data, offset)
            position = window.start + offset
        start = position
        if tag & 7 == _WIRE_TYPE_LEN:
            position += value
        field = fields.get(tag)
        if field is None or not (value or field.emit_default):
            continue
        if tag == open_list_tag:
            opening = ","
        else:
            opening = f"{']' if open_list_tag else ''}{separator}{field.json_key}{'[' if field.is_repeated else ''}"
            separator, open_list_tag = ",", tag if field.is_repeated else 0
        if field.schema is not None:
            yield opening
            yield from _encode_message(field.schema, window, start, position)
        elif field.formatter is not None:
            if position > window.end:
                window.advance(start, position)
            offset = start - window.start
            yield opening + field.formatter(
                window.data[offset : offset + value] if tag & 7 == _WIRE_TYPE_LEN else value
            )
    yield "]}" if open_list_tag else "{}" if separator == "{" else "}"


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the varint at `offset` and the offset that follows it."""
    number = data[offset]
    offset += 1
    if number < 0x80:
        return number, offset
    number &= 0x7F
    shift = 7
    while True:
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, offset
        shift += 7
