"""Compares the scans of a shard's indexes with a test of every object."""

from __future__ import annotations

from unittest.mock import patch

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from quorate.objects.protocol.indexes import Condition, Query, with_entries
from quorate.services.common.table import Table
from quorate.services.objects.store import indexes
from quorate.services.objects.store.indexes import IndexTable, is_countable

VALUES = st.sampled_from([b"n", b"v1", b"v2", b"v3"])
OBJECTS = st.dictionaries(st.text("ab", min_size=1, max_size=3), st.fixed_dictionaries({"x": VALUES, "y": VALUES}))


@st.composite
def queries(draw: st.DrawFn) -> Query:
    conditions = []
    for index_id in draw(st.lists(st.sampled_from("xy"), unique=True)):
        value, values = draw(VALUES), tuple(sorted(draw(st.sets(VALUES, min_size=1))))
        choices = Condition(index_id, value), Condition(index_id, value, value + b"\1")
        conditions.append(draw(st.sampled_from([*choices, Condition(index_id, values=values)])))
    order = draw(st.sampled_from([None, *conditions]))
    return Query("c", tuple(conditions), order, draw(st.booleans()), draw(st.sampled_from([b"", b"a"])))


def store(objects: dict[str, dict[str, bytes]]) -> tuple[Table, IndexTable]:
    rows, index_table = Table(), IndexTable()
    for key, entries in objects.items():
        row_key, state = f"c\0{key}".encode(), with_entries(b"\x93\1\1\1", msgspec.msgpack.encode(entries))
        rows.put(row_key, 1, state)
        index_table.update(row_key, None, state)
    return rows, index_table


@given(OBJECTS, queries(), st.integers(1, 5), st.sampled_from([2, 1_000]))
def test_scans_find_every_match_in_order(
    objects: dict[str, dict[str, bytes]], query: Query, limit: int, max_examined: int
) -> None:
    rows, index_table = store(objects)
    found: list[bytes] = []
    last: bytes | None = b""
    with patch.object(indexes, "MAX_EXAMINED", max_examined):
        while last is not None:
            positions, last = index_table.scan(rows, query, *query.range_after(last), limit)
            found += positions
    expected = filter(None, [query.position(key.encode(), entries) for key, entries in objects.items()])
    assert found == sorted(expected, reverse=query.is_descending)
    assert not is_countable(query) or index_table.count(rows, query) == len(found)


def test_scan_with_one_condition_reads_no_row() -> None:
    rows, index_table = store({key: {"x": b"v1"} for key in "abc"})
    query = Query("c", (Condition("x", b"v1", b"v1\1"),))
    with patch.object(indexes, "decode_entries", side_effect=AssertionError):
        assert len(index_table.scan(rows, query, *query.range_after(b""), 10)[0]) == 3
