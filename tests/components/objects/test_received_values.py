"""Tests that a received value is a plain instance, and that stored values keep their meaning."""

import enum
from dataclasses import make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import create_model

import quorate
from quorate import EventualObject, crdt
from quorate.client.objects.errors import ProblemBody, error_from_problem
from quorate.objects.model.errors import problem_from_exception
from quorate.objects.model.reflection import object_type_of, result_decoder
from quorate.values.type_codecs import SerializationError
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


@pytest.mark.parametrize(
    "cls",
    [
        create_model("User", __config__={"extra": "forbid"}, name=str),
        make_dataclass("User", [("name", str)]),
        make_dataclass("User", [("name", str)], slots=True),
        pydantic.dataclasses.dataclass(make_dataclass("User", [("name", str)])),
        msgspec.defstruct("User", [("name", str)]),
    ],
)
def test_record_with_an_added_field_is_a_plain_instance(cls: Any) -> None:
    attributes, plain = {**vars(cls)}, {"name": "ann", "phone": "1"}
    for user in read(cls, plain), result_decoder(cls).decode(msgspec.json.encode(plain)):
        assert type(user) is cls and send(user) == store(cls, user) == cls(name="ann")
    assert not cls.__subclasses__()
    assert all(vars(cls)[name] is value for name, value in attributes.items())


def test_record_from_a_crdt_can_be_sent_back() -> None:
    register: Any = crdt.Register
    hints = {"user": register[make_dataclass("User", [("name", str)], frozen=True)]}
    kind: Any = object_type_of(type("Profile", (EventualObject,), {"__annotations__": hints}))
    assert send(kind.from_json("k", b'{"user":{"name":"a","phone":"1"}}').user.value).name == "a"


def test_field_that_a_state_lacks_has_its_default() -> None:
    item = read(create_model("Item", cost=(int, 7)), {})
    assert item.model_dump() == {"cost": 7} and not item.model_fields_set


def test_transforming_constraint_is_enforced() -> None:
    hint = Annotated[str, pydantic.StringConstraints(to_upper=True)]
    assert store(hint, "A") == "A"
    with pytest.raises(SerializationError, match="would change"):
        store(hint, "a")
    with pytest.raises(TypeError, match="would change"):
        echo(hint).encode_result("a")


def test_expired_record_can_move() -> None:
    model: Any = create_model("Hold", until=(pydantic.FutureDatetime, ...))
    body = b'{"value": {"until": "2001-01-01T00:00:00Z"}}'
    with pytest.raises(msgspec.ValidationError, match="future"):
        echo(model).decode_arguments(body)
    hold = model.model_construct(until=datetime(2001, 1, 1, tzinfo=UTC))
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


class ShortOfFunds(quorate.ObjectError):
    """Declares none of its types."""

    def __init__(self, amount: Any, reason: Any) -> None:
        super().__init__(amount, reason)
        self.missing, self.by_kind = amount, {"a": [reason, "card"]}


class Bill(quorate.Object):
    total: Decimal = Decimal("1.50")

    def pay(self) -> None:
        raise ShortOfFunds(self.total, Kind.CARD)


class Visits(EventualObject):
    count: crdt.Counter


@pytest.mark.integration
def test_error_keeps_its_decimals_and_enums() -> None:
    with quorate.Server(objects=[Bill]) as server, quorate.Objects(server.objects) as client:
        with pytest.raises(ShortOfFunds) as caught:
            client.call(Bill.pay, "a")
        expected = ShortOfFunds(Decimal("1.50"), Kind.CARD)
        assert repr([caught.value, vars(caught.value)]) == repr([expected, vars(expected)])


def test_error_with_an_unknown_enum_has_a_note() -> None:
    problem = ProblemBody("object_error", "", "ShortOfFunds", [1, "a"], classes={"args": [None, "shop:Missing"]})
    assert "shop.Missing" in error_from_problem(problem).__notes__[0]


@pytest.mark.integration
def test_object_from_a_fastapi_route_keeps_its_key() -> None:
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    with quorate.Server(objects=[Bill, Visits]) as server, quorate.Objects(server.objects) as client:
        app = FastAPI()
        app.get("/")(lambda: [client.get(Bill, "a"), client.get(Visits, "b")])
        assert TestClient(app).get("/").json() == [{"key": "a", "total": 1.5}, {"key": "b", "count": 0}]


class Rating(pydantic.BaseModel):
    stars: list[int]

    @pydantic.computed_field
    def mean(self) -> float:
        return sum(self.stars) / len(self.stars)


def test_failing_computed_field_fails_only_the_request() -> None:
    kind, rating = holder(Rating), Rating(stars=[])
    with pytest.raises(SerializationError, match="ZeroDivisionError"):
        store(Rating, rating)
    with pytest.raises(ValueError, match="ZeroDivisionError"):  # A later release may have added the field.
        kind.to_json(kind.cls(value=rating))
    assert problem_from_exception(quorate.ObjectError(rating), "rate").code == "object_error"


def test_error_does_not_reveal_a_value_that_a_serializer_masks() -> None:
    model = create_model("Login", pin=Annotated[str, pydantic.PlainSerializer(lambda pin: "*")])
    assert "hunter2" not in repr(problem_from_exception(quorate.ObjectError(model(pin="hunter2")), "log_in"))


@pytest.mark.filterwarnings("ignore:deprecated")
def test_field_may_be_deprecated() -> None:
    model = create_model("Item", code=(int, pydantic.Field(deprecated=True)))
    assert store(model, send(model(code=1))) == read(model, {"code": 1}) == model(code=1)


def test_enum_value_must_belong_to_a_member() -> None:
    class Role(enum.Enum):
        ADMIN = "admin"

    fields: Any = {"main": (Role | None, None), "others": (list[Role], [Role.ADMIN])}
    model = create_model("User", __config__={"use_enum_values": True}, **fields)
    assert echo(model).encode_result(store(model, model(main="admin"))) == b'{"main":"admin","others":["admin"]}'
    with pytest.raises(SerializationError, match=r"not a valid .*Role"):
        store(model, model.model_construct(main="guest"))


def test_default_tag_is_sent_even_if_it_has_several_values() -> None:
    class Cat(pydantic.BaseModel):
        kind: Literal["cat"]

    class Lizard(pydantic.BaseModel):
        kind: Literal["lizard", "reptile"] = "lizard"

    class Owner(pydantic.BaseModel):
        pet: Cat | Lizard = pydantic.Field(discriminator="kind")

    owner = Owner(pet=Lizard())
    assert send(owner) == owner


def test_strict_argument_refuses_a_named_zone() -> None:
    model = create_model("Slot", __config__={"strict": True}, at=datetime)
    with pytest.raises(ValueError, match="use UTC"):
        send(model(at=datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))))
