"""The JSON of a request becomes its message, as in etcd 3.5.

Not by `google.protobuf.json_format`: what that takes and refuses is not what Go's `jsonpb` does.  That one takes fields
by either of their names, passes over unknown ones, and over all that follows the first value.  Its clients also see
its words for what they got wrong.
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
"""Objects, lists and what is in them: some 30 ms.  A transaction as large as any that is taken has half of that."""
TOO_DEEP: Final = "the request is nested too deeply"

_NO_ELEMENT: Final = bytes(byte for byte in range(256) if byte not in b",{[")
_BLANKS: Final = re.compile(r"[ \t\n\r]*")
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)")
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/\r\n]")


class Unreadable(ValueError):
    """The JSON is none, or not that of such a message."""


_WHERE: Final = MappingProxyType(
    {
        "Expecting value": "looking for beginning of value",
        "Expecting property name enclosed in double quotes": "looking for beginning of object key string",
        "Expecting ':' delimiter": "after object key",
    }
)
"""What Go says where Python's decoder says this."""


def _invalid(character: str, where: str) -> str:
    """In Go's words, which name the first byte of the character."""
    byte = chr(character.encode()[0])
    shown = r"'\''" if byte == "'" else repr(byte)
    return f"invalid character {shown} {where}"


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(_invalid(name[0], _WHERE["Expecting value"]))


_decoder: Final = json.JSONDecoder(parse_constant=_refuse_constant)


def count_elements(body: bytes) -> int:
    """Or a few more: text may have commas, too."""
    return len(body.translate(None, _NO_ELEMENT))


def values_of(body: bytes) -> Iterator[object]:
    """One JSON value after another.  Raises Unreadable."""
    text = body.decode("utf-8", "replace")
    end = _BLANKS.match(text).end()  # type: ignore[union-attr]  # it matches nothing, too
    while end < len(text):
        try:
            value, end = _decoder.raw_decode(text, end)
        except json.JSONDecodeError as error:
            if error.msg.startswith("Unterminated") or _BLANKS.fullmatch(text, error.pos):
                raise Unreadable("unexpected EOF") from None
            raise Unreadable(_invalid(text[error.pos], _WHERE.get(error.msg, f"({error.msg})"))) from None
        except RecursionError:
            raise Unreadable(TOO_DEEP) from None
        except ValueError as error:
            raise Unreadable(str(error)) from None
        yield value
        end = _BLANKS.match(text, end).end()  # type: ignore[union-attr]


def encode(kind: type[Message], value: object) -> bytes:
    """A message of this kind in protobuf's form.  Raises Unreadable."""
    message = kind()
    try:
        _fill(message, value)
        return message.SerializeToString()
    except (EncodeError, RecursionError) as error:
        raise Unreadable(TOO_DEEP) from error


class _Field(NamedTuple):
    number: int
    name: str
    json_name: str
    is_repeated: bool
    take: Callable[[Any], object] | None
    """None for a message."""


@cache
def _fields_of(descriptor: Descriptor) -> Mapping[str, _Field]:
    """By both names."""
    fields: dict[str, _Field] = {}
    for field in descriptor.fields:
        # What a repeated field is without a value is a list, by every version of the library.
        is_repeated = isinstance(field.default_value, list)
        known = _Field(field.number, field.name, field.json_name, is_repeated, _taker_of(field))
        fields |= {field.name: known, field.json_name: known}
    return MappingProxyType(fields)


def _taker_of(field: FieldDescriptor) -> Callable[[Any], object] | None:
    if field.type == FieldDescriptor.TYPE_MESSAGE:
        return None
    if field.enum_type is not None:
        return _taker_of_enum(field.enum_type)
    return {
        FieldDescriptor.TYPE_BOOL: lambda value: _expect(value, bool, "bool"),
        FieldDescriptor.TYPE_STRING: _take_text,
        FieldDescriptor.TYPE_BYTES: _take_bytes,
        FieldDescriptor.TYPE_INT64: lambda value: _take_integer(value, "int64", range(-(1 << 63), 1 << 63)),
        FieldDescriptor.TYPE_UINT64: lambda value: _take_integer(value, "uint64", range(1 << 64)),
        FieldDescriptor.TYPE_INT32: lambda value: _take_integer(value, "int32", range(-(1 << 31), 1 << 31)),
        FieldDescriptor.TYPE_UINT32: lambda value: _take_integer(value, "uint32", range(1 << 32)),
    }[field.type]


def _fill(message: Message, value: object) -> None:
    if value is None:
        return
    if not isinstance(value, dict):
        _refuse(value, "map[string]json.RawMessage")
    fields = _fields_of(message.DESCRIPTOR)
    wanted = {fields[name].number: fields[name] for name in value if name in fields}
    # In their order: of several that exclude each other the last one is there.
    for number in sorted(wanted):
        field = wanted[number]
        given = value.get(field.json_name, value.get(field.name))
        if given is None:
            continue
        if field.is_repeated:
            items = getattr(message, field.name)
            for item in _expect(given, list, "[]json.RawMessage"):
                if field.take is None:
                    _fill(items.add(), item)
                else:
                    items.append(field.take(item))
        elif field.take is None:
            part = getattr(message, field.name)
            part.SetInParent()
            _fill(part, given)
        else:
            setattr(message, field.name, field.take(given))


# --- values ------------------------------------------------------------------------------------------


def _refuse(value: object, kind: str) -> NoReturn:
    """In Go's words."""
    given = {bool: "bool", str: "string", list: "array", dict: "object"}.get(type(value), "number")
    if given == "number" and kind.startswith(("int", "uint", "protoreflect")):
        given += f" {value}"
    raise Unreadable(f"json: cannot unmarshal {given} into Go value of type {kind}")


def _expect(value: object, wanted: type[Any], kind: str) -> Any:
    if type(value) is not wanted:
        _refuse(value, kind)
    return value


def _take_text(value: object) -> str:
    text: str = _expect(value, str, "string")
    return text.encode("utf-8", "replace").decode()  # half of a surrogate pair is no character


def _take_bytes(value: object) -> bytes:
    if isinstance(value, list):
        return bytes([_take_integer(item, "uint8", range(256)) for item in value])
    text: str = _expect(value, str, "[]uint8")
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        plain = text.replace("\r", "").replace("\n", "")
        if plain != text:
            return _take_bytes(plain)
        wrong = _NOT_BASE64.search(text.rstrip("="))
        place = wrong.start() if wrong is not None else len(text) // 4 * 4
        raise Unreadable(f"illegal base64 data at input byte {place}") from None


def _take_integer(value: object, kind: str, allowed: range) -> int:
    """A string stands for the number in it: 64 bits are more than JavaScript's numbers have."""
    if isinstance(value, str):
        if not _NUMBER.fullmatch(value) or len(value) > 20:
            why = _invalid(value[0], _WHERE["Expecting value"]) if value else ""
            raise Unreadable(why or "unexpected end of JSON input")
        value = int(value)
    if type(value) is not int or value not in allowed:
        _refuse(value, kind)
    return value


def _taker_of_enum(kind: EnumDescriptor) -> Callable[[object], int]:
    numbers = {value.name: value.number for value in kind.values}
    name = f"etcdserverpb.{kind.full_name.removeprefix(f'{kind.file.package}.')}"

    def take(value: object) -> int:
        if not isinstance(value, str):
            return _take_integer(value, "protoreflect.EnumNumber", range(-(1 << 31), 1 << 31))
        if value not in numbers:
            raise Unreadable(f'unknown value "\\"{value}\\"" for enum {name}')
        return numbers[value]

    return take
