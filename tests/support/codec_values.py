"""Declarations with values that they allow, and what it means that two values are the same."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import decimal
import enum
import uuid
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import msgspec
from hypothesis import strategies as st

T = TypeVar("T")


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Size(enum.IntEnum):
    SMALL = 1
    LARGE = 2


class Weight(enum.Enum):
    """Has values that msgpack could not tell apart."""

    ONE = 1.0
    TRUE = True
    PAIR = (1, 2)


class Right(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass
class Job:
    name: str
    due: int = 0

    def __post_init__(self) -> None:
        self.due += 1


@dataclasses.dataclass
class Timed(Job):
    at: datetime.datetime | None = None


@dataclasses.dataclass(frozen=True)
class Point:
    x: float
    y: float


@dataclasses.dataclass(slots=True, eq=False)
class Node(Generic[T]):
    value: T
    below: list[Node[T]] = dataclasses.field(default_factory=list)


class Place(NamedTuple):
    town: str
    at: Point


class Item(msgspec.Struct, rename="camel"):
    unit_price: int
    tags: list[str] = []

    def __post_init__(self) -> None:
        self.unit_price += 1


class Row(msgspec.Struct, array_like=True, frozen=True):
    a: int
    b: Colour


class Cat(msgspec.Struct, tag=True):
    name: str


class Dog(msgspec.Struct, tag=True):
    name: str


def same(one: Any, other: Any) -> bool:
    """Equal, with equal types all the way down and the same order; a NaN is a NaN."""
    if type(one) is not type(other):
        return False
    if isinstance(one, float | decimal.Decimal | datetime.datetime | datetime.time):
        return repr(one) == repr(other)
    if isinstance(one, Mapping):
        factories = getattr(one, "default_factory", None), getattr(other, "default_factory", None)
        return factories[0] is factories[1] and same([*one.items()], [*other.items()])
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(same, one, other))
    if dataclasses.is_dataclass(one) or isinstance(one, msgspec.Struct):
        return same(attributes(one), attributes(other))
    return bool(one == other)


def attributes(of: Any) -> list[tuple[str, Any]]:
    names = of.__struct_fields__ if isinstance(of, msgspec.Struct) else [field.name for field in dataclasses.fields(of)]
    return [(name, getattr(of, name)) for name in names]


Case = tuple[Any, st.SearchStrategy[Any]]
"""An annotation, and values of it."""

ZONES = st.none() | st.sampled_from(
    [datetime.UTC, *(datetime.timezone(datetime.timedelta(minutes=minutes)) for minutes in (-570, 60))]
)


def jobs() -> st.SearchStrategy[Job]:
    plain = st.builds(Job, st.text(), st.integers())
    return plain | st.builds(Timed, st.text(), st.integers(), st.none() | st.datetimes())


SCALARS: Sequence[Case] = (
    (bool, st.booleans()),
    (int, st.integers() | st.booleans() | st.sampled_from(Size)),
    (float, st.floats() | st.integers()),
    (str, st.text()),
    (bytes, st.binary()),
    (None, st.none()),
)
KEYS: Sequence[Case] = (
    *SCALARS,
    (datetime.datetime, st.datetimes(timezones=ZONES)),
    (datetime.date, st.dates() | st.datetimes()),
    (datetime.time, st.times()),
    (datetime.timedelta, st.timedeltas()),
    (decimal.Decimal, st.decimals(allow_nan=False)),
    (uuid.UUID, st.uuids()),
    (Colour, st.sampled_from(Colour)),
    (Size, st.sampled_from(Size)),
    (Weight, st.sampled_from(Weight)),
    (Right, st.sampled_from([Right(0), Right.READ, Right.READ | Right.WRITE])),
    (Literal["a", 1], st.sampled_from(["a", 1])),
    (Point, st.builds(Point, st.floats(), st.floats())),
    (Row, st.builds(Row, st.integers(), st.sampled_from(Colour))),
    (Place, st.builds(Place, st.text(), st.builds(Point, st.floats(), st.integers()))),
)
LEAVES: Sequence[Case] = (
    *KEYS,
    (decimal.Decimal, st.decimals()),
    (Job, jobs()),
    (Item, st.builds(Item, st.integers(), st.lists(st.text()))),
    (datetime.datetime | datetime.time | None, st.none() | st.times() | st.datetimes(timezones=ZONES)),
    (Annotated[int, msgspec.Meta(ge=0)] | str, st.integers(0) | st.text()),
    (Cat | Dog, st.builds(Cat, st.text()) | st.builds(Dog, st.text())),
    (
        Job | Point | Colour | str,
        jobs() | st.builds(Point, st.floats(), st.floats()) | st.sampled_from(Colour) | st.text(),
    ),
)


def _wider(inner: st.SearchStrategy[Case]) -> st.SearchStrategy[Case]:
    @st.composite
    def cases(draw: st.DrawFn) -> Case:
        annotation, values = draw(inner)
        match draw(st.integers(0, 8)):
            case 0:
                return list[annotation], st.lists(values, max_size=4)  # type: ignore[valid-type]
            case 1:
                return tuple[annotation, ...], st.lists(values, max_size=4).map(tuple)  # type: ignore[valid-type]
            case 2:
                other, others = draw(inner)
                return tuple[annotation, other], st.tuples(values, others)  # type: ignore[valid-type]
            case 3:
                return annotation | None if annotation is not None else int | None, values | st.none()
            case 4:
                return Sequence[annotation], st.lists(values, max_size=3) | st.lists(values, max_size=3).map(tuple)  # type: ignore[valid-type]
            case 5:
                return Node[annotation], st.builds(Node, values, st.lists(st.builds(Node, values), max_size=2))  # type: ignore[valid-type]
            case _:
                key, keys = draw(st.sampled_from(KEYS))
                dicts = st.dictionaries(keys, values, max_size=4)
                return dict[key, annotation], dicts | dicts.map(collections.OrderedDict) | dicts.map(_defaulting)  # type: ignore[valid-type]

    return cases()


def _defaulting(items: dict[Any, Any]) -> dict[Any, Any]:
    return collections.defaultdict(None, items)


declarations: st.SearchStrategy[Case] = st.recursive(st.sampled_from(LEAVES), _wider, max_leaves=4)
