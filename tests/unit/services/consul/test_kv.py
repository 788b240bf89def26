"""Tests the Consul key-value endpoints and blocking queries on a simulated cluster."""

from __future__ import annotations

from tests.support.consul_cluster import Cluster


def test_write_wakes_only_the_queries_that_depend_on_it() -> None:
    cluster = Cluster()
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
