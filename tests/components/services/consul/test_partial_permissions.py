"""Compares every kind of KV request, and the catalog's lists, with a model of rules that allow a part of a tree."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import combinations, product
from typing import Any

import pytest

from quorate.services.consul.acl.permissions import RuleAuthorizer
from quorate.services.consul.store.acl_rows import Rule
from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster
from tests.support.consul_cluster import ConsulCluster

ACCESSES: Any = ("read", "write", "deny")


def key_rule(pattern: str, access: Any) -> Rule:
    return Rule(resource="key", name=pattern.rstrip("*"), is_prefix=pattern.endswith("*"), access=access)


PATTERNS = {"a*": "write", "a/b/*": "deny", "a/b/c": "write", "a/r/x": "read", "a/s/x": "deny", "r*": "read"}
RULES = [key_rule(*item) for item in PATTERNS.items()]
KEYS = ["a", "a/b/c", "a/b/d", "a/r/x", "a/s/x", "a/w/x", "r", "z"]
PREFIXES = ["", "a", "a/b", "a/b/", "a/b/c", "a/r/", "a/s/x", "a/w", "r"]


def allows(rules: Sequence[Rule], key: str, access: str) -> bool:
    matches = [rule for rule in rules if key == rule.name or (rule.is_prefix and key.startswith(rule.name))]
    best = max(
        matches, key=lambda rule: (len(rule.name), not rule.is_prefix, ACCESSES.index(rule.access)), default=None
    )
    return best is not None and best.access in (access, "write")


def allows_tree(rules: Sequence[Rule], prefix: str, access: str) -> bool:
    names = [prefix, *(rule.name for rule in rules if rule.name.startswith(prefix))]
    return all(allows(rules, name + suffix, access) for name in names for suffix in ("", "?"))


def test_every_pair_of_rules_matches_the_model() -> None:
    for pair in combinations(product(("a", "a*", "ab", "ab*"), ACCESSES), 2):
        for rules in ([key_rule(*each) for each in (*pair, ("*", default))] for default in ("write", "deny")):
            authorizer = RuleAuthorizer(rules, allows_by_default=False)
            for name, access in product(("", "a", "aa", "ab", "abc"), ACCESSES[:2]):
                assert authorizer.allows("key", name, access) == allows(rules, name, access), (rules, name)
                assert authorizer.allows_prefix("key", name, access) == allows_tree(rules, name, access), (rules, name)


@pytest.fixture(scope="module")
def shared_cluster() -> ConsulCluster:
    return secured_cluster(1)


@pytest.fixture
def cluster(shared_cluster: ConsulCluster) -> ConsulCluster:
    operations = [operation("delete-tree", ""), *[operation("set", key) for key in KEYS]]
    assert shared_cluster.put("/v1/txn", operations, headers=ROOT).status == 200
    return shared_cluster


@pytest.fixture(scope="module")
def user(shared_cluster: ConsulCluster) -> dict[str, str]:
    policy: dict[str, Any] = {"key": {}, "key_prefix": {}}
    for rule in RULES:
        policy["key_prefix" if rule.is_prefix else "key"][rule.name] = {"policy": rule.access}
    policy |= {f"{resource}_prefix": {"open": {"policy": "read"}} for resource in ("node", "service", "session")}
    return {"x-consul-token": create_token(shared_cluster, policy)["SecretID"]}


def operation(verb: str, key: str, **fields: object) -> object:
    return {"KV": {"Verb": verb, "Key": key, **fields}}


def create_session(cluster: ConsulCluster, **fields: object) -> str:
    return str(cluster.put("/v1/session/create", {"NodeChecks": [], **fields}, headers=ROOT).json["ID"])


def is_denied_in_transaction(cluster: ConsulCluster, user: dict[str, str], tested: object) -> bool:
    allowed = operation("check-not-exists", "a/missing")
    return "Permission denied" in cluster.put("/v1/txn", [allowed, tested, allowed], headers=user).text


def test_listing_has_only_the_readable_keys(cluster: ConsulCluster, user: dict[str, str]) -> None:
    for prefix in PREFIXES:
        expected = [key for key in KEYS if key.startswith(prefix) and allows(RULES, key, "read")]
        folders = sorted({prefix + "".join(key.removeprefix(prefix).partition("/")[:2]) for key in expected})
        for query, names in (("recurse", expected), ("keys", expected), ("keys&separator=/", folders)):
            cluster.get(f"/v1/kv/{prefix}?{query}", headers=ROOT)  # This must not fill a cache for the user.
            reply = cluster.get(f"/v1/kv/{prefix}?{query}", headers=user)
            items = [] if reply.status == 404 else reply.json
            assert [item["Key"] if query == "recurse" else item for item in items] == names, (prefix, query)
        if prefix:
            for writes in ([], [operation("delete", "a/missing")]):  # `get-tree` needs a key.
                results = cluster.put("/v1/txn", [*writes, operation("get-tree", prefix)], headers=user).json["Results"]
                assert [result["KV"]["Key"] for result in results or ()] == expected, prefix


def test_recursive_deletion_needs_the_whole_tree(cluster: ConsulCluster, user: dict[str, str]) -> None:
    for prefix in PREFIXES:
        is_denied = not allows_tree(RULES, prefix, "write")
        assert (cluster.delete(f"/v1/kv/{prefix}?recurse", headers=user).status == 403) == is_denied, prefix
        assert is_denied_in_transaction(cluster, user, operation("delete-tree", prefix)) == is_denied, prefix
    assert {*KEYS} - {*cluster.get("/v1/kv/?keys", headers=ROOT).json} == {"a/w/x"}


def test_request_for_one_key_needs_its_permission(cluster: ConsulCluster, user: dict[str, str]) -> None:
    session = create_session(cluster)
    verbs = dict.fromkeys(("get", "get-or-empty", "check-index", "check-session", "check-not-exists"), "read")
    verbs |= dict.fromkeys(("set", "cas", "lock", "unlock", "delete", "delete-cas"), "write")
    queries = {"GET": ["raw"], "PUT": ["cas=1", f"acquire={session}", f"release={session}"], "DELETE": ["cas=1"]}
    for key in ("a/b/c", "a/b/d", "a/r/x"):
        for verb, access in verbs.items():
            tested = operation(verb, key, Session=session, Index=1)
            assert is_denied_in_transaction(cluster, user, tested) != allows(RULES, key, access), tested
        for method, options in queries.items():
            for query in ("", *options):
                status = cluster.request(method, f"/v1/kv/{key}?{query}", headers=user).status
                assert (status == 403) != allows(RULES, key, "read" if method == "GET" else "write"), (key, query)


def test_transaction_with_one_denied_or_failed_operation_has_no_effect(
    cluster: ConsulCluster, user: dict[str, str]
) -> None:
    writes = [operation("set", "a", Flags=1), operation("lock", "a", Session=create_session(cluster))]
    writes += [operation("delete-tree", "a/w"), operation("cas", "a/w/x"), operation("delete", "a/b/c")]
    before = [*cluster.store(0).scan(b"")]
    obstacles = [operation("set", "r"), operation("get", "a/missing"), operation("cas", "a", Index=1)]
    for position, obstacle in product(range(len(writes) + 1), obstacles):
        reply = cluster.put("/v1/txn", [*writes[:position], obstacle, *writes[position:]], headers=user)
        assert [error["OpIndex"] for error in reply.json["Errors"] or ()] == [position]
        assert [*cluster.store(0).scan(b"")] == before, (position, obstacle)


def test_catalog_row_needs_both_its_node_and_its_service(cluster: ConsulCluster, user: dict[str, str]) -> None:
    for node, service in product(("open", "secret"), repeat=2):
        check = {"Name": service, "ServiceID": service, "Status": "passing"}
        body = {"Node": node, "Address": "10.9.9.9", "Service": {"Service": service}, "Check": check}
        assert cluster.put("/v1/catalog/register", body, headers=ROOT).status == 200
        create_session(cluster, Node=node)
    named = ("catalog/node", "catalog/node-services", "catalog/service", "session/node")
    named_paths = map("/".join, product((*named, "health/node", "health/checks", "health/service"), ("open", "secret")))
    for path in ("catalog/nodes", "catalog/services", "health/state/any", "session/list", *named_paths):
        cluster.get(f"/v1/{path}", headers=ROOT)
        names = {*re.findall("open|secret", cluster.get(f"/v1/{path}", headers=user).text)}
        assert names == (set() if path.endswith("secret") else {"open"}), path
