"""Tests for the executor, which runs method calls and transactions on behalf of a node."""

from __future__ import annotations

import asyncio
import copy
import json
import sys
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any
from weakref import WeakSet

import pytest

import quorate
from quorate.objects.model.loader import LoadError, UserCode, load
from quorate.objects.model.reflection import object_type_of
from quorate.objects.protocol.messages import (
    READ_FIELDS,
    ActivityResult,
    BatchResult,
    Call,
    CallBatch,
    CancelWork,
    Catalogue,
    FromWorker,
    ObjectName,
    ObjectState,
    OutboundRequest,
    ReadObject,
    RunTransaction,
    TaskSpec,
    ToWorker,
    TransactionResult,
    WorkerOperation,
)
from quorate.objects.worker.executor import WorkerEnvironment
from quorate.objects.worker.inline import InlineWorker
from quorate.objects.worker.outbound import OutboundResponse
from tests.support.interpreters import simulate_untested_interpreter
from tests.support.paths import ROOT

RESUME, HAS_RUNG = threading.Event(), threading.Event()
REGISTRY: list[Alarm] = []
NEIGHBOURS: WeakSet[Alarm] = WeakSet()
SHARED_LIST: list[int] = []
APPLES, ANN = ObjectName("stock", "apples"), ObjectName("purse", "ann")


class Alarm(quorate.Object):
    """An object whose methods schedule tasks, leak references and fail in various ways."""

    rings: int = 0

    def ring_on(self) -> int:
        """Ring, and start a thread that changes the object after the method has returned."""
        threading.Thread(target=self._ring_when, args=(RESUME,)).start()
        self.rings += 1
        return self.rings

    def _ring_when(self, resume: threading.Event) -> None:
        resume.wait()
        self.rings += 100
        HAS_RUNG.set()

    def ring(self) -> None:
        self.rings += 1
        self.later(60, "again").call(Alarm.ring, self.key)

    def quiet(self) -> None:
        self.later(name="again").cancel()
        self.later().post("https://example.org/quiet", {"key": self.key}, {"x-room": "7"})

    def beep(self) -> None:
        self.later().post("https://example.org/beep")

    def register(self) -> None:
        REGISTRY.append(self)

    def ring_others(self) -> None:
        for alarm in REGISTRY:
            alarm.rings += 100

    def settle(self) -> None:
        NEIGHBOURS.add(self)

    def spread(self) -> int:
        if {*NEIGHBOURS} - {self}:
            raise MemoryError
        return self.rings

    def spoil(self) -> None:
        self.rings = "many"  # type: ignore[assignment]

    def fail(self) -> None:
        self.rings += 100
        self.later().call(Alarm.ring, self.key)
        raise SystemExit(3)

    def return_invalid(self) -> object:
        self.rings += 100
        return object()


class Page(quorate.Object):
    """An object that reads its own revision after a change."""

    edits: int = 0

    def edit(self) -> None:
        self.edits += 1

    def edit_and_read_revision(self, how: str) -> int:
        self.edits += 1
        self.later().call(Page.edit, self.key)
        if how == "catch":
            try:
                return self.revision
            except BaseException:
                return -1
        return copy.deepcopy(self).revision if how == "copy" else self.revision


@quorate.transaction
async def edit_page(t: quorate.Transaction, how: str) -> int:
    return (await t.get(Page, "a")).edit_and_read_revision(how)


@quorate.transaction
async def swap(t: quorate.Transaction, one: str, other: str) -> list[int]:
    alarms = await asyncio.gather(t.get(Alarm, one), t.get(Alarm, other), t.get(Alarm, one))
    assert alarms[0] is alarms[2]
    alarms[0].rings, alarms[1].rings = alarms[1].rings, alarms[0].rings
    return [alarm.rings for alarm in alarms]


@dataclass
class Quantity:
    """An argument type whose validation can raise."""

    count: int

    def __post_init__(self) -> None:
        if self.count < 0:
            raise quorate.ObjectError("negative")
        assert self.count < 100


class Cart(quorate.Object):
    """An object that can share a list with other objects."""

    counts: list[int] = []  # noqa: RUF012

    def reset(self) -> None:
        self.counts = SHARED_LIST

    def add(self, quantity: Quantity) -> list[int]:
        self.counts.append(quantity.count)
        return self.counts


@quorate.transaction
async def add_to_cart(t: quorate.Transaction, quantity: Quantity) -> None:
    (await t.get(Cart, "a")).add(quantity)


class FakeNode:
    """Plays the node's side of the worker protocol."""

    def __init__(self, code: UserCode) -> None:
        self.received: asyncio.Queue[FromWorker] = asyncio.Queue()
        self.posted: list[OutboundRequest] = []
        self._cache_tags: dict[ObjectName, int] = {}
        self.worker = InlineWorker(code, WorkerEnvironment(lambda: 1_000_000, Random(1).getrandbits, self._post))

    async def _post(self, outbound: OutboundRequest) -> OutboundResponse:
        self.posted.append(outbound)
        return OutboundResponse(204)

    async def request(self, message: ToWorker) -> Any:
        self.worker.send(message)
        return await self.received.get()

    async def call(
        self, target: ObjectName, *calls: WorkerOperation, revision: int = 0, state: bytes | None = None
    ) -> BatchResult:
        response = await self.request(CallBatch(1, target, revision, state, calls, self._cache_tags.get(target, 0)))
        assert isinstance(response, BatchResult)
        self._cache_tags[target] = response.cache_tag
        return response

    async def run(self, transaction: str, states: dict[ObjectName, bytes], **arguments: Any) -> TransactionResult:
        message = await self.request(RunTransaction(1, transaction, json.dumps(arguments).encode()))
        while isinstance(message, ReadObject):
            state = states.get(message.target)
            message = await self.request(ObjectState(1, message.target, 0 if state is None else 1, state))
        assert isinstance(message, TransactionResult)
        return message


def run_scenario(scenario: Callable[[FakeNode], Awaitable[None]], code: UserCode) -> None:
    async def main() -> None:
        node = FakeNode(code)
        await node.worker.start(node.received.put_nowait)
        assert isinstance(await node.received.get(), Catalogue)
        await scenario(node)

    asyncio.run(main())


@pytest.fixture(scope="module")
def shop() -> UserCode:
    return load(ROOT / "examples/shop/shop.py")


def call(method: str, **arguments: Any) -> Call:
    return Call(method, json.dumps(arguments).encode())


def test_calls_see_earlier_changes_and_a_rejected_call_changes_nothing(shop: UserCode) -> None:
    async def scenario(node: FakeNode) -> None:
        calls: list[WorkerOperation] = [
            call("add", count=5, price=2),
            call("take", count=9),
            call("take", count=3),
            READ_FIELDS,
        ]
        response = await node.call(APPLES, *calls)
        assert [result.value for result in response.results] == [b"5", b"", b"6", b'{"items":2,"price":2}']
        assert [result.has_changed for result in response.results] == [True, False, True, False]
        problem = response.results[1].problem
        assert problem is not None
        assert (problem.code, problem.name, problem.message) == ("object_error", "OutOfStock", "apples")
        assert json.loads(problem.details) == {
            "title": "Fewer items are in stock than were requested.",
            "arguments": ["apples"],
        }

        later = await node.call(APPLES, call("take", count=2), revision=1)
        assert (later.results[0].value, later.needs_state) == (b"4", False)
        again = await node.call(APPLES, call("take", count=2), revision=1, state=response.state)
        assert (again.results[0].value, again.state) == (b"4", later.state)
        fresh = await node.call(APPLES, READ_FIELDS)
        assert fresh.results[0].value == b'{"items":0,"price":0}', (
            "revision 0 without a state means that the object was never written"
        )
        other = await node.call(ObjectName("stock", "pears"), READ_FIELDS, revision=3)
        assert other.needs_state

    run_scenario(scenario, shop)


@pytest.mark.parametrize(
    ("target", "invalid_call", "code", "message"),
    [
        (APPLES, call("tkae", count=1), "not_found", "Stock has no method tkae; available: add, take"),
        (APPLES, call("take", count="1"), "invalid", "Expected `int`, got `str` - at `$.count`"),
        (
            APPLES,
            call("take"),
            "invalid",
            "Stock.take takes a JSON object with count: Object missing required field `count`",
        ),
        (APPLES, call("take", count=1, cuont=2), "invalid", "unknown field `cuont`"),
        (APPLES, Call("take", b"[" * 100_000), "invalid", "Stock.take takes a JSON object"),
        (
            ObjectName("shelf", "1"),
            call("take"),
            "not_found",
            "there is no class shelf; available: stock, purse, cart, order",
        ),
        (ObjectName("order", "1"), READ_FIELDS, "not_found", "Order 1"),
    ],
)
def test_invalid_call_gets_a_helpful_error(
    shop: UserCode, target: ObjectName, invalid_call: Call, code: str, message: str
) -> None:
    async def scenario(node: FakeNode) -> None:
        [result] = (await node.call(target, invalid_call)).results
        assert result.problem is not None
        assert result.problem.code == code
        assert message in result.problem.message

    run_scenario(scenario, shop)


def test_cached_state_of_another_execution_is_not_used() -> None:
    async def scenario(node: FakeNode) -> None:
        work = CallBatch(1, ObjectName("page", "a"), 0, None, (call("edit"),))
        committed = await node.request(work)
        await node.request(work)
        assert (await node.request(CallBatch(2, work.target, 1, None, work.calls, committed.cache_tag))).needs_state

    run_scenario(scenario, UserCode([Page]))


@pytest.mark.parametrize("how", ["plain", "catch", "copy"])
def test_code_never_sees_a_revision_that_is_not_assigned_yet(how: str) -> None:
    async def scenario(node: FakeNode) -> None:
        page, read = ObjectName("page", "a"), call("edit_and_read_revision", how=how)
        response = await node.call(page, read, call("edit"), read, call("edit"))
        assert [result.value for result in response.results] == [b"0", b"null"]
        after = await node.call(page, READ_FIELDS, call("edit"), revision=7)
        assert (after.results[0].value, after.results[1].tasks) == (b'{"edits":2}', ())
        assert (await node.call(page, read, revision=8)).results[0].value == b"8"

        pipelined = RunTransaction(
            2, "edit_page", read.arguments, prefetched=(ObjectState(2, page, None, response.state),)
        )
        assert await node.request(pipelined) == TransactionResult(2, needs_revision=True)

    run_scenario(scenario, UserCode([Page, edit_page]))


@pytest.mark.parametrize("method", ["quiet", "ring"])
def test_batch_ends_before_a_task_that_it_cancelled_or_rescheduled(method: str) -> None:
    async def scenario(node: FakeNode) -> None:
        tasks = [Call("beep", b"", task_name=name) for name in ("other", "again")]
        assert len((await node.call(ObjectName("alarm", "a"), call(method), *tasks)).results) == 2

    run_scenario(scenario, UserCode([Alarm]))


def test_thread_started_by_a_method_cannot_change_the_state() -> None:
    async def scenario(node: FakeNode) -> None:
        target = ObjectName("alarm", "a")
        response = await node.call(target, call("ring_on"))
        RESUME.set()
        assert await asyncio.to_thread(HAS_RUNG.wait, 10)
        read_result = await node.call(target, READ_FIELDS, revision=1)
        assert (response.results[0].value, read_result.results[0].value) == (b"1", b'{"rings":1}')

    run_scenario(scenario, UserCode([Alarm]))


@pytest.mark.parametrize("is_tested_interpreter", [True, False])
def test_leaked_reference_to_an_object_cannot_change_the_state(
    monkeypatch: pytest.MonkeyPatch, is_tested_interpreter: bool
) -> None:
    if not is_tested_interpreter:
        simulate_untested_interpreter(monkeypatch)
    REGISTRY.clear()

    async def scenario(node: FakeNode) -> None:
        one, other = ObjectName("alarm", "1"), ObjectName("alarm", "2")
        state = object_type_of(Alarm).encode_state(Alarm(rings=5))
        await node.call(one, call("register"), revision=1, state=state)
        await node.call(other, call("ring_others"))
        assert REGISTRY[0].rings == 105
        response = await node.call(one, READ_FIELDS, revision=1)
        assert (response.results[0].value, response.state) == (b'{"rings":5}', None)

    run_scenario(scenario, UserCode([Alarm]))


def test_list_that_two_objects_share_does_not_change_the_cached_state() -> None:
    async def scenario(node: FakeNode) -> None:
        await node.call(ObjectName("cart", "a"), call("reset"))
        await node.call(ObjectName("cart", "b"), call("reset"), call("add", quantity={"count": 7}))
        response = await node.call(ObjectName("cart", "a"), READ_FIELDS, revision=1)
        assert response.results[0].value == b'{"counts":[]}'

    SHARED_LIST.clear()
    run_scenario(scenario, UserCode([Cart]))


@pytest.mark.parametrize(("count", "code"), [(-1, "object_error"), (100, "failed")])
def test_exception_from_an_argument_fails_only_its_own_call(count: int, code: str) -> None:
    async def scenario(node: FakeNode) -> None:
        calls = [call("add", quantity={"count": amount}) for amount in (1, count, 2)]
        first, failed, last = (await node.call(ObjectName("cart", "a"), *calls)).results
        assert (first.value, last.value) == (b"[1]", b"[1,2]")
        assert failed.problem is not None and failed.problem.code == code
        response = await node.run("add_to_cart", {}, quantity={"count": count})
        assert response.problem is not None and response.problem.code == code

    run_scenario(scenario, UserCode([Cart, add_to_cart]))


def test_memory_of_other_objects_is_freed_for_a_method_that_needs_it() -> None:
    async def scenario(node: FakeNode) -> None:
        await node.call(ObjectName("alarm", "1"), call("settle"))
        response = await node.call(ObjectName("alarm", "2"), call("spread"))
        assert response.results[0].value == b"0"

    run_scenario(scenario, UserCode([Alarm]))


def test_failed_call_leaves_no_changes_or_tasks(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(node: FakeNode) -> None:
        calls: list[WorkerOperation] = [*map(call, ("ring", "fail", "spoil", "return_invalid")), READ_FIELDS]
        response = await node.call(ObjectName("alarm", "1"), *calls)
        ring, *failed, state = response.results
        assert state.value == b'{"rings":1}'
        assert ring.tasks == (TaskSpec(1_060_000, "/alarm/1/ring", b"{}", (), "again", is_timer=True),)
        assert not any(result.tasks or result.has_changed for result in failed)
        problems = [result.problem.message for result in failed if result.problem is not None]
        assert problems == [
            "Alarm.fail raised SystemExit; see the node's log",
            "Alarm.spoil produced a state that does not match the declared fields; see the node's log",
            "Alarm.return_invalid raised TypeError; see the node's log",
        ]

    run_scenario(scenario, UserCode([Alarm]))
    assert "Alarm.fail of '1' failed\n    Traceback" in caplog.text, "the traceback is in the node's log"
    assert "SystemExit: 3" in caplog.text


def test_later_schedules_and_cancels_tasks(shop: UserCode) -> None:
    async def scenario(node: FakeNode) -> None:
        [quiet] = (await node.call(ObjectName("alarm", "1"), call("quiet"))).results
        assert quiet.tasks == (
            TaskSpec(1_000_000, "", b"", (), "again"),
            TaskSpec(1_000_000, "https://example.org/quiet", b'{"key":"1"}', (("x-room", "7"),)),
        )
        beep = (await node.call(ObjectName("alarm", "1"), call("beep"))).results[0]
        assert beep.tasks[0].body == b"", "a request without a body must not send JSON null"
        sent = await node.request(OutboundRequest(5, quiet.tasks[1].url, quiet.tasks[1].body))
        assert (sent, [outbound.work_id for outbound in node.posted]) == (ActivityResult(5), [5])

    run_scenario(scenario, UserCode([Alarm]))


def test_transaction_writes_only_the_objects_it_changed(shop: UserCode) -> None:
    async def scenario(node: FakeNode) -> None:
        stock = (await node.call(APPLES, call("add", count=5, price=2))).state
        purse = (await node.call(ANN, call("fill", amount=7))).state
        assert stock is not None
        assert purse is not None
        states = {APPLES: stock, ANN: purse}
        response = await node.run("place_order", states, customer="ann", product="apples", count=3)
        [order] = [write.target for write in response.writes if write.target.type_name == "order"]
        assert {write.target for write in response.writes} == {APPLES, ANN, order}
        assert json.loads(response.value) == order.key
        read_result = await node.call(order, READ_FIELDS, revision=1, state=response.writes[2].state)
        assert json.loads(read_result.results[0].value) == {"customer": "ann", "product": "apples", "count": 3}

        unaffordable = await node.run("place_order", states, customer="ann", product="apples", count=4)
        assert unaffordable.problem is not None
        assert (unaffordable.problem.name, unaffordable.writes) == ("Broke", ())
        unknown = await node.run("place_odrer", {})
        assert unknown.problem is not None
        assert unknown.problem.message == "there is no transaction place_odrer; available: place_order"

    run_scenario(scenario, shop)


def test_transaction_reads_concurrently_and_reads_cause_no_writes() -> None:
    async def scenario(node: FakeNode) -> None:
        response = await node.run("swap", {}, one="a", other="b")
        assert (response.value, response.writes) == (b"[0,0,0]", ())

    run_scenario(scenario, UserCode([Alarm, swap]))


def test_transaction_reports_unused_prefetches() -> None:
    async def scenario(node: FakeNode) -> None:
        states = tuple(ObjectState(1, ObjectName("alarm", key), 0, None) for key in "abc")
        response = await node.request(RunTransaction(1, "swap", b'{"one": "a", "other": "b"}', prefetched=states))
        assert isinstance(response, TransactionResult) and response.value == b"[0,0,0]"
        assert response.unused_prefetches == (ObjectName("alarm", "c"),)

    run_scenario(scenario, UserCode([Alarm, swap]))


def test_cancelled_transaction_is_stopped() -> None:
    async def scenario(node: FakeNode) -> None:
        assert isinstance(await node.request(RunTransaction(1, "swap", b'{"one": "a", "other": "b"}')), ReadObject)
        node.worker.send(CancelWork(1))
        node.worker.send(ObjectState(1, ObjectName("alarm", "a"), 0, None))
        # The read of the second object, sent before the cancellation.
        assert isinstance(await node.received.get(), ReadObject)
        response = await node.call(ObjectName("alarm", "a"), READ_FIELDS)
        assert response.results[0].value == b'{"rings":0}'

    run_scenario(scenario, UserCode([Alarm, swap]))


def test_transaction_resubmitted_right_after_cancellation_is_executed() -> None:
    async def scenario(node: FakeNode) -> None:
        run = RunTransaction(1, "swap", b'{"one": "a", "other": "b"}')
        assert isinstance(await node.request(run), ReadObject)
        assert isinstance(await node.received.get(), ReadObject)
        node.worker.send(CancelWork(1))
        message = await node.request(run)
        while isinstance(message, ReadObject):
            message = await node.request(ObjectState(1, message.target, 0, None))
        assert isinstance(message, TransactionResult) and message.value == b"[0,0,0]"

    run_scenario(scenario, UserCode([Alarm, swap]))


def test_outbound_request_that_cannot_be_sent_is_retried() -> None:
    async def fail(outbound: OutboundRequest) -> OutboundResponse:
        raise RuntimeError("can't start new thread")

    async def scenario(node: FakeNode) -> None:
        node.worker = InlineWorker(UserCode([Alarm]), WorkerEnvironment(lambda: 0, Random(1).getrandbits, fail))
        await node.worker.start(node.received.put_nowait)
        assert isinstance(await node.received.get(), Catalogue)
        result = await asyncio.wait_for(node.request(OutboundRequest(1, "https://example.org", b"")), 1)
        assert isinstance(result, ActivityResult) and result.problem is not None and not result.is_final

    run_scenario(scenario, UserCode([Alarm]))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("import quorate\nclass Stock(quorate.Object:\n", r"shop.py:2: .*"),
        ("x = 1\ny = z\n", r"shop.py:2: NameError: name 'z' is not defined"),
        ("x = 1\n", r"shop.py defines no subclass of quorate.Object"),
        ("raise SystemExit(1)", r"shop.py:1: SystemExit: 1"),
        (
            "import quorate\nclass Stock(quorate.Object):\n    a: object\n",
            r"shop.py: Stock.a: the type is not specific enough",
        ),
    ],
)
def test_load_error_names_the_file_and_line(tmp_path: Path, text: str, message: str) -> None:
    file = tmp_path / "shop.py"
    file.write_text(text)
    with pytest.raises(LoadError, match=message):
        load(file)


def test_changing_a_sibling_module_changes_the_code_digest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    shop, prices = tmp_path / "shop_of_two_files.py", tmp_path / "prices_of_the_shop.py"
    shop.write_text("import quorate\nimport prices_of_the_shop\nclass Stock(quorate.Object):\n    items: int = 0\n")
    prices.write_text("APPLES = 1\n")
    digests = [load(shop).catalogue.digest for _ in range(2)]
    prices.write_text("APPLES = 2\n")
    digests.append(load(shop).catalogue.digest)
    for file in (shop, prices):
        del sys.modules[file.stem]
    assert digests[0] == digests[1] != digests[2]


def test_reading_state_written_by_an_older_class_causes_no_write() -> None:
    class Lamp(quorate.Object):
        is_on: bool = False

    older = object_type_of(Lamp)
    data = older.encode_state(older.create_default("a"))

    class Lamp(quorate.Object):  # type: ignore[no-redef]
        is_on: bool = False
        colour: str = "white"

    @quorate.transaction
    async def look(t: quorate.Transaction, paint: str = "") -> str:
        lamp = await t.get(Lamp, "a")
        lamp.colour = paint or lamp.colour  # type: ignore[attr-defined]
        return str(lamp.colour)  # type: ignore[attr-defined]

    async def scenario(node: FakeNode) -> None:
        name = ObjectName("lamp", "a")
        looked, painted = await node.run("look", {name: data}), await node.run("look", {name: data}, paint="red")
        assert (looked.value, looked.writes) == (b'"white"', ())
        assert [write.target for write in painted.writes] == [name]

    run_scenario(scenario, UserCode([Lamp, look]))


def test_file_that_shadows_quorate_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "quorate.py"
    file.write_text("import quorate\nclass Queue(quorate.Object): ...\n")
    with pytest.raises(LoadError, match="would shadow the module quorate"):
        load(file)
