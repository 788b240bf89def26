"""Runs schemathesis, which generates requests from the OpenAPI description and checks the server's responses."""

from __future__ import annotations

import enum
import json
import os
import subprocess
import sys
import urllib.request
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from pydantic import BaseModel, Field, SecretStr, computed_field

import quorate
from quorate import crdt
from tests.support.programs import require_modules

HOOKS = """
import gc
import uuid

import schemathesis
from hypothesis import strategies

gc.freeze()
gc.set_threshold(25_000)

# No schema can say that a token comes from a response, or that an idempotency key is used only once.
schemathesis.openapi.format("quorate-token", strategies.just("0"))
schemathesis.openapi.format("idempotency-key", strategies.just("unique"))
schemathesis.openapi.format("quorate-cursor", strategies.just(""))
schemathesis.openapi.format("quorate-class-versions", strategies.just("stock=1, gift_card=2"))
schemathesis.openapi.format("json-array", strategies.sampled_from(["[]", "[null]"]))


@schemathesis.hook
def before_call(context, case, kwargs):
    if case.headers and case.headers.get("idempotency-key") == "unique":
        case.headers["idempotency-key"] = str(uuid.uuid4())
    if case.headers and "quorate-retry-failed" in case.headers:  # No schema can say that it needs the other header.
        case.headers.setdefault("idempotency-key", str(uuid.uuid4()))
"""


class SoldOut(quorate.ObjectError):
    """Too few items are left."""


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


@dataclass
class Delivery:
    count: Annotated[int, msgspec.Meta(ge=0, le=1000)]
    size: Size = Size.SMALL


class Stock(quorate.Object, allow_delete=True):
    items: int = 0
    last: Delivery | None = None

    def add(self, delivery: Delivery) -> Stock:
        self.items, self.last = self.items + delivery.count, delivery
        return self

    def take(self, count: int = 1) -> int:
        """Remove items.

        Raises:
            SoldOut: The count is too high.
        """
        if not 0 <= count <= self.items:
            raise SoldOut(self.key)
        self.items -= count
        self.later(3600).call(Stock.take, self.key)
        return self.items


class Card(BaseModel, strict=True):
    kind: Literal["card"]
    number: str


class Cash(BaseModel):
    kind: Literal["cash"]


class Line(BaseModel):
    item_name: str = Field(alias="itemName", min_length=1, max_length=20)
    count: int = Field(default=1, gt=0, le=100)

    @computed_field
    def is_bulk(self) -> bool:
        return self.count > 10


class Discount(BaseModel):
    amount: Decimal
    days: int = 0
    is_public: bool = False
    percent_by_count: dict[int, float] = {}


class Order(quorate.Object, allow_delete=True):
    lines: list[Line]
    payment: Card | Cash | None = None

    def pay(self, payment: Annotated[Card | Cash, Field(discriminator="kind")]) -> list[Line]:
        self.payment = payment
        return self.lines

    def quote(self, discount: Discount, code: SecretStr | None = None) -> Discount:
        return discount


@quorate.transaction
async def place_order(t: quorate.Transaction, lines: Annotated[list[Line], Field(max_length=3)]) -> Order:
    return await t.create(Order, lines=lines)


class Cart(quorate.EventualObject, allow_delete=True):
    items: crdt.Set[str]
    views: crdt.Counter

    def add(self, item: str) -> list[str]:
        self.items.add(item)
        self.views += 1
        return sorted(self.items)


def test_schemathesis_finds_no_mismatch(tmp_path: Path) -> None:
    require_modules("schemathesis")
    with quorate.Server(objects=[Stock, Order, Cart, place_order]) as server:
        with quorate.Objects(server.objects) as shop:  # so that the lists are never empty
            shop.call(Stock.take, "apples", 0)
            shop.run(place_order, [Line(itemName="tea")])
        with urllib.request.urlopen(f"{server.objects}/openapi.json") as response:
            document = json.load(response)
        operations = [item[method] for item in document["paths"].values() for method in item.keys() - {"parameters"}]
        for operation in operations:
            del operation["responses"]["default"]  # it would match every status
        (tmp_path / "openapi.json").write_text(json.dumps(document))
        (tmp_path / "hooks.py").write_text(HOOKS)
        options = ["--url", server.objects, "--checks", "all", "--max-examples", "20", "--seed", "1", "--no-shrink"]
        options += ["--exclude-checks", "use_after_free"]  # A deleted object with defaults reads as those defaults.
        result = subprocess.run(
            [sys.executable, "-m", "schemathesis.cli", "run", "openapi.json", *options],
            cwd=tmp_path,
            env={**os.environ, "SCHEMATHESIS_HOOKS": "hooks.py"},
            capture_output=True,
            text=True,
        )
    print(result.stdout, result.stderr)
    assert result.returncode == 0
    assert f"Tested: {len(operations)}" in result.stdout
