"""Tests that incomplete copies cannot overwrite data, and that stored values keep their meaning."""

import copy
import enum
import pickle
from dataclasses import dataclass, make_dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, TypedDict

import msgspec
import pydantic
import pytest
from pydantic import Field, create_model

from quorate import EventualObject, crdt
from quorate.client.objects.results import check_complete
from quorate.common.serialization.type_codecs import SerializationError
from quorate.objects.model.reflection import object_type_of, result_decoder
from tests.support.objects.typed_fields import echo, holder


def read(hint: Any, plain: Any) -> Any:
    return holder(hint).from_json("k", msgspec.json.encode({"value": plain})).value


def send(value: Any) -> Any:
    function = echo(type(value))
    return function.decode_arguments(function.encode_arguments({"value": value}))[0][0]


def store(hint: Any, value: Any) -> Any:
    kind = holder(hint)
    data = kind.encode_state(instance := kind.create("k", {"value": value}))
    kind.check_changes(instance, None)
    return kind.decode_state("k", 1, data).value


def test_serialized_field_must_be_assigned() -> None:
    hint: Any = Annotated[str, pydantic.PlainSerializer(lambda value: "*")]
    model = create_model("Coupon", code=(hint, ...))
    coupon = read(model, {"code": "*"})
    with pytest.raises(ValueError, match="written by a serializer"):
        send(coupon)
    assert send(coupon.model_copy(update={"code": "new"})).code == "new"


UPPER_CASE: Any = Annotated[str, pydantic.PlainSerializer(lambda value: value.upper())]


class Voucher(pydantic.BaseModel):
    code: UPPER_CASE
    uses: int


class CheckedVoucher(Voucher, validate_assignment=True):
    pass


def test_serialized_field_of_a_copy_counts_as_set() -> None:
    plain = {"code": "A", "uses": 1}
    assert read(Voucher, plain).model_dump(exclude_unset=True) == plain


@pytest.mark.parametrize("model", [Voucher, CheckedVoucher])
def test_assignment_releases_only_its_own_field_and_copy(model: Any) -> None:
    original = read(model, {"code": "A", "uses": 1})
    for voucher in (original.model_copy(), copy.deepcopy(original), pickle.loads(pickle.dumps(original)), original):
        voucher.uses = 2
        with pytest.raises(ValueError, match="written by a serializer"):
            send(voucher)
        voucher.code = voucher.code
        assert send(voucher) == model(code="A", uses=2)


def test_refusal_of_a_frozen_copy_suggests_model_copy() -> None:
    voucher = read(create_model("Frozen", __config__={"frozen": True}, code=(UPPER_CASE, ...)), {"code": "A"})
    with pytest.raises(ValueError, match=r"model_copy\(update=\{'code'"):
        send(voucher)
    assert send(voucher.model_copy(update={"code": "b"})).code == "b"


@pytest.mark.parametrize("container", [list, set])
@pytest.mark.parametrize(
    "cls",
    [
        create_model("User", __config__={"frozen": True}, name=(str, ...)),
        make_dataclass("User", [("name", str)], frozen=True),
    ],
)
def test_copy_that_ignored_a_field_is_refused(container: Any, cls: Any) -> None:
    [user] = read(container[cls], [{"name": "ann", "phone": "1"}])
    assert user == send(read(cls, {"name": "ann"}))
    with pytest.raises(ValueError, match="does not declare its field `phone`"):
        send(copy.deepcopy(user))


@pytest.mark.parametrize(
    ("cls", "complete", "extended"),
    [
        (make_dataclass("User", [("name", str)]), {"name": "a"}, {"name": "a", "phone": "1"}),
        (pydantic.dataclasses.dataclass(make_dataclass("User", [("name", str)])), {"name": "a"}, {"name": "a", "b": 1}),
        (make_dataclass("User", [("name", str)], slots=True), {"name": "a"}, {"name": "a", "phone": "1"}),
        (msgspec.defstruct("User", [("name", str)], tag=1), {"type": 1, "name": "a"}, {"name": "a", "phone": "1"}),
        (msgspec.defstruct("User", [("name", str)], tag=1, array_like=True), [1, "a"], [1, "a", "1"]),
    ],
)
def test_only_records_derived_from_an_incomplete_one_are_refused(cls: Any, complete: Any, extended: Any) -> None:
    user = read(cls, extended)
    assert send(read(cls, complete)) == send(cls("a")) == user
    assert (repr(user), msgspec.json.encode(user)) == (repr(cls("a")), msgspec.json.encode(cls("a")))
    change: Any = msgspec.structs.replace if issubclass(cls, msgspec.Struct) else replace
    for derived in (user, copy.copy(user), copy.deepcopy(user), change(user, name="b")):
        with pytest.raises(ValueError, match="does not declare its"):
            echo(cls).encode_arguments({"value": derived})
    assert type(store(cls, cls("a"))) is cls


class Point(msgspec.Struct, frozen=True, order=True, tag=True, gc=False):
    x: int


@dataclass(frozen=True, order=True, slots=True)
class Size:
    x: int


@pytest.mark.parametrize("cls", [Point, Size])
def test_incomplete_record_can_be_compared_hashed_and_pickled(cls: Any) -> None:
    [record] = records = read(set[cls], [{"x": 1, "y": 2}])
    assert cls(1) in records and cls(0) < record < cls(2) and record != cls(2)
    assert msgspec.to_builtins(record) == msgspec.to_builtins(cls(1))
    with pytest.raises(ValueError, match="does not declare its"):
        send(pickle.loads(pickle.dumps(record)))


def test_incomplete_record_keeps_its_identity() -> None:
    methods = {"__hash__": lambda self: id(self), "__eq__": lambda self, other: self is other}
    cls: Any = make_dataclass("Node", [("x", int)], namespace=methods)
    first, second = read(list[cls], [{"x": 1, "y": 2}] * 2)
    assert hash(first) == id(first)
    assert [first == other for other in (first, second)] == [True, False]


def test_incomplete_record_keeps_slots_that_are_not_fields() -> None:
    members = {"__slots__": ("x", "cache"), "__hash__": lambda self: self.cache}
    record = read(make_dataclass("Node", [("x", int)], namespace=members), {"x": 1, "y": 2})
    record.cache = 5
    assert copy.copy(record).cache == hash(record) == 5


def test_incomplete_record_is_refused_inside_a_new_model() -> None:
    box = create_model("Box", size=(Size, ...))(size=read(Size, {"x": 1, "y": 2}))
    assert box.model_dump() == {"size": {"x": 1}}
    with pytest.raises(ValueError, match="does not declare its"):
        send(box)


def test_mark_does_not_run_a_subclass_hook() -> None:
    cls = make_dataclass("User", [("name", str)], namespace={"__init_subclass__": lambda cls: pytest.fail("called")})
    with pytest.raises(ValueError, match="does not declare its"):
        send(replace(read(cls, {"name": "a", "phone": "1"})))


def test_record_from_a_crdt_is_refused_once_it_has_ignored_a_field() -> None:
    register: Any = crdt.Register
    hints = {"user": register[make_dataclass("User", [("name", str)], frozen=True)]}
    kind: Any = object_type_of(type("Profile", (EventualObject,), {"__annotations__": hints}))
    send(kind.from_json("k", b'{"user":{"name":"a"}}').user.value)
    with pytest.raises(ValueError, match="does not declare its field `phone`"):
        send(kind.from_json("k", b'{"user":{"name":"a","phone":"1"}}').user.value)


def test_typed_dict_returns_the_fields_that_it_does_not_declare() -> None:
    class User(TypedDict):
        name: str

    data = msgspec.json.encode(stored := {"name": "ann", "phone": "1"})
    check_complete(user := result_decoder(User).decode(data), data)
    assert msgspec.json.decode(echo(User).encode_arguments({"value": user})) == {"value": stored}


@pytest.mark.parametrize("hint", [Annotated[str, Field(exclude=True)], UPPER_CASE])
def test_outbound_request_cannot_reveal_a_field_of_a_pydantic_dataclass(hint: Any) -> None:
    card: Any = pydantic.dataclasses.dataclass(make_dataclass("Card", [("pin", hint)]))
    later = holder(int).cls(value=0).later()
    later.post("https://example.com", create_model("Wallet", card=(card, ...))(card=card("secret")))
    with pytest.raises(TypeError, match=r"Card\.pin"):
        later.post("https://example.com", {"cards": [card("secret")]})


def test_omitted_field_has_no_default() -> None:
    item = read(create_model("Item", cost=(int, 0)), {})
    assert not hasattr(item, "cost")
    with pytest.raises(ValueError, match="would overwrite"):
        send(item)
    item.cost = 2
    assert send(item).cost == 2


@pytest.mark.parametrize("define", [echo, holder])
@pytest.mark.parametrize(
    ("hint", "config"),
    [
        (bytes, {"ser_json_bytes": "hex"}),
        (timedelta, {"ser_json_temporal": "milliseconds"}),
        (set[pydantic.SecretStr], {}),
    ],
)
def test_output_that_would_be_misread_is_refused(define: Any, hint: Any, config: Any) -> None:
    with pytest.raises(TypeError, match=r"misread|use a list"):
        define(create_model("Ticket", __config__=config, field=(hint, ...)))


def test_transforming_constraint_is_enforced() -> None:
    hint = Annotated[str, pydantic.StringConstraints(to_upper=True)]
    assert store(hint, "A") == "A"
    with pytest.raises(SerializationError, match="would change"):
        store(hint, "a")
    with pytest.raises(TypeError, match="would change"):
        echo(hint).encode_result("a")


def test_expired_record_reaches_its_task_and_can_move() -> None:
    model: Any = create_model("Hold", until=(pydantic.FutureDatetime, ...))
    body = b'{"value": {"until": "2001-01-01T00:00:00Z"}}'
    with pytest.raises(msgspec.ValidationError, match="future"):
        echo(model).decode_arguments(body)
    [hold], _ = echo(model).decode_arguments(body, is_task=True)
    kind = holder(dict[str, model])
    previous = kind.encode_state(kind.create("k", {"value": {"open": hold}}))
    kind.check_changes(moved := kind.create("k", {"value": {"past": hold}}), previous)
    hold.until = datetime(2002, 1, 1, tzinfo=UTC)
    with pytest.raises(SerializationError, match="future"):
        kind.check_changes(moved, previous)


class Kind(enum.StrEnum):
    CARD = "card"


def test_literal_may_name_an_enum_member() -> None:
    hint: Any = Literal[Kind.CARD]
    model = create_model("Payment", kind=(hint, Kind.CARD))
    assert store(model, send(model())).kind is read(model, {"kind": "card"}).kind is Kind.CARD


def test_integer_becomes_a_decimal() -> None:
    assert repr(store(list[tuple[Decimal | None, int]], [(0, 0)])) == "[(Decimal('0'), 0)]"
    for inexact in (0.1, True):
        with pytest.raises(SerializationError):
            store(Decimal, inexact)


def test_alias_path_may_have_an_index() -> None:
    model = create_model("Booking", seat=(int, Field(validation_alias=pydantic.AliasPath("seats", 1))))
    assert send(model(seats=[2, 3])).seat == 3
