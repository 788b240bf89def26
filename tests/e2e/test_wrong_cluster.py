"""Tests that clients keep their requests and tokens from another cluster at an advertised address.

Both clusters have the same name and accept the same token, so only their IDs differ.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest
from click.testing import CliRunner

import quorate
from quorate.cli.main import main
from quorate.net.http1.client import HttpClient
from quorate.net.http1.cluster_check import WrongClusterError
from quorate.node.config.address import Address
from quorate.services.consul.client_agent.servers import Call, ServerPool
from quorate.services.consul.errors import ServerError
from tests.support.deadlines import scaled
from tests.support.e2e import bank
from tests.support.e2e.bank import Account
from tests.support.e2e.browser import chromium
from tests.support.e2e.cluster import Cluster, eventually
from tests.support.e2e.tunnel import Tunnel

pytestmark = pytest.mark.processes
TOKEN = "5ec2e7" * 8


class Site(NamedTuple):
    """A cluster that advertises a tunnel as the address of its objects."""

    cluster: Cluster
    advertised: Tunnel

    def address(self, listener: str) -> Address:
        return self.cluster.node(0).config.listen[listener]

    @property
    def id(self) -> str:
        return str(self.cluster.node(0).get_json("/status")["cluster_id"])


@contextmanager
def running_site(directory: Path, nodes: int) -> Iterator[Site]:
    tokens = directory / "tokens"
    tokens.touch(0o600)
    tokens.write_text(TOKEN)
    with closing(Tunnel()) as advertised:
        settings = {
            "objects": {"code": bank.__file__, "token_file": str(tokens)},
            "admin": {"operator_token_file": str(tokens)},
            "advertise": {"objects": str(advertised.address)},
        }
        services = ["objects", "consul", "etcd", "zookeeper"]
        with closing(Cluster(directory, nodes, settings, services=services)) as cluster:
            yield Site(cluster.start(), advertised)


@pytest.fixture(scope="module")
def own(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A cluster of three nodes, of which node 2 has stopped."""
    with running_site(tmp_path_factory.mktemp("own"), 3) as site:
        site.cluster.node(2).stop()
        yield site


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with running_site(tmp_path_factory.mktemp("other"), 1) as site:
        yield site


@pytest.fixture
def tunnel(own: Site, other: Site) -> Iterator[Tunnel]:
    """A tunnel to the client's own cluster. All advertised addresses are correct at first."""
    for site in (own, other):
        site.advertised.lead_to(site.address("objects"))
    with closing(Tunnel()) as tunnel:
        tunnel.lead_to(own.address("objects"))
        yield tunnel


def connect(*addresses: Address, timeout_s: float = 20) -> quorate.Objects:
    return quorate.Objects([f"http://{address}" for address in addresses], token=TOKEN, timeout=scaled(timeout_s))


def open_accounts(key: str, own: Site, other: Site) -> None:
    for site, amount in ((own, 100), (other, 200)):
        with connect(site.address("objects")) as client:
            client.call(Account.add, key, amount)


def wait_until_used(client: quorate.Objects, key: str, tunnel: Tunnel) -> None:
    def is_used() -> bool:
        with suppress(quorate.Unavailable):
            client.get(Account, key, consistency="eventual")
        return f"/account/{key}".encode() in tunnel.sent

    eventually(is_used, "the client reads through the tunnel")


def test_objects_client_leaves_an_address_that_another_cluster_takes(own: Site, other: Site, tunnel: Tunnel) -> None:
    open_accounts("taken", own, other)
    with connect(tunnel.address, timeout_s=1) as client:
        wait_until_used(client, "taken", own.advertised)
        own.advertised.lead_to(other.address("objects"))
        tunnel.lead_to(None)
        with pytest.raises(quorate.QuorateError, match="belongs to another cluster"):
            client.call(Account.add, "taken", 1)
        with pytest.raises(quorate.Unavailable, match="belongs to another cluster"):
            next(client.watch(Account, "taken"))
        assert TOKEN.encode() not in own.advertised.sent
        own.advertised.lead_to(own.address("objects"))
        wait_until_used(client, "taken", own.advertised)


@pytest.mark.parametrize("count", [1, 2])
def test_objects_client_follows_its_configured_addresses(own: Site, other: Site, tunnel: Tunnel, count: int) -> None:
    """This happens after a restore. The previous cluster even keeps running."""
    open_accounts(key := f"moved{count}", own, other)
    with closing(Tunnel()) as second, connect(*[tunnel.address, second.address][:count]) as client:
        second.lead_to(own.address("objects"))
        wait_until_used(client, key, own.advertised)
        for each in (tunnel, second, other.advertised):
            each.lead_to(other.address("objects"))
        wait_until_used(client, key, other.advertised)
        for each in (tunnel, second):
            each.lead_to(None)
        assert [client.call(Account.add, key, 1) for _ in range(3)] == [201, 202, 203]


def test_one_reused_configured_address_does_not_move_the_client(own: Site, other: Site, tunnel: Tunnel) -> None:
    open_accounts("reused", own, other)
    with connect(tunnel.address, own.address("objects")) as client:
        wait_until_used(client, "reused", own.advertised)
        tunnel.lead_to(other.address("objects"))
        assert [client.call(Account.add, "reused", 1) for _ in range(3)] == [101, 102, 103]


def test_election_does_not_move_the_client_to_a_reused_address(own: Site, other: Site, tunnel: Tunnel) -> None:
    open_accounts("election", own, other)
    with connect(tunnel.address, own.address("objects"), timeout_s=1) as client:
        wait_until_used(client, "election", own.advertised)
        tunnel.lead_to(other.address("objects"))
        own.cluster.node(1).suspend()
        try:
            eventually(lambda: own.cluster.node(0).require_status().leader is None, "the cluster has no leader")
            for _ in range(2):
                with pytest.raises((quorate.Unavailable, quorate.OutcomeUnknown)):
                    client.call(Account.add, "election", 1)
        finally:
            own.cluster.node(1).resume()
            own.cluster.leader()


@pytest.mark.parametrize("listener", ["objects", "consul", "admin"])
def test_node_refuses_a_request_for_another_cluster(own: Site, other: Site, listener: str) -> None:
    client = HttpClient(*other.address(listener))
    client.cluster_id = own.id
    with pytest.raises(WrongClusterError):
        asyncio.run(client.request("POST", "/account/a/add", {}, b"{}"))


def test_agent_uses_only_members_of_its_cluster(own: Site, other: Site, tunnel: Tunnel) -> None:
    async def run() -> None:
        call = Call("GET", "/v1/status/leader", {"x-consul-token": TOKEN})
        with closing(ServerPool("host", Random(0))) as servers:
            servers.configure([str(own.cluster.node(2).config.listen["consul"])], None)
            servers.set_members([str(tunnel.address)], own.id)
            tunnel.lead_to(own.address("consul"))
            assert (await servers.request(call)).status == 200
            tunnel.lead_to(other.address("consul"))
            with pytest.raises(ServerError, match="belongs to another cluster"):
                await servers.request(call)
            assert TOKEN.encode() not in tunnel.sent
            servers.configure([str(tunnel.address)], None)
            assert (await servers.request(call)).status == 200

    asyncio.run(run())


@pytest.mark.parametrize(
    ("command", "listener"),
    [("status", "admin"), ("status", "etcd"), ("status", "zookeeper"), ("doctor", "admin"), ("leader list", "admin")],
)
def test_command_sends_no_token_to_another_cluster(own: Site, other: Site, command: str, listener: str) -> None:
    with closing(Tunnel(own.cluster.node(2).config.listen.admin.port)) as reused:
        reused.lead_to(other.address("admin"))
        arguments = [*command.split(), "--endpoint", str(own.address(listener))]
        output = CliRunner().invoke(main, arguments, env={"QUORATE_ADMIN_TOKEN": TOKEN}).output
        assert reused.sent, output
        assert TOKEN.encode() not in reused.sent
    if command == "status":
        assert "belongs to another cluster" in output
        assert "node 1 is not responding" not in output


@pytest.mark.needs("chromium")
def test_console_link_opens_only_the_same_cluster(own: Site, other: Site) -> None:
    with chromium() as browser:
        page = browser.new_page(locale="en-GB")
        page.goto(f"http://{own.address('admin')}/")
        page.get_by_label("Or enter an operator").fill(TOKEN)
        page.get_by_role("button", name="Log in").click()
        page.get_by_text("tested").first.wait_for()
        neighbor = own.cluster.node(1).config.listen.admin
        open_console = "admin => import('/-/node.js').then(node => void open(node.addressOf({admin})))"
        for address, text in (
            (neighbor, f"quorate console --endpoint {neighbor}"),
            (other.address("admin"), "belongs to another cluster"),
        ):
            with page.expect_popup() as popup:
                page.evaluate(open_console, str(address))
            popup.value.get_by_text(text).first.wait_for()
