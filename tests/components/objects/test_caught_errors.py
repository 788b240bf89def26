"""Tests that a method, asyncio task or future that fails leaves no changes, even if its error is caught or ignored."""

import asyncio
import itertools
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, ClassVar
from unittest.mock import Mock

import msgspec
import pydantic
import pytest

import quorate
from quorate import crdt
from quorate.objects.model import undo
from quorate.objects.model.savepoint import Savepoint
from quorate.testing import scheduled_tasks


class Declined(quorate.ObjectError):
    """The balance is too low."""


class Spending:
    """A plain mixin."""

    balance: int = 10

    def spend(self, price: int) -> None:
        self.balance -= price
        if self.balance < 0:
            raise Declined

    def __overdraw(self) -> None:
        self.balance = -1
        raise KeyError

    def try_overdraft(self) -> None:
        with suppress(KeyError):
            self.__overdraw()

    @property
    def debt(self) -> int:
        return -self.balance

    @debt.setter
    def debt(self, value: int) -> None:
        self.balance = -value
        raise ValueError


class _Wallet(Spending, quorate.Object):
    def pay(self, price: int) -> None:
        self.balance -= price
        raise Declined


COIN = itertools.count()


class Account(_Wallet):
    parcels: int = 0
    notes: list[str] = []  # noqa: RUF012

    def buy(self, price: int) -> None:
        self.balance -= price
        self.notes.append("bought")
        self.later(60).call(Account._ship, self.key)
        self.later(name="gift").cancel()
        if self.balance < 0:
            raise Declined

    def _ship(self) -> None:
        self.parcels += 1

    def promise_gift(self) -> None:
        self.later(60, name="gift").call(Account._ship, self.key)

    def pay(self, price: int) -> None:
        with suppress(Declined):
            super().pay(price)

    def spend(self, price: int) -> None:
        with suppress(Declined):
            super().spend(price)

    @property
    def credit(self) -> int:
        return self.balance

    @credit.setter
    def credit(self, value: int) -> None:
        self.balance = value
        raise ValueError

    def __setitem__(self, index: int, note: str) -> None:
        self.notes.append(note)
        raise IndexError

    @staticmethod
    def _scribble(notes: list[str]) -> None:
        notes.append("scribble")
        raise ValueError

    def attempt(self, how: str) -> None:
        notes = self.notes
        notes.append("before")
        steps: dict[str, Callable[[], None]] = {
            "method": lambda: self.buy(30),
            "class": lambda: Account.buy(self, price=30),
            "super": lambda: self.pay(30),
            "super of mixin": lambda: self.spend(30),
            "mangled": self.try_overdraft,
            "setter": lambda: setattr(self, "credit", 5),
            "setter of mixin": lambda: setattr(self, "debt", 5),
            "operator": lambda: self.__setitem__(0, "x"),
            "static": lambda: self._scribble(notes),
        }
        with suppress(Declined, ValueError, IndexError):
            steps[how]()
        notes.append("after")

    def attempt_later(self) -> None:
        self.later().call(Account.attempt, self.key, "method")

    def buy_all(self, prices: list[int]) -> list[int]:
        bought = []
        while prices:
            with suppress(Declined):
                self.buy(price := prices.pop(0))
                bought.append(price)
        return bought

    def buy_or_else(self, price: int, fallback: int) -> None:
        try:
            self.buy(price)
        except Declined:
            self.buy(fallback)

    def buy_unless_overdrawn(self, price: int) -> int:
        try:
            self.buy(price)
        except Declined:
            if self.balance < 0:
                raise
        return self.balance

    async def _pay_slowly(self, t: quorate.Transaction, price: int) -> None:
        self.balance -= price
        await t.get(Account, self.key + "-other")
        raise Declined

    def borrow_and_pay(self) -> None:
        self.balance += 30
        self.pay(30)  # Its change alone would restore the stored state.

    def gamble(self) -> None:
        loser = next(COIN) % 40 + 20
        for number in range(60):
            with suppress(Declined):
                self.buy(30 if number == loser else 0)

    def _check(self, problems: list[str]) -> None:
        problems.append("too dear")
        raise Declined

    def list_problems(self) -> list[str]:
        problems: list[str] = []
        with suppress(Declined):
            self._check(problems)
        return problems

    def _note(self, note: str) -> None:
        self.notes.append(note)

    def note_many(self, count: int) -> None:
        for number in range(count):
            self._note(str(number))
        self.pay(30)

    def _close(self, t: quorate.Transaction, other: Account, notes: list[str]) -> None:
        other.promise_gift()
        notes.append("closed")
        t.later().call(Account._ship, other.key)
        t.delete(self)
        raise Declined


def require(condition: bool) -> None:
    if not condition:
        raise Declined


def scribble(items: dict[str, int]) -> None:
    items["scribble"] = 1


class Shelf(quorate.Object):
    """Its methods fail for the item `taken`. Those named `add...` validate first, and the others only seem to."""

    items: dict[str, int] = {"taken": 1}  # noqa: RUF012
    names: list[str] = []  # noqa: RUF012

    def add(self, item: str) -> None:
        if item in self.items and len(self.items) > 0:
            raise quorate.ObjectError(f"{item} is on {self.key}")
        self.items[item] = 1

    def add_checked(self, item: str) -> None:
        require(self._is_free(item))
        self.items[item] = 1

    def _is_free(self, item: str) -> bool:
        return item.strip() not in self.items

    def loop(self, item: str) -> None:
        for name in ("new", item):
            if name in self.items:
                raise Declined
            self.items[name] = 1

    def alias(self, item: str) -> None:
        append = self.names.append
        append(item)
        raise Declined

    def extend(self, item: str) -> None:
        names = self.names
        names += [item]
        raise Declined

    def function(self, item: str) -> None:
        scribble(self.items)
        raise Declined

    def get(self, item: str) -> None:
        self.names.append(item)

    def helper(self, item: str) -> None:
        self.get(item)
        raise Declined

    def cleanup(self, item: str) -> None:
        try:
            raise Declined
        finally:
            self.names.append(item)

    def attempt(self, method: str, count: int) -> None:
        for _ in range(count):
            with suppress(quorate.ObjectError):
                getattr(self, method)("taken")


class Tally(quorate.Object):
    counts: defaultdict[str, int] = defaultdict(int)  # noqa: RUF012

    def take(self, item: str) -> None:
        if self.counts[item] < 1:
            raise Declined

    def attempt(self) -> None:
        with suppress(Declined):
            self.take("tea")


@dataclass
class Meter:
    """Counts each way in which it is read."""

    reads: int = 0

    def get(self) -> int:
        self.reads += 1
        return self.reads

    @property
    def level(self) -> int:
        return self.get()


@dataclass
class Gauge:
    reads: int = 0

    def __len__(self) -> int:
        self.reads += 1
        return self.reads


class Reported(quorate.ObjectError):
    def __init__(self, meter: Meter) -> None:
        meter.reads += 1


class Panel(quorate.Object):
    """Each method changes the state in a way that looks like a read."""

    meters: list[Meter] = [Meter()]  # noqa: RUF012
    groups: dict[str, dict[str, int]] = {}  # noqa: RUF012
    serial: int = 0

    @property
    def next_serial(self) -> int:
        self.serial += 1
        return self.serial

    def _getter(self, numbers: object) -> None:
        require(self.next_serial < 0)

    def _record_getter(self, numbers: object) -> None:
        require(self.meters[0].level < 0)

    def _record_method(self, numbers: object) -> None:
        require(self.meters[0].get() < 0)

    def _key_function(self, numbers: object) -> None:
        require(not sorted([self.meters], key=list.pop))  # type: ignore[arg-type]

    def _iterator(self, numbers: Iterator[int]) -> None:
        require(not any(numbers))

    def _constructor(self, numbers: object) -> None:
        raise Reported(self.meters[0])

    def _undeclared_defaultdict(self, numbers: object) -> None:
        require(self.groups["fruit"]["apple"] > 0)

    def attempt(self, method: str) -> None:
        if "defaultdict" in method:
            self.groups["fruit"] = defaultdict(int)
        with suppress(quorate.ObjectError):
            getattr(self, method)((self.next_serial for _ in "ab") if method == "_iterator" else None)


class Dial(quorate.Object):
    gauges: list[Gauge] = [Gauge()]  # noqa: RUF012

    def _operator(self) -> None:
        require(not self.gauges[0])

    def attempt(self, method: str) -> None:
        with suppress(Declined):
            getattr(self, method)()


class Status(StrEnum):
    OPEN = "open"


class Duplicate(quorate.ObjectError):
    def __init__(self, name: str) -> None:
        super().__init__(f"{name} exists")
        self.name = name


@dataclass
class Member:
    name: str
    status: Status = Status.OPEN

    @property
    def is_open(self) -> bool:
        return self.status is Status.OPEN


class Address(pydantic.BaseModel):
    city: str = ""


class Club(quorate.Object):
    """Validates first, in the ways that ordinary code does."""

    members: dict[str, Member] = {"ann": Member("ann")}  # noqa: RUF012
    address: Address = Address()

    def join(self, member: Member) -> None:
        member = Member(member.name.strip())
        if self.address.city or any(each.is_open and each == member for each in self.members.values()):
            raise Duplicate(member.name)
        self.members[member.name] = member

    def attempt(self, method: str, count: int) -> None:
        for _ in range(count):
            with suppress(Duplicate):
                getattr(self, method)(Member("ann"))


class Cart(quorate.EventualObject):
    items: crdt.Set[str]
    views: crdt.Counter

    def _swap(self) -> None:
        self.items.remove("tea")
        self.items.add("coffee")
        self.views += 5
        raise Declined

    def attempt(self) -> None:
        self.items.add("tea")
        self.views += 1
        with suppress(Declined):
            self._swap()
        self.views += 1


@quorate.transaction
async def close_account(t: quorate.Transaction, key: str) -> None:
    account, other, third = [await t.get(Account, key + suffix) for suffix in ("", "-other", "-third")]
    account.promise_gift()
    with suppress(Declined):
        account.buy(30)
    with suppress(Declined):
        account._close(t, other, third.notes)
    account.balance += 1


async def fail(t: quorate.Transaction, key: str, how: str) -> None:
    account = await t.get(Account, key)
    if how == "method":
        account.buy(30)
    elif how == "child":
        await asyncio.gather(t.create(Account, key + "-new"))
    elif how == "schedule":
        t.later().call(Account._ship, key)
    elif how == "delete":
        t.delete(account)
    elif how != "validate":
        account.balance -= 30
    await t.get(Account, key + "-other")
    if how == "hang":
        await asyncio.Event().wait()
    raise Declined


@quorate.transaction
async def catch_task(t: quorate.Transaction, key: str, catcher: str, how: str) -> None:
    (await t.get(Account, key)).notes.append("committed")
    if catcher == "gather":
        await asyncio.gather(fail(t, key, how), t.create(Account, key + "-sibling"), return_exceptions=True)
    elif catcher == "async method":
        with suppress(Declined):
            await (await t.get(Account, key))._pay_slowly(t, 0 if how == "validate" else 30)
    elif catcher == "group":
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail(t, key, how))
        except* Declined:
            pass
    else:
        with suppress(Declined, TimeoutError):
            await asyncio.wait_for(asyncio.create_task(fail(t, key, how)), 0.2 if how == "hang" else None)


@quorate.transaction
async def forget_future(t: quorate.Transaction, how: str) -> None:
    async def refuse() -> None:
        raise Declined

    (await t.get(Account, how)).notes.append("committed")
    kept: list[asyncio.Future[Any]] = []
    if how == "gather":
        asyncio.gather(refuse())
    elif how == "shield":
        asyncio.shield(refuse())
    elif how == "future":
        asyncio.get_running_loop().create_future().set_exception(Declined())
    else:
        kept.append(asyncio.gather(refuse(), t.get(Account, "unrelated")))
        with suppress(Declined):
            await asyncio.create_task(refuse())  # Its traceback refers to `kept`.
    for _ in range(3):
        await asyncio.sleep(0)
    if how == "retrieved":
        with suppress(Declined):
            await kept[0]


@quorate.transaction
async def forget_unseen_future(t: quorate.Transaction, how: str) -> None:
    account = await t.get(Account, how)

    def change_and_fail() -> None:
        account.balance -= 1
        raise Declined

    async def change_in_task() -> None:
        change_and_fail()

    if how == "bare-task":
        asyncio.Task(change_in_task())
    else:
        with ThreadPoolExecutor(1) as threads:
            asyncio.get_running_loop().run_in_executor(threads, change_and_fail)
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    transactions = [close_account, catch_task, forget_future, forget_unseen_future]
    with quorate.Server(objects=[Account, Cart, Club, Dial, Panel, Shelf, Tally, *transactions]) as server:
        yield server


@pytest.fixture(scope="module")
def client(server: quorate.Server) -> Iterator[quorate.Objects]:
    with quorate.Objects(server.objects) as objects:
        yield objects


WAYS = ["method", "class", "super", "super of mixin", "mangled", "setter", "setter of mixin", "operator", "static"]


@pytest.mark.parametrize("how", WAYS)
def test_caught_method_leaves_no_changes(server: quorate.Server, client: quorate.Objects, how: str) -> None:
    client.call(Account.promise_gift, how)
    client.call(Account.attempt, how, how)
    client.call(Account.attempt, how, how)
    server.advance_time(60)
    assert vars(client.get(Account, how)) == {"balance": 10, "parcels": 1, "notes": ["before", "after"] * 2}


@pytest.mark.parametrize("how", WAYS)
def test_local_instance_behaves_like_a_served_one(how: str) -> None:
    account = Account(key="ann")
    account.attempt(how)
    with pytest.raises(Declined):
        account.buy(30)
    assert vars(account) == {"balance": 10, "parcels": 0, "notes": ["before", "after"]}
    assert scheduled_tasks(account) == []


def test_scheduled_method_may_catch_an_error(server: quorate.Server, client: quorate.Objects) -> None:
    client.call(Account.attempt_later, "task")
    server.advance_time(60)
    assert vars(client.get(Account, "task")) == {"balance": 10, "parcels": 0, "notes": ["before", "after"]}


def test_code_after_the_failure_sees_the_earlier_state(client: quorate.Objects) -> None:
    prices = [0] * 20 + [30, 4, 7, 5, 2, 1]
    assert client.call(Account.buy_all, "all", prices) == Account(key="a").buy_all([*prices]) == [0] * 20 + [4, 5, 1]
    client.call(Account.buy_or_else, "else", 30, 3)
    client.call(Account.borrow_and_pay, "loan")
    assert [client.get(Account, key).balance for key in ("all", "else", "loan")] == [0, 7, 40]


def test_failure_is_undone_if_each_run_fails_elsewhere(client: quorate.Objects) -> None:
    client.call(Account.gamble, "gambler")
    account = client.get(Account, "gambler")
    assert (account.balance, len(account.notes)) == (10, 59)


def test_argument_that_no_state_holds_keeps_its_changes(client: quorate.Objects) -> None:
    assert client.call(Account.list_problems, "problems") == ["too dear"]


@pytest.fixture
def savepoints(monkeypatch: pytest.MonkeyPatch) -> list[Savepoint]:
    taken: list[Savepoint] = []

    def record(roots: Any) -> Savepoint:
        taken.append(Savepoint(roots))
        return taken[-1]

    monkeypatch.setattr(undo, "Savepoint", record)
    return taken


@pytest.mark.parametrize(("cls", "method"), [(Shelf, "add"), (Shelf, "add_checked"), (Club, "join")])
def test_validation_needs_no_savepoint(
    client: quorate.Objects, savepoints: list[Savepoint], cls: Any, method: str
) -> None:
    client.call(cls.attempt, method, method, 100)
    assert savepoints == []


@pytest.mark.parametrize("method", ["loop", "alias", "extend", "function", "helper", "cleanup"])
def test_change_is_not_mistaken_for_validation(client: quorate.Objects, method: str) -> None:
    client.call(Shelf.attempt, method, method, 20)
    assert client.get(Shelf, method).revision == 0


HIDDEN_CHANGES = ["getter", "record_getter", "record_method", "key_function", "iterator", "constructor"]


@pytest.mark.parametrize(
    ("cls", "how"), [*[(Panel, how) for how in (*HIDDEN_CHANGES, "undeclared_defaultdict")], (Dial, "operator")]
)
def test_hidden_change_is_undone_as_by_a_savepoint(client: quorate.Objects, cls: Any, how: str) -> None:
    local, expected = cls(), cls(groups={"fruit": {}}) if "defaultdict" in how else cls()
    local.attempt(f"_{how}")  # Each call of a local instance has a savepoint.
    client.call(cls.attempt, how, f"_{how}")
    assert vars(client.get(cls, how)) == vars(local) == vars(expected)


def test_handler_that_may_raise_again_sees_the_earlier_state(client: quorate.Objects) -> None:
    assert client.call(Account.buy_unless_overdrawn, "again", 30) == 10


def test_method_of_a_local_instance_runs_once() -> None:
    prices = Mock(pop=Mock(side_effect=[0] * 20 + [30, 4]))
    with pytest.raises(StopIteration):
        Account(key="ann").buy_all(prices)
    assert prices.pop.call_count == 23


def test_lookup_in_a_defaultdict_is_undone(client: quorate.Objects) -> None:
    client.call(Tally.attempt, "tally")
    assert client.get(Tally, "tally").counts == {}


def test_only_the_failing_call_needs_a_savepoint(client: quorate.Objects, savepoints: list[Savepoint]) -> None:
    client.call(Account.note_many, "many", 1000)
    assert (client.get(Account, "many").balance, len(savepoints)) == (10, 1)


def test_transaction_keeps_nothing_of_a_caught_method(server: quorate.Server, client: quorate.Objects) -> None:
    client.run(close_account, "closed")
    server.advance_time(60)
    assert vars(client.get(Account, "closed")) == {"balance": 11, "parcels": 1, "notes": []}
    assert client.get(Account, "closed-other").revision == client.get(Account, "closed-third").revision == 0


def test_eventual_object_keeps_nothing_of_a_caught_method(client: quorate.Objects) -> None:
    local = Cart(key="ann")
    for _ in range(2):
        client.call(Cart.attempt, "ann")
        local.attempt()
    assert dict(client.get(Cart, "ann")) == dict(local) == {"key": "ann", "items": ["tea"], "views": 4}


@pytest.mark.parametrize(
    ("catcher", "how"),
    [
        *itertools.product(["gather", "group", "await"], ["assign", "child", "schedule", "delete"]),
        ("await", "hang"),
        ("async method", "assign"),
    ],
)
def test_asyncio_task_that_fails_after_a_change_commits_nothing(
    client: quorate.Objects, catcher: str, how: str
) -> None:
    with pytest.raises(quorate.CallFailed, match="after it had changed"):
        client.run(catch_task, key := f"{catcher}-{how}", catcher, how)
    assert client.get(Account, key).revision == 0


@pytest.mark.parametrize("catcher", ["gather", "group", "await"])
@pytest.mark.parametrize("how", ["validate", "method"])
def test_asyncio_task_that_changed_nothing_may_fail(client: quorate.Objects, catcher: str, how: str) -> None:
    client.run(catch_task, key := f"{catcher}-{how}", catcher, how)
    assert vars(client.get(Account, key)) == {"balance": 10, "parcels": 0, "notes": ["committed"]}


@pytest.mark.parametrize("how", ["gather", "shield", "future", "kept"])
def test_unretrieved_exception_commits_nothing(client: quorate.Objects, how: str) -> None:
    with pytest.raises(quorate.CallFailed, match="was not awaited"):
        client.run(forget_future, how)
    assert client.get(Account, how).revision == 0


@pytest.mark.parametrize("how", ["bare-task", "executor"])
def test_failed_future_that_no_task_factory_sees_commits_nothing(client: quorate.Objects, how: str) -> None:
    with pytest.raises(quorate.CallFailed, match="was not awaited"):
        client.run(forget_unseen_future, how)
    assert client.get(Account, how).revision == 0


def test_retrieved_exception_may_be_ignored(client: quorate.Objects) -> None:
    client.run(forget_future, "retrieved")
    assert client.get(Account, "retrieved").notes == ["committed"]


def test_subclass_may_replace_the_setter_of_a_mixin() -> None:
    def set_debt(wallet: _Wallet, value: int) -> None:
        wallet.balance = -2 * value

    inherited: Any = _Wallet.debt
    wallet = type("Loan", (_Wallet,), {"debt": inherited.setter(set_debt)})()
    wallet.debt = 4
    assert wallet.debt == 8


def test_method_in_a_table_of_the_class_body_can_be_scheduled() -> None:
    class Parcel(quorate.Object):
        def send(self) -> None:
            self.later().call(self.STEPS[0], self.key)

        STEPS: ClassVar = [send]

    class Express(Parcel):
        pass

    parcel = Express(key="7")
    parcel.send()
    assert [task.method for task in scheduled_tasks(parcel)] == [Express.send]


@dataclass
class Line:
    tags: set[str] = field(default_factory=set)
    count: int = 1


@dataclass(slots=True)
class SlottedLine:
    tags: set[str] = field(default_factory=set)
    count: int = 1


class StructLine(msgspec.Struct):
    tags: set[str] = set()
    count: int = 1


class ModelLine(pydantic.BaseModel, validate_assignment=True):
    tags: set[str] = set()
    count: int = 1


@pytest.mark.parametrize("cls", [Line, SlottedLine, StructLine, ModelLine])
def test_savepoint_restores_records_and_containers_in_place(cls: Any) -> None:
    line, counts, ordered = cls(), Counter(a=1), OrderedDict(a=1, b=2)
    tags, state = line.tags, {"lines": ([line],), "counts": counts, "ordered": ordered}
    savepoint = Savepoint([state])
    tags.add("x")
    line.count, line.tags = 2, {"y"}
    counts["a"] += 1
    ordered.move_to_end("a")
    state.clear()
    savepoint.restore()
    assert state == {"lines": ([cls()],), "counts": Counter(a=1), "ordered": OrderedDict(a=1, b=2)}
    assert line == cls() and line.tags is tags and state["counts"] is counts
    assert not getattr(line, "model_fields_set", None)
