"""Compares the guide's table of changes with real clients of another release, and with `quorate schema check`."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import quorate
from quorate.cli.run import schema as command
from quorate.net.wire.admin import ClientReport, SchemaCheck
from quorate.objects.model.loader import UserCode
from quorate.objects.model.schema import incompatible_changes, parse_schema
from quorate.services.objects.schemas.client_report import client_report
from tests.support.objects.releases import load_source

GUIDE = Path(__file__).parents[5] / "docs/guides/object-upgrades.md"
ORDERS = {"Either": "any", "Nodes": "nodes_first", "Clients": "clients_first", "Neither": "none"}
RECORDS = ("@dataclass\nclass R:", "class R(pydantic.BaseModel):", "class R(msgspec.Struct):")
DATACLASS, MODEL, _ = RECORDS
ENUM = "class E(enum.Enum): A = 'a'«|; B = 'b'»"
GAINS = " a: int = 0«|; b: int = 0»"
GAINED = "R(a=1«|, b=2»)"
UNION = "class A(msgspec.Struct, tag=True): pass\nclass B(msgspec.Struct, tag=True): pass"
TAGGED_MODELS = "".join(f"class {name}(pydantic.BaseModel): kind: Literal['{name}'] = '{name}'\n" for name in "AB")
VERSION = "«|, version=2»"
UPGRADE = "«|@classmethod\n    def __upgrade__(cls, state, version): pass»"


def box(*members: str, use: str = "pass", types: str = "", options: str = "") -> str:
    """Return the source of two releases, which differ in each «old|new». `use` is the code of their clients."""
    body = "\n    ".join([*members, f"@staticmethod\n    def use(c): {use}"])
    imports = "from typing import Annotated, NotRequired"
    return f"{imports}\n{types}\nclass Box(quorate.Object{options}):\n    {body}\n"


def state(hint: str, value: str, *members: str, check: str = "", **options: str) -> str:
    fill = f"def fill(self) -> None: self.x = [{value}]"
    use = f"c.call(Box.fill, 'k'); [box] = c.list(Box); assert box.x{check}"
    return box(f"x: list[{hint}] = []", fill, *members, use=use, **options)


def takes(parameters: str, arguments: str, types: str = "") -> str:
    return box(f"def f(self, {parameters}) -> None: pass", use=f"c.call(Box.f, 'k', {arguments})", types=types)


def returns(hint: str, value: str, types: str = "") -> str:
    return box(f"def f(self) -> {hint}: return {value}", use="c.call(Box.f, 'k')", types=types)


def round_trip(types: str, read: str, *members: str, options: str = "") -> str:
    return box(
        "x: list[R] = []",
        f"def fill(self) -> None: self.x = [{GAINED}]",
        "def is_stored(self, x: list[R]) -> bool: return x == self.x",
        *members,
        use=f"c.call(Box.fill, 'k'); c.call(Box.is_stored, 'k', [{GAINED}]); return c.call(Box.is_stored, 'k', {read})",
        types=types,
        options=options,
    )


def undo(*sources: str) -> list[str]:
    return [re.sub(r"«([^|]*)\|([^»]*)»", r"«\2|\1»", source) for source in sources]


NEW_CLASS = box(types="«|class New(quorate.Object): pass»", use="«pass|c.get(New, 'k')»")
NEW_INDEX = box("x: int = 0", options="«|, indexes=['x']»", use="c.count(Box«|, where={'x': 1}»)")
NEW_FUNCTIONS = [
    box("«|def f(self) -> None: pass»", use="«pass|c.call(Box.f, 'k')»"),
    box(types="«|@quorate.transaction\nasync def f(t) -> None: pass»", use="«pass|c.run(f)»"),
]
NEW_PARAMETER = takes("«|a: int = 0»", "«|1»")
NEW_RESULT_FIELDS = [returns("R", GAINED, record + GAINS) for record in RECORDS]
WIDER_PARAMETERS = [
    takes("a: «int|Optional[int]»", "«1|None»"),
    takes("a: E", "E.«A|B»", ENUM),
    takes("a: Annotated[int, pydantic.Field(gt=«5|0»)]", "«6|1»"),
    takes("a: int«| = 0»", "«1|»"),
]
WIDER_RESULTS = [
    returns("«A|AorB»", "«A|B»()", TAGGED_MODELS + "AorB = Annotated[A | B, pydantic.Field(discriminator='kind')]"),
    returns("«int|float»", "«1|1.5»"),
    returns("«int|Any»", "«1|'a'»"),
    returns("Literal['a'«|, 'b'»]", "«'a'|'b'»"),
    returns("«A|AorB»", "«A|B»()", UNION + "\nAorB = A | B"),
    returns("R", "R(a=«1|None»)", MODEL + " a: «int|Optional[int]»"),
    returns("R", "R(«a=1|»)", "class R(TypedDict): a: «int|NotRequired[int]»"),
]
LOOSER_RULES = [
    box(options=f", allow_{rule}=«False|True»", use=f"«pass|c.{request}»")
    for rule, request in (("read", "get(Box, 'k')"), ("list", "page(Box)"), ("delete", "delete(Box, 'k')"))
]
CASES = {
    "Edit the body": [returns("int", "«1|2»"), takes("a: int = «1|2»", "")],
    "Add a class": [NEW_CLASS, NEW_INDEX, *NEW_FUNCTIONS],
    "Add a field to the state": [
        state("int", "1", "«|y: int = 0»"),
        *(state("R", GAINED, types=record + GAINS, check="[0].«a == 1|b in (0, 2)»") for record in RECORDS),
        state("R", GAINED, types=MODEL + GAINS + "; model_config = {'extra': 'forbid'}"),
        *(
            box(
                "x: list[R] = [R()]«|; y: int = 0»",
                "def f(self) -> 'Box': return self",
                use="c.call(Box.f, 'k')",
                types=record + GAINS,
            )
            for record in (DATACLASS, MODEL)
        ),
        box("x: crdt.Counter«|; y: crdt.Counter»", use="c.get(Box, 'k')").replace(".Object", ".EventualObject"),
    ],
    "Add a parameter": [NEW_PARAMETER, *NEW_RESULT_FIELDS, takes("a: R", GAINED, MODEL + GAINS)],
    "Add such a field": [
        *(round_trip(record + GAINS, "c.get(Box, 'k').x") for record in RECORDS),
        round_trip(
            MODEL + GAINS, "c.call(Box.f, 'k')", "def f(self) -> list[R]: return self.x", options=", allow_read=False"
        ),
    ],
    "Add a member to an enum that clients receive": [
        state("E", "E.«A|B»", types=ENUM),
        state("R", "R(e=E.«A|B»)", types=f"{ENUM}\n{MODEL} e: E"),
        returns("dict[E, int]", "{E.«A|B»: 1}", ENUM),
        state("R", "«R|S»(1)", types=DATACLASS + " a: int«|\n@dataclass\nclass S(R): pass»"),
        state("R", "S(E.«A|B»)", types=f"{ENUM}\n{DATACLASS} pass\n@dataclass\nclass S(R): e: E"),
    ],
    "Add a member to an enum that clients both": [
        box("def f(self, e: E) -> E: return E.«A|B»", use="c.call(Box.f, 'k', E.«A|B»)", types=ENUM)
    ],
    "Add or change the alias": [
        state("R", "R(«a|A»=1)", types="class R(pydantic.BaseModel«|, alias_generator=str.upper»): a: int"),
        state("R", "R(«b|c»=1)", types=MODEL + " a: int = pydantic.Field(0, alias='«b|c»')", options=VERSION),
    ],
    "Add a field without": [
        state("R", GAINED, UPGRADE, types=DATACLASS + " a: int«|; b: int»", options=VERSION),
        state("int", "1", "«y|z»: int = 0", UPGRADE, options=VERSION),
        box(
            "«y: int = 0|»",
            UPGRADE,
            "def f(self) -> 'Box': return self",
            use="c.call(Box.f, 'k')",
            options=VERSION + ", allow_read=False",
        ),
    ],
    "Widen a field's": [state(hint, "1", options=VERSION) for hint in ("«int|Optional[int]»", "Literal[1«|, 2»]")],
    "Add or remove `frozen": [state("R", "R(1)", types="@dataclass(«|frozen=True»)\nclass R: a: int", options=VERSION)],
    "Change a field's type": [state("«int|str»", "«1|'a'»", UPGRADE, options=VERSION)],
    "Widen a parameter's": WIDER_PARAMETERS,
    "Remove a function": undo(*NEW_FUNCTIONS, NEW_PARAMETER, *WIDER_PARAMETERS),
    "Rename a function": [
        box("def «f|g»(self) -> None: pass", use="c.call(Box.«f|g», 'k')"),
        takes("«a|b»: int = 0", "1"),
        takes("«|a: int»", "«|1»"),
    ],
    "Narrow a return": undo(*WIDER_RESULTS),
    "Widen a return": [*WIDER_RESULTS, *undo(*NEW_RESULT_FIELDS)],
    "Change a return": [
        returns("«None|str»", "«None|'a'»"),
        returns("R", "R()", MODEL + " «a|b»: int = 0"),
        returns("R", GAINED, "class R(NamedTuple):" + GAINS),
    ],
    "Loosen": LOOSER_RULES,
    "Tighten": undo(*LOOSER_RULES, NEW_INDEX),
    "Remove a class": undo(NEW_CLASS),
    "Rename a class": [box(types="class «A|B»(quorate.Object): pass", use="c.get(«A|B», 'k')")],
}
"""The examples for each row of the table, by the start of its first cell."""
HARMLESS = [
    returns("«R|S»", "«R|S»(1)", "@dataclass\nclass «R|S»: a: int"),
    returns("E", "E('a')", "class E(enum.Enum): «A|B» = 'a'"),
    returns("R", "R(a=«6|1»)", MODEL + " a: int = pydantic.Field(gt=«5|0»)"),
    state("R", "R(a=«6|1»)", types=MODEL + " a: int = pydantic.Field(gt=«5|0»)"),
    box("x: list[R] = []", "def _«f|g»(self, r: R) -> None: pass", types=DATACLASS + GAINS),
    box("def f(self) -> int: return 1", use="c.call(Box.f, 'k')", options=VERSION + ", allow_read=False"),
]


def load(source: str) -> list[UserCode]:
    return [load_source(re.sub(r"«([^|]*)\|([^»]*)»", side, source)) for side in (r"\1", r"\2")]


def table() -> list[list[str]]:
    text = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", GUIDE.read_text())
    lines = text[text.index("| Change |") :].partition("\n\n")[0].splitlines()
    return [line.strip("| ").split(" | ") for line in lines[2:]]


def outcome(client: UserCode, node: UserCode) -> str:
    """Run a real client against a server, and return the word for its outcome in the table."""
    served = [*(each.cls for each in node.object_types.values()), *(each.run for each in node.transactions.values())]
    with quorate.Server(objects=served) as server, quorate.Objects(server.objects) as objects:
        assert node.object_types["box"].cls.use(objects) is not False
        try:
            assert client.object_types["box"].cls.use(objects) is not False
        except (quorate.VersionMismatch, quorate.InvalidCommand) as error:
            return "Refused" if "would be reset" in str(error) else "Fail"
        return "Work"


def test_every_row_has_examples() -> None:
    assert all(row[0].startswith(start) for row, start in zip(table(), CASES, strict=True))


@pytest.mark.integration
@pytest.mark.parametrize(("start", "index"), [(start, index) for start in CASES for index in range(len(CASES[start]))])
def test_table_agrees_with_clients_and_command(start: str, index: int, monkeypatch: pytest.MonkeyPatch) -> None:
    [(_, needs, effect, first)] = [row for row in table() if row[0].startswith(start)]
    (old, new), effect = load(CASES[start][index]), re.split("[ ,]", effect)[0]
    unreadable = {each.part.name for each in incompatible_changes([old.schema], new.schema)}
    assert unreadable.isdisjoint(old.schema.classes) != needs.startswith("Delete")
    assert outcome(client=old, node=new) == effect
    assert outcome(client=new, node=old) == ("Work" if first in ("Either", "Clients") else "Fail")

    async def ask_cluster(endpoints: object, schema_json: str) -> SchemaCheck:
        return SchemaCheck(True, clients=client_report([old.schema], parse_schema(schema_json)))

    def check(*options: str) -> Any:
        return CliRunner().invoke(command.check, ["shop.py", *options], catch_exceptions=False)

    monkeypatch.setattr(command, "_check", ask_cluster)
    monkeypatch.setattr(command, "load_schema", lambda file: new.schema)
    default, strict = check("--json"), check("--allow-field-reset", "--fail-on-broken-clients")
    assert json.loads(default.stdout)["clients"]["order"] == ORDERS[first]
    assert (default.exit_code, strict.exit_code) == (effect == "Refused", effect == "Fail")
    assert ("old clients keep working" in strict.stdout) == (effect == "Work")


@pytest.mark.integration
@pytest.mark.parametrize("index", range(len(HARMLESS)))
def test_change_that_clients_cannot_notice_is_not_reported(index: int) -> None:
    old, new = load(HARMLESS[index])
    assert outcome(old, new) == outcome(new, old) == "Work"
    assert client_report([old.schema], new.schema) == ClientReport()


@pytest.mark.parametrize(
    ("types", "reason"),
    [
        ("T = enum.Enum('T', 'POST «|PICKUP» EXPRESS')", "another value for T.EXPRESS"),
        ("class T(pydantic.BaseModel«, extra='allow'|»): a: int", "extra fields of T"),
    ],
)
def test_argument_that_changes_its_meaning_breaks_old_clients(types: str, reason: str) -> None:
    sources = [re.sub(r"«([^|]*)\|([^»]*)»", side, takes("a: T", "", types)) for side in (r"\1", r"\2")]
    old, new = (load_source(source).schema for source in sources)
    assert reason in str(client_report([old], new).old_clients)
