"""Converts the eventually consistent objects in backups of formats up to 15 to format 22.

Only the encoding of large states differs: format 22 divides them into chunks. Replicas compare hashes of the bytes, so
equal entries must have only one encoding.
"""

from __future__ import annotations

import struct
from functools import reduce
from hashlib import blake2b
from operator import xor
from typing import Any, Final

import msgspec
from msgspec.msgpack import decode, encode

from quorate.conversion.source import Source

_UPDATE, _SET_IDENTITY, _LOAD_ROWS, _SET_VIEWS = 1, 3, 4, 5
_CHUNK_COUNT: Final = 127
_MAX_SMALL_ENTRIES: Final = 128

_decode_entries: Final = msgspec.msgpack.Decoder(dict[tuple[str, int], msgspec.Raw]).decode


def convert_local_record(record: bytes, source: Source) -> bytes:
    """Convert one record of a backup."""
    if source.format >= 22:
        return record
    fields = decode(record, type=list[Any])
    if fields[:1] == [_LOAD_ROWS] and len(fields) == 5:
        fields[1] = [(key, _state(state)) for key, state in msgspec.convert(fields[1], list[tuple[bytes, bytes]])]
        return encode(fields)
    if fields[:2] == [_UPDATE, []] or fields[:1] in ([_SET_IDENTITY], [_SET_VIEWS]):
        return record
    raise ValueError("objects: a record of eventually consistent objects has an unknown layout")


def _state(state: bytes) -> bytes:
    if b"\x80" <= state[:1] <= b"\x8f" or len(entries := _decode_entries(state)) <= _MAX_SMALL_ENTRIES:
        return state
    groups: list[dict[tuple[str, int], msgspec.Raw]] = [{} for _ in range(_CHUNK_COUNT)]
    for dot in sorted(entries):
        groups[dot[1] % _CHUNK_COUNT][dot] = entries[dot]
    chunks = [*map(encode, groups)]
    state_hash = reduce(xor, [int.from_bytes(blake2b(chunk, digest_size=8).digest()) for chunk in chunks])
    return b"".join(
        [struct.pack(f">cIQ{_CHUNK_COUNT}I", b"\xc1", len(entries), state_hash, *map(len, chunks)), *chunks]
    )
