"""Tests how the workers of different releases read and write the same states and tasks."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import msgspec
import pytest

from quorate.crdt.entries import Entries
from quorate.objects.protocol.eventual import decode_changes, encode_entries
from quorate.objects.protocol.messages import (
    NEWER_SCHEMA,
    READ_FIELDS,
    BatchResult,
    Call,
    CallBatch,
    ObjectName,
    ObjectState,
    RunTransaction,
    TransactionResult,
)
from quorate.objects.protocol.schema_parts import SchemaPart, state_part, task_parts
from tests.support.objects.releases import Releases

RECORDS = {
    "dataclass": "@dataclass\nclass Line:",
    "slots": "@dataclass(slots=True)\nclass Line:",
    "struct": "class Line(msgspec.Struct, tag=True):",
    "array": "class Line(msgspec.Struct, array_like=True, tag=True):",
    "model": "class Line(pydantic.BaseModel):",
}
RUN = """
    def run(self, code: str) -> Any:
        exec(code, {**globals(), "self": self})
"""


def box(*fields: str, before: str = "", version: int = 1) -> str:
    """Return a class with these lines in its body, and a method that runs any statement."""
    body = "".join(f"    {line}\n" for line in fields)
    return f"{before}\nclass Box(quorate.Object, version={version}):\n    items: int = 0\n{body}{RUN}"


def line(kind: str, *fields: str) -> str:
    return "\n    ".join([RECORDS[kind], "count: int", *fields])


def test_old_code_uses_an_object_until_an_added_field_is_set() -> None:
    releases = Releases(box(), box("note: str = ''", "tags: list[str] = []"))
    releases.call(2, "run", code="self.items = 1")
    assert releases.call(1) == {"items": 1}
    releases.call(1, "run", code="self.items = 2")
    assert releases.call(2) == {"items": 2, "note": "", "tags": []}
    releases.call(2, "run", code="self.tags.append('a')")
    written = releases.state
    assert releases.call(1) == releases.call(1, "run", code="self.items = 3") == NEWER_SCHEMA
    assert (releases.state, releases.schema) == (written, 2)
    releases.call(2, "run", code="self.tags.clear()")
    assert releases.call(1) == {"items": 2}


@pytest.mark.parametrize("other_field", ["", "size: int = 0"], ids=["same schema", "new schema"])
def test_changed_default_applies_only_to_new_objects(other_field: str) -> None:
    releases = Releases(box(), box("note: str = 'a'"), box("note: str = 'b'", other_field))
    releases.call(2, "run", code="self.items = 1")
    releases.call(3, "run", code="self.items = 2")
    assert (releases.call(3)["note"], releases.schema) == ("a", 1)
    releases.state = None
    releases.call(3, "run", code="self.items = 1")
    assert (releases.call(2)["note"], releases.schema) == ("b", 2)


@pytest.mark.parametrize("kind", RECORDS)
@pytest.mark.parametrize(("hint", "value"), [("list[Line]", "[L, L]"), ("dict[str, Line | None]", "{'a': L}")])
def test_field_added_to_a_nested_class(kind: str, hint: str, value: str) -> None:
    added = [(), ("unit: str = 'kg'",), ("unit: str = 'g'",)]
    releases = Releases(*(box(f"lines: {hint} | None = None", before=line(kind, *fields)) for fields in added))
    releases.call(2, "run", code="self.lines = " + value.replace("L", "Line(count=1)"))
    assert releases.schema == 1
    assert releases.call(1, "run", code="self.items += 1") is None
    assert releases.call(3) == releases.call(2)
    assert '"kg"' in json.dumps(releases.call(3))
    releases.call(3, "run", code="self.lines = " + value.replace("L", "Line(count=1)"))
    assert releases.call(1) == NEWER_SCHEMA
    assert '"g"' in json.dumps(releases.call(2))


def test_added_member_or_subclass_makes_only_its_values_newer() -> None:
    old = "class Color(enum.Enum):\n    RED = 1\n" + line("dataclass")
    new = old.replace("RED = 1", "RED = 1\n    BLUE = 2") + "\n@dataclass\nclass Gift(Line):\n    pass"
    fields = ("color: Color = Color.RED", "lines: list[Line] = []")
    releases = Releases(box(*fields, before=old), box(*fields, "trim: Color = Color.BLUE", before=new))
    for code, schema in [
        ("self.lines = [Line(1)]", 1),
        ("self.lines = [Gift(1)]", 2),
        ("self.lines = []; self.color = Color.BLUE", 2),
        ("self.color = Color.RED", 1),
    ]:
        releases.call(2, "run", code=code)
        assert releases.schema == schema, code


def test_added_field_that_shares_its_list_is_stored() -> None:
    releases = Releases(box("a: list[int] = []"), box("b: list[int] = []", "a: list[int] = []"))
    releases.call(2, "run", code="self.b = self.a")
    releases.call(2, "run", code="self.a.append(1)")
    assert releases.call(2)["b"] == [1]


def test_upgrade_sees_the_fields_that_were_not_stored() -> None:
    added = line("dataclass", "unit: str = 'kg'", "tags: list[str] = field(default_factory=list)")
    upgrade = (
        "@classmethod",
        "def __upgrade__(cls, state, version):",
        "    state['comment'] = state.pop('notes')[0]",
        "    for line in state['lines']: line['measure'] = line.pop('unit')",
    )
    releases = Releases(
        box("lines: list[Line] = []", before=line("dataclass")),
        box("notes: list[str] = ['a']", "lines: list[Line] = []", "rolled_back: int = 0", before=added),
        box(
            "comment: str = ''", "lines: list[Line] = []", *upgrade, before=added.replace("unit", "measure"), version=2
        ),
    )
    releases.call(2, "run", code="self.lines = [Line(0), *[Line(1)] * 2]")
    assert releases.schema == 1
    lines: list[Any] = [{"count": count, "measure": "kg", "tags": []} for count in (0, 1, 1)]
    assert releases.call(3) == {"items": 0, "comment": "a", "lines": lines}
    assert releases.call(3, "run", code="assert self.lines[1] is self.lines[2]; self.items = 1") is None
    assert releases.call(2) == NEWER_SCHEMA


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("field", "step", "expected"),
    [
        ("limit: int = 50", "pass", 50),
        ("limit: int = 5000", "if 'limit' in s: s['limit'] *= 100", 5000),
        ("limit: int = 5000", "s.setdefault('limit', 7); s['limit'] *= 100", 700),
        ("cap: int = 0", "s['limit'] = 7; s['cap'] = s.pop('limit')", 7),
        ("limit: int = 50", "if 'limit' in s: s['limit'] *= 100", "failed"),
        ("limit: int = 5000", "if version == 2: s['limit'] *= 100", "failed"),
        ("cap: int = 0", "if 'limit' in s: s['cap'] = s.pop('limit')", "failed"),
    ],
)
def test_default_of_a_skipped_version(field: str, step: str, expected: object, is_nested: bool) -> None:
    def release(version: int, added: str, *hook: str) -> str:
        if is_nested:
            return box("line: Line = Line(1)", *hook, before=line("dataclass", added), version=version)
        return box(added, *hook, version=version)

    hook = ("@classmethod", "def __upgrade__(cls, state, version):", "    s = state.get('line', state)", f"    {step}")
    releases = Releases(release(1, ""), release(2, "limit: int = 50"), release(3, field, *hook))
    releases.call(1, "run", code="self.items = 1")
    state = releases.call(3)
    assert (state if state == "failed" else state.get("line", state)[field.partition(":")[0]]) == expected


def test_upgrade_needs_a_version_only_in_a_served_class() -> None:
    base = "class _Base(quorate.Object):\n    @classmethod\n    def __upgrade__(cls, state, version): pass\n"
    Releases(base + "class Box(_Base, version=2): pass")
    with pytest.raises(TypeError, match="would never run"):
        Releases(base + "class Box(_Base): pass")


def test_self_and_final_are_supported() -> None:
    before = "from typing import Final, Self\n" + line("dataclass", "size: Final[int] = 2")
    base = box("line: Line = Line(1)", "def all(self) -> list[Self]: return [self]", before=before)
    releases = Releases(base.replace("Box", "_Base") + "class Box(_Base):\n    own: int = 3")
    releases.call(1, "run", code="self.line = Line(4, 5)")
    assert releases.call(1, "all") == [{"$key": "a", "items": 0, "line": {"count": 4, "size": 5}, "own": 3}]


def test_union_of_dataclasses_is_refused_with_a_remedy() -> None:
    with pytest.raises(TypeError, match="tag=True"):
        Releases(box("lines: list[Line | Gift] = []", before=line("dataclass") + "\n@dataclass\nclass Gift: name: str"))


def test_upgrade_must_set_a_field_whose_default_varies() -> None:
    varying = line("dataclass", "id: uuid.UUID = field(default_factory=uuid.uuid4)")
    upgrade = ("@classmethod", "def __upgrade__(cls, state, version): pass")
    releases = Releases(
        box("lines: list[Line] = []", before=line("dataclass")),
        box("lines: list[Line] = []", *upgrade, before=varying, version=2),
    )
    releases.call(1, "run", code="self.lines = [Line(1)]")
    assert releases.call(2) == "failed"


@pytest.mark.parametrize("decorators", [("", "(frozen=True)"), ("(frozen=True)", "")])
def test_shared_list_is_never_misread_after_a_class_is_frozen_or_unfrozen(decorators: tuple[str, str]) -> None:
    fields = ("lines: list[Line] = []", *(f"{name}: list[int] = []" for name in "abcd"))
    old, new = (box(*fields, before=f"@dataclass{options}\nclass Line:\n    count: int") for options in decorators)
    releases = Releases(old, new, new.replace("version=1", "version=2"))
    releases.call(1, "run", code="self.lines, self.a, self.b, self.c = [Line(1)], [1], [2], [3]; self.d = self.b")
    assert releases.call(2) == "failed"
    assert releases.call(3) == releases.call(1)


def test_retired_part_is_not_written() -> None:
    releases = Releases(box(), box("note: str = ''"), retired=[SchemaPart(1, "box")])
    assert releases.call(1, "run", code="self.items = 1") == NEWER_SCHEMA
    releases.call(2, "run", code="self.items = 1")
    assert releases.schema == 2


@pytest.mark.parametrize("number", [0, 1, 127, 128, 300, 70_000])
def test_schema_number_is_read_from_the_start_of_a_state(number: int) -> None:
    assert state_part("box", msgspec.msgpack.encode((number, 1, {}))) == SchemaPart(number, "box")


def test_transaction_cannot_catch_newer_data() -> None:
    catch = """
@quorate.transaction
async def read(t: quorate.Transaction) -> int:
    try:
        return (await t.get(Box, "a")).items
    except BaseException:
        return -1
"""
    releases = Releases(box() + catch, box("note: str = ''") + catch)
    releases.call(2, "run", code="self.note = 'a'")

    async def run() -> None:
        state = ObjectState(1, ObjectName("box", "a"), 1, releases.state)
        releases.workers[1].handle(RunTransaction(1, "read", b"{}", prefetched=(state,)))
        await asyncio.sleep(0)

    asyncio.run(run())
    [result] = releases.sent
    assert isinstance(result, TransactionResult) and result.problem is not None
    assert result.problem.code == NEWER_SCHEMA


# --- tasks ------------------------------------------------------------------------------------


def with_task(parameters: str, arguments: str, before: str = "") -> str:
    """Return a class whose task returns its arguments."""
    return box(
        f"def start(self) -> None: self.later(1).call(Box._echo, 'a', {arguments})",
        f"def _echo(self, {parameters}) -> Any: return {{k: v for k, v in locals().items() if k != 'self'}}",
        before=before,
    )


def test_task_keeps_the_default_with_which_it_was_scheduled() -> None:
    releases = Releases(*(with_task(parameters, "") for parameters in ("fee: int = 1", "fee: int = 2", "")))
    assert releases.run_task(2, releases.schedule(1)) == {"fee": 1}
    assert releases.run_task(1, releases.schedule(2)) == {"fee": 2}


def test_task_needs_new_code_only_if_it_sets_an_added_parameter() -> None:
    old, new = with_task("a: int", "1"), with_task("a: int, b: int = 0", "1, self.items")
    releases = Releases(old, new, new.replace("b: int = 0", "b: int = 7"))
    task = releases.schedule(2)
    assert task_parts(task) == [SchemaPart(1, "box/_echo")]
    assert (releases.run_task(1, task), releases.run_task(3, task)) == ({"a": 1}, {"a": 1, "b": 0})
    releases.call(2, "run", code="self.items = 5")
    task = releases.schedule(2)
    assert (releases.run_task(1, task), releases.run_task(2, task)) == (NEWER_SCHEMA, {"a": 1, "b": 5})


@pytest.mark.parametrize("kind", RECORDS)
def test_field_added_to_the_argument_of_a_task(kind: str) -> None:
    added = [(), ("unit: str = 'kg'",), ("unit: str = 'g'",)]
    releases = Releases(*(with_task("lines: list[Line]", "[Line(count=3)]", line(kind, *item)) for item in added))
    task = releases.schedule(2)
    assert task.schema == 1 and "3" in str(releases.run_task(1, task))
    assert "'kg'" in str(releases.run_task(3, task))
    task = releases.schedule(3)
    assert releases.run_task(1, task) == NEWER_SCHEMA
    assert "'g'" in str(releases.run_task(2, task))


def test_task_with_an_added_member_or_a_wider_type_is_newer() -> None:
    colors = "class Color(enum.Enum):\n    RED = 1\n"
    releases = Releases(
        with_task("a: Color", "Color.RED", colors),
        with_task("a: Color", "Color(self.items + 1)", colors + "    BLUE = 2"),
        with_task("a: Color | None", "None", colors + "    BLUE = 2"),
    )
    assert (releases.schedule(2).schema, releases.schedule(3).schema) == (1, 3)
    releases.call(2, "run", code="self.items = 1")
    assert releases.schedule(2).schema == 2


def test_task_keeps_an_omitted_argument_when_another_parameter_is_removed() -> None:
    parameters = ["a: int", "a: int, b: int = 0, c: int = 0", "a: int, b: int = 7"]
    releases = Releases(*(with_task(each, "1, 0") for each in parameters))
    task = releases.schedule(2)
    assert (task.schema, releases.run_task(3, task)) == (1, {"a": 1, "b": 0})


def test_task_never_runs_with_the_default_of_a_renamed_field() -> None:
    refund = "@dataclass\nclass Refund:\n    amount: int = 0"
    old = with_task("refund: Refund", "Refund(30)", refund)
    releases = Releases(old, old.replace("amount", "cents"), old.replace("Refund", "OldRefund"))
    assert releases.run_task(2, releases.schedule(1)) == "failed"
    assert releases.run_task(1, releases.schedule(2)) == NEWER_SCHEMA
    assert releases.run_task(3, releases.schedule(1)) == {"refund": {"amount": 30}}


# --- defaults in JSON -------------------------------------------------------------------------


def test_defaults_of_a_dataclass_appear_in_results_reads_and_requests() -> None:
    source = box(
        "lines: list[Line] = [Line(0)]",
        "def add(self, lines: list[Line]) -> dict[str, list[Line]]:",
        "    self.lines = [Line(1)]",
        "    self.later().post('http://example.com', {'line': Line(1)})",
        "    return {'lines': lines}",
        "def copy(self) -> Any: return Box()",
        before=line("dataclass", "unit: str = 'kg'", "size: int = field(default=2, init=False)"),
    )
    expected = {"count": 1, "unit": "kg", "size": 2}
    releases = Releases(source)
    assert releases.call(1)["lines"] == releases.call(1, "copy")["lines"] == [{**expected, "count": 0}]
    added, read = releases.execute(1, Call("add", b'{"lines": [{"count": 1}]}'), READ_FIELDS)
    assert json.loads(added.value)["lines"] == json.loads(read.value)["lines"] == [expected]
    assert json.loads(added.tasks[0].body) == {"line": expected}
    assert releases.execute(1, READ_FIELDS)[0].value == read.value


# --- eventually consistent objects ------------------------------------------------------------

EVENTUAL = f"""
class Color(enum.Enum):
    RED = 1
@dataclass(frozen=True)
class Line:
    count: int
class Box(quorate.EventualObject):
    last: crdt.Register[tuple[Line | None, int]]
    choice: crdt.MultiValue[Line]
    lines: crdt.Set[Line]
    color: crdt.Register[Color]
{RUN}"""


def test_old_code_keeps_the_unknown_fields_of_eventual_values() -> None:
    new = EVENTUAL.replace("count: int", "count: int\n    unit: str = ''").replace("RED = 1", "RED = 1\n    BLUE = 2")
    releases = Releases(EVENTUAL, new)
    entries: Entries = {}
    next_dot = iter(range(1, 100))

    def call(release: int, code: str = "") -> Any:
        calls = (Call("run", json.dumps({"code": code}).encode()) if code else READ_FIELDS,)
        releases.workers[release].handle(
            CallBatch(1, ObjectName("box", "a"), 0, encode_entries(entries), calls, 0, "r")
        )
        batch = releases.sent.pop()
        assert isinstance(batch, BatchResult)
        if batch.state is not None:
            changes = decode_changes(batch.state)
            entries.update({("r", next(next_dot)): entry for entry in changes.entries.values()})
            for dot in changes.removed:
                del entries[dot]
        [result] = batch.results
        return json.loads(result.value) if result.problem is None else result.problem.code

    call(2, "a, b = Line(1, 'a'), Line(1, 'b'); self.last.set((a, 0)); self.choice.set(a); self.lines.update([a, b])")
    assert call(1) == {"last": [{"count": 1}, 0], "choice": [{"count": 1}], "lines": [{"count": 1}], "color": None}
    assert call(1, "self.last.set((Line(2), 1)); self.choice.set(Line(2)); self.lines.add(Line(1))") is None
    assert call(2) == {
        "last": [{"count": 2, "unit": "a"}, 1],
        "choice": [{"count": 2, "unit": "a"}],
        "lines": [{"count": 1, "unit": "a"}, {"count": 1, "unit": "b"}],
        "color": None,
    }
    call(2, "self.color.set(Color.BLUE)")
    assert call(1) == NEWER_SCHEMA
