"""Fields and parameters that Consul would enforce and Quorate cannot. `tests/compat/consul` compares the others."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from tests.support.consul.acl_helpers import ROOT, secured_cluster
from tests.support.consul_cluster import ConsulCluster

TENANCY = {"Namespace": "", "Partition": ""}
SERVICE = {"SocketPath": "", "Ports": None, "Locality": None, "Proxy": {"Mode": "", "MeshGateway": {}}, **TENANCY}
DEFINITION = {"OSService": "", "ScriptArgs": None}
CURRENT_CLIENT_BODIES: dict[str, Any] = {
    "agent/service/register": {"Name": "web", "Check": {"TTL": "1h", "OSService": ""}, **SERVICE},
    "agent/check/register": {"Name": "c", "TTL": "1h", "DockerContainerID": "", **TENANCY},
    "catalog/register": {
        "Node": "n1",
        "Address": "10.0.0.1",
        "Locality": None,
        "Service": {"Service": "web", "PeerName": "", **SERVICE},
        "Check": {"Name": "c", "ExposedPort": 0, "Definition": DEFINITION, **TENANCY},
    },
    "catalog/deregister": {"Node": "n1", **TENANCY},
    "session/create": TENANCY,
    "txn": [{"KV": {"Verb": "set", "Key": "a", **TENANCY}, "Session": None}],
    "acl/policy": {"Name": "p", **TENANCY},
    "acl/role": {"Name": "r", **TENANCY},
    "acl/token": {"AuthMethod": "", **TENANCY},
}
"""Every empty value in these bodies is that of an unsupported field."""


def with_one_field_set(value: Any) -> list[Any]:
    """Return a copy of `value` for each empty field in it, with that field set."""
    if not value:
        return [True if value is False else "x"]
    if not isinstance(value, dict | list):
        return []
    variants = []
    for key in value if isinstance(value, dict) else range(len(value)):
        for changed in with_one_field_set(value[key]):
            variants.append(copy.copy(value))
            variants[-1][key] = changed
    return variants


@pytest.mark.parametrize(("path", "body"), CURRENT_CLIENT_BODIES.items())
def test_unsupported_field_is_accepted_only_if_empty(path: str, body: Any) -> None:
    cluster = secured_cluster(1)
    for variant in with_one_field_set(body):
        reply = cluster.put(f"/v1/{path}", variant, headers=ROOT)
        assert reply.status >= 400, variant
        assert "unknown field" not in reply.text
    assert cluster.put(f"/v1/{path}", body, headers=ROOT).status == 200


def test_repeated_list_of_checks_is_refused() -> None:
    body = b'{"Name": "web", "Checks": [{"TTL": "1h"}], "Checks": []}'
    reply = ConsulCluster(node_count=1).put("/v1/agent/service/register", body)
    assert (reply.status, "more than once" in reply.text) == (400, True)


def test_other_namespaces_and_groups_are_refused() -> None:
    cluster = ConsulCluster(node_count=1)
    assert cluster.put("/v1/kv/a", headers={"x-consul-namespace": "team"}).status == 400
    assert cluster.put("/v1/kv/a", headers={"x-consul-partition": "team"}).status == 400
    assert cluster.get("/v1/health/service/web?sameness-group=a").status == 400
