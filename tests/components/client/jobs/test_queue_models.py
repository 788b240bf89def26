"""Tests that records in keys and jobs never lose a field silently between versions, or on the way through a queue."""

from __future__ import annotations

import dataclasses
import itertools
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random
from typing import Any

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, RootModel
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

import quorate
from quorate.client.shared.values import encode_value, from_json_value
from tests.support.client.recipe_helpers import TIMEOUT_S
from tests.support.earlier_client import EarlierClient


class Place(BaseModel, frozen=True):
    city: str | None = None
    zip_code: str | None = Field(default=None, alias="zip")


class Patch(BaseModel):
    name: str | None = None
    serial: int = Field(default_factory=itertools.count().__next__)
    home: Place = Place()
    visits: list[Place] = []
    by_year: dict[int, Place] = {}
    favorites: frozenset[Place] = frozenset()


def set_fields(value: Any) -> Any:
    if isinstance(value, BaseModel):
        return value.model_fields_set, [set_fields(part) for part in vars(value).values()]
    if isinstance(value, frozenset):
        return {item: item.model_fields_set for item in value}
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return [*map(set_fields, parts)]


def places(count: int) -> list[Place]:
    random = Random(0)
    return [Place.model_validate(random.choice([{}, {"city": str(n)}, {"zip": None}])) for n in range(count)]


PATCH = Patch(name=None, visits=places(5), by_year={2030: Place(zip="1")}, favorites=frozenset(places(20)))
JOBS: list[tuple[Any, Any]] = [
    (Patch(), Patch),
    (PATCH, Patch),
    ({"a": [Patch(home=Place(city="Oslo"))], "b": []}, dict[str, list[Patch]]),
    (RootModel[list[Place]](places(3)), RootModel[list[Place]]),
    (places(1000), list[Place]),
]


@pytest.fixture
def client(quorate_server: quorate.Server) -> Iterator[quorate.Client]:
    with quorate.Client(quorate_server.address) as client:
        yield client


def test_models_keep_their_unset_fields_through_retries_and_dead_letters(client: quorate.Client) -> None:
    jobs = client.queue("patches", attempts=2, backoff=quorate.Backoff(0))
    ids = jobs.put_many([value for value, _ in JOBS])
    assert max(map(len, ids)) == 100
    for job_id, (value, hint) in zip(ids, JOBS, strict=True):
        for step in "requeue", "fail", "die", "done":
            with suppress(ZeroDivisionError), jobs.get(timeout=TIMEOUT_S) as job:
                assert (job.id, job.value) == (job_id, json.loads(encode_value(value)))
                job.value.clear()
                assert job.json(hint) == value and set_fields(job.json(hint)) == set_fields(value)
                if step == "requeue":
                    job.requeue()
                elif step != "done":
                    raise ZeroDivisionError
            if step == "die":
                jobs.retry(*jobs.dead_letters())


@pytest.mark.integration
def test_unset_fields_survive_an_earlier_client(
    client: quorate.Client, quorate_server: quorate.Server, earlier_client: Callable[[str], EarlierClient]
) -> None:
    old, jobs = earlier_client(quorate_server.address), client.queue("patches")
    job_id = jobs.put(PATCH)
    seen = old.run("""
jobs = client.queue("patches", attempts=2, backoff=quorate.Backoff(0.01))
jobs.get().requeue(0.01)
for _ in range(2):
    try:
        with jobs.get() as job:
            raise OSError
    except OSError:
        pass
jobs.retry(*jobs.dead_letters())
job.id, job.value
""")
    assert seen == [job_id, json.loads(encode_value(PATCH))]
    with jobs.get(timeout=TIMEOUT_S) as job:
        assert job.json(Patch) == PATCH and set_fields(job.json(Patch)) == set_fields(PATCH)


# --- renamed fields --------------------------------------------------------------------------


class Plain(BaseModel):
    net_cents: int = 0


class Aliased(BaseModel):
    net_cents: int = Field(0, alias="netCents")


class Choices(BaseModel):
    net_cents: int = Field(0, validation_alias=AliasChoices("netCents", "cents"))


class Converting(BaseModel):
    net_cents: int = 0
    added: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data: Any) -> Any:
        return {"net_cents": data["cents"]} if "cents" in data else data


class Open(Plain, extra="allow"):
    pass


@dataclasses.dataclass
class Data:
    net_cents: int = 0


@pydantic.dataclasses.dataclass
class PydanticData:
    net_cents: int = Field(0, alias="netCents")


class Struct(msgspec.Struct, tag=True):
    net_cents: int = 0


class Partial(TypedDict, total=False):
    net_cents: int


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    unit_price: Data = Data()


@pytest.mark.parametrize(
    ("hint", "name"),
    [
        (Aliased, "net_cents"),
        (Aliased, "netCents"),
        (PydanticData, "net_cents"),
        (Choices, "cents"),
        (Converting, "cents"),
    ],
)
def test_field_is_read_under_its_name_and_its_aliases(hint: Any, name: str) -> None:
    assert from_json_value({name: 900}, hint).net_cents == 900
    assert from_json_value({name: 900, "newer": 1}, hint).net_cents == 900
    assert from_json_value({}, hint).net_cents == 0


@pytest.mark.parametrize("record", [Plain, Aliased, Open, Data, PydanticData, Struct, Partial])
def test_renamed_field_is_never_read_as_its_default(record: Any) -> None:
    stored, outer = {"cents": 900}, dataclasses.make_dataclass("Outer", [("part", record)])
    cases = [(stored, record), ([stored], list[record | None]), ({"a": [stored]}, dict[str, tuple[record]])]
    cases.append(({"part": stored}, outer))
    if record is not Struct:
        cases.append(({"part": stored}, pydantic.create_model("Model", part=(record, ...))))
    for plain, hint in cases:
        with pytest.raises(ValueError, match="no field for the stored member `cents`, and its field `net_cents`"):
            from_json_value(plain, hint)


def test_generated_aliases_are_not_taken_for_renames() -> None:
    value = Camel.model_validate({"unitPrice": {"netCents": 900}})
    assert from_json_value(json.loads(encode_value(value)), Camel).unit_price == Data(900)
    assert from_json_value({"unit_price": {"net_cents": 900}}, Camel).unit_price == Data(900)


def test_older_class_cannot_erase_a_newer_field_of_a_key(client: quorate.Client) -> None:
    stored = {"prices": [{"net_cents": 900, "currency": "EUR"}]}
    client.put("price", stored)
    entry = client.get("price")
    assert entry
    older = entry.json(dict[str, list[Plain]])
    for value in older, {"prices": [older["prices"][0].model_dump()]}:
        with pytest.raises(ValueError, match="Plain has no field for the stored member `currency`"):
            client.replace(entry, value)
    with pytest.raises(ValueError, match="`currency`"), client.transaction() as transaction:
        read = transaction.get("price")
        assert read
        transaction.put("price", read.json(dict[str, list[Plain]]))
    client.replace(entry, entry.json(dict[str, list[Open]]))
    entry = client.get("price")
    assert entry and entry.json() == stored
    entry.json(dict[str, list[Plain]])
    client.replace(entry, {"state": "withdrawn"})


def test_write_that_keeps_the_unknown_members_is_accepted(address: str) -> None:
    class Item(BaseModel):
        id: int

    with quorate.Client(address) as client:
        client.put("items", [{"id": 1}, {"id": 2, "note": "a"}, {"id": 3, "note": "b"}])
        entry = client.get("items")
        assert entry
        items, plain = entry.json(list[Item]), entry.json()
        with pytest.raises(ValueError, match="stored member `note`"):
            client.replace(entry, items)
        with pytest.raises(ValueError, match="stored member `note`"):
            client.replace(entry, [*items[:2], plain[2]])
        client.replace(entry, [{"id": 0}, *plain])
