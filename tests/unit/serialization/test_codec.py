"""What is written is what is read back; everything else is refused."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import zoneinfo
from collections.abc import Mapping
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.serialization import codec
from quorate.serialization.codec import Codec
from quorate.serialization.type_codecs import Unfit
from tests.support.codec_values import Case, Colour, Item, Job, Node, Place, Point, Row, Size, declarations, same


def back(annotation: Any, value: Any) -> Any:
    """What comes back.  It is written as the same bytes again."""
    kept = Codec({"value": annotation}, "")
    encoded = kept.encode({"value": value})
    found = kept.decode(encoded)
    assert kept.encode(found) == encoded
    return found["value"]


@given(declarations, st.data())
def test_what_a_declaration_allows_comes_back_as_it_was(case: Case, data: st.DataObject) -> None:
    annotation, values = case
    value = data.draw(values)
    assert same(back(annotation, value), value)
    row = codec.Row({"value": annotation}, "")
    assert same(row.decode(row.encode([value])), [value])


@given(declarations, declarations, st.data())
def test_any_other_value_comes_back_as_it_was_or_is_refused(case: Case, other: Case, data: st.DataObject) -> None:
    value = data.draw(other[1])
    try:
        found = back(case[0], value)
    except Unfit:
        return
    assert same(found, value)


@given(declarations, st.data())
def test_what_is_kept_is_read_again_part_by_part(case: Case, data: st.DataObject) -> None:
    annotation, values = case
    one = data.draw(values)
    state = {
        "one": one,
        "many": data.draw(st.lists(values, min_size=3, max_size=5)),
        "again": one,
        "by_name": {"a": one},
    }
    hints = {"one": annotation, "many": list[annotation], "again": annotation, "by_name": dict[str, annotation]}  # type: ignore[valid-type]
    kept = Codec(hints, "")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(codec, "PART_ITEMS", 2)
        encoded, read_again = kept.encode_to_keep(state)
        assert encoded == kept.encode(state)
        steps = list(read_again)
    assert steps == sorted(steps) and steps[-1] == len(encoded)


def test_what_would_come_back_as_something_else_is_noticed() -> None:
    @dataclasses.dataclass
    class Odd:
        number: int

        def __setattr__(self, name: str, value: int) -> None:
            object.__setattr__(self, name, value)

        def __getattribute__(self, name: str) -> Any:
            found = object.__getattribute__(self, name)
            return {"number": found["number"] * 2} if name == "__dict__" else found

    kept = Codec({"odd": Odd}, "")
    _, read_again = kept.encode_to_keep({"odd": Odd(1)})
    with pytest.raises(Unfit, match="`odd` would come back as something else"):
        list(read_again)


# --- what objects keep -----------------------------------------------------------------------


def test_no_code_of_a_class_runs_when_its_objects_are_read() -> None:
    job, item = Job("wash"), Item(3)
    assert (job.due, item.unit_price) == (1, 4)
    assert back(tuple[Job, Item], (job, item)) == (job, item)


def test_an_object_in_two_places_is_one_object_again() -> None:
    job = Job("wash")
    jobs, by_name = back(tuple[list[Job], dict[str, Job]], ([job, job, Job("wash")], {"wash": job}))
    assert jobs[0] is jobs[1] is by_name["wash"]
    assert jobs[0] is not jobs[2]


def test_an_object_may_hold_itself() -> None:
    node = Node(1)
    node.below.append(node)
    found = back(Node[int], node)
    assert found.below == [found]


def test_a_default_factory_still_makes_what_is_missing() -> None:
    counts = back(dict[str, dict[str, int]], collections.defaultdict(collections.Counter))
    counts["a"].update("xyx")
    assert counts == {"a": {"x": 2, "y": 1}}


# --- what is refused -------------------------------------------------------------------------


class Name(str):
    """May have attributes."""


class Loose(Job):
    def __init__(self) -> None:
        super().__init__("loose")
        self.more = 1


def redefined() -> tuple[type[Job], type[Job]]:
    def define() -> type[Job]:
        @dataclasses.dataclass
        class Twin(Job):
            pass

        return Twin

    return define(), define()


OLD_TWIN, NEW_TWIN = redefined()
BERLIN = datetime.datetime(2026, 7, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("annotation", "value", "seen"),
    [
        (dict[str, list[int]], {"a": [1, "x"]}, r"Expected `int`, got `str` - at `value\['a'\]\[1\]`"),
        (list[int], (1, 2), "Expected `list`, got `tuple`"),
        (int, 1.0, "Expected `int`, got `float`"),
        (str, Name("x"), "Expected `str`, got `Name`: Name has no plain form"),
        (str, "\ud800", "surrogates not allowed"),
        (dict[str, int], collections.defaultdict(lambda: 0), "default factory .*lambda.* cannot be written: .* int"),
        (datetime.datetime, BERLIN, "give it in UTC .* the rules of time zones may differ"),
        (Job, Loose(), "`Loose` has an attribute `more` that is no field"),
        (list[Job], [OLD_TWIN("x")], "another, newer class `redefined.*Twin`"),
        (tuple[int, int], Place("x", Point(1, 2)), "got `Place`, which may hold what can change"),
        (tuple[int, int], (1, 2, 3), "Expected `tuple` of length 2, got 3"),
    ],
)
def test_a_value_that_could_not_come_back_is_refused_by_name(annotation: Any, value: Any, seen: str) -> None:
    with pytest.raises(Unfit, match=seen):
        back(annotation, value)


def test_a_value_that_is_nested_too_deeply_is_refused() -> None:
    node = Node(0)
    for number in range(10_000):
        node = Node(number, [node])
    with pytest.raises(Unfit, match="nested too deeply"):
        back(Node[int], node)


# --- what older versions wrote ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (dict[tuple[int, str], list[Job]], {(1, "a"): [Job("wash")]}),
        (tuple[Colour, Size, Point, Row], (Colour.RED, Size.LARGE, Point(1.5, 2.0), Row(1, Colour.BLUE))),
        (Item, Item(5, ["a"])),
        (datetime.datetime, datetime.datetime(2026, 7, 1, tzinfo=datetime.UTC)),
        (dict[str, datetime.timedelta | None], {"a": datetime.timedelta(1), "b": None}),
    ],
)
def test_what_msgspec_itself_wrote_can_be_read(annotation: Any, value: Any) -> None:
    assert same(Codec({"value": annotation}, "").decode(msgspec.msgpack.encode({"value": value})), {"value": value})


@pytest.mark.parametrize(
    ("written", "seen"),
    [
        ({"value": {"name": "wash", "colour": 1}}, "unknown field `colour` - at `value`"),
        ({"value": {"due": 1}}, "missing required field `name` - at `value`"),
        ({"other": 1}, "unknown field `other`"),
        ({"value": msgspec.msgpack.Ext(2, b"")}, "an extension of type 2: a newer version"),
        ({"value": msgspec.msgpack.Ext(1, msgspec.msgpack.encode(("later",)))}, "got the mark `later`"),
        ({"value": msgspec.msgpack.Ext(1, msgspec.msgpack.encode(("class", "Point", {})))}, "which no class is called"),
    ],
)
def test_bytes_that_hold_something_else_are_refused_by_name(written: Mapping[str, Any], seen: str) -> None:
    with pytest.raises(Unfit, match=seen):
        Codec({"value": Job}, "").decode(msgspec.msgpack.encode(written))
