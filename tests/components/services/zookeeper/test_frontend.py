"""Tests for the ZooKeeper frontend's request handling: reply order, header fields, limits and misbehaving clients."""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from quorate.common.runtime.memory import WRITES, MemoryBudget
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import NULL, JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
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
    pack_multi,
)
from quorate.node.replication.admission import BACKLOG_BYTES, MAX_APPLY_WAIT_MS
from quorate.services.api import RejectReason
from quorate.services.zookeeper.server import connection as connection_module
from quorate.services.zookeeper.server.context import MAX_OUTSTANDING_WRITES
from quorate.services.zookeeper.store.znode import NO_CHILDREN, Znode
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient, data_of


def on_asyncio(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    asyncio.run(work())


def on_uvloop(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    uvloop.run(work())


@pytest.mark.parametrize("run", [on_asyncio, on_uvloop, on_simulated_loop])
def test_pipelined_requests_reply_in_order_and_see_earlier_writes(
    run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None],
) -> None:
    async def work() -> None:
        async with FakeEnsemble(3) as cluster:
            raw = await RawClient.open(cluster.endpoints[1])
            raw.send_create(1, b"/a", b"0")
            for number in range(1, 50):
                raw.send_set(2 * number, b"/a", b"%d" % number)
                raw.send_get(2 * number + 1, b"/a")
            xid, zxid, code, _ = await raw.reply()
            assert (xid, code) == (1, 0)
            for number in range(1, 50):
                set_xid, set_zxid, set_code, _ = await raw.reply()
                get_xid, get_zxid, get_code, record = await raw.reply()
                assert (set_xid, set_code) == (2 * number, 0)
                assert (get_xid, get_code, data_of(record)) == (2 * number + 1, 0, b"%d" % number)
                assert zxid < set_zxid <= get_zxid
                zxid = set_zxid

    run(work)


def test_pipelined_writes_are_submitted_in_one_batch() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            before = len(cluster.nodes[1].group.submissions)
            raw.cork()
            for number in range(1, 101):
                raw.send_create(number, b"/n%d" % number)
            raw.uncork()
            for number in range(1, 101):
                assert (await raw.reply())[0] == number
            assert len(cluster.nodes[1].group.submissions) == before + 1

    on_simulated_loop(work)


@pytest.mark.parametrize("operations", [1, 50])
def test_pipelining_clients_do_not_starve_others_and_keep_their_order(operations: int) -> None:
    change = SetData(b"/", bytes(10))
    op, record = (Op.SET_DATA, change.encode()) if operations == 1 else (Op.MULTI, pack_multi((change,) * operations))
    xids = range(1, 1 + 1_000 // operations)

    async def work() -> None:
        async with FakeEnsemble() as cluster:
            light_client, *heavy_clients = [await RawClient.open(cluster.endpoints[0]) for _ in range(7)]
            cluster.hold()
            for raw in heavy_clients:
                for xid in xids:
                    raw.send(xid, op, record)
            await asyncio.sleep(0.5)
            light_client.send_create(1, b"/modest")
            await asyncio.sleep(0.1)
            cluster.release()
            light_zxid = (await light_client.reply())[1]
            before = 0
            for raw in heavy_clients:
                replies = [await raw.reply() for _ in xids]
                assert [(xid, code) for xid, _, code, _ in replies] == [(xid, 0) for xid in xids]
                before += operations * sum(zxid < light_zxid for _, zxid, _, _ in replies)
            assert before < 1.2 * MAX_OUTSTANDING_WRITES
            assert cluster.nodes[1].frontend.counters.outstanding_commands == 0

    on_simulated_loop(work)


def test_unknown_operation_returns_unimplemented_in_order_and_keeps_connection() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            raw.send_create(1, b"/a")
            raw.send(2, 999, b"whatever")
            raw.send(3, Op.DELETE_CONTAINER, pack_buffer(b"/"))
            raw.send(4, Op.CHECK, pack_buffer(b"/a") + struct.pack(">i", -1))
            raw.send_get(5, b"/a")
            replies = [await raw.reply() for _ in range(5)]
            assert [(xid, code) for xid, _, code, _ in replies] == [(1, 0), (2, -6), (3, -6), (4, -6), (5, 0)]

    on_simulated_loop(work)


def test_malformed_record_returns_marshalling_error_and_keeps_connection() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            for op in (Op.EXISTS, Op.GET_DATA, Op.SET_DATA, Op.CREATE, Op.MULTI, Op.SET_WATCHES, Op.GET_CHILDREN2):
                assert await raw.call(1, op, b"\0\0\0\x63") == (ErrorCode.MARSHALLING_ERROR, b"")
            code, _ = await raw.call(2, Op.GET_DATA, PathAndWatch(b"/", False).encode())
            assert code == 0

    on_simulated_loop(work)


def test_read_operations_return_expected_records() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await raw.call(1, Op.CREATE, _create(b"/a", b"data", flags=1))
            code, stat = await raw.call(2, Op.EXISTS, PathAndWatch(b"/a", False).encode())
            assert (code, len(stat)) == (0, 68)
            assert await raw.call(3, Op.GET_DATA, PathAndWatch(b"/a", False).encode()) == (
                0,
                pack_buffer(b"data") + stat,
            )
            # Trailing bytes are allowed, because newer clients may append fields to a record.
            assert (await raw.call(3, Op.GET_DATA, PathAndWatch(b"/a", False).encode() + b"more"))[1][-68:] == stat
            code, children = await raw.call(4, Op.GET_CHILDREN, PathAndWatch(b"/", False).encode())
            assert sorted(JuteReader(children).strings("children")) == [b"a", b"zookeeper"]
            code, children2 = await raw.call(5, Op.GET_CHILDREN2, PathAndWatch(b"/", False).encode())
            assert children2[:-68] == children
            code, acl = await raw.call(6, Op.GET_ACL, pack_buffer(b"/a"))
            assert acl[-68:] == stat
            code, ephemerals = await raw.call(7, Op.GET_EPHEMERALS, pack_buffer(b"/"))
            assert JuteReader(ephemerals).strings("ephemerals") == [b"/a"]
            code, ephemerals = await raw.call(7, Op.GET_EPHEMERALS, pack_buffer(b"/b"))
            assert JuteReader(ephemerals).strings("ephemerals") == []
            for op in (Op.EXISTS, Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2):
                assert await raw.call(8, op, PathAndWatch(b"/none", False).encode()) == (ErrorCode.NO_NODE, b"")
            assert await raw.call(9, Op.GET_ACL, pack_buffer(b"/none")) == (ErrorCode.NO_NODE, b"")

    on_simulated_loop(work)


def test_multi_read_returns_one_result_per_operation() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await raw.call(1, Op.CREATE, _create(b"/a", b"data"))
            parts = [(Op.GET_DATA, b"/a"), (Op.GET_DATA, b"/none"), (Op.GET_CHILDREN, b"/zookeeper")]
            record = b"".join(
                MULTI_HEADER.pack(op, False, -1) + PathAndWatch(path, False).encode() for op, path in parts
            )
            code, body = await raw.call(2, Op.MULTI_READ, record + MULTI_END)
            assert code == 0
            reader = JuteReader(body)
            assert MULTI_HEADER.unpack_from(body, reader.offset) == (Op.GET_DATA, False, 0)
            reader.offset += MULTI_HEADER.size
            assert reader.buffer("data") == b"data"
            reader.offset += 68
            assert MULTI_HEADER.unpack_from(body, reader.offset) == (Op.ERROR, False, ErrorCode.NO_NODE)
            reader.offset += MULTI_HEADER.size
            assert reader.int32("err") == ErrorCode.NO_NODE
            assert MULTI_HEADER.unpack_from(body, reader.offset) == (Op.GET_CHILDREN, False, 0)
            reader.offset += MULTI_HEADER.size
            assert sorted(reader.strings("children")) == [b"config", b"quota"]
            assert body[reader.offset :] == MULTI_END

    on_simulated_loop(work)


def test_null_data_is_returned_as_null() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await raw.call(1, Op.CREATE, _create(b"/a", None))
            _, body = await raw.call(2, Op.GET_DATA, PathAndWatch(b"/a", False).encode())
            assert body[:4] == NULL

    on_simulated_loop(work)


def test_digest_auth_is_recorded_and_unsupported_scheme_closes_connection() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            assert await raw.call(-4, Op.AUTH, AuthPacket(b"digest", b"ann:secret").encode()) == (0, b"")
            code, identities = await raw.call(1, Op.WHO_AM_I)
            assert code == 0
            assert identities.endswith(pack_buffer(b"digest") + pack_buffer(b"ann"))
            assert await raw.call(-4, Op.AUTH, AuthPacket(b"kerberos", b"x").encode()) == (ErrorCode.AUTH_FAILED, b"")
            assert await raw.is_closed()

    on_simulated_loop(work)


def test_sync_waits_for_read_index_and_delays_later_requests() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            raw.send(1, Op.SYNC, pack_buffer(b"/a"))
            raw.send_get(2, b"/")
            assert await raw.is_silent()
            cluster.release()
            xid, _, code, record = await raw.reply()
            assert (xid, code, record) == (1, 0, pack_buffer(b"/a"))
            assert (await raw.reply())[0] == 2

    on_simulated_loop(work)


@pytest.mark.parametrize("early_bytes", [0, 17])
def test_syncs_share_a_read_index_only_if_they_arrived_before_it_was_requested(
    early_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            callbacks: list[Callable[[bool], None]] = []
            monkeypatch.setattr(cluster.nodes[1].group, "read_index", callbacks.append)
            frames = b"".join(pack_buffer(struct.pack(">ii", xid, Op.SYNC) + pack_buffer(b"/a")) for xid in range(1, 5))
            split = len(frames) // 2 + early_bytes  # The third frame lacks at least its last byte.
            for part in (frames[:split], frames[split:]):
                raw.writer.write(part)
                assert await raw.is_silent()
            for xids in ([1, 2], [3, 4]):
                callbacks.pop()(True)
                assert [(await raw.reply())[0] for _ in xids] == xids
                assert await raw.is_silent()
            assert not callbacks

    on_simulated_loop(work)


def test_sync_without_leader_closes_connection() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            cluster.set_leader(None)
            raw.send(1, Op.SYNC, pack_buffer(b"/a"))
            assert await raw.is_closed()

    on_simulated_loop(work)


# --- unknown outcomes and rejections ----------------------------------------------------------


def test_lost_writes_close_only_their_own_connections(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            writer = await RawClient.open(cluster.endpoints[0])
            reader = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            writer.cork()
            writer.send_create(1, b"/a")
            writer.send_create(2, b"/b")
            writer.uncork()
            await asyncio.sleep(0.1)
            cluster.lose_pending()
            cluster.release()
            assert await writer.is_closed()
            code, _ = await reader.call(1, Op.GET_DATA, PathAndWatch(b"/", False).encode())
            assert code == 0
        assert "closing 1 connections: the outcome of 2 requests is unknown" in caplog.text

    on_simulated_loop(work)


@pytest.mark.parametrize("outcome", ["lost", "refused"])
@pytest.mark.parametrize("disconnects", [False, True])
def test_write_received_in_same_iteration_as_earlier_failure_is_not_submitted(outcome: str, disconnects: bool) -> None:
    """Otherwise the later write would be applied without the earlier one, which violates the client's FIFO order."""

    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            other = await RawClient.open(cluster.endpoints[0])
            frontend = cluster.nodes[1].frontend
            connection, bystander = (
                next(c for c in frontend.connections if c.session == client.session) for client in (raw, other)
            )
            cluster.hold()
            raw.send_create(1, b"/earlier")
            await asyncio.sleep(0.1)
            # All of this happens in one event loop iteration, as when one poll reports both a client socket and the
            # connection to the leader.
            connection.data_received(_create_frame(2, b"/later"))
            bystander.data_received(_create_frame(1, b"/other"))
            if disconnects:
                connection.connection_lost(None)
            if outcome == "lost":
                cluster.lose_pending()
            else:
                cluster.reject_pending(RejectReason.NO_LEADER)
            connection.data_received(_create_frame(3, b"/after"))
            cluster.release()
            assert (await other.reply())[:3:2] == (1, 0)
            await asyncio.sleep(0.1)
            find = cluster.nodes[1].store.tree.get
            assert [find(path) for path in (b"/earlier", b"/later", b"/after")] == [None] * 3
            assert len(frontend.connections) == 1

    on_simulated_loop(work)


def test_writes_sent_just_before_disconnect_are_applied() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            (connection,) = cluster.nodes[1].frontend.connections
            connection.data_received(_create_frame(1, b"/a"))
            connection.connection_lost(None)
            raw.close()
            await asyncio.sleep(0.1)
            assert cluster.nodes[1].store.tree.get(b"/a") is not None

    on_simulated_loop(work)


@pytest.mark.parametrize("reason", [RejectReason.NO_LEADER, RejectReason.STOPPING])
def test_write_not_accepted_by_a_leader_closes_connection(reason: RejectReason) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            raw.send_create(1, b"/a")
            await asyncio.sleep(0.1)
            cluster.reject_pending(reason)
            assert await raw.is_closed()

    on_simulated_loop(work)


def test_disk_full_rejection_is_returned_in_request_order() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            raw.send_create(1, b"/a")
            await asyncio.sleep(0.1)
            with cluster.pending_delayed():
                raw.send_create(2, b"/b")
                await asyncio.sleep(0.1)
                cluster.reject_pending(RejectReason.DISK_FULL)
                raw.send_get(3, b"/b")
                assert await raw.is_silent()
            cluster.release()
            replies = [await raw.reply() for _ in range(3)]
            assert [(xid, code) for xid, _, code, _ in replies] == [
                (1, 0),
                (2, ErrorCode.SYSTEM_ERROR),
                (3, ErrorCode.NO_NODE),
            ]

    on_simulated_loop(work)


# --- limits --------------------------------------------------------------------------------------


def test_oversized_frame_closes_connection_and_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with FakeEnsemble(max_request_bytes=10_000) as cluster:
            other = await RawClient.open(cluster.endpoints[0])
            raw = await RawClient.open(cluster.endpoints[0])
            assert (await raw.call(1, Op.CREATE, _create(b"/a", bytes(9_000))))[0] == 0
            raw.send_create(2, b"/b", bytes(10_000))
            assert await raw.is_closed()
            assert (await other.call(1, Op.EXISTS, PathAndWatch(b"/b", False).encode()))[0] == ErrorCode.NO_NODE
        assert "the limit is 10000" in caplog.text

    on_simulated_loop(work)


@pytest.mark.parametrize("head", [struct.pack(">i", -1), struct.pack(">i", 0), struct.pack(">i", 7) + bytes(7)])
def test_undersized_frame_closes_connection(head: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            raw.send_bytes(head)
            assert await raw.is_closed()
        assert "but the minimum is 8" in caplog.text

    on_simulated_loop(work)


@pytest.mark.parametrize(
    ("first_bytes", "message"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "neither a connect request nor a supported four-letter command"),
        (b"kill", "neither a connect request nor a supported four-letter command"),
        (struct.pack(">i", -5) + bytes(40), "a frame of -5 bytes"),
        (struct.pack(">i", 3) + bytes(40), "a frame of 3 bytes"),
        (b"\x7f\xff\xff\xff" + bytes(40), "not a valid size for a connect request"),
        (struct.pack(">i", 44) + bytes(24) + struct.pack(">i", 999) + bytes(16), "cannot be decoded"),
    ],
)
def test_invalid_handshake_closes_connection_and_is_logged(
    first_bytes: bytes, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.dial(cluster.endpoints[0])
            raw.send_bytes(first_bytes)
            assert await raw.is_closed()
        assert message in caplog.text

    on_simulated_loop(work)


def test_handshake_may_be_fragmented_but_has_a_timeout(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            slow = await RawClient.dial(cluster.endpoints[0])
            request = ConnectRequest(0, 5_000, 0, bytes(16), has_read_only_flag=False).encode()
            for byte in struct.pack(">i", len(request)) + request:
                slow.send_bytes(bytes([byte]))
                await asyncio.sleep(0.01)
            # The response omits the readOnly flag if the request did.
            assert len(await slow.frame()) == 36
            idle = await RawClient.dial(cluster.endpoints[0])
            idle.send_bytes(request[:3])
            started = asyncio.get_running_loop().time()
            assert await idle.is_closed(within_seconds=20)
            assert 9.9 < asyncio.get_running_loop().time() - started < 10.5
        assert "did not open a session in time" in caplog.text

    on_simulated_loop(work)


def test_connection_over_the_limit_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with FakeEnsemble(max_connections=2) as cluster:
            accepted = [await RawClient.open(cluster.endpoints[0]) for _ in range(2)]
            rejected = await RawClient.dial(cluster.endpoints[0])
            assert await rejected.is_closed()
            accepted[0].close()
            await asyncio.sleep(0.1)
            await RawClient.open(cluster.endpoints[0])
            assert (await accepted[1].call(1, Op.EXISTS, PathAndWatch(b"/", False).encode()))[0] == 0
        assert "exceeds the limit of 2 connections" in caplog.text

    on_simulated_loop(work)


def test_requests_in_flight_are_limited() -> None:
    async def work() -> None:
        async with FakeEnsemble(max_requests_in_flight=10) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            for number in range(1, 101):
                raw.send_create(number, b"/n%d" % number)
            await asyncio.sleep(0.1)
            assert cluster.nodes[1].frontend.stats()["in_flight"] == 10
            cluster.release()
            for number in range(1, 101):
                assert (await raw.reply())[0] == number

    on_simulated_loop(work)


def test_reading_pauses_when_backlog_behind_pending_writes_is_full() -> None:
    async def work() -> None:
        async with FakeEnsemble(max_requests_in_flight=10) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            for number in range(1, 2_001):
                raw.send_create(number, b"/n%d" % number, bytes(1_000))
            await asyncio.sleep(0.5)
            (connection,) = cluster.nodes[1].frontend.connections
            assert not connection.is_reading
            assert len(connection.requests.backlog) < 1 << 20
            cluster.release()
            for number in range(1, 2_001):
                assert (await raw.reply())[0] == number
            assert connection.is_reading

    on_simulated_loop(work)


def test_backlogged_connection_is_paused_until_its_writes_are_admitted() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw, node = await RawClient.open(cluster.endpoints[0]), cluster.nodes[1]
            cluster.hold()
            for xid in range(1, 13):
                raw.send(xid, Op.SET_DATA, SetData(b"/", bytes(1_000_000)).encode())
            await asyncio.sleep(0.5)
            assert BACKLOG_BYTES < node.group.admission.queued_bytes < BACKLOG_BYTES + 1_100_000
            assert not any(connection.is_reading for connection in node.frontend.connections)
            cluster.release()
            assert [(await raw.reply())[:3:2] for _ in range(12)] == [(xid, 0) for xid in range(1, 13)]

    on_simulated_loop(work)


def test_pipelining_client_is_paused_before_it_fills_a_small_queue() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            cluster.nodes[1].group.admission.budget = MemoryBudget(64 << 20).for_use(WRITES)
            cluster.hold()
            for xid in range(1, 13):
                raw.send(xid, Op.SET_DATA, SetData(b"/", bytes(1_000_000)).encode())
            await asyncio.sleep(0.5)
            cluster.release()
            assert [(await raw.reply())[:3:2] for _ in range(12)] == [(xid, 0) for xid in range(1, 13)]

    on_simulated_loop(work)


def test_session_survives_while_its_connection_is_not_read_because_of_queued_writes() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            node, xids = cluster.nodes[1], range(1, 25)
            clients = [await RawClient.open(cluster.endpoints[0], 4_000) for _ in range(3)]
            node.group.followers_lagging = True
            for raw in clients:
                for xid in xids:
                    raw.send(xid, Op.SET_DATA, SetData(b"/", bytes(500_000)).encode())
                await asyncio.sleep(0.1)
            for _ in range(24):
                await asyncio.sleep(MAX_APPLY_WAIT_MS / 1000)  # One follower is slow.
                node.group.followers_lagging = False
                node.group.admission.flush()
                node.group.followers_lagging = True
            assert len(node.store.sessions) == len(clients)
            node.group.followers_lagging = False
            for raw in clients:
                assert [(await raw.reply())[:3:2] for _ in xids] == [(xid, 0) for xid in xids]
            await asyncio.sleep(6)
            assert not node.store.sessions, "idle sessions must expire again"

    on_simulated_loop(work)


@pytest.mark.parametrize("cause", ["disconnect", "full queue"])
def test_no_write_follows_a_queued_write_that_was_dropped(cause: str) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            await RawClient.open(cluster.endpoints[0])
            node = cluster.nodes[1]
            (connection,) = node.frontend.connections
            node.group.followers_lagging = True
            if cause == "full queue":
                node.group.admission.budget.limit_bytes = 0
            connection.process_input(_create_frame(1, b"/" + b"large" * 10_000))
            node.frontend.scheduler.run()
            connection.process_input(_create_frame(2, b"/later"))
            if cause == "disconnect":
                connection.connection_lost(None)
            node.group.admission.flush()
            await asyncio.sleep(0.1)
            assert node.store.tree.get(b"/later") is None and not connection.is_active()
            assert node.frontend.counters.outstanding_commands == 0

    on_simulated_loop(work)


def test_quota_is_checked_again_when_a_queued_write_is_admitted() -> None:
    async def work() -> None:
        async with FakeEnsemble(quota_bytes=500_000) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            raw.send_create(1, b"/a", bytes(600_000))
            raw.send_create(2, b"/b", bytes(600_000))
            await asyncio.sleep(0.1)
            cluster.release()
            assert [(await raw.reply())[:3:2] for _ in range(2)] == [(1, 0), (2, ErrorCode.QUOTA_EXCEEDED)]

    on_simulated_loop(work)


def test_large_writes_are_throttled_and_small_writes_overtake_them() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            first, second, disconnected, other = [await RawClient.open(cluster.endpoints[0]) for _ in range(4)]
            cluster.hold()
            for raw, path in ((first, b"/first"), (second, b"/second"), (disconnected, b"/gone")):
                raw.send_create(1, path, bytes(1_048_000))
                raw.send_create(2, path + b"/child")
                await asyncio.sleep(0.1)
            other.send_create(1, b"/other")
            await asyncio.sleep(0.1)
            admitted = [len(command) > 1_000_000 for submitted in cluster.log for command in submitted.commands]
            assert admitted == [True, False, False], "the first client's two writes, and the other client's"
            disconnected.close()
            await asyncio.sleep(0.1)
            cluster.release()
            before = await other.reply()
            after = [await second.reply(), await second.reply()]
            assert [(xid, code) for xid, _, code, _ in (before, *after)] == [(1, 0), (1, 0), (2, 0)]
            assert before[1] < after[0][1] < after[1][1]
            await asyncio.sleep(0.1)
            assert cluster.nodes[1].store.tree.get(b"/gone") is None

    on_simulated_loop(work)


def test_large_write_is_not_batched_beyond_the_size_limit() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            clients = [await RawClient.open(cluster.endpoints[0]) for _ in range(3)]
            cluster.hold()
            for number, size_bytes in enumerate((100_000, 400_000, 900_000)):
                clients[number].send_create(1, b"/%d" % number, bytes(size_bytes))
                await asyncio.sleep(0.1)
            assert len(cluster.log) == 2
            cluster.release()
            assert [(await raw.reply())[2] for raw in clients] == [0, 0, 0]

    on_simulated_loop(work)


def test_client_that_does_not_read_is_paused_and_uses_bounded_memory() -> None:
    """The client requests far more than the socket buffers hold.

    The frontend stops reading but does not disconnect it.
    """

    async def work() -> None:
        async with FakeEnsemble(max_output_buffer_bytes=4 << 20) as cluster:
            other = await RawClient.open(cluster.endpoints[0])
            await other.call(1, Op.CREATE, _create(b"/big", bytes(1_000_000)))
            raw = await RawClient.open(cluster.endpoints[0])
            raw.writer.transport.pause_reading()  # type: ignore[attr-defined]
            for number in range(2_000):
                raw.send_get(number, b"/big")
            await asyncio.sleep(0.3)
            frontend = cluster.nodes[1].frontend
            stuck = next(c for c in frontend.connections if c.session == raw.session)
            assert stuck.transport.get_write_buffer_size() <= 4 << 20
            assert not stuck.is_reading
            assert (await other.call(2, Op.EXISTS, PathAndWatch(b"/big", False).encode()))[0] == 0

    on_uvloop(work)


@pytest.mark.parametrize("run", [on_asyncio, on_uvloop])
def test_reading_client_receives_reply_larger_than_unread_limit(
    run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None],
) -> None:
    async def work() -> None:
        async with FakeEnsemble(max_output_buffer_bytes=100_000) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await raw.call(1, Op.CREATE, _create(b"/p"))
            raw.send(2, Op.GET_CHILDREN, PathAndWatch(b"/", True).encode())
            await raw.reply()
            _inject_children(cluster, b"/p", 10_000)
            raw.send(3, Op.GET_CHILDREN, PathAndWatch(b"/p", False).encode())
            await asyncio.sleep(0.1)
            # An event that is queued behind the large reply must not close the connection either.
            other = await RawClient.open(cluster.endpoints[0])
            await other.call(1, Op.CREATE, _create(b"/q"))
            await asyncio.sleep(0.1)
            assert len((await raw.reply())[3]) > 10_000_000
            assert await raw.event() == (4, b"/")

    run(work)


@pytest.mark.integration
@pytest.mark.parametrize("run", [on_asyncio, on_uvloop])
def test_client_is_closed_when_unread_events_exceed_the_limit(
    run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        async with FakeEnsemble(max_output_buffer_bytes=100_000) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            other = await RawClient.open(cluster.endpoints[0])
            await other.call(1, Op.CREATE, _create(b"/p"))
            paths = [b"/" + b"%03d" % number * 66 for number in range(700)]
            for number, path in enumerate(paths):
                await raw.call(number, Op.EXISTS, PathAndWatch(path, True).encode())
            _inject_children(cluster, b"/p", 10_000)
            raw.writer.transport.pause_reading()  # type: ignore[attr-defined]
            raw.send(1, Op.GET_CHILDREN, PathAndWatch(b"/p", False).encode())
            await asyncio.sleep(0.1)
            frontend = cluster.nodes[1].frontend
            for number, path in enumerate(paths):
                assert (await other.call(number, Op.CREATE, _create(path)))[0] == 0
                if number == 300:
                    assert any(c.session == raw.session for c in frontend.connections)
            await asyncio.sleep(0.1)
            assert all(c.session != raw.session for c in frontend.connections)
        assert "bytes of replies" in caplog.text

    run(work)


@pytest.mark.integration
def test_a_client_that_reads_its_events_slowly_is_not_closed() -> None:
    async def work() -> None:
        async with FakeEnsemble(max_output_buffer_bytes=400_000) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            other = await RawClient.open(cluster.endpoints[0])
            (connection,) = (c for c in cluster.nodes[1].frontend.connections if c.session == raw.session)
            # With small socket buffers, the node sees the client's progress in small steps.
            connection.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 << 10)
            raw.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
            path = b"/" + b"p" * 4_000
            await other.call(1, Op.CREATE, _create(path))
            await raw.call(1, Op.ADD_WATCH, PathAndMode(path, 0).encode())
            for number in range(600):
                assert (await other.call(number, Op.SET_DATA, SetData(path, b"").encode()))[0] == 0
                await raw.reader.readexactly(2_000)
            assert connection.is_active() and connection.replies.unsent_bytes > 600_000

    on_uvloop(work)


@pytest.mark.integration
def test_two_thousand_idle_connections_do_not_disturb_a_busy_one() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            # The node accepts none of these before the next await, so their handshake timeouts start together.
            host, port = cluster.endpoints[0].split(":")
            idle = [socket.create_connection((host, int(port))) for _ in range(2_000)]
            raw = await RawClient.open(cluster.endpoints[0])
            for number in range(100):
                assert (await raw.call(number, Op.EXISTS, PathAndWatch(b"/", False).encode()))[0] == 0
            assert cluster.nodes[1].frontend.stats()["connections"] == 2_001
            for connection in idle:
                connection.close()

    on_asyncio(work)


def test_misbehaving_clients_cannot_flood_the_log(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            for _ in range(200):
                raw = await RawClient.dial(cluster.endpoints[0])
                raw.send_bytes(b"\0\0\0\0")
                await asyncio.sleep(0)
            await asyncio.sleep(0.1)

    with caplog.at_level(logging.WARNING):
        on_simulated_loop(work)
    assert 1 <= len(caplog.records) <= 30


def _create(path: bytes, data: bytes | None = b"", flags: int = 0) -> bytes:
    return Create(path, data, flags=flags).encode()


def _create_frame(xid: int, path: bytes) -> bytes:
    frame = REQUEST_HEADER.pack(xid, Op.CREATE) + _create(path)
    return struct.pack(">i", len(frame)) + frame


def _inject_children(cluster: FakeEnsemble, path: bytes, count: int) -> None:
    """Give a znode children with 1,000-byte names directly, which is much faster than creating them."""
    leaf = Znode(NULL, bytes(68), NO_CHILDREN, b"")
    parent = cluster.nodes[1].store.tree.get(path)
    assert parent is not None
    parent.children = {b"%01000d" % number: leaf for number in range(count)}


def test_backlog_behind_a_write_is_processed_in_order_in_bounded_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "MAX_BACKLOG_BYTES", 100)
    parsed: list[int] = []
    parse = connection_module.Connection._parse

    def spy(self: connection_module.Connection, data: bytes) -> None:
        parsed.append(len(data))
        parse(self, data)

    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            raw.cork()
            raw.send_create(1, b"/a", b"x")
            for xid in range(2, 50):
                raw.send_get(xid, b"/a" if xid % 2 else b"/" + b"b" * 150)
            monkeypatch.setattr(connection_module.Connection, "_parse", spy)
            raw.uncork()
            codes = [(await raw.reply())[::2] for _ in range(49)]
            assert codes == [(1, 0), *((xid, 0 if xid % 2 else ErrorCode.NO_NODE) for xid in range(2, 50))]

    asyncio.run(work())
    assert len(parsed) > 20 and max(parsed[1:]) < 200
