"""Tests which changes to user code are accepted, and what the message for a refused one says."""

from __future__ import annotations

import textwrap
from pathlib import Path

import pytest

from quorate.objects.model.loader import load
from quorate.objects.model.schema import incompatible_changes, parse_schema
from quorate.objects.protocol.schema_parts import SchemaPart
from tests.support.objects.releases import load_source, refusal

SOURCE = """
import typing
class Reason(enum.Enum):
    LATE = "late"
class Address(pydantic.BaseModel):
    city: str = ""
class Extra(TypedDict):
    note: str
class Item(msgspec.Struct):
    sku: str = ""
@dataclass
class Refund:
    amount: int = 0
    reason: Reason = Reason.LATE
    items: list[Item] = field(default_factory=list)
class Order(quorate.Object):
    total: int = 0
    def ship(self, to: Address | None, express: bool = False) -> int:
        return 1
    def _refund(self, refund: Refund, extra: Extra) -> None: ...
    def _helper(self, untyped): ...
    def _other_helper(self, a: typing.Callable[[int], str], b: list[typing.Annotated[int, []]], c: type[Item]): ...
@quorate.transaction
async def _settle(t: quorate.Transaction, day: int) -> None: ...
"""


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("amount", "cents", "Refund.amount: int was removed"),
        ("sku", "code", "Item.sku: str was removed"),
        ("msgspec.Struct", "msgspec.Struct, rename='upper'", "Item.sku changed from str to str named SKU"),
        ("city", "town", "Address.city: str was removed"),
        ('city: str = ""', 'city: str = pydantic.Field("", alias="c")', "Address.city changed from str to str named c"),
        ("note", "text", "Extra.note: str was removed"),
        ('"late"', '"delayed"', 'Reason.LATE changed from "late" to "delayed"'),
        ("express: bool", "fast: bool", "express: bool was removed"),
        ("day: int", "day: str", "day changed from int to str"),
        ("day: int", "day: int, year: int", "year: int is new and has no default"),
        ("Address | None", "Address", "to changed from Address | None to Address"),
        ("def ship", "def send", "def ship(self, to: Address | None, express: bool = False) -> None:"),
        ("def _refund", "def _repay", "call Order._refund, which was removed"),
        ("def _settle", "def _close", "async def _settle(t: quorate.Transaction, day: int) -> None:"),
        ("Order(", "Sale(", "The class Order was removed"),
        ("    sku", "    id: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)\n    sku", "a constant default"),
        ("Refund", "Repayment", ""),
        ("Address", "Place", ""),
        ("day: int", "day: float | None, year: int = 0", ""),
        ("express: bool = False", "express: bool", ""),
        ('"late"', '"late"\n    LOST = "lost"', ""),
        ("-> int", "-> str", ""),
        ("def _helper", "def _renamed", ""),
    ],
)
def test_changes_that_affect_tasks(old: str, new: str, message: str) -> None:
    found = refusal(SOURCE, SOURCE.replace(old, new))
    assert message in found and bool(found) == bool(message)


def test_only_the_changed_function_is_incompatible() -> None:
    old, new = (load_source(source).schema for source in (SOURCE, SOURCE.replace("amount", "cents")))
    assert [change.part for change in incompatible_changes([old], new)] == [SchemaPart(1, "order/_refund")]


def test_code_in_the_message_is_accepted() -> None:
    changed = SOURCE.replace("amount", "cents")
    lines = [line[4:] for line in refusal(SOURCE, changed).partition("another name:\n")[2].splitlines()[:-1]]
    *classes, signature, body = lines
    fixed = changed.replace("def _refund", "def _repay").replace(
        "    def _helper", f"    {signature}\n    {body}\n    def _h"
    )
    assert not refusal(SOURCE, "\n".join(classes) + fixed)


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("return 1", "return 2", True),
        ("total: int = 0", "total: int = 5", True),
        ("Address | None", "Optional[Address]", True),
        ("-> int", "-> str", False),
        ("_refund", "_repay", False),
    ],
)
def test_digest_covers_only_the_structure(old: str, new: str, is_same: bool) -> None:
    before, after = load_source(SOURCE), load_source(SOURCE.replace(old, new))
    assert (before.schema.digest == after.schema.digest) == is_same
    assert parse_schema(after.catalogue.schema) == after.schema


STATE = """
def make_day(): return datetime.date.today()
@dataclass
class Stamp:
    day: datetime.date = field(default_factory=make_day)
{base}
    count: int
    {added}
class Box(quorate.Object):
    lines: list[Line] = []
"""


@pytest.mark.parametrize(
    ("base", "factory"), [("@dataclass\nclass Line:", "field"), ("class Line(pydantic.BaseModel):", "pydantic.Field")]
)
@pytest.mark.parametrize(
    ("hint", "function", "is_refused"),
    [
        ("uuid.UUID", "uuid.uuid4", True),
        ("datetime.date", "datetime.date.today", True),
        ("int", "lambda: datetime.datetime.now().year", True),
        ("int", "iter(range(99)).__next__", True),
        ("Stamp", "Stamp", True),
        ("list[int]", "list", False),
        ("list[datetime.date]", "lambda: [datetime.date(2020, 1, 1)]", False),
    ],
)
def test_added_field_needs_a_constant_default(
    base: str, factory: str, hint: str, function: str, is_refused: bool
) -> None:
    new = STATE.format(base=base, added=f"added: {hint} = {factory}(default_factory={function})")
    found = refusal(STATE.format(base=base, added=""), new)
    assert ("give it a constant default such as None" in found) if is_refused else not found
    assert not refusal(new, new.replace("lines:", "other: int = 0\n    lines:")), "stored values have the field"


def test_default_that_is_computed_at_import_is_not_a_constant(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    schemas = []
    for index, field in enumerate(["", "opens: time = time(9)", "created: datetime = datetime.now()"]):
        file = tmp_path / f"release_with_import_time_{index}.py"
        source = f"""
            import quorate
            from datetime import datetime, time
            class Box(quorate.Object):
                items: int = 0
                {field}
        """
        file.write_text(textwrap.dedent(source))
        schemas.append(load(file).schema)
    assert not incompatible_changes(schemas[:1], schemas[1])
    assert "created: datetime is new, and its default" in incompatible_changes(schemas[:1], schemas[2])[0].message


def test_subclasses_of_stored_classes_are_checked() -> None:
    old = STATE.format(base="@dataclass\nclass Line:", added="\n@dataclass\nclass Gift(Line):\n    card: str = ''")
    assert "Gift.card: str was removed" in refusal(old, old.replace("card", "text"))
    assert "Gift was removed" in refusal(old, old.replace("Gift", "Present"))


def test_field_added_to_an_eventual_value_can_be_rolled_back_but_keeps_its_default() -> None:
    old = "@dataclass(frozen=True)\nclass Line:\n    a: int = 0\n"
    old += "class Box(quorate.EventualObject):\n    x: crdt.Set[Line]"
    new = old.replace("= 0", "= 0\n    b: int = 1")
    assert not refusal(old, new, old)
    assert not refusal(old, old.replace("= 0", "= 2"))
    assert "Line.b has another default" in refusal(old, new, new.replace("= 1", "= 2"))
