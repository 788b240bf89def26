"""Tests for `ZooKeeperClient` against Quorate's ZooKeeper frontend: calls, errors, watches and reconnects."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from quorate.client.zookeeper.client import SessionState, ZooKeeperClient, ZooKeeperTransaction
from quorate.client.zookeeper.errors import (
    BadVersion,
    ConnectionLoss,
    InvalidACL,
    MultiFailed,
    NoChildrenForEphemerals,
    NodeExists,
    NoNode,
    NotEmpty,
    ServerError,
    SessionExpired,
    ZooKeeperClientClosed,
)
from quorate.client.zookeeper.watches import WatchEvent
from quorate.net.wire.zookeeper.protocol import OPEN_ACL_UNSAFE, AclEntry, EventType
from quorate.services.api import RejectReason
from quorate.services.zookeeper.store.permissions import Permission
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop


def make_client(cluster: FakeEnsemble, node: int | None = None, timeout_ms: int = 4_000) -> ZooKeeperClient:
    hosts = cluster.endpoints if node is None else [cluster.endpoints[node]]
    return ZooKeeperClient(hosts, random.Random(7), timeout_ms)


def on_asyncio(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    asyncio.run(scenario())


def on_uvloop(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    uvloop.run(scenario())


@pytest.mark.parametrize("run", [on_asyncio, on_uvloop, on_simulated_loop])
def test_every_operation_succeeds(run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]) -> None:
    async def scenario() -> None:
        async with FakeEnsemble(3) as cluster, make_client(cluster) as client:
            assert await client.create("/a", b"1") == "/a"
            assert (await client.create("/a/s-", sequential=True)).startswith("/a/s-00000")
            path, stat = await client.create2("/a/e", b"x", ephemeral=True)
            assert (path, stat.ephemeral_owner, stat.data_length) == ("/a/e", client.session_id, 1)
            assert (await client.set("/a", b"22", 0)).version == 1
            data, stat = await client.get("/a")
            assert (data, stat.version, stat.num_children) == (b"22", 1, 2)
            assert await client.exists("/a") == stat
            assert await client.exists("/none") is None
            assert sorted(await client.get_children("/a")) == ["e", "s-0000000000"]
            names, stat = await client.get_children2("/a")
            assert (len(names), stat.cversion) == (2, 2)
            assert (await client.get_acl("/a"))[0] == OPEN_ACL_UNSAFE
            acl_entry = AclEntry(Permission.READ | Permission.DELETE, b"world", b"anyone")
            assert (await client.set_acl("/a", [acl_entry])).aversion == 1
            assert (await client.get_acl("/a"))[0] == (acl_entry,)
            await client.sync("/a")
            results = await client.multi(
                ZooKeeperTransaction().check("/a", 1).create("/b", b"").set("/b", b"x").delete("/a/e", 0)
            )
            assert [result.path for result in results] == [None, b"/b", None, None]
            await client.delete("/b")

    run(scenario)


def test_errors_are_typed() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster, make_client(cluster) as client:
            await client.create("/a")
            with pytest.raises(NodeExists):
                await client.create("/a")
            with pytest.raises(NoNode, match="get_data /none"):
                await client.get("/none")
            with pytest.raises(BadVersion):
                await client.set("/a", b"", 7)
            await client.create("/a/b", ephemeral=True)
            with pytest.raises(NotEmpty):
                await client.delete("/a")
            with pytest.raises(NoChildrenForEphemerals):
                await client.create("/a/b/c")
            with pytest.raises(InvalidACL):
                await client.create("/x", acl=[])
            with pytest.raises(MultiFailed) as failure:
                await client.multi(ZooKeeperTransaction().create("/m").delete("/none").create("/n"))
            assert (failure.value.failed_index, failure.value.code) == (1, -101)
            assert await client.exists("/m") is None

    on_simulated_loop(scenario)


def test_calls_are_pipelined_in_order() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster, make_client(cluster) as client:
            creates = [client.create("/n-", sequential=True) for _ in range(100)]
            assert await asyncio.gather(*creates) == [f"/n-{number:010}" for number in range(100)]

    on_simulated_loop(scenario)


def test_watch_fires_once_and_before_change_is_readable() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(2) as cluster, make_client(cluster, 0) as writer, make_client(cluster, 1) as reader:
            events: list[WatchEvent] = []
            await writer.create("/a", b"0")
            await reader.get("/a", events.append)
            await reader.exists("/b", events.append)
            await reader.get_children("/", events.append)
            await writer.set("/a", b"1")
            await reader.sync()
            assert events == [WatchEvent(EventType.DATA_CHANGED, "/a")]
            await writer.set("/a", b"2")
            await writer.create("/b")
            await reader.sync()
            assert events[1:] == [WatchEvent(EventType.CREATED, "/b"), WatchEvent(EventType.CHILDREN_CHANGED, "/")]

    on_simulated_loop(scenario)


def test_each_task_sees_zxid_and_sequence_of_its_own_reply() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster, make_client(cluster) as client:
            events: list[int] = []
            await client.exists("/a", lambda event: events.append(client._messages_received))

            async def create() -> tuple[int, int]:
                await client.create2("/a")
                return client.reply_zxid, client._reply_sequence

            async def fail() -> tuple[int, int]:
                with pytest.raises(NoNode):
                    await client.delete("/none")
                return client.reply_zxid, client._reply_sequence

            (create_zxid, create_sequence), (failed_zxid, failed_sequence) = await asyncio.gather(create(), fail())
            assert (await client.get("/a"))[1].czxid == create_zxid
            assert failed_zxid == create_zxid + 1
            # The event arrived after the reply to exists and before the reply to the create that triggered it.
            assert [*events, create_sequence, failed_sequence] == [2, 3, 4]
            assert client._unmatched_events == 0
            assert client.server == cluster.endpoints[0]

    on_simulated_loop(scenario)


def test_event_without_watcher_is_counted() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster, make_client(cluster) as client:
            await client.create("/a")
            # If a znode has both a data watch and a child watch, a missed deletion is reported twice.
            await client.get("/a", lambda event: None)
            await client.get_children("/a", lambda event: None)
            client.drop_connection()
            await client.wait_for(SessionState.CONNECTING)
            async with make_client(cluster) as other:
                await other.delete("/a")
            await client.sync()
            assert client._unmatched_events == 1

    on_simulated_loop(scenario)


def test_session_watches_and_ephemerals_survive_reconnect() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(3) as cluster, make_client(cluster) as client, make_client(cluster) as other:
            events: list[WatchEvent] = []
            await client.create("/e", ephemeral=True)
            await client.create("/watched")
            await client.create("/missed")
            await client.get("/watched", events.append)
            await client.get("/missed", events.append)
            session = client.session_id
            client.drop_connection()
            await client.wait_for(SessionState.CONNECTING)
            await other.set("/missed", b"while away")
            await client.wait_for(SessionState.CONNECTED)
            await client.sync()
            assert events == [WatchEvent(EventType.DATA_CHANGED, "/missed")]
            await other.set("/watched", b"now")
            await client.sync()
            assert events[1:] == [WatchEvent(EventType.DATA_CHANGED, "/watched")]
            assert (client.session_id, client._connections) == (session, 2)
            stat = await client.exists("/e")
            assert stat is not None and stat.ephemeral_owner == session

    on_simulated_loop(scenario)


def test_recursive_watch_reports_descendants_but_no_lists_of_children() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(1) as cluster, make_client(cluster) as client:
            events: list[WatchEvent] = []
            await client.create("/a")
            await client.add_watch("/a", events.append, recursive=True)
            await client.get_children("/a", lambda event: None)
            for path in "/a/b", "/ab":
                await client.create(path)
                await client.set(path, b"1")
            await client.sync()
            assert events == [WatchEvent(EventType.CREATED, "/a/b"), WatchEvent(EventType.DATA_CHANGED, "/a/b")]

    on_simulated_loop(scenario)


def test_watches_that_exceed_one_request_survive_reconnect() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(1) as cluster, make_client(cluster) as client:
            events: list[WatchEvent] = []
            paths = [f"/{number:04000}" for number in range(300)]  # The server accepts requests of up to 1 MiB.
            await asyncio.gather(*(client.exists(path, events.append) for path in paths))
            client.drop_connection()
            await client.wait_for(SessionState.CONNECTING)
            for path in paths:
                await client.create(path)
            await client.sync()
            assert events == [WatchEvent(EventType.CREATED, path) for path in paths]

    on_simulated_loop(scenario)


@pytest.mark.parametrize("connecting", [False, True])
def test_suspended_client_reattaches_to_session_on_resume(connecting: bool) -> None:
    async def scenario() -> None:
        async with FakeEnsemble(2) as cluster, make_client(cluster) as client:
            if connecting:
                client.drop_connection()
                await client.wait_for(SessionState.CONNECTING)
            client.suspend()
            call = asyncio.ensure_future(client.create("/a"))
            await asyncio.sleep(3)
            assert client.state is SessionState.CONNECTING
            assert not call.done()
            client.resume()
            assert await call == "/a"
            assert client._connections == 2

    on_simulated_loop(scenario)


def test_disconnect_fails_calls_in_flight_and_queues_new_calls() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(2) as cluster, make_client(cluster) as client:
            await client.create("/a")
            cluster.hold()
            lost = asyncio.ensure_future(client.set("/a", b"1"))
            await asyncio.sleep(0.1)
            client.drop_connection()
            with pytest.raises(ConnectionLoss):
                await lost
            assert client.state is not SessionState.CONNECTED
            waiting = [asyncio.ensure_future(client.create("/w-", sequential=True)) for _ in range(5)]
            await asyncio.sleep(0.1)
            assert not any(call.done() for call in waiting)
            cluster.release()
            assert await asyncio.gather(*waiting) == [f"/w-{number:010}" for number in range(1, 6)]
            # The lost write was applied, although the client could not know that.
            assert (await client.get("/a"))[1].version == 1

    on_simulated_loop(scenario)


def test_pings_keep_idle_session_alive() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(2) as cluster, make_client(cluster, timeout_ms=1_000) as client:
            sessions = dict(cluster.nodes[1].store.sessions)
            await asyncio.sleep(60)
            assert client.state is SessionState.CONNECTED
            # The session epoch is unchanged, so the client never had to reconnect.
            assert cluster.nodes[1].store.sessions == sessions
            assert client._confirmed_at_s is not None
            assert 0 < asyncio.get_running_loop().time() - client._confirmed_at_s < 1

    on_simulated_loop(scenario)


def test_an_expired_session_is_final() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(1) as cluster:
            client = make_client(cluster, timeout_ms=1_000)
            await client.start()
            ended: list[WatchEvent] = []
            await client.get("/", ended.append)
            cluster.expire(client.session_id)
            call = asyncio.ensure_future(client.get("/none"))
            assert await client.wait_for(SessionState.EXPIRED) is SessionState.EXPIRED
            with pytest.raises((ConnectionLoss, SessionExpired, NoNode)):
                await call
            with pytest.raises(SessionExpired):
                await client.get("/")
            assert ended == [WatchEvent(WatchEvent.SESSION_ENDED, "/")]
            await client.close()

    on_simulated_loop(scenario)


def test_close_ends_session_and_rejects_later_calls() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            client = make_client(cluster)
            await client.start()
            await client.create("/e", ephemeral=True)
            assert await client.close()
            assert not await client.close()
            assert not cluster.nodes[1].store.sessions
            with pytest.raises(ZooKeeperClientClosed):
                await client.get("/")

    on_simulated_loop(scenario)


def test_rejected_write_is_distinguishable_from_connection_loss() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster, make_client(cluster) as client:
            cluster.hold()
            call = asyncio.ensure_future(client.create("/a"))
            await asyncio.sleep(0.1)
            cluster.reject_pending(RejectReason.DISK_FULL)
            with pytest.raises(ServerError) as failure:
                await call
            assert failure.value.code == -1
            cluster.release()
            assert client.state is SessionState.CONNECTED

    on_simulated_loop(scenario)


def test_exception_in_watch_callback_is_only_logged(caplog: pytest.LogCaptureFixture) -> None:
    def failing_callback(event: WatchEvent) -> None:
        raise RuntimeError("a bug in the callback")

    async def scenario() -> None:
        async with FakeEnsemble() as cluster, make_client(cluster) as client:
            await client.create("/a")
            await client.get("/a", failing_callback)
            await client.set("/a", b"1")
            assert (await client.get("/a"))[0] == b"1"

    on_simulated_loop(scenario)
    assert "the watch callback for /a raised" in caplog.text


def test_client_skips_server_that_speaks_another_protocol() -> None:
    async def scenario() -> None:
        async def respond_with_http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        async with FakeEnsemble() as cluster:
            server = await asyncio.start_server(respond_with_http, "127.0.0.1", 9_999)
            client = ZooKeeperClient(["127.0.0.1:9999", cluster.endpoints[0]], random.Random(1), 4_000)
            await client.start()
            assert await client.exists("/") is not None
            assert client._broken_connections == 1
            await client.close()
            server.close()

    on_simulated_loop(scenario)


def test_invalid_hosts_are_rejected() -> None:
    for hosts in ([], ["localhost"], ["localhost:port"]):
        with pytest.raises(ValueError, match=r"expected .*host:port"):
            ZooKeeperClient(hosts, random.Random(1))
