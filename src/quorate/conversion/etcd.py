"""Converts snapshots of the etcd store. Its commands are the clients' own requests, and have not changed."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from quorate.conversion.source import Source


def convert_snapshot(chunks: Iterator[bytes], source: Source) -> Iterator[bytes]:
    """Complete the header of the oldest build, which had no authentication, no users or roles, and no alarms."""
    first = next(chunks, b"")
    match msgspec.msgpack.decode(first):
        case [1, 1, *counters] if len(counters) == 9 and source.format == 3:
            first = msgspec.msgpack.encode([1, 1, *counters, [False, 1, 0], 0, []])
    yield first
    yield from chunks
