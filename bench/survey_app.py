"""The objects and transactions that the nodes of the survey serve."""

# ruff: noqa: RUF012 (each object gets its own copy of a default)

import dataclasses
from typing import Any

import pydantic

import quorate
from quorate import crdt


@dataclasses.dataclass
class Line:
    item: str
    count: int
    tags: list[str]


class LineModel(pydantic.BaseModel):
    item: str
    count: int = pydantic.Field(ge=0)
    tags: list[str] = []


def make_lines(make_line: Any, count: int) -> list[Any]:
    return [make_line(item=f"item{number}", count=1, tags=["a"]) for number in range(count)]


class DictCart(quorate.Object):
    lines: dict[str, int] = {}

    def replace(self, lines: dict[str, int]) -> int:
        self.lines = lines
        return len(lines)

    def contents(self) -> dict[str, int]:
        return self.lines

    def look_up(self) -> int:
        return self.lines["item7"]

    def add_one(self) -> int:
        self.lines["item7"] += 1
        return self.lines["item7"]

    def total(self) -> int:
        return sum(count for count in self.lines.values())


class DataclassCart(quorate.Object):
    lines: list[Line] = []

    def replace(self, lines: list[Line]) -> int:
        self.lines = lines
        return len(lines)

    def contents(self) -> list[Line]:
        return self.lines

    def look_up(self) -> int:
        return self.lines[7].count

    def add_one(self) -> int:
        self.lines[7].count += 1
        return self.lines[7].count

    def total(self) -> int:
        return sum(line.count for line in self.lines)


class ModelCart(quorate.Object):
    lines: list[LineModel] = []

    def replace(self, lines: list[LineModel]) -> int:
        self.lines = lines
        return len(lines)

    def contents(self) -> list[LineModel]:
        return self.lines

    def look_up(self) -> int:
        return self.lines[7].count

    def add_one(self) -> int:
        self.lines[7].count += 1
        return self.lines[7].count

    def total(self) -> int:
        return sum(line.count for line in self.lines)


class Order(quorate.Object, indexes=["customer", "cents"]):
    customer: str = ""
    cents: int = 0

    def add(self, cents: int) -> int:
        self.cents += cents
        return self.cents


class Tags(quorate.EventualObject):
    names: crdt.Set[str]
    views: crdt.Counter

    def add(self, names: list[str]) -> None:
        for name in names:
            self.names.add(name)

    def view(self) -> int:
        self.views.increment()
        return self.views.value


@quorate.transaction
async def create_orders(t: quorate.Transaction, numbers: list[int]) -> None:
    for number in numbers:
        await t.create(Order, f"{number:05}", customer=f"customer{number // 10}", cents=number)


@quorate.transaction
async def add_to_orders(t: quorate.Transaction, count: int) -> int:
    return len([(await t.get(Order, f"{number:05}")).add(1) for number in range(count)])
