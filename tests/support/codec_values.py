"""Provides Hypothesis strategies for type annotations with matching values, and a strict equality check."""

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
    """A sample enum with string values."""

    RED = "red"
    BLUE = "blue"


class Size(enum.IntEnum):
    """A sample integer enum."""

    SMALL = 1
    LARGE = 2


class Weight(enum.Enum):
    """A sample enum with values that MessagePack could not distinguish."""

    ONE = 1.0
    TRUE = True
    PAIR = (1, 2)


class Permission(enum.Flag):
    """A sample flag enum."""

    READ = 1
    WRITE = 2


@dataclasses.dataclass
class Job:
    """A sample dataclass whose `__post_init__` changes a field, which reveals whether decoding runs it again."""

    name: str
    due: int = 0

    def __post_init__(self) -> None:
        self.due += 1


@dataclasses.dataclass
class Timed(Job):
    """A sample subclass of a dataclass."""

    at: datetime.datetime | None = None


@dataclasses.dataclass(frozen=True)
class Point:
    """A sample frozen dataclass that can be a dictionary key."""

    x: float
    y: float


@dataclasses.dataclass(slots=True, eq=False)
class Node(Generic[T]):
    """A sample generic, recursive dataclass with slots."""

    value: T
    below: list[Node[T]] = dataclasses.field(default_factory=list)


class Place(NamedTuple):
    """A sample named tuple."""

    town: str
    at: Point


class Item(msgspec.Struct, rename="camel"):
    """A sample struct with renamed fields."""

    unit_price: int
    tags: list[str] = []


class Row(msgspec.Struct, array_like=True, frozen=True):
    """A sample frozen, array-like struct."""

    a: int
    b: Colour


class Cat(msgspec.Struct, tag=True):
    """A sample tagged struct that forms a union with `Dog`."""

    name: str


class Dog(msgspec.Struct, tag=True):
    """A sample tagged struct that forms a union with `Cat`."""

    name: str


def is_same_value(left: Any, right: Any) -> bool:
    """Return whether two values are equal, with the same types and order at every level. NaN equals NaN."""
    if type(left) is not type(right):
        return False
    if isinstance(left, float | decimal.Decimal | datetime.datetime | datetime.time):
        return repr(left) == repr(right)
    if isinstance(left, Mapping):
        factories = getattr(left, "default_factory", None), getattr(right, "default_factory", None)
        return factories[0] is factories[1] and is_same_value([*left.items()], [*right.items()])
    if isinstance(left, list | tuple):
        return len(left) == len(right) and all(map(is_same_value, left, right, strict=True))
    if dataclasses.is_dataclass(left) or isinstance(left, msgspec.Struct):
        return is_same_value(field_values(left), field_values(right))
    return bool(left == right)


def field_values(instance: Any) -> list[tuple[str, Any]]:
    names = (
        instance.__struct_fields__
        if isinstance(instance, msgspec.Struct)
        else [field.name for field in dataclasses.fields(instance)]
    )
    return [(name, getattr(instance, name)) for name in names]


Case = tuple[Any, st.SearchStrategy[Any]]
"""A type annotation and a strategy for values of that type."""

TIME_ZONES = st.none() | st.sampled_from(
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
    (datetime.datetime, st.datetimes(timezones=TIME_ZONES)),
    (datetime.date, st.dates() | st.datetimes()),
    (datetime.time, st.times()),
    (datetime.timedelta, st.timedeltas()),
    (decimal.Decimal, st.decimals(allow_nan=False)),
    (uuid.UUID, st.uuids()),
    (Colour, st.sampled_from(Colour)),
    (Size, st.sampled_from(Size)),
    (Weight, st.sampled_from(Weight)),
    (Permission, st.sampled_from([Permission(0), Permission.READ, Permission.READ | Permission.WRITE])),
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
    (datetime.datetime | datetime.time | None, st.none() | st.times() | st.datetimes(timezones=TIME_ZONES)),
    (Annotated[int, msgspec.Meta(ge=0)] | str, st.integers(0) | st.text()),
    (Cat | Dog, st.builds(Cat, st.text()) | st.builds(Dog, st.text())),
    (
        Job | Point | Colour | str,
        jobs() | st.builds(Point, st.floats(), st.floats()) | st.sampled_from(Colour) | st.text(),
    ),
)


def _nested_cases(inner: st.SearchStrategy[Case]) -> st.SearchStrategy[Case]:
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
                return dict[key, annotation], dicts | dicts.map(collections.OrderedDict) | dicts.map(_to_defaultdict)  # type: ignore[valid-type]

    return cases()


def _to_defaultdict(items: dict[Any, Any]) -> dict[Any, Any]:
    return collections.defaultdict(None, items)


annotation_cases: st.SearchStrategy[Case] = st.recursive(st.sampled_from(LEAVES), _nested_cases, max_leaves=4)
