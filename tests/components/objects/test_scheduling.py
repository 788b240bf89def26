"""Tests due times, the extra arguments of callbacks, tasks of subclasses, and direct calls of activities."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from pydantic import SecretStr

import quorate
from quorate import Objects, Server
from quorate.objects.protocol.messages import TaskSpec
from quorate.testing import ScheduledTask, scheduled_tasks
from tests.support.objects.http_api import operator_tasks
from tests.support.objects.releases import Releases, refusal


@quorate.activity
def charge(cents: int) -> int:
    if cents < 0:
        raise quorate.ObjectError
    return cents


@quorate.activity(name="billing.refund")
async def refund(cents: int) -> int:
    return await asyncio.to_thread(charge, cents)


class Order(quorate.Object):
    log: list[str] = []  # noqa: RUF012

    def note(self, text: str) -> None:
        self.log.append(text)

    def plan(self, key: str, delay: float = 0, at: datetime | None = None) -> None:
        self.later(delay, at=at).call(Order.note, key, "due")

    def give_back(self, cents: int) -> None:
        self.later().run(refund, cents).then(Order._done, f"r{cents}", on_error=Order._failed, name="a")

    def notify(self) -> None:
        self.later().post("https://example.com").then(Order._reject, token=SecretStr("hunter2"))

    def call_directly(self, is_async: bool) -> bool:
        return bool((refund if is_async else charge)(1))

    def _done(self, cents: int, id: str, name: str = "") -> None:
        self.note(f"{id} {name} {cents}")

    def _failed(self, failure: quorate.TaskFailure, refund_id: str, *, name: str) -> None:
        self.note(f"{refund_id} {name} {failure.error}")

    def _reject(self, token: SecretStr) -> None:
        raise quorate.ObjectError(len(token.get_secret_value()))


class Expiring:
    def start(self: Any) -> None:
        self.later(5).call(Expiring._expire, self.key).then(Expiring._expire)

    def _expire(self: Any) -> None:
        self.note("expired")


class Gift(Expiring, Order):
    pass


class Loud(Order):
    def note(self, text: str) -> None:
        super().note(text.upper())


class LoudGift(Gift, Loud):
    quiet_note = Order.note


@quorate.transaction
async def plan(t: quorate.Transaction, at: datetime) -> None:
    t.later(at=at).call(Order.note, "a", "due")


@quorate.transaction
async def buy(t: quorate.Transaction, is_async: bool) -> None:
    await t.get(Order, "a")
    await (refund(1) if is_async else asyncio.to_thread(charge, 1))


@pytest.fixture
def server() -> Iterator[Server]:
    with Server(objects=[Order, LoudGift, plan, buy]) as server:
        yield server


@pytest.fixture
def shop(server: Server) -> Iterator[Objects]:
    with Objects(server.objects) as shop:
        yield shop


def test_due_times(server: Server, shop: Objects) -> None:
    at = datetime.now(UTC).replace(microsecond=1) + timedelta(days=1)
    shop.call(Order.plan, "a", "a", at=at)
    shop.call(Order.plan, "a", "a", at=datetime.min.replace(tzinfo=UTC))
    shop.call(Order.plan, "a", "a", delay=-1e12)
    server.advance_time(0)
    assert len(shop.get(Order, "a").log) == 2
    shop.run(plan, at.astimezone(timezone(timedelta(hours=9))))
    assert [task.due_at for task in shop.tasks()] == [at.replace(microsecond=1000)] * 2
    with pytest.raises(quorate.CallFailed, match="time zone"):
        shop.run(plan, at.replace(tzinfo=None))
    with pytest.raises(quorate.CallFailed, match="not both"):
        shop.call(Order.plan, "a", "a", 1, at)


def test_callbacks_receive_extra_arguments(server: Server, shop: Objects) -> None:
    for cents in 5, -1:
        shop.call(Order.give_back, "a", cents)
    shop.call(Order.notify, "a")
    server.advance_time(0)
    assert sorted(shop.get(Order, "a").log) == ["r-1 a ObjectError", "r5 a 5"]
    [dead] = operator_tasks(server)
    assert dead.error == "ObjectError: 7" and "hunter2" not in repr(dead)


def test_extra_arguments_are_checked_when_they_are_scheduled() -> None:
    order = Order(key="a")
    task = order.later(60).run(charge, 1)
    for args, message in ([], "missing"), ([5], "types"), ("abc", "too many"), ([Order._failed], "on_error="):
        with pytest.raises(TypeError, match=message):
            task.then(Order._done, *args)
    with pytest.raises(TypeError, match="_failed"):
        task.then(Order._done, id="r", on_error=Order._failed)
    task.then(Order._done, "r")
    assert scheduled_tasks(order) == [
        ScheduledTask(
            delay=timedelta(minutes=1),
            method=charge,
            arguments={"cents": 1},
            on_result=Order._done,
            callback_arguments={"id": "r"},
        )
    ]


def test_inherited_tasks_reach_their_own_object(server: Server, shop: Objects) -> None:
    shop.call(LoudGift.quiet_note, "a", "first")
    for key in "ab":
        shop.call(LoudGift.plan, "a", key)
    shop.call(LoudGift.start, "a")
    server.advance_time(5)
    assert shop.get(LoudGift, "a").log == ["first", "DUE", "EXPIRED", "EXPIRED"]
    assert [(order.key, order.log) for order in shop.list(Order)] == [("b", ["due"])]


def test_super_follows_the_method_resolution_order() -> None:
    class Both(Gift, Loud):
        def note(self, text: str) -> None:
            super().note(text + "!")

    both = Both()
    both.note("a")
    assert both.log == ["A!"]


def test_subclass_is_migrated_with_its_base() -> None:
    base = type("Base", (quorate.Object,), {}, version=3)
    assert vars(type("Sub", (base,), {}))["_quorate_version"] == 3
    with pytest.raises(TypeError, match="version of its base class"):
        type("Sub", (base,), {}, version=2)


HIERARCHY = """
class _Other(quorate.Object, version=2): ...

class _Priced(quorate.Object, version={0}):
    price: int = 0

    def set(self) -> None:
        self.price = 5

    @classmethod
    def __upgrade__(cls, state, version):
        if version < {0}:
            state["price"] *= 100

class Box(_Priced, {1}): ...
"""


@pytest.mark.parametrize("options", ["version=2", "", "version=3", "_Other"])
def test_base_version_that_would_skip_a_subclass_is_refused(options: str) -> None:
    old, new, advised = HIERARCHY.format(1, "version=2"), HIERARCHY.format(2, options), HIERARCHY.format(3, "")
    assert "Give _Priced version=3" in refusal(old, new) and refusal(new, old)
    assert not refusal(old, advised) and not refusal(old, old.replace("_Priced", "_Renamed"))
    releases = Releases(old, advised)
    releases.call(1, "set")
    assert releases.call(2) == {"price": 500}


def test_object_code_cannot_call_an_activity(shop: Objects) -> None:
    for is_async in False, True:
        with pytest.raises(quorate.CallFailed, match=r"later\(\).run"):
            shop.call(Order.call_directly, "a", is_async)
        with pytest.raises(quorate.CallFailed, match=r"later\(\).run"):
            shop.run(buy, is_async)
    with pytest.raises(TypeError, match=r"later\(\).run"):
        shop.get(Order, "a").call_directly(False)
    assert charge(1) == asyncio.run(refund(1)) == 1 and inspect.iscoroutinefunction(refund)


RELEASE = """
@quorate.activity(name="billing.pay")
def pay() -> int: ...

class Box(quorate.Object):
    def start(self) -> None:
        self.later().run(pay).then(Box._paid, "r1")

    def _paid(self, cents: int, id: str, unit: str = "USD") -> str:
        return f"{id} {cents} {unit}"
"""


def test_callback_keeps_its_arguments_and_defaults_across_releases() -> None:
    releases = Releases(RELEASE, RELEASE.replace("USD", "JPY"))
    for scheduler, runner, expected in (1, 2, "r1 5 USD"), (2, 2, "r1 5 JPY"), (2, 1, "newer_schema"):
        callback = releases.schedule(scheduler).on_result
        assert callback is not None
        task = TaskSpec(0, callback.path, callback.body(b"5"), schema=callback.schema)
        assert releases.run_task(runner, task) == expected
    assert "Box._paid" in refusal(RELEASE, RELEASE.replace("id: str", "id: int"))


def test_schema_knows_an_activity_by_its_name() -> None:
    assert not refusal(RELEASE, RELEASE.replace("def pay", "def charge").replace("(pay)", "(charge)"))
    assert '@quorate.activity(name="billing.pay")' in refusal(RELEASE, RELEASE.replace("billing.", ""))
