"""Tests every HTTP listener behind a real nginx. The node listens on two addresses, and advertises the proxy."""

from __future__ import annotations

import asyncio
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from random import Random

import dns.message
import dns.query
import httpx
import pytest
from playwright.sync_api import expect

import quorate
from quorate.common.security.ca import CertificateAuthority
from quorate.net.port_reservation import PortReservation
from quorate.node.config.security import LISTENERS
from quorate.services.consul.client_agent.servers import Call, ServerPool
from quorate.services.registry import SERVICES
from tests.support.cli.runner import spawn_cli
from tests.support.consul.client_agents import AgentProcess, client_agent
from tests.support.doc_pages import Page
from tests.support.e2e.browser import chromium
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, eventually
from tests.support.paths import ROOT
from tests.support.programs import require_program

pytestmark = [pytest.mark.needs("nginx"), pytest.mark.processes]

NAME = "shop.example"
TOKEN = "0123456789abcdef" * 2
CODE = """
import quorate

class Order(quorate.Object):
    status: str = "new"

    def ship(self) -> None:
        self.status = "shipped"
"""
PATHS = {
    "objects": "/order/1",
    "admin": "/-/data?service=etcd&view=sessions",
    "consul": "/v1/status/leader",
    "etcd": "/version",
    "agent": "/v1/status/leader",
    "lab": "/",
}


def documented_code(page: str, language: str) -> str:
    return next(block.code for block in Page(ROOT / "docs" / page).blocks if block.language == language)


@dataclass
class Site:
    """A node, an agent and the laboratory behind nginx."""

    cluster: Cluster
    agent: AgentProcess
    http: httpx.Client
    ports: dict[str, int]
    """The proxy's port for each listener, with the documented configuration."""
    minimal_ports: dict[str, int]
    """The same with nginx's defaults, which include HTTP/1.0 and buffering."""

    def url(self, listener: str, path: str = "", host: str = "127.0.0.1") -> str:
        return f"http://{host}:{self.ports[listener]}{path}"


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def write_nginx_config(directory: Path, site: Site, upstreams: dict[str, str]) -> None:
    documented = documented_code("operations/reverse-proxy.md", "nginx").partition("server {")[0]
    servers = [
        f"server {{ listen 127.0.0.1:{ports[name]}; {settings} location / {{ proxy_pass http://{address}; }} }}"
        for ports, settings in ((site.ports, documented), (site.minimal_ports, "proxy_set_header Host $host;"))
        for name, address in upstreams.items()
    ]
    CertificateAuthority.create(directory, "proxy", 1).issue("node", "0", ["127.0.0.1"], 1)
    servers.append(
        f"server {{ listen 127.0.0.1:{site.ports['tls']} ssl; ssl_certificate node-0.pem; "
        f"ssl_certificate_key node-0.key; location / {{ proxy_pass http://{upstreams['objects']}; }} }}"
    )
    (directory / "quorate.conf").write_text("\n".join(servers))
    shutil.copy(ROOT / "tests/support/e2e/nginx.conf", directory)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory, reservation = tmp_path_factory.mktemp("proxy"), PortReservation()
    ports, minimal_ports = ({name: reservation.take_block(1) for name in (*PATHS, "down", "tls")} for _ in range(2))
    listen = {name: [f"127.0.0.1:{port}" for port in reservation.take(2)] for name in LISTENERS}
    (directory / "shop.py").write_text(CODE)
    (directory / "tokens").write_text(TOKEN)
    (directory / "tokens").chmod(0o600)
    allowed = {"allowed_hosts": [NAME]}
    settings = {
        "members": {"0": listen["peer"][0]},
        "listen": listen,
        "advertise": {
            "etcd": "https://db1.example",
            "zookeeper": "db1.example:12181",
            **{name: f"127.0.0.1:{ports[name]}" for name in ("objects", "consul")},
        },
        "objects": {**allowed, "code": str(directory / "shop.py")},
        "admin": {**allowed, "operator_token_file": str(directory / "tokens")},
        "consul": allowed,
        "etcd": allowed,
        "zookeeper": {"reconfig_enabled": True},
    }
    with ExitStack() as stack:
        stack.callback(reservation.release)
        lab_port, unused_port = reservation.take(2)
        stack.enter_context(spawn_cli("", "lab", f"--port={lab_port}", "--no-browser", "--allowed-host", NAME))
        cluster = stack.enter_context(closing(Cluster(directory, 1, settings, services=[*SERVICES]))).start()
        agent = stack.enter_context(
            client_agent(directory / "host", listen["consul"][:1], client_addr="127.0.0.2 127.0.0.1", **allowed)
        )
        headers = {"host": NAME, "authorization": f"Bearer {TOKEN}"}
        http = stack.enter_context(httpx.Client(headers=headers, timeout=READY_TIMEOUT_S, trust_env=False))
        site = Site(cluster, agent, http, ports, minimal_ports)
        upstreams = {name: listen[name][1] for name in PATHS if name in listen}
        upstreams |= {"agent": agent.api.address, "lab": f"127.0.0.1:{lab_port}", "down": f"127.0.0.1:{unused_port}"}
        write_nginx_config(directory, site, upstreams)
        command = [require_program("nginx"), "-p", str(directory), "-c", "nginx.conf", "-e", "stderr"]
        stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        eventually(lambda: is_listening(ports["tls"]) and is_listening(lab_port), "nginx and the laboratory listen")
        agent.wait_until_joined()
        yield site


@pytest.mark.parametrize("listener", PATHS)
def test_allowed_host_is_served_and_a_421_names_the_setting(site: Site, listener: str) -> None:
    setting = {"agent": "allowed_hosts", "lab": "--allowed-host"}.get(listener, f"{listener}.allowed_hosts")
    for ports in (site.ports, site.minimal_ports):
        url = f"http://127.0.0.1:{ports[listener]}{PATHS[listener]}"
        assert site.http.get(url).status_code == 200
        refused = site.http.get(url, headers={"host": "evil.example"})
        assert refused.status_code == 421 and f"add the name to {setting}" in refused.text


@pytest.mark.parametrize(
    ("listener", "path", "body"),
    [
        ("objects", "/order/1", None),
        ("admin", "/-/stream", None),
        ("etcd", "/v3/watch", {"create_request": {"key": "YQ=="}}),
        ("agent", "/v1/agent/monitor", None),
    ],
)
def test_events_pass_through_a_buffering_proxy(site: Site, listener: str, path: str, body: object) -> None:
    url, headers = f"http://127.0.0.1:{site.minimal_ports[listener]}{path}", {"accept": "text/event-stream"}
    with site.http.stream("POST" if body else "GET", url, json=body, headers=headers) as response:
        if listener == "agent":
            site.http.put(site.url("agent", "/v1/agent/reload"))  # This logs a line.
        assert response.status_code == 200 and next(response.iter_lines())


def test_every_address_is_served(site: Site) -> None:
    listen = site.cluster.node(0).config.listen
    assert all(is_listening(address.port) for name in LISTENERS for address in listen.addresses(name))
    query = dns.message.make_query("consul.service.consul", "A")
    for host, port in (*listen.addresses("dns"), *((f"127.0.0.{last}", site.agent.api.dns_port) for last in (1, 2))):
        for send in (dns.query.udp, dns.query.tcp):
            assert send(query, host, READY_TIMEOUT_S, port).answer


def test_clients_learn_the_advertised_addresses(site: Site) -> None:
    def client_urls() -> object:
        return site.http.post(site.url("etcd", "/v3/cluster/member/list")).json()["members"][0].get("clientURLs")

    assert eventually(client_urls, "the node has published its addresses") == ["https://db1.example:443"]
    assert site.http.get(site.url("etcd", "/version"), headers={"host": "db1.example"}).status_code == 200
    assert site.http.get(site.url("objects", "/-/nodes")).json()["nodes"] == [site.url("objects")]
    assert site.cluster.node(0).require_status().raw["endpoints"]["zookeeper"] == "db1.example:12181"
    zookeeper = site.cluster.client()
    eventually(lambda: b";db1.example:12181" in zookeeper.get("/zookeeper/config")[0], "the znode has the address")
    url = site.url("agent", "/v1/agent/self")
    eventually(
        lambda: site.http.get(url).json()["Stats"]["consul"]["known_servers"] == "2", "the agent knows the proxy"
    )


def test_checks_reach_neither_a_second_nor_an_advertised_address(site: Site) -> None:
    def refused_count() -> int:
        return site.http.get(site.url("consul", "/v1/agent/checks")).text.count("is a listener of this cluster")

    second, proxy_port = site.cluster.node(0).config.listen.addresses("etcd")[1], site.ports["objects"]
    for address in (str(second), f"127.0.0.1:{proxy_port}", f"127.0.0.2:{proxy_port}"):
        check = {"Name": address, "TCP": address, "Interval": "1s"}
        site.http.put(site.url("consul", "/v1/agent/check/register"), json=check).raise_for_status()
    eventually(lambda: refused_count() == 3, "all checks are refused")


def test_agent_uses_another_server_after_a_502(site: Site) -> None:
    async def request() -> int:
        with closing(ServerPool("host", Random(0))) as servers:
            servers.configure([f"127.0.0.1:{site.ports['down']}"], None)
            servers.set_members([f"127.0.0.1:{site.ports['consul']}"])
            return (await servers.request(Call("GET", "/v1/status/leader", {}))).status

    assert asyncio.run(request()) == 200


def test_client_of_a_tls_proxy_ignores_plaintext_addresses(site: Site) -> None:
    async def count_nodes() -> int:
        url = f"https://127.0.0.1:{site.ports['tls']}"
        async with quorate.AsyncObjects(url, ca=site.cluster.directory / "ca.pem") as client:
            pool = client._nodes
            assert (await pool.failover.nodes[0].client.request("GET", "/-/nodes", {})).status == 200
            await pool._discover_nodes(pool.failover.nodes[0])
            return len(pool)

    assert asyncio.run(count_nodes()) == 1


@pytest.mark.needs("chromium")
def test_pages_work_and_the_watch_of_the_guide_survives_a_502(site: Site) -> None:
    with chromium(f"--host-resolver-rules=MAP {NAME} 127.0.0.1", "--no-proxy-server") as browser:
        page, node = browser.new_page(locale="en-GB"), site.cluster.node(0)
        page.set_default_timeout(1000 * READY_TIMEOUT_S)
        page.goto(site.url("lab", host=NAME))
        page.locator(".qp-disc").first.wait_for()

        page.goto(site.url("admin", host=NAME))
        page.locator("input[type=password]").fill(TOKEN)
        page.keyboard.press("Enter")
        page.get_by_text("Cluster is healthy").wait_for()

        page.goto(site.url("objects", "/-/nodes", NAME))
        code = documented_code("guides/object-watches.md", "javascript")
        page.evaluate(f"() => {{ const show = (text) => document.title = text; {code} }}")
        expect(page).to_have_title("new")
        with page.expect_response(lambda response: response.status == 502):
            node.kill()
        expect(page).to_have_title("disconnected")
        site.cluster.start()
        expect(page).to_have_title("new")
        site.http.post(site.url("objects", "/order/1001/ship"), json={}).raise_for_status()
        expect(page).to_have_title("shipped")
