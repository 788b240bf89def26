"""Converts a JSON request to its protobuf message, accepting the same input as etcd 3.5.

`google.protobuf.json_format` is not used, because it accepts and rejects different input than Go's `jsonpb`. `jsonpb`
accepts both the proto name and the JSON name of a field, and ignores unknown fields and everything after the first
value. Clients also see its error messages, so this module reproduces them.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from types import MappingProxyType
from typing import Any, Final, NamedTuple, NoReturn, TypeVar

from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor
from google.protobuf.message import EncodeError, Message

M = TypeVar("M", bound=Message)

MAX_ELEMENTS: Final = 20_000
"""Limit on the objects, arrays and their members in one request, which take about 30 ms to convert. The largest allowed
transaction has half as many.
"""
TOO_DEEP_MESSAGE: Final = "the request is nested too deeply"

_NON_DELIMITER_BYTES: Final = bytes(byte for byte in range(256) if byte not in b",{[")
_WHITESPACE: Final = re.compile(r"[ \t\n\r]*")
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)")
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/\r\n]")


class InvalidJsonError(ValueError):
    """The input is not valid JSON, or does not match the expected message type."""


_GO_ERROR_CONTEXT: Final = MappingProxyType(
    {
        "Expecting value": "looking for beginning of value",
        "Expecting property name enclosed in double quotes": "looking for beginning of object key string",
        "Expecting ':' delimiter": "after object key",
    }
)
"""Maps the error messages of Python's JSON decoder to Go's wording."""


def _invalid_character_message(character: str, context: str) -> str:
    """Return Go's error message for an unexpected character, which quotes only the character's first byte."""
    byte = chr(character.encode()[0])
    quoted = r"'\''" if byte == "'" else repr(byte)
    return f"invalid character {quoted} {context}"


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(_invalid_character_message(name[0], _GO_ERROR_CONTEXT["Expecting value"]))


_decoder: Final = json.JSONDecoder(parse_constant=_reject_constant)


def count_elements(body: bytes) -> int:
    """Estimate the number of JSON elements in `body`. Commas and brackets inside strings make it an overestimate."""
    return len(body.translate(None, _NON_DELIMITER_BYTES))


def parse_values(body: bytes) -> Iterator[object]:
    """Yield the consecutive JSON values in `body`. Raises `InvalidJsonError` at a syntax error."""
    text = body.decode("utf-8", "replace")
    end = _WHITESPACE.match(text).end()  # type: ignore[union-attr]  # the pattern also matches the empty string
    while end < len(text):
        try:
            value, end = _decoder.raw_decode(text, end)
        except json.JSONDecodeError as error:
            if error.msg.startswith("Unterminated") or _WHITESPACE.fullmatch(text, error.pos):
                raise InvalidJsonError("unexpected EOF") from None
            raise InvalidJsonError(
                _invalid_character_message(text[error.pos], _GO_ERROR_CONTEXT.get(error.msg, f"({error.msg})"))
            ) from None
        except RecursionError:
            raise InvalidJsonError(TOO_DEEP_MESSAGE) from None
        except ValueError as error:
            raise InvalidJsonError(str(error)) from None
        yield value
        end = _WHITESPACE.match(text, end).end()  # type: ignore[union-attr]


def to_protobuf(message_type: type[Message], value: object) -> bytes:
    """Return the JSON `value` as a serialized `message_type`. Raises `InvalidJsonError` if it does not match."""
    message = message_type()
    try:
        _populate(message, value)
        return message.SerializeToString()
    except (EncodeError, RecursionError) as error:
        raise InvalidJsonError(TOO_DEEP_MESSAGE) from error


class _FieldDecoder(NamedTuple):
    """Describes how to set one protobuf field from a JSON value."""

    number: int
    name: str
    json_name: str
    is_repeated: bool
    convert: Callable[[Any], object] | None
    """Converts a JSON value to the field's type. None if the field is a nested message."""


@cache
def _fields_of(descriptor: Descriptor) -> Mapping[str, _FieldDecoder]:
    """Return the fields of a message type, keyed by both their proto name and their JSON name."""
    fields: dict[str, _FieldDecoder] = {}
    for field in descriptor.fields:
        # A repeated field has a list as its default value. This test works with every version of the protobuf library.
        is_repeated = isinstance(field.default_value, list)
        entry = _FieldDecoder(field.number, field.name, field.json_name, is_repeated, _converter_for(field))
        fields |= {field.name: entry, field.json_name: entry}
    return MappingProxyType(fields)


def _converter_for(field: FieldDescriptor) -> Callable[[Any], object] | None:
    if field.type == FieldDescriptor.TYPE_MESSAGE:
        return None
    if field.enum_type is not None:
        return _enum_converter(field.enum_type)
    return {
        FieldDescriptor.TYPE_BOOL: lambda value: _expect_type(value, bool, "bool"),
        FieldDescriptor.TYPE_STRING: _convert_string,
        FieldDescriptor.TYPE_BYTES: _convert_bytes,
        FieldDescriptor.TYPE_INT64: lambda value: _convert_integer(value, "int64", range(-(1 << 63), 1 << 63)),
        FieldDescriptor.TYPE_UINT64: lambda value: _convert_integer(value, "uint64", range(1 << 64)),
        FieldDescriptor.TYPE_INT32: lambda value: _convert_integer(value, "int32", range(-(1 << 31), 1 << 31)),
        FieldDescriptor.TYPE_UINT32: lambda value: _convert_integer(value, "uint32", range(1 << 32)),
    }[field.type]


def _populate(message: Message, value: object) -> None:
    """Set the fields of `message` from the JSON object `value`."""
    if value is None:
        return
    if not isinstance(value, dict):
        _raise_type_mismatch(value, "map[string]json.RawMessage")
    fields = _fields_of(message.DESCRIPTOR)
    present = {fields[name].number: fields[name] for name in value if name in fields}
    # Fields are set in order of their numbers, so the last member of a oneof wins.
    for number in sorted(present):
        field = present[number]
        field_value = value.get(field.json_name, value.get(field.name))
        if field_value is None:
            continue
        if field.is_repeated:
            items = getattr(message, field.name)
            for item in _expect_type(field_value, list, "[]json.RawMessage"):
                if field.convert is None:
                    _populate(items.add(), item)
                else:
                    items.append(field.convert(item))
        elif field.convert is None:
            submessage = getattr(message, field.name)
            submessage.SetInParent()
            _populate(submessage, field_value)
        else:
            setattr(message, field.name, field.convert(field_value))


# --- values ------------------------------------------------------------------------------------------


def _raise_type_mismatch(value: object, go_type: str) -> NoReturn:
    """Raise `InvalidJsonError` with Go's message for a value of the wrong type."""
    json_type = {bool: "bool", str: "string", list: "array", dict: "object"}.get(type(value), "number")
    if json_type == "number" and go_type.startswith(("int", "uint", "protoreflect")):
        json_type += f" {value}"
    raise InvalidJsonError(f"json: cannot unmarshal {json_type} into Go value of type {go_type}")


def _expect_type(value: object, expected_type: type[Any], go_type: str) -> Any:
    if type(value) is not expected_type:
        _raise_type_mismatch(value, go_type)
    return value


def _convert_string(value: object) -> str:
    text: str = _expect_type(value, str, "string")
    return text.encode("utf-8", "replace").decode()  # replaces unpaired surrogates


def _convert_bytes(value: object) -> bytes:
    if isinstance(value, list):
        return bytes([_convert_integer(item, "uint8", range(256)) for item in value])
    text: str = _expect_type(value, str, "[]uint8")
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        unwrapped = text.replace("\r", "").replace("\n", "")
        if unwrapped != text:
            return _convert_bytes(unwrapped)
        invalid = _NOT_BASE64.search(text.rstrip("="))
        offset = invalid.start() if invalid is not None else len(text) // 4 * 4
        raise InvalidJsonError(f"illegal base64 data at input byte {offset}") from None


def _convert_integer(value: object, go_type: str, allowed: range) -> int:
    """Convert a JSON number or decimal string. Clients send strings because JavaScript numbers cannot hold 64 bits."""
    if isinstance(value, str):
        if not _NUMBER.fullmatch(value) or len(value) > 20:
            reason = _invalid_character_message(value[0], _GO_ERROR_CONTEXT["Expecting value"]) if value else ""
            raise InvalidJsonError(reason or "unexpected end of JSON input")
        value = int(value)
    if type(value) is not int or value not in allowed:
        _raise_type_mismatch(value, go_type)
    return value


def _enum_converter(enum_type: EnumDescriptor) -> Callable[[object], int]:
    numbers = {value.name: value.number for value in enum_type.values}
    name = f"etcdserverpb.{enum_type.full_name.removeprefix(f'{enum_type.file.package}.')}"

    def convert(value: object) -> int:
        if not isinstance(value, str):
            return _convert_integer(value, "protoreflect.EnumNumber", range(-(1 << 31), 1 << 31))
        if value not in numbers:
            raise InvalidJsonError(f'unknown value "\\"{value}\\"" for enum {name}')
        return numbers[value]

    return convert
