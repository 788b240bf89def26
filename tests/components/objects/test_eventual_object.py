"""Tests for eventually consistent classes: their definitions, their execution in a worker, and changes to them."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import json
import pickle
import random
import re
import types
from collections import Counter
from typing import Annotated, Any, Literal, NamedTuple, Optional

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import quorate
from quorate import crdt
from quorate.crdt.entries import Element, Entries, Tally
from quorate.objects.model.loader import UserCode
from quorate.objects.model.reflection import object_type_of
from quorate.objects.model.schema import Schema, incompatible_changes
from quorate.objects.protocol.eventual import FIRST_PROVISIONAL_DOT, MAX_SMALL_ENTRIES, decode_changes, encode_entries
from quorate.objects.protocol.messages import (
    READ_FIELDS,
    BatchResult,
    Call,
    CallBatch,
    ObjectName,
    RunTransaction,
    WorkerOperation,
)
from quorate.objects.worker.environment import real_environment
from quorate.objects.worker.executor import UserCodeExecutor
from tests.support.interpreters import simulate_untested_interpreter

KEPT: list[crdt.Counter] = []


class Cart(quorate.EventualObject):
    items: crdt.Set[str]
    views: crdt.Counter
    note: crdt.Register[str]
    address: crdt.MultiValue[str]
    counts: crdt.Map[str, crdt.Counter]

    def add(self, item: str) -> list[str]:
        self.items |= {item}
        self.counts[item] += 1
        self.note.set(item)
        return sorted(self.items)

    def remove(self, item: str) -> None:
        self.items.discard(item)
        self.counts.discard(item)

    def fail(self, item: str) -> None:
        self.remove(item)
        self.add("spoiled")
        raise quorate.ObjectError(self.key)

    def view(self, count: int = 1) -> int:
        self.views += count
        return self.views.value

    def copy(self) -> Cart:
        return self

    def keep(self) -> None:
        self.views += 1
        KEPT[:] = [self.views]

    def change_kept(self) -> None:
        KEPT[0].increment()

    def assign(self) -> None:
        self.note = "x"  # type: ignore[assignment]

    def assign_undeclared(self) -> None:
        self._total = 1

    def schedule(self) -> None:
        self.later(1)  # type: ignore[attr-defined]


class Stock(quorate.Object):
    def schedule(self) -> None:
        self.later().call(Cart.view, "ann")


@quorate.transaction
async def check_out(t: quorate.Transaction) -> None:
    await t.get(Cart, "ann")  # type: ignore[type-var]


CODE = UserCode([Cart, Stock, check_out, quorate.EventualObject])


def call(method: str, **arguments: Any) -> Call:
    return Call(method, json.dumps(arguments).encode())


class Worker:
    """An executor whose clock stands still, so that its results can be compared with those of another."""

    def __init__(self) -> None:
        self._sent: list[Any] = []
        environment = dataclasses.replace(real_environment(), now_ms=lambda: 1)
        self._executor = UserCodeExecutor(CODE, environment, self._sent.append)

    def run(self, batch: CallBatch) -> BatchResult:
        self._executor.handle(batch)
        result: BatchResult = self._sent.pop()
        return result


def run(
    entries: Entries,
    *calls: WorkerOperation,
    type_name: str = "cart",
    replica: str = "me",
    worker: Worker | None = None,
) -> BatchResult:
    """Run a batch, and apply its changes to `entries` as a node would."""
    state = encode_entries(entries) if replica else None
    batch = CallBatch(1, ObjectName(type_name, "ann"), 0, state, calls, replica=replica)
    result = (worker or Worker()).run(batch)
    if result.state is not None:
        changes, number = decode_changes(result.state), max((number for _, number in entries), default=0)
        for dot in changes.removed:
            del entries[dot]
        for dot, entry in changes.entries.items():
            number += 1
            assert dot in entries or (dot[0] == replica and dot[1] >= FIRST_PROVISIONAL_DOT)
            entries[dot if dot in entries else (replica, number)] = entry
    return result


def error_of(result: BatchResult) -> str:
    problem = result.results[0].problem
    assert problem is not None
    assert result.state is None
    return problem.message


def define(fields: dict[str, Any], base: type = quorate.EventualObject, **attributes: Any) -> Any:
    return type("Thing", (base,), {"__annotations__": fields, **attributes})


def test_local_instance_works_without_a_cluster() -> None:
    cart = Cart(items=["milk"], views=3)
    assert (cart.add("tea"), cart.view(), cart.key) == (["milk", "tea"], 4, "")
    assert not Cart().items
    with pytest.raises(TypeError, match="Cart has no field `total`"):
        Cart(total=1)


def test_fields_round_trip_as_plain_json() -> None:
    fields = {"items": ["a", "b"], "views": -2, "note": None, "address": ["x", "y"], "counts": {"a": 0}}
    cart_type = object_type_of(Cart)
    assert json.loads(cart_type.to_json(cart_type.from_json("ann", json.dumps(fields).encode()))) == fields
    assert cart_type.from_json("ann", b'{"views": 1, "newer": 2}').views.value == 1
    read, returned = run({}, call("add", item="tea"), READ_FIELDS, call("copy")).results[1:]
    assert json.loads(returned.value) == {"$key": "ann", **json.loads(read.value)}
    assert json.loads(read.value) == {"items": ["tea"], "views": 0, "note": "tea", "address": [], "counts": {"tea": 1}}


calls = st.builds(call, st.sampled_from(["add", "remove", "fail"]), item=st.sampled_from("ab"))


@pytest.mark.integration
@given(st.lists(calls, max_size=8))
def test_batch_equals_its_successful_calls_run_singly(batch: list[Call]) -> None:
    batched: Entries = {
        ("other", 1): Tally(("counts", "a"), 5),
        ("me", 2): Tally(("counts", "b"), 2, 0, 2, 0),
        ("me", 3): Element(("items",), "a"),
    }
    single = batched.copy()
    results = run(batched, *batch).results
    for each, result in zip(batch, results, strict=True):
        if each.method == "fail":
            assert result.problem is not None
        else:
            assert run(single, each).results == (result,)
    assert run(batched, READ_FIELDS).results == run(single, READ_FIELDS).results
    assert len(batched) == len(single)


@pytest.mark.parametrize("is_tested_interpreter", [True, False])
def test_kept_field_cannot_be_changed_by_a_later_call(
    monkeypatch: pytest.MonkeyPatch, is_tested_interpreter: bool
) -> None:
    if not is_tested_interpreter:
        simulate_untested_interpreter(monkeypatch)
    KEPT.clear()
    entries: Entries = {}
    in_batch = run(entries, call("keep"), call("change_kept"), call("view")).results[1]
    assert in_batch.problem is not None
    assert run(entries, call("change_kept")).results == (in_batch,)
    assert (KEPT[0].value, [*entries.values()]) == (1, [Tally(("views",), 2)])


def test_instance_can_be_copied_and_pickled() -> None:
    cart = object_type_of(Cart).from_json("ann", b'{"items": ["tea"], "counts": {"tea": 0}}')
    for duplicate in (copy.copy(cart), copy.deepcopy(cart), pickle.loads(pickle.dumps(cart))):
        assert repr(duplicate) == repr(cart)
        duplicate.add("milk")
        assert cart.items == {"tea"}


def test_batch_without_a_net_change_has_no_state() -> None:
    assert run({("me", 1): Tally(("views",), 2, 0, 2, 0)}, READ_FIELDS, call("remove", item="a")).state is None


def test_deleting_a_key_removes_the_own_tally_and_resets_the_others() -> None:
    entries: Entries = {("other", 1): Tally(("counts", "a"), 5, 1), ("me", 1): Tally(("counts", "a"), 2)}
    run(entries, call("remove", item="a"))
    assert entries == {("other", 1): Tally(("counts", "a"), 5, 1, 5, 1)}


def test_entries_of_unknown_fields_are_kept_and_hidden() -> None:
    entries: Entries = {("other", 1): Element(("coupons", "x"), b"\xc1")}
    result = run(entries, call("add", item="a"), call("remove", item="a"), READ_FIELDS)
    assert b"coupons" not in result.results[2].value
    assert ("other", 1) in entries


def test_entries_of_another_type_fail_only_the_calls_that_use_them() -> None:
    entries: Entries = {("other", 1): Element(("views",), "a")}
    for operation in (READ_FIELDS, call("view")):
        assert "Cart.views holds data that was not written as a crdt.Counter" in error_of(run(entries, operation))
    assert run(entries, call("add", item="a")).results[0].problem is None


@pytest.mark.parametrize(
    ("bad_call", "message"),
    [
        (call("assign"), "Cart.note is a crdt.Register and cannot be assigned"),
        (call("assign_undeclared"), "Cart._total is not declared"),
        (call("schedule"), "cannot schedule tasks"),
        (call("view", count=1 << 63), "Cart.views would overflow"),
        (call("view", count="x"), "takes a JSON object with count"),
        (call("missing"), "Cart has no method missing"),
    ],
)
def test_caller_is_told_what_is_wrong(bad_call: Call, message: str) -> None:
    assert message in error_of(run({}, bad_call))


def test_batch_for_the_other_base_class_is_refused() -> None:
    assert "is a quorate.EventualObject on this node" in error_of(run({}, call("view"), replica=""))
    assert "is a quorate.Object on this node" in error_of(run({}, call("schedule"), type_name="stock"))


def test_tasks_and_transactions_cannot_use_an_eventual_object() -> None:
    assert "a task cannot call it" in error_of(run({}, call("schedule"), type_name="stock", replica=""))

    async def run_transaction() -> Any:
        result = asyncio.get_running_loop().create_future()
        UserCodeExecutor(CODE, real_environment(), result.set_result).handle(RunTransaction(1, "check_out", b""))
        return await result

    assert "a transaction cannot use it" in asyncio.run(run_transaction()).problem.message


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: define({"count": int}), "Thing.count: int is not a CRDT"),
        (lambda: define({"count": crdt.Counter}, count=0), "Thing.count cannot have a default value"),
        (lambda: define({"count": crdt.Counter}, count=crdt.Counter()), "declare a field without a default"),
        (lambda: define({}, count=0), r"Thing.count has no type annotation.*crdt.Register"),
        (lambda: define({}, __upgrade__=classmethod(print)), "__upgrade__ would never be called"),
        (lambda: define({"count": crdt.Counter}, quorate.Object), "only a quorate.EventualObject can have"),
        (lambda: define({"tags": list[crdt.Set[str]]}, quorate.Object), "only a quorate.EventualObject can have"),
        (lambda: types.new_class("Thing", (Cart,), {"version": 2}), "has no version"),
        (lambda: types.new_class("Thing", (Cart, Stock)), "cannot be both"),
    ],
)
def test_invalid_definition_is_refused(build: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        UserCode([build()])


def test_catalogue_and_openapi_describe_the_class() -> None:
    assert (CODE.catalogue.eventual, CODE.catalogue.disabled) == (("cart",), (("cart", "delete"), ("stock", "delete")))
    document = json.loads(CODE.catalogue.openapi)
    fields = document["components"]["schemas"]["Cart"]["properties"]
    assert fields["items"] == {"type": "array", "items": {"type": "string"}}
    assert fields["counts"] == {"type": "object", "additionalProperties": {"type": "integer"}}
    paths = document["paths"]
    for operation in (paths["/cart"]["get"], paths["/cart/{key}"]["get"], paths["/cart/{key}/add"]["post"]):
        assert "quorate-consistency" in [parameter["name"] for parameter in operation["parameters"]]
        assert {"410", "503", "504"} <= operation["responses"].keys()
    assert "504" not in paths["/stock/{key}"]["get"]["responses"]


def books(*fields: Any) -> dict[str, Any]:
    return {"books": crdt.Set[dataclasses.make_dataclass("Book", fields, frozen=True)]}  # type: ignore[misc]


def tuples(*fields: Any) -> dict[str, Any]:
    return {"rows": crdt.Set[NamedTuple("Row", fields)]}  # type: ignore[misc]


def structs(*names: str, **options: Any) -> dict[str, Any]:
    row = msgspec.defstruct("Row", [(name, int) for name in names], frozen=True, **options)
    return {"rows": crdt.Set[row]}  # type: ignore[valid-type]


@pytest.mark.parametrize(
    ("releases", "message"),
    [
        ([{"a": crdt.Counter}, {"b": crdt.Set[str]}, {"a": crdt.Counter}], ""),
        ([{"a": crdt.Set[Optional[str]]}, {"a": crdt.Set[None | str]}], ""),  # noqa: UP045
        ([{"a": crdt.Set[str]}, {"a": crdt.Set[int]}], r"a changed from Set\[str\] to Set\[int\]"),
        ([{"a": crdt.Counter}, {}, {"a": crdt.Set[int]}], "a changed from Counter to Set"),
        ([books(("title", str)), {}, books(("title", str), ("pages", int, 0))], ""),
        ([books(("title", str)), books(("title", str), ("pages", int))], "Book.pages: int is new and has no default"),
        ([books(("title", str)), books(("name", str, ""))], "Book.title: str was removed"),
        ([books(("pages", int, 0)), {}, books(("pages", int))], "Book.pages has lost its default"),
        ([tuples(("x", int)), tuples(("x", str))], "Row.x changed from int at position 0 to str"),
        ([tuples(("x", int)), tuples(("x", int), ("y", int))], "Row.y: int at position 1 is new"),
        ([structs("x", "y", array_like=True), structs("y", "x", array_like=True)], "Row.x changed"),
        ([structs("x"), structs("x", rename="upper")], "Row.x changed from int to int named X"),
        ([structs("x", tag="a"), structs("x", tag="b")], "Row.<tag> changed"),
        ([structs("x", "y"), structs("y", "x")], ""),
        ([{"a": crdt.Set[Literal[1, 2]]}, {"a": Annotated[crdt.Set[Literal[2, 1]], object()]}], ""),
        ([{"a": crdt.Set[int]}, {"a": crdt.Set[Annotated[int, msgspec.Meta(ge=0)]]}], r"to Set\[int\(ge=0\)\]"),
        ([{}, None], "from a quorate.EventualObject to a quorate.Object"),
        ([None, {}], "from a quorate.Object to a quorate.EventualObject"),
    ],
)
def test_schema_check_of_successive_releases(releases: list[Any], message: str) -> None:
    registered: list[Schema] = []
    for fields in releases:
        schema = UserCode([define({}, quorate.Object) if fields is None else define(fields)]).schema
        found = "".join(change.message for change in incompatible_changes(registered, schema))
        registered.append(schema)
        assert re.search(message, found) if message and len(registered) == len(releases) else not found


@pytest.mark.integration
@pytest.mark.parametrize("filler_count", [MAX_SMALL_ENTRIES - 10, MAX_SMALL_ENTRIES + 1])
def test_worker_that_has_cached_a_large_state_behaves_like_a_new_one(filler_count: int) -> None:
    choices, worker = random.Random(1), Worker()
    entries: Entries = {("old", number + 1): Element(("items",), str(number)) for number in range(filler_count)}
    possible_calls = [call(method, item=item) for method in ("add", "add", "remove", "fail") for item in "abcd"]
    possible_calls += [call("view"), call("keep"), call("change_kept")]
    for _ in range(150):
        run(entries, choices.choice(possible_calls), replica="peer")
        calls: list[WorkerOperation] = [*choices.choices(possible_calls, k=2), READ_FIELDS]
        replica = choices.choice(["me"] * 9 + ["new"])
        expected, actual = entries.copy(), entries.copy()
        new = run(expected, call("copy"), *calls, replica=replica)
        cached = run(actual, call("copy"), *calls, replica=replica, worker=worker)
        assert [(each.value, each.has_changed) for each in cached.results] == [
            (each.value, each.has_changed) for each in new.results
        ]
        assert Counter(actual.values()) == Counter(expected.values())
        if choices.random() < 0.8:  # otherwise, the node discards the batch
            entries = actual
