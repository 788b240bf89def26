"""Tests DNS responses against a small catalog. Most expected answers are those of Consul 1.7.3."""

from __future__ import annotations

import asyncio
import random
import sys
from typing import Any

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import pytest

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.common.runtime.steps import run_to_completion
from quorate.net.server.input_scheduler import InputScheduler
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.dns.server import MAX_CONNECTIONS, MAX_PENDING_DATAGRAMS, DnsServer, Route
from quorate.services.consul.dns.service import DnsService
from quorate.services.consul.store.catalog import Register
from quorate.services.consul.store.catalog_rows import Check, Node, Service
from tests.support.consul_cluster import Cluster


@pytest.fixture(scope="module")
def service() -> DnsService:
    """Return the DNS service of a node that has lost its quorum."""
    cluster = Cluster()
    cluster.sleep(1)
    backend = cluster.frontend(0).backend

    def add(id_: str, name: str, status: str = "passing", **fields: Any) -> None:
        check = Check("n1", id_, status=status, service_id=id_)
        node = Node("n1", "10.9.0.1", meta={"rack": "7"})
        cluster.run(0, backend.submit(Register(node, Service("n1", id_, name, port=80, **fields), (check,))))

    add("a", "web", tags=("v1", "x.y"), address="10.8.0.1", passing_weight=5)
    add("b", "web", "warning", warning_weight=2)
    add("c", "web", "critical", address="10.0.0.3")
    add("down", "down", "critical")
    add("ext", "ext", address="example.com")
    add("alias", "alias", address="n1.node.consul")
    add("invalid", "invalid", address="a..b")
    add("six", "six", address="2001:db8::1")
    for number in range(40):
        add(f"many{number}", "many", address=f"10.1.0.{number}")
    cluster.run(0, backend.submit(Register(Node("n" * 64, "10.9.0.2"), Service("", "far", "far", port=80))))
    cluster.run(0, backend.submit(Register(Node("verbose", "10.9.0.3", meta={"text": "x" * 70_000}))))
    cluster.nodes.kill(1)
    cluster.nodes.kill(2)
    cluster.sleep(1)
    return backend.component(DnsService)


def ask(service: DnsService, name: str, type_: str, is_tcp: bool = False, **options: Any) -> dns.message.Message:
    query = dns.message.make_query(name, type_, **options)
    wire = run_to_completion(service.respond(query.to_wire(), is_tcp))
    assert wire is not None and (is_tcp or len(wire) <= options.get("payload", 512))
    response = dns.message.from_wire(wire, one_rr_per_rrset=True)
    assert query.is_response(response)
    return response


@pytest.mark.parametrize(
    ("name", "type_", "expected"),
    [
        ("WEB.service.DC1.consul", "A", ["10.8.0.1", "10.9.0.1"]),
        ("web.service.consul", "SRV", ["1 2 80 n1.node.dc1.consul.", "1 5 80 0a080001.addr.dc1.consul."]),
        ("web.service.consul", "AAAA", []),
        ("x.y.web.service.consul", "A", ["10.8.0.1"]),
        ("_web._V1.consul", "A", ["10.8.0.1"]),
        ("_web._tcp.service.dc1.consul", "A", ["10.8.0.1", "10.9.0.1"]),
        ("_web._udp.consul", "SRV", "NXDOMAIN"),
        ("down.service.consul", "A", "NXDOMAIN"),
        ("service.consul", "A", []),
        ("dc1.consul", "NS", []),
        ("_tcp.dc1.consul", "A", []),
        ("other.consul", "A", "NXDOMAIN"),
        ("far.service.consul", "SRV", ["1 1 80 0a090002.addr.dc1.consul."]),
        ("web.service.dc2.consul", "A", "SERVFAIL"),
        ("example.com", "A", "SERVFAIL"),
        ("ext.service.consul", "AAAA", ["example.com."]),
        ("ext.service.consul", "SRV", ["1 1 80 example.com."]),
        ("alias.service.consul", "A", ["10.9.0.1", "n1.node.consul."]),
        ("invalid.service.consul", "SRV", []),
        ("six.service.consul", "AAAA", ["2001:db8::1"]),
        ("n1.node.consul", "ANY", ['"rack=7"', "10.9.0.1"]),
        ("n1.node.consul", "SRV", []),
        ("verbose.node.consul", "ANY", ["10.9.0.3"]),
        ("0a080001.addr.dc1.consul", "A", ["10.8.0.1"]),
        ("1.0.9.10.in-addr.arpa", "PTR", ["n1.node.dc1.consul."]),
        ("1.0.8.10.in-addr.arpa", "PTR", ["web.service.dc1.consul."]),
        ("consul", "NS", [f"node-{node}.node.dc1.consul." for node in range(3)]),
    ],
)
def test_lookup(service: DnsService, name: str, type_: str, expected: str | list[str]) -> None:
    response = ask(service, name, type_)
    records = sorted(record[0].to_text() for record in response.answer)
    assert (dns.rcode.to_text(response.rcode()) if response.rcode() else records) == expected


def test_responses_fit_the_transport_and_keep_the_addresses_of_their_targets(service: DnsService) -> None:
    assert len(ask(service, "many.service.consul", "SRV").answer) == 3
    assert len(ask(service, "many.service.consul", "SRV", is_tcp=True).additional) == 40
    first, second = (ask(service, "many.service.consul", "SRV", use_edns=0, payload=1232) for _ in range(2))
    assert 3 < len(first.answer) == len(first.additional) < 40
    assert first.edns == 0 and not first.flags & dns.flags.TC
    assert first.answer != second.answer
    assert ask(service, "consul", "SOA", use_edns=1, payload=512).rcode() == dns.rcode.BADVERS


def test_corrupt_queries_get_a_response_or_none(service: DnsService) -> None:
    generator = random.Random(0)
    for name in ("_web._v1.service.consul", "0a080001.addr.consul", "1.0.8.10.in-addr.arpa"):
        valid = dns.message.make_query(name, "ANY", use_edns=0, id=1).to_wire()
        for _ in range(200):
            wire = bytearray(valid[: generator.choice([None, None, generator.randrange(1, len(valid))])])
            wire[generator.randrange(len(wire))] = generator.choice([0, 0xC0, generator.randrange(256)])
            response = run_to_completion(service.respond(bytes(wire), False))
            assert response is None or (response[:2] == wire[:2] and not wire[2] & 0x80)


@pytest.mark.parametrize(("token", "count"), [("", 0), ("unknown", 0), ("root", 3)])
def test_queries_have_the_permissions_of_the_dns_token(token: str, count: int) -> None:
    settings = ConsulConfig(acl_enabled=True, acl_default_policy="deny", acl_management_token="root", dns_token=token)
    cluster = Cluster(settings=settings)
    cluster.sleep(1)
    service = cluster.frontend(0).backend.component(DnsService)
    assert len(ask(service, "consul.service.consul", "A").answer) == count
    assert bool(ask(service, "node-0.node.consul", "A").answer) == bool(count)


def test_udp_and_tcp_are_served_after_floods(service: DnsService) -> None:
    async def run() -> None:
        server = DnsServer(service.respond, InputScheduler(Scheduler(), MemoryBudget()))
        await server.bind("127.0.0.1", 0)
        await server.open()
        for _ in range(MAX_PENDING_DATAGRAMS + 10):
            server.on_datagram(b"junk", Route(("127.0.0.1", 9), []))
        assert server.dropped_count == 10
        server.on_datagram(b"junk", Route(("127.0.0.2", 9), []))
        assert server.query_count == MAX_PENDING_DATAGRAMS + 1, "another host takes the place of a datagram"
        idle = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(MAX_CONNECTIONS)]
        query = dns.message.make_query("web.service.consul", "A")
        for send in (dns.asyncquery.tcp, dns.asyncquery.udp):
            assert len((await send(query, "127.0.0.1", 10, server.port)).answer[0]) == 2
        assert await asyncio.wait_for(idle[0][0].read(), 5) == b""
        for _, writer in idle:
            writer.close()
        server.close()

    asyncio.run(run())


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_udp_response_comes_from_the_address_that_was_asked(service: DnsService) -> None:
    async def run() -> None:
        server = DnsServer(service.respond, InputScheduler(Scheduler(), MemoryBudget()))
        await server.bind("0.0.0.0", 0)
        await server.open()
        try:
            await dns.asyncquery.udp(dns.message.make_query("consul", "SOA"), "127.0.0.2", 10, server.port)
        finally:
            server.close()

    asyncio.run(run())


@pytest.mark.parametrize("name", ["example.com", "web.service.dc2.consul"])
def test_name_outside_the_zone_is_not_counted_as_a_server_fault(service: DnsService, name: str) -> None:
    assert ask(service, name, "A").rcode() == dns.rcode.SERVFAIL
    errors = service.backend.config.request_metrics.operation("DNS").errors
    assert ("SERVFAIL", False) in errors and ("SERVFAIL", True) not in errors
