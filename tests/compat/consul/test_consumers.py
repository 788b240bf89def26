"""Runs Vault, Traefik, Prometheus and dig on three nodes, and kills the leader of the Consul service.

A Consul client has one address, that of the agent on its own machine. Each program runs once with a follower, and once
with the leader. In that case Vault fails over to a server that uses another node, and the other programs catch up
when the node has restarted.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import threading
import urllib.request
from collections.abc import Iterator
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from quorate.net.port_reservation import PortReservation
from tests.support.consul.servers import Agent, agent_of
from tests.support.e2e.cluster import Cluster, Node, background, eventually
from tests.support.e2e.vault import TIMEOUT_S, find_active, unsealed_vaults
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.programs import require_program

pytestmark = pytest.mark.processes


class Datacenter:
    """Three nodes: the leader of the Consul service, and the agents on its two followers."""

    def __init__(self, cluster: Cluster, uses_leader: bool) -> None:
        self._cluster, nodes = cluster, cluster.nodes
        for node in nodes:
            agent_of(node).wait_until_registered()
        self._leader = eventually(lambda: next(filter(self._leads, nodes), None), "the Consul service has a leader")
        self.leader = agent_of(self._leader)
        self.first, self.second = (agent_of(node) for node in nodes if node is not self._leader)
        self.used = self.leader if uses_leader else self.first
        """The agent that the program under test connects to."""

    @staticmethod
    def _leads(node: Node) -> bool:
        groups = node.require_status().raw["groups"]
        return any(group["name"] == "consul" and group["role"] == "leader" for group in groups)

    def kill_leader(self) -> None:
        """Kill the leader, and wait until the other nodes accept writes."""
        assert self._leads(self._leader)
        self._leader.kill()
        eventually(lambda: self.first.call("PUT", "kv/probe").status == 200, "a new leader accepts writes")

    def restart_if_used(self) -> None:
        """Restart the killed node if the program depends on it."""
        if self.used is self.leader:
            self._cluster.start_node(self._leader)
            self.leader.wait_until_registered()


@pytest.fixture(params=["follower", "leader"])
def datacenter(make_cluster: MakeCluster, request: pytest.FixtureRequest) -> Datacenter:
    return Datacenter(make_cluster(services=["consul"], spare_services=["dns"]).start(), request.param == "leader")


@pytest.fixture
def ports() -> Iterator[PortReservation]:
    reservation = PortReservation()
    yield reservation
    reservation.release()


class _Backend(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'"backend"')

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture
def backend() -> Iterator[int]:
    """The port of an HTTP server that accepts every GET."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Backend) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


def fetch(port: int, path: str) -> Any:
    """Return the JSON at a URL, or None if the request fails."""
    with (
        contextlib.suppress(OSError, HTTPException),
        urllib.request.urlopen(f"http://127.0.0.1:{port}{path}") as response,
    ):
        return json.load(response)
    return None


def register(agent: Agent, name: str, instance: str, port: int, **fields: Any) -> None:
    agent.put("agent/service/register", {"Name": name, "ID": instance, "Address": "127.0.0.1", "Port": port, **fields})


def test_vault_keeps_its_secrets_and_fails_over(datacenter: Datacenter, tmp_path: Path) -> None:
    backends = [
        {
            "storage": {"consul": {"address": agent.address, "session_ttl": "10s", "lock_wait_time": "2s"}},
            "service_registration": {"consul": {"address": agent.address}},
        }
        for agent in (datacenter.used, datacenter.second)
    ]

    def is_advertised(url: str) -> bool:
        instances = datacenter.first.get("health/service/vault?passing&tag=active") or []
        return [f"http://127.0.0.1:{instance['Service']['Port']}" for instance in instances] == [url]

    with unsealed_vaults(tmp_path, backends) as vaults:
        if find_active(vaults) is not vaults[0]:
            vaults[1].call("sys/step-down", {})
        eventually(lambda: find_active(vaults) is vaults[0], "the first server is active", every_s=0.2)
        vaults[0].call("secret/first", {"value": "1"})
        eventually(lambda: is_advertised(find_active(vaults).url), "the catalog lists the active server", every_s=0.2)
        datacenter.kill_leader()
        if datacenter.used is datacenter.leader:
            # The dead node's session ends, and with it the first server's lock.
            eventually(lambda: find_active(vaults) is vaults[1], "the standby takes over", TIMEOUT_S, every_s=0.2)
        find_active(vaults).call("secret/second", {"value": "2"})
        vaults[0].kill()
        last = find_active(vaults)
        assert [last.call(f"secret/{name}")["data"]["value"] for name in ("first", "second")] == ["1", "2"]
        eventually(lambda: is_advertised(last.url), "the catalog lists the new active server", every_s=0.2)


def test_traefik_follows_the_catalog_and_the_keys(
    datacenter: Datacenter, backend: int, ports: PortReservation, tmp_path: Path
) -> None:
    [port], agent = ports.take(1), datacenter.used
    command = [
        require_program("traefik"),
        f"--entrypoints.web.address=127.0.0.1:{port}",
        "--global.checknewversion=false",
    ]
    command += ["--providers.providersthrottleduration=100ms", f"--providers.consul.endpoints={agent.address}"]
    catalog = [f"endpoint.address={agent.address}", "watch=true", "exposedbydefault=false", "refreshinterval=1h"]
    command += [f"--providers.consulcatalog.{option}" for option in catalog]

    def add_routes(name: str) -> None:
        tags = ["traefik.enable=true", f"traefik.http.routers.{name}.rule=Path(`/catalog/{name}`)"]
        check = {"HTTP": f"http://127.0.0.1:{backend}/", "Interval": "1s"}
        register(datacenter.second, name, name, backend, Tags=tags, Check=check)
        for key, value in {
            f"services/{name}/loadbalancer/servers/0/url": f"http://127.0.0.1:{backend}",
            f"routers/{name}/service": name,
            f"routers/{name}/rule": f"Path(`/kv/{name}`)",
        }.items():
            datacenter.second.put(f"kv/traefik/http/{key}", value.encode())

    def wait_for_routes(*names: str) -> None:
        paths = [f"/{provider}/{name}" for provider in ("catalog", "kv") for name in names]
        eventually(
            lambda: all(fetch(port, path) == "backend" for path in paths), f"Traefik routes {paths}", every_s=0.1
        )

    add_routes("before")
    with background(command, tmp_path / "traefik.log"):
        wait_for_routes("before")
        datacenter.kill_leader()
        add_routes("after")
        wait_for_routes("before")
        datacenter.restart_if_used()
        wait_for_routes("before", "after")
        datacenter.second.put("agent/service/maintenance/before?enable=true")
        eventually(lambda: not fetch(port, "/catalog/before"), "Traefik drops the unhealthy service", every_s=0.1)


def test_prometheus_discovers_targets(datacenter: Datacenter, ports: PortReservation, tmp_path: Path) -> None:
    [port] = ports.take(1)
    discovery = {"server": datacenter.used.address, "tags": ["metrics"], "refresh_interval": "1s"}
    config = tmp_path / "prometheus.yml"
    config.write_text(json.dumps({"scrape_configs": [{"job_name": "consul", "consul_sd_configs": [discovery]}]}))
    command = [require_program("prometheus"), f"--config.file={config}", f"--storage.tsdb.path={tmp_path / 'tsdb'}"]

    def targets() -> set[str]:
        active = (fetch(port, "/api/v1/targets") or {}).get("data", {}).get("activeTargets", [])
        return {target["discoveredLabels"]["__meta_consul_service_id"] for target in active}

    register(datacenter.second, "web", "web-1", 1, Tags=["metrics"])
    register(datacenter.second, "web", "untagged", 2)
    with background([*command, f"--web.listen-address=127.0.0.1:{port}"], tmp_path / "prometheus.log"):
        eventually(lambda: targets() == {"web-1"}, "Prometheus finds the first target", every_s=0.2)
        datacenter.kill_leader()
        register(datacenter.second, "db", "db-1", 3, Tags=["metrics"])
        datacenter.second.put("agent/service/deregister/web-1")
        datacenter.restart_if_used()
        eventually(lambda: targets() == {"db-1"}, "Prometheus follows the changes", every_s=0.2)


def test_dig_resolves_services_and_drops_those_of_a_dead_node(datacenter: Datacenter) -> None:
    def dig(*arguments: str, agent: Agent = datacenter.used) -> list[str]:
        command = [require_program("dig"), "@127.0.0.1", "-p", str(agent.dns_port), "+short"]
        return subprocess.run([*command, *arguments], capture_output=True, text=True, check=True).stdout.splitlines()

    def ports(*arguments: str, agent: Agent = datacenter.used) -> set[str]:
        return {record.split()[2] for record in dig(*arguments, "SRV", agent=agent)}

    register(datacenter.leader, "web", "web-1", 81)
    register(datacenter.second, "web", "web-2", 82, Tags=["v2"])
    eventually(lambda: ports("web.service.consul") == {"81", "82"}, "both instances resolve")
    assert ports("v2.web.service.dc1.consul") == ports("+tcp", "_web._v2.service.consul") == {"82"}
    datacenter.kill_leader()
    survivor = datacenter.first
    assert dig("web.service.consul", agent=survivor) == ["127.0.0.1"]
    eventually(lambda: ports("web.service.consul", agent=survivor) == {"82"}, "web-1 disappears", every_s=0.2)
    if datacenter.used is datacenter.leader:
        datacenter.restart_if_used()
        eventually(lambda: ports("web.service.consul") == {"81", "82"}, "web-1 returns with its node", every_s=0.2)
