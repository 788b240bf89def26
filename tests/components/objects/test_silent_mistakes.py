"""Tests that plausible mistakes in object code are refused, and that values are not changed without an error."""

import asyncio
import copy
import decimal
import gc
import json
import warnings
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, ClassVar, NamedTuple

import msgspec
import pytest

import quorate
from quorate.objects.model.deferred_calls import encode_arguments
from quorate.objects.model.reflection import object_type_of, result_decoder
from quorate.objects.model.stored_state import SchemaMismatchError
from tests.support.objects.typed_fields import echo, holder


@dataclass
class Item:
    weight: int
    is_wet = False


@dataclass
class Fragile(Item):
    pass


@dataclass
class Scan:
    tries: int = field(init=False, compare=False)

    def __post_init__(self) -> None:
        self.tries = 0
        self.label = "derived"


class Size(NamedTuple):
    width: int
    height: int = 0


class Turned(NamedTuple):
    height: int
    width: int


class Row(msgspec.Struct, array_like=True):
    width: int
    height: int = 0


class Receipt(quorate.Object):
    number: int


class Depot(quorate.Object):
    total: Decimal = Decimal(0)

    def add(self, amounts: list[Decimal], limit: Decimal = Decimal("Infinity")) -> None:
        self.total = min(limit, self.total + sum(amounts))

    def take(self, size: Size | None = None, scans: list[Scan] | None = None, item: Item | None = None) -> None:
        pass

    def third(self) -> Decimal:
        result = Decimal(1) / 3
        decimal.getcontext().prec = 2
        return result

    def attempt(self, mistake: str) -> Decimal:
        self.total += Decimal("NaN" if mistake == "state" else 1)
        later: Any = self.later(5)
        if mistake == "call":
            later.call(Depot.add, self.key, "x")
        elif mistake == "run":
            later.run(ship, 1)
        return Decimal("Infinity" if mistake == "result" else 0)


async def restock(t: quorate.Transaction) -> None:
    (await t.get(Depot, "restocked")).total += 1


GARBAGE: list[Any] = []


def collect_garbage() -> None:
    GARBAGE.clear()
    gc.collect()


@quorate.transaction
async def ship(t: quorate.Transaction, mistake: str) -> None:
    depot = await t.get(Depot, mistake)
    depot.total += 1
    with suppress(quorate.ObjectNotFound):
        await asyncio.gather(t.get(Receipt, "missing"), t.get(Depot, "other"))
    steps: dict[str, Any] = {
        "create": lambda: t.create(Receipt, number=1),
        "gather": lambda: asyncio.gather(t.create(Receipt, number=1), return_exceptions=True),
        "helper": lambda: restock(t),
        "task": lambda: asyncio.create_task(restock(t)),
        "collect": collect_garbage,
        "none": lambda: None,
    }
    steps[mistake]()


@pytest.fixture(scope="module")
def client() -> Iterator[quorate.Objects]:
    with decimal.localcontext(prec=5):
        server = quorate.Server(objects=[Depot, Receipt, ship])
    with server, quorate.Objects(server.objects) as objects:
        yield objects


@pytest.mark.usefixtures("recwarn")
def test_forgotten_await_commits_nothing(client: quorate.Objects) -> None:
    for mistake in ("create", "gather", "helper", "helper", "task"):
        with pytest.raises(quorate.CallFailed, match="was not awaited"):
            client.run(ship, mistake)
        assert client.get(Depot, mistake).total == 0
    client.run(ship, "none")


@pytest.mark.usefixtures("recwarn")
@pytest.mark.parametrize("action", ["ignore", "error"])
def test_later_warning_filter_does_not_hide_a_forgotten_await(client: quorate.Objects, action: Any) -> None:
    client.run(ship, "none")
    warnings.simplefilter(action)
    with pytest.raises(quorate.CallFailed, match="was not awaited"):
        client.run(ship, "helper")


@quorate.transaction
async def cancel_some_tasks(t: quorate.Transaction) -> None:
    async def start_child() -> None:
        await asyncio.wait_for(asyncio.Event().wait(), 3600)

    reader, writer, parent = map(asyncio.create_task, (restock(t), restock(t), start_child()))
    await asyncio.sleep(0)
    reader.cancel()  # It waits for the same object as the writer.
    await writer
    parent.cancel()


def test_transaction_may_cancel_its_tasks() -> None:
    with quorate.Server(objects=[Depot, cancel_some_tasks]) as server, quorate.Objects(server.objects) as objects:
        objects.run(cancel_some_tasks)
        assert objects.get(Depot, "restocked").total == 1


@quorate.transaction
async def start_failing_task(t: quorate.Transaction, handling: str) -> None:
    async def fail() -> None:
        raise ValueError

    (await t.get(Depot, handling)).total += 1
    task = asyncio.create_task(fail())
    await asyncio.sleep(0)
    with suppress(ValueError):
        if handling == "await":
            await task
        elif handling == "gather":
            await asyncio.gather(task, fail(), return_exceptions=True)
        elif handling == "wait_for":
            await asyncio.wait_for(task, 3600)
        else:
            getattr(task, handling)()


def test_failure_of_a_task_must_be_noticed() -> None:
    with quorate.Server(objects=[Depot, start_failing_task]) as server, quorate.Objects(server.objects) as objects:
        with pytest.raises(quorate.CallFailed, match="was not awaited"):
            objects.run(start_failing_task, "done")
        assert objects.get(Depot, "done").total == 0
        for handling in ("await", "gather", "wait_for", "result", "exception", "cancel"):
            objects.run(start_failing_task, handling)


def test_transaction_is_not_blamed_for_the_garbage_of_others(client: quorate.Objects) -> None:
    GARBAGE.append([asyncio.sleep(0)])
    GARBAGE[0].append(GARBAGE[0])
    with pytest.warns(RuntimeWarning, match="never awaited"):
        client.run(ship, "collect")


@pytest.mark.parametrize("mistake", ["call", "run", "state", "result"])
def test_invalid_task_or_non_finite_decimal_fails_the_method(client: quorate.Objects, mistake: str) -> None:
    client.call(Depot.attempt, mistake, "")
    with pytest.raises(quorate.CallFailed):
        client.call(Depot.attempt, mistake, mistake)
    assert client.get(Depot, mistake).total == 1


@pytest.mark.parametrize("amount", ["NaN", "-inf", Decimal("sNaN")], ids=str)
def test_non_finite_decimal_argument_is_invalid(client: quorate.Objects, amount: Any) -> None:
    client.call(Depot.add, "a", [Decimal(1)])
    with pytest.raises(quorate.InvalidCommand, match="infinity or NaN"):
        client.call(Depot.add, "a", [amount])


def test_each_call_starts_with_the_decimal_context_of_the_import(client: quorate.Objects) -> None:
    assert [client.call(Depot.third, key) for key in "aab"] == [Decimal("0.33333")] * 3


def test_argument_that_would_change_is_refused_although_it_compares_equal(client: quorate.Objects) -> None:
    scan, item = Scan(), Item(1)
    client.call(Depot.take, "a", Size(1, 2), [scan], item)
    scan.tries, item.is_wet = 4, True
    changed: list[Any] = [{"size": Turned(1, 2)}, {"scans": [scan]}, {"item": item}]
    for arguments in changed:
        with pytest.raises(quorate.InvalidCommand):
            client.call(Depot.take, "a", **arguments)


@pytest.mark.parametrize("cls", [Size, Row])
def test_positional_result_needs_exactly_its_fields(cls: Any) -> None:
    decoder = result_decoder(list[cls])
    assert decoder.decode(b"[[1,2]]") == [cls(1, 2)]
    for data in (b"[[1,9,2]]", b"[[2]]"):
        with pytest.raises(msgspec.ValidationError, match="Expected 2 values"):
            decoder.decode(data)


def test_migration_keeps_the_class_of_a_copied_record() -> None:
    class Box(quorate.Object):
        items: list[Item]
        notes: dict[str, str]

    def migrate(convert: Any) -> list[Item]:
        class NewBox(Box, version=2):
            @classmethod
            def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
                state["items"] = [*map(convert, state["items"])]

        old = Box(items=[Fragile(1), Item(2)], notes={"$class": "economy"})
        new = object_type_of(NewBox).decode_state("", 1, object_type_of(Box).encode_state(old))
        assert new.notes == old.notes
        return new.items

    for convert in (dict, copy.deepcopy, lambda item: json.loads(json.dumps(item))):
        assert migrate(convert) == [Fragile(1), Item(2)]
    assert migrate(lambda item: item | {"$class": "Fragile"}) == [Fragile(1), Fragile(2)]
    with pytest.raises(SchemaMismatchError, match="Typo"):
        migrate(lambda item: item | {"$class": "Typo"})
    with pytest.raises(SchemaMismatchError, match="Fragile may have been rebuilt as Item"):
        migrate(lambda item: {"weight": item["weight"]})
    assert migrate(lambda item: {"weight": item["weight"], "$class": "Item"}) == [Item(1), Item(2)]
    assert migrate(lambda item: Fragile(3) if "$class" in item else {"weight": 4}) == [Fragile(3), Item(4)]


def test_migration_of_one_base_cannot_hide_that_of_another() -> None:
    class Weighed(quorate.Object):
        @classmethod
        def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
            pass

    class Priced(quorate.Object):
        @classmethod
        def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
            super().__upgrade__(state, version)

    type("Parcel", (Priced, Weighed), {})
    with pytest.raises(TypeError, match=r"Priced\.__upgrade__ would never run"):
        type("Parcel", (Weighed, Priced), {})


@pytest.mark.parametrize(("name", "value"), [("allow_read", False), ("version", 2), ("indexes", ["pin"])])
def test_option_cannot_be_a_class_constant(name: str, value: Any) -> None:
    def define(hints: dict[str, Any]) -> None:
        object_type_of(type("Account", (quorate.Object,), {name: value, "__annotations__": hints}))

    define({name: Any})
    for hints in ({}, {name: ClassVar}):
        with pytest.raises(TypeError, match="has no effect as an attribute"):
            define(hints)


def test_dataclass_cannot_be_a_mixin() -> None:
    with pytest.raises(TypeError, match="without @dataclass"):
        type("Parcel", (Item, quorate.Object), {})


def test_stored_data_cannot_select_a_class_in_a_migration() -> None:
    old = holder(dict[str, Any])
    state = old.encode_state(old.create("k", {"value": vars(Item(1)) | {"$class": "Fragile"}}))

    class Box(quorate.Object, version=2):
        value: Item

        @classmethod
        def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
            state["value"] = json.loads(json.dumps(state["value"]))

    with pytest.raises(SchemaMismatchError, match="cannot select `Fragile`"):
        object_type_of(Box).decode_state("k", 1, state)


def test_object_in_an_argument_is_read_only() -> None:
    [received], _ = echo(holder(int).cls).decode_arguments(b'{"value": {"value": 1}}')
    with pytest.raises(quorate.InvalidCommand, match=r"t\.get\(Holder"):
        received.value += 1


@pytest.mark.parametrize(("hint", "value"), [(float, 2**53 + 1), (float | None, 2**53 + 1), (list[float], [2**53 + 1])])
def test_integer_is_not_rounded_to_a_float(hint: Any, value: Any) -> None:
    object_type = holder(hint)
    with pytest.raises(ValueError, match="exactly"):
        object_type.encode_state(object_type.create("k", {"value": value}))
    with pytest.raises(TypeError, match="exactly"):
        echo(hint).encode_result(value)
    with pytest.raises(quorate.InvalidCommand, match="exactly"):
        encode_arguments(echo(hint).run, (value,), {})


def test_integer_beyond_the_float_range_needs_a_declared_int() -> None:
    either, only_float = holder(int | float), holder(float)
    assert either.encode_state(either.create("k", {"value": 10**400}))
    with pytest.raises(ValueError, match="exactly"):
        only_float.encode_state(only_float.create("k", {"value": 10**400}))
