"""Tests that the etcd and ZooKeeper clients leave a failed node in time, and no other, in a simulated cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from itertools import product
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

import quorate
from quorate.client.zookeeper.client import SessionState, ZooKeeperClient
from quorate.client.zookeeper.errors import ConnectionLoss, ServerError
from quorate.client.zookeeper.kv_adapter import ZooKeeperKVClient
from quorate.client.zookeeper.lock import AsyncZnodeElection, AsyncZnodeLock
from quorate.net.failover import OUTCOME_WAIT_S
from quorate.net.grpc.api import ServerOptions, UnaryMethod
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.resolver import AddressOrder
from quorate.services.etcd import service as etcd_service
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.zookeeper import service as zookeeper_service
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, client_host, node_host
from quorate.simulation.runtime.scheduler import Simulation

CLIENT = client_host(0)


class InOrder(Random):
    """Makes a client try its addresses in the given order."""

    def randrange(self, start: int, stop: int) -> int:  # type: ignore[override]
        return super().randrange(start, stop) if start else 0


class World:
    """A cluster and one client machine. `hosts` and `addresses` start with the leader, or end with it."""

    def __init__(
        self, size: int = 3, *, zookeeper: bool = False, leader_first: bool = False, round_trip_s: float = 0.001
    ) -> None:
        self.simulation = simulation = Simulation(0)
        service = (
            zookeeper_service.create_service(ZooKeeperConfig())
            if zookeeper
            else etcd_service.create_service(EtcdConfig())
        )
        self.cluster = cluster = SimulatedCluster(simulation, ClusterSettings(size, [service], "raft"))
        for source, target in product([CLIENT, *map(node_host, range(size))], repeat=2):
            simulation.network.link(source, target).delay_s = (round_trip_s / 2, round_trip_s / 2)
        for node in range(size):
            cluster.start(node)
        simulation.step_while(lambda: cluster.leader() is None)
        simulation.run_until(simulation.now_s + 1)
        nodes = sorted(range(size), key=lambda node: (node == cluster.leader()) != leader_first)
        self.nodes = nodes
        self._clients: list[quorate.AsyncClient] = []
        self.hosts = [node_host(node) for node in nodes]
        self.addresses = [cluster.client_addresses()[node] for node in nodes]

    def run(self, scenario: Coroutine[Any, Any, None]) -> None:
        machine = self.simulation.boot(CLIENT)
        self.simulation.run(machine, asyncio.wait_for(scenario, 60))
        for client in self._clients:
            self.simulation.run(machine, client.close())

    def client(self, addresses: list[str] | None = None, **options: Any) -> quorate.AsyncClient:
        self._clients.append(quorate.AsyncClient(addresses or self.addresses, random=InOrder(0), name="a", **options))
        return self._clients[-1]

    def cut(self, hosts: Iterable[str], others: Iterable[str]) -> None:
        for host, other in product(hosts, others):
            self.simulation.network.cut(host, other)
            self.simulation.network.cut(other, host)

    def isolate(self, count: int, *, is_silent: bool = True) -> None:
        """Cut the first nodes off from the other nodes and, if they are silent, from the client."""
        self.cut(self.hosts[:count], self.hosts[count:] + [CLIENT] * is_silent)

    def fill(self, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make the first nodes refuse the writes that add data."""
        for node in self.nodes[:count]:
            monkeypatch.setattr(self.cluster.nodes[node].disk_space, "is_full", lambda: True)

    def pause(self, host: str, duration_s: float) -> None:
        self.simulation.after(0, self.simulation.machines[host].pause)
        self.simulation.after(duration_s, self.simulation.machines[host].resume)


class Proxy:
    """Forwards connections to a server, with a limited rate for each."""

    address = f"{CLIENT}:9000"

    def __init__(self) -> None:
        self.tasks: list[asyncio.Task[None]] = []
        self._writers: list[asyncio.StreamWriter] = []
        self.stalls_s: dict[asyncio.Task[None] | None, float] = {}
        """How long some of the `tasks` hold back the next data that they read."""

    async def start(self, server: str) -> None:
        self.server = server
        await asyncio.start_server(self._accept, CLIENT, 9000)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = self.server.split(":")
        server_reader, server_writer = await asyncio.open_connection(host, int(port))
        self._writers += (writer, server_writer)
        self.tasks += map(asyncio.create_task, (self._copy(reader, server_writer), self._copy(server_reader, writer)))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(1_000):
                await asyncio.sleep(len(data) / 10_000 + self.stalls_s.pop(asyncio.current_task(), 0))
                writer.write(data)


async def repeat_until_success(call: Callable[[], Awaitable[object]]) -> None:
    while True:
        with suppress(quorate.OutcomeUnknown, ConnectionLoss, TimeoutError):
            await call()
            return


every_fault = pytest.mark.parametrize(
    ("is_silent", "leader_first", "round_trip_s", "limit_s"),
    [
        pytest.param(*fault, *link, marks=pytest.mark.integration)
        for fault in product([True, False], repeat=2)
        for link in [(0.001, 3), (0.08, 5)]
    ],
)


@every_fault
def test_etcd_client_is_served_without_two_of_five_nodes(
    is_silent: bool, leader_first: bool, round_trip_s: float, limit_s: float
) -> None:
    world = World(5, leader_first=leader_first, round_trip_s=round_trip_s)

    async def scenario() -> None:
        reader, writer, watcher, impatient, holder = clients = [world.client() for _ in range(5)]
        await asyncio.gather(*(client.get("a") for client in clients))
        async with watcher.watch("a") as changes, holder.lock("a"):
            await asyncio.sleep(2.9)  # The holder is about to renew its lease.
            world.isolate(2, is_silent=is_silent)
            async with asyncio.timeout(limit_s):
                await asyncio.gather(
                    reader.get("a"),
                    repeat_until_success(lambda: writer.put("a", 1)),
                    anext(changes),
                    repeat_until_success(lambda: asyncio.wait_for(impatient.get("a"), 0.1 + 4 * round_trip_s)),
                    world.client().get("a"),
                )
            await asyncio.sleep(6)

    world.run(scenario())


@every_fault
def test_zookeeper_client_is_served_without_two_of_five_nodes(
    is_silent: bool, leader_first: bool, round_trip_s: float, limit_s: float
) -> None:
    world = World(5, zookeeper=True, leader_first=leader_first, round_trip_s=round_trip_s)

    async def scenario() -> None:
        writer, watcher, new = (ZooKeeperClient(world.addresses, InOrder(0)) for _ in range(3))
        await asyncio.gather(writer.start(), watcher.start())
        changed = asyncio.Event()
        await watcher.get("/", lambda _: changed.set())
        await asyncio.sleep(1.1)
        world.isolate(2, is_silent=is_silent)
        async with asyncio.timeout(limit_s):
            await asyncio.gather(repeat_until_success(lambda: writer.set("/", b"1")), changed.wait(), new.start())

    world.run(scenario())


def test_lock_with_short_ttl_survives_silent_node(caplog: pytest.LogCaptureFixture) -> None:
    world = World()

    async def scenario() -> None:
        async with world.client() as client, client.lock("a", ttl=2):
            world.cut(world.hosts[:2], [CLIENT])
            await asyncio.sleep(2.5)

    world.run(scenario())
    assert f"failing over from {world.addresses[0]} to {world.addresses[2]}: a keep-alive timed out" in caplog.text


@pytest.mark.parametrize("is_silent", [True, pytest.param(False, marks=pytest.mark.integration)])
def test_call_fails_at_its_deadline_and_names_the_nodes(is_silent: bool) -> None:
    world = World()

    async def expect_failure(call: Awaitable[object]) -> None:
        started_s = world.simulation.now_s
        with pytest.raises((quorate.Unavailable, quorate.OutcomeUnknown)) as raised:
            await call
        assert world.simulation.now_s - started_s == pytest.approx(4, abs=0.05)
        assert all(address in str(raised.value) for address in world.addresses)

    async def scenario() -> None:
        client = world.client(timeout=4)
        await client.counter("a").add()
        world.cut(world.hosts, [CLIENT] if is_silent else world.hosts)
        asyncio.get_running_loop().call_later(0.5, client._context.etcd.drop_connection)  # forces a second attempt
        await asyncio.gather(expect_failure(client.get("a")), expect_failure(client.queue("a").put(1)))
        await asyncio.gather(expect_failure(client.put("a", 1)), expect_failure(client.watch("a").open()))

    world.run(scenario())


def test_call_that_is_queued_behind_a_batch_keeps_its_deadline() -> None:
    world = World(1)

    async def scenario() -> None:
        counter = world.client(timeout=4).counter("a")
        await counter.add()
        world.isolate(1)
        calls = []
        for delay_s in (0.5, 3, 0.9):
            calls.append(asyncio.create_task(counter.add()))
            await asyncio.sleep(delay_s)
        assert isinstance(calls[0].exception(), quorate.OutcomeUnknown) and not calls[1].done()
        with pytest.raises(quorate.Unavailable, match=world.addresses[0]):
            await asyncio.wait_for(calls[1], 0.2)
        world.simulation.network.heal(CLIENT, world.hosts[0])
        world.simulation.network.heal(world.hosts[0], CLIENT)
        assert await calls[2] in (2, 3)

    world.run(scenario())


def test_zookeeper_read_is_repeated_until_its_deadline() -> None:
    world = World(zookeeper=True)

    async def scenario() -> None:
        client = zookeeper_client(world.addresses)
        await client.put("a", 1)
        world.isolate(1)
        assert await asyncio.wait_for(client.get("a"), 3)
        world.cut(world.hosts, [CLIENT])
        with pytest.raises(quorate.Unavailable, match=".*".join(world.addresses)):
            await client.get("a")

    world.run(scenario())


def test_new_client_tries_every_address() -> None:
    world = World(1)
    silent = [f"10.9.9.{number}" for number in range(14)]
    world.cut(silent, [CLIENT])

    async def scenario() -> None:
        assert await world.client([*(f"{host}:1" for host in silent), *world.addresses]).get("a") is None

    world.run(scenario())


@pytest.mark.parametrize("zookeeper", [False, True])
def test_write_on_briefly_stalled_node_keeps_its_outcome(zookeeper: bool) -> None:
    world = World(zookeeper=zookeeper)

    async def scenario() -> None:
        client = zookeeper_client(world.addresses) if zookeeper else world.client()
        await client.put("a", 1)
        await asyncio.sleep(0.8)
        await client.put("a", 2)
        world.pause(world.hosts[0], 2)
        await client.put("a", 3)

    world.run(scenario())


def test_write_of_idle_zookeeper_client_on_briefly_stalled_node_keeps_its_outcome() -> None:
    world = World(zookeeper=True)

    async def scenario() -> None:
        async with ZooKeeperClient(world.addresses, InOrder(0)) as client:
            await asyncio.sleep(2)
            world.pause(world.hosts[0], 2.1)
            await client.set("/", b"1")

    world.run(scenario())


def test_znode_watch_survives_a_failover_between_an_event_and_its_read() -> None:
    world = World(zookeeper=True)

    async def scenario() -> None:
        watcher, writer = zookeeper_client(world.addresses), zookeeper_client(world.addresses[1:])
        change = asyncio.ensure_future(anext(watcher.watch("a")))
        await asyncio.sleep(0.1)
        world.simulation.network.cut(CLIENT, watcher.server.partition(":")[0])
        revision = await writer.put("a", 1)
        assert (await change).revision == revision

    world.run(scenario())


def test_znode_lock_survives_a_failover_while_it_creates_its_path() -> None:
    world = World(zookeeper=True)

    async def scenario() -> None:
        async with ZooKeeperClient(world.addresses, InOrder(0)) as client:
            world.isolate(1)
            assert await AsyncZnodeLock(client, "/a", "test", None).acquire()

    world.run(scenario())


def test_etcd_lock_does_not_count_an_unacknowledged_keep_alive_as_a_renewal() -> None:
    world = World()

    async def scenario() -> None:
        holder = world.client(world.addresses[:1]).lock("a", ttl=3)
        await holder.acquire()
        world.isolate(1)
        await world.client(world.addresses[1:]).lock("a").acquire()
        assert not holder.held, "two clients hold the lock"

    world.run(scenario())


def test_new_lease_lasts_nearly_its_ttl_and_is_renewed_after_a_third() -> None:
    world = World(1)

    async def scenario() -> None:
        async with world.client().lock("a", ttl=30) as lock:
            remaining_s = []
            for _ in range(5):
                remaining_s.append(lock.remaining)
                await asyncio.sleep(4.5)
        assert remaining_s == pytest.approx([28.5, 24, 19.5, 25, 20.5], abs=0.1)

    world.run(scenario())


async def expect_handover_after_deadline(world: World, holder: AsyncZnodeLock) -> None:
    """Silence the holder and its node, and check that the holder knows of its loss before another client acquires."""
    world.isolate(1)
    async with ZooKeeperClient(world.addresses[1:], Random(1)) as client:
        await AsyncZnodeLock(client, "/a", "second", None).acquire()
        assert holder.remaining == 0


def test_znode_lock_does_not_count_a_request_as_a_renewal() -> None:
    world = World(zookeeper=True)

    async def scenario() -> None:
        async with ZooKeeperClient(world.addresses[:1], InOrder(0), 4_000) as client:
            await asyncio.sleep(1.2)
            holder = AsyncZnodeLock(client, "/a", "first", None)
            await holder.acquire()  # The follower has not reported these requests to the leader yet.
            assert holder.remaining > 2
            await expect_handover_after_deadline(world, holder)

    world.run(scenario())


def test_znode_lock_is_renewed_while_its_client_is_busy() -> None:
    world = World(1, zookeeper=True)

    async def scenario() -> None:
        async with ZooKeeperClient(world.addresses, InOrder(0), 4_000) as client:
            holder = AsyncZnodeLock(client, "/a", "first", None)
            await holder.acquire()
            for _ in range(5):
                await asyncio.sleep(1)
                assert await holder.holders() and holder.remaining > 2

    world.run(scenario())


def test_idle_zookeeper_client_sleeps_between_its_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(1, zookeeper=True)

    async def scenario() -> None:
        async with ZooKeeperClient(world.addresses, InOrder(0), 6_000):
            loop = asyncio.get_running_loop()
            monkeypatch.setattr(loop, "call_later", timers := Mock(wraps=loop.call_later))
            await asyncio.sleep(6)
            assert 3 <= timers.call_count < 50

    world.run(scenario())


def test_znode_lock_does_not_count_a_rejected_ping_as_a_renewal() -> None:
    world = World(zookeeper=True)

    async def scenario() -> None:
        async with ZooKeeperClient(world.addresses[:1], InOrder(0), 4_000) as client:
            holder = AsyncZnodeLock(client, "/a", "first", None)
            await holder.acquire()
            delayed = ZooKeeperClient(world.addresses[1:], InOrder(0), 4_000)  # imitates a delayed connect request
            delayed.session_id, delayed.password = client.session_id, client.password
            await delayed.start()
            delayed.abandon()
            await client.wait_for(SessionState.CONNECTING)
            await expect_handover_after_deadline(world, holder)

    world.run(scenario())


def test_znode_election_is_observed_across_a_failover() -> None:
    world = World(zookeeper=True)

    async def scenario() -> None:
        async with (
            ZooKeeperClient(world.addresses, InOrder(0)) as observer,
            ZooKeeperClient(world.addresses[1:], InOrder(1)) as candidate,
        ):
            leader = asyncio.ensure_future(anext(AsyncZnodeElection(observer, "/a", "", None).observe()))
            await asyncio.sleep(0.1)
            world.simulation.network.cut(CLIENT, world.hosts[0])
            token = await AsyncZnodeElection(candidate, "/a", "test", None).acquire()
            assert (await leader).token == token

    world.run(scenario())


def test_znode_election_yields_a_leader_once_despite_a_lost_connection() -> None:
    world = World(1, zookeeper=True)

    async def scenario() -> None:
        async with (
            ZooKeeperClient(world.addresses, InOrder(0)) as observer,
            ZooKeeperClient(world.addresses, InOrder(1)) as candidate,
        ):
            await AsyncZnodeElection(candidate, "/a", "first", None).acquire()
            leaders = AsyncZnodeElection(observer, "/a", "", None).observe()
            assert (await anext(leaders)).value == "first"
            successor = asyncio.ensure_future(anext(leaders))
            await asyncio.sleep(0)  # The request that sets the watch is now in flight.
            observer.drop_connection()
            await asyncio.sleep(0.5)
            await candidate.close()
            await AsyncZnodeElection(observer, "/a", "second", None).acquire()
            assert (await successor).value == "second"

    world.run(scenario())


def test_follower_far_from_the_quorum_serves_linearizable_reads() -> None:
    world = World()
    for host in world.hosts[1:]:
        for link in ((world.hosts[0], host), (host, world.hosts[0])):
            world.simulation.network.link(*link).delay_s = (0.2, 0.2)

    async def scenario() -> None:
        assert await world.client(world.addresses[:1], timeout=3).get("a") is None

    world.run(scenario())


def test_paused_client_stays_on_its_node(caplog: pytest.LogCaptureFixture) -> None:
    world = World(round_trip_s=0.08)

    async def scenario() -> None:
        async with world.client() as client, client.watch("a"):
            await asyncio.sleep(0.6)
            failover = client._context.etcd.failover
            failover.probe(failover.nodes[0])
            world.simulation.machines[CLIENT].spend(3)
            await client.put("a", 1)
            await asyncio.sleep(1)

    with caplog.at_level("INFO", "quorate.client"):
        world.run(scenario())
    assert "cannot use" not in caplog.text


@pytest.mark.parametrize("zookeeper", [False, True])
def test_large_transfer_on_slow_link_causes_no_failover(zookeeper: bool) -> None:
    world, proxy = World(1, zookeeper=zookeeper), Proxy()

    async def scenario() -> None:
        await proxy.start(world.addresses[0])
        addresses = [proxy.address, *world.addresses]
        client = zookeeper_client(addresses) if zookeeper else world.client(addresses)
        await client.put("a", bytes(40_000))
        assert await client.get("a") and client.server == proxy.address

    world.run(scenario())


def test_dead_connection_to_the_only_address_is_replaced() -> None:
    world, proxy = World(1), Proxy()

    async def scenario() -> None:
        await proxy.start(world.addresses[0])
        client = world.client([proxy.address])
        await client.put("a", 1)
        for task in proxy.tasks:
            task.cancel()
        assert await asyncio.wait_for(client.get("a"), 3.5)

    world.run(scenario())


def test_write_on_briefly_stalled_connection_keeps_its_outcome() -> None:
    """The node responds on new connections meanwhile, as it does after a firewall has dropped the old one."""
    world, proxy = World(1), Proxy()

    async def scenario() -> None:
        await proxy.start(world.addresses[0])
        client = world.client([proxy.address])
        revision = await client.put("a", 1)
        proxy.stalls_s[proxy.tasks[1]] = OUTCOME_WAIT_S - 0.1
        assert await client.put("a", 2) == revision + 1

    world.run(scenario())


def test_member_without_a_leader_is_not_reported_as_closed_after_the_client_has_left_it() -> None:
    world = World()

    async def scenario() -> None:
        client = world.client()
        await client.get("a")
        world.isolate(1, is_silent=False)
        await client.get("a")
        await asyncio.sleep(5)
        assert f"{world.addresses[0]} (no leader)" in client._context.etcd.failover.describe()

    world.run(scenario())


def test_node_that_passes_probes_but_serves_nothing_is_left() -> None:
    world = World(1)

    async def scenario() -> None:
        await GrpcServer({"/etcdserverpb.KV/Range": UnaryMethod(lambda *_: None)}, ServerOptions()).start(CLIENT, 9000)
        client = world.client([f"{CLIENT}:9000", *world.addresses])
        await repeat_until_success(lambda: asyncio.wait_for(client.get("a"), 1))

    world.run(scenario())


@pytest.mark.integration
@pytest.mark.parametrize("zookeeper", [False, True])
def test_client_with_short_deadlines_leaves_a_slow_node(zookeeper: bool) -> None:
    world = World(zookeeper=zookeeper)

    async def scenario() -> None:
        async with zookeeper_client(world.addresses) if zookeeper else world.client() as client:
            await client.put("a", 1)
            world.simulation.network.link(world.hosts[0], CLIENT).delay_s = (0.3, 0.3)
            async with asyncio.timeout(6):
                await repeat_until_success(lambda: asyncio.wait_for(client.get("a"), 0.2))

    world.run(scenario())


def test_isolated_node_behind_load_balancer_is_left() -> None:
    world, proxy = World(), Proxy()

    async def scenario() -> None:
        await proxy.start(world.addresses[0])
        client = world.client([proxy.address])
        async with client.watch("a") as changes:
            world.isolate(1, is_silent=False)
            proxy.server = world.addresses[1]
            await world.client(world.addresses[1:]).put("a", 1)
            assert all(await asyncio.wait_for(asyncio.gather(client.get("a"), anext(changes)), 3))

    world.run(scenario())


@pytest.mark.parametrize("hung_count", [1, 2])
def test_etcd_client_gets_past_the_hung_addresses_of_a_name(monkeypatch: pytest.MonkeyPatch, hung_count: int) -> None:
    world = World(1)
    hung_ports = range(9000, 9000 + hung_count)

    def connect_by_name(connect: Callable[..., Any], address: object, tls: object, order: AddressOrder) -> Any:
        host, port = order([*(f"{CLIENT}:{each}" for each in hung_ports), *world.addresses])[0].split(":")
        return connect(host, int(port))

    async def scenario() -> None:
        for port in hung_ports:
            await asyncio.get_running_loop().create_server(asyncio.Protocol, CLIENT, port)
        client = world.client(["db.example:1"], timeout=30)
        assert await client.get("a") is None

    monkeypatch.setattr("quorate.net.grpc.client.channel.connect_by_name", connect_by_name)
    world.run(scenario())


def test_client_backs_off_if_every_node_ends_its_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(1)

    async def serve(_: object) -> None:
        await asyncio.sleep(0.001)
        raise GrpcError(Code.UNAVAILABLE, "no healthy upstream")

    async def scenario() -> None:
        etcd = world.client(world.addresses * 2)._context.etcd
        monkeypatch.setattr(etcd._watches, "serve", serve)
        etcd.start()
        await asyncio.sleep(0.5)
        assert etcd.connections < 10

    world.run(scenario())


def test_idle_zookeeper_client_does_not_take_a_silent_node_for_healthy() -> None:
    world = World(1, zookeeper=True)

    async def scenario() -> None:
        async with ZooKeeperClient([*world.addresses, "10.9.9.9:1"], InOrder(0)) as client:
            client._failover.report_failure(client._failover.nodes[0], "no response")
            await asyncio.sleep(0.1)
            await asyncio.wait_for(client.get("/"), 0.1)

    world.run(scenario())


def test_closing_a_zookeeper_client_during_its_handshake_closes_the_socket() -> None:
    async def scenario() -> None:
        accepted: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        await asyncio.start_server(lambda *streams: accepted.put_nowait(streams), CLIENT, 9000)
        client = ZooKeeperClient([f"{CLIENT}:9000"], InOrder(0))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.start(), 0.1)
        await client.close()
        reader, _ = accepted.get_nowait()
        with suppress(ConnectionResetError):
            await asyncio.wait_for(reader.read(), 1)

    World(1, zookeeper=True).run(scenario())


def test_unanswered_zookeeper_write_names_the_nodes() -> None:
    world = World(1, zookeeper=True)

    async def scenario() -> None:
        async with zookeeper_client([*world.addresses, "10.9.9.9:1"]) as client:
            await client.put("a", 1)
            world.isolate(1)
            with pytest.raises(quorate.OutcomeUnknown, match=f"{world.addresses[0]}.*10.9.9.9"):
                await client.put("a", 2)

    world.run(scenario())


@pytest.mark.parametrize("is_silent", [False, True])
def test_only_zookeeper_address_is_not_called_reachable_when_it_is_down(is_silent: bool) -> None:
    world = World(1, zookeeper=True)
    world.isolate(1, is_silent=is_silent)

    async def scenario() -> None:
        async with zookeeper_client([f"{world.hosts[0]}:1"]) as client:
            with pytest.raises(quorate.Unavailable) as raised:
                await client.get("a")
        assert "reachable" not in str(raised.value)

    world.run(scenario())


def zookeeper_client(addresses: list[str]) -> ZooKeeperKVClient:
    return ZooKeeperKVClient(f"zookeeper://{','.join(addresses)}", "test", random=InOrder(0))


def test_etcd_client_leaves_a_full_member_and_fails_at_once_if_all_are_full(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()

    async def scenario() -> None:
        client, loop = world.client(), asyncio.get_running_loop()
        world.fill(1, monkeypatch)
        await asyncio.gather(client.put("a", "value"), client.put("b", "value"))
        world.fill(3, monkeypatch)
        start_s = loop.time()
        for _ in range(20):
            with pytest.raises(quorate.Refused, match="delete keys and compact"):
                await client.put("c", "value")
        assert loop.time() - start_s < 0.3
        assert await client.delete("a")

    world.run(scenario())


def test_zookeeper_session_leaves_a_full_server_without_losing_a_read(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(zookeeper=True)

    async def scenario() -> None:
        async with ZooKeeperClient(world.addresses, InOrder(0)) as client:
            assert client.server == world.addresses[0]
            await client.create("/a", ephemeral=True)

            async def write_in_vain() -> None:
                with pytest.raises(ServerError, match="may lack disk space"):
                    await client.set("/a", b"refused")
                for _ in range(10):
                    await client.get("/a")

            world.fill(1, monkeypatch)
            await write_in_vain()
            await client.set("/a", b"accepted")
            world.fill(3, monkeypatch)
            for _ in range(4):
                await write_in_vain()
            assert client._connections == 3
            await client.delete("/a")

    world.run(scenario())


def test_zookeeper_session_leaves_a_full_server_as_soon_as_its_reads_have_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(zookeeper=True)

    async def scenario() -> None:
        async with ZooKeeperClient(world.addresses, InOrder(0)) as client:
            world.fill(1, monkeypatch)
            with pytest.raises(ServerError, match="may lack disk space"):
                await client.create("/a")
            async with asyncio.timeout(0.8):
                while client.server == world.addresses[0]:
                    await client.get("/")

    world.run(scenario())
