"""Tests the permissions and limits of catalog operations in transactions. The differential test covers the verbs."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster
from tests.support.consul.random_requests import catalog_operation as operation
from tests.support.consul_cluster import ConsulCluster

ID = "99999999-2222-3333-4444-555555555555"


@pytest.fixture
def cluster() -> ConsulCluster:
    cluster = secured_cluster(1)
    assert not errors(
        cluster,
        operation("Node", "set", "other", ID=ID),
        operation("Service", "set", "other", "db"),
        operation("Check", "set", "other", "c", ServiceID="db", Status="passing"),
    )
    return cluster


def errors(cluster: ConsulCluster, *operations: Any, headers: dict[str, str] = ROOT) -> list[str]:
    return [error["What"] for error in cluster.put("/v1/txn", operations, headers=headers).json["Errors"] or ()]


def test_token_changes_and_reads_only_its_own_rows(cluster: ConsulCluster) -> None:
    rules = {"node": {"own": {"policy": "write"}}, "service": {"web": {"policy": "write"}}}
    headers = {"x-consul-token": create_token(cluster, rules)["SecretID"]}
    web = operation("Service", "set", "other", "web")
    for attack in (
        operation("Node", "set", "other"),
        operation("Node", "set", "own", ID=ID),
        operation("Node", "delete", "own", ID=ID),
        operation("Service", "set", "other", "db-2"),
        operation("Service", "set", "other", "db", Service="web"),
        operation("Service", "delete", "other", "db", Service="web"),
        operation("Check", "set", "other", "new"),
        operation("Check", "set", "other", "new", ServiceID="db", ServiceName="web"),
        operation("Check", "set", "other", "c", ServiceID="web"),
        operation("Check", "delete", "other", "c", ServiceID="web"),
        {"KV": {"Verb": "set", "Key": "a"}},
    ):
        [error] = errors(cluster, web, attack, headers=headers)
        assert "lacks permission" in error, attack
    assert not errors(cluster, web, operation("Check", "set", "other", "new", ServiceID="web"), headers=headers)
    rows = ("Node", ""), ("Service", "db"), ("Service", "web"), ("Check", "c")
    reply = cluster.put("/v1/txn", [operation(kind, "get", "other", id_) for kind, id_ in rows], headers=headers).json
    assert [result["Service"]["ID"] for result in reply["Results"]] == ["web"] and reply["ResultsFilteredByACLs"]


def test_rollback_restores_the_sessions_and_locks_of_a_deleted_node(cluster: ConsulCluster) -> None:
    session = cluster.put("/v1/session/create", {"Node": "other", "NodeChecks": ["c"]}, headers=ROOT).json["ID"]
    assert cluster.put(f"/v1/kv/lock?acquire={session}", headers=ROOT).json
    before, deletion = list(cluster.store(0).scan(b"")), operation("Node", "delete", "", ID=ID)
    assert errors(cluster, deletion, operation("Service", "set", "other", "db")) == ["Missing node registration"]
    assert list(cluster.store(0).scan(b"")) == before
    assert not errors(cluster, deletion)
    assert "Session" not in cluster.get("/v1/kv/lock", headers=ROOT).json[0]


def test_rows_of_an_agent_cannot_be_changed(cluster: ConsulCluster) -> None:
    for kind, id_ in (("Node", ""), ("Service", "consul"), ("Check", "serfHealth")):
        for verb in ("set", "delete"):
            assert errors(cluster, operation(kind, verb, "node-0", id_)), (kind, verb)


def test_tags_are_not_copied_without_bound(cluster: ConsulCluster) -> None:
    assert not errors(cluster, *(operation("Check", "set", "other", f"c{n}", ServiceID="db") for n in range(100)))
    updates = (operation("Service", "set", "other", "db", Tags=[letter * 30_000]) for letter in "abc")
    assert "too large" in errors(cluster, *updates)[0]
