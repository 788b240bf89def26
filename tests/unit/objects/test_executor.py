"""Calls and transactions as a node has them carried out."""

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
from quorate.objects.model.loader import CannotLoad, Code, load
from quorate.objects.model.reflection import kind_of
from quorate.objects.protocol.messages import (
    Call,
    Calls,
    CallsDone,
    Catalogue,
    FromWorker,
    Later,
    ObjectName,
    Read,
    Run,
    RunDone,
    Send,
    Sent,
    State,
    Stop,
    ToWorker,
)
from quorate.objects.worker.executor import World
from quorate.objects.worker.inline import InlineWorker
from tests.support.paths import ROOT

GO_ON, HAS_RUNG = threading.Event(), threading.Event()
REGISTRY: list[Alarm] = []
NEIGHBOURS: WeakSet[Alarm] = WeakSet()
SHARED_LIST: list[int] = []
APPLES, ANN = ObjectName("stock", "apples"), ObjectName("purse", "ann")


class Alarm(quorate.Object):
    rings: int = 0

    def ring_on(self) -> int:
        """And leave a thread that goes on."""
        threading.Thread(target=self._ring_when, args=(GO_ON,)).start()
        self.rings += 1
        return self.rings

    def _ring_when(self, go_on: threading.Event) -> None:
        go_on.wait()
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

    def answer(self) -> object:
        self.rings += 100
        return object()


class Page(quorate.Object):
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
    count: int

    def __post_init__(self) -> None:
        if self.count < 0:
            raise quorate.ObjectError("negative")
        assert self.count < 100


class Cart(quorate.Object):
    counts: list[int] = []  # noqa: RUF012

    def reset(self) -> None:
        self.counts = SHARED_LIST

    def add(self, quantity: Quantity) -> list[int]:
        self.counts.append(quantity.count)
        return self.counts


@quorate.transaction
async def add_to_cart(t: quorate.Transaction, quantity: Quantity) -> None:
    (await t.get(Cart, "a")).add(quantity)


class Node:
    """The other side of a worker."""

    def __init__(self, code: Code) -> None:
        self.heard: asyncio.Queue[FromWorker] = asyncio.Queue()
        self.posted: list[Send] = []
        self._cache_tags: dict[ObjectName, int] = {}
        self.worker = InlineWorker(code, World(lambda: 1_000_000, Random(1).getrandbits, self._post))

    async def _post(self, send: Send) -> int:
        self.posted.append(send)
        return 204

    async def ask(self, message: ToWorker) -> Any:
        self.worker.send(message)
        return await self.heard.get()

    async def call(self, target: ObjectName, *calls: Call, revision: int = 0, state: bytes | None = None) -> CallsDone:
        done = await self.ask(Calls(1, target, revision, state, calls, self._cache_tags.get(target, 0)))
        assert isinstance(done, CallsDone)
        self._cache_tags[target] = done.cache_tag
        return done

    async def run(self, transaction: str, states: dict[ObjectName, bytes], **arguments: Any) -> RunDone:
        message = await self.ask(Run(1, transaction, json.dumps(arguments).encode()))
        while isinstance(message, Read):
            state = states.get(message.target)
            message = await self.ask(State(1, message.target, 0 if state is None else 1, state))
        assert isinstance(message, RunDone)
        return message


def play(scene: Callable[[Node], Awaitable[None]], code: Code) -> None:
    async def act() -> None:
        node = Node(code)
        await node.worker.start(node.heard.put_nowait)
        assert isinstance(await node.heard.get(), Catalogue)
        await scene(node)

    asyncio.run(act())


@pytest.fixture(scope="module")
def shop() -> Code:
    return load(ROOT / "examples/shop/shop.py")


def call(method: str, **arguments: Any) -> Call:
    return Call(method, json.dumps(arguments).encode())


def test_each_call_has_what_the_one_before_it_left_and_a_refused_one_leaves_nothing(shop: Code) -> None:
    async def scene(node: Node) -> None:
        calls = [call("add", count=5, price=2), call("take", count=9), call("take", count=3), call("")]
        done = await node.call(APPLES, *calls)
        assert [result.answer for result in done.results] == [b"5", b"", b"6", b'{"items":2,"price":2}']
        assert [result.has_changed for result in done.results] == [True, False, True, False]
        problem = done.results[1].problem
        assert problem is not None
        assert (problem.code, problem.name, problem.message) == ("object_error", "OutOfStock", "apples")
        assert json.loads(problem.details) == {"title": "There is less than was asked for.", "arguments": ["apples"]}

        later = await node.call(APPLES, call("take", count=2), revision=1)
        assert (later.results[0].answer, later.needs_state) == (b"4", False)
        again = await node.call(APPLES, call("take", count=2), revision=1, state=done.state)
        assert (again.results[0].answer, again.state) == (b"4", later.state)
        anew = await node.call(APPLES, call(""))
        assert anew.results[0].answer == b'{"items":0,"price":0}', (
            "revision 0 without a state is an object never written"
        )
        other = await node.call(ObjectName("stock", "pears"), call(""), revision=3)
        assert other.needs_state

    play(scene, shop)


@pytest.mark.parametrize(
    ("target", "asked", "code", "told"),
    [
        (APPLES, call("tkae", count=1), "not_found", "Stock has no method tkae; there are add, take"),
        (APPLES, call("take", count="1"), "invalid", "Expected `int`, got `str` - at `$.count`"),
        (
            APPLES,
            call("take"),
            "invalid",
            "Stock.take takes a JSON object with count: Object missing required field `count`",
        ),
        (APPLES, call("take", count=1, cuont=2), "invalid", "unknown field `cuont`"),
        (APPLES, Call("take", b"[" * 100_000), "invalid", "Stock.take takes a JSON object"),
        (ObjectName("shelf", "1"), call("take"), "not_found", "there is no class shelf; there are stock, purse, order"),
        (ObjectName("order", "1"), call(""), "not_found", "Order 1"),
    ],
)
def test_a_wrong_call_is_told_what_is_right(shop: Code, target: ObjectName, asked: Call, code: str, told: str) -> None:
    async def scene(node: Node) -> None:
        [result] = (await node.call(target, asked)).results
        assert result.problem is not None
        assert result.problem.code == code
        assert told in result.problem.message

    play(scene, shop)


def test_cached_state_of_another_execution_is_not_used() -> None:
    async def scene(node: Node) -> None:
        work = Calls(1, ObjectName("page", "a"), 0, None, (call("edit"),))
        committed = await node.ask(work)
        await node.ask(work)
        assert (await node.ask(Calls(2, work.target, 1, None, work.calls, committed.cache_tag))).needs_state

    play(scene, Code([Page]))


@pytest.mark.parametrize("how", ["plain", "catch", "copy"])
def test_code_never_sees_a_revision_that_is_not_assigned_yet(how: str) -> None:
    async def scene(node: Node) -> None:
        page, read = ObjectName("page", "a"), call("edit_and_read_revision", how=how)
        done = await node.call(page, read, call("edit"), read, call("edit"))
        assert [result.answer for result in done.results] == [b"0", b"null"]
        after = await node.call(page, call(""), call("edit"), revision=7)
        assert (after.results[0].answer, after.results[1].later) == (b'{"edits":2}', ())
        assert (await node.call(page, read, revision=8)).results[0].answer == b"8"

        pipelined = Run(2, "edit_page", read.arguments, states=(State(2, page, None, done.state),))
        assert await node.ask(pipelined) == RunDone(2, needs_revision=True)

    play(scene, Code([Page, edit_page]))


@pytest.mark.parametrize("method", ["quiet", "ring"])
def test_batch_ends_before_a_task_that_it_cancelled_or_rescheduled(method: str) -> None:
    async def scene(node: Node) -> None:
        tasks = [Call("beep", b"", task_name=name) for name in ("other", "again")]
        assert len((await node.call(ObjectName("alarm", "a"), call(method), *tasks)).results) == 2

    play(scene, Code([Alarm]))


def test_a_thread_that_a_method_leaves_changes_nothing() -> None:
    async def scene(node: Node) -> None:
        target = ObjectName("alarm", "a")
        done = await node.call(target, call("ring_on"))
        GO_ON.set()
        assert await asyncio.to_thread(HAS_RUNG.wait, 10)
        shown = await node.call(target, call(""), revision=1)
        assert (done.results[0].answer, shown.results[0].answer) == (b"1", b'{"rings":1}')

    play(scene, Code([Alarm]))


def test_what_a_method_keeps_of_its_object_changes_nothing() -> None:
    async def scene(node: Node) -> None:
        one, other = ObjectName("alarm", "1"), ObjectName("alarm", "2")
        state = kind_of(Alarm).write(Alarm(rings=5))
        await node.call(one, call("register"), revision=1, state=state)
        await node.call(other, call("ring_others"))
        assert REGISTRY[0].rings == 105
        done = await node.call(one, call(""), revision=1)
        assert (done.results[0].answer, done.state) == (b'{"rings":5}', None)

    play(scene, Code([Alarm]))


def test_list_that_two_objects_share_does_not_change_the_cached_state() -> None:
    async def scene(node: Node) -> None:
        await node.call(ObjectName("cart", "a"), call("reset"))
        await node.call(ObjectName("cart", "b"), call("reset"), call("add", quantity={"count": 7}))
        done = await node.call(ObjectName("cart", "a"), call(""), revision=1)
        assert done.results[0].answer == b'{"counts":[]}'

    SHARED_LIST.clear()
    play(scene, Code([Cart]))


@pytest.mark.parametrize(("count", "code"), [(-1, "object_error"), (100, "failed")])
def test_exception_from_an_argument_fails_only_its_own_call(count: int, code: str) -> None:
    async def scene(node: Node) -> None:
        calls = [call("add", quantity={"count": each}) for each in (1, count, 2)]
        first, failed, last = (await node.call(ObjectName("cart", "a"), *calls)).results
        assert (first.answer, last.answer) == (b"[1]", b"[1,2]")
        assert failed.problem is not None and failed.problem.code == code
        done = await node.run("add_to_cart", {}, quantity={"count": count})
        assert done.problem is not None and done.problem.code == code

    play(scene, Code([Cart, add_to_cart]))


def test_a_method_that_needs_memory_gets_what_other_objects_had() -> None:
    async def scene(node: Node) -> None:
        await node.call(ObjectName("alarm", "1"), call("settle"))
        done = await node.call(ObjectName("alarm", "2"), call("spread"))
        assert done.results[0].answer == b"0"

    play(scene, Code([Alarm]))


def test_code_that_fails_leaves_no_trace(caplog: pytest.LogCaptureFixture) -> None:
    async def scene(node: Node) -> None:
        calls = [call(method) for method in ("ring", "fail", "spoil", "answer", "")]
        done = await node.call(ObjectName("alarm", "1"), *calls)
        ring, *failed, state = done.results
        assert state.answer == b'{"rings":1}'
        assert ring.later == (Later(1_060_000, "/alarm/1/ring", b"{}", (), "again", is_timer=True),)
        assert not any(result.later or result.has_changed for result in failed)
        problems = [result.problem.message for result in failed if result.problem is not None]
        assert problems == [
            "Alarm.fail raised SystemExit; see the node's log",
            "Alarm.spoil left a state that its declaration does not allow; see the node's log",
            "Alarm.answer raised TypeError; see the node's log",
        ]

    play(scene, Code([Alarm]))
    assert "Alarm.fail of '1' failed\nTraceback" in caplog.text, "its author finds it in the node's log"
    assert "SystemExit: 3" in caplog.text


def test_what_is_asked_for_later(shop: Code) -> None:
    async def scene(node: Node) -> None:
        [quiet] = (await node.call(ObjectName("alarm", "1"), call("quiet"))).results
        assert quiet.later == (
            Later(1_000_000, "", b"", (), "again"),
            Later(1_000_000, "https://example.org/quiet", b'{"key":"1"}', (("x-room", "7"),)),
        )
        beep = (await node.call(ObjectName("alarm", "1"), call("beep"))).results[0]
        assert beep.later[0].body == b"", "and not null, which is no arguments"
        sent = await node.ask(Send(5, quiet.later[1].url, quiet.later[1].body))
        assert (sent, [send.work for send in node.posted]) == (Sent(5, 204), [5])

    play(scene, Code([Alarm]))


def test_a_transaction_writes_what_it_changed_and_nothing_else(shop: Code) -> None:
    async def scene(node: Node) -> None:
        stock = (await node.call(APPLES, call("add", count=5, price=2))).state
        purse = (await node.call(ANN, call("fill", amount=7))).state
        assert stock is not None
        assert purse is not None
        states = {APPLES: stock, ANN: purse}
        done = await node.run("place_order", states, customer="ann", product="apples", count=3)
        [order] = [write.target for write in done.writes if write.target.kind == "order"]
        assert {write.target for write in done.writes} == {APPLES, ANN, order}
        assert json.loads(done.answer) == order.key
        shown = await node.call(order, call(""), revision=1, state=done.writes[2].state)
        assert json.loads(shown.results[0].answer) == {"customer": "ann", "product": "apples", "count": 3}

        poor = await node.run("place_order", states, customer="ann", product="apples", count=4)
        assert poor.problem is not None
        assert (poor.problem.name, poor.writes) == ("Broke", ())
        unknown = await node.run("place_odrer", {})
        assert unknown.problem is not None
        assert unknown.problem.message == "there is no transaction place_odrer; there are place_order"

    play(scene, shop)


def test_a_transaction_reads_side_by_side_and_looking_is_no_change() -> None:
    async def scene(node: Node) -> None:
        done = await node.run("swap", {}, one="a", other="b")
        assert (done.answer, done.writes) == (b"[0,0,0]", ())

    play(scene, Code([Alarm, swap]))


def test_a_transaction_says_which_states_it_was_given_in_vain() -> None:
    async def scene(node: Node) -> None:
        states = tuple(State(1, ObjectName("alarm", key), 0, None) for key in "abc")
        done = await node.ask(Run(1, "swap", b'{"one": "a", "other": "b"}', states=states))
        assert isinstance(done, RunDone) and done.answer == b"[0,0,0]"
        assert done.unread == (ObjectName("alarm", "c"),)

    play(scene, Code([Alarm, swap]))


def test_a_transaction_nobody_waits_for_is_stopped() -> None:
    async def scene(node: Node) -> None:
        assert isinstance(await node.ask(Run(1, "swap", b'{"one": "a", "other": "b"}')), Read)
        node.worker.send(Stop(1))
        node.worker.send(State(1, ObjectName("alarm", "a"), 0, None))
        assert isinstance(await node.heard.get(), Read)  # of the other object, from before
        done = await node.call(ObjectName("alarm", "a"), call(""))
        assert done.results[0].answer == b'{"rings":0}'

    play(scene, Code([Alarm, swap]))


def test_a_transaction_that_is_asked_for_again_at_once_is_carried_out() -> None:
    async def scene(node: Node) -> None:
        run = Run(1, "swap", b'{"one": "a", "other": "b"}')
        assert isinstance(await node.ask(run), Read)
        assert isinstance(await node.heard.get(), Read)
        node.worker.send(Stop(1))
        message = await node.ask(run)
        while isinstance(message, Read):
            message = await node.ask(State(1, message.target, 0, None))
        assert isinstance(message, RunDone) and message.answer == b"[0,0,0]"

    play(scene, Code([Alarm, swap]))


def test_a_request_that_cannot_even_be_made_is_told() -> None:
    async def fail(send: Send) -> int:
        raise RuntimeError("can't start new thread")

    async def scene(node: Node) -> None:
        node.worker = InlineWorker(Code([Alarm]), World(lambda: 0, Random(1).getrandbits, fail))
        await node.worker.start(node.heard.put_nowait)
        assert isinstance(await node.heard.get(), Catalogue)
        assert await asyncio.wait_for(node.ask(Send(1, "https://example.org", b"")), 1) == Sent(1, 0)

    play(scene, Code([Alarm]))


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("import quorate\nclass Stock(quorate.Object:\n", r"shop.py:2: .*"),
        ("x = 1\ny = z\n", r"shop.py:2: NameError: name 'z' is not defined"),
        ("x = 1\n", r"shop.py has no class that is derived from quorate.Object"),
        ("raise SystemExit(1)", r"shop.py:1: SystemExit: 1"),
        ("import quorate\nclass Stock(quorate.Object):\n    a: object\n", r"shop.py: Stock.a: say what it holds"),
    ],
)
def test_a_file_that_cannot_be_served_is_told_with_its_line(tmp_path: Path, text: str, told: str) -> None:
    file = tmp_path / "shop.py"
    file.write_text(text)
    with pytest.raises(CannotLoad, match=told):
        load(file)


def test_other_modules_beside_the_file_are_other_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_looking_at_what_an_older_class_wrote_is_no_change() -> None:
    class Lamp(quorate.Object):
        is_on: bool = False

    older = kind_of(Lamp)
    data = older.write(older.blank("a"))

    class Lamp(quorate.Object):  # type: ignore[no-redef]
        is_on: bool = False
        colour: str = "white"

    @quorate.transaction
    async def look(t: quorate.Transaction, paint: str = "") -> str:
        lamp = await t.get(Lamp, "a")
        lamp.colour = paint or lamp.colour  # type: ignore[attr-defined]
        return str(lamp.colour)  # type: ignore[attr-defined]

    async def scene(node: Node) -> None:
        name = ObjectName("lamp", "a")
        looked, painted = await node.run("look", {name: data}), await node.run("look", {name: data}, paint="red")
        assert (looked.answer, looked.writes) == (b'"white"', ())
        assert [write.target for write in painted.writes] == [name]

    play(scene, Code([Lamp, look]))


def test_a_file_with_the_name_of_a_module_of_pythons_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "queue.py"
    file.write_text("import quorate\nclass Queue(quorate.Object): ...\n")
    with pytest.raises(CannotLoad, match="hides the module queue from everybody else"):
        load(file)
