"""Tests which changes to user code are accepted, and what the message for a refused one says."""

from __future__ import annotations

import pytest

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
        ("-> int", "-> str", "pass the result of Order.ship to a callback"),
        ("def _helper", "def _renamed", ""),
    ],
)
def test_changes_that_affect_tasks(old: str, new: str, message: str) -> None:
    found = refusal(SOURCE, SOURCE.replace(old, new))
    assert message in found and bool(found) == bool(message)


def with_parameter(declaration: str) -> str:
    """Return code whose method takes `A`, which the declaration defines."""
    return f"""
from typing import Annotated
from pydantic import BaseModel, Field
class Cat(BaseModel):
    kind: Literal["cat"]
    name: str
class Dog(Cat):
    is_good: bool = True
class Fish(Cat):
    kind: Literal["fish"]
    fins: int
{declaration}
class Order(quorate.Object):
    def take(self, a: A) -> None: ...
"""


MODEL = "class A(BaseModel):\n    n: "
DATACLASS = "@pydantic.dataclasses.dataclass\nclass A:\n    n: "


@pytest.mark.parametrize(
    ("wide", "narrow"),
    [
        ("A = int", "A = Annotated[int, Field(gt=0)]"),
        ("A = list[int | None]", "A = list[pydantic.PositiveInt | None]"),
        ("A = str", "A = pydantic.constr(max_length=3)"),
        ("A = str", "A = Literal['a']"),
        ("A = datetime.datetime", "A = pydantic.AwareDatetime"),
        ("A = datetime.datetime", "A = Annotated[datetime.datetime, msgspec.Meta(tz=True)]"),
        ("A = Annotated[int, msgspec.Meta(le=9)]", "A = Annotated[int, msgspec.Meta(le=5)]"),
        (MODEL + "int", MODEL + "int = Field(gt=0)"),
        (MODEL + "int | None = Field(ge=0)", MODEL + "pydantic.PositiveInt | None"),
        (MODEL + "str = Field(max_length=10)", MODEL + "str = Field(max_length=9)"),
        (MODEL + "str", MODEL + "str = Field(pattern='^a')"),
        (MODEL + "str", MODEL.replace("BaseModel", "BaseModel, str_max_length=3") + "str"),
        (MODEL.replace("BaseModel", "BaseModel, extra='allow'") + "int", MODEL + "int"),
        (DATACLASS + "int", DATACLASS + "int = Field(gt=0)"),
        ("class A(pydantic.RootModel):\n    root: int", "class A(pydantic.RootModel):\n    root: int = Field(gt=0)"),
        ("A = Fish | Cat", "A = Cat"),
    ],
)
def test_parameter_may_become_wider_but_not_narrower(wide: str, narrow: str) -> None:
    assert "whose parameters have changed" in refusal(with_parameter(wide), with_parameter(narrow))
    assert not refusal(with_parameter(narrow), with_parameter(wide))


def test_new_member_of_a_union_must_not_take_the_arguments_of_an_old_one() -> None:
    with pytest.raises(TypeError, match="cannot tell Dog from Cat"):
        refusal(with_parameter("A = Cat"), with_parameter("A = Dog | Cat"))


def test_message_shows_a_constraint_but_its_code_does_not() -> None:
    old, new = (with_parameter(f"A = Annotated[int, Field(gt={bound})]") for bound in (0, 1))
    assert "a changed from int(gt=0) to int(gt=1)" in refusal(old, new)
    assert "def take(self, a: int)" in refusal(old, new)


def test_constraint_that_is_computed_at_import_keeps_the_digest() -> None:
    source = with_parameter(MODEL + "datetime.datetime = Field(gt=datetime.datetime.now())")
    assert load_source(source).schema.digest == load_source(source).schema.digest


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
@dataclass
class Stamp:
    id: uuid.UUID = field(default_factory=uuid.uuid4)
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
        ("str", "lambda: uuid.uuid4().hex", True),
        ("list[datetime.time]", "lambda: [datetime.time(9), datetime.time(17)]", False),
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


@pytest.mark.parametrize(
    "default", ["uuid.uuid4().node", "field(default_factory=iter(range(99)).__next__)"], ids=["at import", "by chance"]
)
def test_processes_that_see_different_defaults_share_a_registered_schema(default: str) -> None:
    source = STATE + "    def put(self, line: Line) -> Line: ...\n"
    first, second = (
        load_source(source.format(base="@dataclass\nclass Line:", added=f"added: int = {each}")).schema
        for each in ("1", default)
    )
    assert first.number_in([second]) == second.number_in([first]) == 1


def with_field(declaration: str, version: int = 1) -> str:
    """Return a class with a field of the type `A`, which the declaration defines."""
    return f"{declaration}\nclass Box(quorate.Object, version={version}):\n    a: list[A] = []\n"


POINT = "class A(NamedTuple):\n    {}: int\n    {}: int"
PETS = "class Cat(pydantic.BaseModel):\n    name: str\nclass Dog(pydantic.BaseModel):\n    name: str\nA = "
LINE = "@dataclass\nclass A:\n    count: int"


@pytest.mark.parametrize(
    ("old", "new", "needs_upgrade"),
    [
        ("A = int", "A = str", True),
        ("A = int | None", "A = int", True),
        (POINT.format("x", "y"), POINT.format("y", "x"), True),
        ("A = enum.Enum('A', ['ON', 'OFF'])", "A = enum.Enum('A', ['OFF', 'ON'])", True),
        (PETS + "Cat", PETS + "Dog", False),
        ("A = int", "A = float | None", False),
        (LINE, LINE.replace("@dataclass", "@dataclass(frozen=True)"), False),
    ],
)
def test_new_version_without_an_upgrade_must_accept_the_old_values(old: str, new: str, needs_upgrade: bool) -> None:
    assert "its version has not" in refusal(with_field(old), with_field(new))
    found = refusal(with_field(old), with_field(new, version=2))
    assert "it has no __upgrade__()" in found if needs_upgrade else not found


def test_upgrade_that_changes_only_values_cannot_be_removed() -> None:
    first, second = with_field("A = int"), with_field("A = int", version=2)
    migrated = second + "    @classmethod\n    def __upgrade__(cls, state, version): state['a'].reverse()"
    assert "Box.__upgrade__() was removed, but objects of version 1" in refusal(first, migrated, second)
    assert not refusal(migrated, second)


def test_default_of_an_added_field_must_have_its_type() -> None:
    assert "its default has another type" in refusal(with_field(LINE), with_field(LINE + "\n    note: str = None"))


def test_subclasses_of_stored_classes_are_checked() -> None:
    old = STATE.format(base="@dataclass\nclass Line:", added="\n@dataclass\nclass Gift(Line):\n    card: str = ''")
    assert "Gift.card: str was removed" in refusal(old, old.replace("card", "text"))
    assert "Gift was removed" in refusal(old, old.replace("Gift", "Present"))


def test_field_added_to_an_eventual_value_can_be_rolled_back_but_keeps_its_default() -> None:
    old = "@dataclass(frozen=True)\nclass Line:\n    a: int = 0\n"
    old += "class Box(quorate.EventualObject):\n    x: crdt.Set[Line]"
    new = old.replace("= 0", "= 0\n    b: int = 1")
    assert not refusal(old, new, old)
    assert "has no migrations" in refusal(old, old.replace("[Line]", "[Line | None]"))
    assert not refusal(old, old.replace("= 0", "= 2"))
    assert "Line.b has another default" in refusal(old, new, new.replace("= 1", "= 2"))


@pytest.mark.parametrize(
    "parameter",
    [
        "uuid.UUID = uuid.uuid4()",
        "datetime.datetime = datetime.datetime.now()",
        "str = str(uuid.uuid4())",
        "Stamp = Stamp()",
    ],
)
def test_default_from_the_import_does_not_give_each_node_its_own_schema(parameter: str) -> None:
    source = f"""
    class Stamp(pydantic.BaseModel):
        at: datetime.datetime = pydantic.Field(default_factory=datetime.datetime.now)
    class Box(quorate.Object):
        def put(self, value: {parameter}) -> None: ...
    """
    assert load_source(source).schema.digest == load_source(source).schema.digest


def test_schema_from_an_older_unicode_version_accepts_the_same_code() -> None:
    """Python 3.11 has Unicode 14, so its `repr` escapes U+1FA77, the pink heart, which then sorts before `a`."""
    source = r"""
    from typing import Annotated
    class Post(quorate.Object):
        reaction: Literal["a", "\U0001fa77", "\\U0001fa78", "\u200b"] = "a"
        def react(self, text: Annotated[str, msgspec.Meta(pattern="\U0001fa77")]) -> None: ...
    """
    schema = load_source(source).schema
    stored = schema.to_json().replace("\U0001fa77", r"\\U0001fa77")
    letter, heart = """["'a'",[],[]]""", r"""["'\\U0001fa77'",[],[]]"""
    assert f"{letter},{heart}" in stored
    old = parse_schema(stored.replace(f"{letter},{heart}", f"{heart},{letter}"))
    assert not incompatible_changes([old], schema)
    assert old == schema
