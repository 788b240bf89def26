"""Tests for single rules about values. `test_value_paths` checks all paths with generated types."""

from __future__ import annotations

import enum
import json
from collections import defaultdict
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypedDict, cast
from zoneinfo import ZoneInfo

import annotated_types
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, SecretStr

import quorate
from quorate import crdt
from quorate.objects.model.loader import UserCode
from quorate.objects.model.reflection import object_type_of, result_decoder
from quorate.values.models import annotate
from quorate.values.object_codecs import MAX_JSON_DEPTH
from quorate.values.type_codecs import SerializationError
from tests.support.objects.typed_fields import echo, holder

NOON = datetime(2027, 3, 27, 12, tzinfo=ZoneInfo("Europe/Berlin"))


def stored(hint: Any, value: Any) -> Any:
    object_type = holder(hint, allow_read=False)
    return object_type.encode_state(object_type.cls(value=value))


def nested(depth: int) -> Any:
    return {"a": nested(depth - 1)} if depth else "leaf"


def test_equal_sets_have_equal_bytes() -> None:
    first, second = {0, 8}, {8, 0}
    model = pydantic.create_model("Tags", tags=(set[int], ...))
    assert [*first] != [*second]
    assert stored(set[int], first) == stored(set[int], second)
    assert echo(set[int]).encode_arguments({"value": second}) == b'{"value":[0,8]}'
    assert echo(model).encode_result(model(tags=second)) == b'{"tags":[0,8]}'


@pytest.mark.parametrize("version", [1, 2])
def test_values_after_a_set_stay_shared(version: int) -> None:
    hint, tags = tuple[frozenset[tuple[int, int]], set[str], set[str]], {"a"}
    value = frozenset({(1, 2), (3, 4)}), tags, tags
    loaded = holder(hint, version=version).decode_state("k", 1, stored(hint, value)).value
    assert loaded == value and loaded[1] is loaded[2]


def test_deepest_json_value_can_be_migrated() -> None:
    value = nested(MAX_JSON_DEPTH)
    assert holder(Any, version=2).decode_state("k", 1, stored(quorate.JsonValue, value)).value == value
    with pytest.raises(SerializationError, match="levels deep"):
        stored(Any, [value])


class Slot(NamedTuple):
    start: datetime
    price: Decimal


class Plan(TypedDict):
    slots: dict[datetime, Slot]


class Agenda(BaseModel):
    times: dict[datetime, pydantic.AwareDatetime]


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Plan, {"slots": {NOON: Slot(NOON, Decimal(1))}}),
        (Agenda, Agenda(times={NOON: NOON})),
        (pydantic.AwareDatetime, NOON),
        (defaultdict[str, list[datetime]], defaultdict(list, a=[NOON])),
    ],
)
def test_time_zone_survives_json(hint: Any, value: Any) -> None:
    function = echo(hint)
    [argument], _ = function.decode_arguments(function.encode_arguments({"value": value}))
    assert repr(argument) == repr(result_decoder(hint).decode(function.encode_result(value))) == repr(value)


def test_offset_decides_the_instant_and_the_zone_must_exist() -> None:
    decode = echo(Slot).decode_arguments
    [slot], _ = decode(b'{"value": ["2027-03-27T11:00:00Z[Europe/Berlin]", 0.10000000000000000001]}')
    assert repr(slot) == repr(Slot(NOON, Decimal("0.10000000000000000001")))
    with pytest.raises(msgspec.ValidationError, match="Unknown time zone"):
        decode(b'{"value": ["2027-03-27T11:00:00Z[Europe/Atlantis]", 1]}')


def test_whole_float_for_an_integer_leaves_json_values_alone() -> None:
    assert repr(echo(tuple[int, Any]).decode_arguments(b'{"value": [3.0, 3.0]}')[0][0]) == "(3, 3.0)"


class Payment(BaseModel):
    currency: str = Field("USD", alias="currencyCode")


@dataclass
class Note:
    text: str = ""


class Lenient(BaseModel, extra="ignore"):
    payment: Payment = Payment.model_construct()
    note: Note | None = None


def test_extra_applies_only_to_the_model_that_sets_it() -> None:
    decode = echo(Lenient).decode_arguments
    decode(b'{"value": {"payment": {}, "other": 1}}')
    for name in "other", "currency":
        with pytest.raises(msgspec.ValidationError, match=rf"\$\.value\.payment\.{name}"):
            decode(json.dumps({"value": {"payment": {name: "JPY"}}}).encode())
    with pytest.raises(msgspec.ValidationError, match=r"note\.other"):
        decode(b'{"value": {"note": {"other": 1}}}')
    assert Payment.model_validate({"other": 1}).currency == "USD", "the user's class is unchanged"


@pytest.mark.parametrize("hint", [Payment, make_dataclass("Payment", [("currencyCode", str, "USD")])])
def test_client_does_not_use_the_default_for_a_renamed_field_of_a_result(hint: Any) -> None:
    decode = result_decoder(hint).decode
    assert decode(b'{"currencyCode": "USD", "added": 1}') == hint()
    with pytest.raises(msgspec.ValidationError, match="renamed"):
        decode(b'{"code": "JPY"}')


def positive(number: int) -> int:
    assert number > 0
    return number


@pytest.mark.parametrize(
    ("hint", "valid", "invalid"),
    [
        (Annotated[int, msgspec.Meta(gt=0)], 1, 0),
        (Annotated[int | None, Field(gt=0)], None, 0),
        (Annotated[int, pydantic.AfterValidator(positive)], 1, 0),
        (pydantic.conint(gt=0), 1, 0),
        (pydantic.constr(pattern="^a"), "a", "b"),
        (Annotated[Decimal, Field(decimal_places=2)], Decimal("0.01"), Decimal("0.001")),
        (Annotated[set[int], Field(max_length=1)], {1}, {1, 2}),
        (Annotated[SecretStr, Field(min_length=2)], SecretStr("ab"), SecretStr("a")),
        (dict[pydantic.PositiveInt, int], {1: 0}, {0: 1}),
        (pydantic.AwareDatetime, NOON, NOON.replace(tzinfo=None)),
    ],
)
def test_only_a_new_violation_is_refused(hint: Any, valid: Any, invalid: Any) -> None:
    object_type, previous = holder(list[hint], allow_read=False), stored(list[hint], [invalid])
    object_type.check_changes(object_type.cls(value=[valid, invalid]), previous)
    with pytest.raises(SerializationError, match=r"at `value\["):
        object_type.check_changes(object_type.cls(value=[invalid, invalid]), previous)


class Initialized(BaseModel):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


@dataclass
class Document:
    content: pydantic.JsonValue


def test_definitions_that_would_change_or_ignore_something_are_refused() -> None:
    with pytest.raises(TypeError, match="would ignore unknown fields"):
        echo(Initialized)
    with pytest.raises(TypeError, match="use two fields"):
        holder(Any | Decimal)
    with pytest.raises(TypeError, match=r"use quorate\.JsonValue"):
        UserCode([holder(Document).cls])
    with pytest.raises(TypeError, match="a single type"):
        UserCode([holder(dict[int | str, int]).cls])
    fields = {"count": crdt.Register[pydantic.PositiveInt]}
    with pytest.raises(TypeError, match=r"use msgspec\.Meta"):
        object_type_of(type("Cart", (quorate.EventualObject,), {"__annotations__": fields}))


class Unserved(quorate.Object):
    count: int = 0

    def add(self) -> None:
        self.count += 1


@quorate.transaction
async def unserved(t: quorate.Transaction) -> None: ...


class Meeting(quorate.Object, indexes=["start"]):
    start: datetime | None = None

    def move(self, start: datetime) -> None:
        self.start = start
        self.later().post("https://example.com/", [start, Agenda(times={start: start})])


@quorate.transaction
async def use(t: quorate.Transaction, how: str) -> None:
    if how == "get":
        (await t.get(Unserved, "a")).add()
    elif how == "create":
        await t.create(Unserved)
    elif how == "namesake":
        await t.create(type("Meeting", (Unserved,), {}))
    elif how == "call":
        t.later().call(Unserved.add, "a")
    else:
        t.later().run(unserved)


@pytest.mark.integration
def test_code_that_is_not_served_cannot_be_stored_or_scheduled() -> None:
    with quorate.Server(objects=[Meeting, use]) as server, quorate.Objects(server.objects) as client:
        for how in "get", "create", "namesake", "call", "run":
            with pytest.raises(quorate.CallFailed, match="is not served"):
                client.run(use, how)


@pytest.mark.integration
def test_time_with_a_zone_is_indexed_and_posted_as_an_instant() -> None:
    with quorate.Server(objects=[Meeting]) as server, quorate.Objects(server.objects) as client:
        client.call(Meeting.move, "a", NOON)
        [found] = client.list(Meeting, where={"start": NOON.astimezone(ZoneInfo("Asia/Tokyo"))})
        assert repr(found.start) == repr(NOON)
        server.advance_time(0)
        text = NOON.isoformat()
        assert server.outbound.requests[0].body == [text, {"times": {text: text}}]


def read(hint: Any, value: Any) -> Any:
    """Return what a client reads after a value was stored."""
    object_type = holder(hint)
    return object_type.from_json("k", object_type.to_json(object_type.decode_state("k", 1, stored(hint, value)))).value


class Size(enum.StrEnum):
    LARGE = "large"


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (date, NOON),
        (date | None, NOON),
        (dict[date, int], {NOON: 1}),
        (int, True),
        (list[float | None], [True]),
        (Literal["small"], Size.LARGE),
        (tuple[int, int], Slot(NOON, Decimal(1))),
        (Note, {"text": "a", "other": 1}),
        (Payment, {"currencyCode": "JPY", "other": 1}),
    ],
)
def test_value_that_only_resembles_its_type_is_refused(hint: Any, value: Any) -> None:
    function = echo(hint)
    with pytest.raises(SerializationError):
        stored(hint, value)
    with pytest.raises(TypeError, match="does not match"):
        function.encode_result(value)
    with pytest.raises(msgspec.ValidationError):
        function.decode_arguments(function.encode_arguments({"value": value}))


class Invoice(quorate.Object):
    reminders: int = 0

    def remind(self, day: date, count: int) -> None: ...

    def plan(self, mistake: str) -> None:
        self.reminders += 1
        self.later(60).call(Invoice.remind, "a", NOON if mistake == "day" else NOON.date(), mistake == "count" or 1)


@pytest.mark.integration
def test_invalid_argument_of_a_task_fails_the_call_that_schedules_it() -> None:
    with quorate.Server(objects=[Invoice]) as server, quorate.Objects(server.objects) as client:
        for mistake in "day", "count":
            with pytest.raises(quorate.CallFailed, match="remind has invalid arguments"):
                client.call(Invoice.plan, "a", mistake)
        client.call(Invoice.plan, "a", "")
        assert client.get(Invoice, "a").reminders == 1


def test_old_pydantic_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pydantic, "VERSION", "2.9.2")
    with pytest.raises(TypeError, match=r"2\.9\.2 is installed"):
        holder(pydantic.create_model("Item"))


@pytest.mark.parametrize(
    "validator", [pydantic.AfterValidator(positive), pydantic.PlainValidator(positive), annotated_types.Predicate(bool)]
)
def test_validators_do_not_keep_clients_from_reading(validator: Any) -> None:
    model = pydantic.create_model("Item", count=annotate(int, [validator]))
    assert read(model, model.model_construct(count=0)).count == 0


@pytest.mark.parametrize(
    "constraint", [msgspec.Meta(gt=0), annotated_types.Gt(0), Field(gt=0), annotated_types.Not(lambda count: count < 1)]
)
def test_constraint_applies_to_new_values_and_never_to_reads(constraint: Any) -> None:
    count, new_type, typed_dict = annotate(int, [constraint]), cast(Any, NewType), cast(Any, TypedDict)
    line, named = make_dataclass("Line", [("count", count)]), new_type("Count", count)
    for hint, value in (count, 0), (named, 0), (line, line(0)):
        object_type = holder(hint)
        with pytest.raises(SerializationError):
            object_type.check_changes(object_type.cls(value=value), None)
        assert read(hint, value) == value
    for hint in count, named:
        with pytest.raises(msgspec.ValidationError):
            echo(hint).decode_arguments(b'{"value":0}')
    for hint in line, typed_dict("Line", {"count": count}):
        with pytest.raises((msgspec.ValidationError, TypeError), match=r">= 1|cannot validate"):
            echo(hint).decode_arguments(b'{"value":{"count":0}}')


def test_constraint_that_nothing_would_enforce_is_refused() -> None:
    for hint in Annotated[datetime, annotated_types.Timezone(...)], Annotated[Decimal, msgspec.Meta(gt=0)]:
        for define in holder, echo:
            with pytest.raises(TypeError, match="use pydantic"):
                define(hint)


class Rate(enum.Enum):
    REDUCED = Decimal("0.07")


def test_client_reads_an_enum_of_decimals() -> None:
    model = pydantic.create_model("Item", value=Rate)
    assert read(model, model(value=Rate.REDUCED)).value is Rate.REDUCED


def test_binary_data_in_a_model_needs_base64() -> None:
    model = pydantic.create_model("Item", data=bytes)
    object_type = holder(model)
    with pytest.raises(SerializationError, match="base64"):
        object_type.check_changes(object_type.cls(value=model(data=b"\xff")), None)
    settings: Any = {"ser_json_bytes": "base64", "val_json_bytes": "base64"}
    model = pydantic.create_model("Item", data=bytes, __config__=settings)
    function, item = echo(model), model(data=b"\xff\xfe")
    assert read(model, item) == function.decode_arguments(function.encode_arguments({"value": item}))[0][0] == item


def test_read_includes_the_defaults_that_an_argument_omitted() -> None:
    [note], _ = echo(Note).decode_arguments(b'{"value":{}}')
    object_type = holder(Note)
    assert object_type.to_json(object_type.cls(value=note)) == b'{"value":{"text":""}}'


def test_one_time_zone_among_many_records_is_kept() -> None:
    line: Any = make_dataclass("Line", [("at", datetime | None)])
    lines = [line(NOON.astimezone(UTC)), line(None), line(NOON)]
    assert repr(read(list[line], lines)) == repr(lines)


class NamedPayment(Payment, populate_by_name=True): ...


def test_name_in_place_of_an_alias_is_refused_unless_the_model_allows_it() -> None:
    data = b'{"value":{"currency":"JPY"}}'
    assert echo(NamedPayment).decode_arguments(data)[0][0].currency == "JPY"
    assert vars(echo(Payment).decode_arguments(b'{"value":{}}')[0][0]) == {"currency": "USD"}
    for hint, refused in (Payment, data), (NamedPayment, b'{"value":{"currency":"JPY","currencyCode":"USD"}}'):
        with pytest.raises(msgspec.ValidationError, match=r"value\.currency"):
            echo(hint).decode_arguments(refused)
