"""Tests that a blocking query ends when its ACL token loses the permission, although its result has not changed."""

from __future__ import annotations

import pytest

from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster

RULES = {"key_prefix": {"": {"policy": "read"}}}


@pytest.mark.integration
@pytest.mark.parametrize("change", ["delete token", "unlink policy", "delete policy", "change policy", "expire"])
def test_blocking_query_ends_with_its_permission(change: str) -> None:
    cluster = secured_cluster(1)
    token, other = create_token(cluster, RULES, ExpirationTTL="2m"), create_token(cluster, RULES)
    cluster.put("/v1/kv/key", headers=ROOT)
    target = f"/v1/kv/key?index={cluster.get('/v1/kv/key', headers=ROOT).index}&wait=10m"
    revoked, kept = (cluster.start_get(target, headers={"x-consul-token": each["SecretID"]}) for each in (token, other))
    token_path, policy = f"/v1/acl/token/{token['AccessorID']}", token["Policies"][0]
    policy_path = f"/v1/acl/policy/{policy['ID']}"
    match change:
        case "delete token" | "delete policy":
            cluster.delete(token_path if change == "delete token" else policy_path, headers=ROOT)
        case "unlink policy":
            cluster.put(token_path, {"Policies": []}, headers=ROOT)
        case "change policy":
            cluster.put(policy_path, {"Name": policy["Name"], "Rules": "{}"}, headers=ROOT)
        case "expire":
            cluster.sleep(120)
    cluster.sleep(2)
    assert revoked.result().status == 403 and not kept.done()
