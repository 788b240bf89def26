"""Tests that a worker skips the search for changes only if a call cannot have made any."""

from __future__ import annotations

import enum
import json
import math
import weakref
from collections import defaultdict
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, NamedTuple

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import quorate
from quorate.objects.model.loader import UserCode
from quorate.objects.model.read_only import make_read_only
from quorate.objects.model.references import inspect_state
from quorate.objects.model.reflection import ObjectType, object_type_of
from quorate.objects.protocol.messages import READ_FIELDS, Call, CallBatch, ObjectName
from quorate.objects.worker.executor import UserCodeExecutor, WorkerEnvironment

KEPT: Final[list[Any]] = []


@dataclass
class Line:
    cents: int
    tags: list[str] = field(default_factory=list)

    def __radd__(self, other: int) -> Line:
        return self

    def __iadd__(self, other: Line) -> Line:
        self.cents += other.cents
        return self


class Note(pydantic.BaseModel):
    text: str


class Point(NamedTuple):
    x: int
    marks: list[int]


class Shelf(msgspec.Struct, gc=False):
    counts: list[int]


@dataclass
class Coupon:
    line: Line

    def __post_init__(self) -> None:
        self.discount = 1

    @property
    def discount(self) -> int:
        return 0

    @discount.setter
    def discount(self, cents: int) -> None:
        self.line.cents -= cents


def double(line: Line) -> int:
    line.cents *= 2
    return line.cents


class Action(enum.Enum):
    DOUBLE = "double"

    def __init__(self, name: str) -> None:
        self.handler = double


@pydantic.dataclasses.dataclass
class Page:
    line: Line

    @pydantic.model_validator(mode="after")
    def renumber(self) -> Page:
        double(self.line)
        return self


@dataclass(frozen=True)
class Limit:
    cents: tuple[int, ...]


NO_LIMIT: Final = Limit(())


def hook() -> None: ...


vars(hook)["handler"] = double


class Numbered:
    @property
    def number(self) -> int:
        return 0

    @number.setter
    def number(self, value: int) -> None: ...


class Base(Numbered, quorate.Object):
    pass


class Store(Base):
    prices: dict[str, int] = {f"item{number}": number for number in range(300)}  # noqa: RUF012
    lines: list[Line] = [Line(1), Line(2), Line(3)]  # noqa: RUF012
    notes: list[Note] = [Note(text="a")]  # noqa: RUF012
    point: Point = Point(1, [2])
    shelf: Shelf = Shelf([1])
    size: tuple[int, ...] = ()
    limit: Limit = NO_LIMIT

    @Base.number.getter  # type: ignore[attr-defined, untyped-decorator]
    def number(self) -> int:
        return double(self.lines[0])

    def change_in_getter(self) -> int:
        return int(self.number)

    def change_through_enum(self) -> int:
        return Action["DOUBLE"].handler(self.lines[0])

    def change_in_validator(self) -> int:
        return Page(self.lines[0]).line.cents

    def change_through_function(self) -> int:
        return int(hook.handler(self.lines[0]))  # type: ignore[attr-defined]

    def price(self) -> int:
        return self.prices["item7"] + self.point.x + len(self.notes[0].text) + math.floor(self.shelf.counts[0])

    def total(self) -> int:
        total = 0
        for line in self.lines:
            total += line.cents
        return total

    def expensive(self) -> list[int]:
        found = []
        for line in filter(lambda line: line.cents > 1, self.lines):
            found.append(line.cents)  # noqa: PERF401
        return found

    def refuse_first(self) -> None:
        if self.prices:
            raise quorate.ObjectError
        self.prices.clear()

    def refuse_last(self) -> None:
        self.lines[0].cents += 1
        raise quorate.ObjectError

    def missing_price(self) -> int:
        return self.prices["other"]

    def optional_price(self) -> int:
        return self.prices.get("other", 0)

    def use_default_prices(self) -> None:
        self.prices = defaultdict(int, self.prices)

    def add_lines(self) -> int:
        total: Any = 0
        for line in self.lines:
            total += line
        return int(total.cents)

    def tag_through_alias(self) -> int:
        tags: list[str] = []
        if self.lines:
            tags = self.lines[0].tags
        tags.append("a")
        return len(tags)

    def tag_conditionally(self) -> int:
        own: list[str] = []
        (self.lines[0].tags if self.lines else own).append("c")
        return 0

    def tag_through_own_list(self) -> int:
        lists = [self.lines[0].tags]
        lists.pop().append("d")
        return 0

    def sort_with_change(self) -> int:
        return max(self.lines, key=double).cents

    def change_in_constructor(self) -> int:
        return Coupon(self.lines[0]).line.cents

    def share_line(self) -> None:
        self.lines[1] = self.lines[0]

    def keep(self, part: int) -> None:
        parts = [self.lines[2].tags, vars(self.lines[2]), self.point, self.shelf.counts, weakref.proxy(self.notes[0])]
        KEPT.append(parts[part])

    def change_kept(self) -> None:
        while KEPT:
            match KEPT.pop():
                case list() as items:
                    items += items or ["kept"]
                case dict() as attributes:
                    attributes["cents"] += 1
                case Point() as point:
                    point.marks.append(0)
                case note:
                    note.text += "!"


READS: Final = ("price", "total", "expensive", "refuse_first", "missing_price")
WRITES: Final = (
    "add_lines",
    "tag_through_alias",
    "tag_conditionally",
    "tag_through_own_list",
    "sort_with_change",
    "change_in_constructor",
    "change_in_getter",
    "change_through_enum",
    "change_in_validator",
    "change_through_function",
)
OPERATIONS: Final = [
    *[Call(name, b"{}") for name in (*READS, *WRITES, "refuse_last", "use_default_prices", "share_line")],
    READ_FIELDS,
]


class Worker:
    """Runs batches on one object, either with its cached instance or with the stored state each time."""

    def __init__(self, uses_cache: bool) -> None:
        self._uses_cache = uses_cache
        self._responses: list[Any] = []
        environment = WorkerEnvironment(lambda: 0, Random(1).getrandbits, None)  # type: ignore[arg-type]
        self._executor = UserCodeExecutor(UserCode([Store]), environment, self._responses.append)
        self.state = object_type_of(Store).encode_state(Store())
        self._cache_tag = 0

    def run(self, *calls: Any) -> list[Any]:
        state = None if self._uses_cache and self._cache_tag else self.state
        self._executor.handle(CallBatch(1, ObjectName("store", "a"), 1, state, calls, self._cache_tag))
        response = self._responses.pop()
        self.state, self._cache_tag = response.state or self.state, response.cache_tag
        return [*response.results]

    def run_on_other_object(self, method: str) -> None:
        self._executor.handle(CallBatch(1, ObjectName("store", "b"), 0, None, (Call(method, b"{}"),), 0))


@pytest.mark.integration
@given(st.lists(st.lists(st.sampled_from(OPERATIONS), min_size=1, max_size=3), max_size=6))
def test_cached_object_behaves_like_one_that_is_decoded_for_each_call(batches: list[list[Any]]) -> None:
    cached, plain = Worker(uses_cache=True), Worker(uses_cache=False)
    for batch in [[READ_FIELDS], *batches]:
        assert cached.run(*batch) == [result for call in batch for result in plain.run(call)]
        assert cached.state == plain.state


@pytest.mark.parametrize("name", [name for name in READS if name != "total"])  # It might reach `Line.__iadd__`.
def test_call_that_only_reads_neither_encodes_nor_decodes(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    worker = Worker(uses_cache=True)
    worker.run(Call("tag_through_alias", b"{}"))
    expected = worker.run(Call(name, b"{}"))
    monkeypatch.delattr(ObjectType, "encode_state")
    monkeypatch.delattr(ObjectType, "decode_state")
    assert worker.run(Call(name, b"{}")) == expected


@pytest.mark.parametrize("name", [*WRITES, "missing_price"])
def test_indirect_change_is_stored_and_is_refused_on_a_copy(name: str) -> None:
    worker = Worker(uses_cache=True)
    worker.run(Call("price", b"{}"))
    worker.run(Call("use_default_prices" if name == "missing_price" else "price", b"{}"))
    copy = make_read_only(object_type_of(Store).decode_state("a", 1, before := worker.state))
    [result] = worker.run(Call(name, b"{}"))
    assert result.has_changed and worker.state != before
    with pytest.raises(quorate.InvalidCommand, match="read-only"):
        getattr(copy, name)()
    assert object_type_of(Store).encode_state(copy) == before


def test_get_of_a_defaultdict_only_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    worker = Worker(uses_cache=True)
    worker.run(Call("use_default_prices", b"{}"))
    monkeypatch.delattr(ObjectType, "encode_state")
    assert worker.run(Call("optional_price", b"{}"))[0].value == b"0"


def test_failed_call_leaves_no_change() -> None:
    worker = Worker(uses_cache=True)
    before = worker.run(Call("total", b"{}"))
    assert worker.run(Call("refuse_last", b"{}"), Call("total", b"{}"))[1:] == before


@pytest.mark.parametrize("part", range(5))
def test_part_that_a_method_has_kept_cannot_change_the_cached_state(part: int) -> None:
    KEPT.clear()
    worker = Worker(uses_cache=True)
    worker.run(Call("keep", json.dumps({"part": part}).encode()))
    worker.run_on_other_object("change_kept")
    [result] = worker.run(Call("share_line", b"{}"))
    plain = Worker(uses_cache=False)
    assert ([result], worker.state) == (plain.run(Call("share_line", b"{}")), plain.state)


def test_parts_that_only_the_state_shares_do_not_count_as_kept() -> None:
    store = Store(size=(1, 2), limit=NO_LIMIT)
    store.lines += store.lines
    store.lines[0].tags = store.lines[1].tags
    assert not inspect_state(store).is_shared
    tags = store.lines[0].tags
    assert inspect_state(store).is_shared and not tags
