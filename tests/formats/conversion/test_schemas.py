"""Tests the conversion of registered schemas.

Commit fc94db04 wrote the sample. For each annotation, it has the schema of a class `C` with a field `v` of that type.
"""

from __future__ import annotations

import json
import uuid
from dataclasses import dataclass, field
from pathlib import Path

import pytest

import quorate
from quorate.conversion.schemas import convert_schema, report_refused_types
from quorate.conversion.source import Source
from quorate.objects.model.reflection import object_type_of
from quorate.objects.model.schema import Schema, describe_code, misleading_changes, parse_schema

SCHEMAS: dict[str, str] = json.loads(Path(__file__).with_name("schemas_22.json").read_text())


@dataclass
class Line:
    id: uuid.UUID = field(default_factory=uuid.uuid4)


def describe(hint: object) -> Schema:
    cls = type("C", (quorate.Object,), {"__annotations__": {"v": hint}, "__module__": __name__})
    return describe_code({"c": object_type_of(cls)}, {}, {})


def test_unchanged_code_keeps_its_digests() -> None:
    digest, text = convert_schema(SCHEMAS["Line"])
    today = describe(Line)
    assert (digest, today.number_in([parse_schema(text)])) == (today.record_digest(), 1)


def test_unrecorded_alias_is_not_taken_for_a_new_one() -> None:
    pydantic = pytest.importorskip("pydantic")
    today = describe(pydantic.create_model("MV", a=(int, pydantic.Field(0, alias="A"))))
    assert misleading_changes([parse_schema(SCHEMAS["MV"])], today)
    assert not misleading_changes([parse_schema(convert_schema(SCHEMAS["MV"])[1])], today)


@pytest.mark.parametrize("hint", ["SecretStr", "list[M1|M2]", "M1|dict[str,int]", "E|str", "dict[int|str,int]"])
def test_refused_type_is_named(hint: str) -> None:
    reports: list[str] = []
    report_refused_types(SCHEMAS[hint], Source(22, reports.append))
    assert [report.partition(" holds ")[0] for report in reports] == ["objects: C.v of /c"]


@pytest.mark.parametrize("hint", ["int|Decimal", "E|E2", "K1|K2", "S1|S2"])
def test_accepted_type_is_not_named(hint: str) -> None:
    reports: list[str] = []
    report_refused_types(SCHEMAS[hint], Source(22, reports.append))
    assert reports == []
