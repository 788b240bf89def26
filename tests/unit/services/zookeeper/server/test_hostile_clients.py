"""What one client asks for costs the others little: long answers are made in steps, and the rest has limits."""

from __future__ import annotations

import asyncio

import pytest

from quorate.services.zookeeper.server.background_work import NAMES_AT_ONCE
from quorate.services.zookeeper.server.connection import TURN_BYTES, Connection
from quorate.services.zookeeper.server.handlers import IDENTITIES_MOST, MULTI_READ_PARTS_MOST
from quorate.services.zookeeper.server.scheduler import RESUMED_BYTES
from quorate.services.zookeeper.server.session_manager import EXPIRED_IN_TICK
from quorate.wire.zookeeper.jute import Reader, pack_buffer, pack_strings
from quorate.wire.zookeeper.protocol import (
    ACL_RULES_MOST,
    ANYONE,
    MULTI_END,
    MULTI_HEADER,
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
from tests.support.zookeeper.frontend_cluster import Cluster, Node, on_simulated_loop
from tests.support.zookeeper.raw_client import Raw

THROTTLED, AUTH_FAILED, MARSHALLING, NO_NODE = -127, -115, -5, -101


def read(path: bytes, watch: bool = False) -> bytes:
    return PathAndWatch(path, watch).encode()


async def create_children(raw: Raw, parent: bytes, count: int, flags: int = 0) -> list[bytes]:
    names = [b"child-%05d" % number for number in range(count)]
    items = (Create(parent, b""), *(Create(parent + b"/" + name, b"", flags=flags) for name in names))
    assert (await raw.call(1, Op.MULTI, pack_multi(items)))[0] == 0
    return names


def test_a_long_list_of_children_is_packed_once_and_is_of_the_moment_in_which_it_was_asked_for() -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            clients = [await Raw.open(cluster.endpoints[0]) for _ in range(3)]
            names = await create_children(clients[0], b"/p", 3 * NAMES_AT_ONCE)
            for raw in clients:
                raw.send(2, Op.GET_CHILDREN2, read(b"/p", True))
            lists = cluster.nodes[1].door.context.child_lists._lists
            while not lists:  # noqa: ASYNC110 - the next write is to come while the list is being packed
                await asyncio.sleep(0)
            clients[0].send_create(3, b"/p/later")
            for raw in clients:
                xid, zxid, code, record = await raw.reply()
                reader = Reader(record)
                assert (xid, code) == (2, 0) and sorted(reader.strings("children")) == names
                assert reader.left() == 68
                assert await raw.event() == (4, b"/p")
            assert len(lists) == 1
            assert (await clients[0].reply())[1] > zxid
            _, record = await clients[1].call(4, Op.GET_CHILDREN, read(b"/p"))
            assert sorted(Reader(record).strings("children")) == [*names, b"later"]

    on_simulated_loop(scenario)


def test_ephemerals_of_a_session_with_very_many() -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            raw = await Raw.open(cluster.endpoints[0])
            names = await create_children(raw, b"/p", NAMES_AT_ONCE, flags=1)
            code, record = await raw.call(2, Op.GET_EPHEMERALS, b"\0\0\0\2/p")
            assert (code, Reader(record).strings("paths")) == (0, [b"/p/" + name for name in names])
            assert await raw.call(3, Op.GET_EPHEMERALS, b"\0\0\0\2/q") == (0, pack_strings(()))

    on_simulated_loop(scenario)


def test_multi_read_answers_so_much_and_no_more() -> None:
    def ask(count: int, path: bytes, op: int = Op.GET_DATA) -> bytes:
        return (MULTI_HEADER.pack(op, False, -1) + read(path)) * count + MULTI_END

    async def scenario() -> None:
        async with Cluster() as cluster:
            raw = await Raw.open(cluster.endpoints[0])
            await raw.call(1, Op.CREATE, Create(b"/big", bytes(100_000)).encode())
            _, single = await raw.call(2, Op.GET_DATA, read(b"/big"))
            expected = (MULTI_HEADER.pack(Op.GET_DATA, False, 0) + single) * 60 + MULTI_END
            assert await raw.call(2, Op.MULTI_READ, ask(60, b"/big")) == (0, expected)
            assert await raw.call(3, Op.MULTI_READ, ask(400, b"/big")) == (THROTTLED, b"")
            assert (await raw.call(4, Op.MULTI_READ, ask(MULTI_READ_PARTS_MOST, b"/no")))[0] == 0
            assert await raw.call(5, Op.MULTI_READ, ask(MULTI_READ_PARTS_MOST + 1, b"/no")) == (THROTTLED, b"")
            await create_children(raw, b"/p", 2_000)
            _, single = await raw.call(6, Op.GET_CHILDREN, read(b"/p"))
            expected = (MULTI_HEADER.pack(Op.GET_CHILDREN, False, 0) + single) * 50 + MULTI_END
            assert await raw.call(6, Op.MULTI_READ, ask(50, b"/p", Op.GET_CHILDREN)) == (0, expected)
            assert await raw.call(7, Op.MULTI_READ, ask(300, b"/p", Op.GET_CHILDREN)) == (THROTTLED, b"")

    on_simulated_loop(scenario)


def test_watches_beyond_the_limit_are_refused_and_fewer_may_be_set_again() -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            raw = await Raw.open(cluster.endpoints[0])
            load = cluster.nodes[1].door.watches.load
            load.most_of_one = 3_000
            assert (await raw.call(1, Op.EXISTS, read(b"/" + b"a" * 2_000, True)))[0] == NO_NODE
            for op, record in (
                (Op.EXISTS, read(b"/b", True)),
                (Op.GET_DATA, read(b"/", True)),
                (Op.GET_CHILDREN, read(b"/", True)),
                (Op.ADD_WATCH, PathAndMode(b"/", 1).encode()),
            ):
                assert await raw.call(2, op, record) == (THROTTLED, b"")
            assert (await raw.call(3, Op.GET_DATA, read(b"/")))[0] == 0
            # Spent, its room is free again.
            raw.send(4, Op.CREATE, Create(b"/" + b"a" * 2_000, b"").encode())
            assert (await raw.event())[0] == 1 and (await raw.reply())[0] == 4
            assert (await raw.call(5, Op.GET_DATA, read(b"/", True)))[0] == 0
            other = await Raw.open(cluster.endpoints[0])
            load.most = 1_500
            assert (await other.call(1, Op.EXISTS, read(b"/b", True)))[0] == NO_NODE
            assert (await other.call(2, Op.EXISTS, read(b"/c", True)))[0] == THROTTLED
            # Here nobody would look at an error.
            other.send(-8, Op.SET_WATCHES, SetWatches(99, [], [b"/c", b"/d"], []).encode(Op.SET_WATCHES))
            assert await other.is_closed()
            assert (await raw.call(6, Op.EXISTS, read(b"/c", True)))[0] == NO_NODE

    on_simulated_loop(scenario)


def test_very_many_watches_are_set_again_and_forgotten_in_steps() -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            raw = await Raw.open(cluster.endpoints[0])
            paths = [b"/%d" % number for number in range(5_000)]
            raw.send(-8, Op.SET_WATCHES, SetWatches(0, [b"/gone"], paths, []).encode(Op.SET_WATCHES))
            raw.send_create(1, b"/4999")
            assert await raw.event() == (2, b"/gone")
            assert (await raw.reply())[0] == -8
            assert await raw.event() == (1, b"/4999")
            assert (await raw.reply())[0] == 1
            watches = cluster.nodes[1].door.watches
            assert watches.count() == 4_999
            other = await Raw.open(cluster.endpoints[0])
            raw.close()
            assert (await other.call(1, Op.CREATE, Create(b"/4998", b"").encode()))[0] == 0
            assert await other.is_silent(0.1)
            assert watches.count() == 0 and watches.load._total == 0

    on_simulated_loop(scenario)


@pytest.mark.parametrize("users", [[b"u%d:" % number for number in range(IDENTITIES_MOST + 1)], [b"u" * 2_000 + b":"]])
def test_identities_without_end_are_refused(users: list[bytes]) -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            raw = await Raw.open(cluster.endpoints[0])
            for user in [*users[:-1], *users[:-1]]:
                assert (await raw.call(-4, Op.AUTH, AuthPacket(b"digest", user).encode()))[0] == 0
            assert (await raw.call(-4, Op.AUTH, AuthPacket(b"digest", users[-1]).encode()))[0] == AUTH_FAILED
            assert await raw.is_closed()

    on_simulated_loop(scenario)


def test_who_does_not_read_is_closed_where_too_much_waits_for_all() -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            door = cluster.nodes[1].door
            door.context.unsent.most_bytes = 5_000_000
            writing = await Raw.open(cluster.endpoints[0])
            await writing.call(1, Op.CREATE, Create(b"/big", bytes(1_000_000)).encode())
            lazy = [await Raw.open(cluster.endpoints[0]) for _ in range(10)]
            for raw in lazy:
                raw.writer.transport.pause_reading()  # type: ignore[attr-defined]
                for number in range(4):
                    raw.send_get(number, b"/big")
                assert (await writing.call(2, Op.GET_DATA, read(b"/big")))[0] == 0
            served = {connection.session for connection in door.connections}
            assert lazy[0].session not in served
            assert {writing.session, lazy[-1].session} < served
            assert sum(connection.transport.get_write_buffer_size() for connection in door.connections) <= 5_000_000

    on_simulated_loop(scenario)


@pytest.mark.parametrize("part", [0.9, 1.0])
def test_who_brings_much_that_is_not_done_is_closed_where_it_is_too_much_of_all(part: float) -> None:
    """Requests of which only a part has come, and large writes that wait."""

    async def scenario() -> None:
        async with Cluster() as cluster:
            door = cluster.nodes[1].door
            door.context.unsent.most_bytes = 2_500_000
            writing = await Raw.open(cluster.endpoints[0])
            assert (await writing.call(1, Op.CREATE, Create(b"/big", b"").encode()))[0] == 0
            frame = pack_buffer(REQUEST_HEADER.pack(1, Op.SET_DATA) + SetData(b"/big", bytes(1_000_000)).encode())
            clients = [await Raw.open(cluster.endpoints[0]) for _ in range(4)]
            cluster.hold()
            for raw in clients:
                raw.send_bytes(frame[: int(part * len(frame))])
                await asyncio.sleep(0.5)
            served = {connection.session for connection in door.connections}
            assert [raw.session in served for raw in clients] == [False, False, True, True]
            cluster.release()
            for raw in clients[2:]:
                raw.send_bytes(frame[int(part * len(frame)) :])
                assert (await raw.reply())[0] == 1
            assert door.context.unsent._total_bytes == 0

    on_simulated_loop(scenario)


def test_sessions_have_a_limit_and_expire_in_portions() -> None:
    async def scenario() -> None:
        async with Cluster(max_connections=150) as cluster:
            node: Node = cluster.nodes[1]
            for _ in range(300):
                (await Raw.open(cluster.endpoints[0], timeout_ms=40_000)).writer.transport.abort()
                await asyncio.sleep(0)
            await asyncio.sleep(1)
            assert len(node.store.sessions) == 300
            raw = await Raw.dial(cluster.endpoints[0])
            raw.send_frame(ConnectRequest(0, 10_000, 0, bytes(16)).encode())
            assert await raw.is_closed()
            batches = cluster.batches
            node.door.expire(list(node.store.sessions))
            await asyncio.sleep(1)
            assert cluster.batches == batches + -(-300 // EXPIRED_IN_TICK)
            assert not node.store.sessions
            await Raw.open(cluster.endpoints[0])

    on_simulated_loop(scenario)


def test_pings_without_end_close_the_connection() -> None:
    async def scenario() -> None:
        async with Cluster(max_requests_in_flight=10) as cluster:
            cluster.lead(None)
            raw = await Raw.open(cluster.endpoints[0])
            for _ in range(11):
                raw.send(-2, Op.PING)
            assert await raw.is_closed()

    on_simulated_loop(scenario)


def test_an_acl_has_a_limit() -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            raw = await Raw.open(cluster.endpoints[0])
            assert (await raw.call(1, Op.CREATE, Create(b"/a", b"", ANYONE * ACL_RULES_MOST).encode()))[0] == 0
            code, _ = await raw.call(2, Op.CREATE, Create(b"/b", b"", ANYONE * (ACL_RULES_MOST + 1)).encode())
            assert code == MARSHALLING

    on_simulated_loop(scenario)


def test_clients_that_ask_for_much_take_turns() -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            door = cluster.nodes[1].door
            clients = [await Raw.open(cluster.endpoints[0]) for _ in range(20)]
            await clients[0].call(1, Op.CREATE, Create(b"/big", bytes(200_000)).encode())
            most = 0
            turn = door.scheduler.run

            def watched_turn() -> None:
                nonlocal most
                turn()
                most = max(most, door.scheduler.made_bytes)

            door.scheduler.run = watched_turn  # type: ignore[method-assign]
            cluster.hold()
            for raw in clients:
                raw.cork()
                raw.send_set(0, b"/", b"")
                for number in range(1, 10):
                    raw.send_get(number, b"/big")
                raw.uncork()
            await asyncio.sleep(0.1)
            # Now all may read on at the same time.
            cluster.release()
            for raw in clients:
                assert [(await raw.reply())[0] for _ in range(10)] == [*range(10)]
            assert RESUMED_BYTES < most < RESUMED_BYTES + 2 * TURN_BYTES + 400_000

    on_simulated_loop(scenario)


def test_who_asks_for_a_long_list_many_times_is_answered_in_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Though it is packed, and each answer costs nothing to make."""
    flush, most = Connection.flush, 0

    def watched_flush(connection: Connection) -> None:
        nonlocal most
        most = max(most, sum(map(len, connection.out)))
        flush(connection)

    monkeypatch.setattr(Connection, "flush", watched_flush)

    async def scenario() -> None:
        async with Cluster() as cluster:
            raw = await Raw.open(cluster.endpoints[0])
            await create_children(raw, b"/p", 3 * NAMES_AT_ONCE)
            raw.cork()
            for number in range(50):
                raw.send(number, Op.GET_CHILDREN, read(b"/p"))
            raw.uncork()
            assert [(await raw.reply())[0] for _ in range(50)] == [*range(50)]
            assert TURN_BYTES < most < 2 * TURN_BYTES

    on_simulated_loop(scenario)
