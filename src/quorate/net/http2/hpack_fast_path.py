"""An HPACK decoder (RFC 7541) with a fast path in front of the `hpack` library.

The fast path decodes what typical clients send with every request, namely indexed fields and short literals. It shares
the library's dynamic table and costs a fraction as much. From the first field that is unusual or invalid, the library
decodes the rest of the block, so its limits and errors apply.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

from hpack import Decoder, HPACKDecodingError, HPACKError, OversizedHeaderListError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

Field: TypeAlias = tuple[bytes, bytes]
"""A header field as (name, value)."""

FIELD_OVERHEAD_BYTES: Final = 32
_STATIC_TABLE: Final = HeaderTable.STATIC_TABLE
_FIRST_DYNAMIC_INDEX: Final = len(_STATIC_TABLE) + 1
_MAX_FAST_PATH_BYTES: Final = 1024
"""Longer blocks, whose indexes could expand to megabytes, go to `hpack`, which checks the list size as it decodes."""
_MAX_SIZE_UPDATES: Final = 2
"""RFC 7541, section 4.2, allows at most two dynamic table size updates at the start of a block. More would cause work
for just one byte each.
"""


def header_list_bytes(fields: Iterable[Field]) -> int:
    """Return the header list size as defined for SETTINGS_MAX_HEADER_LIST_SIZE."""
    return sum(len(name) + len(value) + FIELD_OVERHEAD_BYTES for name, value in fields)


class _CountingTable(HeaderTable):
    """An HPACK header table that counts insertions, so that cached decoding results can be invalidated."""

    def __init__(self) -> None:
        super().__init__()
        self.additions = 0

    def add(self, name: bytes, value: bytes) -> None:
        self.additions += 1
        super().add(name, value)


class HpackDecoder:
    """Decodes the HPACK header blocks of one connection into fields, in the order in which they arrive."""

    def __init__(self, max_list_bytes: int) -> None:
        self._max_list_bytes = max_list_bytes
        self._table = _CountingTable()
        self._decoder = Decoder()
        self._decoder.header_table = self._table
        self._resizes = 0

    @property
    def table_changes(self) -> int:
        """A counter that increases whenever the dynamic table changes, and with it possibly the meaning of a block."""
        return self._table.additions + self._resizes

    def decode(self, block: bytes) -> tuple[list[Field], int]:
        """Return the fields and the index of the last literal among them, or -1 if it is absent or unknown.

        Raises:
            HPACKError: The block is invalid.
            OversizedHeaderListError: The list is too large. The fast path does not check this, so the caller must check
                it too.
        """
        fields: list[Field] = []
        last_literal = -1
        start, end = 0, len(block)
        if end > _MAX_FAST_PATH_BYTES:
            return self._decode_slow_path(block, start, fields), -1
        table = self._table
        dynamic = table.dynamic_entries
        try:
            while start < end:
                first_byte = block[start]
                offset = start + 1
                if first_byte >= 0x80:
                    index, prefix_max = first_byte & 0x7F, 0x7F
                elif first_byte >= 0x40:
                    index, prefix_max = first_byte & 0x3F, 0x3F
                elif first_byte < 0x20:
                    index, prefix_max = first_byte & 0x0F, 0x0F
                else:
                    break
                if index == prefix_max:
                    next_byte = block[offset]
                    offset += 1
                    if next_byte >= 0x80:
                        break
                    index += next_byte
                if first_byte >= 0x80:
                    if not index:
                        break
                    fields.append(
                        dynamic[index - _FIRST_DYNAMIC_INDEX]
                        if index >= _FIRST_DYNAMIC_INDEX
                        else _STATIC_TABLE[index - 1]
                    )
                    start = offset
                    continue
                if index:
                    name = (
                        dynamic[index - _FIRST_DYNAMIC_INDEX]
                        if index >= _FIRST_DYNAMIC_INDEX
                        else _STATIC_TABLE[index - 1]
                    )[0]
                else:
                    name, offset = _read_string(block, offset)
                value, offset = _read_string(block, offset)
                last_literal = len(fields)
                fields.append((name, value))
                if first_byte >= 0x40:
                    table.add(name, value)
                start = offset
            else:
                return fields, last_literal
        except IndexError, HPACKError:
            pass  # `hpack` reports the error below.
        return self._decode_slow_path(block, start, fields), -1

    def _decode_slow_path(self, block: bytes, start: int, fields: list[Field]) -> list[Field]:
        """Decode the block from `start` with `hpack`, and return `fields` followed by the result."""
        size = header_list_bytes(fields)
        if size > self._max_list_bytes:
            raise OversizedHeaderListError(f"header list exceeds {self._max_list_bytes} bytes")
        if block[start] & 0xE0 == 0x20:
            if fields:
                raise HPACKDecodingError("dynamic table size update after the start of the block")
            _check_size_updates(block)
            self._resizes += 1
        self._decoder.max_header_list_size = self._max_list_bytes - size
        remaining_fields = self._decoder.decode(block[start:], raw=True)
        return fields + [(bytes(name), bytes(value)) for name, value in remaining_fields]


def _read_string(block: bytes, offset: int) -> tuple[bytes, int]:
    """Return the string literal at `offset` and the offset of its end.

    Raises:
        IndexError: The literal is truncated or too long for the fast path.
        HPACKError: Its Huffman encoding is invalid.
    """
    first_byte = block[offset]
    offset += 1
    size = first_byte & 0x7F
    if size == 0x7F:
        next_byte = block[offset]
        if next_byte >= 0x80:
            raise IndexError
        size += next_byte
        offset += 1
    end = offset + size
    if end > len(block):
        raise IndexError
    return decode_huffman(block[offset:end]) if first_byte >= 0x80 else block[offset:end], end


def _check_size_updates(block: bytes) -> None:
    """Raise `HPACKDecodingError` if the block starts with too many dynamic table size updates."""
    offset = count = 0
    while offset < len(block) and block[offset] & 0xE0 == 0x20:
        count += 1
        if count > _MAX_SIZE_UPDATES:
            raise HPACKDecodingError("too many dynamic table size updates in one block")
        if block[offset] & 0x1F == 0x1F:
            offset += 1
            while offset < len(block) and block[offset] & 0x80:
                offset += 1
        offset += 1
