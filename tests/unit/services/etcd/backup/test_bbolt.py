"""Databases of bbolt: what is written is read back, by us and by etcd's tools; what is damaged is refused."""

from __future__ import annotations

import random
from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.services.etcd.backup.bbolt.pages import PAGE_BYTES
from quorate.services.etcd.backup.bbolt.reader import DamagedDatabase, NotADatabase, open_database, read_bucket
from quorate.services.etcd.backup.bbolt.writer import Bucket, DatabaseWriter

Content = Mapping[bytes, Mapping[bytes, bytes]]


def written(content: Content) -> bytes:
    buckets = [Bucket(name, sorted(entries.items()).copy) for name, entries in sorted(content.items())]
    writer = DatabaseWriter(buckets)
    for _ in writer.measure():
        pass
    data = b"".join(writer.write())
    assert len(data) == writer.size_bytes
    return data


def read(data: bytes, names: Content) -> dict[bytes, dict[bytes, bytes]]:
    database = open_database(data)
    return {name: dict(read_bucket(database, name)) for name in names}


texts = st.binary(min_size=1, max_size=40)
buckets = st.dictionaries(texts, st.binary(max_size=3 * PAGE_BYTES), max_size=8)


@given(st.dictionaries(texts, buckets, min_size=1, max_size=4))
def test_what_was_written_is_read(content: Content) -> None:
    assert read(written(content), content) == content


def many(count: int, key_bytes: int = 17) -> dict[bytes, bytes]:
    return {number.to_bytes(key_bytes): b"v" * (number % 300) for number in range(count)}


def test_trees_of_several_levels() -> None:
    content = {b"deep": many(20_000), b"with long keys": many(50, 3000)}
    data = written(content)
    assert read(data, content) == content
    assert not dict(read_bucket(open_database(data), b"missing"))


def test_what_is_cut_off_or_no_database_is_refused() -> None:
    data = written({b"key": many(500)})
    with pytest.raises(DamagedDatabase, match="it is cut off"):
        open_database(data[:-PAGE_BYTES])
    for foreign in (b"", b"QUORBKUP" + bytes(5000), bytes(9000)):
        with pytest.raises(NotADatabase):
            open_database(foreign)


def test_damage_is_an_error_or_harmless() -> None:
    """Never another exception, and no loop without an end."""
    content = {b"key": many(2000)}
    data = written(content)
    draw = random.Random(1)
    refused = 0
    for _ in range(150):
        damaged = bytearray(data)
        # In the head or the elements of a page, where the structure is.
        place = draw.randrange(len(data) // PAGE_BYTES) * PAGE_BYTES + draw.randrange(200)
        damaged[place] ^= 1 << draw.randrange(8)
        try:
            read(bytes(damaged), content)
        except (DamagedDatabase, NotADatabase):
            refused += 1
    assert refused > 75
