"""Tests for `Object.__upgrade__`, which receives plain values and must preserve those that it does not change."""

from __future__ import annotations

import copy
import enum
import types
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec
import pytest

import quorate
from quorate.objects.model.reflection import ObjectType, object_type_of
from quorate.objects.model.stored_state import SchemaMismatchError


@dataclass
class Animal:
    names: list[str]


@dataclass
class Dog(Animal):
    pass


@dataclass(frozen=True)
class Point:
    x: int


class Pair(NamedTuple):
    left: list[int]
    right: int


class Row(msgspec.Struct, array_like=True, tag="row"):
    cells: list[int]


class Color(enum.Enum):
    RED = "red"


@dataclass
class Cat:
    names: list[str]


@dataclass(eq=False)
class Directory:
    """A recursive type that can contain reference cycles."""

    children: list[Directory]
    parent: Directory | None = None


def make_object_type(
    hints: dict[str, Any], upgrade: Callable[[dict[str, Any]], object] | None = None
) -> ObjectType[Any]:
    body: dict[str, Any] = {"__annotations__": hints}
    if upgrade is not None:
        body["__upgrade__"] = classmethod(lambda cls, state, version: upgrade(state))
    version = {"version": 1 if upgrade is None else 2}
    return object_type_of(types.new_class("Thing", (quorate.Object,), version, lambda names: names.update(body)))


def encode_state(hints: dict[str, Any], **fields: Any) -> bytes:
    object_type = make_object_type(hints)
    return object_type.encode_state(object_type.create("a", fields))


DOG, NUMBERS = Dog(["rex"]), [1]
CASES = [
    (int, 20 * 10**18, 20 * 10**18),
    (dict[int, int], {2**70: -(2**70), 1: 2}, {2**70: -(2**70), 1: 2}),
    (dict[str, int], Counter("aab"), {"a": 2, "b": 1}),
    (Counter[str], Counter("a"), {"a": 1}),
    (dict[str, int] | None, OrderedDict(a=1), {"a": 1}),
    (dict[str, list[int]], defaultdict(list, a=NUMBERS, b=NUMBERS), {"a": [1], "b": [1]}),
    (datetime, datetime(2026, 1, 2, tzinfo=UTC, fold=1), "2026-01-02T00:00:00Z"),
    (dict[date, int], {date(2026, 1, 2): 1}, {"2026-01-02": 1}),
    (int | Color, Color.RED, "red"),
    (bytes, b"\xff", b"\xff"),
    (list[Animal], [Animal([]), DOG, DOG], [{"names": []}, *[{"names": ["rex"], "$class": "Dog"}] * 2]),
    (
        tuple[Point, Pair, Row, list[int], list[int]],
        (Point(1), Pair([2], 3), Row([4]), NUMBERS, NUMBERS),
        [{"x": 1}, [[2], 3], ["row", [4]], [1], [1]],
    ),
]


@pytest.mark.parametrize(("hint", "value", "plain"), CASES, ids=[str(case[0]) for case in CASES])
def test_value_is_plain_and_survives_a_rename(hint: Any, value: Any, plain: Any) -> None:
    def upgrade(state: dict[str, Any]) -> None:
        del state["dropped"]
        assert repr(state["old"]) == repr(plain)
        state["new"] = state.pop("old")

    data = encode_state({"dropped": list[tuple[int]], "old": hint}, dropped=[(0,)], old=value)
    object_type = make_object_type({"new": hint}, upgrade)
    upgraded = object_type.decode_state("a", 1, data)
    assert repr(upgraded.new) == repr(value)
    assert object_type.encode_state(upgraded) == object_type.encode_state(object_type.create("a", {"new": value})), (
        "classes and shared references are preserved"
    )


def test_changing_one_copy_of_a_shared_list_leaves_the_other() -> None:
    hints = {"items": list[int], "ordered": list[int]}
    data = encode_state(hints, items=NUMBERS, ordered=NUMBERS)
    upgraded = make_object_type(hints, lambda state: state["items"].append(2)).decode_state("a", 1, data)
    assert (upgraded.items, upgraded.ordered) == ([1, 2], [1])


@pytest.mark.parametrize(
    ("first", "second", "value"),
    [
        (Cat, Cat | None, Cat([])),
        (list[int], Sequence[int], [1]),
        (Directory, Directory, Directory([])),
    ],
)
def test_shared_value_is_shared_again(first: Any, second: Any, value: Any) -> None:
    hints = {"a": first, "b": second}
    upgraded = make_object_type(hints, lambda state: None).decode_state("a", 1, encode_state(hints, a=value, b=value))
    assert upgraded.a is upgraded.b


def test_reference_cycle_survives() -> None:
    root, hints = Directory([]), {"root": Directory, "current": Directory}
    root.children += [Directory([], root), Directory([], root)]
    upgraded = make_object_type(hints, lambda state: None).decode_state(
        "a", 1, encode_state(hints, root=root, current=root.children[1])
    )
    assert upgraded.current is upgraded.root.children[1]
    assert [child.parent for child in upgraded.root.children] == [upgraded.root] * 2


def test_returning_a_new_state_is_an_error() -> None:
    object_type = make_object_type({"price": int}, lambda state: {"price": 100 * state["price"]})
    with pytest.raises(SchemaMismatchError, match="change `state` in place"):
        object_type.decode_state("a", 1, encode_state({"price": int}, price=1))


@pytest.mark.parametrize(
    ("hint", "new", "expected"),
    [
        (int, 2**80, 2**80),
        (Counter[str], {"a": 1}, Counter("a")),
        (defaultdict[str, list[int]], {"a": [1]}, defaultdict(list, a=[1])),
        (dict[str, Decimal], Counter("a"), None),
        (Decimal, Decimal("0.10"), Decimal("0.10")),
        (str, Decimal("0.10"), "0.10"),
        (list[Animal], [DOG, {"names": []}], [DOG, Animal([])]),
        (tuple[Color, Color], ("red", Color.RED), (Color.RED, Color.RED)),
    ],
)
def test_new_values_may_be_plain_or_typed(hint: Any, new: Any, expected: Any) -> None:
    object_type = make_object_type({"field": hint}, lambda state: state.update(field=copy.deepcopy(new)))
    if expected is None:
        with pytest.raises(SchemaMismatchError, match="Expected `Decimal`, got `int`"):
            object_type.decode_state("a", 1, encode_state({}))
    else:
        assert repr(object_type.decode_state("a", 1, encode_state({})).field) == repr(expected)


@dataclass
class Kennel:
    pets: list[Animal]


def test_value_keeps_its_class_inside_a_new_dataclass() -> None:
    object_type = make_object_type({"kennel": Kennel}, lambda state: state.update(kennel=Kennel(state.pop("pets"))))
    assert object_type.decode_state("a", 1, encode_state({"pets": list[Animal]}, pets=[DOG])).kennel == Kennel([DOG])


def test_class_of_a_value_is_dropped_if_the_new_type_does_not_allow_it() -> None:
    data = encode_state({"point": dict[str, int], "pet": Animal}, point=Counter(x=1), pet=DOG)
    upgraded = make_object_type({"point": Point, "pet": dict[str, list[str]]}, lambda state: None).decode_state(
        "a", 1, data
    )
    assert (upgraded.point, upgraded.pet) == (Point(1), {"names": ["rex"]})
