"""Checks the authorization of every route, and the protections of the listener."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Awaitable
from typing import Any

import pytest

from quorate.common.security.certificate_identity import CertificateIdentity
from quorate.common.security.principal import AuthMethod, Principal
from quorate.net.http1.messages import Request, Response
from quorate.services.consul.acl.access_control import AccessControl
from quorate.services.consul.api.routes import ROUTES, Router
from tests.support.consul.acl_helpers import ROOT, ROOT_SECRET, create_token, secured_cluster
from tests.support.consul_cluster import ConsulCluster

ID = "99999999-2222-3333-4444-555555555555"
SERVICE = {"Name": "classified", "Check": {"CheckID": "classified", "TTL": "1h", "Status": "passing"}}
NODE = {"Node": "classified", "Address": "10.9.9.9"}
READ_ALL = {"acl": "read", "operator": "read"} | {
    f"{resource}_prefix": {"": {"policy": "read"}}
    for resource in ("agent", "event", "key", "node", "service", "session")
}

PUBLIC = [
    "GET catalog/datacenters",
    "GET status/leader",
    "GET status/peers",
    "GET acl/token/self",
    "GET agent/version",
    "GET catalog/connect/classified",
    "GET internal/agent/permissions",
    "POST internal/agent/dns",
]
FILTERED = [
    "GET agent/checks",
    "GET agent/members",
    "GET agent/services",
    "GET catalog/node/node-0",
    "GET catalog/node-services/node-0",
    "GET catalog/nodes",
    "GET catalog/service/classified",
    "GET catalog/services",
    "GET event/list",
    "GET health/checks/classified",
    "GET health/node/node-0",
    "GET health/service/classified",
    "GET health/state/any",
    "GET kv/?keys",
    "GET kv/?recurse",
    "GET session/info/SESSION",
    "GET session/list",
    "GET session/node/node-0",
]
"""These return only what the caller may read."""
READS = [
    "GET acl/policies",
    "GET acl/policy/POLICY",
    "GET acl/policy/name/global-management",
    "GET acl/role/ROLE",
    "GET acl/role/name/classified",
    "GET acl/roles",
    "GET acl/templated-policies",
    "GET acl/templated-policy/name/builtin/dns",
    "POST acl/templated-policy/preview/builtin/dns",
    f"GET acl/token/{ID}?expanded=true",
    f"GET acl/token/{ID}",
    "GET acl/tokens",
    "GET agent/health/service/id/classified",
    "GET agent/health/service/name/classified",
    "GET agent/metrics",
    "GET agent/self",
    "GET agent/service/classified",
    "GET kv/classified",
    "GET operator/autopilot/health",
    "GET operator/autopilot/state",
    "GET operator/usage",
    "GET operator/raft/configuration",
]
STREAMS = ["GET agent/monitor?loglevel=err"]
UNSUPPORTED = ["PUT agent/leave", "PUT agent/token/default"]
WRITES: dict[str, Any] = {
    "GET snapshot": b"",
    "PUT snapshot": b"",
    "PUT acl/bootstrap": b"",
    "PUT acl/policy": {"Name": "new"},
    "PUT acl/policy/POLICY": {"Name": "new"},
    "DELETE acl/policy/POLICY": b"",
    "PUT acl/role": {"Name": "new"},
    "PUT acl/role/ROLE": {"Name": "new"},
    "DELETE acl/role/ROLE": b"",
    "PUT acl/token": {},
    f"PUT acl/token/{ID}": {},
    f"PUT acl/token/{ID}/clone": {},
    f"DELETE acl/token/{ID}": b"",
    "PUT agent/check/deregister/classified": b"",
    "PUT agent/check/fail/classified": b"",
    "PUT agent/check/pass/classified": b"",
    "PUT agent/check/register": {"Name": "new", "TTL": "1h"},
    "PUT agent/check/update/classified": {"Status": "warning"},
    "PUT agent/check/warn/classified": b"",
    "PUT agent/maintenance?enable=true": b"",
    "PUT agent/reload": b"",
    "PUT agent/service/deregister/classified": b"",
    "PUT agent/service/maintenance/classified?enable=true": b"",
    "PUT agent/service/register": {"Name": "new"},
    "PUT catalog/deregister": NODE,
    "PUT catalog/register": NODE | {"Service": {"Service": "new"}},
    "PUT event/fire/new": b"",
    "PUT agent/force-leave/classified": b"",
    "PUT internal/agent/heartbeat/classified": b"",
    "GET internal/agent/node/classified": b"",
    "PUT internal/agent/node/classified": {},
    "DELETE internal/agent/node/classified": b"",
    "PUT internal/agent/update/classified": {},
    "PUT kv/classified": b"",
    "PUT kv/classified?acquire=SESSION": b"",
    "DELETE kv/classified": b"",
    "DELETE kv/?recurse": b"",
    "DELETE operator/raft/peer?id=1": b"",
    "POST operator/raft/transfer-leader": b"",
    "PUT session/create": {},
    "PUT session/destroy/SESSION": b"",
    "PUT session/renew/SESSION": b"",
    "PUT txn": [{"KV": {"Verb": "delete", "Key": "classified"}}],
}
ALL_CALLS = (*PUBLIC, *FILTERED, *READS, *WRITES, *STREAMS, *UNSUPPORTED)


class Fixture:
    """One node with one item of each kind, a token without permissions, and one that may read everything."""

    def __init__(self) -> None:
        self.cluster = cluster = secured_cluster(1)

        def put(path: str, body: Any) -> Any:
            reply = cluster.put(f"/v1/{path}", body, headers=ROOT)
            assert reply.status == 200, reply.text
            return reply.json if reply.body else None

        put("kv/classified", b"value")
        put("agent/service/register", SERVICE)
        put("catalog/register", NODE)
        put("event/fire/classified", b"")
        put("acl/token", {"AccessorID": ID})
        self.ids = {
            "SESSION": put("session/create", {"Name": "classified"})["ID"],
            "POLICY": put("acl/policy", {"Name": "classified"})["ID"],
            "ROLE": put("acl/role", {"Name": "classified"})["ID"],
        }
        self.nothing = create_token(cluster, {})["SecretID"]
        self.reader = create_token(cluster, READ_ALL)["SecretID"]

    def send(self, call: str, secret: str) -> tuple[int, str]:
        method, target = call.split()
        for name, value in self.ids.items():
            target = target.replace(name, value)
        reply = self.cluster.request(method, f"/v1/{target}", WRITES.get(call, b""), headers={"x-consul-token": secret})
        return reply.status, reply.body.decode(errors="replace")


@pytest.fixture(scope="module")
def node() -> Fixture:
    return Fixture()


def test_every_route_is_listed_here(node: Fixture) -> None:
    match = node.cluster.frontend(0).router._match
    calls = [call.partition("?")[0].split() for call in ALL_CALLS]
    assert {(method, match(f"/v1/{path}")) for method, path in calls} == {route[:2] for route in ROUTES}


def test_unknown_token_is_refused(node: Fixture) -> None:
    for call in ALL_CALLS:
        is_public = call.startswith(("GET status/", "GET catalog/datacenters"))
        assert is_public or node.send(call, ID) == (403, "ACL not found"), call


def test_lists_are_filtered(node: Fixture) -> None:
    for call in FILTERED:
        (status, visible), (_, hidden) = node.send(call, node.reader), node.send(call, node.nothing)
        assert status == 200 and ("classified" in visible or "node-0" in visible), call
        assert hidden in ("", "[]", "{}", "null", '{"Node":null,"Services":null}'), call


def test_only_a_caller_with_a_token_learns_that_a_list_was_filtered(node: Fixture) -> None:
    for call in FILTERED:
        target = "/v1/" + call.split()[1].replace("SESSION", node.ids["SESSION"])
        for secret, expected in ((node.nothing, "true"), (node.reader, None), ("", None), ("anonymous", None)):
            reply = node.cluster.get(target, headers={"x-consul-token": secret})
            assert reply.headers.get("x-consul-results-filtered-by-acls") == expected, call


def test_reads_need_a_rule(node: Fixture) -> None:
    for call in READS:
        status, text = node.send(call, node.nothing)
        assert status == 403 and text.startswith("Permission denied: token with AccessorID"), call
        status, text = node.send(call, node.reader)
        assert status == 200 and ROOT_SECRET not in text, call


def test_streams_need_a_rule(node: Fixture) -> None:
    for call in STREAMS:
        status, text = node.send(call, node.nothing)
        assert status == 403 and text.startswith("Permission denied: token with AccessorID"), call


def test_unsupported_requests_are_refused(node: Fixture) -> None:
    for call in UNSUPPORTED:
        assert node.send(call, ROOT_SECRET)[0] == 501, call


def test_writes_need_more_than_read_access(node: Fixture) -> None:
    index = node.cluster.store(0).index
    for call in WRITES:
        status, text = node.send(call, node.reader)
        assert status == (409 if call == "PUT txn" else 403) and "Permission denied" in text, call
    assert node.cluster.store(0).index == index


def test_instance_cannot_be_taken_over_through_its_id(node: Fixture) -> None:
    secret = node.cluster.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "own"}]}, headers=ROOT).json[
        "SecretID"
    ]
    target = f"/v1/agent/service/register?token={secret}"
    assert node.cluster.put(target, {"Name": "own", "ID": "classified"}).status == 403
    assert node.cluster.put(target, {"Name": "own", "Check": SERVICE["Check"]}).status == 403
    assert node.cluster.put(target, {"Name": "own"}).status == 200


def test_filter_is_applied_or_refused(node: Fixture) -> None:
    assert json.loads(node.send("GET catalog/nodes?filter=Node!=classified", node.reader)[1])[0]["Node"] == "node-0"
    assert node.send("GET health/service/missing?filter=Port==1", node.reader)[0] == 500
    assert node.send("GET session/list?filter=Name==a", node.reader)[0] == 400


def test_dns_has_the_permissions_of_the_anonymous_token(node: Fixture) -> None:
    authorizer = node.cluster.frontend(0).backend.component(AccessControl).dns_authorizer()
    assert not authorizer.allows("service", "classified", "read")


def status_of(cluster: ConsulCluster, request: Request) -> int:
    async def send() -> int:
        result = cluster.frontend(0).server.handle(request)
        response = await result if isinstance(result, Awaitable) else result
        assert isinstance(response, Response)
        return response.status

    return cluster.run(0, send())


def test_observer_certificate_is_refused_on_every_route(node: Fixture) -> None:
    observer = Principal("monitor", AuthMethod.CERTIFICATE, CertificateIdentity("c", "observer", "monitor"))
    for route in ROUTES:
        assert status_of(node.cluster, Request(route.method, route.path, "", ROOT, principal=observer)) == 403, route


def test_loopback_listener_refuses_foreign_host_names(node: Fixture, monkeypatch: pytest.MonkeyPatch) -> None:
    backend = node.cluster.frontend(0).backend
    monkeypatch.setattr(backend, "config", dataclasses.replace(backend.config, host="127.0.0.1"))
    monkeypatch.setattr(node.cluster.frontend(0).router, "_hosts", Router(backend)._hosts)
    for host, status in (("localhost:8500", 200), ("attacker.example:8500", 421)):
        assert node.cluster.get("/v1/kv/classified", headers=ROOT | {"host": host}).status == status


def test_audit_log_names_the_accessor_and_never_a_secret(node: Fixture, monkeypatch: pytest.MonkeyPatch) -> None:
    records: list[Any] = []

    class Sink:
        logs_reads = logs_writes = True

        def record(self, *fields: Any) -> None:
            records.append(fields)

        record_denial = record

    backend = node.cluster.frontend(0).backend
    monkeypatch.setattr(backend, "config", dataclasses.replace(backend.config, audit=Sink()))
    accessor = node.cluster.get(f"/v1/acl/token/self?token={ROOT_SECRET}").json["AccessorID"]
    node.cluster.get(f"/v1/acl/token/{ROOT_SECRET}", headers=ROOT)
    node.cluster.put("/v1/txn", [{"KV": {"Verb": "set", "Key": "audited"}}], headers=ROOT)
    assert [record[1].name for record in records] == [accessor] * 3
    assert ROOT_SECRET not in repr(records) and "audited" in repr(records)


def service_token(cluster: ConsulCluster, name: str) -> dict[str, str]:
    token = cluster.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": name}]}, headers=ROOT).json
    return {"x-consul-token": token["SecretID"]}


@pytest.mark.integration
def test_same_id_on_another_agent_does_not_block_heartbeats() -> None:
    cluster = secured_cluster()
    victim, attacker = service_token(cluster, "victim"), service_token(cluster, "attacker")
    for node, (name, headers) in enumerate((("victim", victim), ("attacker", attacker))):
        body = {"Name": name, "ID": "id", "Check": {"TTL": "1h"}}
        assert cluster.put("/v1/agent/service/register", body, node=node, headers=headers).status == 200
    for node in range(3):
        assert cluster.put("/v1/agent/check/pass/service:id", node=node, headers=victim).status == 200
    assert cluster.put("/v1/agent/service/deregister/id", node=1, headers=victim).status == 200
    assert cluster.put("/v1/agent/service/deregister/id", node=1, headers=victim).status == 403
    assert cluster.get("/v1/health/checks/attacker", headers=ROOT).json[0]["Status"] == "critical"


@pytest.mark.parametrize("check_id", ["_NODE_maintenance", "_service_maintenance:classified"])
def test_service_cannot_occupy_the_id_of_a_maintenance_check(node: Fixture, check_id: str) -> None:
    """Enabling maintenance would then do nothing."""
    body = {"Name": "own", "Check": {"CheckID": check_id, "TTL": "1h", "Status": "passing"}}
    headers = service_token(node.cluster, "own")
    assert node.cluster.put("/v1/agent/service/register", body, headers=headers).status == 403


def test_requests_from_other_sites_are_refused(node: Fixture) -> None:
    for site, status in (("none", 200), ("same-origin", 200), ("same-site", 403), ("cross-site", 403)):
        assert node.cluster.get("/v1/kv/classified", headers=ROOT | {"sec-fetch-site": site}).status == status


def test_body_with_many_items_is_refused_before_it_is_decoded(node: Fixture) -> None:
    reply = node.cluster.put("/v1/agent/service/register", {"Name": "a\\", "Checks": [{}] * 6_000}, headers=ROOT)
    assert reply.status == 400 and "more than 10000 items" in reply.text
    assert node.cluster.put("/v1/session/create", {"Name": '",{' * 20_000}, headers=ROOT).status == 200


def test_renaming_a_node_requires_access_to_its_former_name(node: Fixture) -> None:
    assert node.cluster.put("/v1/catalog/register", NODE | {"Node": "victim", "ID": ID}, headers=ROOT).status == 200
    headers = {"x-consul-token": create_token(node.cluster, {"node": {"own": {"policy": "write"}}})["SecretID"]}
    assert node.cluster.put("/v1/catalog/register", NODE | {"Node": "own", "ID": ID}, headers=headers).status == 403
    assert node.cluster.put("/v1/catalog/register", NODE | {"Node": "own"}, headers=headers).status == 200
