"""Tests the declaration of indexes, and the order of their encoded values."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.objects.protocol.indexes import NULL, Index, ValueKind
from tests.support.objects.releases import load_source

ZONES = st.integers(-12, 12).map(lambda hours: timezone(timedelta(hours=hours)))


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("string", st.text() | st.text("\0\1\2a", max_size=3)),
        ("number", st.booleans() | st.integers() | st.integers(-120, 120) | st.decimals(allow_nan=False)),
        ("number", st.floats(allow_nan=False, allow_infinity=False)),
        ("boolean", st.booleans()),
        ("date", st.dates()),
        ("date", st.dates().map(lambda day: datetime(day.year, day.month, day.day, tzinfo=UTC))),
        ("date-time", st.datetimes()),
        ("date-time", st.datetimes(timezones=ZONES)),
        ("uuid", st.uuids()),
    ],
)
@given(data=st.data())
def test_encoded_values_sort_like_the_values(kind: ValueKind, values: Any, data: st.DataObject) -> None:
    index, drawn = Index("i", kind), data.draw(st.lists(values, min_size=8, max_size=8))
    for first in drawn:
        encoded = index.encode(first)
        assert encoded > NULL
        assert b"\0" not in encoded
        assert encoded == index.encode_json(msgspec.json.encode(first))
        assert [encoded < index.encode(second) for second in drawn] == [first < second for second in drawn]


@pytest.mark.parametrize(
    ("arguments", "field", "message"),
    [
        ("Object, indexes=['b']", "int", "no field `b` to index"),
        ("Object, indexes='a'", "int", "must be a list of field names"),
        ("Object, indexes=[('a', 'a')]", "int", "a query can combine"),
        ("Object, indexes=['a']", "list[str]", "Box.a cannot have an index"),
        ("Object, indexes=['a']", "int | str", "Box.a cannot have an index"),
        ("Object, indexes=['a'], unique=['a']", "int", "cannot be unique"),
        ("EventualObject, indexes=['a']", "crdt.Counter", "EventualObject cannot have indexes"),
    ],
)
def test_invalid_index_is_refused(arguments: str, field: str, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        load_source(f"class Box(quorate.{arguments}):\n    a: {field}")


def test_subclass_adds_to_the_indexes_of_its_base() -> None:
    code = load_source("""
        class _Base(quorate.Object, indexes=["a"]):
            a: Literal["x", None] = None
        class Box(_Base, indexes=["b"]):
            b: Optional[pydantic.PositiveInt] = None
    """)
    assert [index.kind for index in code.object_types["box"].indexes.values()] == ["string", "number"]
