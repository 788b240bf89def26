"""Tests that floods of blocking queries share their work, and leave room for other clients."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from quorate.net.http1.client import HttpConnection
from quorate.net.http1.messages import CONNECTION_CLOSE
from quorate.services.consul.api import blocking, kv
from quorate.services.consul.api.large_body import LargeBody
from tests.support.consul_cluster import ConsulCluster, Reply

LARGE = kv.MAX_INLINE_ROWS + 1


def cluster_with_keys(count: int) -> ConsulCluster:
    cluster = ConsulCluster(node_count=1)
    operations = [{"KV": {"Verb": "set", "Key": f"a/{number:03}", "Value": "AAAA" * 500}} for number in range(count)]
    for start in range(0, count, 100):
        assert cluster.put("/v1/txn", operations[start : start + 100]).status == 200
    return cluster


def start_all(cluster: ConsulCluster, targets: list[str]) -> list[asyncio.Task[Reply]]:
    async def start() -> list[asyncio.Task[Reply]]:
        return [asyncio.create_task(cluster.call("GET", target)) for target in targets]

    return cluster.run(0, start())


@pytest.fixture
def listings(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Receives the query string of each listing of keys that is built."""
    calls: list[str] = []
    build = kv._list

    def record(request: Any, *arguments: Any) -> Any:
        calls.append(request.http.query)
        return build(request, *arguments)

    monkeypatch.setattr(kv, "_list", record)
    return calls


@pytest.mark.parametrize("key_count", [3, LARGE])
def test_identical_woken_queries_share_one_evaluation(key_count: int, listings: list[str]) -> None:
    cluster = cluster_with_keys(key_count)
    index = cluster.get("/v1/kv/a/?keys").index
    queries = start_all(cluster, [f"/v1/kv/a/?recurse&index={index}&wait={60 + number}s" for number in range(10)])
    cluster.sleep(0.1)
    names, later = start_all(cluster, [f"/v1/kv/a/?keys&index={index}", f"/v1/kv/a/?keys&index={index + 100}"])
    cluster.sleep(0.1)
    listings.clear()
    cluster.put("/v1/kv/a/new")
    cluster.sleep(0.1)
    assert len(listings) == 2
    assert {len(query.result().json) for query in queries} == {key_count + 1}
    assert names.result().json[-1] == "a/new" and not later.done()


def test_read_does_not_join_a_scan_that_began_before_a_write(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = cluster_with_keys(LARGE)
    build, is_paused = kv._list, True

    def build_after_pause(request: Any, *arguments: Any) -> Any:
        while is_paused:
            yield 1_000
        return (yield from build(request, *arguments))

    monkeypatch.setattr(kv, "_list", build_after_pause)
    first, twin = start_all(cluster, ["/v1/kv/a/?keys"] * 2)
    cluster.wait_until(lambda: cluster.frontend(0).backend.component(blocking.BlockingQueries)._views)
    cluster.put("/v1/kv/a/new")
    [second] = start_all(cluster, ["/v1/kv/a/?keys"])
    cluster.sleep(0.01)
    is_paused = False
    cluster.wait_until(second.done)
    assert [len(each.result().json) for each in (first, twin, second)] == [LARGE, LARGE, LARGE + 1]


def test_listing_does_not_wait_for_different_blocking_queries(listings: list[str]) -> None:
    cluster = cluster_with_keys(LARGE)
    start_all(cluster, [*(f"/v1/kv/a/?keys&index=999&unknown={number}" for number in range(30)), "/v1/kv/a/?keys"])
    cluster.sleep(0.1)
    assert len(listings) == 31 and listings.index("keys") < 10


def test_shared_body_is_charged_to_one_connection() -> None:
    async def run() -> None:
        body, first_held, second_held = LargeBody([b"[1", b"]"]), list[int](), list[int]()
        first, second = body.stream(first_held.append), body.stream(second_held.append)
        assert await anext(first) == await anext(second) == b"[1"
        assert (first_held[-1], second_held) == (3, [])
        assert [chunk async for chunk in first] == [b"]"]
        assert second_held == [3]

    asyncio.run(run())


def test_excess_blocking_query_is_refused_and_loses_its_connection() -> None:
    cluster = ConsulCluster(node_count=1)
    frontend = cluster.frontend(0)
    config = frontend.backend.config
    object.__setattr__(config, "limits", replace(config.limits, max_connections=4))
    cluster.sleep(0.1)

    async def send_over_socket() -> None:
        parked = [await asyncio.open_connection(config.host, frontend.port) for _ in range(3)]
        for _, parked_writer in parked:
            parked_writer.write(b"GET /v1/kv/a?index=999 HTTP/1.1\r\nhost: localhost\r\n\r\n")
        await asyncio.sleep(0.1)
        reader, writer = await asyncio.open_connection(config.host, frontend.port)
        connection = HttpConnection(reader, writer)
        response = await connection.exchange("GET", "/v1/kv/a?index=999", {"host": "localhost"}, b"")
        assert response.status == 429 and CONNECTION_CLOSE in response.headers.items() and not connection.is_reusable
        assert await asyncio.wait_for(reader.read(), 1) == b""
        assert frontend.stats()["blocking_queries"] == 3

    cluster.run(0, send_over_socket())
