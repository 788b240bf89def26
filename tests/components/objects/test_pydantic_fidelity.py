"""Tests that unset fields, computed fields, decimals and pydantic's hooks keep their meaning or are refused."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import make_dataclass
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, create_model

import quorate
from quorate.objects.model.reflection import object_type_of, result_decoder
from quorate.objects.protocol.repair_messages import decode_exactly
from quorate.objects.worker.repair import client_view
from tests.support.objects.typed_fields import echo, holder, receiver

DIGITS = "1.1234567890123456780"


class Patch(BaseModel):
    plan: str = ""
    id: UUID = Field(default_factory=uuid4, alias="ID")


class StrictPatch(Patch, strict=True, str_to_upper=True, extra="allow"):
    pass


@pytest.mark.parametrize("cls", [Patch, StrictPatch])
def test_field_from_a_factory_keeps_its_value_and_stays_unset(cls: Any) -> None:
    function, sent = receiver(list[cls]), cls(plan="cHJv")
    [[received]], _ = function.decode_arguments(function.encode_arguments({"value": [sent]}), is_task=True)
    assert (received, received.model_fields_set) == (sent, {"plan"})


@pytest.mark.parametrize("cls", [Patch, StrictPatch])
def test_client_cannot_pass_off_a_value_as_unset(cls: Any) -> None:
    forged = {"value": {"plan": "", "ID": (sent := uuid4()), "$defaulted": "plan id"}}
    [received], _ = receiver(cls).decode_arguments(msgspec.json.encode(forged))
    assert (received.id, received.model_fields_set) == (sent, {"id"})
    with pytest.raises(ValueError, match="reserved"):  # A method could forward the dict to a task.
        receiver(cls).encode_arguments(forged)


class Card(BaseModel):
    fee: int

    @pydantic.computed_field
    def total(self) -> Decimal:
        return Decimal(40) + self.fee


def test_computed_field_is_in_the_output_and_not_in_an_argument() -> None:
    data = echo(Card).encode_result(Card(fee=2))
    assert data == b'{"fee":2,"total":"42"}'
    card = result_decoder(Card).decode(data)
    card.fee = 1
    assert card.total == 41
    assert echo(Card).encode_arguments({"value": card}) == b'{"value":{"fee":1}}'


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
def test_task_with_a_stored_model_survives_a_rollback(tmp_path: Path) -> None:
    with release(tmp_path, pan=(str, "")) as (client, cls):
        client.call(cls.put, "k")
    with release(tmp_path, pan=(str, ""), brand=(str, "visa")) as (client, cls):
        client.call(cls.bill, "k")
    with release(tmp_path, pan=(str, "")) as (client, _):
        assert [task.body for task in client.tasks()] == [{"payment": {"pan": "40004242"}}]
