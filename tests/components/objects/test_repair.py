"""Tests how a worker shows an object, and which state it computes for an edit or an import."""

import dataclasses
import enum
from collections import defaultdict
from collections.abc import Callable
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, Field, SecretStr, field_validator

import quorate
from quorate.objects.model.reflection import object_type_of
from quorate.objects.protocol.messages import CallBatch, ObjectName
from quorate.objects.protocol.repair_messages import RepairResult, RepairWork
from quorate.objects.worker.repair.records import run_repair


class Card(BaseModel, frozen=True):
    """Has an alias, a validator and a secret."""

    label: str = Field(alias="Label")
    pin: SecretStr = SecretStr("default")

    @field_validator("label")
    @classmethod
    def check_label(cls, label: str) -> str:
        assert label, "the label is empty"
        return label


class Wallet(quorate.Object, allow_read=False):
    """Hides values at several depths."""

    owner: str = ""
    token: SecretStr | None = None
    cards: dict[str, list[Card]] = {}  # noqa: RUF012


class Color(enum.Enum):
    """An enum."""

    RED = "red"


@dataclasses.dataclass
class Line:
    """A record with its own check."""

    count: int

    def __post_init__(self) -> None:
        assert self.count, "the count is zero"


@dataclasses.dataclass
class Gift(Line):
    """A subclass that only its name identifies."""


class Event(BaseModel):
    """Has the same special types inside a model."""

    at: datetime
    tags: set[int]


class Order(quorate.Object):
    """Has the types whose JSON does not tell them apart."""

    cents: Annotated[int, msgspec.Meta(ge=0)]
    tags: set[str]
    extra: quorate.JsonValue
    at: datetime
    prices: dict[int, Decimal]
    lines: list[Line]
    pair: tuple[bytes, Color]
    event: Event
    _note: str


def card(label: str, number: int) -> Card:
    return Card(Label=label, pin=SecretStr(f"pin{number}"))


AT = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
WALLET = Wallet(token=SecretStr("t0ken"), cards={"eu": [card("a", 1), card("b", 2)]})
ORDER = Order(
    cents=1,
    tags={"x", "y"},
    extra={"$base64": [1, 1.0, True, None, 10**30]},
    at=AT,
    prices={7: Decimal("1.50")},
    lines=[Line(1), Gift(2)],
    pair=(b"\xff", Color.RED),
    event=Event(at=AT, tags={8, 0}),
    _note="private",
)


def edit(
    instance: Any, change: Callable[[Any], object], *, stored: bool = False, exists: bool = True, revision: int = 1
) -> Any:
    """Show an object, change the JSON and apply it. Return the new instance, a refusal, or None if nothing changed."""
    object_type = object_type_of(type(instance))

    def run(state: bytes | None, work: RepairWork) -> RepairResult:
        batch = CallBatch(1, ObjectName(object_type.name, "k"), int(bool(state)), state, (work.as_operation(),))
        return msgspec.json.decode(
            run_repair(object_type, object_type.formats, batch).results[0].value, type=RepairResult
        )

    state = object_type.encode_state(instance)
    record = run(state, RepairWork(stored)).current
    assert record is not None and not record.error
    change(record.state)
    record = msgspec.structs.replace(record, revision=revision)
    result = run(state if exists else None, RepairWork(stored, record))
    if result.state is None:
        return result.refusal or None
    assert run(result.state, RepairWork(stored, record)).state is None, "a repetition must change nothing"
    return object_type.decode_state("k", 2, result.state)


@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize("instance", [WALLET, ORDER])
def test_an_unedited_record_changes_nothing(instance: Any, stored: bool) -> None:
    assert edit(instance, lambda state: None, stored=stored) is None


def test_an_import_restores_every_type() -> None:
    encode = object_type_of(Order).encode_state
    assert encode(edit(ORDER, lambda state: None, exists=False)) == encode(ORDER)


@pytest.mark.parametrize("stored", [False, True])
def test_edited_values_keep_their_types(stored: bool) -> None:
    def change(state: Any) -> None:
        state["tags"].append("a")
        state["lines"][1]["count"] = 3
        state["at"] = state["event"]["at"] = state["at"].replace(":30", ":31")

    order = edit(ORDER, change, stored=stored)
    assert (order.tags, order.lines) == ({"a", "x", "y"}, [Line(1), Gift(3)])
    assert repr(order.at) == repr(order.event.at) == repr(AT.replace(minute=31))


@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"cents": -1}, ">= 0"),
        ({"cents": "1"}, "int"),
        ({"cent": 1}, "no field `cent`"),
        ({"lines": [{"count": 0}, {"count": 2}]}, "count is zero"),
        ({"lines": [{"count": 1, "typo": 1}, {"count": 2}]}, "typo"),
    ],
)
def test_invalid_values_are_refused(fields: dict[str, Any], reason: str, stored: bool) -> None:
    assert reason in edit(ORDER, lambda state: state.update(fields), stored=stored)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda cards: cards[1].update(Label="c"), [card("a", 1), card("c", 2)]),
        (lambda cards: cards.reverse(), [card("b", 2), card("a", 1)]),
        (lambda cards: cards.pop(0), [card("b", 2)]),
        (lambda cards: cards[0].update(pin="new"), [Card(Label="a", pin=SecretStr("new")), card("b", 2)]),
    ],
)
def test_hidden_values_stay_with_their_items(change: Callable[[Any], object], expected: list[Card]) -> None:
    assert vars(edit(WALLET, lambda state: change(state["cards"]["eu"]))) == vars(WALLET) | {"cards": {"eu": expected}}


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda state: state["cards"].update(us=state["cards"]["eu"]), "is a secret"),
        (lambda state: [each.update(Label="c") for each in state["cards"]["eu"]], "is a secret"),
        (lambda state: state["cards"]["eu"][0].pop("pin"), "pin` is missing"),
        (lambda state: state["cards"]["eu"][0].update(risk=9), "risk` is not a field"),
        (lambda state: state["cards"]["eu"][0].update(Label=""), "label is empty"),
        (lambda state: state.update(token=""), "is a secret"),
    ],
)
def test_hidden_values_are_never_guessed(change: Callable[[Any], object], reason: str) -> None:
    assert reason in edit(WALLET, change)


@pytest.mark.parametrize("field", ["token", "cards"])
def test_an_object_is_not_created_without_its_hidden_values(field: str) -> None:
    wallet = Wallet(**{field: getattr(WALLET, field)})
    assert "no stored value" in edit(wallet, lambda state: None, exists=False)
    assert "is missing" in edit(wallet, lambda state: state.pop(field), exists=False)
    assert vars(edit(wallet, lambda state: None, exists=False, stored=True)) == vars(wallet)


def test_the_stored_view_changes_hidden_values_but_refuses_masks() -> None:
    assert edit(WALLET, lambda state: state["cards"]["eu"][0].update(pin="pin9"), stored=True).cards["eu"][0] == card(
        "a", 9
    )
    assert "masked" in edit(WALLET, lambda state: state.update(token="*" * 10), stored=True)


def test_an_outdated_item_does_not_get_the_secret_of_its_successor() -> None:
    assert "is a secret" in edit(WALLET, lambda state: state["cards"]["eu"][0].update(Label="c"), revision=0)
    assert edit(WALLET, lambda state: state["cards"]["eu"].pop(0), revision=0).cards == {"eu": [card("b", 2)]}


@dataclasses.dataclass
class Money:
    """Has a default that must not replace a stored value."""

    cents: int
    currency: str = "USD"


class Till(quorate.Object):
    """Has values that their JSON does not determine."""

    price: Money = Money(5, "JPY")
    sales: list[Money] = [Money(1, "JPY")]  # noqa: RUF012
    counts: dict[str, int] = defaultdict(int)  # noqa: RUF012


@pytest.mark.parametrize("stored", [False, True])
def test_an_omitted_member_does_not_reset_its_value(stored: bool) -> None:
    assert "price.currency` is missing" in edit(Till(), lambda state: state.update(price={"cents": 6}), stored=stored)
    assert "[0].currency` is missing" in edit(Till(), lambda state: state.update(sales=[{"cents": 6}]), stored=stored)
    assert edit(Till(), lambda state: state["sales"].insert(0, {"cents": 6}), stored=stored).sales[0] == Money(6)


@pytest.mark.parametrize("exists", [False, True])
def test_a_defaultdict_keeps_its_factory(exists: bool) -> None:
    counts = edit(Till(), lambda state: state.update(counts={"a": 2}), exists=exists).counts
    assert (counts["a"], counts["new"]) == (2, 0)
