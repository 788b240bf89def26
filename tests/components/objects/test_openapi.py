"""Tests for the operation ids, errors and schemas of the OpenAPI description."""

from __future__ import annotations

import enum
import json
import re
from decimal import Decimal
from typing import Any

import pydantic

import quorate
from quorate.objects.model.loader import UserCode


class SoldOut(quorate.ObjectError):
    """Too few items are left."""


class Problem(pydantic.BaseModel):
    """Has the name of one of Quorate's own schemas."""

    text: str

    @pydantic.computed_field
    def message(self) -> str:
        return self.text


class Stock(quorate.Object, allow_delete=True):
    items: int = 0

    def take(self, count: int) -> None:
        """Remove items.

        Raises:
            SoldOut: The count
                is too high.
            ValueError: Callers never see this one.
            quorate.ObjectNotFound: There is no such item.

        Example:
            ObjectExists: This is another section.
        """


@quorate.transaction
async def stock_take(t: quorate.Transaction, problem: Problem) -> Problem:
    return problem


API = json.loads(UserCode([Stock, stock_take]).catalogue.openapi)


def resolve(schema: Any) -> Any:
    return API["components"]["schemas"][schema["$ref"].rpartition("/")[2]]


def body(message: Any) -> Any:
    return resolve(message["content"]["application/json"]["schema"])


def test_operation_ids_are_unique() -> None:
    ids = [item[method]["operationId"] for item in API["paths"].values() for method in item if method != "parameters"]
    assert ids[:6] == ["list_stock", "count_stock", "get_stock", "delete_stock", "stock_take", "stock_take_"]


def test_list_has_the_type_of_its_class() -> None:
    page = body(API["paths"]["/stock"]["get"]["responses"]["200"])
    assert resolve(page["properties"]["objects"]["items"])["properties"]["state"]["$ref"].endswith("/Stock")


def test_calls_and_transactions_describe_the_check_of_class_versions() -> None:
    for path in ("/stock/{key}/take", "/stock_take"):
        operation = API["paths"][path]["post"]
        assert "quorate-class-versions" in [parameter["name"] for parameter in operation["parameters"]]
        assert "version_mismatch" in operation["responses"]["412"]["description"]


def test_docstring_declares_errors() -> None:
    responses = API["paths"]["/stock/{key}/take"]["post"]["responses"]
    for status, names in [("409", ["SoldOut", "Problem"]), ("404", ["ObjectNotFound", "Problem"])]:
        choices = responses[status]["content"]["application/problem+json"]["schema"]["anyOf"]
        assert [choice["$ref"].rpartition("/")[2] for choice in choices] == names
    assert responses["409"]["description"].endswith("- `SoldOut`: The count is too high.")


def test_model_has_separate_input_and_output_schemas() -> None:
    operation = API["paths"]["/stock_take"]["post"]
    assert [*resolve(body(operation["requestBody"])["properties"]["problem"])["properties"]] == ["text"]
    assert [*body(operation["responses"]["200"])["properties"]] == ["text", "message"]
    assert "detail" in API["components"]["schemas"]["Problem"]["properties"]


class Level(enum.IntEnum):
    LOW = 1


class Prices(pydantic.BaseModel):
    base: Decimal
    by_count: dict[int, float]
    by_level: dict[Level, float]
    level: Level
    previous: Prices | None = None


@quorate.transaction
async def set_prices(t: quorate.Transaction, prices: Prices) -> None: ...


def test_schema_of_a_model_restricts_the_strings_that_stand_for_numbers() -> None:
    document = json.loads(UserCode([set_prices]).catalogue.openapi)
    fields = document["components"]["schemas"]["Prices"]["properties"]
    assert fields["by_level"]["propertyNames"] == {"enum": ["1"]}
    for schema in fields["base"]["anyOf"][1], fields["by_count"]["propertyNames"]:
        assert re.search(schema["pattern"], "-12") and not re.search(schema["pattern"], "tea")
