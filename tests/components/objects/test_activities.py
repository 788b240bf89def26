"""Tests activities, callbacks and cron tasks through the public API, on a test server."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from typing import Any
from unittest.mock import AsyncMock, Mock
from zoneinfo import ZoneInfo

import pytest

import quorate
from quorate import Objects, Server
from quorate.objects.model.loader import UserCode
from quorate.testing import ScheduledTask, scheduled_tasks
from tests.support.deadlines import scaled
from tests.support.objects.http_api import operator_tasks


class Declined(quorate.ObjectError):
    pass


@dataclass
class Receipt:
    id: str


@quorate.activity(attempts=3, concurrency=2)
def charge(order: str, cents: int) -> Receipt:
    return Receipt(f"{order}:{cents}")


@quorate.activity(attempts=1, timeout=0.05)
async def hang() -> None:
    await asyncio.Event().wait()


class Order(quorate.Object, allow_delete=True):
    log: list[str] = []  # noqa: RUF012
    runs: list[datetime] = []  # noqa: RUF012
    is_broken: bool = False
    failure: quorate.TaskFailure | None = None

    def place(self, delay: float = 0) -> None:
        self.later(delay).run(charge, self.key, 5).then(Order._paid, on_error=Order._failed)

    def start(self, kind: str, number: int = 1) -> None:
        later = self.later()
        tasks: dict[str, Callable[[], Any]] = {
            "call": lambda: later.call(Order.double, "other", number),
            "transaction": lambda: later.run(double, number),
            "post": lambda: later.post("https://example.com/charges"),
            "hang": lambda: later.run(hang),
            "deletion": lambda: later.run(remove, self.key),
        }
        tasks[kind]().then(Order._record, on_error=Order._failed)

    def misuse(self, name: str, on_error: bool) -> None:
        self.later().run(charge, self.key, 5).then(**{"on_error" if on_error else "on_result": getattr(Order, name)})

    def repeat(self, cron: str, timezone: str = "UTC") -> None:
        self.later(name="report", cron=cron, timezone=timezone).call(Order._report, self.key)

    def double(self, number: int) -> int:
        if number < 0:
            raise Declined("negative")
        return 2 * number

    def set_broken(self, is_broken: bool) -> None:
        self.is_broken = is_broken

    def _report(self) -> None:
        assert not self.is_broken
        self.runs.append(quorate.now())
        if len(self.runs) == 3:
            self.later(name="report").cancel()

    def _paid(self, receipt: Receipt) -> None:
        if self.is_broken:
            raise Declined("broken")
        self.log.append(receipt.id)

    def _record(self, result: Any) -> None:
        self.log.append(repr(result))

    def _failed(self, failure: quorate.TaskFailure) -> None:
        self.failure = failure
        self.log += [f"{failure.error} {failure.attempts} {failure.outcome_unknown}", f"{failure} {failure.details}"]


@quorate.transaction
async def double(t: quorate.Transaction, number: int) -> int:
    return (await t.get(Order, "other")).double(number)


@quorate.transaction
async def remove(t: quorate.Transaction, key: str) -> None:
    t.delete(await t.get(Order, key))


pytestmark = pytest.mark.quorate(objects=[Order, double, remove])


@pytest.fixture
def server(quorate_server: Server) -> Server:
    return quorate_server


@pytest.fixture
def shop(quorate_objects: Objects) -> Objects:
    return quorate_objects


def log_after_tasks(server: Server, shop: Objects, key: str = "1") -> list[str]:
    server.advance_time(10)
    return shop.get(Order, key).log


def test_result_reaches_an_object_that_was_never_written(server: Server, shop: Objects) -> None:
    shop.call(Order.place, "1")
    assert log_after_tasks(server, shop) == ["1:5"] and not list(shop.tasks())


@pytest.mark.parametrize("mock", [Mock, AsyncMock])
def test_outcome_is_unknown_if_any_attempt_may_have_taken_effect(server: Server, shop: Objects, mock: Any) -> None:
    cases: dict[str, list[object]] = {
        "Declined 1 False": [Declined("no funds")],
        "Declined 2 True": [ConnectionError(), Declined("no funds")],
        "SystemExit 3 True": [TimeoutError(), asyncio.CancelledError(), SystemExit()],
        "r": [ValueError(), Receipt("r")],
        "TooLarge 1 True": [Receipt("x" * (1 << 20))],
        "InvalidResult 1 True": [5],
    }
    for expected, outcomes in cases.items():
        server.replace_activity(charge, mock(side_effect=outcomes))
        shop.call(Order.place, expected)
        assert log_after_tasks(server, shop, expected)[0] == expected
    assert not list(shop.tasks())


@pytest.mark.parametrize("is_replaced", [False, True])
def test_error_of_a_nested_call_does_not_prove_that_nothing_happened(
    server: Server, shop: Objects, is_replaced: bool
) -> None:
    def call_objects(order: str, cents: int) -> None:
        try:
            shop.call(Order.double, "other", -1)
        except Declined as error:
            if is_replaced:
                raise Declined("nothing was charged") from error
            raise

    server.replace_activity(charge, call_objects)
    shop.call(Order.place, "1")
    assert log_after_tasks(server, shop)[0] == f"Declined 1 {not is_replaced}"


def test_attempts_share_an_idempotency_key(server: Server, shop: Objects) -> None:
    seen = []

    async def fail(order: str, cents: int) -> None:
        seen.append(quorate.current_activity())
        raise OSError("password")

    server.replace_activity(charge, lambda *args: fail(*args))
    shop.call(Order.place, "1")
    assert "password" not in str(log_after_tasks(server, shop))
    assert [info.attempt for info in seen] == [1, 2, 3] and len({info.idempotency_key for info in seen}) == 1


def test_hung_activities_time_out(server: Server, shop: Objects) -> None:
    released = threading.Event()
    for key, function in ("async", hang), ("blocking", released.wait):
        server.replace_activity(hang, function)
        shop.call(Order.start, key, "hang")
        assert log_after_tasks(server, shop, key) == ["Timeout 1 True", "Timeout: hang timed out after 0.05 s {}"]
    released.set()


def test_async_activities_do_not_wait_for_a_free_thread(server: Server, shop: Objects) -> None:
    barrier = threading.Barrier(33, timeout=scaled(20))  # asyncio's own pool has at most 32 threads.

    async def meet(order: str, cents: int) -> Receipt:
        await asyncio.gather(*[asyncio.to_thread(barrier.wait) for _ in range(barrier.parties)])
        return Receipt("r")

    server.replace_activity(charge, meet)
    shop.call(Order.place, "1")
    assert log_after_tasks(server, shop) == ["r"]


def test_activity_that_the_module_does_not_name_is_refused() -> None:
    @quorate.activity
    def pay() -> None: ...

    class Cart(quorate.Object):
        def check_out(self) -> None:
            self.later().run(pay)

    # Like the client of an RPC library, a mock has every attribute.
    with (
        Server(objects=[Cart, Mock()]) as server,
        Objects(server.objects) as shop,
        pytest.raises(quorate.CallFailed, match="pay is not served: import it in the served file"),
    ):
        shop.call(Cart.check_out, "a")


def test_cached_activity_is_rejected() -> None:
    class Cart(quorate.Object):
        def check_out(self) -> None:
            self.later().run(cache(charge), "1", 5)

    with pytest.raises(TypeError, match="charge: an activity must be a function"):
        UserCode([cache(charge)])
    with pytest.raises(TypeError, match="charge: an activity must be a function"):
        Cart().check_out()
    assert UserCode([cache(charge), charge]).activities.keys() == {"charge"}, "a cache for direct calls is harmless"


def test_every_kind_of_task_has_callbacks(server: Server, shop: Objects) -> None:
    server.outbound.respond((200, 2), (402, {"reason": "negative"}))
    for kind, error in ("call", "Declined"), ("transaction", "Declined"), ("post", "HTTPError"):
        shop.call(Order.start, kind, kind, 1)
        assert log_after_tasks(server, shop, kind) == ["2"]
        shop.call(Order.start, kind, kind, -1)
        _, summary, details = log_after_tasks(server, shop, kind)
        assert summary == f"{error} 1 False" and "negative" in details
    failure = shop.get(Order, "post").failure
    assert failure is not None and failure.details == {"status": 402, "body": {"reason": "negative"}}
    server.outbound.respond(0, 402)
    shop.call(Order.start, "1", "post")
    assert log_after_tasks(server, shop)[0] == "HTTPError 2 True"


def test_failed_callback_keeps_the_result(server: Server, shop: Objects) -> None:
    server.replace_activity(charge, fake := Mock(return_value=Receipt("r")))
    shop.call(Order.set_broken, "1", True)
    shop.call(Order.place, "1")
    assert log_after_tasks(server, shop) == []
    [dead] = operator_tasks(server, state="failed")
    assert (dead.target, dead.body) == ("/order/1/_paid", {"receipt": {"id": "r"}})
    shop.call(Order.set_broken, "1", False)
    shop.retry_task(dead.id)
    assert log_after_tasks(server, shop) == ["r"] and fake.call_count == 1


@pytest.mark.parametrize("delay", [0, 5])
def test_callback_does_not_reach_a_recreated_object(server: Server, shop: Objects, delay: float) -> None:
    def recreate(order: str, cents: int) -> Receipt:
        shop.delete(Order, order)
        shop.call(Order.set_broken, order, True)
        shop.call(Order.set_broken, order, False)
        return Receipt("r")

    server.replace_activity(charge, recreate)
    shop.call(Order.place, "1", delay)
    assert log_after_tasks(server, shop) == []
    [dead] = shop.tasks(state="failed")
    shop.retry_task(dead.id)
    assert log_after_tasks(server, shop) == ["r"]


def test_callback_does_not_recreate_its_object(server: Server, shop: Objects) -> None:
    shop.call(Order.place, "1", 3600)  # A timer that has not started is cancelled.
    shop.call(Order.start, "1", "deletion")
    server.advance_time(0)
    [dead] = operator_tasks(server)
    assert dead.state == "failed" and "was deleted" in str(dead.error)
    with pytest.raises(quorate.ObjectNotFound, match="create it before"):
        shop.retry_task(dead.id)
    assert not list(shop.list(Order))


def test_caller_learns_why_a_task_was_refused(shop: Objects) -> None:
    for name, on_error, message in [
        ("misuse", False, "must take one parameter, the task's result"),
        ("double", False, "`number: int`, but charge returns .*Receipt"),
        ("_failed", False, "but charge returns"),
        ("_paid", True, "write `receipt: quorate.TaskFailure`"),
        ("later", False, "must be a method of Order"),
    ]:
        with pytest.raises(quorate.CallFailed, match=message):
            shop.call(Order.misuse, "1", name, on_error)
    with pytest.raises(quorate.CallFailed, match="invalid cron expression '61 "):
        shop.call(Order.repeat, "1", "61 * * * *")
    with pytest.raises(quorate.CallFailed, match="unknown time zone 'Mars'"):
        shop.call(Order.repeat, "1", "@daily", "Mars")
    assert not list(shop.tasks())


@pytest.mark.parametrize("options", [{"attempts": 0}, {"timeout": float("nan")}, {"concurrency": 257}])
def test_invalid_options_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(options))):
        quorate.activity(**options)


def test_cron_task_repeats_until_it_cancels_itself(server: Server, shop: Objects) -> None:
    shop.call(Order.repeat, "1", "30 4 * * *", "Asia/Kolkata")
    server.advance_time(5 * 86_400)
    times = [f"{run.astimezone(ZoneInfo('Asia/Kolkata')):%H:%M:%S}" for run in shop.get(Order, "1").runs]
    assert times == ["04:30:00"] * 3 and not list(shop.tasks())


def test_failed_run_does_not_end_a_cron_task(server: Server, shop: Objects) -> None:
    shop.call(Order.set_broken, "1", True)
    shop.call(Order.repeat, "1", "*/5 * * * * *")
    server.advance_time(20)
    assert list(shop.tasks(state="failed"))
    [task] = shop.tasks(state="pending")
    assert (task.state, task.cron) == ("pending", "*/5 * * * * *") and "AssertionError" in str(task.error)
    shop.call(Order.set_broken, "1", False)
    server.advance_time(5)
    assert shop.get(Order, "1").runs
    shop.delete(Order, "1")
    assert not list(shop.tasks())


def test_local_object_shows_its_activity_and_callbacks() -> None:
    order = Order(key="1")
    order.place()
    arguments = {"order": "1", "cents": 5}
    expected = ScheduledTask(method=charge, arguments=arguments, on_result=Order._paid, on_error=Order._failed)
    assert scheduled_tasks(order) == [expected]


def test_restart_waits_for_a_running_attempt(server: Server, shop: Objects) -> None:
    started = threading.Event()

    async def charge_slowly(order: str, cents: int) -> Receipt:
        started.set()
        await asyncio.sleep(0.2)
        return Receipt(f"attempt {quorate.current_activity().attempt}")

    server.replace_activity(charge, charge_slowly)
    shop.call(Order.place, "1")
    assert started.wait(scaled(30))
    server.stop()
    server.start()
    assert log_after_tasks(server, shop) == ["attempt 1"]
