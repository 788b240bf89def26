"""Tests the Consul key-value endpoints and blocking queries on a simulated cluster."""

from __future__ import annotations

import asyncio
import base64

import pytest

from quorate.common.runtime.memory import WATCHES
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.store.kv import DeleteKey, DeleteTree, SetKey
from quorate.services.consul.store.kv_rows import TOMBSTONES
from quorate.services.consul.store.state import encode
from quorate.services.consul.store.store import ConsulStore
from tests.support.consul_cluster import ConsulCluster, Reply


@pytest.mark.integration
def test_write_wakes_only_the_queries_that_depend_on_it() -> None:
    cluster = ConsulCluster()
    assert cluster.put("/v1/kv/a/b?flags=7", b"one").json is True
    reply = cluster.get("/v1/kv/a/b", node=1)
    assert reply.json == [
        {
            "LockIndex": 0,
            "Key": "a/b",
            "Flags": 7,
            "Value": "b25l",
            "CreateIndex": reply.index,
            "ModifyIndex": reply.index,
        }
    ]
    key = cluster.start_get(f"/v1/kv/a/b?index={reply.index}", node=1)
    prefix = cluster.start_get(f"/v1/kv/a?recurse&index={reply.index}", node=2)
    cluster.put("/v1/kv/other", b"x")
    cluster.put("/v1/kv/a/b?flags=7", b"one")
    cluster.sleep(1)
    assert not key.done() and not prefix.done()
    cluster.delete("/v1/kv/a?recurse")
    cluster.sleep(1)
    assert key.result().status == prefix.result().status == 404
    assert key.result().index == prefix.result().index > reply.index


def set_keys(cluster: ConsulCluster, prefix: str, count: int, value: bytes = b"") -> None:
    for start in range(0, count, 100):
        keys = (f"{prefix}{number:04}" for number in range(start, min(start + 100, count)))
        cluster.put("/v1/txn", [operation("set", key, Value=base64.b64encode(value).decode()) for key in keys])


def operation(verb: str, key: str, **fields: object) -> dict[str, object]:
    return {"KV": {"Verb": verb, "Key": key, **fields}}


def test_check_and_set() -> None:
    cluster = ConsulCluster(node_count=1)
    assert [cluster.put("/v1/kv/a?cas=0").json for _ in range(2)] == [True, False]
    index = cluster.get("/v1/kv/a").index
    assert [cluster.put(f"/v1/kv/a?cas={index}", b"x").json for _ in range(2)] == [True, False]
    assert cluster.delete(f"/v1/kv/a?cas={index}").json is False
    assert cluster.get("/v1/kv/a?raw").body == b"x"


def test_invalid_requests_get_the_status_that_consul_returns() -> None:
    cluster = ConsulCluster(node_count=1)
    for method, target, body, status in [
        ("GET", "/v1/kv/", b"", 400),
        ("GET", "/v1/kv/a?stale&consistent", b"", 400),
        ("GET", "/v1/kv/a?wait=5", b"", 400),
        ("GET", "/v1/kv/a?dc=other", b"", 500),
        ("GET", "/v1/kv/a%00", b"", 400),
        ("GET", "/v1/kv/a//b", b"", 301),
        ("GET", "/v1/nothing", b"", 404),
        ("POST", "/v1/kv/a", b"", 405),
        ("PUT", f"/v1/kv/a?flags={1 << 64}", b"", 500),
        ("PUT", "/v1/kv/a", bytes((512 << 10) + 1), 413),
        ("PUT", "/v1/txn", b"[" * 100_000, 400),
        ("PUT", "/v1/txn", [operation("set", "a", Flags=1 << 64)], 400),
        ("PUT", "/v1/txn", [operation("get", "a")] * 129, 413),
    ]:
        assert cluster.request(method, target, body).status == status, target


def test_failed_transaction_lists_every_error_and_changes_nothing() -> None:
    cluster = ConsulCluster(node_count=1)
    set_keys(cluster, "a/", 300)
    store = cluster.store(0)
    before = list(store.scan(b"k"))
    body = [operation("delete-tree", "a/"), operation("get", "a/0001"), operation("set", "b"), operation("cas", "b")]
    reply = cluster.put("/v1/txn", body)
    assert (reply.status, [error["OpIndex"] for error in reply.json["Errors"]]) == (409, [1, 3])
    assert list(store.scan(b"k")) == before


def test_transaction_has_one_index_and_reads_its_own_writes() -> None:
    cluster = ConsulCluster(node_count=1)
    body = [operation("set", "a", Value="MQ=="), operation("set", "ab"), operation("get-tree", "a")]
    results = [result["KV"] for result in cluster.put("/v1/txn", body).json["Results"]]
    assert [(each["Key"], each["Value"]) for each in results] == [
        ("a", None),
        ("ab", None),
        ("a", "MQ=="),
        ("ab", None),
    ]
    assert len({each["ModifyIndex"] for each in results}) == 1


@pytest.mark.integration
def test_large_listing_is_a_snapshot_and_a_large_deletion_is_atomic() -> None:
    cluster = ConsulCluster(node_count=1)
    set_keys(cluster, "a/", 1_500, bytes(200))
    store = cluster.store(0)

    async def list_and_delete() -> Reply:
        listing = asyncio.create_task(cluster.call("GET", "/v1/kv/a/?recurse&stale"))
        await asyncio.sleep(0)
        command = encode(DeleteTree("a/"))
        assert store.apply([command], 0) == []
        second = asyncio.create_task(cluster.call("GET", "/v1/kv/a/?keys&stale"))
        results: list[object] = []
        while not results:
            await asyncio.sleep(0)
            results = store.apply([command], 0)
        cluster.frontend(0).on_applied(results, None)
        assert (await second).status == 404
        return await listing

    assert len(cluster.run(0, list_and_delete()).json) == 1_500


def test_index_grows_after_the_tombstone_is_dropped() -> None:
    cluster = ConsulCluster(node_count=1)
    cluster.store(0).max_tombstones = 20
    set_keys(cluster, "a/", 2)
    set_keys(cluster, "b/", 20)
    set_keys(cluster, "c/", 21)
    index = cluster.get("/v1/kv/a/?keys").index
    cluster.delete("/v1/kv/a/0001")
    cluster.delete("/v1/kv/b/?recurse")
    assert cluster.store(0).count(TOMBSTONES.by_name) <= 20
    assert cluster.get("/v1/kv/a/?keys").index > index
    assert cluster.get("/v1/kv/a/0001").index > index
    cluster.put("/v1/kv/c/0000", b"new")
    index = cluster.get("/v1/kv/c/0000").index
    cluster.delete("/v1/kv/c/?recurse")  # This leaves no tombstones.
    assert cluster.get("/v1/kv/c/0000").index > index


def test_parked_query_ends_with_its_wait_or_its_client() -> None:
    cluster = ConsulCluster(node_count=1)
    frontend = cluster.frontend(0)
    short, abandoned = cluster.start_get("/v1/kv/a?index=99&wait=1s"), cluster.start_get("/v1/kv/?recurse&index=99")
    assert frontend.stats()["blocking_queries"] == 2
    cluster.sleep(1.1)
    assert short.result().index == 1

    async def disconnect() -> None:
        abandoned.cancel()

    cluster.run(0, disconnect())
    cluster.sleep(0.1)
    assert frontend.stats()["blocking_queries"] == 0
    assert frontend.backend.config.memory.for_use(WATCHES).used_bytes == 0


def test_only_stale_reads_work_without_a_quorum() -> None:
    cluster = ConsulCluster(settings=ConsulConfig(request_timeout_ms=1_000))
    cluster.put("/v1/kv/a")
    parked = cluster.start_get("/v1/kv/a?index=999")
    cluster.nodes.kill(1)
    cluster.nodes.kill(2)
    cluster.sleep(5)
    assert parked.result().text == cluster.get("/v1/kv/a").text == "No cluster leader"
    stale = cluster.get("/v1/kv/a?stale")
    assert (stale.status, stale.headers["x-consul-knownleader"]) == (200, "false")
    assert int(stale.headers["x-consul-lastcontact"]) >= 5_000
    assert cluster.get("/v1/kv/a?max_stale=1s").status == 500


def test_snapshot_has_the_state_at_its_start() -> None:
    store, copy = ConsulStore(), ConsulStore()
    store.apply([encode(SetKey("a", b"1")), encode(SetKey("b", b"2")), encode(DeleteKey("b"))], 0)
    checksums = [store.checksum(part) for part in store.checksum_parts()]
    chunks, loader = store.snapshot(), copy.restore()
    store.apply([encode(DeleteTree(""))], 0)
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    assert [copy.checksum(part) for part in copy.checksum_parts()] == checksums
