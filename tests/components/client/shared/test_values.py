"""Tests for the encoding of values that JSON has no type for, and for typed reads."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest

import quorate
from quorate.client.shared.values import Entry, encode_value

ID = UUID(int=7)
NOON = datetime(2030, 1, 2, 12, 0, 0, 5, tzinfo=UTC)


@dataclass
class Order:
    id: UUID
    due: datetime


def stored(value: object) -> Entry:
    return Entry("key", encode_value(value), 1, 1, 1, 0)


@pytest.mark.parametrize(
    "value",
    [
        ID,
        NOON,
        NOON.replace(tzinfo=None),
        NOON.astimezone(timezone(timedelta(hours=8))),
        date(2030, 1, 2),
        timedelta(days=1, seconds=0.5),
        Decimal("1.10"),
    ],
)
def test_typed_read_returns_the_written_value(value: object) -> None:
    result = stored(value).json(type(value))
    assert result == value and str(result) == str(value)


def test_untyped_read_returns_strings() -> None:
    assert stored([ID, {"due": NOON}]).json() == [str(ID), {"due": "2030-01-02T12:00:00.000005Z"}]
    assert stored({1: ID}).json(dict[int, UUID]) == {1: ID}


def test_wrong_types_are_rejected() -> None:
    with pytest.raises(ValueError, match=r"does not match .*Order.*\$\.id"):
        stored({"id": 3, "due": NOON}).json(Order)
    with pytest.raises(TypeError, match="set is not JSON serializable"):
        encode_value({"ids": {ID}})


def test_job_payload_has_a_typed_read(address: str) -> None:
    with quorate.Client(address) as client:
        client.queue("typed").put({"id": ID, "due": NOON})
        with client.queue("typed").get(timeout=0) as job:
            assert job.value["id"] == str(ID) and job.json(Order) == Order(ID, NOON)


def test_subclass_of_datetime_is_stored_like_a_datetime() -> None:
    class Timestamp(datetime):
        pass

    assert stored(Timestamp.fromisoformat(NOON.isoformat())).json(datetime) == NOON
