"""Runs HAProxy and a recursor against the DNS port of a node whose member address is a host name."""

from __future__ import annotations

import contextlib
import csv
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import dns.flags
import dns.message
import dns.query
import pytest

from quorate.net.port_reservation import PortReservation
from tests.support.consul.servers import Agent, agent_of, quorate_server
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, background, eventually
from tests.support.programs import require_program

pytestmark = pytest.mark.processes

HAPROXY_CONFIG = """
global
    maxconn 100
    stats socket ipv4@127.0.0.1:{stats_port}
defaults
    timeout connect 30s
    timeout client 30s
    timeout server 30s
resolvers consul
    nameserver quorate 127.0.0.1:{dns_port}
    accepted_payload_size 8192
    timeout resolve 200ms
    hold valid 200ms
backend web
    server-template web 80 _web._tcp.service.example resolvers consul init-addr none
"""


@pytest.fixture(scope="module")
def ports() -> Iterator[PortReservation]:
    reservation = PortReservation()
    yield reservation
    reservation.release()


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory, ports: PortReservation) -> Iterator[Agent]:
    """Start a node for the domain `example`. Its recursor is another cluster, which serves the domain `consul`."""
    with quorate_server(tmp_path_factory.mktemp("recursor")) as recursor:
        recursor.put("catalog/register", {"Node": "db", "Address": "10.7.7.7"})
        [port] = ports.take(1)
        settings = {
            "members": {"0": f"localhost:{port}"},
            "consul": {
                "dns_domain": "example",
                "dns_max_udp_bytes": 8192,
                "dns_service_ttl_s": {"cons*": 7},
                "dns_recursors": [f"127.0.0.1:{recursor.dns_port}"],
            },
        }
        cluster = Cluster(tmp_path_factory.mktemp("dns"), 1, settings, services=["consul"], spare_services=["dns"])
        with contextlib.closing(cluster):
            yield agent_of(cluster.start().nodes[0])


def lookup(agent: Agent, name: str, is_tcp: bool = False) -> list[str]:
    send = dns.query.tcp if is_tcp else dns.query.udp
    response = send(dns.message.make_query(name, "A"), "127.0.0.1", READY_TIMEOUT_S, agent.dns_port)
    assert response.flags & dns.flags.RA
    return [f"{records.ttl} {record}" for records in response.answer for record in records]


def test_member_with_a_host_name_resolves_to_its_address(agent: Agent) -> None:
    eventually(lambda: lookup(agent, "consul.service.example") == ["7 127.0.0.1"], "the server resolves")
    assert agent.get("agent/members")[0]["Addr"] == "127.0.0.1"


@pytest.mark.parametrize("is_tcp", [False, True])
def test_recursor_resolves_other_domains_and_external_hosts(agent: Agent, is_tcp: bool) -> None:
    agent.put("catalog/register", {"Node": "external", "Address": "db.node.consul"})
    eventually(lambda: lookup(agent, "db.node.consul", is_tcp) == ["0 10.7.7.7"], "the recursor answers")
    expected = ["0 db.node.consul.", "0 10.7.7.7"]
    eventually(lambda: lookup(agent, "external.node.example", is_tcp) == expected, "the alias is followed")


@pytest.mark.needs("haproxy")
def test_haproxy_keeps_80_backends_in_service(agent: Agent, ports: PortReservation, tmp_path: Path) -> None:
    [stats_port] = ports.take(1)

    def show(subject: str) -> str:
        with (
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", stats_port), scaled(60)) as connection,
        ):
            connection.sendall(f"show {subject}\n".encode())
            return b"".join(iter(lambda: connection.recv(65536), b"")).decode()
        return ""

    def in_service() -> set[str]:
        return {row["addr"] for row in csv.DictReader(show("stat").splitlines()) if row["status"] == "no check"}

    def response_count() -> int:
        return int(re.findall(r"valid:\s*(\d+)", show("resolvers"))[0])

    for number in range(1, 81):
        service = {"Service": "web", "Port": 80}
        agent.put("catalog/register", {"Node": f"host{number}", "Address": f"127.0.2.{number}", "Service": service})
    backends = {f"127.0.2.{number}:80" for number in range(1, 81)}
    config, log = tmp_path / "haproxy.cfg", tmp_path / "haproxy.log"
    config.write_text(HAPROXY_CONFIG.format(stats_port=stats_port, dns_port=agent.dns_port))
    with background([require_program("haproxy"), "-db", "-f", str(config)], log):
        eventually(lambda: in_service() == backends, "all backends are in service", every_s=0.1)
        first = response_count()
        eventually(lambda: response_count() >= first + 8, "HAProxy repeats its query", every_s=0.1)
        assert in_service() == backends and "going DOWN" not in log.read_text()
        agent.put("catalog/deregister", {"Node": "host1"})
        eventually(lambda: in_service() == backends - {"127.0.2.1:80"}, "one backend is removed", every_s=0.1)
        assert log.read_text().count("going DOWN") == 1
