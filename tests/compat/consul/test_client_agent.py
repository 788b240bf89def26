"""Runs `quorate agent` against real nodes: separate hosts, reloads, restarts, failures, TLS and ACLs."""

from __future__ import annotations

import json
import signal
import ssl
import subprocess
import urllib.request
from dataclasses import replace
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import pytest

from quorate.common.security.ca import CertificateAuthority
from quorate.node.config.config import TlsConfig, render_config
from tests.support.consul.acl_helpers import ROOT_SECRET
from tests.support.consul.client_agents import client_agent
from tests.support.consul.servers import Agent, agent_of, quorate_server, receive
from tests.support.e2e.certificates import issue_certificates
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


def healthy_nodes(api: Agent, service: str) -> list[str] | None:
    found = api.get(f"health/service/{service}?passing")
    return None if found is None else sorted(each["Node"]["Node"] for each in found)


def wait_for_nodes(api: Agent, service: str, *nodes: str) -> None:
    eventually(lambda: healthy_nodes(api, service) == list(nodes), f"{service} is healthy on {nodes}", every_s=0.1)


def resolve(api: Agent, name: str) -> list[str]:
    response = dns.query.udp(dns.message.make_query(name, "A"), "127.0.0.1", READY_TIMEOUT_S, api.dns_port)
    return [f"{records.ttl} {record}" for records in response.answer for record in records]


def grant(root: Agent, name: str, rules: str) -> Any:
    root.put("acl/policy", {"Name": name, "Rules": rules})
    return root.put("acl/token", {"Policies": [{"Name": name}]})


def test_each_host_owns_its_services_through_reloads_and_restarts(tmp_path: Path) -> None:
    with (
        quorate_server(tmp_path / "server") as server,
        client_agent(tmp_path / "a", [server.address], enable_local_script_checks=True) as a,
        client_agent(tmp_path / "b", [server.address], domain="corp", dns_config={"service_ttl": {"*": "7s"}}) as b,
    ):
        for host in (a, b):
            host.api.put("agent/service/register", {"Name": "web", "Check": {"TTL": "1h"}})
            host.api.put("agent/check/pass/service:web")
        wait_for_nodes(b.api, "web", "a", "b")
        a.api.put("agent/maintenance?enable=true")
        wait_for_nodes(b.api, "web", "b")
        eventually(lambda: resolve(b.api, "web.service.corp") == ["7 127.0.0.1"], "DNS uses the agent's settings")

        a.write("db.hcl", 'service { name = "db" check { args = ["true"] interval = "1s" } }')
        a.kill()
        a.start()
        statuses = {name: check["Status"] for name, check in a.api.get("agent/checks").items()}
        assert statuses.items() >= {"service:web": "passing", "_node_maintenance": "critical"}.items()
        a.api.put("agent/maintenance?enable=false")
        b.api.put("agent/service/register", {"Name": "proxy", "Check": {"AliasNode": "a", "AliasService": "db"}})
        wait_for_nodes(server, "proxy", "b")
        script = {"Name": "script", "Args": ["true"], "Interval": "1s"}
        assert a.api.call("PUT", "agent/check/register", script).status != 200

        (a.config_dir / "db.hcl").unlink()
        a.write("new.json", "{")
        assert "new.json" in a.api.call("PUT", "agent/reload").body
        a.write("new.json", {"datacenter": "other"})
        assert "needs a restart" in a.api.call("PUT", "agent/reload").body
        assert sorted(a.api.get("agent/services")) == ["db", "web"]
        a.write("new.json", {"service": {"name": "cache"}})
        a.process.send_signal(signal.SIGHUP)
        wait_for_nodes(server, "proxy")
        server.put("catalog/deregister", {"Node": "a"})
        wait_for_nodes(server, "cache", "a")

        b.api.put("event/fire/deploy?service=cache")
        assert [len(host.api.get("event/list")) for host in (a, b)] == [1, 0]
        for number in range(4):  # The listing is large enough to be streamed.
            a.api.put(f"kv/large/{number}", bytes(400_000))
        assert len(b.api.get("kv/large?recurse")) == 4

        a.process.terminate()
        assert a.process.wait(READY_TIMEOUT_S) == 0
        assert [member["Name"] for member in b.api.get("agent/members")] == ["node-0", "b"]
        (a.data_dir / "agent-state.json").write_text("damaged")
        result = subprocess.run(a.command, capture_output=True, text=True, timeout=READY_TIMEOUT_S, check=False)
        assert result.returncode == 74 and "agent-state.json is corrupt" in result.stderr


def test_host_outlives_the_servers_and_fails_with_its_agent(make_cluster: MakeCluster, tmp_path: Path) -> None:
    settings = {"timing": {"election_timeout_ms": 1_000}}
    cluster = make_cluster(3, settings, services=["consul"], spare_services=["dns"]).start()
    first, observer = agent_of(cluster.node(0)), agent_of(cluster.node(1))
    with client_agent(tmp_path / "host", [first.address], service={"name": "web"}) as host:
        wait_for_nodes(host.api, "web", "host")
        session = host.api.put("session/create")["ID"]
        assert host.api.put(f"kv/lock?acquire={session}", b"")
        eventually(
            lambda: host.api.get("agent/self")["Stats"]["consul"]["known_servers"] == "3", "it knows all servers"
        )

        query = host.api.send("GET", f"kv/flag?index={host.api.call('GET', 'kv/flag').index}")
        cluster.node(0).suspend()
        eventually(lambda: observer.call("PUT", "kv/flag", b"").status == 200, "the other servers accept a write")
        assert receive(query).body[0]["Key"] == "flag"

        for node in cluster.nodes:
            node.kill()
        assert host.api.call("GET", "kv/lock").status == 500
        host.api.put("agent/service/register", {"Name": "db"})
        for node in cluster.nodes:
            cluster.start_node(node)
        wait_for_nodes(observer, "db", "host")

        with client_agent(tmp_path / "namesake", [observer.address], node_name="host") as namesake:
            namesake.wait_for_log("Node name host is reserved")
            assert "is reserved" in namesake.api.call("PUT", "session/create").body
            namesake.api.put("agent/leave")
        assert observer.get("kv/lock")[0]["Session"] == session

        host.kill()
        wait_for_nodes(observer, "web")
        assert "Session" not in observer.get("kv/lock")[0]
        observer.put("agent/force-leave/host")
        assert observer.get("health/service/web") == []


def test_requests_have_only_the_rights_of_their_callers(tmp_path: Path) -> None:
    with quorate_server(tmp_path / "server", acl={"default_policy": "deny", "token": ROOT_SECRET}) as root:
        own = grant(root, "own", 'node "a" { policy = "write" } key "k" { policy = "write" }')["SecretID"]
        other = grant(root, "other", 'node "b" { policy = "write" }')["SecretID"]
        web_token = grant(root, "web", 'service "web" { policy = "write" }')
        acl = {"enabled": True, "token_ttl": "1h", "enable_token_persistence": True, "tokens": {"agent": other}}
        with client_agent(tmp_path / "a", [root.address], acl=acl, service={"name": "tokenless"}) as a:
            web, operator = replace(a.api, token=web_token["SecretID"]), replace(a.api, token=ROOT_SECRET)
            a.wait_for_log("cannot register this node in the catalog: Permission denied")
            operator.put("agent/token/agent", {"Token": own})
            a.kill()
            a.start()
            web.put("agent/service/register", {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}})
            wait_for_nodes(root, "web", "a")
            a.wait_for_log("cannot write the service tokenless to the catalog: Permission denied")
            assert resolve(a.api, "a.node.consul") == []

            for path in ("kv/k", "agent/maintenance?enable=true", "agent/leave", "agent/reload", "agent/token/agent"):
                assert [caller.call("PUT", path, {}).status for caller in (a.api, web)] == [403, 403], path
            assert a.api.call("PUT", "agent/service/deregister/web").status == 403
            for call in ("PUT heartbeat", "GET node", "PUT node", "DELETE node", "PUT update"):
                method, path = call.split()
                assert replace(root, token=other).call(method, f"internal/agent/{path}/a", {}).status == 403, call

            root.call("DELETE", f"acl/token/{web_token['AccessorID']}")
            operator.put("agent/check/fail/service:web")
            wait_for_nodes(root, "web")
            a.write("ttl.hcl", 'acl { token_ttl = "1s" }')
            operator.put("agent/reload")
            eventually(lambda: web.call("GET", "agent/services").status == 403, "the agent refuses the revoked token")

            operator.put("agent/token/agent_recovery", {"Token": "saved"})
            assert replace(a.api, token="saved").call("GET", "agent/self").status == 200
            a.kill()
            a.write("recovery.hcl", 'acl { tokens { agent_recovery = "new" } }')
            a.start()
            statuses = [replace(a.api, token=token).call("GET", "agent/self").status for token in ("saved", "new")]
            assert statuses == [403, 200]


def test_certificate_of_the_agent_gives_callers_no_operator_rights(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, certs = make_cluster(1, services=["consul"], spare_services=["dns"]), tmp_path / "certs"
    issue_certificates(cluster, certs)
    node, ca, cert = cluster.node(0), certs / "ca.pem", CertificateAuthority.open(certs).issue("operator", "ann", [], 1)
    server_tls = TlsConfig(certs / "node-0.pem", certs / "node-0.key", client_ca=ca, ca=ca)
    node.config_path.write_text(render_config(replace(node.config, tls=server_tls)))
    cluster.start_node(node)
    tls = {
        "defaults": {"ca_file": str(ca), "cert_file": str(cert), "key_file": str(cert.with_suffix(".key"))},
        "https": {
            "cert_file": str(certs / "node-0.pem"),
            "key_file": str(certs / "node-0.key"),
            "verify_incoming": True,
        },
    }
    https_port = cluster.new_node(1).config.listen.admin.port  # This only reserves a port.
    with client_agent(tmp_path / "a", [agent_of(node).address], tls=tls, ports={"https": https_port}) as a:
        a.wait_until_joined()
        assert "only cluster operators" in a.api.call("DELETE", "operator/raft/peer?id=1").body
        url, context = f"https://127.0.0.1:{https_port}/v1/catalog/node/a", ssl.create_default_context(cafile=ca)
        with pytest.raises(OSError):
            urllib.request.urlopen(url, context=context, timeout=READY_TIMEOUT_S)
        context.load_cert_chain(cert, cert.with_suffix(".key"))
        with urllib.request.urlopen(url, context=context, timeout=READY_TIMEOUT_S) as response:
            assert json.load(response)["Node"]["Node"] == "a"
