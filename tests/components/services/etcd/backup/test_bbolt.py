"""Tests for the bbolt reader and writer: databases round-trip, and corrupt files are rejected."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.services.etcd.backup.bbolt.pages import PAGE_BYTES
from quorate.services.etcd.backup.bbolt.reader import (
    CorruptDatabaseError,
    NotADatabaseError,
    open_database,
    read_bucket,
)
from tests.support.etcd.bbolt_files import Content, make_entries, write_database


def read_database(data: bytes, names: Content) -> dict[bytes, dict[bytes, bytes]]:
    database = open_database(data)
    return {name: dict(read_bucket(database, name)) for name in names}


names_strategy = st.binary(min_size=1, max_size=40)
buckets = st.dictionaries(names_strategy, st.binary(max_size=3 * PAGE_BYTES), max_size=8)


@given(st.dictionaries(names_strategy, buckets, min_size=1, max_size=4))
def test_database_round_trips(content: Content) -> None:
    assert read_database(write_database(content), content) == content


def test_multi_level_trees_round_trip() -> None:
    content = {b"deep": make_entries(20_000), b"with long keys": make_entries(50, 3000)}
    data = write_database(content)
    assert read_database(data, content) == content
    assert not dict(read_bucket(open_database(data), b"missing"))


def test_truncated_and_foreign_files_are_rejected() -> None:
    data = write_database({b"key": make_entries(500)})
    with pytest.raises(CorruptDatabaseError, match="the file is truncated"):
        open_database(data[:-PAGE_BYTES])
    for foreign in (b"", b"QUORBKUP" + bytes(5000), bytes(9000)):
        with pytest.raises(NotADatabaseError):
            open_database(foreign)


@pytest.mark.integration
def test_bit_flip_is_either_detected_or_harmless() -> None:
    """Corruption must never cause an unexpected exception or an infinite loop."""
    content = {b"key": make_entries(2000)}
    data = write_database(content)
    rng = random.Random(1)
    rejected = 0
    for _ in range(150):
        corrupted = bytearray(data)
        # Flip a bit in a page's header or element table, which define its structure.
        offset = rng.randrange(len(data) // PAGE_BYTES) * PAGE_BYTES + rng.randrange(200)
        corrupted[offset] ^= 1 << rng.randrange(8)
        try:
            read_database(bytes(corrupted), content)
        except CorruptDatabaseError, NotADatabaseError:
            rejected += 1
    assert rejected > 75
