"""Tests the APIs that Consul added after 1.7, which the differential test cannot compare."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster
from tests.support.consul_cluster import ConsulCluster

pytestmark = pytest.mark.integration


@pytest.fixture
def cluster() -> ConsulCluster:
    return secured_cluster()


def get(cluster: ConsulCluster, path: str, node: int = 0) -> Any:
    return cluster.get(f"/v1/{path}", headers=ROOT, node=node).json


def service_template(name: str, **fields: Any) -> dict[str, Any]:
    return {"TemplateName": "builtin/service", "TemplateVariables": {"Name": name}, **fields}


def test_templated_policies_grant_their_rules(cluster: ConsulCluster) -> None:
    cluster.put("/v1/acl/role", {"Name": "r", "TemplatedPolicies": [service_template("db")]}, headers=ROOT)
    links = [service_template("web"), service_template("far", Datacenters=["dc2"])]
    token = create_token(cluster, {}, TemplatedPolicies=links, Roles=[{"Name": "r"}])
    target = f"/v1/agent/service/register?token={token['SecretID']}"
    assert [cluster.put(target, {"Name": name}).status for name in ("web", "db", "far", "x")] == [200, 200, 403, 403]
    assert get(cluster, "acl/tokens?servicename=web") == [token]
    path = f"acl/token/{token['AccessorID']}"
    expanded = get(cluster, f"{path}?expanded=true")
    assert expanded["ExpandedRoles"] == [get(cluster, "acl/role/name/r")]
    assert len(expanded["ExpandedPolicies"]) == 4 and 'service "db"' in expanded["ExpandedPolicies"][-1]["Rules"]
    assert cluster.put(f"/v1/{path}", token | {"TemplatedPolicies": []}, headers=ROOT).status == 200
    assert cluster.put(target, {"Name": "web"}).status == 403
    for invalid in (service_template(""), service_template('a" {'), {"TemplateName": "builtin/missing"}):
        assert cluster.put("/v1/acl/token", {"TemplatedPolicies": [invalid]}, headers=ROOT).status == 500


def test_read_only_policy_is_built_in(cluster: ConsulCluster) -> None:
    policy = get(cluster, "acl/policy/name/builtin%2Fglobal-read-only")
    secret = cluster.put("/v1/acl/token", {"Policies": [{"Name": policy["Name"]}]}, headers=ROOT).json["SecretID"]
    assert [cluster.request(method, f"/v1/kv/a?token={secret}").status for method in ("GET", "PUT")] == [404, 403]
    target = f"/v1/acl/policy/{policy['ID']}"
    assert cluster.put(target, policy, headers=ROOT).status == 200
    assert cluster.put(target, policy | {"Rules": 'acl = "write"'}, headers=ROOT).status == 500
    assert cluster.delete(target, headers=ROOT).status == 500
    names = ("team/a", "builtin/a", "a/b/c")
    assert [cluster.put("/v1/acl/policy", {"Name": name}, headers=ROOT).status for name in names] == [200, 500, 500]


def test_cached_response_is_still_marked_as_filtered(cluster: ConsulCluster) -> None:
    rules = {"node": {"node-1": {"policy": "read"}}, "service": {"consul": {"policy": "read"}}}
    target = f"/v1/health/service/consul?token={create_token(cluster, rules)['SecretID']}"
    for reply in (cluster.get(target), cluster.get(target)):
        assert len(reply.json) == 1 and reply.headers["x-consul-results-filtered-by-acls"] == "true"


def test_service_query_blocks_until_its_hash_changes(cluster: ConsulCluster) -> None:
    cluster.put("/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "1h"}}, headers=ROOT)
    service = get(cluster, "agent/service/web")
    path = f"agent/service/web?hash={service['ContentHash']}"
    parked = cluster.start_get(f"/v1/{path}", headers=ROOT)
    cluster.put("/v1/agent/check/pass/service:web", headers=ROOT)
    assert get(cluster, f"{path}&wait=1s") == service and not parked.done()
    cluster.put("/v1/agent/service/register", {"Name": "web", "Port": 80}, headers=ROOT)
    cluster.wait_until(parked.done)
    assert parked.result().json["Port"] == 80


def test_servers_describe_their_roles(cluster: ConsulCluster) -> None:
    agents = [get(cluster, "agent/self", node) for node in (cluster.leader, cluster.follower)]
    assert [agent["Stats"]["raft"]["state"] for agent in agents] == ["Leader", "Follower"]
    assert get(cluster, "agent/version")["HumanVersion"] == agents[0]["Config"]["Version"]
    state = get(cluster, "operator/autopilot/state")
    assert (state["Leader"], len(state["Voters"]), state["FailureTolerance"]) == (agents[0]["Config"]["NodeID"], 3, 1)
    assert [state["Servers"][agent["Config"]["NodeID"]]["Status"] for agent in agents] == ["leader", "voter"]
    assert [member["Name"] for member in get(cluster, 'agent/members?filter=Name=="node-1"')] == ["node-1"]


def test_usage_counts_names_and_instances(cluster: ConsulCluster) -> None:
    cluster.put("/v1/agent/service/register", {"Name": "web"}, headers=ROOT)
    usage = get(cluster, "operator/usage")["Usage"]["dc1"]
    assert [usage[name] for name in ("Nodes", "Services", "ServiceInstances", "BillableServiceInstances")] == [
        3,
        2,
        4,
        1,
    ]
