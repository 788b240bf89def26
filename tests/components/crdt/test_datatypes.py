"""Tests of the data types' Python interface, their checks of types and values, and their sizes."""

from __future__ import annotations

import copy
import enum
import math
import pickle
import uuid
from collections.abc import MutableSet
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType, assert_type

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate import crdt
from quorate.crdt import Replica, State
from quorate.crdt.clocks import HybridClock
from quorate.crdt.context import CausalContext
from quorate.crdt.entries import Element
from quorate.objects.protocol.eventual import decode_entries, encode_entries


@dataclass(frozen=True)
class Point:
    x: float
    labels: tuple[str, ...] = ()


@dataclass(frozen=True)
class HeavyPoint(Point):
    mass: int = 1


@dataclass
class MutablePoint:
    x: int


@dataclass(frozen=True)
class Polygon:
    points: list[Point]


class Color(enum.StrEnum):
    RED = "red"
    BLUE = "blue"


def test_set_behaves_like_a_builtin_set() -> None:
    items = Replica(crdt.Set[str], "a").data
    assert_type(items, crdt.Set[str])
    assert isinstance(items, MutableSet)
    items |= {"tea", "milk", "rice"}
    items -= {"rice", "salt"}
    assert ([*items], len(items), repr(items)) == (["milk", "tea"], 2, "Set(['milk', 'tea'])")
    assert items == {"milk", "tea"}
    assert items & {"tea", "salt"} == {"tea"}
    with pytest.raises(KeyError):
        items.remove("salt")
    for item in items:
        items.remove(item)
    assert not items


@given(st.lists(st.tuples(st.sampled_from(["add", "discard", "merge"]), st.booleans(), st.sampled_from("abé"))))
def test_fast_paths_for_strings_equal_the_general_code(steps: list[tuple[str, bool, str]]) -> None:
    results = []
    for hint in (str, NewType("Name", str)):
        replicas: list[Replica[Any]] = [Replica(crdt.Set[hint], name) for name in "ab"]  # type: ignore[valid-type]
        for operation, side, value in steps:
            if operation == "merge":
                replicas[side].merge(replicas[not side].state())
            else:
                getattr(replicas[side].data, operation)(value)
                assert replicas[side].data.to_plain().count(value) == (operation == "add")
        results.append([(replica.state(), [*replica.data], len(replica.data)) for replica in replicas])
    assert results[0] == results[1]


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
def test_copy_is_independent(duplicate: Any) -> None:
    replica = Replica(crdt.Map[str, crdt.Set[int]], "a")
    replica.data["a"].add(1)
    whole, part = duplicate(replica.data), duplicate(replica.data["a"])
    whole["a"].add(2)
    part.add(3)
    assert (replica.data.to_plain(), whole, part) == ({"a": [1]}, {"a": {1, 2}}, {1, 3})
    with pytest.raises(TypeError, match="must not share an ID"):
        duplicate(replica)


def test_map_creates_keys_on_write_only() -> None:
    replica = Replica(crdt.Map[str, crdt.Map[int, crdt.Counter]], "a")
    votes = replica.data
    assert assert_type(votes["b"][1].value, int) == 0
    assert (len(votes), "b" in votes, votes.get("b"), bool(replica.take_delta())) == (0, False, None, False)
    assert ("b", {}) not in votes.items()  # type: ignore[comparison-overlap]
    votes["b"][10] += 2
    votes["b"][9] -= 1
    votes["a"][1].increment()
    assert [(name, [*counts]) for name, counts in votes.items()] == [("a", [1]), ("b", [9, 10])]
    del votes["a"][1]
    assert votes["b"][10] == 2
    assert votes.to_plain() == {"b": {9: -1, 10: 2}}
    with pytest.raises(KeyError):
        del votes["a"]
    with pytest.raises(TypeError, match="cannot be assigned"):
        votes["a"] = votes["b"]


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (str, "é"),
        (int, -(1 << 80)),
        (int, (1 << 64) - 1),
        (float, 0.1),
        (bool, False),
        (bytes, b"\x01"),
        (Color, Color.RED),
        (Point, Point(1.5, ("a",))),
        (tuple[int, str], (1, "a")),
        (str | None, None),
        (date, date(2020, 1, 2)),
        (datetime, datetime(2020, 1, 2, tzinfo=UTC)),
        (Decimal, Decimal("1.50")),
        (uuid.UUID, uuid.UUID(int=7)),
        (Literal["a", "b"], "b"),
    ],
)
def test_values_survive_an_untyped_round_trip(hint: Any, value: Any) -> None:
    source, target = (Replica(crdt.Map[Color, crdt.Set[hint]], name) for name in "ab")
    source.data[Color.RED].add(value)
    state = source.state()
    encoded = encode_entries(state._entries)
    assert encode_entries(decode_entries(encoded)) == encoded
    assert len({*decode_entries(encoded).values()}) == 1  # the entries are hashable
    target.merge(State.from_bytes(state.to_bytes()))
    assert repr(target.data.to_plain()) == repr({Color.RED: [value]})


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (str, 1),
        (str, None),
        (str, "\ud800"),
        (int, 1.5),
        (float, math.nan),
        (float, math.inf),
        (Color, "red"),
        (Point, Point(math.inf)),
        (Point, {"x": 1}),
        (tuple[int, ...], [1]),
        (Decimal, Decimal("NaN")),
        (Decimal, Decimal("Infinity")),
        (Annotated[int, msgspec.Meta(ge=0)], -1),
        (date, datetime(2020, 1, 2, 3, tzinfo=UTC)),
        (int | None, True),
        (tuple[int], (True,)),
        (float | None, math.inf),
        (Point, HeavyPoint(1.0)),
        pytest.param(int, 10**5000, id="too many digits for JSON"),
    ],
)
def test_invalid_value_is_refused_and_changes_nothing(hint: Any, value: Any) -> None:
    replica = Replica(crdt.Register[hint], "a")
    with pytest.raises(TypeError, match="cannot store this"):
        replica.data.set(value)
    assert not replica.state()


def test_equal_values_are_one_element_and_one_key() -> None:
    prices = Replica(crdt.Map[str, crdt.Set[Decimal]], "a").data
    prices[Color.RED].add(Decimal("1.0"))
    prices["red"].add(Decimal("1.00"))
    assert (len(prices), len(prices["red"])) == (1, 1)
    prices["red"].discard(Decimal(1))
    assert not prices


def test_values_without_an_order_iterate_alike_on_all_replicas() -> None:
    values = [Point(2), None, Point(1), "a"]
    first, second = (Replica(crdt.Set[Point | str | None], name).data for name in "ab")
    first.update(values)
    second.update(reversed(values))
    assert [*first] == [*second]


@pytest.mark.parametrize(
    ("hint", "message"),
    [
        (set[str], r"set\[str\] is not a CRDT"),
        (crdt.Map[str, int], "int is not a CRDT"),  # type: ignore[type-var]
        (crdt.Set, r"as in crdt.Set\[str\]"),
        (crdt.Set[crdt.Counter], "only the values of a crdt.Map"),
        (crdt.Set[frozenset[str]], "a set cannot be an element"),
        (crdt.Set[Any], "not specific enough"),
        (crdt.Register[list[str]], r"list\[str\] is mutable"),
        (crdt.Register[MutablePoint], "MutablePoint is mutable"),
        (crdt.MultiValue[Polygon | None], r"Polygon \| None is mutable"),
        (crdt.Map[float, crdt.Counter], "the keys of a map must be"),
    ],
)
def test_unsupported_type_is_refused(hint: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        Replica(hint, "a")


def test_counter_overflow_is_refused_until_a_reset() -> None:
    counter = Replica(crdt.Counter, "a").data
    counter.increment((1 << 63) - 1)
    with pytest.raises(crdt.CounterOverflowError):
        counter.increment()
    counter.reset()
    counter.increment()
    assert int(counter) == 1


def test_repeated_writes_do_not_grow_the_state() -> None:
    counters = [Replica(crdt.Map[int, crdt.Counter], name) for name in "ab"]
    items, note = Replica(crdt.Set[int], "a"), Replica(crdt.Register[int], "a")
    for number in range(200):
        counters[0].data[number].increment()
        counters[1].merge(counters[0].take_delta())
        del counters[1].data[number]
        counters[0].merge(counters[1].take_delta())
        items.data.update([-1, number])
        items.data.remove(number)
        note.data.set(number)
    replicas: list[Replica[Any]] = [*counters, items, note]
    for replica in replicas:
        assert len(replica.state().to_bytes()) < 50
        assert len(replica.take_delta().to_bytes()) < 50


def test_later_write_to_a_register_wins_despite_a_slow_clock() -> None:
    fast, slow = Replica(crdt.Register[str], "a", now_ms=lambda: 9000), Replica(crdt.Register[str], "b")
    middle = Replica(crdt.Register[str], "c", now_ms=lambda: 5000)
    fast.data.set("first")
    middle.data.set("concurrent")
    slow.merge(fast.state())
    slow.data.set("second")
    middle.merge(slow.state())
    assert middle.data.value == "second"


def test_hybrid_clock_follows_physical_time_but_never_goes_back() -> None:
    clock = HybridClock(iter([5, 5, 1, 7, 7]).__next__)
    assert [clock.tick() for _ in range(4)] == [5 << 16, (5 << 16) + 1, (5 << 16) + 2, 7 << 16]
    clock.observe(9 << 16)
    assert clock.tick() == (9 << 16) + 1


def test_restarted_replica_continues_from_its_saved_state() -> None:
    before, after, peer = (Replica(crdt.Set[str], name) for name in "aab")
    before.data.add("tea")
    peer.merge(before.take_delta())
    after.merge(before.state())
    after.data.add("milk")
    peer.merge(after.take_delta())
    assert peer.data == {"milk", "tea"}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x01",
        State({("a", 1): Element(("",), 1)}).to_bytes(),
        State({("a", 1): Element(("", []), 1)}, CausalContext({"a": (0, 1)})).to_bytes(),
        State({}, CausalContext({"a": (3, 1)})).to_bytes(),
    ],
)
def test_invalid_state_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"truncated|Expected|context|path"):
        State.from_bytes(data)


@pytest.mark.parametrize(
    "hint", [crdt.Counter, crdt.Set[int], crdt.Register[str], crdt.MultiValue[str], crdt.Map[str, crdt.Set[str]]]
)
def test_data_of_another_type_is_reported(hint: Any) -> None:
    source, target = Replica(crdt.Set[str], "a"), Replica(hint, "b")
    source.data.add("tea")
    target.merge(source.state())
    with pytest.raises(crdt.TypeMismatchError):
        target.data.to_plain()
