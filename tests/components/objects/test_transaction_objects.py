"""Tests which objects a transaction may return, and under which objects its tasks are listed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

import quorate
from quorate.objects.model.errors import describe_cause
from tests.support.objects.http_api import operator_tasks


class Stock(quorate.Object):
    sold: int = 0


class Order(quorate.Object):
    cents: int


@dataclass
class Receipt:
    order: Order


class Parcel(msgspec.Struct):
    orders: dict[str, list[Order]]


@quorate.transaction
async def forget(t: quorate.Transaction, shape: int) -> tuple[Order | None, Receipt | None, Parcel | None]:
    (await t.get(Stock, "forgotten")).sold += 1
    order = Order(key="1", cents=1)
    return [(order, None, None), (None, Receipt(order), None), (None, None, Parcel({"a": [order]}))][shape]


@quorate.transaction
async def create_from_draft(t: quorate.Transaction) -> Order:
    draft = Order(key="draft", cents=1)
    return await t.create(Order, draft.key, cents=draft.cents)


@quorate.transaction
async def check_out(t: quorate.Transaction, keys: list[str], passes_key: bool) -> None:
    for item in "abcde":
        (await t.get(Stock, item)).sold += 1
    for key in keys:
        await t.create(Order, key, cents=1)
        t.later(3600).post("https://example.com", {"items": [*"abcde"], "order": key if passes_key else None})


@quorate.transaction
async def notify(t: quorate.Transaction) -> None:
    t.later(3600).post("https://example.com")


@quorate.transaction
async def number_orders(t: quorate.Transaction) -> None:
    for number in range(101, 107):
        order = await t.create(Order, str(number), cents=1)
        t.later(3600).post("https://example.com", number)
        order.later().run(notify)


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    served: list[Any] = [Stock, Order, forget, create_from_draft, check_out]
    with quorate.Server(objects=served) as server:
        yield server


@pytest.fixture(scope="module")
def shop(server: quorate.Server) -> Iterator[quorate.Objects]:
    with quorate.Objects(server.objects) as client:
        yield client


@pytest.mark.parametrize("shape", range(3))
def test_returning_an_object_that_was_never_created_commits_nothing(shop: quorate.Objects, shape: int) -> None:
    with pytest.raises(quorate.CallFailed, match=r"Order was never created.*await t.create\(Order"):
        shop.run(forget, shape)
    assert shop.get(Stock, "forgotten").sold == 0


def test_local_instance_that_is_not_returned_is_allowed(shop: quorate.Objects) -> None:
    assert shop.run(create_from_draft).key == "draft"


def test_task_of_a_transaction_is_listed_under_its_own_order(server: quorate.Server, shop: quorate.Objects) -> None:
    keys = ["1", "10", 'a/b "%41é', "2", "3", "4"]
    shop.run(check_out, [], True)  # creates the stock
    shop.run(check_out, keys, True)
    for key in keys:
        [task] = operator_tasks(server, object=f"order/{key}")
        assert task.body["order"] == key and [each.id for each in shop.tasks(Order, key)] == [task.id]
        assert [*shop.tasks(key=key)] == [*shop.tasks(Order, key)]
    shop.run(check_out, ["unnamed"], False)
    [task] = shop.tasks(Order, "unnamed")
    assert task.objects == ("/order/unnamed", "/stock/a", "/stock/b", "/stock/c")
    with pytest.raises(quorate.InvalidCommand, match="key"):
        [*shop.tasks(Order)]


def test_task_is_found_by_a_numeric_key_and_through_a_scheduled_transaction() -> None:
    with quorate.Server(objects=[Order, notify, number_orders]) as server, quorate.Objects(server.objects) as shop:
        shop.run(number_orders)
        server.advance_time(0)
        assert [task.body for task in operator_tasks(server, object="order/106")] == [106, None]


def test_cause_of_a_task_group_is_its_first_error() -> None:
    assert describe_cause(ExceptionGroup("errors", [OSError("down")])) == "OSError: down"
