"""Tests that a cached list of instances is never outdated or shown to the wrong caller, and that memory is bounded.

`test_catalog.py` compares cached and uncached responses during random changes to the catalog.
"""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from quorate.common.runtime.memory import CACHE
from quorate.services.consul.api.discovery import health
from quorate.services.consul.api.discovery.json_forms import check_json, service_json
from quorate.services.consul.api.discovery.listing import MAX_INLINE_ITEMS
from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster
from tests.support.consul_cluster import ConsulCluster

HEALTH = "/v1/health/service/web"
RULES = {"service": {"web": {"policy": "read"}}, "node_prefix": {"": {"policy": "read"}}}


def register(cluster: ConsulCluster, node: str) -> None:
    body = {"Node": node, "Address": "a", "Service": {"Service": "web"}}
    assert cluster.put("/v1/catalog/register", body, headers=ROOT).status == 200


@pytest.mark.parametrize("count", [1, MAX_INLINE_ITEMS + 1])
def test_repeated_query_does_not_scan_the_catalog(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ConsulCluster(node_count=1)
    for number in range(count):
        register(cluster, f"n{number}")
    first = cluster.get(HEALTH)
    monkeypatch.delattr("quorate.services.consul.api.discovery.listing.find")
    assert len(first.json) == count and cluster.get(f"{HEALTH}?index=1") == first


@pytest.mark.parametrize("changed", ["policy", "token"])
def test_response_follows_the_permissions_of_its_caller(changed: str) -> None:
    cluster = secured_cluster(1)
    register(cluster, "n")
    token = create_token(cluster, RULES)
    headers = {"x-consul-token": token["SecretID"]}
    assert len(cluster.get(HEALTH, headers=headers).json) == 1
    assert cluster.get(HEALTH).json == []
    if changed == "policy":
        cluster.delete(f"/v1/acl/policy/{token['Policies'][0]['ID']}", headers=ROOT)
    else:
        cluster.put(f"/v1/acl/token/{token['AccessorID']}", {"Policies": []}, headers=ROOT)
    assert cluster.get(HEALTH, headers=headers).json == []


def test_restore_of_other_data_with_the_same_index_is_visible() -> None:
    cluster, other = ConsulCluster(node_count=1), ConsulCluster(node_count=1)
    register(cluster, "old")
    register(other, "new")
    assert cluster.get(HEALTH).index == other.get(HEALTH).index
    assert cluster.put("/v1/snapshot", other.get("/v1/snapshot").body).status == 200
    assert cluster.get(HEALTH).json[0]["Node"]["Node"] == "new"


def test_distinct_queries_stay_within_the_budget() -> None:
    cluster = ConsulCluster(node_count=1)
    budget = cluster.frontend(0).backend.config.memory.for_use(CACHE)
    budget.limit_bytes = 5_000
    register(cluster, "n")
    for number in range(20):
        assert cluster.get(f"{HEALTH}?unique={number}").json
    assert 0 < budget.used_bytes <= budget.limit_bytes


def test_each_permitted_token_has_one_entry() -> None:
    cluster = secured_cluster(1)
    budget = cluster.frontend(0).backend.config.memory.for_use(CACHE)
    register(cluster, "n")
    assert cluster.get(HEALTH).json == [] and budget.used_bytes == 0
    cluster.get(HEALTH, headers=ROOT)
    entry_bytes = budget.used_bytes
    token = create_token(cluster, RULES)  # Its new policy invalidates the entry.
    for headers in (ROOT, {"x-consul-token": token["SecretID"]}):
        cluster.get(HEALTH, headers=headers)
    assert round(budget.used_bytes / entry_bytes) == 2


@pytest.mark.parametrize(
    ("verb", "change", "encoded_ids"),
    [
        ("register", {"Service": {"Service": "web", "ID": "a", "Port": 1}}, "a"),
        ("register", {"Check": {"Name": "own", "ServiceID": "A"}}, "a"),
        ("register", {"Check": {"Name": "own", "ServiceID": "b"}}, "ab"),
        ("register", {"Check": {"Name": "shared"}}, "ab"),
        ("register", {"Check": {"Name": "shared", "ServiceID": "a"}}, "ab"),
        ("register", {"Address": "moved"}, "ab"),
        ("deregister", {"CheckID": "own"}, "a"),
        ("deregister", {"CheckID": "shared"}, "ab"),
        ("deregister", {"ServiceID": "a"}, ""),
    ],
)
def test_only_changed_instances_are_encoded_again(
    verb: str, change: dict[str, Any], encoded_ids: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, node = ConsulCluster(node_count=1), {"Node": "N", "Address": "a"}
    register(cluster, "other")
    checks = [{"Name": "own", "ServiceID": "a", "Status": "passing"}, {"Name": "shared", "Status": "passing"}]
    for name in "ab":
        cluster.put("/v1/catalog/register", node | {"Service": {"Service": "web", "ID": name}, "Checks": checks})
    before = cluster.get(HEALTH)
    monkeypatch.setattr(health, "service_json", convert := Mock(wraps=service_json))
    cluster.put(f"/v1/catalog/{verb}", node | change)
    assert cluster.get(HEALTH).body != before.body
    assert "".join(call.args[0].id for call in convert.call_args_list) == encoded_ids
    for target in (f"{HEALTH}?passing=0", f"{HEALTH}?passing"):
        assert cluster.get(target) == cluster.get(f"{target}&filter=Service.Port!=9")  # A filter needs the rows.


def test_query_for_passing_instances_stops_at_the_first_failing_check(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, node = ConsulCluster(node_count=1), {"Node": "n", "Address": "a"}
    checks = [{"Name": f"c{number}", "Status": "critical"} for number in range(20)]
    for name in "abc":
        cluster.put("/v1/catalog/register", node | {"Service": {"Service": "web", "ID": name}, "Checks": checks})
    monkeypatch.setattr(health, "check_json", convert := Mock(wraps=check_json))
    assert cluster.get(f"{HEALTH}?passing").json == [] and not convert.called
    assert [len(each["Checks"]) for each in cluster.get(HEALTH).json] == [20] * 3


def test_instances_stay_within_the_budget() -> None:
    cluster = ConsulCluster(node_count=1)
    budget = cluster.frontend(0).backend.config.memory.for_use(CACHE)
    budget.limit_bytes = 3_000
    for number in range(10):
        register(cluster, f"n{number}")
        assert len(cluster.get(HEALTH).json) == number + 1
        assert 0 < budget.used_bytes <= budget.limit_bytes
