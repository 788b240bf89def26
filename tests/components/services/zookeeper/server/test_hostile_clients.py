"""Tests that one ZooKeeper client cannot monopolize the server.

Large responses are built incrementally, and other resources have limits.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer, pack_strings
from quorate.net.wire.zookeeper.protocol import (
    MAX_ACL_ENTRIES,
    MULTI_END,
    MULTI_HEADER,
    OPEN_ACL_UNSAFE,
    REQUEST_HEADER,
    AuthPacket,
    ConnectRequest,
    Create,
    Op,
    PathAndMode,
    PathAndWatch,
    SetData,
    SetWatches,
    pack_multi,
)
from quorate.services.zookeeper.auth.authenticator import MAX_IDENTITIES
from quorate.services.zookeeper.server.child_lists import NAME_BATCH_SIZE
from quorate.services.zookeeper.server.connection import REPLY_BUDGET_BYTES, Connection
from quorate.services.zookeeper.server.handlers import MAX_MULTI_READ_OPERATIONS
from quorate.services.zookeeper.server.session_manager import FULL_DISK_SESSION_BURST, MAX_EXPIRIES_PER_TICK
from tests.support.zookeeper import frontend_cluster
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, Node, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient

THROTTLED, AUTH_FAILED, MARSHALLING, NO_NODE = -127, -115, -5, -101


def read_record(path: bytes, watch: bool = False) -> bytes:
    return PathAndWatch(path, watch).encode()


async def create_children(raw: RawClient, parent: bytes, count: int, flags: int = 0) -> list[bytes]:
    names = [b"child-%05d" % number for number in range(count)]
    items = (Create(parent, b""), *(Create(parent + b"/" + name, b"", flags=flags) for name in names))
    assert (await raw.call(1, Op.MULTI, pack_multi(items)))[0] == 0
    return names


def test_large_child_list_is_encoded_once_and_reflects_state_at_request_time() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            clients = [await RawClient.open(cluster.endpoints[0]) for _ in range(3)]
            names = await create_children(clients[0], b"/p", 3 * NAME_BATCH_SIZE)
            for raw in clients:
                raw.send(2, Op.GET_CHILDREN2, read_record(b"/p", True))
            lists = cluster.nodes[1].frontend.context.child_lists._lists
            while not lists:  # noqa: ASYNC110 - the next write is to come while the list is being packed
                await asyncio.sleep(0)
            clients[0].send_create(3, b"/p/later")
            for raw in clients:
                xid, zxid, code, record = await raw.reply()
                reader = JuteReader(record)
                assert (xid, code) == (2, 0) and sorted(reader.strings("children")) == names
                assert reader.remaining() == 68
                assert await raw.event() == (4, b"/p")
            assert len(lists) == 1
            assert (await clients[0].reply())[1] > zxid
            _, record = await clients[1].call(4, Op.GET_CHILDREN, read_record(b"/p"))
            assert sorted(JuteReader(record).strings("children")) == [*names, b"later"]

    on_simulated_loop(scenario)


def test_get_ephemerals_handles_session_with_many_znodes() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            names = await create_children(raw, b"/p", NAME_BATCH_SIZE, flags=1)
            code, record = await raw.call(2, Op.GET_EPHEMERALS, b"\0\0\0\2/p")
            assert (code, JuteReader(record).strings("paths")) == (0, [b"/p/" + name for name in names])
            assert await raw.call(3, Op.GET_EPHEMERALS, b"\0\0\0\2/q") == (0, pack_strings(()))

    on_simulated_loop(scenario)


@pytest.mark.integration
def test_multi_read_limits_operation_count_and_response_size() -> None:
    def multi_read_record(count: int, path: bytes, op: int = Op.GET_DATA) -> bytes:
        return (MULTI_HEADER.pack(op, False, -1) + read_record(path)) * count + MULTI_END

    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await raw.call(1, Op.CREATE, Create(b"/big", bytes(100_000)).encode())
            _, single = await raw.call(2, Op.GET_DATA, read_record(b"/big"))
            expected = (MULTI_HEADER.pack(Op.GET_DATA, False, 0) + single) * 60 + MULTI_END
            assert await raw.call(2, Op.MULTI_READ, multi_read_record(60, b"/big")) == (0, expected)
            assert await raw.call(3, Op.MULTI_READ, multi_read_record(400, b"/big")) == (THROTTLED, b"")
            assert (await raw.call(4, Op.MULTI_READ, multi_read_record(MAX_MULTI_READ_OPERATIONS, b"/no")))[0] == 0
            assert await raw.call(5, Op.MULTI_READ, multi_read_record(MAX_MULTI_READ_OPERATIONS + 1, b"/no")) == (
                THROTTLED,
                b"",
            )
            await create_children(raw, b"/p", 2_000)
            _, single = await raw.call(6, Op.GET_CHILDREN, read_record(b"/p"))
            expected = (MULTI_HEADER.pack(Op.GET_CHILDREN, False, 0) + single) * 50 + MULTI_END
            assert await raw.call(6, Op.MULTI_READ, multi_read_record(50, b"/p", Op.GET_CHILDREN)) == (0, expected)
            assert await raw.call(7, Op.MULTI_READ, multi_read_record(300, b"/p", Op.GET_CHILDREN)) == (THROTTLED, b"")

    on_simulated_loop(scenario)


def test_watches_over_budget_are_rejected_until_budget_is_freed() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            budget = cluster.nodes[1].frontend.watches.budget
            budget.connection_limit_bytes = 3_000
            assert (await raw.call(1, Op.EXISTS, read_record(b"/" + b"a" * 2_000, True)))[0] == NO_NODE
            for op, record in (
                (Op.EXISTS, read_record(b"/b", True)),
                (Op.GET_DATA, read_record(b"/", True)),
                (Op.GET_CHILDREN, read_record(b"/", True)),
                (Op.ADD_WATCH, PathAndMode(b"/", 1).encode()),
            ):
                assert await raw.call(2, op, record) == (THROTTLED, b"")
            assert (await raw.call(3, Op.GET_DATA, read_record(b"/")))[0] == 0
            # Firing the watch frees its budget.
            raw.send(4, Op.CREATE, Create(b"/" + b"a" * 2_000, b"").encode())
            assert (await raw.event())[0] == 1 and (await raw.reply())[0] == 4
            assert (await raw.call(5, Op.GET_DATA, read_record(b"/", True)))[0] == 0
            other = await RawClient.open(cluster.endpoints[0])
            budget.limit_bytes = 1_500
            assert (await other.call(1, Op.EXISTS, read_record(b"/b", True)))[0] == NO_NODE
            assert (await other.call(2, Op.EXISTS, read_record(b"/c", True)))[0] == THROTTLED
            # Clients ignore the reply to setWatches, so the server closes the connection instead of returning an error.
            other.send(-8, Op.SET_WATCHES, SetWatches(99, [], [b"/c", b"/d"], []).encode(Op.SET_WATCHES))
            assert await other.is_closed()
            assert (await raw.call(6, Op.EXISTS, read_record(b"/c", True)))[0] == NO_NODE

    on_simulated_loop(scenario)


def test_many_watches_are_restored_and_removed_incrementally() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            paths = [b"/%d" % number for number in range(5_000)]
            raw.send(-8, Op.SET_WATCHES, SetWatches(0, [b"/gone"], paths, []).encode(Op.SET_WATCHES))
            raw.send_create(1, b"/4999")
            assert await raw.event() == (2, b"/gone")
            assert (await raw.reply())[0] == -8
            assert await raw.event() == (1, b"/4999")
            assert (await raw.reply())[0] == 1
            watches = cluster.nodes[1].frontend.watches
            assert watches.count() == 4_999
            other = await RawClient.open(cluster.endpoints[0])
            raw.close()
            assert (await other.call(1, Op.CREATE, Create(b"/4998", b"").encode()))[0] == 0
            assert await other.is_silent(0.1)
            assert watches.count() == 0 and watches.budget.used_bytes == 0

    on_simulated_loop(scenario)


@pytest.mark.parametrize("users", [[b"u%d:" % number for number in range(MAX_IDENTITIES + 1)], [b"u" * 4_090 + b":"]])
def test_too_many_or_too_long_identities_are_rejected(users: list[bytes]) -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            for user in [*users[:-1], *users[:-1]]:
                assert (await raw.call(-4, Op.AUTH, AuthPacket(b"digest", user).encode()))[0] == 0
            assert (await raw.call(-4, Op.AUTH, AuthPacket(b"digest", users[-1]).encode()))[0] == AUTH_FAILED
            assert await raw.is_closed()

    on_simulated_loop(scenario)


def test_slowest_reader_is_closed_when_total_buffer_limit_is_exceeded() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            frontend = cluster.nodes[1].frontend
            frontend.context.output_budget.limit_bytes = 5_000_000
            active_client = await RawClient.open(cluster.endpoints[0])
            await active_client.call(1, Op.CREATE, Create(b"/big", bytes(1_000_000)).encode())
            stalled_clients = [await RawClient.open(cluster.endpoints[0]) for _ in range(10)]
            for raw in stalled_clients:
                raw.writer.transport.pause_reading()  # type: ignore[attr-defined]
                for number in range(4):
                    raw.send_get(number, b"/big")
                assert (await active_client.call(2, Op.GET_DATA, read_record(b"/big")))[0] == 0
            connected_sessions = {connection.session for connection in frontend.connections}
            assert stalled_clients[0].session not in connected_sessions
            assert {active_client.session, stalled_clients[-1].session} < connected_sessions
            assert sum(connection.transport.get_write_buffer_size() for connection in frontend.connections) <= 5_000_000

    on_simulated_loop(scenario)


def test_clients_are_closed_when_buffered_requests_exceed_total_limit() -> None:
    """The limit covers partially received requests. Complete writes are charged to the admission controller."""

    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            frontend = cluster.nodes[1].frontend
            frontend.context.output_budget.limit_bytes = 2_500_000
            active_client = await RawClient.open(cluster.endpoints[0])
            assert (await active_client.call(1, Op.CREATE, Create(b"/big", b"").encode()))[0] == 0
            frame = pack_buffer(REQUEST_HEADER.pack(1, Op.SET_DATA) + SetData(b"/big", bytes(1_000_000)).encode())
            clients = [await RawClient.open(cluster.endpoints[0]) for _ in range(4)]
            cluster.hold()
            for raw in clients:
                raw.send_bytes(frame[:900_000])
                await asyncio.sleep(0.5)
            connected_sessions = {connection.session for connection in frontend.connections}
            assert [raw.session in connected_sessions for raw in clients] == [False, False, True, True]
            cluster.release()
            for raw in clients[2:]:
                raw.send_bytes(frame[900_000:])
                assert (await raw.reply())[0] == 1
            assert frontend.context.output_budget.used_bytes == 0

    on_simulated_loop(scenario)


@pytest.mark.integration
def test_sessions_are_limited_and_expire_in_batches() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(max_connections=150) as cluster:
            node: Node = cluster.nodes[1]
            for _ in range(300):
                (await RawClient.open(cluster.endpoints[0], timeout_ms=40_000)).writer.transport.abort()
                await asyncio.sleep(0)
            await asyncio.sleep(1)
            assert len(node.store.sessions) == 300
            raw = await RawClient.dial(cluster.endpoints[0])
            raw.send_frame(ConnectRequest(0, 10_000, 0, bytes(16)).encode())
            assert await raw.is_closed()
            batches = cluster.applied_index
            node.frontend.expire(list(node.store.sessions))
            await asyncio.sleep(1)
            assert cluster.applied_index == batches + -(-300 // MAX_EXPIRIES_PER_TICK)
            assert not node.store.sessions
            await RawClient.open(cluster.endpoints[0])

    on_simulated_loop(scenario)


def test_flood_of_sessions_does_not_use_up_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            node: Node = cluster.nodes[1]
            monkeypatch.setattr(node.frontend.context.group, "has_space_for", lambda _: False)
            for _ in range(2 * FULL_DISK_SESSION_BURST):
                raw = await RawClient.dial(cluster.endpoints[0])
                raw.send_frame(ConnectRequest(0, 40_000, 0, bytes(16)).encode())
            await asyncio.sleep(1)
            assert FULL_DISK_SESSION_BURST <= len(node.store.sessions) < 1.5 * FULL_DISK_SESSION_BURST
            await RawClient.open(cluster.endpoints[0])

    on_simulated_loop(scenario)


def test_new_session_replaces_an_abandoned_one_that_holds_no_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontend_cluster, "SETTINGS", replace(frontend_cluster.SETTINGS, super_digest="super:x"))

    async def scenario() -> None:
        async with FakeEnsemble(max_connections=3) as cluster:
            sessions = []
            for number in range(6):
                raw = await RawClient.open(cluster.endpoints[0], timeout_ms=40_000)
                if number == 0:
                    raw.send_create(1, b"/lock", flags=1)
                    await raw.reply()
                sessions.append(raw.session)
                if number == 1:
                    connected = raw
                else:
                    raw.writer.transport.abort()
                await asyncio.sleep(1)
            new = await RawClient.open(cluster.endpoints[0])
            assert list(cluster.nodes[1].store.sessions) == [*sessions[:2], *sessions[3:], new.session]
            assert await connected.is_silent()

    on_simulated_loop(scenario)


def test_too_many_pending_pings_close_the_connection() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(max_requests_in_flight=10) as cluster:
            cluster.set_leader(None)
            raw = await RawClient.open(cluster.endpoints[0])
            for _ in range(11):
                raw.send(-2, Op.PING)
            assert await raw.is_closed()

    on_simulated_loop(scenario)


def test_acl_entry_count_is_limited() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            assert (await raw.call(1, Op.CREATE, Create(b"/a", b"", OPEN_ACL_UNSAFE * MAX_ACL_ENTRIES).encode()))[
                0
            ] == 0
            code, _ = await raw.call(2, Op.CREATE, Create(b"/b", b"", OPEN_ACL_UNSAFE * (MAX_ACL_ENTRIES + 1)).encode())
            assert code == MARSHALLING

    on_simulated_loop(scenario)


def test_resumed_clients_share_a_reply_budget_per_loop_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            frontend = cluster.nodes[1].frontend
            clients = [await RawClient.open(cluster.endpoints[0]) for _ in range(20)]
            await clients[0].call(1, Op.CREATE, Create(b"/big", bytes(200_000)).encode())
            peak_count = 0
            original_resume = Connection.resume

            def spy_resume(connection: Connection) -> None:
                nonlocal peak_count
                original_resume(connection)
                peak_count = max(peak_count, sum(other.replies.has_large_reply for other in frontend.connections))

            monkeypatch.setattr(Connection, "resume", spy_resume)
            cluster.hold()
            for raw in clients:
                raw.cork()
                raw.send_set(0, b"/", b"")
                for number in range(1, 10):
                    raw.send_get(number, b"/big")
                raw.uncork()
            await asyncio.sleep(0.1)
            # Applying the writes unblocks the reads of all clients at the same time.
            cluster.release()
            for raw in clients:
                assert [(await raw.reply())[0] for _ in range(10)] == [*range(10)]
            assert 1 < peak_count < 15, "the connections must not all hold unwritten replies at once"

    on_simulated_loop(scenario)


def test_repeated_large_child_lists_are_sent_within_the_reply_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """The budget applies even though the encoded list is cached, which makes each reply cheap to build."""
    flush, peak_bytes = Connection.flush, 0

    def spy_flush(connection: Connection) -> None:
        nonlocal peak_bytes
        peak_bytes = max(peak_bytes, sum(map(len, connection.replies.output)))
        flush(connection)

    monkeypatch.setattr(Connection, "flush", spy_flush)

    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await create_children(raw, b"/p", 3 * NAME_BATCH_SIZE)
            raw.cork()
            for number in range(50):
                raw.send(number, Op.GET_CHILDREN, read_record(b"/p"))
            raw.uncork()
            assert [(await raw.reply())[0] for _ in range(50)] == [*range(50)]
            assert REPLY_BUDGET_BYTES < peak_bytes < 2 * REPLY_BUDGET_BYTES

    on_simulated_loop(scenario)
