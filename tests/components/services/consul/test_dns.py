"""Tests DNS responses against a small catalog. Most expected answers are those of Consul 1.20."""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from dns.rcode import Rcode

from quorate.common.runtime.steps import run_to_completion
from quorate.services.api import FrontendConfig
from quorate.services.consul.agent import own_address
from quorate.services.consul.agent.liveness import Liveness
from quorate.services.consul.authorizer import ALLOW_ALL
from quorate.services.consul.backend import Backend
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.dns import rate_limit, recursion
from quorate.services.consul.dns.server import MAX_CONNECTIONS, MAX_PENDING_DATAGRAMS, Route
from quorate.services.consul.dns.service import DnsListener, DnsService
from quorate.services.consul.dns_settings import DnsSettings
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store.catalog import Register
from quorate.services.consul.store.catalog_rows import Check, Node, Service
from tests.support.consul_cluster import ConsulCluster, all_nodes

MANY = 400


@pytest.fixture(scope="module")
def service() -> DnsService:
    """Return the DNS service of a node that has lost its quorum."""
    cluster = ConsulCluster()
    cluster.sleep(1)
    backend = cluster.frontend(0).backend

    def add(id_: str, name: str, status: str = "passing", **fields: Any) -> None:
        check = Check("n1", id_, status=status, service_id=id_)
        node = Node("n1", "10.9.0.1", meta={"rack": "7"})
        cluster.run(0, backend.submit(Register(node, Service("n1", id_, name, port=80, **fields), (check,))))

    async def add_many() -> None:
        instances = [Service("n2", str(n), "many", address=f"10.1.{n // 256}.{n % 256}") for n in range(MANY)]
        await asyncio.gather(*(backend.submit(Register(Node("n2", "10.9.0.5"), each)) for each in instances))

    add("a", "web", tags=("v1", "x.y"), address="10.8.0.1", passing_weight=5)
    add("b", "web", "warning", warning_weight=2)
    add("c", "web", "critical", address="10.0.0.3")
    add("down", "down", "critical")
    add("ext", "ext", address="example.com")
    add("alias", "alias", address="n1.node.consul")
    add("invalid", "invalid", address="a..b")
    add("six", "six", address="2001:db8::1")
    add("dual", "dual", address="10.9.0.1", tagged_addresses={"lan_ipv6": ("fd00::1", 80)})
    cluster.run(0, backend.submit(Register(Node("dual", "10.9.0.4", tagged_addresses={"lan_ipv6": "fd00::2"}))))
    cluster.run(0, add_many())
    cluster.run(0, backend.submit(Register(Node("n" * 64, "10.9.0.2"), Service("", "far", "far", port=80))))
    cluster.run(0, backend.submit(Register(Node("verbose", "10.9.0.3", meta={"text": "x" * 70_000}))))
    cluster.nodes.kill(1)
    cluster.nodes.kill(2)
    cluster.sleep(1)
    return backend.component(DnsService)


def make_listener(service: DnsService) -> DnsListener:
    """Return a listener for the same catalog that runs on a real event loop."""
    backend = Backend(service.backend.store, service.backend.group, FrontendConfig("127.0.0.1", 0), ConsulConfig())
    return DnsListener(backend, DnsService(backend, lambda: ALLOW_ALL).ask, DnsSettings(), ())


def ask(
    service: DnsService,
    name: str,
    type_: str,
    is_tcp: bool = False,
    settings: DnsSettings | None = None,
    **options: Any,
) -> dns.message.Message:
    query = dns.message.make_query(name, type_, **options)
    wire = run_to_completion(service.answer(query.to_wire(), is_tcp, settings or DnsSettings(), ALLOW_ALL))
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
        ("web.service.dc2.consul", "A", "NXDOMAIN"),
        ("web.service.dc2.dc.consul", "A", "NXDOMAIN"),
        ("web.service.other.ns.consul", "A", "NXDOMAIN"),
        ("n1.node.dc1.dc.consul", "A", ["10.9.0.1"]),
        ("_web._v1.service.default.ns.default.ap.dc1.dc.consul", "A", ["10.8.0.1"]),
        ("dual.service.consul", "AAAA", ["fd00::1"]),
        ("dual.service.consul", "SRV", ["1 1 80 0a090001.addr.dc1.consul."]),
        ("dual.node.consul", "AAAA", ["fd00::2"]),
        ("dual.node.consul", "A", ["10.9.0.4"]),
        ("dc.consul", "A", []),
        ("ap.dc1.dc.consul", "A", []),
        ("7.7.7.10.in-addr.arpa", "PTR", "NXDOMAIN"),
        ("example.com", "A", "REFUSED"),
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


@pytest.mark.integration
def test_responses_fit_the_transport_and_keep_the_addresses_of_their_targets(service: DnsService) -> None:
    assert len(ask(service, "many.service.consul", "SRV").answer) == 3
    assert len(ask(service, "many.service.consul", "SRV", is_tcp=True).additional) == MANY
    first, second = (ask(service, "many.service.consul", "SRV", use_edns=0, payload=1232) for _ in range(2))
    assert 3 < len(first.answer) == len(first.additional) < 40
    assert first.edns == 0 and not first.flags & dns.flags.TC
    assert first.answer != second.answer
    assert ask(service, "consul", "SOA", use_edns=1, payload=512).rcode() == dns.rcode.BADVERS


@pytest.mark.integration
def test_corrupt_queries_get_a_response_or_none(service: DnsService) -> None:
    generator = random.Random(0)
    for name in ("_web._v1.service.consul", "0a080001.addr.consul", "1.0.8.10.in-addr.arpa"):
        valid = dns.message.make_query(name, "ANY", use_edns=0, id=1).to_wire()
        for _ in range(200):
            wire = bytearray(valid[: generator.choice([None, None, generator.randrange(1, len(valid))])])
            wire[generator.randrange(len(wire))] = generator.choice([0, 0xC0, generator.randrange(256)])
            response = run_to_completion(service.answer(bytes(wire), False, DnsSettings(), ALLOW_ALL))
            assert response is None or (response[:2] == wire[:2] and not wire[2] & 0x80)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("policy", "token", "is_allowed"),
    [("deny", "", False), ("allow", "", True), ("allow", None, False), ("deny", "x", False), ("deny", "root", True)],
)
def test_queries_have_the_permissions_of_the_dns_token(policy: str, token: str | None, is_allowed: bool) -> None:
    """An empty token means that no file is configured, and None that the file has become unusable."""
    file = None if token == "" else Path("dns.token")
    settings = ConsulConfig(acl_enabled=True, acl_default_policy=policy, dns_token_file=file)
    cluster = ConsulCluster(settings=settings, tokens={"consul.acl_management_token_file": "root"})
    if token:
        cluster.tokens["consul.dns_token_file"] = token
    cluster.sleep(1)
    listener = cluster.frontend(0).backend.component(DnsListener)
    for name in ("consul.service.consul", "node-0.node.consul"):
        assert (cluster.run(0, resolve(listener, name)) != "NXDOMAIN") == is_allowed


def test_udp_and_tcp_are_served_after_floods(service: DnsService) -> None:
    async def run() -> None:
        server = make_listener(service).server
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
        server = make_listener(service).server
        await server.bind("0.0.0.0", 0)
        await server.open()
        try:
            await dns.asyncquery.udp(dns.message.make_query("consul", "SOA"), "127.0.0.2", 10, server.port)
        finally:
            server.close()

    asyncio.run(run())


@pytest.mark.integration
@pytest.mark.parametrize("size", [1232, 8192])
def test_response_fills_the_edns_size_with_compressed_names(service: DnsService, size: int) -> None:
    response = ask(
        service, "many.service.consul", "SRV", settings=DnsSettings(max_udp_bytes=8192), use_edns=0, payload=size
    )
    assert [each[0].target for each in response.answer] == [each.name for each in response.additional]
    # An instance takes 60 bytes.
    assert len(response.answer) >= (size - 48) // 60


@pytest.mark.integration
@pytest.mark.parametrize(("name", "type_"), [("many.service.consul", "SRV"), ("example.com", "TXT")])
def test_large_edns_size_gets_a_small_truncated_response(service: DnsService, name: str, type_: str) -> None:
    async def run() -> bytes:
        listener, query = make_listener(service), dns.message.make_query(name, type_, use_edns=0, payload=65_535)
        async with recursors(Rcode.NOERROR) as listener.recursors:
            return await listener.respond(query.to_wire(), False, "10.0.0.1") or b""

    response = asyncio.run(run())
    assert len(response) <= 1232 and dns.message.from_wire(response).flags & dns.flags.TC


@pytest.mark.parametrize(
    ("name", "type_", "expected"),
    [
        ("WEB.service.corp", "SRV", ["30 1 5 80 0a080001.addr.dc1.corp."]),
        ("far.service.alt.corp", "SRV", ["5 1 1 80 0a090002.addr.dc1.alt.corp."]),
        ("six.service.corp", "AAAA", ["20 2001:db8::1"]),
        ("n1.node.alt.corp", "A", ["60 10.9.0.1"]),
        ("1.0.9.10.in-addr.arpa", "PTR", ["0 n1.node.dc1.corp."]),
        ("n1.node.consul", "A", []),
    ],
)
def test_domains_ttls_and_only_passing(service: DnsService, name: str, type_: str, expected: list[str]) -> None:
    ttls = {"*": 5, "web*": 1, "Web": 30, "si*": 20, "s*": 40}
    settings = DnsSettings("Corp.", "alt.corp", 60, ttls, only_passing=True)
    assert [f"{each.ttl} {each[0]}" for each in ask(service, name, type_, settings=settings).answer] == expected


def test_a_record_limit_is_not_a_truncation(service: DnsService) -> None:
    settings = DnsSettings(a_record_limit=2, enable_truncate=True)
    responses = [ask(service, "many.service.consul", type_, settings=settings) for type_ in ("A", "SRV")]
    assert [(len(each.answer), bool(each.flags & dns.flags.TC)) for each in responses] == [(2, False), (3, True)]


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *[("dns_domain", text) for text in ("", "a..b", "a" * 64, "a." * 100)],
        ("dns_alt_domain", "a b"),
        *[("dns_service_ttl_s", table) for table in ({"": 5}, {"web": -1}, {"*web": 5}, {"web": 1 << 32})],
        *[("dns_recursors", (text,)) for text in ("", "example.com", "10.0.0.1:0", "0.0.0.0", "[::1]:65536")],
    ],
)
def test_invalid_setting_is_reported(key: str, value: Any) -> None:
    assert [problem[0] for problem in ConsulConfig(**{key: value}).problems()] == [f"consul.{key}"]


def test_recursor_forms() -> None:
    config = ConsulConfig(dns_recursors=("10.0.0.1", "10.0.0.1:54", "::1", "[::1]:54"))
    assert config.recursor_addresses() == [("10.0.0.1", 53), ("10.0.0.1", 54), ("::1", 53), ("::1", 54)]


class Recursor(asyncio.DatagramProtocol):
    """Responds with `code`, after a forged response with another ID. Without a code, it is silent."""

    def __init__(self, code: Rcode | None) -> None:
        self.code = code

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, sender: Any) -> None:
        if self.code is not None:
            response = dns.message.make_response(dns.message.from_wire(data))
            self.transport.sendto(bytes([data[0] ^ 1]) + response.to_wire()[1:], sender)
            question = response.question[0]
            text = "10.7.7.7" if question.rdtype == dns.rdatatype.A else "example.com."
            if question.rdtype == dns.rdatatype.TXT:
                text = "long " * 400
            response.answer.append(dns.rrset.from_text(question.name, 5, "IN", question.rdtype, text))
            response.set_rcode(self.code)
            self.transport.sendto(response.to_wire(), sender)


@contextlib.asynccontextmanager
async def recursors(*codes: Rcode | None) -> AsyncIterator[list[tuple[str, int]]]:
    create = asyncio.get_running_loop().create_datagram_endpoint
    transports = [(await create(partial(Recursor, code), ("127.0.0.1", 0)))[0] for code in codes]
    try:
        yield [transport.get_extra_info("sockname") for transport in transports]
    finally:
        for transport in transports:
            transport.close()


async def resolve(listener: DnsListener, name: str, type_: str = "A", host: str = "10.0.0.1") -> str | list[str]:
    query = dns.message.make_query(name, type_)
    response = dns.message.from_wire(await listener.respond(query.to_wire(), False, host) or b"")
    assert query.is_response(response) and bool(response.flags & dns.flags.RA) == bool(listener.recursors)
    return response.rcode().name if response.rcode() else [each[0].to_text() for each in response.answer]


def test_recursors_are_tried_in_order(service: DnsService, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        listener = make_listener(service)
        async with recursors(Rcode.REFUSED, Rcode.NOERROR, Rcode.NXDOMAIN) as listener.recursors:
            assert await resolve(listener, "example.com") == ["10.7.7.7"]
            assert await resolve(listener, "ext.service.consul") == ["example.com.", "10.7.7.7"]
            assert await resolve(listener, "7.7.7.10.in-addr.arpa", "PTR") == ["example.com."]
            assert await resolve(listener, "1.0.9.10.in-addr.arpa", "PTR") == ["n1.node.dc1.consul."]
            assert await resolve(listener, "down.service.consul") == "NXDOMAIN"
        monkeypatch.setattr(recursion, "RECURSOR_TIMEOUT_S", 0.01)
        async with recursors(None) as listener.recursors:
            assert await resolve(listener, "example.com") == await resolve(listener, "ext.service.consul") == "SERVFAIL"

    monkeypatch.setattr(recursion, "RECURSOR_TIMEOUT_S", 60)
    asyncio.run(run())


def test_silent_recursor_holds_a_limited_number_of_queries(
    service: DnsService, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        listener, count = make_listener(service), recursion.MAX_FORWARDED_QUERIES + 1
        async with recursors(None) as listener.recursors:
            tasks = [asyncio.create_task(resolve(listener, "example.com")) for _ in range(count)]
            done, waiting = await asyncio.wait(tasks, timeout=30, return_when=asyncio.FIRST_COMPLETED)
            assert [task.result() for task in done] == ["SERVFAIL"]
            assert await resolve(listener, "n1.node.consul") == ["10.9.0.1"]
            async with recursors(Rcode.NOERROR) as listener.recursors:
                assert await resolve(listener, "example.com", host="10.0.0.2") == ["10.7.7.7"]
            done, waiting = await asyncio.wait(waiting, timeout=30, return_when=asyncio.FIRST_COMPLETED)
            assert [task.result() for task in done] == ["SERVFAIL"], "the other host has taken one slot"
            assert all(task.cancel() for task in waiting)
            await asyncio.wait(waiting)
        async with recursors(Rcode.NOERROR) as listener.recursors:
            assert await resolve(listener, "example.com") == ["10.7.7.7"]

    monkeypatch.setattr(recursion, "RECURSOR_TIMEOUT_S", 60)
    asyncio.run(run())


@pytest.mark.integration
def test_forged_queries_cannot_direct_many_large_responses_at_a_host(
    service: DnsService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rate_limit, "NETWORK_BYTES_PER_S", 2500)

    async def run() -> None:
        listener = make_listener(service)  # Its clock is simulated, and stands still.
        query = dns.message.make_query("many.service.consul", "SRV", use_edns=0, payload=65_535).to_wire()
        responses = [await listener.respond(query, False, "10.0.0.1") or b"" for _ in range(7)]
        assert sum(len(each) > len(query) for each in responses) == 4
        assert len(responses[-1]) <= len(query) and dns.message.from_wire(responses[-1]).flags & dns.flags.TC
        for is_tcp, host in (True, "10.0.0.1"), (False, "10.0.1.1"):
            assert len(await listener.respond(query, is_tcp, host) or b"") > 1000
        assert len(await resolve(listener, "many.service.consul")) == 1, "small responses are not limited"

    asyncio.run(run())


@pytest.mark.parametrize("network", ["10.0.0.", "fd00::"])
def test_rate_limit_covers_varied_addresses_but_allows_polling(network: str) -> None:
    limiter, size_bytes = rate_limit.ResponseRateLimiter(), 64 << 10
    count = sum(limiter.admit(f"{network}{number}", size_bytes, 0) for number in range(100))
    assert count * size_bytes == rate_limit.BURST_S * rate_limit.NETWORK_BYTES_PER_S
    assert all(limiter.admit(f"{network}1", size_bytes, now_s) for now_s in range(1, 60))


def test_only_an_unreachable_catalog_is_a_server_fault(service: DnsService) -> None:
    async def fail(query: bytes, is_tcp: bool) -> None:
        raise ConsulError(500, "no server")

    async def run() -> None:
        listener = DnsListener(make_listener(service).backend, fail, DnsSettings(), ())
        assert await resolve(listener, "web.service.consul") == "SERVFAIL"
        assert await resolve(listener, "example.com") == "REFUSED"
        errors = listener.backend.config.request_metrics.operation("DNS").errors
        assert set(errors) == {("SERVFAIL", True), ("REFUSED", False)}

    asyncio.run(run())


@pytest.mark.integration
def test_own_address_follows_its_name_and_survives_failed_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses: list[str] = []

    async def look_up(host: str) -> list[str]:
        await asyncio.sleep(5)
        if not addresses:
            raise OSError("no such name")
        return addresses

    monkeypatch.setattr(own_address, "resolve", look_up)
    monkeypatch.setattr(Liveness, "_address", lambda _: ("pod.test", 1))
    cluster = ConsulCluster(node_count=1)
    cluster.sleep(3)
    assert all_nodes(cluster.store(0).table)[0].address == "pod.test"
    for found, expected in (["fd00::1", "10.5.0.1"], "10.5.0.1"), ([], "10.5.0.1"), (["10.5.0.2"], "10.5.0.2"):
        addresses[:] = found
        cluster.sleep(16)
        assert all_nodes(cluster.store(0).table)[0].address == expected
