"""Runs scenarios from public bug reports against Quorate and against a real Consul."""

from __future__ import annotations

from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import dns.message
import dns.query
import pytest
from dns.rcode import Rcode

from tests.support.consul.servers import SERVERS, Agent, receive
from tests.support.e2e.cluster import eventually

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module", params=SERVERS)
def server(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def agent(server: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with SERVERS[server](tmp_path_factory.mktemp(server)) as started:
        yield started


@pytest.fixture
def unfixed_in_consul(server: str, request: pytest.FixtureRequest) -> None:
    request.applymarker(pytest.mark.xfail(server == "consul", reason="Consul 1.7.3 has this bug"))


def add_instance(agent: Agent, name: str, address: str = "", status: str = "passing", **fields: Any) -> None:
    id_ = f"{name}-{address}"
    service = {"ID": id_, "Service": name, "Address": address, "Port": 80, **fields}
    check = {"CheckID": id_, "ServiceID": id_, "Status": status}
    agent.put("catalog/register", {"Node": "Host", "Address": "10.0.0.1", "Service": service, "Check": check})


def lookup(agent: Agent, name: str, type_: str = "A") -> tuple[Rcode, list[str]]:
    response = dns.query.udp(dns.message.make_query(name, type_), "127.0.0.1", 10, agent.dns_port)
    return response.rcode(), sorted(record.to_text() for records in response.answer for record in records)


def create_session(agent: Agent, **fields: Any) -> str:
    return str(agent.put("session/create", fields)["ID"])


# --- Sessions and locks --------------------------------------------------------------------------


def test_destroying_a_session_wakes_a_watch_on_the_prefix_of_its_lock(agent: Agent) -> None:
    """https://github.com/hashicorp/consul/issues/5205"""
    session = create_session(agent)
    assert agent.put(f"kv/leaders/a?acquire={session}")
    watch = agent.send("GET", f"kv/leaders/?recurse&index={agent.call('GET', 'kv/leaders/?recurse').index}")
    agent.put(f"session/destroy/{session}")
    assert "Session" not in receive(watch).body[0]


@pytest.mark.parametrize(("delay", "is_free"), [("0s", True), (0, True), ("15s", False)])
def test_lock_delay_can_be_zero(agent: Agent, delay: str | int, is_free: bool) -> None:
    """https://github.com/hashicorp/consul/issues/4508"""
    session = create_session(agent, LockDelay=delay)
    assert agent.put(f"kv/delay{delay}?acquire={session}")
    agent.put(f"session/destroy/{session}")
    assert agent.put(f"kv/delay{delay}?acquire={create_session(agent)}") is is_free


# --- Blocking queries ----------------------------------------------------------------------------


def test_key_listing_never_has_the_index_zero(agent: Agent) -> None:
    """https://github.com/hashicorp/consul/issues/468"""
    agent.put("kv/folder/a")
    agent.put("kv/folder/")
    assert all(agent.call("GET", f"kv/{prefix}/?keys").index > 0 for prefix in ("folder", "missing"))


def test_other_services_do_not_change_the_index_of_a_service(agent: Agent) -> None:
    """https://github.com/hashicorp/consul/issues/3890"""
    add_instance(agent, "quiet")
    index = agent.call("GET", "health/service/quiet").index
    add_instance(agent, "busy")
    add_instance(agent, "busy", status="critical")
    agent.put("catalog/deregister", {"Node": "Host", "ServiceID": "busy-"})
    assert agent.call("GET", "health/service/quiet").index == index


def test_watch_sees_the_last_instance_leave_and_the_first_return(agent: Agent) -> None:
    """https://github.com/hashicorp/consul/pull/4810"""
    add_instance(agent, "brief")
    index = agent.call("GET", "health/service/brief").index
    agent.put("catalog/deregister", {"Node": "Host", "ServiceID": "brief-"})
    gone = agent.call("GET", f"health/service/brief?index={index}")
    assert gone.body == [] and gone.index > index
    watch = agent.send("GET", f"health/service/brief?index={gone.index}")
    add_instance(agent, "brief")
    assert len(receive(watch).body) == 1


# --- Health checks -------------------------------------------------------------------------------


class VirtualHost(BaseHTTPRequestHandler):
    """Responds without a body, and successfully only for one host name."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response(200 if self.headers.get_all("Host") == ["app.example"] else 404)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_HEAD(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "1000")
        self.end_headers()


def test_http_checks_with_a_host_header_the_head_method_and_empty_responses(agent: Agent) -> None:
    """https://github.com/hashicorp/consul/pull/3203, and the issues 2473 and 869 there."""
    with ThreadingHTTPServer(("127.0.0.1", 0), VirtualHost) as target:
        Thread(target=target.serve_forever, daemon=True).start()
        check = {"HTTP": f"http://localhost:{target.server_port}", "Interval": "1s"}
        checks = [{**check, "Header": {"Host": ["app.example"]}}] * 2 + [{**check, "Method": "HEAD"}]
        try:
            agent.put("agent/service/register", {"Name": "probed", "Checks": checks})
            eventually(lambda: agent.get("agent/health/service/id/probed"), "all checks pass")
        finally:
            agent.put("agent/service/deregister/probed")
            target.shutdown()


# --- DNS -----------------------------------------------------------------------------------------


def test_only_a_service_without_healthy_instances_is_nxdomain(agent: Agent) -> None:
    """https://github.com/hashicorp/consul/issues/1142 and https://github.com/hashicorp/consul/pull/1217"""
    add_instance(agent, "up")
    add_instance(agent, "down", status="critical")
    assert lookup(agent, "up.service.consul", "AAAA") == (Rcode.NOERROR, [])
    assert lookup(agent, "down.service.consul") == (Rcode.NXDOMAIN, [])


def test_srv_targets_resolve_to_the_addresses_of_the_tagged_instances(agent: Agent) -> None:
    """https://github.com/hashicorp/consul/pull/21361"""
    for number, tag in enumerate(("blue", "blue", "green")):
        add_instance(agent, "tagged", f"10.1.0.{number}", Tags=[tag])
    targets = [record.split()[-1] for record in lookup(agent, "blue.tagged.service.consul", "SRV")[1]]
    assert [lookup(agent, target)[1] for target in targets] == [["10.1.0.0"], ["10.1.0.1"]]


@pytest.mark.usefixtures("unfixed_in_consul")
def test_address_name_has_no_records_of_other_types(agent: Agent) -> None:
    """https://github.com/hashicorp/consul/issues/10393"""
    assert lookup(agent, "0a010001.addr.dc1.consul", "MX") == (Rcode.NOERROR, [])


@pytest.mark.usefixtures("unfixed_in_consul")
@pytest.mark.parametrize("name", ["parent.service.dc1.consul", "_parent._tcp.service.consul", "host.node.consul"])
def test_resolver_that_adds_one_label_at_a_time_finds_every_parent(agent: Agent, name: str) -> None:
    """https://github.com/hashicorp/consul/issues/6579"""
    add_instance(agent, "parent")
    while name:
        assert lookup(agent, name)[0] == Rcode.NOERROR, name
        name = name.partition(".")[2]
