"""Tests that small Consul requests cannot use much memory, and that inconsistent snapshots are refused."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.common.runtime.memory import RESPONSES
from quorate.services.consul.store import catalog, kv, restore, sessions
from quorate.services.consul.store.catalog_rows import Node
from quorate.services.consul.store.kv_rows import Entry
from quorate.services.consul.store.state import Command, Failure, encode
from quorate.services.consul.store.store import ConsulStore
from tests.support.consul_cluster import ConsulCluster

SESSION = "00000000-0000-0000-0000-000000000000"


def register(cluster: ConsulCluster, **fields: Any) -> int:
    return cluster.put("/v1/catalog/register", {"Node": "n", "Address": "a", **fields}).status


def test_checks_cannot_multiply_large_tags() -> None:
    cluster = ConsulCluster(node_count=1)
    cluster.sleep(1)
    large = {"Service": "s", "Tags": ["x" * 100_000]}
    checks = [{"CheckID": str(number), "ServiceID": "s"} for number in range(100)]
    managed = {"Name": "s", "Tags": large["Tags"], "Checks": [check | {"TTL": "1m"} for check in checks]}
    assert register(cluster, Service=large, Checks=checks) == 413
    assert cluster.put("/v1/agent/service/register", managed).status == 413
    assert register(cluster, Service=large, Checks=checks[:5]) == 200
    assert register(cluster, Checks=checks) == 413
    assert register(cluster, Service={"Service": "s"}, Checks=checks) == 200
    assert register(cluster, Service=large) == 413
    assert cluster.store(0).size_bytes < 100_000


def test_listing_that_repeats_a_large_node_is_limited_by_the_memory_budget() -> None:
    cluster = ConsulCluster(node_count=1)
    for number in range(20):
        register(cluster, NodeMeta={"a": "x" * 100_000}, Service={"Service": "s", "ID": str(number)})
    assert len(cluster.get("/v1/health/service/s").json) == 20
    budget = cluster.frontend(0).backend.config.memory.for_use(RESPONSES)
    budget.limit_bytes = 1_000_000
    reply = cluster.get("/v1/health/service/s")
    assert reply.status == 500 and "too large" in reply.text and budget.used_bytes == 0


@pytest.mark.parametrize(
    ("key", "data", "command"),
    [
        (b"kv\xff", encode(Entry(b"", 0, 2)), kv.DeleteTree("")),
        (b"kva", encode(Entry(b"", 0, 2, (1 << 64) - 1)), sessions.AcquireLock("a", b"", 0, SESSION)),
        (f"kl{SESSION}/missing".encode(), b"", sessions.DestroySession(SESSION)),
        (b"cVn\0\0check\0", b"ccmissing", catalog.Deregister("n")),
        (b"sbn\0\0", b"\xff", catalog.Deregister("n")),
        (b"stx", encode(sessions.Timer(SESSION, 1)), kv.DeleteTree("")),
    ],
)
def test_snapshot_whose_rows_would_stop_the_node_is_refused(key: bytes, data: bytes, command: Command) -> None:
    session = sessions.Session(SESSION, "n", create_index=2)
    rows = [(key, 2, data), (b"cnn\0", 2, encode(Node("n"))), (sessions.session_key(SESSION), 2, encode(session))]
    stage = restore.StageRestore("id", encode(sorted(rows)), True)
    commands = [*map(encode, (restore.BeginRestore("id"), stage, restore.FinishRestore("id", 2), command))]
    store, results = ConsulStore(), list[Any]()
    while len(results) < len(commands):
        results += store.apply(commands[len(results) :], 0)
    assert isinstance(results[2], Failure)


def test_snapshot_with_every_kind_of_row_is_accepted() -> None:
    cluster = ConsulCluster(node_count=1)
    cluster.sleep(1)
    assert register(cluster, Service={"Service": "S"}, Checks=[{"CheckID": "C", "ServiceID": "s"}]) == 200
    cluster.put("/v1/agent/service/register", {"Name": "Web", "Check": {"TTL": "1m"}})
    cluster.put("/v1/event/fire/deploy")
    for key in "ab":
        session = cluster.put("/v1/session/create", {"TTL": "10s"}).json["ID"]
        assert cluster.put(f"/v1/kv/{key}/x?acquire={session}").json
    cluster.put(f"/v1/session/destroy/{session}")
    assert cluster.put("/v1/snapshot", cluster.get("/v1/snapshot").body).status == 200
