"""Tests how the HTTP clients and the Consul agent leave failed nodes, with scripted servers in simulated time."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import logging
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from random import Random
from typing import Any, TypeVar

import pytest

import quorate
from quorate import crdt
from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.endpoints import find_node
from quorate.client.consul.kv_adapter import ConsulKVClient
from quorate.net.http1.client import HttpClient
from quorate.net.resolver import AddressOrder
from quorate.net.wire.consul import DISK_FULL_PREFIX
from quorate.node.config.address import Address
from quorate.services.consul.agent.protocol import PATH_PREFIX
from quorate.services.consul.client_agent.servers import Call, ServerPool
from quorate.services.consul.errors import OutcomeUnknownError, ServerError
from quorate.simulation.runtime.gc_control import isolated_run
from quorate.simulation.runtime.scheduler import Simulation

T = TypeVar("T")
HOSTS = [f"10.0.0.{node + 1}" for node in range(5)]
ADDRESSES = [f"{host}:80" for host in HOSTS]
URLS = [f"http://{address}" for address in ADDRESSES]


class Tally(quorate.Object):
    node: int = 0

    def add(self) -> None: ...


class Likes(quorate.EventualObject):
    count: crdt.Counter

    def add(self) -> None: ...


class Servers:
    """Five servers that respond to probes as nodes do, and record all other requests. Leaderless ones hold these."""

    def __init__(self) -> None:
        self.simulation = Simulation(0)
        self.receivers: list[int] = []
        self.leaderless: set[int] = set()
        self.full: set[int] = set()
        self.delays_s = [0.0] * 5
        self.zones = [""] * 5
        self.hint = ""
        self.urls = URLS
        self._client = self.simulation.boot("client")
        for node, host in enumerate(HOSTS):
            self.simulation.run(self.simulation.boot(host), asyncio.start_server(partial(self._serve, node), host, 80))

    async def _serve(self, node: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                if length := re.search(r"content-length: (\d+)", head):
                    await reader.readexactly(int(length[1]))
                if "text/event-stream" in head:
                    writer.write(b'HTTP/1.1 200 OK\r\n\r\nid: %d\ndata: {"node": %d}\n\n' % (node + 1, node))
                    continue
                status, document = await self._respond(node, head.split()[1], "require-leader" in head)
                body = document.decode() if isinstance(document, bytes) else json.dumps(document)
                hint = f"quorate-shard: 1; {self.hint}; map=1\r\n" if self.hint else ""
                fields = f'{hint}etag: "1"\r\ncontent-type: application/problem+json\r\ncontent-length: {len(body)}'
                writer.write(f"HTTP/1.1 {status} OK\r\n{fields}\r\n\r\n{body}".encode())

    async def _respond(self, node: int, path: str, needs_leader: bool) -> tuple[int, object]:
        has_leader = node not in self.leaderless
        status = {"cluster": "c", "protocol": "raft", "role": "follower", "term": 1, "ready": True}
        zones = dict(zip(URLS, self.zones, strict=True))
        documents = {
            "/-/nodes": {"nodes": self.urls, "zone": self.zones[node], "zones": zones},
            "/-/shards": {"version": 1, "slots": [[0, 16384, 1]], "nodes": dict(enumerate(URLS))},
            "/v1/status/leader": "leader" if has_leader else "",
            "/status": {**status, "node": node, "leader": 4 if has_leader else None, "members": [], "groups": []},
        }
        if path in documents:
            return 503 if needs_leader and not has_leader else 200, documents[path]
        self.receivers.append(node)
        if node in self.full:
            problem = {"code": "unavailable", "error": "DiskFull", "detail": "the disk is full"}
            return (500, DISK_FULL_PREFIX.encode()) if path.startswith("/v1/") else (503, problem)
        await asyncio.sleep(self.delays_s[node] if has_leader else 60)
        return 200, {"/tally/a": {}, "/v1/txn": {"Results": []}}.get(path, [] if path.startswith("/v1/") else None)

    def run(self, awaitable: Awaitable[T], within_s: float = 3) -> T:
        return self.simulation.run(self._client, asyncio.wait_for(awaitable, within_s))

    def sleep(self, duration_s: float) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)

    def silence(self, *nodes: int) -> None:
        """Drop the packets from these nodes to the client. They still receive requests."""
        for node in nodes:
            self.simulation.network.cut(HOSTS[node], "client")

    def heal(self, *nodes: int) -> None:
        for node in nodes:
            self.simulation.network.heal(HOSTS[node], "client")

    def settle(self, request: Callable[[], Awaitable[object]]) -> set[int]:
        """Repeat a request until the client has learned the routes, and return the nodes that then receive it."""
        for _ in range(3):
            self.receivers.clear()
            for _ in range(3):
                self.run(request())
            self.sleep(0.1)
        receivers, self.receivers = self.receivers, []
        return {*receivers}


@pytest.fixture
def servers() -> Iterator[Servers]:
    with isolated_run():
        logging.disable(logging.NOTSET)
        servers = Servers()
        yield servers
        vars(servers).clear()
        gc.collect(0)


def objects_client() -> quorate.AsyncObjects:
    return quorate.AsyncObjects(URLS, random=Random(0))


def agent_pool() -> ServerPool:
    pool = ServerPool("host", Random(0))
    pool.configure(ADDRESSES[:1], None)
    pool.set_members(ADDRESSES)
    return pool


def make_request(kind: str) -> Callable[[], Coroutine[Any, Any, object]]:
    """Return a function that sends one kind of request through a new client."""
    consul = ConsulKVClient(f"consul://{','.join(ADDRESSES)}", random=Random(0))
    requests: dict[str, Callable[[], Coroutine[Any, Any, object]]] = {
        "call": partial(objects_client().call, Tally.add, "a"),
        "eventual-write": partial(objects_client().call, Likes.add, "a"),
        "quorum-write": partial(objects_client().call_with, "quorum", Likes.add, "a"),
        "consul-read": partial(consul.get, "a"),
        "consul-write": partial(consul.delete, "a"),
        "agent-read": partial(agent_pool().request, Call("GET", "/v1/kv/a", {})),
        "agent-query": partial(agent_pool().request, Call("GET", "/v1/kv/a?index=1&wait=1s", {})),
        "agent-write": partial(agent_pool().request, Call("PUT", "/v1/kv/a", {}, is_idempotent=False)),
    }
    return requests[kind]


REPEATABLE = ["call", "consul-read", "agent-read", "agent-query"]
UNREPEATABLE = ["eventual-write", "consul-write", "agent-write"]


@pytest.mark.parametrize("kind", REPEATABLE + UNREPEATABLE)
def test_new_client_gets_past_two_silent_nodes(servers: Servers, kind: str) -> None:
    servers.silence(0, 1)
    servers.run(make_request(kind)(), within_s=0.6)
    assert servers.receivers == [2]


@pytest.mark.parametrize("kind", REPEATABLE)
def test_repeatable_request_leaves_a_silent_zone(servers: Servers, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    servers.run((request := make_request(kind))())
    servers.silence(0, 1)
    servers.run(request())
    assert f"failing over from {ADDRESSES[0]} to " in caplog.text


@pytest.mark.parametrize("kind", UNREPEATABLE)
def test_other_write_is_sent_once_and_the_next_one_succeeds(servers: Servers, kind: str) -> None:
    servers.run((request := make_request(kind))())
    servers.sleep(0.1)
    servers.silence(0, 1)
    with pytest.raises((quorate.OutcomeUnknown, OutcomeUnknownError), match=ADDRESSES[0]):
        servers.run(request(), within_s=2.6)
    assert servers.receivers == [0, 0]
    servers.run(request(), within_s=0.4)


@pytest.mark.parametrize("kind", UNREPEATABLE)
def test_other_write_is_sent_once_while_its_caller_handles_a_cancellation(
    servers: Servers, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def close_without_response(node: int, path: str, needs_leader: bool) -> tuple[int, object]:
        count = len(servers.receivers)
        response = await respond(node, path, needs_leader)
        if count == 0 and servers.receivers:
            raise EOFError
        return response

    async def write_in_cleanup() -> None:
        try:
            await HttpClient("10.9.9.9", 80).request("GET", "/", {})
        finally:
            with pytest.raises((quorate.OutcomeUnknown, OutcomeUnknownError)):
                await make_request(kind)()

    respond = servers._respond
    monkeypatch.setattr(servers, "_respond", close_without_response)
    servers.simulation.network.cut("client", "10.9.9.9")
    with pytest.raises(TimeoutError):
        servers.run(write_in_cleanup(), within_s=0.1)
    assert servers.receivers == [0]


def test_agent_sends_a_write_once_if_a_proxy_responds_with_503(servers: Servers) -> None:
    async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            while (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET"):
                writer.write(b'HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\n"a"')
            # Envoy responds like this if the server closes the connection after it has received the request.
            writer.write(b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 5\r\n\r\nreset")

    servers.run(asyncio.start_server(proxy, "client", 80))
    pool = agent_pool()
    pool.configure(["client:80"], None)
    with pytest.raises(OutcomeUnknownError):
        servers.run(pool.request(Call("PUT", "/v1/kv/a", {}, is_idempotent=False)))
    assert not servers.receivers


@pytest.mark.parametrize("kind", UNREPEATABLE)
def test_idle_client_sends_no_such_write_to_a_silent_node(servers: Servers, kind: str) -> None:
    servers.run((request := make_request(kind))())
    servers.sleep(2)
    servers.silence(0)
    servers.run(request())
    assert servers.receivers == [0, 1]


@pytest.mark.parametrize("kind", [*REPEATABLE, "quorum-write"])
@pytest.mark.parametrize("fault", ["silent", "leaderless"])
def test_client_with_short_deadlines_leaves_its_node(servers: Servers, kind: str, fault: str) -> None:
    servers.run((request := make_request(kind))())
    (servers.silence if fault == "silent" else servers.leaderless.add)(0)
    for _ in range(10):
        with contextlib.suppress(TimeoutError):
            servers.run(request(), within_s=0.2)
    servers.run(request(), within_s=0.2)


@pytest.mark.parametrize("kind", REPEATABLE + UNREPEATABLE)
def test_slow_request_stays_on_its_node(servers: Servers, kind: str) -> None:
    servers.delays_s[0] = 4
    servers.run(make_request(kind)(), within_s=5)
    assert servers.receivers == [0]


@pytest.mark.parametrize("kind", ["call", "eventual-write", "consul-read", "agent-read"])
def test_error_at_the_deadline_names_all_nodes(servers: Servers, kind: str) -> None:
    servers.run((request := make_request(kind))())
    servers.silence(*range(5))
    servers.sleep(2)
    start_s = servers.simulation.now_s
    with pytest.raises((quorate.QuorateError, ServerError), match=".*".join(ADDRESSES)):
        servers.run(request(), within_s=16)
    assert servers.simulation.now_s - start_s > 9.5


def test_request_is_repeated_when_only_a_new_connection_works(servers: Servers) -> None:
    client = quorate.AsyncObjects(URLS[0], random=Random(0))

    async def call_during_outage() -> None:
        servers.delays_s[0] = 60
        call = asyncio.create_task(client.call(Tally.add, "a"))
        await asyncio.sleep(0.1)
        servers.silence(0)
        await asyncio.sleep(5)
        servers.delays_s[0] = 0
        servers.heal(0)
        await call

    servers.run(call_during_outage(), within_s=9)


@pytest.mark.parametrize("kind", ["call", "eventual-write", "consul-read"])
@pytest.mark.parametrize("deadline_s", [1, 11])
def test_node_that_passes_probes_but_serves_nothing_is_left(servers: Servers, kind: str, deadline_s: int) -> None:
    for host in HOSTS[1:]:  # The failed node responds to a probe first.
        servers.simulation.network.link(host, "client").delay_s = (0.04, 0.04)
    servers.run((request := make_request(kind))())
    servers.delays_s[0] = 600
    for _ in range(0, 6, deadline_s):
        with contextlib.suppress(TimeoutError, quorate.QuorateError):
            servers.run(request(), within_s=deadline_s)
    for _ in range(2):
        servers.run(request())


def test_one_stuck_call_among_served_ones_causes_no_failover(servers: Servers) -> None:
    request = make_request("consul-read")

    async def scenario() -> None:
        servers.delays_s[0] = 600
        stuck = asyncio.create_task(request())
        await asyncio.sleep(6)
        servers.delays_s[0] = 0
        await request()
        stuck.cancel()
        await asyncio.sleep(1)
        await request()

    servers.run(scenario(), within_s=8)
    assert servers.receivers == [0, 0, 0]


@pytest.mark.parametrize("kind", ["call", "eventual-write", "consul-write"])
def test_write_finds_the_node_with_space_or_fails_early(servers: Servers, kind: str) -> None:
    request, servers.full = make_request(kind), {0, 1, 2, 3}
    servers.run(request())
    servers.full.add(4)
    with pytest.raises(quorate.Unavailable, match="the disk is full"):
        servers.run(request(), within_s=2)


def test_isolated_node_behind_load_balancer_is_left(servers: Servers) -> None:
    backend = 0
    servers.run(asyncio.start_server(lambda reader, writer: servers._serve(backend, reader, writer), "client", 80))
    client = ConsulKVClient("consul://client:80", random=Random(0))
    servers.leaderless.add(0)
    with pytest.raises(TimeoutError):
        servers.run(client.get("a"), within_s=0.9)
    backend = 1
    servers.run(client.get("a"))


def test_lost_probe_is_replaced_while_a_watch_receives_events(servers: Servers) -> None:
    async def balancer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if writers:
            writers.append(writer)
            await servers._serve(0, reader, writer)
            return
        writers.append(writer)
        writer.write(b'HTTP/1.1 200 OK\r\n\r\nid: 1\ndata: {"node": 0}\n\n')
        while not writer.is_closing():
            await asyncio.sleep(2)
            writer.write(b'id: 2\ndata: {"node": 0}\n\n')

    writers: list[asyncio.StreamWriter] = []
    servers.urls = []
    servers.run(asyncio.start_server(balancer, "client", 80))
    client = quorate.AsyncObjects("http://client:80", random=Random(0))
    servers.run(anext(watch := client.watch(Tally, "a")))
    servers.sleep(2)
    for writer in writers[1:]:  # Their node has become silent, unlike that of the watch.
        writer.transport.pause_reading()  # type: ignore[attr-defined]
    servers.sleep(6)
    servers.run(client.call(Tally.add, "a"))
    servers.run(watch.aclose())


@pytest.mark.parametrize("hosts", [("client", HOSTS[1]), (HOSTS[0], "client", HOSTS[1])])
@pytest.mark.parametrize("is_busy", [False, True])
def test_client_gets_past_a_hung_address_of_a_name(
    servers: Servers, hosts: tuple[str, ...], is_busy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect_by_name(connect: Callable[..., T], address: object, tls: object, order: AddressOrder) -> T:
        return connect(order([*hosts])[0], 80)

    async def refuse_on_first_node(node: int, path: str, needs_leader: bool) -> tuple[int, object]:
        if node == 0 and path == "/busy":
            await asyncio.sleep(0.2)
            return 500, "no leader"
        return await respond(node, path, needs_leader)

    async def keep_busy(client: HttpClient) -> None:
        connection = await client.acquire()
        while is_busy:
            await connection.exchange("GET", "/busy", {}, b"")

    async def scenario() -> None:
        client = ConsulKVClient("consul://db.example:80", random=Random(0))
        await asyncio.start_server(lambda *streams: hung.append(streams), "client", 80)
        busy = asyncio.create_task(keep_busy(client._failover.nodes[0].client))
        await client.get("a")
        busy.cancel()

    hung: list[object] = []
    respond, servers.leaderless = servers._respond, {0}
    monkeypatch.setattr(servers, "_respond", refuse_on_first_node)
    monkeypatch.setattr("quorate.net.http1.client.connect_by_name", connect_by_name)
    servers.run(scenario(), within_s=8)


def test_client_gets_past_an_address_that_closes_its_connections(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect_by_name(connect: Callable[..., T], address: object, tls: object, order: AddressOrder) -> T:
        return connect(order(["client", HOSTS[0]])[0], 80)

    monkeypatch.setattr("quorate.net.http1.client.connect_by_name", connect_by_name)
    servers.run(asyncio.start_server(lambda _, writer: writer.close(), "client", 80))
    client = ConsulKVClient("consul://db.example:80", random=Random(0))
    servers.run(client.get("a"))


def test_new_client_gives_up_early_once_every_address_has_failed(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect_by_name(connect: Callable[..., T], address: object, tls: object, order: AddressOrder) -> T:
        dialed.append(order(HOSTS[:3])[0])
        return connect(dialed[-1], 81)

    dialed: list[str] = []
    monkeypatch.setattr("quorate.net.http1.client.connect_by_name", connect_by_name)
    with pytest.raises(quorate.Unavailable):
        servers.run(ConsulKVClient("consul://db.example:81", random=Random(0)).get("a"), within_s=1)
    assert dialed[:3] == HOSTS[:3]


def test_client_ignores_a_leader_that_only_its_peers_reach(servers: Servers, caplog: pytest.LogCaptureFixture) -> None:
    servers.hint, request = "leader=3", make_request("call")
    assert servers.settle(request) == {3}
    servers.silence(3)
    servers.run(request())
    assert f"failing over from {ADDRESSES[3]} to {ADDRESSES[0]}: no response" in caplog.text
    for _ in range(5):
        servers.run(request(), within_s=0.1)
        servers.sleep(1)
    servers.heal(3)
    servers.sleep(20)
    assert servers.settle(request) == {3}


def test_failure_of_a_replica_reveals_that_the_current_node_is_silent_too(servers: Servers) -> None:
    servers.hint, request = "replica=3", make_request("eventual-write")
    assert servers.settle(request) == {3}
    servers.silence(0, 3)

    async def write_until_confirmed() -> None:
        with pytest.raises(quorate.OutcomeUnknown):
            await request()
        await request()

    servers.run(write_until_confirmed(), within_s=3)


def test_watch_leaves_a_silent_zone(servers: Servers) -> None:
    watch = objects_client().watch(Tally, "a")
    assert servers.run(anext(watch)).node == 0
    servers.silence(0, 1)
    assert servers.run(anext(watch)).node >= 2
    servers.run(watch.aclose())


def test_weak_requests_stay_in_the_zone_while_it_works(servers: Servers) -> None:
    servers.zones, servers.hint, client = [*"aabbc"], "leader=3", objects_client()
    read, write = partial(client.get, Tally, "a", consistency="eventual"), partial(client.call, Likes.add, "a")
    assert servers.settle(read) == {0, 1}
    servers.hint = "replica=3"
    assert servers.settle(write) == {0}
    servers.silence(0, 1)
    assert not (servers.settle(read) | servers.settle(write)) & {0, 1}
    servers.heal(0, 1)
    servers.sleep(20)
    assert servers.settle(read) | servers.settle(write) == {0, 1}


def test_agent_leaves_a_server_that_passes_probes_but_confirms_no_heartbeat(servers: Servers) -> None:
    pool, call = agent_pool(), Call("GET", "/v1/kv/a", {})
    servers.delays_s[0] = 60
    servers.run(pool.heartbeat(call))
    servers.run(pool.request(call), within_s=0.1)


def test_agent_does_not_flood_a_server_of_another_product(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    async def respond_as_consul(node: int, path: str, needs_leader: bool) -> tuple[int, object]:
        servers.receivers.append(node)
        return (200, "leader") if path == "/v1/status/leader" else (404, None)

    monkeypatch.setattr(servers, "_respond", respond_as_consul)
    pool = agent_pool()
    for target in (f"{PATH_PREFIX}heartbeat", "/v1/kv/a"):
        with pytest.raises(ServerError, match="not the Consul API of a Quorate server"):
            servers.run(pool.request(Call("GET", target, {}, timeout_s=2)))
    assert len(servers.receivers) < 30


def test_command_gets_past_silent_and_isolated_endpoints(servers: Servers) -> None:
    endpoints = Endpoints(tuple(Address(host, 80) for host in HOSTS), Credentials())
    servers.silence(0, 1)
    servers.leaderless = {2}
    assert servers.run(find_node(endpoints))[1].node == 3
    servers.leaderless = {2, 3, 4}
    assert servers.run(find_node(endpoints))[1].node == 2
