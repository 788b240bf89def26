"""Tests lists, counts and exports of objects, and lists of tasks, that need several requests."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from unittest.mock import patch

import pytest

import quorate
from quorate import crdt
from quorate.client.objects.client import PAGE_SIZE
from quorate.client.objects.export import export_pages
from quorate.objects.protocol.indexes import Query
from quorate.objects.protocol.messages import Problem
from quorate.services.objects.routing import listing
from tests.support.deadlines import scaled

KEYS = [f"{number:03}" for number in range(2 * PAGE_SIZE + 50)]
EVEN = KEYS[::2]


class Ticket(quorate.Object, indexes=["is_even"]):
    """An object that schedules tasks."""

    is_even: bool = False

    def remind(self, count: int) -> None:
        for number in range(count):
            self.later(3600).call(Ticket.note, self.key, number)

    def note(self, number: int) -> None:
        """The target of the tasks, which are never due."""


class Visits(quorate.EventualObject):
    """An eventually consistent class."""

    total: crdt.Counter

    def add(self) -> None:
        self.total.increment()


@quorate.transaction
async def issue(t: quorate.Transaction, keys: list[str]) -> None:
    for key in keys:
        await t.create(Ticket, key, is_even=key in EVEN)


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with quorate.Server(objects=[Ticket, Visits, issue]) as server:
        yield server


@pytest.fixture(scope="module")
def shop(server: quorate.Server) -> Iterator[quorate.Objects]:
    with quorate.Objects(server.objects, timeout=scaled(60)) as shop:
        for start in range(0, len(KEYS), 50):
            shop.run(issue, KEYS[start : start + 50])
        yield shop


@pytest.mark.parametrize("limit", [None, 0, PAGE_SIZE, PAGE_SIZE + 1, len(KEYS) + 1])
def test_limit_and_query_apply_to_all_pages(shop: quorate.Objects, limit: int | None) -> None:
    assert [each.key for each in shop.list(Ticket, limit=limit)] == KEYS[:limit]
    matches = shop.list(Ticket, where={"is_even": True}, order_by="-key", limit=limit)
    assert [each.key for each in matches] == EVEN[::-1][:limit]


def test_cursor_of_a_large_page_continues_after_its_last_object(shop: quorate.Objects) -> None:
    first = shop.page(Ticket, limit=PAGE_SIZE + 30)
    second = shop.page(Ticket, limit=PAGE_SIZE + 30, cursor=first.cursor)
    assert len(first) == PAGE_SIZE + 30 and second.cursor is None
    assert [each.key for each in [*first, *second]] == KEYS


def test_count_adds_up_all_responses(shop: quorate.Objects, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "MAX_PAGE_SIZE", 40)
    monkeypatch.setattr(listing, "MAX_COUNT_SCANS", 1)
    monkeypatch.setattr(listing, "is_countable", lambda query: False)
    assert (shop.count(Ticket), shop.count(Ticket, where={"is_even": True})) == (len(KEYS), len(EVEN))


def test_count_of_one_range_examines_one_object(shop: quorate.Objects) -> None:
    with patch.object(Query, "position", autospec=True, side_effect=Query.position) as position:
        assert (shop.count(Ticket), shop.count(Ticket, where={"is_even": True})) == (len(KEYS), len(EVEN))
        assert shop.count(Ticket, prefix="01") == 10
    assert position.call_count == 3


def test_count_of_one_range_has_the_checks_of_a_scan(shop: quorate.Objects) -> None:
    refusal = Problem("invalid", "BadRequest", "the scan was refused")
    with patch.object(listing, "_check_indexes", return_value=refusal), pytest.raises(quorate.QuorateError):
        shop.count(Ticket)


def test_filter_applies_to_all_pages_of_tasks(shop: quorate.Objects) -> None:
    for key in KEYS[0], KEYS[1], KEYS[0], KEYS[1]:
        shop.call(Ticket.remind, key, 60)
    tasks = [*shop.tasks()]
    assert len({task.id for task in tasks}) == len(tasks) == 240
    assert [*shop.tasks(Ticket, KEYS[0])] == tasks[:60] + tasks[120:180]


@pytest.mark.integration
def test_export_has_all_pages_of_an_eventually_consistent_class(server: quorate.Server) -> None:
    keys = [f"{number:04}" for number in range(1_001)]

    async def export() -> list[str]:
        async with quorate.AsyncObjects(server.objects, timeout=scaled(60)) as client:
            for key in keys:
                await client.call(Visits.add, key)
            return [
                json.loads(line)["key"] async for _, lines in export_pages(client._sender, ["Visits"]) for line in lines
            ]

    assert asyncio.run(export()) == keys
