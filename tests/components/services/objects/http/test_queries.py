"""Tests queries through the clients and HTTP, against a test server."""

from __future__ import annotations

import asyncio
import enum
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest

import quorate
from quorate import crdt
from quorate.client.objects.queries import encode_query
from quorate.objects.model.loader import UserCode
from quorate.services.objects.http.list_query import ListQuery
from tests.support.objects.http_api import RawHttpClient

START = datetime(2026, 1, 1, tzinfo=UTC)


class Status(enum.Enum):
    NEW = "new"
    PAID = "paid"


class Order(quorate.Object, indexes=["customer", "status", "total", "due", "limit"]):
    customer: str
    status: Status
    total: Decimal
    due: datetime | None
    limit: bool
    note: str = ""


class Secret(quorate.Object, indexes=["code"], allow_list=False):
    code: int = 0


class Views(quorate.EventualObject):
    count: crdt.Counter

    def add(self) -> None:
        self.count.increment()


@quorate.transaction
async def fill(t: quorate.Transaction) -> None:
    for n, customer in enumerate(["ann", "b&b +é", "ann", "anna", "x" * 5000, ""]):
        due, status = START + timedelta(hours=n) if n else None, [*Status][n < 2]
        await t.create(Order, str(n), customer=customer, status=status, total=Decimal(12 - 5 * n), due=due, limit=n > 4)


@quorate.transaction
async def search(t: quorate.Transaction) -> None:
    await t.list(Order)  # type: ignore[attr-defined]


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with quorate.Server(objects=[Order, Secret, Views, fill, search]) as server:
        with quorate.Objects(server.objects) as shop:
            assert not [*shop.list(Order, where={"customer": "ann"})]
            shop.run(fill)
        yield server.objects


@pytest.mark.parametrize(
    ("query", "keys"),
    [
        ({"where": {"status": Status.PAID}}, "01"),
        ({"where": {"status": "new", "customer": "ann"}}, "2"),
        ({"where": {"customer": "b&b +é"}}, "1"),
        ({"where": {"customer": ""}}, "5"),
        ({"where": {"customer": "x" * 1024}}, ""),
        ({"where": {"customer": {"gt": "x" * 1024}}}, "4"),
        ({"where": {"customer": {"prefix": "ann"}}, "order_by": "-key"}, "320"),
        ({"where": {"total": {"gte": -8, "lt": Decimal("7.00")}}}, "432"),
        ({"where": {"due": None}}, "0"),
        ({"where": {"due": {"lte": START.replace(tzinfo=timezone(timedelta(hours=-2)))}}}, "12"),
        ({"where": {"limit": True}}, "5"),
        ({"order_by": "-due"}, "543210"),
        ({"order_by": "total", "limit": 2}, "54"),
        ({"prefix": "3"}, "3"),
        ({"where": {"customer": {"in": ["b&b +é", "ann", "ann", "", "a,b"]}}}, "0125"),
        ({"where": {"customer": {"in": {"anna", "ann"}}}, "order_by": "-customer"}, "320"),
        ({"where": {"status": {"in": [Status.PAID]}, "limit": {"in": [False]}}}, "01"),
        ({"where": {"total": {"in": [12, 7.0, Decimal("-3.0")], "lt": 12}}}, "13"),
        ({"where": {"due": {"in": [None, START + timedelta(hours=2)]}}}, "02"),
        ({"where": {"customer": {"in": []}}}, ""),
    ],
)
def test_both_clients_return_the_matches_in_order(url: str, query: dict[str, Any], keys: str) -> None:
    async def list_keys() -> list[str]:
        async with quorate.AsyncObjects(url) as shop:
            return [order.key async for order in shop.list(Order, **query)]

    with quorate.Objects(url) as shop:
        assert [order.key for order in shop.list(Order, **query)] == asyncio.run(list_keys()) == [*keys]
        if "limit" not in query:
            assert shop.count(Order, where=query.get("where"), prefix=query.get("prefix", "")) == len(keys)
            pages = [shop.page(Order, **query, limit=1)]
            while pages[-1].cursor:
                pages.append(shop.page(Order, **query, limit=1, cursor=pages[-1].cursor))
            assert [[order.key for order in page] for page in pages if page] == [[key] for key in keys]


def test_cursor_resumes_only_its_own_query_in_any_client(url: str) -> None:
    where: dict[str, Any] = {"status": "new", "customer": {"in": ["ann", "anna", ""]}}
    with quorate.Objects(url) as shop:
        cursor = shop.page(Order, where=where, limit=1).cursor
    assert cursor is not None
    with quorate.Objects(url) as shop:
        same = {"customer": {"in": ["", "anna", "ann"]}, "status": Status.NEW}
        assert [order.key for order in shop.list(Order, where=same, cursor=cursor)] == ["3", "5"]
        changes: list[dict[str, Any]] = [{"where": {"status": "new"}}, {"order_by": "-key"}, {"prefix": "3"}]
        for change in [*changes, {"cursor": cursor[:-2]}, {"cursor": "é"}, {"cursor": "&limit=1"}]:
            with pytest.raises(quorate.InvalidCommand, match="another query"):
                shop.page(Order, **dict[str, Any]({"where": where, "cursor": cursor}, **change))
        with pytest.raises(quorate.InvalidCommand, match="another query"):
            shop.page(Views, cursor=shop.page(Order, limit=1).cursor)
        with pytest.raises(quorate.InvalidCommand, match="takes a list"):
            shop.count(Order, where={"customer": {"in": "ann"}})
        with pytest.raises(quorate.InvalidCommand, match="is empty"):
            shop.count(Order, where={"typo": {}})


def test_forged_cursor_cannot_leave_its_class(url: str) -> None:
    query = ListQuery("order", "", UserCode([Order]).catalogue, lambda *_: False)
    for position, status in (b"order\0\xfe", 200), (b"secret\0a", 400), (b"\xff", 400):
        assert RawHttpClient(url).request("GET", f"/order?cursor={query._encode_cursor(position)}")[0] == status


def test_eventual_objects_have_a_count_and_a_cursor(url: str) -> None:
    with quorate.Objects(url) as shop:
        for key in "abc":
            shop.call(Views.add, key)
        assert shop.count(Views) == 3
        assert [views.key for views in shop.page(Views, cursor=shop.page(Views, limit=2).cursor)] == ["c"]


def test_lazy_results_have_no_truth_value(url: str) -> None:
    with quorate.Objects(url) as shop:
        other = quorate.AsyncObjects(url)
        for results in shop.list(Order), shop.tasks(), other.list(Order), other.pages(Order), other.tasks():
            with pytest.raises(TypeError, match="neither true nor false"):
                bool(results)


@pytest.mark.parametrize(
    ("path", "status", "message"),
    [
        ("/order?note=x", 400, 'Object, indexes=["customer", "status", "total", "due", "limit", "note"])'),
        ("/order?order_by=-note", 400, "Order.note has no index"),
        ("/order?total=many", 400, "total: expected a number"),
        ("/order?total.ne=1", 400, "the operators are eq, in, gt"),
        ("/order?total.prefix=1", 400, "only a string"),
        ("/order?status=new&status=paid", 400, "repeated"),
        ("/order?order_by=total&after=1", 400, "use the `next` path"),
        pytest.param("/order?customer=" + "x" * 1025, 400, "the limit is 1024", id="long"),
        ("/views?count=1", 400, "eventually consistent"),
        ("/secret?code=1", 403, "does not allow"),
        ("/-/count/secret", 403, "does not allow"),
        ("/-/count/order?limit=1", 400, "a count takes no"),
        ("/order?status.in=new,paid", 400, "expected a JSON array"),
        ("/order?status.in=[[]]", 400, "single values"),
        pytest.param("/order?total.in=[" + "1," * 100 + "1]", 400, "the limit is 100", id="many"),
    ],
)
def test_invalid_query_is_refused(url: str, path: str, status: int, message: str) -> None:
    actual, body, _ = RawHttpClient(url).request("GET", path)
    assert actual == status
    assert message in body["detail"]


def test_transaction_cannot_query(url: str) -> None:
    assert "run the query in the client" in RawHttpClient(url).request("POST", "/search", "{}")[1]["detail"]


def test_server_accepts_every_condition_in_the_openapi_document(url: str) -> None:
    http = RawHttpClient(url)
    parameters = http.request("GET", "/openapi.json")[1]["paths"]["/order"]["get"]["parameters"]
    schemas = {parameter["name"]: parameter["schema"] for parameter in parameters}
    assert {"status", "total.gte", "limit.eq", "prefix"} < schemas.keys()
    assert "-due" in schemas.pop("order_by")["enum"]
    for name, schema in schemas.items():
        value = "2026-01-01T00:00:00Z" if schema["type"] == "string" else json.dumps(schema["type"] == "boolean" or 1)
        value = {"json-array": "[null]", "quorate-cursor": ""}.get(schema.get("format"), value)
        assert http.request("GET", f"/order?{name}={value}")[0] == 200, name


def test_longest_conditions_fit_into_a_request_with_a_cursor(url: str) -> None:
    customers = ["ann", *(letter * 1000 for letter in "abcdefghi"), ""]
    padding = "x" * (10_000 - len(encode_query({"customer": {"in": customers}})))
    where, longer = ({"customer": {"in": [*customers[:-1], last]}} for last in (padding, padding + "x"))
    with quorate.Objects(url) as shop:
        cursor = shop.page(Order, where=where, limit=1).cursor
        assert [order.key for order in shop.page(Order, where=where, cursor=cursor)] == ["2"]
        with pytest.raises(quorate.InvalidCommand, match="10001 characters in a URL, but the limit is 10000"):
            shop.count(Order, where=longer)
