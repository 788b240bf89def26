"""Tests that each call sees its own caller, and never receives the result of another."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

import quorate
from quorate import crdt
from quorate.objects.protocol.messages import Call, ObjectName
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult
from quorate.services.objects.execution.result import STRONG_READ, RequestResult, await_result
from tests.support.objects_cluster import ObjectsCluster, sharded_cluster

pytestmark = pytest.mark.integration


BOOK = ObjectName("book", "a")
NAMES = ["ann", "", "bob", "eve"]


class Book(quorate.Object):
    names: list[str | None] = []  # noqa: RUF012

    def sign(self) -> str | None:
        self.names.append(self.caller)
        return self.caller

    def who(self) -> str | None:
        return self.caller

    def sign_later(self) -> None:
        self.later().call(Book.sign, self.key)
        self.later().run(sign)


class Wall(quorate.EventualObject):
    count: crdt.Counter

    def sign(self) -> str | None:
        self.count += 1
        return self.caller


@quorate.transaction
async def sign(t: quorate.Transaction) -> str | None:
    assert (await t.get(Book, BOOK.key)).sign() == t.caller
    return t.caller


@pytest.fixture(params=["one shard", "sharded"])
def cluster(request: pytest.FixtureRequest) -> ObjectsCluster:
    if request.param == "sharded":
        return sharded_cluster(4, 2, served=(Book, Wall, sign))
    cluster = ObjectsCluster(served=(Book, Wall, sign))
    cluster.sleep(1.5)
    return cluster


def test_concurrent_calls_and_tasks_see_their_own_callers(cluster: ObjectsCluster) -> None:
    async def call_all(node: int) -> None:
        router = cluster.frontend(node)

        async def sign_wall(name: str) -> EventualResult:
            call = Call("sign", b"{}", caller=name)
            return await await_result(
                partial(router.eventual.submit_call, ObjectName("wall", "a"), call, EventualOptions())
            )

        starts: tuple[Callable[[str], Awaitable[RequestResult | EventualResult]], ...] = (
            lambda name: router.call(BOOK, "sign", b"{}", caller=name),
            lambda name: router.call(BOOK, "who", b"{}", caller=name, read_options=STRONG_READ),
            lambda name: router.run("sign", b"{}", caller=name),
            sign_wall,
        )
        for start in starts:
            results = await asyncio.gather(*map(start, NAMES))
            assert [json.loads(result.value) for result in results] == [name or None for name in NAMES]

    for node in cluster.routers():
        cluster.run(node, call_all(node))
    cluster.run(0, cluster.frontend(0).call(ObjectName("book", "a"), "sign_later", b"{}", caller="ann"))
    cluster.sleep(2)
    names = json.loads(cluster.run(0, cluster.frontend(0).read(BOOK)).value)["names"]
    assert names[8 * len(cluster.routers()) :] == [None, None]


def test_request_id_of_another_caller_is_rejected(cluster: ObjectsCluster) -> None:
    async def check(node: int, kind: str) -> None:
        router, request_id = cluster.frontend(node), f"{kind}-{node}"

        async def send(name: str | None) -> RequestResult:
            if kind == "call":
                return await router.call(BOOK, "sign", b"{}", request_id=request_id, is_retry=True, caller=name)
            if kind == "run":
                return await router.run("sign", b"{}", request_id=request_id, is_retry=True, caller=name)
            return await router.delete(BOOK, request_id=request_id, is_retry=True, caller=name)

        in_flight = await asyncio.gather(*map(send, NAMES))
        cached = [await send(name) for name in NAMES]
        [winner] = [result for result in in_flight if result.problem is None]
        [replayed] = [result for result in cached if result.problem is None]
        assert winner.value == replayed.value
        assert {result.problem.name for result in cached if result.problem} == {"RequestReused"}

    for node in cluster.routers():
        for kind in ("call", "run", "delete"):
            cluster.run(node, check(node, kind))
