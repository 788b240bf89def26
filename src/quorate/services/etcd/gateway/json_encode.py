"""The bytes of an answer become JSON, in the forms of grpc-gateway 1.16: fields by their original names, none that has
its default, 64-bit numbers as strings, bytes as base64.

Straight from protobuf's wire format (protobuf.dev, "Encoding") and in pieces: an answer may have a million keys, and
nobody else should wait for them.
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

PIECE_FIELDS: Final = 1_000
PIECE_CHARACTERS: Final = 64 << 10
"""A piece takes about a millisecond."""

_LENGTH: Final = 2
"""Wire type of what has its length before it; all else in etcd's messages is a varint."""
_FIELD_HEAD_BYTES: Final = 15
"""The longest tag, and the longest varint after it."""


class MessageWindow:
    """The section of an encoded message that is being converted. Positions count from the start of the message."""

    __slots__ = ("_message", "data", "end", "size_bytes", "start")

    def __init__(self, message: ChunkedMessage) -> None:
        self._message = message
        self.size_bytes: Final = message.size_bytes
        self.data = message.read_chunk()
        self.start = 0
        self.end = len(self.data)

    def move(self, start: int, end: int) -> None:
        """Discard the bytes before `start`, and load those up to `end`. Raises GrpcError if the message was aborted."""
        chunks = [self.data]
        while self.end < min(end, self.size_bytes):
            chunks.append(self._message.read_chunk())
            self.end += len(chunks[-1])
        if len(chunks) > 1:
            self.data = b"".join(chunks)[start - self.start :]
            self.start = start


class _Field(NamedTuple):
    head: str
    """Its name, as JSON has it."""
    is_repeated: bool
    shows_default: bool
    """It is one of several that there may be: that it is there says something."""
    shape: Shape | None
    """Of a message."""
    text: Callable[[Any], str] | None
    """Of a value that is none."""


class Shape:
    """How messages of one type are written."""

    def __init__(self, descriptor: Descriptor) -> None:
        self._descriptor = descriptor

    @cached_property
    def fields(self) -> Mapping[int, _Field]:
        """By tag.  Not made before there is one: messages may contain their own like."""
        fields = {}
        for field in self._descriptor.fields:
            inner = field.message_type
            has_length = field.type in (
                *(FieldDescriptor.TYPE_MESSAGE, FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_STRING),
            )
            is_repeated = isinstance(field.default_value, list)
            assert has_length or not is_repeated, "numbers would be packed, and no answer has many of them"
            fields[field.number << 3 | (_LENGTH if has_length else 0)] = _Field(
                f'"{field.name}":',
                is_repeated,
                is_repeated or inner is not None or field.containing_oneof is not None,
                None if inner is None else Shape(inner),
                _text_of(field) if inner is None else None,
            )
        return fields


def _text_of(field: FieldDescriptor) -> Callable[[Any], str]:
    if field.enum_type is not None:
        names = {value.number: f'"{value.name}"' for value in field.enum_type.values}
        return lambda number: names.get(number, str(_signed(number)))
    return _TEXTS[field.type]


def _signed(number: int) -> int:
    return number - (number >> 63 << 64)


_TEXTS: Final[Mapping[int, Callable[[Any], str]]] = MappingProxyType(
    {
        FieldDescriptor.TYPE_INT64: lambda number: f'"{_signed(number)}"',
        FieldDescriptor.TYPE_UINT64: lambda number: f'"{number}"',
        FieldDescriptor.TYPE_INT32: lambda number: str(_signed(number)),
        FieldDescriptor.TYPE_UINT32: str,
        FieldDescriptor.TYPE_BOOL: lambda number: "true" if number else "false",
        FieldDescriptor.TYPE_BYTES: lambda data: f'"{b2a_base64(data, newline=False).decode()}"',
        FieldDescriptor.TYPE_STRING: lambda data: json.dumps(data.decode("utf-8", "replace"), ensure_ascii=False),
    }
)


def write(shape: Shape, window: MessageWindow, before: str = "", behind: str = "") -> Iterator[bytes]:
    """In pieces, with this text around it."""
    gathered = [before]
    size = 0
    for part in _write(shape, window, 0, window.size_bytes):
        gathered.append(part)
        size += len(part)
        if size >= PIECE_CHARACTERS or len(gathered) >= PIECE_FIELDS:
            yield "".join(gathered).encode()
            gathered.clear()
            size = 0
    gathered.append(behind)
    yield "".join(gathered).encode()


def _write(shape: Shape, window: MessageWindow, at: int, end: int) -> Iterator[str]:
    """One field at a time."""
    fields = shape.fields
    before, listed = "{", 0
    while at < end:
        if at + _FIELD_HEAD_BYTES > window.end < window.size_bytes:
            window.move(at, at + _FIELD_HEAD_BYTES)
        data, offset = window.data, at - window.start
        tag, value = data[offset], data[offset + 1]
        if tag < 0x80 and value < 0x80:
            at += 2  # the most
        else:
            tag, offset = _varint(data, offset)
            value, offset = _varint(data, offset)
            at = window.start + offset
        start = at
        if tag & 7 == _LENGTH:
            at += value
        field = fields.get(tag)
        if field is None or not (value or field.shows_default):
            continue
        if tag == listed:
            opening = ","
        else:
            opening = f"{']' if listed else ''}{before}{field.head}{'[' if field.is_repeated else ''}"
            before, listed = ",", tag if field.is_repeated else 0
        if field.shape is not None:
            yield opening
            yield from _write(field.shape, window, start, at)
        elif field.text is not None:
            if at > window.end:
                window.move(start, at)
            offset = start - window.start
            yield opening + field.text(window.data[offset : offset + value] if tag & 7 == _LENGTH else value)
    yield "]}" if listed else "{}" if before == "{" else "}"


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """The number, and where it ends."""
    number = data[at]
    at += 1
    if number < 0x80:
        return number, at
    number &= 0x7F
    shift = 7
    while True:
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, at
        shift += 7
