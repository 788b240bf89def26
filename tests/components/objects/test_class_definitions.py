"""Tests for `quorate.Object` class definitions: valid and invalid declarations, state encoding and version upgrades."""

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
from quorate.objects.model.base import OWNER_ATTR, to_url_name
from quorate.objects.model.loader import UserCode
from quorate.objects.model.reflection import object_type_of
from quorate.objects.model.stored_state import MAX_STATE_BYTES, NewerSchema, SchemaMismatchError, TooLarge
from quorate.values.type_codecs import SerializationError


class Basket(quorate.Object):
    """A simple, valid object class."""

    owner: str = "nobody"
    lines: list[str] = []  # noqa: RUF012

    def put(self, line: str, *, times: int = 1) -> int:
        """Add a line and return the number of lines."""
        self.lines += [line] * times
        return len(self.lines)


def test_class_can_be_used_without_a_cluster() -> None:
    basket = Basket(owner="ann")
    assert basket.put("tea", times=2) == 2
    assert (basket.owner, basket.lines, basket.key, basket.revision) == ("ann", ["tea", "tea"], "", 0)
    assert Basket().lines == [], "each object gets its own copy of a default list"
    with pytest.raises(TypeError, match="has no field `ownr`; its fields are: owner, lines"):
        Basket(ownr="ann")  # type: ignore[call-arg]


@pytest.mark.parametrize(
    ("name", "url_name"), [("Stock", "stock"), ("GiftCard", "gift_card"), ("HTTPLog2Entry", "http_log2_entry")]
)
def test_class_name_is_converted_to_snake_case_in_urls(name: str, url_name: str) -> None:
    assert to_url_name(name) == url_name


def define_untyped_parameter() -> None:
    class Stock(quorate.Object):
        items: int = 0

        def take(self, count):  # type: ignore[no-untyped-def]
            self.items -= count


def define_set_field() -> None:
    class Stock(quorate.Object):
        items: set = set()  # type: ignore[type-arg]  # noqa: RUF012


def define_default_of_wrong_type() -> None:
    class Stock(quorate.Object):
        items: int = "none"  # type: ignore[assignment]


def define_infinite_default() -> None:
    class Stock(quorate.Object):
        price: float = math.inf


def define_non_json_dict_keys() -> None:
    class Stock(quorate.Object):
        shelves: list[dict[tuple[int, int], str]] = []  # noqa: RUF012


def define_upgrade_as_instance_method() -> None:
    class Stock(quorate.Object, version=2):
        def __upgrade__(self, state: dict[str, Any], version: int) -> None: ...  # type: ignore[override]


def define_untyped_field() -> None:
    class Stock(quorate.Object):
        LIMIT = 10
        items = []  # noqa: RUF012

        def add(self, item: str) -> None:
            self.items.append(item)


def define_slots() -> None:
    class Stock(quorate.Object):
        __slots__ = ("items",)
        items: int


def define_method_without_self() -> None:
    class Stock(quorate.Object):
        def take() -> None: ...  # type: ignore[misc]


def define_init() -> None:
    class Stock(quorate.Object):
        def __init__(self) -> None: ...


def define_async_method() -> None:
    class Stock(quorate.Object):
        async def take(self) -> None: ...


def define_variadic_parameter() -> None:
    class Stock(quorate.Object):
        def take(self, *counts: int) -> None: ...


def define_positional_only_parameter() -> None:
    class Stock(quorate.Object):
        def take(self, count: int, /) -> None: ...


def define_cached_property() -> None:
    class Stock(quorate.Object):
        items: int = 0

        @cached_property
        def price(self) -> int:
            return 2 * self.items


def define_cached_method() -> None:
    class Stock(quorate.Object):
        @cache  # noqa: B019
        def price(self) -> int:
            return 2


def define_method_that_shadows_a_type() -> None:
    class Stock(quorate.Object):
        items: list[int] = []  # noqa: RUF012

        def list(self) -> None: ...


def define_non_json_parameter() -> None:
    class Stock(quorate.Object):
        def take(self, what: Callable[[], None]) -> None: ...


def define_version_zero() -> None:
    class Stock(quorate.Object, version=0): ...


def define_synchronous_transaction() -> None:
    @quorate.transaction  # type: ignore[arg-type]
    def order(t: quorate.Transaction) -> None: ...


@pytest.mark.parametrize(
    ("define", "message"),
    [
        (define_untyped_parameter, "Stock.take: the parameter `count` has no type annotation; write `count: ...`"),
        (define_set_field, "Stock.items: `set` is not specific enough"),
        (
            define_default_of_wrong_type,
            "Stock: a default value does not match the type of its field: Expected `int`, got `str`",
        ),
        (define_infinite_default, "`price` is infinite or NaN, which JSON cannot represent: use None"),
        (define_non_json_dict_keys, r"Stock: dict keys must be .* so dict\[tuple\[int, int\], str\] is not supported"),
        (define_upgrade_as_instance_method, "Stock.__upgrade__ would not migrate"),
        (
            define_untyped_field,
            "Stock.items has no type annotation, so it would not be stored: write `items: list = ...`",
        ),
        (define_slots, "Stock.items is in `__slots__`, which objects do not support"),
        (define_method_without_self, "Stock.take needs a first parameter"),
        (define_init, "Stock.__init__ would never be called: give the fields default values instead"),
        (define_async_method, "Stock.take must be synchronous"),
        (
            define_variadic_parameter,
            r"Stock.take: callers pass arguments by name, so the parameter `\*counts: 'int'` is not supported",
        ),
        (define_positional_only_parameter, "so the parameter `count: 'int'` is not supported: remove the `/`"),
        (define_cached_property, "Stock.price would return a stale result after the object changes"),
        (define_cached_method, "Stock.price would return a stale result"),
        (define_method_that_shadows_a_type, r"Stock: an annotation is not a type \(a method named `list`"),
        (define_non_json_parameter, "Stock.take: .* is not a supported type"),
        (define_version_zero, "Stock: version=0 must be an integer of at least 1"),
        (define_synchronous_transaction, "order: a transaction must be defined with `async def`"),
    ],
)
def test_invalid_definition_is_rejected_at_load_time(define: Callable[[], None], message: str) -> None:
    before = {*quorate.Object.__subclasses__()}
    with pytest.raises(TypeError, match=message):
        define()
        UserCode([*({*quorate.Object.__subclasses__()} - before)])


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Line:
    product: str
    count: int = 1


class Everything(quorate.Object):
    """An object with fields of many types that JSON cannot represent directly."""

    lines: list[Line] = [Line("tea")]  # noqa: RUF012
    colour: Colour | None = None
    when: datetime | None = None
    price: Decimal = Decimal("1.50")
    by_number: dict[int, Line] = {7: Line("milk", 2)}  # noqa: RUF012
    votes: Counter[int] = Counter({3: 1})  # noqa: RUF012
    of_each: defaultdict[str, list[int]] = defaultdict(list, a=[1])  # noqa: RUF012


def test_state_round_trips_through_json() -> None:
    UserCode([Everything])
    object_type = object_type_of(Everything)
    original = object_type.create("a", {"colour": Colour.RED, "when": datetime(2026, 1, 1, tzinfo=UTC)})
    decoded = object_type.from_json("a", object_type.to_json(original))
    assert vars(decoded) == vars(original)
    assert object_type.encode_state(decoded) == object_type.encode_state(original)
    assert object_type.decode_state("a", 1, object_type.encode_state(original)).of_each["new"] == []


class Ticket(quorate.Object):
    """An object with class constants and a nested enum."""

    LIMIT: Final = 3
    NAMES: ClassVar = ["a"]

    class State(enum.Enum):
        OPEN = "open"
        SHUT = "shut"

    state: State = State.OPEN

    def set(self, state: State) -> State:
        self.state = state
        return state


def test_constants_are_not_fields_and_nested_types_are_allowed() -> None:
    object_type = UserCode([Ticket]).object_types["ticket"]
    assert [*object_type.hints] == ["state"]
    assert object_type.methods["set"].decode_arguments(b'{"state": "shut"}') == ((Ticket.State.SHUT,), {})


def test_abstract_class_is_not_served() -> None:
    class Shelf(quorate.Object, abc.ABC):
        items: int = 0

        @abc.abstractmethod
        def put(self) -> None: ...

    class Drawer(Shelf):
        def put(self) -> None:
            self.items += 1

    assert [*UserCode([Shelf, Drawer]).object_types] == ["drawer"]


def test_two_classes_with_the_same_url_are_rejected() -> None:
    with pytest.raises(TypeError, match="would both be served at /basket"):
        UserCode([Basket, type("Basket", (quorate.Object,), {})])


def test_state_round_trips_through_its_encoding() -> None:
    object_type = object_type_of(Basket)
    data = object_type.encode_state(object_type.create("a", {"lines": ["x"]}))
    decoded = object_type.decode_state("a", 7, data)
    assert (decoded.key, decoded.revision, decoded.owner, decoded.lines) == ("a", 7, "nobody", ["x"])
    assert object_type.encode_state(decoded) == data


def test_undeclared_mistyped_or_oversized_state_is_rejected() -> None:
    object_type = object_type_of(Basket)
    basket = object_type.create_default("a")
    basket.coupon = 3  # type: ignore[attr-defined]
    with pytest.raises(SerializationError, match="`coupon` is not declared, so it would be lost"):
        object_type.encode_state(basket)
    with pytest.raises(SerializationError, match="Expected `str`, got `int` - at `owner`"):
        object_type.encode_state(object_type.create("a", {"owner": 3}))
    with pytest.raises(TooLarge, match="but the limit is 1048576"):
        object_type.encode_state(object_type.create("a", {"owner": "x" * MAX_STATE_BYTES}))


class Measured(quorate.Object):
    """An object with float and bytes fields."""

    at: dict[int, float] = {}  # noqa: RUF012
    raw: bytes = b""


def test_infinity_and_nan_are_rejected() -> None:
    object_type = object_type_of(Measured)
    encoded_infinity = struct.pack(">Bd", 0xCB, math.inf)
    object_type.encode_state(object_type.create("a", {"at": {1: 1e300}, "raw": encoded_infinity}))
    for non_finite in (math.inf, -math.inf, math.nan):
        with pytest.raises(SerializationError, match="`at` is infinite or NaN"):
            object_type.encode_state(object_type.create("a", {"at": {1: non_finite}}))


def test_older_state_is_upgraded_and_newer_state_is_rejected() -> None:
    class Older(quorate.Object):
        items: int = 0

    class Newer(quorate.Object, version=3):
        counts: dict[str, int] = {}  # noqa: RUF012
        place: str = "shelf"

        @classmethod
        def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
            assert version == 1
            state["counts"] = {"all": state.pop("items")}

    class Changed(quorate.Object):
        counts: dict[str, int] = {}  # noqa: RUF012

    older, newer = object_type_of(Older), object_type_of(Newer)
    data = older.encode_state(older.create("a", {"items": 5}))
    decoded = newer.decode_state("a", 1, data)
    assert (decoded.counts, decoded.place) == ({"all": 5}, "shelf")
    with pytest.raises(NewerSchema, match="Older a was written by version 3 of the class, and this node has version 1"):
        older.decode_state("a", 2, newer.encode_state(decoded))
    with pytest.raises(
        SchemaMismatchError, match=r"unknown field `items`.*write `class Changed\(quorate.Object, version=2\)`"
    ):
        object_type_of(Changed).decode_state("a", 1, data)


def test_inherited_method_is_owned_by_the_class_it_is_accessed_on() -> None:
    class Base(quorate.Object):
        count: int = 0

        def grow(self) -> int:
            self.count += 1
            return self.count

    class Derived(Base):
        def grow(self) -> int:
            return super().grow() * 10

    class Plain(Base): ...

    assert [getattr(method, OWNER_ATTR) for method in (Base.grow, Derived.grow, Plain.grow)] == [Base, Derived, Plain]
    assert (Derived().grow(), Plain().grow()) == (10, 1)


def test_openapi_has_every_method_with_its_parameters() -> None:
    @quorate.transaction
    async def check_out(t: quorate.Transaction, basket: str) -> Basket:
        """Pay for the basket."""
        return await t.get(Basket, basket)

    api: dict[str, Any] = msgspec.json.decode(UserCode([Basket, check_out]).catalogue.openapi)
    assert [*api["paths"]][:5] == ["/basket", "/-/count/basket", "/basket/{key}", "/basket/{key}/put", "/check_out"]
    assert [parameter["name"] for parameter in api["paths"]["/basket"]["get"]["parameters"]] == [
        "after",
        "limit",
        "cursor",
        "prefix",
        "order_by",
    ]
    put = api["paths"]["/basket/{key}/put"]["post"]
    assert put["description"] == "Add a line and return the number of lines."
    assert put["responses"]["200"]["content"]["application/json"]["schema"] == {"type": "integer"}
    reference = put["requestBody"]["content"]["application/json"]["schema"]["$ref"]
    arguments = api["components"]["schemas"][reference.rpartition("/")[2]]
    assert arguments["properties"] == {"line": {"type": "string"}, "times": {"type": "integer", "default": 1}}
    assert (arguments["required"], arguments["additionalProperties"]) == (["line"], False)
    returned = api["paths"]["/check_out"]["post"]["responses"]["200"]["content"]["application/json"]["schema"]
    assert returned == {"$ref": "#/components/schemas/Basket"}


def test_private_field_does_not_collide_with_the_scheduled_tasks() -> None:
    class Board(quorate.Object):
        _pending_tasks: tuple[str, ...] = ()

    board_type = object_type_of(Board)
    board = board_type.create("a", {})
    assert isinstance(board, Board)
    board._pending_tasks = ("paint",)
    loaded = board_type.decode_state("a", 1, board_type.encode_state(board))
    assert isinstance(loaded, Board) and loaded._pending_tasks == ("paint",)
