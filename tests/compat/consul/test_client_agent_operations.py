"""Runs `quorate agent` with operators' mistakes, with many services, and in scenarios from Consul's issue tracker."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.consul.client_agents import client_agent
from tests.support.consul.servers import Agent, agent_of, quorate_server, receive
from tests.support.e2e.cluster import eventually
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with quorate_server(tmp_path_factory.mktemp("agents") / "server") as api:
        yield api


class OtherProgram(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_error(404)

    def do_PUT(self) -> None:
        self.do_GET()


def test_address_of_another_program_is_reported_and_skipped(server: Agent, tmp_path: Path) -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), OtherProgram) as other:
        threading.Thread(target=other.serve_forever).start()
        address = f"127.0.0.1:{other.server_port}"
        try:
            with client_agent(tmp_path / "misled", [], retry_join=[address]) as host:
                host.wait_for_log("cannot send a heartbeat")
                response = host.api.call("GET", "kv/key")
                assert response.status == 500 and f"{address} (this is not the Consul API" in response.body
                host.write("more.json", {"retry_join": [server.address]})
                host.api.put("agent/reload")
                host.wait_until_joined()
        finally:
            other.shutdown()


def test_closed_connection_suggests_the_port_and_tls(server: Agent, tmp_path: Path) -> None:
    with client_agent(tmp_path / "closed", [f"127.0.0.1:{server.dns_port}"]) as host:
        assert "set ca_file" in host.api.call("GET", "kv/key").body


def test_overridden_tags_survive_checks_reloads_and_a_missing_flag(server: Agent, tmp_path: Path) -> None:
    """See hashicorp/consul#2174, #7866 and #2413."""
    service = {"name": "redis", "port": 1, "enable_tag_override": True, "check": {"ttl": "1h"}}
    with client_agent(tmp_path / "tags", [server.address], service=service) as host:
        eventually(lambda: server.get("catalog/service/redis"), "the service is registered")
        changed = {"Service": "redis", "Tags": ["primary"]}
        server.put("catalog/register", {"Node": "tags", "Address": "127.0.0.1", "Service": changed})
        host.api.put("agent/check/pass/service:redis")
        host.api.put("agent/reload")
        eventually(lambda: server.get("catalog/service/redis")[0]["ServicePort"], "the agent restores the port")
        assert server.get("catalog/service/redis")[0]["ServiceTags"] == ["primary"]
        host.api.put("agent/service/register", {"Name": "redis"})
        eventually(lambda: not server.get("catalog/service/redis")[0]["ServiceEnableTagOverride"], "the flag is off")


def test_failure_does_not_wait_for_hundreds_of_registrations(server: Agent, tmp_path: Path) -> None:
    service = {"name": "web", "check": {"ttl": "1h", "status": "passing"}}
    with client_agent(tmp_path / "large", [server.address], service=service) as host:
        eventually(lambda: server.get("health/service/web?passing"), "the service is healthy")
        host.write("many.json", {"services": [{"name": f"s{number:04}"} for number in range(2_000)]})
        reload = host.api.send("PUT", "agent/reload")
        eventually(lambda: server.get("catalog/service/s0000"), "the registrations begin")
        failure = host.api.send("PUT", "agent/check/fail/service:web")
        eventually(lambda: server.get("health/service/web?passing") == [], "the failure reaches the catalog")
        assert server.get("catalog/service/s1999") == []
        assert receive(reload).status == receive(failure).status == 200


def test_sighup_during_the_start_causes_a_reload(server: Agent, tmp_path: Path) -> None:
    with client_agent(tmp_path / "early", [server.address]) as host:
        host.kill()
        os.mkfifo(pipe := host.config_dir / "slow.hcl")
        host.spawn(host.command)
        with pipe.open("w"):  # The agent is now reading its files.
            pipe.unlink()
            host.write("late.hcl", 'service { name = "late" }')
            host.process.send_signal(signal.SIGHUP)
        eventually(lambda: host.process.poll() or server.get("catalog/service/late"), "the agent reloads")
        assert host.process.poll() is None


def test_idle_agent_reports_that_it_is_cut_off(make_cluster: MakeCluster, tmp_path: Path) -> None:
    node = make_cluster(1, services=["consul"], spare_services=["dns"]).start().node(0)
    with client_agent(tmp_path / "idle", [agent_of(node).address]) as host:
        host.wait_until_joined()
        host.api.put("agent/reload")  # This waits for the end of the pass.
        node.kill()
        host.wait_for_log("cannot send a heartbeat")
        assert "No known Consul servers" in host.api.get("agent/self")["Stats"]["agent"]["sync_error"]
