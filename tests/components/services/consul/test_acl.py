"""ACL rules, the ACL endpoints, and the enforcement of tokens across nodes."""

from __future__ import annotations

import json

import msgspec
import pytest

from quorate.services.consul.acl.access_control import AccessControl
from quorate.services.consul.acl.permissions import RuleAuthorizer
from quorate.services.consul.agent import protocol
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.store import acl, acl_rows, kv
from quorate.services.consul.store.acl_rows import Rule
from quorate.simulation.harness.cluster import node_host
from tests.support.consul.acl_helpers import ENFORCED, ROOT, TOKENS, create_token, secured_cluster
from tests.support.consul_cluster import ConsulCluster

WRITE_KEYS = {"key_prefix": {"": {"policy": "write"}}}


def test_most_specific_rule_decides_and_deny_wins_a_tie() -> None:
    prefixes = [("", "read"), ("a/", "write"), ("a/", "read"), ("a/b/", "write"), ("a/b/", "deny"), ("c/", "write")]
    rules = [Rule("key", name, True, access) for name, access in prefixes] + [Rule("key", "a/b/c", False, "list")]
    authorizer = RuleAuthorizer(rules, allows_by_default=True)
    names = ["x", "a", "a/x", "a/b/x", "a/b/c", "a/b/cd"]
    assert [name for name in names if authorizer.allows("key", name, "read")] == ["x", "a", "a/x", "a/b/c"]
    assert [name for name in names if authorizer.allows("key", name, "write")] == ["a/x"]
    assert [name for name in ["", "a/", "a/x", "c", "c/"] if authorizer.allows_prefix("key", name, "write")] == [
        "a/x",
        "c/",
    ]
    assert authorizer.allows("operator", "", "write")
    assert not authorizer.allows("acl", "", "read")


def test_letter_case_neither_evades_nor_extends_a_service_rule() -> None:
    rules = [
        Rule("service", "web", False, "deny"),
        Rule("service", "Db", True, "read"),
        Rule("key", "a", False, "deny"),
    ]
    broad = RuleAuthorizer(rules, allows_by_default=True)
    assert [name for name in ["web", "WEB", "db-1", "Api"] if broad.allows("service", name, "write")] == ["Api"]
    assert broad.allows("key", "A", "write")
    narrow = RuleAuthorizer([Rule("service", "Web", False, "write")], allows_by_default=False)
    assert [name for name in ["web", "Web"] if narrow.allows("service", name, "write")] == ["Web"]


def test_tokens_are_ignored_while_acls_are_disabled() -> None:
    cluster = ConsulCluster(node_count=1)
    reply = cluster.put("/v1/acl/bootstrap")
    assert (reply.status, reply.text) == (401, "ACL support disabled")
    assert cluster.put("/v1/kv/a?token=unknown").status == 200


def test_bootstrap_succeeds_once() -> None:
    cluster = ConsulCluster(settings=ConsulConfig(acl_enabled=True))
    secret = cluster.put("/v1/acl/bootstrap").json["SecretID"]
    assert cluster.put("/v1/acl/bootstrap", node=1).status == 403
    assert cluster.put("/v1/kv/a").text.startswith("Permission denied: anonymous token lacks")
    assert cluster.put("/v1/kv/a?token=unknown").text == "ACL not found"
    assert cluster.put(f"/v1/kv/a?token={secret}", node=1).json is True
    assert cluster.put("/v1/kv/a", node=2, headers={"authorization": f"Bearer {secret}"}).json is True


@pytest.mark.integration
def test_permissions_follow_changes_of_roles_and_policies() -> None:
    cluster = secured_cluster()
    policy = cluster.put("/v1/acl/policy", {"Name": "p", "Rules": json.dumps(WRITE_KEYS)}, headers=ROOT).json
    cluster.put("/v1/acl/role", {"Name": "r", "Policies": [{"Name": "p"}]}, headers=ROOT)
    token = cluster.put("/v1/acl/token", {"Roles": [{"Name": "r"}]}, headers=ROOT).json
    target = f"/v1/kv/a?token={token['SecretID']}"
    assert cluster.put(target, node=1).status == 200
    cluster.put(f"/v1/acl/policy/{policy['ID']}", {"Name": "q", "Rules": '{"acl": "read"}'}, headers=ROOT)
    assert cluster.put(target, node=1).status == 403
    tokens = cluster.get(f"/v1/acl/tokens?token={token['SecretID']}").json
    assert {each["SecretID"] for each in tokens} == {"<hidden>"}
    cluster.delete(f"/v1/acl/policy/{policy['ID']}", headers=ROOT)
    assert "Policies" not in cluster.get("/v1/acl/role/name/r", headers=ROOT).json


@pytest.mark.integration
def test_parked_query_returns_nothing_after_its_token_is_revoked() -> None:
    cluster = secured_cluster()
    token = create_token(cluster, WRITE_KEYS)
    parked = cluster.start_get(f"/v1/kv/a?index={cluster.store(0).index}&token={token['SecretID']}", node=1)
    cluster.delete(f"/v1/acl/token/{token['AccessorID']}", headers=ROOT)
    cluster.put("/v1/kv/a", b"new", headers=ROOT)
    cluster.wait_until(parked.done)
    assert parked.result().text == "ACL not found"


@pytest.mark.integration
def test_expired_token_is_refused_and_deleted() -> None:
    cluster = secured_cluster(1)
    token = create_token(cluster, WRITE_KEYS, ExpirationTTL="1m")
    clone = cluster.put(f"/v1/acl/token/{token['AccessorID']}/clone", {}, headers=ROOT).json
    assert cluster.put(f"/v1/kv/a?token={clone['SecretID']}").status == 200
    cluster.sleep(61)
    assert cluster.put(f"/v1/kv/a?token={clone['SecretID']}").status == 403
    assert acl_rows.get_token(cluster.store(0), token["AccessorID"]) is None


@pytest.mark.integration
def test_node_that_missed_a_revocation_serves_only_stale_reads() -> None:
    cluster = secured_cluster()
    token, leader, lagging = create_token(cluster, WRITE_KEYS), cluster.leader, cluster.follower
    target = f"/v1/kv/a?token={token['SecretID']}"
    assert cluster.put(target, b"old", node=lagging).status == 200
    cluster.simulation.network.cut(node_host(leader), node_host(lagging))
    cluster.delete(f"/v1/acl/token/{token['AccessorID']}", node=leader, headers=ROOT)
    assert cluster.get(f"{target}&stale", node=lagging).status == 200
    cluster.simulation.network.heal(node_host(leader), node_host(lagging))
    assert cluster.put(target, b"new", node=lagging).text == "ACL not found"


@pytest.mark.integration
def test_all_nodes_enforce_acls_until_the_last_one_disables_them(caplog: pytest.LogCaptureFixture) -> None:
    cluster = ConsulCluster(tokens=TOKENS)

    def restart(settings: ConsulConfig) -> None:
        cluster.nodes.kill(2)
        cluster.settings = settings
        cluster.nodes.start(2)
        cluster.sleep(3)

    restart(ENFORCED)
    assert cluster.put("/v1/kv/a", node=0).status == 403
    assert cluster.put("/v1/kv/a", node=0, headers=ROOT).status == 200
    assert "because node 2 does" in caplog.text
    restart(ConsulConfig())
    assert cluster.put("/v1/kv/a", node=0).status == 200


def _enable_acls_behind_a_follower() -> tuple[ConsulCluster, int]:
    cluster = ConsulCluster()
    cluster.sleep(2)
    leader, lagging = cluster.leader, cluster.follower
    cluster.simulation.network.cut(node_host(leader), node_host(lagging))
    backend = cluster.frontend(leader).backend
    backend.config.required_credentials.names = frozenset(ENFORCED.credentials())  # A restart would cause an election.
    backend.component(AccessControl).on_restored()
    for command in (acl.SetAclMode(leader, acl_rows.Mode.DENY), kv.SetKey("secret", b"new", 0, None)):
        cluster.run(leader, backend.submit(command))
    assert cluster.get("/v1/kv/secret", node=leader).status == 403
    cluster.simulation.network.heal(node_host(leader), node_host(lagging))
    return cluster, lagging


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("GET", "/v1/operator/raft/configuration"),
        ("GET", "/v1/operator/autopilot/state"),
        ("POST", "/v1/operator/raft/transfer-leader"),
        ("DELETE", "/v1/operator/raft/peer?id=unknown"),
        ("PUT", "/v1/agent/force-leave/unknown"),
    ],
)
def test_node_that_missed_the_enabling_of_acls_grants_no_operator_rights(method: str, target: str) -> None:
    cluster, lagging = _enable_acls_behind_a_follower()
    assert "ACLs have been enabled" in cluster.request(method, target, node=lagging).text
    assert cluster.request(method, target, node=lagging).status == 403


@pytest.mark.parametrize(
    ("target", "body"),
    [
        ("/v1/kv/secret", b"forged"),
        ("/v1/catalog/register", {"Node": "forged", "Address": "a"}),
        ("/v1/txn", [{"KV": {"Verb": "set", "Key": "a"}}, {"KV": {"Verb": "get-tree", "Key": "s"}}]),
    ],
)
def test_node_that_missed_the_enabling_of_acls_cannot_write(target: str, body: object) -> None:
    cluster, lagging = _enable_acls_behind_a_follower()
    backend = cluster.frontend(cluster.leader).backend
    index = backend.store.index
    reply = cluster.put(target, body, node=lagging)
    assert (reply.status, backend.store.index) == (500, index), reply.text
    assert "ACLs have been enabled" in reply.text
    assert cluster.put(target, body, node=lagging).status in (403, 409)


def test_node_that_missed_the_enabling_of_acls_does_not_disable_them_on_agents() -> None:
    cluster, lagging = _enable_acls_behind_a_follower()
    reply = cluster.get(protocol.PERMISSIONS_PATH, node=lagging)
    assert msgspec.json.decode(reply.body, type=protocol.Permissions).mode is acl_rows.Mode.DENY


def test_restoring_a_snapshot_restores_the_permissions() -> None:
    cluster = secured_cluster(1)
    token = create_token(cluster, {})
    policy, target = token["Policies"][0], f"/v1/kv/a?token={token['SecretID']}"
    snapshot = cluster.get("/v1/snapshot", headers=ROOT).body
    cluster.put(f"/v1/acl/policy/{policy['ID']}", policy | {"Rules": json.dumps(WRITE_KEYS)}, headers=ROOT)
    assert cluster.put(target).status == 200
    assert cluster.put("/v1/snapshot", snapshot, headers=ROOT).status == 200
    assert cluster.put(target).status == 403


@pytest.mark.parametrize("kind", ["token", "role"])
def test_blocking_query_sees_the_deletion_of_a_linked_policy(kind: str) -> None:
    cluster = secured_cluster(1)
    policy = cluster.put("/v1/acl/policy", {"Name": "linked"}, headers=ROOT).json["ID"]
    cluster.put(f"/v1/acl/{kind}", {"Name": "holder", "Policies": [{"ID": policy}]}, headers=ROOT)
    index = cluster.get(f"/v1/acl/{kind}s", headers=ROOT).index
    query = cluster.start_get(f"/v1/acl/{kind}s?index={index}", headers=ROOT)
    cluster.delete(f"/v1/acl/policy/{policy}", headers=ROOT)
    cluster.wait_until(query.done, 1)
    assert "linked" not in query.result().text
