"""Tests for listing, retrying and cancelling tasks through the Python client and the HTTP API."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

import pytest

import quorate
from tests.support.e2e.cluster import eventually
from tests.support.objects.http_api import RawHttpClient, operator_tasks


class Bill(quorate.Object, allow_delete=True):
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


@quorate.activity(attempts=1)
def verify(code: str) -> str:
    if code.startswith("bad"):
        raise quorate.ObjectError(f"{code.upper()} is wrong")
    return code


@quorate.transaction
async def _settle(t: quorate.Transaction, code: str) -> None:
    raise quorate.ObjectError(f"{code} is wrong")


class Seat(quorate.Object):
    """An object with the default rules, which passes a code to each kind of private task."""

    def hold(self, code: str) -> None:
        self.later().call(Seat._release, self.key, code)
        self.later().run(_settle, code)
        self.later().run(verify, f"bad {code}")
        self.later().run(verify, code).then(Seat.confirm)
        self.later(3600).post(f"http://127.0.0.1:1/{code}", {"code": code}, {"x-code": code})
        self.later().call(Seat._refund, self.key)

    def confirm(self, result: str) -> None:
        self._release(result)

    def _release(self, code: str) -> None:
        raise quorate.ObjectError(f"{code!r} is wrong")

    def _refund(self) -> None:
        raise quorate.ObjectError("nothing to refund")


def test_by_default_clients_neither_read_nor_change_private_tasks() -> None:
    with quorate.Server(objects=[Seat, verify, _settle]) as server, quorate.Objects(server.objects) as seats:
        seats.call(Seat.hold, "a", "hunter2")
        eventually(lambda: len([*seats.tasks(state="failed")]) == 5, "all tasks but the request fail")
        tasks = [*seats.tasks()]
        assert len(tasks) == 6 and "hunter2" not in repr(tasks).lower()
        assert {task.error for task in tasks} == {None, "ObjectError", "ObjectError: nothing to refund"}
        for task, change in product(tasks, (seats.retry_task, seats.cancel_task)):
            with pytest.raises(quorate.InvalidCommand, match="allow_delete=True"):
                change(task.id)
        assert [*seats.tasks()] == tasks
        shown = operator_tasks(server)
        assert ["hunter2" in repr(task.body) for task in shown].count(True) == 5
        assert "ObjectError: BAD HUNTER2 is wrong" in [task.error for task in shown]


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
