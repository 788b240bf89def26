"""Builds bbolt database files."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.services.etcd.backup.bbolt.writer import Bucket, DatabaseWriter

Content = Mapping[bytes, Mapping[bytes, bytes]]


def write_database(content: Content) -> bytes:
    buckets = [Bucket(name, sorted(entries.items()).copy) for name, entries in sorted(content.items())]
    writer = DatabaseWriter(buckets)
    for _ in writer.measure():
        pass
    data = b"".join(writer.write())
    assert len(data) == writer.size_bytes
    return data


def make_entries(count: int, key_bytes: int = 17) -> dict[bytes, bytes]:
    return {number.to_bytes(key_bytes): b"v" * (number % 300) for number in range(count)}
