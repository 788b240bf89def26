"""Tests that unset fields, computed fields, decimals and pydantic's hooks keep their meaning or are refused."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import make_dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, SecretStr, create_model

import quorate
from quorate.common.serialization.layout import Change
from quorate.objects.model.reflection import object_type_of, result_decoder
from quorate.objects.model.schema import StateSchema, describe_state, state_differences
from quorate.objects.repair_messages import decode_exactly
from quorate.objects.worker.repair import client_view
from tests.support.objects.typed_fields import echo, holder

DIGITS = "1.1234567890123456780"


class Patch(BaseModel):
    plan: str = ""
    id: UUID = Field(default_factory=uuid4, alias="ID")


class StrictPatch(Patch, strict=True, str_to_upper=True, extra="allow"):
    pass


class PatchWithInit(Patch, extra="forbid"):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


class EncodedPatch(Patch):
    plan: pydantic.Base64Str = ""


@pytest.mark.parametrize("cls", [Patch, StrictPatch, PatchWithInit, EncodedPatch])
def test_field_from_a_factory_keeps_its_value_and_stays_unset(cls: Any) -> None:
    function, sent = echo(list[cls]), cls(plan="cHJv")
    [[received]], _ = function.decode_arguments(function.encode_arguments({"value": [sent]}), is_task=True)
    assert (received, received.model_fields_set) == (sent, {"plan"})


@pytest.mark.parametrize("cls", [Patch, StrictPatch, PatchWithInit, EncodedPatch])
def test_client_cannot_pass_off_a_value_as_unset(cls: Any) -> None:
    forged = {"value": {"plan": "", "ID": (sent := uuid4()), "$defaulted": "plan id"}}
    [received], _ = echo(cls).decode_arguments(msgspec.json.encode(forged))
    assert (received.id, received.model_fields_set) == (sent, {"id"})
    with pytest.raises(ValueError, match="reserved"):  # A method could forward the dict to a task.
        echo(cls).encode_arguments(forged)


def test_custom_init_does_not_drop_the_key_of_a_dict() -> None:
    cls = create_model("Counts", __base__=PatchWithInit, counts=dict[str, int])
    with pytest.raises(msgspec.ValidationError, match="reserved"):
        echo(cls).decode_arguments(b'{"value": {"counts": {"$defaulted": 1}}}')


def test_arguments_that_a_serializer_may_mask_are_hidden() -> None:
    cls = create_model("Iban", number=Annotated[str, pydantic.PlainSerializer(lambda text: text[-2:])])
    assert echo(list[cls]).has_hidden_parameters  # type: ignore[valid-type]
    assert not echo(Patch).has_hidden_parameters


class Card(BaseModel):
    number: SecretStr
    fee: int = Field(0, exclude=True)

    @pydantic.computed_field
    def total(self) -> Decimal:
        return Decimal(self.number.get_secret_value()) + self.fee


@pytest.mark.parametrize("hint", [list[Card], list[Patch | Card], pydantic.RootModel[list[Card]]])
def test_client_has_the_computed_field_of_the_server(hint: Any) -> None:
    sent: Any = Card(number=SecretStr("40"), fee=2)
    result = result_decoder(hint).decode(echo(hint).encode_result(hint([sent])))
    [card] = getattr(result, "root", result)
    assert card.total == card.model_copy(deep=True).model_dump()["total"] == sent.total == 42
    card.fee = 1
    with pytest.raises(ValueError, match="depends on hidden values"):
        _ = card.total


@pytest.mark.parametrize("hook", [pydantic.PlainSerializer(str), pydantic.BeforeValidator(str)])
@pytest.mark.parametrize("define", [echo, holder])
def test_ignored_annotation_is_refused(hook: Any, define: Any) -> None:
    with pytest.raises(TypeError, match="would be ignored"):
        define(list[Annotated[str, hook]])


def test_ignored_decorator_is_refused() -> None:
    namespace = {"_mask": pydantic.field_serializer("pan")(lambda self, value: "*")}
    with pytest.raises(TypeError, match="would be ignored"):
        object_type_of(type("Wallet", (quorate.Object,), namespace))
    with pytest.raises(TypeError, match="would be ignored"):
        echo(make_dataclass("Wallet", [("pan", str)], namespace=namespace))


def test_after_validator_checks_a_result() -> None:
    function = echo(Annotated[str, pydantic.AfterValidator(str.lower)])
    assert function.encode_result("a") == b'"a"'
    with pytest.raises(TypeError, match="would change"):
        function.encode_result("A")


def test_generic_secret_is_refused_with_advice() -> None:
    with pytest.raises(TypeError, match="use SecretStr"):
        holder(pydantic.Secret[int])


class Money(BaseModel):
    amount: Decimal | None = Field(alias="a")
    note: Any = None
    either: Decimal | float = 0.0


@pytest.mark.parametrize(
    ("hint", "text"),
    [
        (Annotated[Decimal, Field(gt=0)], "@"),
        (list[Money], '[{"a": @, "note": @}]'),
        (OrderedDict[str, Decimal], '{"a": @}'),
    ],
)
def test_number_keeps_its_digits_in_an_argument_and_an_edit(hint: Any, text: str) -> None:
    data = f'{{"value": {text.replace("@", DIGITS)}}}'.encode()
    edited = client_view.apply(holder(hint), "k", None, decode_exactly(data)).value
    for value in edited, echo(hint).decode_arguments(data):
        assert repr(Decimal(DIGITS)) in repr(value) and repr(value).count(DIGITS) == 1


def test_long_number_of_uncertain_type_is_refused() -> None:
    with pytest.raises(msgspec.ValidationError, match="as a string"):
        echo(Money).decode_arguments(b'{"value": {"a": 1, "either": %b}}' % DIGITS.encode())


@pytest.mark.parametrize(
    ("old", "new", "change"),
    [
        (Decimal, Decimal | str, Change.RETYPED),
        (list[date], list[date | str], Change.RETYPED),
        (list[int], set[int] | list[int], Change.RETYPED),
        (Decimal, Decimal | int | None, Change.WIDENED),
        (str, Decimal | str, Change.WIDENED),
    ],
)
def test_union_member_that_captures_old_values_is_no_widening(old: Any, new: Any, change: Change) -> None:
    models = [create_model("Plan", price=(hint, ...)) for hint in (old, new)]
    schemas = [StateSchema(describe_state(holder(model)).layout, 1) for model in models]
    assert [item.change for item in state_differences(*schemas)] == [change]


@contextmanager
def release(directory: Path, **fields: Any) -> Iterator[tuple[quorate.Objects, Any]]:
    model = create_model("Payment", **fields)

    def put(self: Any) -> None:
        self.payment = model(pan="40004242")

    def bill(self: Any) -> None:
        self.later(9999).call(type(self).charge, self.key, self.payment)

    def charge(self: Any, payment: Any) -> None: ...

    charge.__annotations__["payment"] = model
    members = {"put": put, "bill": bill, "charge": charge, "payment": None}
    cls = type("Account", (quorate.Object,), {"__annotations__": {"payment": model | None}, **members})
    with quorate.Server(directory, objects=[cls]) as server, quorate.Objects(server.objects) as client:
        yield client, cls


@pytest.mark.integration
def test_task_with_a_stored_model_survives_a_rollback_and_is_hidden_by_a_later_release(tmp_path: Path) -> None:
    with release(tmp_path, pan=(str, "")) as (client, cls):
        client.call(cls.put, "k")
    with release(tmp_path, pan=(str, ""), brand=(str, "visa")) as (client, cls):
        client.call(cls.bill, "k")
    with release(tmp_path, pan=(str, "")) as (client, _):
        assert [task.body for task in client.tasks()] == [{"payment": {"pan": "40004242"}}]
    with release(tmp_path, pan=(str, Field("", exclude=True))) as (client, _):
        assert [task.body for task in client.tasks()] == [None]
