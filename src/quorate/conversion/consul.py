"""Converts snapshots of the Consul store. Most rows only ever gained trailing fields with defaults."""

from __future__ import annotations

from collections.abc import Iterator
from types import MappingProxyType
from typing import Final

import msgspec

from quorate.conversion.source import Source

_TEMPLATES_POSITIONS: Final = MappingProxyType({b"at": 7, b"ar": 6})
"""The position at which tokens and roles gained their templated policies, by the prefix of the row's key."""


def convert_snapshot(chunks: Iterator[bytes], source: Source) -> Iterator[bytes]:
    """Give the tokens and roles of formats up to 9 an empty list of templated policies."""
    yield next(chunks, b"")
    if source.format > 9:
        yield from chunks
        return
    for chunk in chunks:
        tag, rows = msgspec.msgpack.decode(chunk, type=tuple[int, list[tuple[bytes, int, bytes]]])
        for number, (key, index, data) in enumerate(rows):
            if position := _TEMPLATES_POSITIONS.get(key[:2]):
                fields = msgspec.msgpack.decode(data, type=list[object])
                fields.insert(position, [])
                rows[number] = key, index, msgspec.msgpack.encode(fields)
        yield msgspec.msgpack.encode((tag, rows))
