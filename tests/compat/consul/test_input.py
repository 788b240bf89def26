"""Quorate and a real Consul accept and refuse the same policies and fields, and give them the same meaning."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from dataclasses import replace
from http.client import RemoteDisconnected
from typing import Any

import pytest

from tests.support.consul.policies import DENY_SECRET, INVALID, LOSING_INPUT
from tests.support.consul.random_requests import MANAGEMENT_SECRET
from tests.support.consul.servers import SERVERS, Agent, Response

pytestmark = pytest.mark.processes

SERVICE, CHECK = "agent/service/register", "agent/check/register"
NODE = {"Node": "n1", "Address": "10.0.0.1"}
TTL = {"TTL": "1h"}
UNKNOWN_FIELDS: list[tuple[str, Any, str]] = [
    (SERVICE, {"Name": "web", "Chek": TTL}, "Chek"),
    (SERVICE, {"Name": "web", "Chek": None}, "Chek"),
    (SERVICE, {"Name": "web", "Check": {"HTPP": "http://127.0.0.1:1/"}}, "HTPP"),
    (SERVICE, {"Name": "web", "Checks": [TTL, {"HTPP": "http://127.0.0.1:1/"}]}, "HTPP"),
    (SERVICE, {"Name": "web", "Check": TTL | {"ID": "c"}}, "ID"),
    (SERVICE, {"Name": "web", "Check": TTL | {"check_id": "c"}}, "check_id"),
    (SERVICE, {"Name": "web", "Weights": {"Passing": 1, "Warn": 1}}, "Warn"),
    (SERVICE, {"Name": "web", "TaggedAddresses": {"lan": {"Adress": "10.0.0.1"}}}, "Adress"),
    (SERVICE, {"Service": {"Name": "web"}}, "Service"),
    (CHECK, {"Name": "c", "Service": "web"} | TTL, "Service"),
    ("agent/check/update/c", {"Status": "passing", "Note": "x"}, "Note"),
    ("catalog/register", NODE | {"Chek": {"Name": "c"}}, "Chek"),
    ("catalog/register", NODE | {"Service": {"Service": "web", "Check": TTL}}, "Check"),
    ("catalog/register", NODE | {"Check": {"Name": "c", "HTTP": "http://127.0.0.1:1/"}}, "HTTP"),
    ("catalog/deregister", {"Node": "n1", "Service": "web"}, "Service"),
    ("txn", [{"KV": {"Verb": "cas", "Key": "a", "ModifyIndex": 1}}], "ModifyIndex"),
    ("txn", [{"Verb": "set", "Key": "a"}], "Verb"),
    ("acl/token", {"ExpirationTLL": "1h"}, "ExpirationTLL"),
    ("acl/token", {"Datacenters": ["dc2"]}, "Datacenters"),
    ("acl/token", {"ServiceIdentities": [{"ServiceName": "web", "Datacenter": "dc2"}]}, "Datacenter"),
    ("acl/policy", {"Name": "p", "Rule": 'acl = "deny"'}, "Rule"),
    ("acl/policy", {"Name": "p", "Policies": []}, "Policies"),
    ("acl/role", {"Name": "r", "Rules": 'acl = "deny"'}, "Rules"),
    ("acl/role", {"Name": "r", "Roles": []}, "Roles"),
]
STATUSES: list[tuple[str, Any, int]] = [
    (SERVICE, {"Name": "web", "Checks": [{}]}, 400),
    (SERVICE, {"Name": "web", "Check": {"Shell": "sh"}}, 400),
    (SERVICE, {"Name": "web", "Check": TTL | {"OutputMaxSize": -1}}, 400),
    ("acl/token", {"AuthMethod": "x"}, 500),
    (SERVICE, {"Name": "web", "Check": {}, "Token": "x", "Proxy": {"Expose": {}}, "Connect": {"X": 1}}, 200),
    (SERVICE, {"name": "web", "check": {"ttl": "1h", "service_id": "web", "tls_skip_verify": True}}, 200),
    ("catalog/register", NODE | {"Check": {"Name": "c", "ServiceTags": [], "Definition": {"X": 1}}}, 200),
    (SERVICE, {"Name": "web", "Kind": "typical", "Tags": [None], "Meta": {"a": None}}, 200),
    ("catalog/register", NODE | {"Service": {"Service": "web", "Weights": {"Passing": 0, "Warning": 0}}}, 200),
    ("catalog/deregister", NODE, 200),
    ("session/create", {"X": 1}, 200),
]
_numbers = itertools.count()


@pytest.fixture(scope="module", params=SERVERS)
def server(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def agent(server: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    acl = {"default_policy": "deny", "token": MANAGEMENT_SECRET}
    with SERVERS[server](tmp_path_factory.mktemp(server), acl=acl) as agent:
        yield agent


def put_policy(agent: Agent, rules: str) -> Response:
    return agent.call("PUT", "acl/policy", {"Name": f"p{next(_numbers)}", "Rules": rules})


def test_policies_keep_all_their_rules(agent: Agent) -> None:
    for rules in DENY_SECRET:
        policy = put_policy(agent, rules)
        assert policy.status == 200, (rules, policy.body)
        client = replace(agent, token=agent.put("acl/token", {"Policies": [{"ID": policy.body["ID"]}]})["SecretID"])
        assert [client.call("PUT", f"kv/{key}").status for key in ("other", "secret")] == [200, 403], rules


def test_invalid_policies_are_refused(server: str, agent: Agent) -> None:
    for rules in INVALID:
        with contextlib.suppress(*([RemoteDisconnected] if server == "consul" else [])):  # Its parser may panic.
            assert put_policy(agent, rules).status == 500, rules


def test_only_consul_accepts_a_policy_that_loses_input(server: str, agent: Agent) -> None:
    status = 200 if server == "consul" else 500
    assert [rules for rules in LOSING_INPUT if put_policy(agent, rules).status != status] == []


def test_unknown_fields_are_refused(agent: Agent) -> None:
    for path, body, name in UNKNOWN_FIELDS:
        response = agent.call("PUT", path, body)
        assert (response.status, response.body.partition(": json: ")[2]) == (400, f'unknown field "{name}"'), body


def test_known_fields_get_the_same_status(agent: Agent) -> None:
    assert [(path, body, agent.call("PUT", path, body).status) for path, body, _ in STATUSES] == STATUSES


def test_repeated_objects_are_merged_and_the_last_value_wins(agent: Agent) -> None:
    agent.put(
        SERVICE,
        b'{"Name": "a", "name": "repeated", "Tags": ["a"], "Tags": ["b"], "Meta": {"a": "1"}, "Meta": {"b": "2"},'
        b'"Check": {"TTL": "1h"}, "check": {"Notes": "x"}, "Check": {}, "enable_tag_override": true}',
    )
    service = agent.get("agent/service/repeated")
    assert (service["Tags"], service["Meta"], service["EnableTagOverride"]) == (["b"], {"a": "1", "b": "2"}, True)
    assert agent.get("agent/checks")["service:repeated"]["Notes"] == "x"


def test_responses_can_be_sent_back(agent: Agent) -> None:
    agent.put("catalog/register", NODE | {"Service": {"Service": "db"}, "Check": {"Name": "c", "ServiceID": "db"}})
    [instance] = agent.get("health/service/db")
    agent.put("catalog/register", NODE | {"Service": instance["Service"], "Checks": instance["Checks"]})
    links = {"Policies": [{"ID": put_policy(agent, "").body["ID"]}], "ServiceIdentities": [{"ServiceName": "db"}]}
    for kind, body in (("policy", {"Name": "back"}), ("role", {"Name": "back"} | links), ("token", links)):
        created = agent.put(f"acl/{kind}", body)
        agent.put(f"acl/{kind}/{created.get('ID') or created['AccessorID']}", created)
