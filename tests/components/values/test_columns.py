"""Compares the conversion of many values together with that of one value at a time."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.objects.model.reflection import encode_output, result_decoder
from quorate.values import columns, type_codecs
from quorate.values.codec import ArgumentsCodec, AttributesCodec
from quorate.values.constraints import Constraints
from quorate.values.declared_types import DeclaredType
from quorate.values.json_members import may_have_unknown
from quorate.values.object_codecs import ObjectCodecBuilder
from quorate.values.schema import CodecBuilder
from quorate.values.type_codecs import SerializationError
from tests.support.codec_values import Case, Job, Node, annotation_cases, is_same_value

SEQUENTIAL = 10**9


@contextmanager
def columns_from(length: int) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type_codecs, "MIN_COLUMN_LENGTH", length)
        patch.setattr(columns, "MAX_FLATTENED_ITEMS", 3)
        yield


def outcome(length: int, function: Callable[..., Any], *args: Any) -> Any:
    with columns_from(length):
        try:
            return function(*args)
        except SerializationError as error:
            return str(error)


@pytest.mark.integration
@pytest.mark.parametrize("builder", [CodecBuilder, ObjectCodecBuilder])
@given(annotation_cases, annotation_cases, st.data())
def test_state_is_converted_as_if_one_value_at_a_time(
    builder: type[CodecBuilder], case: Case, other: Case, data: st.DataObject
) -> None:
    values = data.draw(st.lists(case[1], min_size=2, max_size=5))
    values += data.draw(st.lists(st.sampled_from(values) | other[1], max_size=1))  # shared, or of the wrong type
    codec = AttributesCodec({"values": list[case[0]]}, "", builder_class=builder)  # type: ignore[valid-type]
    encoded = outcome(SEQUENTIAL, codec.encode_for_migration, {"values": values})
    assert outcome(1, codec.encode_for_migration, {"values": values}) == encoded
    arguments = ArgumentsCodec({"values": list[case[0]]}, "")  # type: ignore[valid-type]
    assert outcome(1, arguments.encode, [values]) == outcome(SEQUENTIAL, arguments.encode, [values])
    if not isinstance(encoded, str):
        decoded = outcome(1, codec.decode, encoded[0])
        assert is_same_value(decoded, outcome(SEQUENTIAL, codec.decode, encoded[0]))
        assert codec.encode_for_migration(decoded) == encoded
        reader = AttributesCodec({"values": list[other[0]]}, "", builder_class=builder)  # type: ignore[valid-type]
        assert is_same_value(outcome(1, reader.decode, encoded[0]), outcome(SEQUENTIAL, reader.decode, encoded[0]))


def test_list_that_nested_records_share_is_shared_after_decoding() -> None:
    nodes = [Node(number, [Node(-number)]) for number in range(10)]
    nodes[7].below[0].below = nodes[2].below
    codec = AttributesCodec({"nodes": list[Node[int]]}, "")
    decoded = codec.decode(codec.encode({"nodes": nodes}))["nodes"]
    assert decoded[7].below[0].below is decoded[2].below
    assert [node.below[0].value for node in decoded] == [-number for number in range(10)]


@given(st.lists(st.sets(st.integers() | st.text(max_size=2), max_size=3), min_size=1), st.booleans())
def test_sets_are_encoded_as_if_one_at_a_time(sets: list[set[int | str]], is_shared: bool) -> None:
    codec = AttributesCodec({"sets": list[set[int | str]]}, "", builder_class=ObjectCodecBuilder)
    state = {"sets": sets + sets[:is_shared]}
    assert outcome(1, codec.encode, state) == outcome(SEQUENTIAL, codec.encode, state)


def test_undeclared_attribute_of_one_record_among_many_is_refused() -> None:
    jobs: list[Any] = [Job("wash") for _ in range(10)]
    jobs[6].more = 1
    with pytest.raises(SerializationError, match=r"`more` that is not a field.* at `jobs\[6\]`"):
        AttributesCodec({"jobs": list[Job]}, "").encode({"jobs": jobs})


@dataclasses.dataclass
class Link:
    number: int
    following: Link | None = None
    children: list[Link] = dataclasses.field(default_factory=list)


def test_deep_values_fit_on_the_stack() -> None:
    chains = []
    for length in range(190, 200):
        link = None
        for number in range(length):
            link = Link(number, link)
        chains.append(link)
    codec = AttributesCodec({"chains": list[Link]}, "")
    decoded = codec.decode(codec.encode({"chains": chains}))["chains"]
    received = result_decoder(list[Link]).decode(encode_output(decoded, DeclaredType(list[Link])))
    assert msgspec.json.encode(received) == msgspec.json.encode(chains)


def test_value_that_contains_itself_many_times_does_not_exhaust_the_memory() -> None:
    link = Link(0)
    link.children += [link] * 100
    with pytest.raises(RecursionError):
        encode_output(link, DeclaredType(Link))
    assert len([*DeclaredType(Link).walk_columns(link)]) < 30


class Line(pydantic.BaseModel):
    item: str
    count: int = pydantic.Field(default=1, gt=0)
    sizes: dict[int, tuple[int, str]] = {}


def test_models_keep_their_own_unset_fields() -> None:
    lines = [Line(item="a"), Line(item="b", count=2), Line(item="c", sizes={1: (2, "x")}), Line(item="d")]
    data = msgspec.json.encode(
        [
            line.model_dump(mode="json") | {"$defaulted": " ".join({*Line.model_fields} - line.model_fields_set)}
            for line in lines
        ]
    )
    received = result_decoder(list[Line]).decode(data)
    assert [(line, line.model_fields_set) for line in received] == [(line, line.model_fields_set) for line in lines]


def test_error_in_a_result_names_the_position() -> None:
    plain: list[Any] = [{"item": "a", "count": 1, "sizes": {}} for _ in range(9)]
    plain[5]["sizes"] = {"1": [2, 3]}
    with pytest.raises(msgspec.ValidationError, match=r"got `int` - at `\$\[5\].sizes\[...\]\[1\]`"):
        result_decoder(list[Line]).decode(msgspec.json.encode(plain))


@pytest.mark.parametrize("position", range(3))
def test_violation_in_one_record_among_many_is_found(position: int) -> None:
    carts = {name: [None, *[Line(item="a", count=2) for _ in range(3)]] for name in "ab"}
    constraints = Constraints({"carts": DeclaredType(dict[str, list[Line | None]])})
    constraints.check({"carts": carts}, dict)
    carts["b"][1 + position].count = 0  # type: ignore[union-attr]
    with pytest.raises(SerializationError, match=r"greater than 0 - at `carts\['b'\]\[...\].count`"):
        constraints.check({"carts": carts}, dict)


class Options(TypedDict):
    line: Line | None


class Pair(NamedTuple):
    number: int
    options: dict[str, Options]


@pytest.mark.parametrize("depth", range(3))
def test_unknown_member_in_one_record_among_many_is_found(depth: int) -> None:
    plain: list[Any] = [[1, {"a": {"line": {"item": "a"}}, "b": {"line": None}}] for _ in range(5)]
    options = plain[3][1]["a"]
    targets: list[Any] = [{}, options, options["line"]]
    targets[depth]["other"] = 1
    assert may_have_unknown([plain], DeclaredType(list[Pair])) == (depth > 0)
