"""Starts a simulated Consul cluster that enforces ACLs, and creates tokens in it."""

from __future__ import annotations

import json
from typing import Any

from quorate.services.consul.config import ConsulConfig
from tests.support.consul_cluster import ConsulCluster

ROOT_SECRET = "11111111-2222-3333-4444-555555555555"
ROOT = {"x-consul-token": ROOT_SECRET}
ENFORCED = ConsulConfig(acl_enabled=True)
TOKENS = {"consul.acl_management_token_file": ROOT_SECRET}


def secured_cluster(node_count: int = 3) -> ConsulCluster:
    cluster = ConsulCluster(settings=ENFORCED, node_count=node_count, tokens=TOKENS)
    cluster.sleep(2)
    return cluster


def create_token(cluster: ConsulCluster, rules: object, **fields: Any) -> Any:
    body = {"Name": f"policy-{cluster.store(0).index}", "Rules": json.dumps(rules)}
    policy = cluster.put("/v1/acl/policy", body, headers=ROOT).json
    return cluster.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}], **fields}, headers=ROOT).json
