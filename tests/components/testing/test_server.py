"""Tests for `quorate.Server` with real etcd and ZooKeeper clients."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import socket
import threading
import unittest
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

import dns.message
import dns.query
import pytest
from kazoo.client import KazooClient, KazooState

import quorate
from quorate.client.etcd.client import EtcdClient
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.net.port_reservation import PORTS, PortReservation
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.storage.disk.memory import MemoryFile
from quorate.testing import ServerTestCase
from tests.support.consul_http import call_consul
from tests.support.deadlines import scaled

TIMEOUT_S = scaled(30)


@contextmanager
def zookeeper_client(address: str) -> Iterator[KazooClient]:
    client = KazooClient(address)
    client.start(TIMEOUT_S)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def test_zookeeper_session_timeout_is_at_least_four_seconds_by_default() -> None:
    async def granted_ms(address: str) -> int:
        async with ZooKeeperClient([address], Random(1), timeout_ms=1_000) as client:
            return client.timeout_ms

    with quorate.Server() as server:
        assert asyncio.run(granted_ms(server.zookeeper)) == 4_000


def test_etcd_and_zookeeper_clients_are_served() -> None:
    with quorate.Server() as server:
        with quorate.Client(server.address) as client:
            client.put("a", "1")
            entry = client.get("a")
            assert entry is not None and entry.value == b"1"
        with zookeeper_client(server.zookeeper) as client:
            assert client.create("/a", b"1") == "/a"


def test_server_is_an_async_context_manager() -> None:
    async def use() -> None:
        async with quorate.Server() as server, EtcdClient([server.address], Random(1)) as client:
            put = await client.put(pb.PutRequest(key=b"a", value=b"1"))
            assert put.header.revision == 2

    asyncio.run(use())


def test_expire_sessions_deletes_leased_keys_and_notifies_watchers() -> None:
    async def use(server: quorate.Server) -> None:
        async with EtcdClient([server.address], Random(1)) as client:
            lease = (await client.lease_grant(pb.LeaseGrantRequest(TTL=3600))).ID
            await client.put(pb.PutRequest(key=b"held", lease=lease))
            watch = client.watch(pb.WatchCreateRequest(key=b"held"))
            async for response in watch:
                if response.created:
                    break
            server.expire_sessions()
            assert (await client.range(pb.RangeRequest(key=b"held"))).count == 0
            async for response in watch:
                assert [event.type for event in response.events] == [pb.Event.DELETE]
                break
            assert (await client.keep_alive(lease)).TTL == 0
            new_lease = (await client.lease_grant(pb.LeaseGrantRequest(TTL=3600))).ID
            assert (await client.keep_alive(new_lease)).TTL == 3600

    with quorate.Server() as server:
        asyncio.run(use(server))


def test_zookeeper_client_is_notified_of_session_expiry() -> None:
    with quorate.Server() as server, zookeeper_client(server.zookeeper) as client:
        lost = threading.Event()
        client.add_listener(lambda state: lost.set() if state == KazooState.LOST else None)
        client.create("/held", ephemeral=True)
        server.expire_sessions()
        with zookeeper_client(server.zookeeper) as other:
            assert other.exists("/held") is None
        assert lost.wait(TIMEOUT_S)


def test_ports_stay_reserved_while_the_server_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    with quorate.Server() as server:
        port = int(server.address.partition(":")[2])
        server.stop()
        monkeypatch.setattr("random.SystemRandom.randrange", lambda *_: port)
        with pytest.raises(OSError, match="too few ports"):
            PortReservation().take(1)


def test_restart_keeps_data_and_addresses() -> None:
    server = quorate.Server()
    with pytest.raises(quorate.NodeStopped, match="has not been started"):
        _ = server.address
    with server, quorate.Client(server.address) as client:
        client.put("a", "1")
    addresses = server.address, server.zookeeper
    assert int(server.dns.partition(":")[2]) in PORTS, "another socket could take an ephemeral port"
    with server, quorate.Client(addresses[0]) as client, quorate.Server() as another:
        assert (server.address, server.zookeeper) == addresses
        assert client.get("a") is not None
        with quorate.Client(another.address) as client_of_another:
            assert client_of_another.get("a") is None


@pytest.mark.integration
def test_data_directory_persists_across_servers(tmp_path: Path) -> None:
    for count in range(3):
        with quorate.Server(tmp_path / "data") as server, quorate.Client(server.address) as client:
            assert len([*client.scan("")]) == count
            client.put(f"{count}", "")
            with pytest.raises(quorate.CannotStart, match="in use by another process"):
                quorate.Server(tmp_path / "data").start()


class Note(quorate.Object):
    text: str = ""


def test_data_directory_with_other_services_is_refused(tmp_path: Path) -> None:
    with quorate.Server(tmp_path / "data"):
        pass
    with pytest.raises(quorate.CannotStart, match="belongs to a cluster that serves zookeeper and etcd"):
        quorate.Server(tmp_path / "data", objects=[Note]).start()


def test_consul_and_dns_are_served_and_consul_sessions_expire(quorate_server: quorate.Server) -> None:
    address = os.environ["CONSUL_HTTP_ADDR"]
    session = call_consul(address, "PUT", "session/create")["ID"]
    assert call_consul(address, "PUT", f"kv/lock?acquire={session}") is True
    quorate_server.expire_sessions()
    assert "Session" not in call_consul(quorate_server.consul, "GET", "kv/lock")[0]
    query = dns.message.make_query("consul.service.consul", "A")
    [answer] = dns.query.udp(query, "127.0.0.1", TIMEOUT_S, port_of(quorate_server.dns)).answer
    assert [record.address for record in answer] == ["127.0.0.1"]


def test_port_can_be_chosen_and_port_in_use_is_reported() -> None:
    with closing(socket.socket()) as busy_socket:
        busy_socket.bind(("127.0.0.1", 0))
        busy_socket.listen()
        port = busy_socket.getsockname()[1]
        for server in (quorate.Server(port=port), quorate.Server(zookeeper_port=port)):
            with pytest.raises(quorate.CannotStart, match=rf"{port}\D.*in use"):
                server.start()
    with quorate.Server(port=port) as server:
        assert port_of(server.address) == port


def test_stop_raises_error_that_crashed_server(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(file: MemoryFile) -> None:
        raise OSError("broken")

    server = quorate.Server()
    server.start()
    with quorate.Client(server.address) as client:
        monkeypatch.setattr(MemoryFile, "sync", fail)
        with pytest.raises(quorate.QuorateError):
            client.put("a", "1")
    with pytest.raises(quorate.NodeStopped, match="broken"):
        server.stop()
    server.stop()
    with pytest.raises(quorate.NodeStopped, match="is not running"):
        server.expire_sessions()


@pytest.mark.integration
def test_server_leaves_process_state_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def state() -> object:
        handlers = {number: signal.getsignal(number) for number in signal.valid_signals()}
        return handlers, gc.get_threshold(), logging.root.handlers

    monkeypatch.chdir(tmp_path)
    with quorate.Server():
        """Start a server once so that lazy imports do not affect the comparison."""
    frozen_count = gc.get_freeze_count()
    before, threads, open_files = state(), set(threading.enumerate()), len(os.listdir("/dev/fd"))
    with quorate.Server() as server, quorate.Server("data"), zookeeper_client(server.zookeeper) as client:
        client.create("/a")
    assert state() == before
    assert 0 < gc.get_freeze_count() <= frozen_count  # Frozen objects of earlier tests may be freed.
    # Threads and files left over from earlier tests may be closed in the meantime.
    assert set(threading.enumerate()) <= threads and len(os.listdir("/dev/fd")) <= open_files
    assert os.listdir() == ["data"]


@pytest.fixture
def production_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_URL", "https://127.0.0.1:1")
    monkeypatch.setenv("QUORATE_CA", "production-ca.pem")
    monkeypatch.setenv("QUORATE_OBJECTS_URL", "http://127.0.0.1:1")


def test_client_without_an_address_uses_the_fixture(
    production_environment: None, quorate_server: quorate.Server
) -> None:
    with quorate.Client() as default_client, quorate.Client(quorate_server.address) as explicit:
        default_client.put("key", "value")
        assert explicit.get("key") is not None
    with pytest.raises(ValueError, match="pass an address to Objects"):
        quorate.Objects()


def test_client_without_an_address_uses_the_server_of_a_test_case(production_environment: None) -> None:
    class Case(ServerTestCase):
        """A test case that creates a client without an address."""

        def runTest(self) -> None:
            with self.assertRaisesRegex(ValueError, "use self.server"):
                quorate.Client()
            with quorate.Client(self.server.address) as explicit, quorate.Client() as default_client:
                default_client.put("key", "value")
                assert explicit.get("key") is not None

    result = unittest.TestResult()
    Case().run(result)
    assert (result.testsRun, result.errors, result.failures) == (1, [], [])
    assert os.environ["QUORATE_URL"] == "https://127.0.0.1:1"


def test_lock_is_not_held_once_expire_sessions_returns(quorate_server: quorate.Server) -> None:
    async def use() -> None:
        async with quorate.AsyncClient(quorate_server.address) as client:
            with pytest.raises(quorate.LockLost):
                async with client.lock("printer") as lock:
                    quorate_server.expire_sessions()  # This blocks the loop, so the client cannot have read an event.
                    held.append(lock.held)

    held: list[bool] = []
    asyncio.run(use())
    assert held == [False]


def test_cancelled_start_stops_the_server() -> None:
    server = quorate.Server()

    async def cancel_start() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), server:
                pytest.fail("the start was not cancelled")

    asyncio.run(cancel_start())
    with pytest.raises(quorate.NodeStopped, match="is not running"):
        server.expire_sessions()
