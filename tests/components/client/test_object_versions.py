"""Tests that a client whose classes differ from the cluster's raises an error instead of inventing values."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import quorate
from tests.support.objects.releases import load_source

SOURCE = """
@dataclass(frozen=True)
class Data:
    cents: int = 0  # more

class Struct(msgspec.Struct, omit_defaults=True, rename="upper"):
    cents: int = 0  # more

class Model(pydantic.BaseModel):
    aliased: int = pydantic.Field(0, alias="other")
    cents: int = 0  # more

class Custom(pydantic.BaseModel, use_enum_values=True):
    items: list[Data] = []

class Box(quorate.Object, version=2, indexes=["size"]):
    size: int = 0  # more

    def grow(self) -> None: self.size += 1
    def grown(self) -> "Box | None": self.size += 1; return self
    def data(self) -> Data: return Data(5)
    def nested(self) -> dict[int, list[Data | None]]: return {1: [None, Data(5)]}
    def unordered(self) -> frozenset[Data]: return frozenset([Data(5), Data(6)])
    def struct(self) -> Struct: return Struct()
    def model(self) -> Model: return Model(cents=5)
    def custom(self) -> Custom: return Custom(items=[Data(5)])

@quorate.transaction
async def fetch(t: quorate.Transaction) -> list[Box]:
    return [await t.get(Box, "a")]
"""


def load(source: str) -> list[Any]:
    code = load_source(source)
    return [code.object_types["box"].cls, code.transactions["fetch"].run]


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    served = load(SOURCE.replace("# more", "; added: int = 1"))
    with quorate.Server(objects=served) as server:
        with quorate.Objects(server.objects) as client:
            client.call(served[0].grow, "a")
        yield server.objects


@pytest.mark.parametrize("version", [1, 2, 3])
def test_state_needs_the_same_version_and_may_have_added_fields(url: str, version: int) -> None:
    box, fetch = load(SOURCE.replace("version=2", f"version={version}"))

    async def read() -> list[Any]:
        async with quorate.AsyncObjects(url) as client, client.watch(box, "a") as watch:
            reads = [client.get(box, key) for key in "aaab"]  # They form a batch.
            queries = anext(client.list(box)), client.page(box, where={"size": 9}), client.count(box, where={"size": 1})
            return await asyncio.gather(*reads, *queries, anext(watch), client.run(fetch), return_exceptions=True)

    for result in asyncio.run(read()):
        if version == 2:
            assert not isinstance(result, Exception)
        else:
            assert isinstance(result, quorate.VersionMismatch)
            assert f"version 2 of Box, but this program has version {version}" in str(result)


@pytest.mark.parametrize("version", [1, 3])
def test_call_that_returns_another_version_does_not_run_or_use_up_its_key(url: str, version: int) -> None:
    box, key = load(SOURCE)[0], f"refused-{version}"
    other, fetch = load(SOURCE.replace("version=2", f"version={version}"))

    async def send_batch() -> list[Any]:
        async with quorate.AsyncObjects(url) as client:
            calls = [client.call(each.grown, key) for each in (box, other, other, box, box)]
            return await asyncio.gather(*calls, client.run(fetch), return_exceptions=True)

    refused = quorate.VersionRefused
    assert [*map(type, asyncio.run(send_batch()))] == [box, refused, refused, box, box, refused]
    with quorate.Objects(url) as client:
        for own_key in (None, key, key):
            with pytest.raises(refused, match="not executed"):
                client.call(other.grown, key, idempotency_key=own_key)
        assert client.call(box.grown, key, idempotency_key=key).size == 4
        with pytest.raises(quorate.VersionMismatch, match="was executed") as caught:
            client.call(other.grown, key, idempotency_key=key)
        assert not isinstance(caught.value, quorate.Refused)
        client.call(other.grow, key)
        assert client.get(box, key).size == 5


def test_eventual_call_that_returns_another_version_does_not_run() -> None:
    source = """
    class Größe(quorate.Object, version=2): pass

    class Visits(quorate.EventualObject):
        count: crdt.Counter
        def visit(self) -> list[Größe]: self.count.increment(); return []
    """
    served = {name: each.cls for name, each in load_source(source).object_types.items()}
    new, old = served["visits"], load_source(source.replace("=2", "=1")).object_types["visits"].cls
    with quorate.Server(objects=[*served.values()]) as server, quorate.Objects(server.objects) as client:
        client.call(new.visit, "a")
        with pytest.raises(quorate.VersionRefused):
            client.call_with("one", old.visit, "a")
        assert client.get(new, "a").count.value == 1


@pytest.mark.parametrize("method", ["data", "nested", "unordered", "struct", "model", "custom"])
def test_result_may_have_added_fields_but_gets_no_default(url: str, method: str) -> None:
    with quorate.Objects(url) as client:
        client.call(getattr(load(SOURCE)[0], method), "a")
        with pytest.raises(quorate.VersionMismatch, match=r"(?i)was executed.*total` is missing"):
            client.call(getattr(load(SOURCE.replace("cents", "total"))[0], method), "a")
