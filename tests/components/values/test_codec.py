"""Tests for the typed codec: every value either round-trips exactly or is rejected."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import zoneinfo
from collections.abc import Mapping
from typing import Annotated, Any, Literal, Optional, Union

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.values import codec
from quorate.values.codec import AttributesCodec
from quorate.values.type_codecs import SerializationError
from tests.support.codec_values import (
    Case,
    Colour,
    Item,
    Job,
    Node,
    Place,
    Point,
    Row,
    Size,
    annotation_cases,
    is_same_value,
)


def round_trip(annotation: Any, value: Any) -> Any:
    """Encode and decode `value`, check that the result encodes to the same bytes, and return it."""
    attributes_codec = AttributesCodec({"value": annotation}, "")
    encoded = attributes_codec.encode({"value": value})
    decoded = attributes_codec.decode(encoded)
    assert attributes_codec.encode(decoded) == encoded
    return decoded["value"]


@pytest.mark.integration
@given(annotation_cases, st.data())
def test_value_of_the_declared_type_round_trips(case: Case, data: st.DataObject) -> None:
    annotation, values = case
    value = data.draw(values)
    assert is_same_value(round_trip(annotation, value), value)
    arguments_codec = codec.ArgumentsCodec({"value": annotation}, "")
    assert is_same_value(arguments_codec.decode(arguments_codec.encode([value])), [value])


@pytest.mark.integration
@given(annotation_cases, annotation_cases, st.data())
def test_value_of_another_type_round_trips_or_is_rejected(case: Case, other: Case, data: st.DataObject) -> None:
    value = data.draw(other[1])
    try:
        decoded = round_trip(case[0], value)
    except SerializationError:
        return
    assert is_same_value(decoded, value)


@pytest.mark.integration
@given(annotation_cases, st.data())
def test_encoded_state_is_verified_incrementally(case: Case, data: st.DataObject) -> None:
    annotation, values = case
    value = data.draw(values)
    state = {
        "one": value,
        "many": data.draw(st.lists(values, min_size=3, max_size=5)),
        "again": value,
        "by_name": {"a": value},
    }
    hints = {"one": annotation, "many": list[annotation], "again": annotation, "by_name": dict[str, annotation]}  # type: ignore[valid-type]
    attributes_codec = AttributesCodec(hints, "")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(codec, "VERIFY_BATCH_SIZE", 2)
        encoded, verification = attributes_codec.encode_and_verify(state)
        assert encoded == attributes_codec.encode(state)
        steps = list(verification)
    assert steps == sorted(steps) and steps[-1] == len(encoded)


def test_verification_detects_a_value_that_decodes_differently() -> None:
    @dataclasses.dataclass
    class Odd:
        """A dataclass whose `__dict__` misreports its field, so that it does not round-trip."""

        number: int

        def __setattr__(self, name: str, value: int) -> None:
            object.__setattr__(self, name, value)

        def __getattribute__(self, name: str) -> Any:
            attribute = object.__getattribute__(self, name)
            return {"number": attribute["number"] * 2} if name == "__dict__" else attribute

    attributes_codec = AttributesCodec({"odd": Odd}, "")
    _, verification = attributes_codec.encode_and_verify({"odd": Odd(1)})
    with pytest.raises(SerializationError, match="`odd` would be decoded as a different value"):
        list(verification)


# --- object identity and behavior ----------------------------------------------------------------------


def test_decoding_runs_no_user_code() -> None:
    assert round_trip(Job, Job("wash")).due == 1
    struct = msgspec.defstruct("Item", [], namespace={"__post_init__": lambda self: None})
    with pytest.raises(TypeError, match="make the Struct a dataclass"):
        round_trip(struct, struct())


def test_shared_references_are_preserved() -> None:
    job = Job("wash")
    jobs, by_name = round_trip(tuple[list[Job], dict[str, Job]], ([job, job, Job("wash")], {"wash": job}))
    assert jobs[0] is jobs[1] is by_name["wash"]
    assert jobs[0] is not jobs[2]


def test_object_may_refer_to_itself() -> None:
    node = Node(1)
    node.below.append(node)
    decoded = round_trip(Node[int], node)
    assert decoded.below == [decoded]


def test_default_factory_is_preserved() -> None:
    counts = round_trip(dict[str, dict[str, int]], collections.defaultdict(collections.Counter))
    counts["a"].update("xyx")
    assert counts == {"a": {"x": 2, "y": 1}}


# --- rejected values -----------------------------------------------------------------------------------


class Name(str):
    """A `str` subclass, whose instances could carry attributes."""


class Loose(Job):
    """A subclass with an attribute that is not a dataclass field."""

    def __init__(self) -> None:
        super().__init__("loose")
        self.more = 1


def define_twice() -> tuple[type[Job], type[Job]]:
    def define() -> type[Job]:
        @dataclasses.dataclass
        class Twin(Job):
            pass

        return Twin

    return define(), define()


OLD_TWIN, NEW_TWIN = define_twice()
BERLIN = datetime.datetime(2026, 7, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (dict[str, list[int]], {"a": [1, "x"]}, r"Expected `int`, got `str` - at `value\['a'\]\[1\]`"),
        (list[int], (1, 2), "Expected `list`, got `tuple`"),
        (int, 1.0, "Expected `int`, got `float`"),
        (str, Name("x"), "Expected `str`, got `Name`: Name cannot be serialized"),
        (str, "\ud800", "surrogates not allowed"),
        (dict[str, int], collections.defaultdict(lambda: 0), "default factory .*lambda.* cannot be serialized: .* int"),
        (datetime.datetime, BERLIN, "use UTC .* time zone rules may differ"),
        (Job, Loose(), "`Loose` has an attribute `more` that is not a field"),
        (list[Job], [OLD_TWIN("x")], "a newer class is also named `define_twice.*Twin`"),
        (tuple[int, int], Place("x", Point(1, 2)), "got `Place`, which may contain mutable values"),
        (tuple[int, int], (1, 2, 3), "Expected `tuple` of length 2, got 3"),
    ],
)
def test_value_that_cannot_round_trip_is_rejected_with_a_reason(annotation: Any, value: Any, message: str) -> None:
    with pytest.raises(SerializationError, match=message):
        round_trip(annotation, value)


def test_too_deeply_nested_value_is_rejected() -> None:
    node = Node(0)
    for number in range(10_000):
        node = Node(number, [node])
    with pytest.raises(SerializationError, match="nested too deeply"):
        round_trip(Node[int], node)


# --- data written by other versions --------------------------------------------------------------------


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (dict[tuple[int, str], list[Job]], {(1, "a"): [Job("wash")]}),
        (tuple[Colour, Size, Point, Row], (Colour.RED, Size.LARGE, Point(1.5, 2.0), Row(1, Colour.BLUE))),
        (Item, Item(5, ["a"])),
        (dict[str, datetime.timedelta | None], {"a": datetime.timedelta(1), "b": None}),
    ],
)
def test_plain_msgspec_encoding_can_be_decoded(annotation: Any, value: Any) -> None:
    assert is_same_value(
        AttributesCodec({"value": annotation}, "").decode(msgspec.msgpack.encode({"value": value})), {"value": value}
    )


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        ({"value": {"name": "wash", "colour": 1}}, "unknown field `colour` - at `value`"),
        ({"value": {"due": 1}}, "missing required field `name` - at `value`"),
        ({"other": 1}, "unknown field `other`"),
        ({"value": msgspec.msgpack.Ext(2, b"")}, "extension type 2: the data was written by a newer version"),
        ({"value": msgspec.msgpack.Ext(1, msgspec.msgpack.encode(("later",)))}, "got the marker `later`"),
        (
            {"value": msgspec.msgpack.Ext(1, msgspec.msgpack.encode(("class", "Point", {})))},
            "which is not the name of any of its subclasses",
        ),
    ],
)
def test_mismatched_data_is_rejected_with_a_reason(payload: Mapping[str, Any], message: str) -> None:
    with pytest.raises(SerializationError, match=message):
        AttributesCodec({"value": Job}, "").decode(msgspec.msgpack.encode(payload))


def test_schema_text_is_equal_in_every_python_version() -> None:
    hints = {
        "a": Optional[int],  # noqa: UP045
        "b": list[Literal["x"] | None],
        "c": Annotated[Union[datetime.date, list[Optional[int]]], "text"],  # noqa: UP007, UP045
        "d": str,
    }
    assert AttributesCodec(hints, "").schema_text == (
        "{'a': int | None, 'b': list[typing.Literal['x'] | None], "
        "'c': typing.Annotated[datetime.date | list[int | None], 'text'], 'd': <class 'str'>} {}"
    )
