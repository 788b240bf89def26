"""Tests for listing, retrying and cancelling tasks through the Python client and the HTTP API."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import quorate
from tests.support.e2e.cluster import eventually
from tests.support.objects.http_api import RawHttpClient


class Bill(quorate.Object):
    """An object whose task fails until it has funds."""

    funds: int = 0

    def send(self) -> None:
        self.later().call(type(self).add, self.key, -1)

    def add(self, amount: int) -> None:
        self.funds += amount
        if self.funds < 0:
            raise quorate.ObjectError("no funds")


class KeptBill(Bill, allow_delete=False):
    """Its tasks are visible, but cannot be changed."""


class SecretBill(Bill, allow_read=False):
    """Its tasks are hidden."""


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with quorate.Server(objects=[Bill, KeptBill, SecretBill]) as server:
        yield server


def test_client_manages_only_the_tasks_that_the_classes_allow(server: quorate.Server) -> None:
    with quorate.Objects(server.objects) as bills:
        for path in ("secret_bill/a", "kept_bill/a", "bill/a", "bill/b"):
            assert RawHttpClient(server.objects).request("POST", f"/{path}/send", "{}")[0] == 200
        eventually(lambda: len([*bills.tasks(state="failed")]) == 3, "the tasks fail")
        kept, first, second = bills.tasks()
        assert (first.target, first.origin, first.body) == ("/bill/a/add", "/bill/a", {"amount": -1})
        assert (first.error, first.due_at) == ("ObjectError: no funds", None) and first.failed_at is not None
        for change in (bills.retry_task, bills.cancel_task):
            with pytest.raises(quorate.InvalidCommand, match="allow_delete"):
                change(kept.id)
            with pytest.raises(TypeError, match="not TaskInfo"):
                change(kept)  # type: ignore[arg-type]
        bills.call(Bill.add, "a", 5)
        assert bills.retry_task(first.id)
        eventually(lambda: bills.get(Bill, "a").funds == 4, "the retried task runs")
        assert [bills.cancel_task(task.id) for task in (first, second, second)] == [False, True, False]
        assert [*bills.tasks()] == [kept]
        assert [*bills.tasks(key="a")] == [kept] and not [*bills.tasks(SecretBill, "a")]


@pytest.mark.parametrize(
    ("method", "path", "headers", "status"),
    [
        ("GET", "/-/tasks?state=done", {}, 400),
        ("GET", "/-/tasks?object=bill/", {}, 400),
        ("GET", "/-/tasks?object=/%ff/%25ff%00", {}, 200),
        ("GET", "/-/tasks?limit=0", {}, 400),
        ("GET", "/-/tasks?after=%ff%00", {}, 200),
        ("GET", "/-/tasks/1/retry", {}, 405),
        ("POST", "/-/tasks/1/retry", {}, 415),
        ("DELETE", "/-/tasks/", {}, 404),
        ("DELETE", "/-/tasks/1", {}, 404),
        ("DELETE", "/-/tasks/1", {"idempotency_key": "may-be-a-retry"}, 504),
    ],
)
def test_unusual_requests(server: quorate.Server, method: str, path: str, headers: dict[str, str], status: int) -> None:
    assert RawHttpClient(server.objects).request(method, path, None, **headers)[0] == status
