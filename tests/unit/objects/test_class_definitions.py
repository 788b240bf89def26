"""What users may write, what they are told where they may not, and how state goes from version to version."""

from __future__ import annotations

import abc
import enum
import math
import struct
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import cache, cached_property
from typing import Any, ClassVar, Final

import msgspec
import pytest

import quorate
from quorate.objects.model.base import OWNER, name_in_urls
from quorate.objects.model.loader import Code
from quorate.objects.model.reflection import MAX_STATE_BYTES, Misfit, TooLarge, kind_of
from quorate.serialization.type_codecs import Unfit


class Basket(quorate.Object):
    owner: str = "nobody"
    lines: list[str] = []  # noqa: RUF012

    def put(self, line: str, *, times: int = 1) -> int:
        """How many lines there are now."""
        self.lines += [line] * times
        return len(self.lines)


def test_a_class_can_be_tried_without_a_cluster() -> None:
    basket = Basket(owner="ann")
    assert basket.put("tea", times=2) == 2
    assert (basket.owner, basket.lines, basket.key, basket.revision) == ("ann", ["tea", "tea"], "", 0)
    assert Basket().lines == [], "a list in the class body is a new one for each object"
    with pytest.raises(TypeError, match="has no field `ownr`; it has owner, lines"):
        Basket(ownr="ann")  # type: ignore[call-arg]


@pytest.mark.parametrize(
    ("name", "in_urls"), [("Stock", "stock"), ("GiftCard", "gift_card"), ("HTTPLog2Entry", "http_log2_entry")]
)
def test_names_in_urls(name: str, in_urls: str) -> None:
    assert name_in_urls(name) == in_urls


def untyped() -> None:
    class Stock(quorate.Object):
        items: int = 0

        def take(self, count):  # type: ignore[no-untyped-def]
            self.items -= count


def a_set() -> None:
    class Stock(quorate.Object):
        items: set[int] = set()  # noqa: RUF012


def a_default_of_another_type() -> None:
    class Stock(quorate.Object):
        items: int = "none"  # type: ignore[assignment]


def a_default_without_end() -> None:
    class Stock(quorate.Object):
        price: float = math.inf


def keys_without_a_form_in_json() -> None:
    class Stock(quorate.Object):
        shelves: list[dict[tuple[int, int], str]] = []  # noqa: RUF012


def a_reserved_name() -> None:
    class Stock(quorate.Object):
        revision: int = 0


def a_reserved_method() -> None:
    class Stock(quorate.Object):
        def later(self) -> None: ...  # type: ignore[override]


def an_upgrade_of_an_instance() -> None:
    class Stock(quorate.Object, version=2):
        def upgrade(self, state: dict[str, Any], version: int) -> None: ...  # type: ignore[override]


def a_field_without_a_type() -> None:
    class Stock(quorate.Object):
        LIMIT = 10
        items = []  # noqa: RUF012

        def add(self, item: str) -> None:
            self.items.append(item)


def slots() -> None:
    class Stock(quorate.Object):
        __slots__ = ("items",)
        items: int


def no_self() -> None:
    class Stock(quorate.Object):
        def take() -> None: ...  # type: ignore[misc]


def an_init() -> None:
    class Stock(quorate.Object):
        def __init__(self) -> None: ...


def an_async_method() -> None:
    class Stock(quorate.Object):
        async def take(self) -> None: ...


def any_parameters() -> None:
    class Stock(quorate.Object):
        def take(self, *counts: int) -> None: ...


def parameters_without_names() -> None:
    class Stock(quorate.Object):
        def take(self, count: int, /) -> None: ...


def a_cached_property() -> None:
    class Stock(quorate.Object):
        items: int = 0

        @cached_property
        def price(self) -> int:
            return 2 * self.items


def a_cached_method() -> None:
    class Stock(quorate.Object):
        @cache  # noqa: B019
        def price(self) -> int:
            return 2


def a_method_named_as_a_type() -> None:
    class Stock(quorate.Object):
        items: list[int] = []  # noqa: RUF012

        def list(self) -> None: ...


def no_json() -> None:
    class Stock(quorate.Object):
        def take(self, what: Callable[[], None]) -> None: ...


def no_version() -> None:
    class Stock(quorate.Object, version=0): ...


def a_plain_transaction() -> None:
    @quorate.transaction  # type: ignore[arg-type]
    def order(t: quorate.Transaction) -> None: ...


@pytest.mark.parametrize(
    ("write", "told"),
    [
        (untyped, "Stock.take: the parameter `count` has no type; write `count: ...`"),
        (a_set, "Stock.items: a set has no order"),
        (a_default_of_another_type, "Stock: the default of a field does not fit it: Expected `int`, got `str`"),
        (a_default_without_end, "`price` is infinite or no number, which JSON does not have: use None"),
        (keys_without_a_form_in_json, r"Stock: the keys of a dict .* not as in dict\[tuple\[int, int\], str\]"),
        (a_reserved_name, "Stock.revision: every object has a `revision` already; choose another name"),
        (a_reserved_method, "Stock.later: every object has a `later` already"),
        (an_upgrade_of_an_instance, "Stock.upgrade: every object has a `upgrade` already"),
        (a_field_without_a_type, "Stock.items has no type, so it would be no state: write `items: list = ...`"),
        (slots, "Stock.items is in `__slots__`: leave them out"),
        (no_self, "Stock.take needs a first parameter"),
        (an_init, "Stock.__init__ would never be called: give the fields their defaults instead"),
        (an_async_method, "Stock.take must be done when it returns"),
        (any_parameters, r"Stock.take: callers name each parameter, so `\*counts: 'int'` cannot be one"),
        (parameters_without_names, "so `count: 'int'` cannot be one: leave out the `/`"),
        (a_cached_property, "Stock.price would go on with its old answer when the object has changed"),
        (a_cached_method, "Stock.price would go on with its old answer"),
        (a_method_named_as_a_type, "Stock: an annotation is no type, as where a method is called `list`"),
        (no_json, "Stock.take has no JSON form"),
        (no_version, "Stock: version=0 must be a whole number from 1"),
        (a_plain_transaction, "order: a transaction begins with `async def`"),
    ],
)
def test_what_cannot_be_served_is_told_when_it_is_loaded(write: Callable[[], None], told: str) -> None:
    before = {*quorate.Object.__subclasses__()}
    with pytest.raises(TypeError, match=told):
        write()
        Code([*({*quorate.Object.__subclasses__()} - before)])


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Line:
    product: str
    count: int = 1


class Everything(quorate.Object):
    lines: list[Line] = [Line("tea")]  # noqa: RUF012
    colour: Colour | None = None
    when: datetime | None = None
    price: Decimal = Decimal("1.50")
    by_number: dict[int, Line] = {7: Line("milk", 2)}  # noqa: RUF012
    votes: Counter[int] = Counter({3: 1})  # noqa: RUF012
    of_each: defaultdict[str, list[int]] = defaultdict(list, a=[1])  # noqa: RUF012


def test_what_python_reads_back_from_json_is_what_was_there() -> None:
    Code([Everything])
    kind = kind_of(Everything)
    there = kind.create("a", {"colour": Colour.RED, "when": datetime(2026, 1, 1, tzinfo=UTC)})
    found = kind.from_json("a", kind.as_json(there))
    assert vars(found) == vars(there)
    assert kind.write(found) == kind.write(there)
    assert kind.read("a", 1, kind.write(there)).of_each["new"] == []


class Ticket(quorate.Object):
    LIMIT: Final = 3
    NAMES: ClassVar = ["a"]

    class State(enum.Enum):
        OPEN = "open"
        SHUT = "shut"

    state: State = State.OPEN

    def set(self, state: State) -> State:
        self.state = state
        return state


def test_constants_are_no_state_and_types_may_be_in_the_class() -> None:
    kind = Code([Ticket]).kinds["ticket"]
    assert [*kind.hints] == ["state"]
    assert kind.methods["set"].read(b'{"state": "shut"}') == ((Ticket.State.SHUT,), {})


def test_what_only_others_are_derived_from_is_not_served() -> None:
    class Shelf(quorate.Object, abc.ABC):
        items: int = 0

        @abc.abstractmethod
        def put(self) -> None: ...

    class Drawer(Shelf):
        def put(self) -> None:
            self.items += 1

    assert [*Code([Shelf, Drawer]).kinds] == ["drawer"]


def test_two_classes_at_one_place_are_refused() -> None:
    with pytest.raises(TypeError, match="would both be at /basket"):
        Code([Basket, type("Basket", (quorate.Object,), {})])


def test_state_comes_back_and_keeps_its_types() -> None:
    kind = kind_of(Basket)
    data = kind.write(kind.create("a", {"lines": ["x"]}))
    found = kind.read("a", 7, data)
    assert (found.key, found.revision, found.owner, found.lines) == ("a", 7, "nobody", ["x"])
    assert kind.write(found) == data


def test_state_that_is_not_declared_or_too_large_is_refused() -> None:
    kind = kind_of(Basket)
    basket = kind.blank("a")
    basket.coupon = 3  # type: ignore[attr-defined]
    with pytest.raises(Unfit, match="`coupon` is not declared, so it would be lost"):
        kind.write(basket)
    with pytest.raises(Unfit, match="Expected `str`, got `int` - at `owner`"):
        kind.write(kind.create("a", {"owner": 3}))
    with pytest.raises(TooLarge, match="an object has at most 1048576"):
        kind.write(kind.create("a", {"owner": "x" * MAX_STATE_BYTES}))


class Measured(quorate.Object):
    at: dict[int, float] = {}  # noqa: RUF012
    raw: bytes = b""


def test_what_json_has_no_number_for_is_refused() -> None:
    kind = kind_of(Measured)
    looks_like_it = struct.pack(">Bd", 0xCB, math.inf)
    kind.write(kind.create("a", {"at": {1: 1e300}, "raw": looks_like_it}))
    for wrong in (math.inf, -math.inf, math.nan):
        with pytest.raises(Unfit, match="`at` is infinite or no number"):
            kind.write(kind.create("a", {"at": {1: wrong}}))


def test_an_older_state_is_upgraded_and_a_newer_one_refused() -> None:
    class Older(quorate.Object):
        items: int = 0

    class Newer(quorate.Object, version=3):
        counts: dict[str, int] = {}  # noqa: RUF012
        place: str = "shelf"

        @classmethod
        def upgrade(cls, state: dict[str, Any], version: int) -> None:
            assert version == 1
            state["counts"] = {"all": state.pop("items")}

    class Changed(quorate.Object):
        counts: dict[str, int] = {}  # noqa: RUF012

    older, newer = kind_of(Older), kind_of(Newer)
    data = older.write(older.create("a", {"items": 5}))
    found = newer.read("a", 1, data)
    assert (found.counts, found.place) == ({"all": 5}, "shelf")
    with pytest.raises(Misfit, match="Older a was written by version 3 of the class, and this node has version 1"):
        older.read("a", 2, newer.write(found))
    with pytest.raises(Misfit, match=r"unknown field `items`.*write `class Changed\(quorate.Object, version=2\)`"):
        kind_of(Changed).read("a", 1, data)


def test_an_inherited_method_belongs_to_the_class_that_it_is_taken_of() -> None:
    class Base(quorate.Object):
        count: int = 0

        def grow(self) -> int:
            self.count += 1
            return self.count

    class Derived(Base):
        def grow(self) -> int:
            return super().grow() * 10

    class Plain(Base): ...

    assert [getattr(method, OWNER) for method in (Base.grow, Derived.grow, Plain.grow)] == [Base, Derived, Plain]
    assert (Derived().grow(), Plain().grow()) == (10, 1)


def test_openapi_has_every_method_with_its_parameters() -> None:
    @quorate.transaction
    async def check_out(t: quorate.Transaction, basket: str) -> Basket:
        """Pay for it."""
        return await t.get(Basket, basket)

    api: dict[str, Any] = msgspec.json.decode(Code([Basket, check_out]).catalogue.schema)
    assert [*api["paths"]] == ["/basket", "/basket/{key}", "/basket/{key}/put", "/check_out"]
    assert [each["name"] for each in api["paths"]["/basket"]["get"]["parameters"]] == ["after", "limit"]
    put = api["paths"]["/basket/{key}/put"]["post"]
    assert put["description"] == "How many lines there are now."
    assert put["responses"]["200"]["content"]["application/json"]["schema"] == {"type": "integer"}
    reference = put["requestBody"]["content"]["application/json"]["schema"]["$ref"]
    arguments = api["components"]["schemas"][reference.rpartition("/")[2]]
    assert arguments["properties"] == {"line": {"type": "string"}, "times": {"type": "integer", "default": 1}}
    assert (arguments["required"], arguments["additionalProperties"]) == (["line"], False)
    returned = api["paths"]["/check_out"]["post"]["responses"]["200"]["content"]["application/json"]["schema"]
    assert returned == {"$ref": "#/components/schemas/Basket"}
