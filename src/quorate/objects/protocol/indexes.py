"""Encodes indexed values so that their bytes sort as the values do, and attaches them to encoded states.

An object's *entries* map the id of each index to the encoded value of its field. The worker appends them to the state,
so every commit, snapshot, backup and slot move carries them, and they can never describe another state. A node reads
them without user code, at a cost that does not depend on the size of the state.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from types import MappingProxyType
from typing import Any, Final, Literal, TypeAlias

import msgspec

MAX_INDEXES: Final = 16
MAX_IN_VALUES: Final = 100
MAX_VALUE_BYTES: Final = 1024
"""The limit for a value in a query. An entry keeps one byte more, so it compares correctly with every such value."""

INDEXED_HEADER: Final = b"\x95"
"""Starts a state with entries. They are the fifth element of its MessagePack array, and end with their own length."""
NULL: Final = b"n"
NOT_NULL: Final = b"v"
"""The first byte of every other value. No encoded value contains a zero byte."""
AFTER_VALUES: Final = b"w"

COUNT_PATH: Final = "/-/count"
"""Precedes the path of a listing to count its objects. A query parameter would clash with fields named `count`."""
PAGING_PARAMETERS: Final = ("after", "limit", "order_by", "prefix", "cursor")
"""The query parameters of a listing that are not conditions. A field with such a name needs the operator `eq`."""
OPERATORS: Final = MappingProxyType(
    {
        "eq": "equals this value",
        "in": "equals one of the values in this JSON array",
        "gt": "is greater than this value",
        "gte": "is at least this value",
        "lt": "is less than this value",
        "lte": "is at most this value",
        "prefix": "starts with this text",
        "null": "is null (`true`) or is not (`false`)",
    }
)

ValueKind: TypeAlias = Literal["string", "number", "boolean", "date", "date-time", "uuid"]
"""The name of a type or of a string format in JSON Schema."""

_EXPONENT_BIAS: Final = 0x4040404040404040
_INVERTED: Final = bytes(range(255, -1, -1))
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_decode_entries: Final = msgspec.msgpack.Decoder(dict[str, bytes]).decode


class Index(msgspec.Struct, frozen=True, gc=False):
    """The index of one field."""

    id: str
    """The field, the kind and the version to which `__upgrade__` converts the values. That is 1 without one."""
    kind: ValueKind

    def encode(self, value: Any) -> bytes:
        if isinstance(value, enum.Enum):
            value = value.value
        if value is None:
            return NULL
        data = _ENCODERS[self.kind](value)[: MAX_VALUE_BYTES + 1]
        return NOT_NULL + data.replace(b"\1", b"\1\2").replace(b"\0", b"\1\1")

    def encode_json(self, data: bytes) -> bytes:
        """Encode a field's JSON. A number field may hold a bool, and a date field a datetime. Raises `ValueError`."""
        if data == b"null" or (self.kind == "number" and data in (b"true", b"false")):
            return self.encode(msgspec.json.decode(data))
        text = msgspec.json.decode(data) if data.startswith(b'"') else data.decode()
        return self.encode_text(text.partition("T")[0] if self.kind == "date" else text)

    def encode_text(self, text: str) -> bytes:
        """Encode a value that is written as in JSON, but without quotes. Raises `ValueError`."""
        try:
            return self.encode(_PARSERS[self.kind](text))
        except ValueError, ArithmeticError:
            raise ValueError(f"expected a {self.kind}, not {text[:80]!r}") from None


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Requires that an object's encoded value in an index is in [start, end)."""

    index_id: str
    start: bytes = NULL
    end: bytes = AFTER_VALUES
    values: tuple[bytes, ...] | None = None
    """If set, the value must also be one of these, which are sorted and within the range."""

    @property
    def is_equality(self) -> bool:
        """Whether each of the `ranges` holds a single value, so that its entries are sorted by key."""
        return self.values is not None or self.end == self.start + b"\1"

    def ranges(self) -> list[tuple[bytes, bytes]]:
        """Return the sorted ranges of the index entries that match."""
        return [(self.start, self.end)] if self.values is None else [(value, value + b"\1") for value in self.values]

    def matches(self, value: bytes) -> bool:
        return self.start <= value < self.end if self.values is None else value in self.values

    def intersect(self, other: Condition) -> Condition:
        """Return the condition that holds if this one and another on the same index both do."""
        values = other.values if self.values is None else self.values
        if values is not None:
            values = tuple([value for value in values if self.matches(value) and other.matches(value)])
        return Condition(self.index_id, max(self.start, other.start), min(self.end, other.end), values)


class Query(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Selects and orders the objects of one class.

    An object's *position* in the order is its encoded value, or the class name if the order is by key, followed by a
    zero byte and the key.
    """

    type_name: str
    conditions: tuple[Condition, ...] = ()
    order: Condition | None = None
    """The one of `conditions` by whose index the objects are ordered, or None to order them by key."""
    is_descending: bool = False
    key_prefix: bytes = b""

    def key_range(self) -> tuple[bytes, bytes]:
        """Return the range of the row keys that can match."""
        start = f"{self.type_name}\0".encode() + self.key_prefix
        return start, start + b"\xff"

    def range_after(self, position: bytes) -> tuple[bytes, bytes]:
        """Return the range of the positions that follow this one in the query's order, or of all if it is empty."""
        start, end = self.key_range() if self.order is None else (self.order.start, self.order.end)
        if not position:
            return start, end
        return (start, min(end, position)) if self.is_descending else (max(start, position + b"\0"), end)

    def position(self, key: bytes, entries: Mapping[str, bytes]) -> bytes | None:
        """Return the position of the object with this key and these entries, or None if it does not match."""
        for condition in self.conditions:
            if not condition.matches(entries[condition.index_id]):
                return None
        head = self.type_name.encode() if self.order is None else entries[self.order.index_id]
        return head + b"\0" + key if key.startswith(self.key_prefix) else None


def upgraded_version(index_id: str) -> int:
    """Return the class version below which an object's value in this index is a result of `__upgrade__`."""
    return int(index_id.rpartition(" ")[2])


def key_at(position: bytes) -> bytes:
    """Return the object's key in a position."""
    return position.partition(b"\0")[2]


def encoded_entries(state: bytes | None) -> bytes:
    """Return the entries of a state as MessagePack, or empty bytes if it has none."""
    if state is None or state[:1] != INDEXED_HEADER:
        return b""
    return state[-2 - int.from_bytes(state[-2:]) : -2]


def decode_entries(encoded: bytes) -> dict[str, bytes]:
    """Decode the result of `encoded_entries`. It never raises, because a store accepts any bytes as a state."""
    try:
        return _decode_entries(encoded) if encoded else {}
    except msgspec.MsgspecError:
        return {}


def with_entries(state: bytes, encoded: bytes) -> bytes:
    """Return a state with the same fields, and with these encoded entries in place of any that it has."""
    if state[:1] == INDEXED_HEADER:
        elements = state[1 : -5 - int.from_bytes(state[-2:])]
    else:
        elements = state[1:] if state[0] == 0x94 else state[1:] + b"\x90"  # The fourth element defaults to [].
    if not encoded:
        return b"\x94" + elements
    size = len(encoded)
    return b"".join((INDEXED_HEADER, elements, b"\xc5", (size + 2).to_bytes(2), encoded, size.to_bytes(2)))


def _encode_number(value: float | Decimal) -> bytes:
    """Encode the sign, the exponent and the decimal digits, so that 3, 3.0 and Decimal("3.00") are equal."""
    number = Decimal(float.__repr__(value) if isinstance(value, float) else value)
    if not number.is_finite():
        return b"6" if number.is_nan() else b"1" if number < 0 else b"5"
    if not number:
        return b"3"
    digits = f"{number:e}".partition("e")[0].replace(".", "").strip("-0")
    magnitude = (_EXPONENT_BIAS + number.adjusted()).to_bytes(8) + digits.encode()
    return b"4" + magnitude if number > 0 else b"2" + magnitude.translate(_INVERTED) + b"\xff"


def _encode_datetime(value: datetime) -> bytes:
    """Encode the instant. A value without a time zone counts as UTC."""
    instant = value.replace(tzinfo=UTC) if value.utcoffset() is None else value
    return ((instant - _EPOCH) // timedelta(microseconds=1) + (1 << 62)).to_bytes(8)


def _encode_uuid(value: object) -> bytes:
    """Encode a UUID or its text. The store imports this module, so it must not import `uuid`, which has randomness."""
    if len(data := bytes.fromhex(str(value).replace("-", ""))) != 16:
        raise ValueError("a UUID has 16 bytes")
    return data


_ENCODERS: Final[Mapping[ValueKind, Callable[[Any], bytes]]] = MappingProxyType(
    {
        "string": str.encode,
        "number": _encode_number,
        "boolean": lambda value: b"1" if value else b"0",
        "date": lambda value: value.toordinal().to_bytes(3),
        "date-time": _encode_datetime,
        "uuid": _encode_uuid,
    }
)
_PARSERS: Final[Mapping[ValueKind, Callable[[str], Any]]] = MappingProxyType(
    {
        "string": str,
        "number": Decimal,
        "boolean": lambda text: ("false", "true").index(text.lower()),
        "date": date.fromisoformat,
        "date-time": lambda text: datetime.fromisoformat(text.partition("[")[0]),
        "uuid": str,
    }
)
