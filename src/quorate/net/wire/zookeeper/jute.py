"""Reads and writes Jute, ZooKeeper's wire encoding of big-endian integers and length-prefixed bytes.

- An int has 4 bytes, a long 8 and a boolean 1. Any nonzero boolean is true.
- A buffer or ustring is an int length followed by that many bytes. A length of -1 means null.
- A vector is an int count followed by that many items. A count of -1 means null.

Strings remain UTF-8 `bytes` throughout this package, because paths are compared, split and stored far more often than
they are displayed. As in ZooKeeper, trailing bytes after a record are ignored, because newer clients append fields.

Source: zookeeper-jute (BinaryInputArchive, BinaryOutputArchive) of ZooKeeper 3.8.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from struct import error as struct_error
from typing import Final

_INT: Final = Struct(">i")
_LONG: Final = Struct(">q")

NULL: Final = b"\xff\xff\xff\xff"
"""The encoding of a null buffer, string or vector."""


class JuteError(ValueError):
    """Raised when received bytes are not a valid encoding of the expected Jute record."""


class JuteReader:
    """Decodes fields in Jute, ZooKeeper's wire encoding, sequentially from a byte string, starting at `offset`.

    The read methods raise `JuteError` if the data is truncated or invalid. Their `field` argument names the field in
    the error message.
    """

    __slots__ = ("data", "offset")

    def __init__(self, data: bytes, offset: int = 0) -> None:
        self.data = data
        self.offset = offset

    def int32(self, field: str) -> int:
        offset = self.offset
        if offset + 4 > len(self.data):
            raise self._truncated_error(field, 4)
        self.offset = offset + 4
        value: int = _INT.unpack_from(self.data, offset)[0]
        return value

    def int64(self, field: str) -> int:
        offset = self.offset
        if offset + 8 > len(self.data):
            raise self._truncated_error(field, 8)
        self.offset = offset + 8
        value: int = _LONG.unpack_from(self.data, offset)[0]
        return value

    def boolean(self, field: str) -> bool:
        offset = self.offset
        if offset >= len(self.data):
            raise self._truncated_error(field, 1)
        self.offset = offset + 1
        return self.data[offset] != 0

    def buffer(self, field: str) -> bytes | None:
        """Read a buffer or ustring. Return `None` if it is null."""
        size = self.int32(f"length of {field}")
        if size == -1:
            return None
        if size < 0:
            raise JuteError(f"length of {field}: expected -1 or more, found {size}")
        offset = self.offset
        if offset + size > len(self.data):
            raise self._truncated_error(field, size)
        self.offset = offset + size
        return self.data[offset : offset + size]

    def string(self, field: str) -> bytes:
        """Read a ustring that must not be null, and return its undecoded bytes."""
        value = self.buffer(field)
        if value is None:
            raise JuteError(f"{field}: expected a string, found null")
        return value

    def count(self, field: str, min_item_bytes: int) -> int:
        """Read the item count of a vector. A null vector counts as empty.

        The count is checked against the remaining bytes, using `min_item_bytes` as the smallest size of an item, so
        that an untrusted count cannot cause a large allocation.
        """
        count = self.int32(f"count of {field}")
        if count < -1 or count * min_item_bytes > len(self.data) - self.offset:
            remaining = len(self.data) - self.offset
            raise JuteError(f"count of {field}: expected a count that fits in {remaining} bytes, found {count}")
        return max(count, 0)

    def strings(self, field: str) -> list[bytes]:
        """Read a vector of strings, which may have hundreds of thousands of items. A null vector is read as empty."""
        values: list[bytes] = []
        count, data, offset = self.count(field, 4), self.data, self.offset
        try:
            for _ in range(count):
                start = offset + 4
                offset = start + _INT.unpack_from(data, offset)[0]
                if offset < start:
                    raise JuteError(f"{field}: expected a string, found null")
                values.append(data[start:offset])
        except struct_error:
            offset = len(data) + 1
        if offset > len(data):
            raise self._truncated_error(field, offset - self.offset)
        self.offset = offset
        return values

    def remaining(self) -> int:
        """Return the number of unread bytes."""
        return len(self.data) - self.offset

    def _truncated_error(self, field: str, size: int) -> JuteError:
        remaining = len(self.data) - self.offset
        return JuteError(f"{field}: expected {size} bytes at offset {self.offset}, found {remaining}")


def pack_buffer(value: bytes | None) -> bytes:
    """Encode a buffer or ustring. `None` is encoded as null."""
    return NULL if value is None else _INT.pack(len(value)) + value


def pack_strings(values: Iterable[bytes]) -> bytes:
    """Encode a vector of ustrings."""
    parts = [b""]
    pack = _INT.pack
    for value in values:
        parts.append(pack(len(value)))
        parts.append(value)
    parts[0] = pack(len(parts) // 2)
    return b"".join(parts)
