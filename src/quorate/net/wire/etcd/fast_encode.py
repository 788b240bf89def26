"""Hand-written protobuf encoding and decoding for the hot paths of the etcd store.

This module supports only the features that those messages need: field numbers 1 to 15 (one-byte tags), varints and
length-delimited fields. As in proto3, an integer field with its default value is omitted.

Source: protobuf.dev, "Encoding".
"""

from __future__ import annotations

from typing import Final

_UINT64_MASK: Final = (1 << 64) - 1
_ONE_BYTE: Final = tuple(bytes((number,)) for number in range(256))
_SHORT_VARINTS: Final = (*_ONE_BYTE[:0x80], *[bytes((low & 0x7F | 0x80, low >> 7)) for low in range(0x80, 1 << 14)])
"""The varints of one and two bytes, indexed by their value."""
_VARINT_PREFIXES: Final = tuple(bytes((low & 0x7F | 0x80, low >> 7 | 0x80)) for low in range(1 << 14))
"""The first two bytes of a varint of three or more bytes, indexed by the low 14 bits of its value. They are precomputed
because every response contains several revisions.
"""


def varint(value: int) -> bytes:
    """Encode an int64 or uint64 with seven bits per byte, least significant first. A negative value takes ten bytes."""
    if 0 <= value < 0x4000:
        return _SHORT_VARINTS[value]
    if 0 < value < 0x10000000:
        return _VARINT_PREFIXES[value & 0x3FFF] + _SHORT_VARINTS[value >> 14]
    value &= _UINT64_MASK
    return _VARINT_PREFIXES[value & 0x3FFF] + varint(value >> 14)


def varint_size(value: int) -> int:
    """Return `len(varint(value))` without encoding the value."""
    return 10 if value < 0 else (value.bit_length() + 6) // 7 or 1


def integer_field(field_number: int, value: int) -> bytes:
    """Encode an integer or boolean field. Return no bytes if the value is 0."""
    return _ONE_BYTE[field_number << 3] + varint(value) if value else b""


def bytes_field(field_number: int, value: bytes) -> bytes:
    """Encode a bytes or embedded message field. An empty value is encoded too, which marks a message as present."""
    return bytes_field_prefix(field_number, len(value)) + value


def bytes_field_prefix(field_number: int, size_bytes: int) -> bytes:
    """Return the tag and length that precede the content of a `bytes_field`."""
    return _ONE_BYTE[field_number << 3 | 2] + varint(size_bytes)


def read_two_fields(message: bytes, start: int) -> tuple[bytes, bytes] | None:
    """Return bytes fields 1 and 2 of the message at offset `start`, if it consists of exactly these two, in order.

    This is the fast path for a plain PutRequest. Return None if the message has another layout or is malformed, if the
    first field has 128 bytes or more, or if the second has 256 MiB or more. The caller must then use the full decoder,
    which makes one more copy of a large value.
    """
    try:
        if message[start] != 0x0A or message[start + 1] >= 0x80:
            return None
        first_start = start + 2
        first_end = first_start + message[start + 1]
        if message[first_end] != 0x12:
            return None
        second_size = message[first_end + 1]
        second_start = first_end + 2
        shift = 0
        while second_size >> shift >= 0x80:
            # Subtracting 1 cancels the previous byte's continuation bit, which the next seven bits overlap.
            shift += 7
            if shift > 21:
                return None
            second_size += (message[second_start] - 1) << shift
            second_start += 1
    except IndexError:
        return None
    return (
        (message[first_start:first_end], message[second_start:]) if second_start + second_size == len(message) else None
    )
