"""Tests the Consul service after restores, at the storage quota, and in the audit log."""

from __future__ import annotations

import asyncio
import base64
import dataclasses
from unittest.mock import Mock

import pytest

from quorate.services.consul.agent import prober
from quorate.services.consul.agent.liveness import agent_id
from quorate.services.consul.agent.probes import Outcome
from quorate.services.consul.api import snapshot
from quorate.services.consul.store import catalog, restore
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.kv_rows import TOMBSTONES
from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster
from tests.support.consul.health_checks import SECOND_NS, get_check, register
from tests.support.consul_cluster import ConsulCluster


def one_node() -> ConsulCluster:
    cluster = ConsulCluster(node_count=1)
    cluster.sleep(1)
    return cluster


def test_session_rule_applies_to_every_spelling_of_a_node() -> None:
    cluster = secured_cluster(1)
    rules = {"session_prefix": {"": {"policy": "write"}}, "session": {"node-0": {"policy": "deny"}}}
    headers = {"x-consul-token": create_token(cluster, rules)["SecretID"]}
    assert cluster.put("/v1/session/create", {"Node": "NODE-0"}, headers=headers).status == 403
    session = cluster.put("/v1/session/create", {"Node": "NODE-0"}, headers=ROOT).json["ID"]
    assert cluster.put(f"/v1/session/destroy/{session}", headers=headers).status == 403


def test_agent_from_a_backup_stays_until_it_is_deregistered() -> None:
    cluster = one_node()
    node = rows.Node("old", "10.0.0.1", agent_id("the original cluster", 0))
    command = catalog.RegisterAgent(node, rows.Service("old", rows.CONSUL_SERVICE, rows.CONSUL_SERVICE))
    cluster.run(0, cluster.frontend(0).backend.submit(command))
    cluster.sleep(8)
    assert get_check(cluster, "old", "serfHealth").status == "critical"
    assert cluster.put("/v1/catalog/deregister", {"Node": "old"}).status == 200
    assert cluster.put("/v1/catalog/deregister", {"Node": "node-0"}).status == 400


def test_probes_are_paused_after_a_backup_is_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_probe(*_: object) -> Outcome:
        return Outcome("passing", "")

    monkeypatch.setattr(prober, "run_probe", run_probe)
    cluster = one_node()
    frontend, store = cluster.frontend(0), cluster.store(0)

    async def restore_backup() -> None:
        store.prepare_restore(1000)
        frontend.on_restored()

    cluster.run(0, restore_backup())
    assert not store.stats()["outbound_paused"]  # This backup has no checks.
    agent = register(cluster, 0, tcp="db:1", interval_ns=60 * SECOND_NS)
    cluster.run(0, restore_backup())
    register(cluster, 0, tcp="db:1", interval_ns=SECOND_NS)
    cluster.sleep(2)
    assert store.stats()["outbound_paused"] and not frontend.stats()["probes"]
    assert cluster.run(0, frontend.enable_outbound())
    cluster.sleep(2)
    assert get_check(cluster, agent).status == "passing" and not store.stats()["outbound_paused"]


def test_parts_of_an_interrupted_restore_are_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "ABANDONED_AFTER_MS", 0)
    cluster = one_node()
    for command in (restore.BeginRestore("a"), restore.StageRestore("a", b"x", False)):
        cluster.run(0, cluster.frontend(0).backend.submit(command))
        cluster.sleep(5)
    assert cluster.store(0).count(restore.STAGING) == 2
    cluster.nodes.kill(0)
    cluster.nodes.start(0)
    cluster.sleep(3)
    assert cluster.store(0).count(restore.STAGING) == 2
    cluster.wait_until(lambda: not cluster.store(0).count(restore.STAGING), 10)


def test_full_store_refuses_only_writes_that_add_data() -> None:
    cluster = one_node()
    backend, large = cluster.frontend(0).backend, b"x" * 100_000
    backend.config.quota.own_limit_bytes = backend.config.quota.limit_bytes = len(large)
    session = cluster.put("/v1/session/create").json["ID"]
    assert cluster.put(f"/v1/kv/lock?acquire={session}", b"holder").json and cluster.put("/v1/kv/large", large).json
    operation = {"Key": "lock", "Session": session, "Value": base64.b64encode(large).decode()}
    for target, body in (
        ("kv/key", b"x"),
        ("kv/key?cas=0", b"x"),
        (f"kv/key?acquire={session}", large),
        (f"kv/lock?release={session}", large),
        *(("txn", [{"KV": {"Verb": verb, **operation}}]) for verb in ("set", "cas", "lock", "unlock")),
        ("catalog/register", {"Node": "n", "Address": "a"}),
        ("agent/service/register", {"Name": "web"}),
    ):
        assert cluster.put(f"/v1/{target}", body).status == 507, target
    assert cluster.put(f"/v1/kv/lock?release={session}", b"holder").json and cluster.delete("/v1/kv/large").json
    assert cluster.put("/v1/kv/key", b"x").json


def test_snapshots_and_acl_changes_are_always_audited(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, audit = secured_cluster(1), Mock(logs_reads=False, logs_writes=False)
    backend = cluster.frontend(0).backend
    monkeypatch.setattr(backend, "config", dataclasses.replace(backend.config, audit=audit))
    cluster.put("/v1/kv/key", headers=ROOT)
    cluster.delete("/v1/acl/token/junk")
    cluster.put("/v1/acl/token", {}, headers=ROOT)
    cluster.put("/v1/snapshot", cluster.get("/v1/snapshot", headers=ROOT).body, headers=ROOT)
    operations = [call.args[3] for call in audit.record.call_args_list]
    assert operations == ["PUT /v1/acl/token", "GET /v1/snapshot", "PUT /v1/snapshot"]


def limit_quota(cluster: ConsulCluster, quota_bytes: int) -> None:
    quota = cluster.frontend(0).backend.config.quota
    quota.own_limit_bytes = quota.limit_bytes = quota_bytes


@pytest.mark.parametrize("key_bytes", [1, 250, 2_000])
def test_deleting_keys_frees_the_quota_despite_their_tombstones(key_bytes: int) -> None:
    cluster, count = one_node(), 0
    limit_quota(cluster, 100_000)
    while cluster.put(f"/v1/kv/{count:0{key_bytes}}").status == 200:
        count += 1
    index = cluster.get("/v1/kv/?keys").index
    assert cluster.delete("/v1/kv/?recurse").json and cluster.put("/v1/kv/key").status == 200
    cluster.wait_until(lambda: cluster.store(0).table.memory_bytes() < 25_000)
    assert TOMBSTONES.count(cluster.store(0)) < 15
    assert cluster.get(f"/v1/kv/{0:0{key_bytes}}").index > index, "a blocking query must still see the deletion"


def test_check_changes_its_status_at_the_quota_but_its_output_does_not_grow() -> None:
    cluster = one_node()
    agent = register(cluster, 0, ttl_ns=600 * SECOND_NS)
    assert cluster.put("/v1/agent/check/pass/c?note=fine").status == 200
    limit_quota(cluster, 1)
    assert cluster.put("/v1/agent/check/fail/c?note=out-of-order").status == 200
    check = get_check(cluster, agent)
    assert (check.status, check.output) == ("critical", "out-")


def test_queued_writes_are_checked_against_the_quota_again() -> None:
    cluster = one_node()
    limit_quota(cluster, 1 << 20)

    async def put_all() -> list[int]:
        replies = await asyncio.gather(*[cluster.call("PUT", f"/v1/kv/{key}", bytes(400_000)) for key in range(20)])
        return [reply.status for reply in replies]

    assert sorted(cluster.run(0, put_all())) == [200] * 3 + [507] * 17


def test_snapshot_whose_rows_exceed_the_quota_is_refused() -> None:
    cluster = one_node()
    for key in range(200):
        cluster.put(f"/v1/kv/{key}")
    archive = cluster.get("/v1/snapshot").body
    limit_quota(cluster, cluster.store(0).size_bytes // 2)
    assert cluster.put("/v1/snapshot", archive).status == 507
    limit_quota(cluster, cluster.store(0).size_bytes)
    assert cluster.put("/v1/snapshot", archive).status == 200
