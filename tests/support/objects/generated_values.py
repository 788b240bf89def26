"""Generates types together with a value, as source code, so that a failing example can be read and pasted."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final

import msgspec
import pydantic
from hypothesis import strategies as st


@dataclass(frozen=True)
class Case:
    """A type and one of its values. Each release defines the names `DEFAULT`, `LIMIT` and `ADDED` differently."""

    hint: str
    value: str
    json: Any = None
    definitions: str = ""
    violation: str = ""
    """A value that violates a constraint, if the type has one."""
    invalid_json: tuple[tuple[str, Any], ...] = ()
    """Arguments that must be refused, each with its reason."""
    may_be_refused: bool = False
    """Whether Quorate need not support the case. All others must work, so refusing everything does not pass."""
    is_hashable: bool = False

    def inside(self, hint: str, value: str, json: Callable[[Any], Any]) -> Case:
        """Return the case for an enclosing type. `@` stands for this case's type or value."""
        return replace(
            self,
            hint=hint.replace("@", self.hint),
            value=value.replace("@", self.value),
            json=json(self.json),
            violation=self.violation and value.replace("@", self.violation),
            invalid_json=tuple((reason, json(item)) for reason, item in self.invalid_json),
            is_hashable=False,
        )


def constrained(function: str) -> Case:
    return Case(f"Annotated[int, {function}(le=LIMIT)]", "5", 5, "", "11", (("a violation", 11),), is_hashable=True)


def zoned(arguments: str, text: str) -> Case:
    value = f"datetime({arguments}, tzinfo=ZoneInfo('Europe/Berlin'))"
    return Case("datetime", value, f"{text}[Europe/Berlin]", is_hashable=True)


REPEATED_HOUR: Final = zoned("2027, 10, 31, 2, 30, fold=1", "2027-10-31T02:30:00+01:00")
_SIMPLE: Final = (
    REPEATED_HOUR,
    zoned("2027, 3, 28, 2, 30", "2027-03-28T02:30:00+01:00"),  # The clocks skip this time.
    zoned("1880, 1, 1", "1880-01-01T00:00:00+00:53:28"),
    Case("datetime", "datetime(2027, 1, 1, tzinfo=UTC)", "2027-01-01T00:00:00Z", is_hashable=True),
    Case("str", "'2027-01-01T00:00:00Z[UTC]'", "2027-01-01T00:00:00Z[UTC]", is_hashable=True),
    Case("Decimal", "Decimal('0.10000000000000000001')", "0.10000000000000000001", is_hashable=True),
    Case("timedelta", "timedelta(days=400, microseconds=1)", "P400DT0.000001S", is_hashable=True),
    Case("Color", "Color.RED", "red", is_hashable=True),
    Case("set[str]", "{*'quorate'}", [*"quorate"]),
    Case("dict[int, float]", "{2: 1.0, 1: 0.5}", {"2": 1.0, "1": 0.5}),
    Case("tuple[None, bool, int, float]", "(None, True, 10**30, 1.0)", [None, True, 10**30, 1.0]),
    Case("bytes", "b''", "", is_hashable=True),  # Other bytes are text in a model, and base64 elsewhere.
    Case("UUID", "UUID(int=1)", "00000000-0000-0000-0000-000000000001", is_hashable=True),
    Case("dict[date, time]", "{date(2027, 1, 2): time(9, 30)}", {"2027-01-02": "09:30:00"}),
    Case("dict[Level, Rights]", "{Level.LOW: Rights.READ | Rights.WRITE}", {"1": 3}),
    Case("dict[Color, Literal['a', 1]]", "{Color.RED: 1}", {"red": 1}),
    Case("list[int | str | list[str] | None]", "[1, '1', ['1'], None]", [1, "1", ["1"], None]),
    Case("frozenset[tuple[Count, ...]]", "frozenset([(1, 2)])", [[1, 2]]),
    Case("Mapping[str, Sequence[int]]", "{'a': [1]}", {"a": [1]}),
    Case("Counter[str]", "Counter(a=2)", {"a": 2}),
    Case("OrderedDict[str, Any]", "OrderedDict(b=[1], a=None)", {"b": [1], "a": None}),
    Case("defaultdict[str, list[int]]", "defaultdict(list, a=[1])", {"a": [1]}),
    Case("Pair", "Pair(1, Decimal(2))", [1, "2"], is_hashable=True),
    Case("HttpUrl", "HttpUrl('https://a.example/')", "https://a.example/", is_hashable=True),
    Case("RootModel[list[int]]", "RootModel[list[int]]([1])", [1]),
)
EVERY_TYPE: Final = Case(
    f"tuple[{', '.join(case.hint for case in _SIMPLE)}]",
    f"({', '.join(case.value for case in _SIMPLE)})",
    [case.json for case in _SIMPLE],
)
_DOUBTFUL: Final = (
    ("dict[str, Any]", "{'a': (1, 2)}"),
    ("dict[str, Any]", "{'a': {1: 2}}"),
    ("list[Any]", "[Decimal(1)]"),
    ("float | None", "float('inf')"),
    ("time", "time(9, tzinfo=ZoneInfo('Europe/Berlin'))"),
    ("str | datetime", "datetime(2027, 1, 1)"),
    ("list[int] | set[int]", "{1}"),
    ("dict[int | str, int]", "{1: 1, '2': 2}"),
    ("bytes", "b'abcd'"),
)
_CONTAINERS: Final[tuple[tuple[str, str, Callable[[Any], Any]], ...]] = (
    ("list[@]", "[@]", lambda json: [json]),
    ("tuple[int, @]", "(1, @)", lambda json: [1, json]),
    ("dict[str, @]", "{'k': @}", lambda json: {"k": json}),
    ("OrderedDict[str, @]", "OrderedDict(k=@)", lambda json: {"k": json}),
    ("Optional[@]", "@", lambda json: json),
)
_SCALARS: Final = st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text('aé\0"]')
_JSON: Final = st.recursive(
    st.none() | _SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text("ab"), inner), max_leaves=4
)
_FEATURES: Final = {
    "dataclass": ("frozen", "subclass", "transform"),
    "struct": ("frozen", "subclass", "transform", "alias", "union", "omit_defaults", "array_like"),
    "model": ("frozen", "subclass", "transform", "alias", "union", "extra", "computed", "unset"),
    "pydantic_dataclass": ("frozen", "transform"),
}


def record(kind: str, inner: Case, *features: str) -> Case:
    """Return a record that has `inner` in a field, a field with a default, and one that the second release adds."""
    name = f"Record{inner.definitions.count('class ')}"
    options = "".join(f"{option}=True, " for option in ("frozen", "omit_defaults", "array_like") if option in features)
    options += "extra='ignore', " * ("extra" in features) + "tag=True, " * (kind == "struct" and "union" in features)
    base = {"struct": "Struct, ", "model": "BaseModel, "}.get(kind)
    decorator = "" if base else f"@{kind}({options})\n"
    header = f"class @({base}{options}):" if base else "class @:"
    key = "innerValue" if "alias" in features else "inner"
    alias = " = field(name='innerValue')" if kind == "struct" else " = Field(alias='innerValue')"
    lines = [f"inner: {inner.hint}{alias * ('alias' in features)}", "count: int = DEFAULT"]
    arguments, members = "count=1, **ADDED", dict[str, Any](count=1)
    lines.append("if RELEASE > 1: added: str = 'USD'")
    if "unset" in features:
        lines += ["tags: list[int] = Field(default_factory=lambda: [1])", "level: int = DEFAULT"]
    if "computed" in features:
        lines.append("twice = computed_field(lambda self: 2 * self.count, return_type=int)")
    if "transform" in features and kind == "model":
        lines.append("double = field_validator('count')(lambda count: 2 * count)")
    elif "transform" in features:
        setter = "force_setattr" if kind == "struct" else "object.__setattr__"
        lines.append(f"def __post_init__(self): {setter}(self, 'count', 2 * self.count)")
    tag = {"type": name} if "union" in features else {}
    if tag and kind == "model":
        lines.append(f"type: Literal['{name}'] = '{name}'")
    source = decorator + "\n    ".join([header.replace("@", name), *lines]) + "\n"
    if tag:
        source += f"{header.replace('@', f'Other{name}')}\n    other: int\n"
        source += "    type: Literal['other']\n" * (kind == "model")
    cls = f"Sub{name}" if "subclass" in features else name
    if cls != name:
        source += f"{decorator}class {cls}({name}):\n    more: int = 0\n"
        arguments = f"more=7, {arguments}"

    def to_json(item: Any, **unknown: int) -> Any:
        fields = {**tag, key: item, **members, **unknown}
        return [*fields.values()] if "array_like" in features else fields

    argument = "inner" if kind == "struct" else key
    case = inner.inside(f"Other{name} | {name}" if tag else name, f"{cls}({argument}=@, {arguments})", to_json)
    return replace(
        case,
        definitions=inner.definitions + source,
        violation=inner.violation and f"with_inner({case.value}, {inner.violation})",
        invalid_json=case.invalid_json + (("an unknown field", to_json(inner.json, x=1)),) * ("extra" not in features),
        may_be_refused=inner.may_be_refused or "subclass" in features or "transform" in features,
        is_hashable=inner.is_hashable and "frozen" in features and "unset" not in features,  # That adds a list.
    )


@st.composite
def cases(draw: st.DrawFn, depth: int = 3, validator: str = "") -> Case:
    """Draw a case. `validator` is the library that decodes the enclosing record, if there is one."""
    shape = draw(st.sampled_from(["record", "container", "record", "leaf"])) if depth else "leaf"
    if shape == "container":
        inner = draw(cases(depth - 1, validator))
        if inner.is_hashable and draw(st.booleans()):
            name = draw(st.sampled_from(["set", "frozenset"]))
            return inner.inside(f"{name}[@]", f"{name}([@])", lambda json: [json])
        return inner.inside(*draw(st.sampled_from(_CONTAINERS)))
    if shape == "record":
        kind = draw(st.sampled_from([kind for kind in _FEATURES if (kind, validator) != ("struct", "pydantic")]))
        features = draw(st.lists(st.sampled_from(_FEATURES[kind]), max_size=2, unique=True))
        is_pydantic = kind in ("model", "pydantic_dataclass")
        case = record(kind, draw(cases(depth - 1, "pydantic" if is_pydantic else validator or "msgspec")), *features)
        is_misplaced = validator == "msgspec" and is_pydantic and (kind != "model" or "union" in features)
        return replace(case, may_be_refused=case.may_be_refused or is_misplaced)
    misplaced = "Meta" if validator == "pydantic" else "Field" if validator else ""
    json_hints = st.sampled_from(["Any", "JsonValue"] if validator != "msgspec" else ["Any"])
    leaves: list[st.SearchStrategy[Case]] = [
        _SCALARS.map(lambda value: Case(type(value).__name__, repr(value), value, is_hashable=True)),
        st.sampled_from([replace(constrained(name), may_be_refused=name == misplaced) for name in ("Meta", "Field")]),
        st.sampled_from(_SIMPLE),
        st.builds(lambda hint, value: Case(f"dict[str, {hint}]", repr({"k": value}), {"k": value}), json_hints, _JSON),
        st.sampled_from([Case(hint, value, may_be_refused=True) for hint, value in _DOUBTFUL]),
    ]
    return draw(st.one_of(leaves))


def describe(value: Any) -> Any:
    """Return data that is equal only for values with the same classes, fields and time zones, in any release."""
    if isinstance(value, pydantic.BaseModel | msgspec.Struct) or dataclasses.is_dataclass(value):
        fields = {name: getattr(value, name, None) for name in ("root", "inner", "count", "more")}
        fields["added"] = getattr(value, "added", "USD")
        return type(value).__name__, {name: describe(fields[name]) for name in fields}
    if isinstance(value, dict):
        return {repr(key): describe(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        items = [describe(item) for item in value]
        return type(value).__name__, items if isinstance(value, list | tuple) else sorted(items, key=repr)
    if isinstance(value, datetime):
        return value.isoformat(), getattr(value.tzinfo, "key", None), value.fold
    return repr(value)
