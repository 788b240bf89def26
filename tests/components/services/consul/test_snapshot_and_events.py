"""Tests Consul's snapshot and event endpoints on a simulated cluster."""

from __future__ import annotations

import gzip
import io
import random
import tarfile

import pytest

from quorate.services.consul.api.snapshot import FORMAT_LINE
from quorate.services.consul.archive import write_archive
from quorate.services.consul.store import events, restore
from quorate.services.consul.store.state import encode
from quorate.services.consul.store.store import ConsulStore
from quorate.simulation.harness.cluster import node_host
from tests.support.consul_cluster import ConsulCluster


@pytest.mark.integration
def test_restore_replaces_the_data_and_wakes_queries_with_a_new_index() -> None:
    cluster, large = ConsulCluster(), random.Random(0).randbytes(300_000)
    cluster.put("/v1/kv/large", large)
    cluster.put("/v1/kv/key", b"old")
    cluster.sleep(1)
    session = cluster.put("/v1/session/create", {"TTL": "10s"}).json["ID"]
    archive = cluster.get("/v1/snapshot").body
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        assert tar.getnames() == ["meta.json", "state.bin", "SHA256SUMS"]
    cluster.put(f"/v1/session/destroy/{session}")
    cluster.put("/v1/kv/key", b"new")
    cluster.put("/v1/kv/later", b"x")
    seen = cluster.get("/v1/kv/later").index
    queries = [cluster.start_get(f"/v1/kv/{key}?raw&index={seen}", node=1) for key in ("key", "later")]
    assert cluster.put("/v1/snapshot", archive, node=2).status == 200
    cluster.sleep(0.5)
    assert queries[0].result().body == b"old" and queries[1].result().status == 404
    assert all(query.result().index > seen for query in queries)
    assert cluster.get("/v1/kv/large?raw").body == large and not cluster.store(0).count(restore.STAGING)
    assert cluster.put(f"/v1/session/renew/{session}", node=cluster.follower).status == 200


WATCHED = ("kv/key?raw", "kv/deleted?raw", "kv/?keys", "health/service/web?passing", "catalog/service/web?")


def change_watched_results(cluster: ConsulCluster, node: int) -> None:
    cluster.put("/v1/kv/key", b"new", node=node)
    cluster.delete("/v1/kv/deleted", node=node)
    cluster.put("/v1/agent/service/register", {"Name": "web"}, node=node)


@pytest.mark.integration
@pytest.mark.parametrize("cause", ["lagging follower", "restore"])
def test_parked_queries_wake_when_a_snapshot_replaces_the_store(cause: str) -> None:
    cluster = ConsulCluster()
    cluster.sleep(1)
    leader, follower, network = cluster.leader, cluster.follower, cluster.simulation.network
    cluster.put("/v1/kv/deleted", b"x")
    archive = cluster.get("/v1/snapshot").body
    if cause == "restore":
        change_watched_results(cluster, leader)
    parked = []
    for target in (f"/v1/{path}&{mode}" for path in WATCHED for mode in ("stale", "consistent")):
        before = cluster.get(target.replace("stale", "consistent"), node=follower)
        parked.append((target, before, cluster.start_get(f"{target}&index={before.index}", node=follower)))
    table = cluster.store(follower).table
    if cause == "restore":
        assert cluster.put("/v1/snapshot", archive, node=leader).status == 200
    else:
        network.cut(node_host(leader), node_host(follower))
        network.reset(node_host(leader), node_host(follower))
        change_watched_results(cluster, leader)
        for number in range(40):  # The leader compacts its log. No later entry may wake the queries instead.
            cluster.put("/v1/catalog/register", {"Node": "filler", "Address": str(number) * 4_000}, node=leader)
        assert not any(query.done() for _, _, query in parked)
        network.heal(node_host(leader), node_host(follower))
    cluster.wait_until(lambda: cluster.store(follower).table is not table, timeout_s=5)
    cluster.sleep(0.1)
    for target, before, query in parked:
        assert query.done() and query.result().index > before.index and query.result().body != before.body, target


def test_invalid_archive_changes_nothing() -> None:
    cluster = ConsulCluster(node_count=1)
    cluster.put("/v1/kv/key", b"saved")
    archive = cluster.get("/v1/snapshot").body
    cluster.put("/v1/kv/key", b"current")
    records = [FORMAT_LINE, encode([(b"kvkey", 2, b"junk")])]
    for body, problem in (
        (b"", "EOF"),
        (b"junk", "failed to decompress"),
        (archive[: len(archive) // 2], "unexpected EOF"),
        (gzip.compress(gzip.decompress(archive).replace(b"saved", b"wrong")), "hash check failed"),
        (b"".join(write_archive(2, 1, 0, [*map(len, records)], records)), "failed to restore"),
    ):
        reply = cluster.put("/v1/snapshot", body)
        assert reply.status == 500 and problem in reply.text
    cluster.sleep(0.1)
    assert cluster.get("/v1/kv/key?raw").body == b"current" and not cluster.store(0).count(restore.STAGING)


def test_newer_restore_supersedes_an_unfinished_one() -> None:
    commands = [
        restore.BeginRestore("a"),
        restore.StageRestore("a", encode([(b"a1", 2, b"")]), True),
        restore.BeginRestore("b"),
        restore.FinishRestore("a", 100),
        restore.AbortRestore("a"),
        restore.FinishRestore("b", 50),
    ]
    store = ConsulStore()
    results = store.apply([*map(encode, commands)], 0)
    assert "another restore" in results[3].message and results[5] is None
    assert len(store.table) == 0 and store.index == store.min_index == 51


@pytest.mark.integration
def test_event_query_blocks_while_the_last_event_for_its_agent_is_the_same() -> None:
    cluster = ConsulCluster()
    cluster.sleep(1)
    for number in range(4):  # The hashes both rise and fall.
        index = cluster.get("/v1/event/list", node=1).index
        query = cluster.start_get(f"/v1/event/list?index={index}", node=1)
        cluster.put("/v1/event/fire/deploy?node=node-2")
        cluster.put("/v1/event/fire/deploy?service=missing")
        cluster.sleep(0.1)
        assert not query.done()
        fired = cluster.put("/v1/event/fire/deploy?node=-[01]$", b"hi").json
        cluster.sleep(0.1)
        assert len(query.result().json) == number + 1 and query.result().json[-1]["ID"] == fired["ID"]
    assert cluster.put("/v1/event/fire/deploy?node=(").text.startswith("Invalid node filter")


def test_only_the_newest_events_are_kept() -> None:
    store = ConsulStore()
    store.apply([encode(events.FireEvent(events.Event("id", "name")))] * (events.MAX_EVENTS + 5), 0)
    assert [*map(events.number_of, store.keys(events.EVENTS, 1_000))] == [*range(6, events.MAX_EVENTS + 6)]
