"""Tests for session handling in the ZooKeeper frontend: opening, resuming, moving, keep-alives and expiry."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import pack_buffer
from quorate.net.wire.zookeeper.protocol import PING_XID, ConnectRequest, Create, Op, PathAndWatch
from quorate.services.api import RejectReason
from quorate.services.zookeeper.server.connection import ConnectionState
from tests.support.zookeeper.frontend_cluster import SETTINGS, FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient

EXISTS_ROOT = PathAndWatch(b"/", False).encode()
MARGIN_MS = 400
LONG_MARGIN_MS = 6_000


async def ping(raw: RawClient) -> None:
    raw.send(PING_XID, Op.PING)
    xid, _, code, record = await raw.reply()
    assert (xid, code, record) == (PING_XID, 0, b"")


@pytest.mark.parametrize(
    ("requested_ms", "granted_ms"),
    [(1, SETTINGS.min_session_timeout_ms), (5_000, 5_000), (10**9, SETTINGS.max_session_timeout_ms)],
)
def test_the_timeout_is_negotiated(requested_ms: int, granted_ms: int) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0], requested_ms)
            assert raw.timeout_ms == granted_ms
            assert raw.session > 0
            assert len(raw.password) == 16
            assert raw.password != bytes(16)

    on_simulated_loop(work)


def test_session_that_reconnects_while_queued_for_expiry_keeps_its_timeout() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            node = cluster.nodes[1]
            node.frontend.expiry.max_expiries_per_tick = 1
            clients = [await RawClient.open(cluster.endpoints[0], 6_000) for _ in range(10)]
            last = max(clients, key=lambda raw: raw.session)
            node.frontend.expire(list(node.store.sessions))
            resumed = await RawClient.open(cluster.endpoints[0], 6_000, last.session, last.password)
            assert resumed.timeout_ms == 6_000
            await asyncio.sleep(5)
            assert list(node.store.sessions) == [last.session]
            await asyncio.sleep(2)
            assert not node.store.sessions

    on_simulated_loop(work)


def test_session_moves_to_another_node_with_its_password() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            first = await RawClient.open(cluster.endpoints[0])
            await first.call(1, Op.CREATE, Create(b"/e", b"", flags=1).encode())
            second = await RawClient.open(cluster.endpoints[1], 20_000, first.session, first.password)
            assert (second.session, second.password, second.timeout_ms) == (first.session, first.password, 20_000)
            assert (await second.call(1, Op.EXISTS, PathAndWatch(b"/e", False).encode()))[0] == 0
            # The former owner rejects the next request and closes the connection.
            first.send(2, Op.EXISTS, EXISTS_ROOT)
            # The reply has no zxid. Otherwise, the client would request only later events from its next server.
            assert await first.reply() == (2, 0, ErrorCode.SESSION_MOVED, b"")
            assert await first.is_closed()
            assert (await second.call(2, Op.EXISTS, EXISTS_ROOT))[0] == 0

    on_simulated_loop(work)


def test_reconnecting_to_the_same_node_closes_the_old_connection() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            first = await RawClient.open(cluster.endpoints[0])
            second = await RawClient.open(cluster.endpoints[0], 10_000, first.session, first.password)
            assert second.session == first.session
            # The old connection is closed even if it sends no request.
            assert await first.is_closed(within_seconds=10)
            assert (await second.call(2, Op.EXISTS, EXISTS_ROOT))[0] == 0

    on_simulated_loop(work)


def test_delayed_attach_does_not_take_the_session_from_a_later_connection() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            first = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            abandoned = await RawClient.dial(cluster.endpoints[1])
            abandoned.send_frame(ConnectRequest(0, 10_000, first.session, first.password).encode())
            await asyncio.sleep(0.1)
            abandoned.close()
            with cluster.pending_delayed():
                cluster.release()
                current = await RawClient.open(cluster.endpoints[0], 10_000, first.session, first.password)
            cluster.release()
            await asyncio.sleep(0.1)
            assert (await current.call(1, Op.CREATE, Create(b"/a", b"").encode()))[0] == 0

    on_simulated_loop(work)


def test_long_delayed_attach_is_not_repeated_on_a_connection_that_only_seems_open() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            first = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            abandoned = await RawClient.dial(cluster.endpoints[1])
            abandoned.send_frame(ConnectRequest(0, 10_000, first.session, first.password).encode())
            await asyncio.sleep(1.5)  # The client gives up, but a partition hides that from the node.
            with cluster.pending_delayed():
                cluster.release()
                current = await RawClient.open(cluster.endpoints[0], 10_000, first.session, first.password)
            cluster.release()
            await asyncio.sleep(0.1)
            assert (await current.call(1, Op.CREATE, Create(b"/a", b"").encode()))[0] == 0
            assert await abandoned.is_closed(1)

    on_simulated_loop(work)


def test_attach_that_waited_long_for_a_read_index_does_not_take_the_session() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            first = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            abandoned = await RawClient.dial(cluster.endpoints[1])
            seen_zxid = cluster.nodes[1].store.zxid + 1  # The node is behind the client.
            abandoned.send_frame(ConnectRequest(seen_zxid, 10_000, first.session, first.password).encode())
            await asyncio.sleep(1.5)  # The client gives up, but a partition hides that from the node.
            delayed, cluster.pending_read_indexes = cluster.pending_read_indexes, []
            assert delayed
            cluster.release()
            current = await RawClient.open(cluster.endpoints[0], 10_000, first.session, first.password)
            cluster.pending_read_indexes += delayed
            cluster.release()
            await asyncio.sleep(0.1)
            assert (await current.call(1, Op.CREATE, Create(b"/a", b"").encode()))[0] == 0
            assert await abandoned.is_closed(1)

    on_simulated_loop(work)


def test_attach_is_repeated_if_the_node_had_an_outdated_epoch() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            first = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            abandoned = await RawClient.dial(cluster.endpoints[0])
            abandoned.send_frame(ConnectRequest(0, 10_000, first.session, first.password).encode())
            await asyncio.sleep(0.1)
            abandoned.close()
            asyncio.get_running_loop().call_later(0.1, cluster.release)
            current = await RawClient.open(cluster.endpoints[1], 10_000, first.session, first.password)
            assert (await current.call(1, Op.CREATE, Create(b"/a", b"").encode()))[0] == 0

    on_simulated_loop(work)


def test_store_rejects_in_flight_writes_after_session_moves() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            first = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            second = await RawClient.dial(cluster.endpoints[1])
            second.send_frame(ConnectRequest(0, 10_000, first.session, first.password).encode())
            await asyncio.sleep(0.1)
            first.send_create(1, b"/late")
            await asyncio.sleep(0.1)
            cluster.release()
            assert (await first.reply())[:3] == (1, 0, ErrorCode.SESSION_MOVED)
            assert cluster.nodes[1].store.tree.get(b"/late") is None

    on_simulated_loop(work)


@pytest.mark.parametrize("outcome", ["applied", "refused"])
def test_former_owner_replies_to_in_flight_writes_before_rejecting_later_requests(outcome: str) -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            first = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            first.send_create(1, b"/late")
            await asyncio.sleep(0.1)
            with cluster.pending_delayed():
                second = await RawClient.dial(cluster.endpoints[1])
                second.send_frame(ConnectRequest(0, 10_000, first.session, first.password).encode())
                await asyncio.sleep(0.1)
                cluster.release()
                assert len(await second.frame()) == 37
                first.send(2, Op.EXISTS, EXISTS_ROOT)
                assert await first.is_silent()
            if outcome == "applied":
                cluster.release()
            else:
                cluster.reject_pending(RejectReason.DISK_FULL)
            replies = [(await first.reply())[:3] for _ in range(2)]
            assert replies == [
                (1, 0, ErrorCode.SESSION_MOVED if outcome == "applied" else ErrorCode.SYSTEM_ERROR),
                (2, 0, ErrorCode.SESSION_MOVED),
            ]
            assert await first.is_closed()

    on_simulated_loop(work)


@pytest.mark.parametrize("wrong", ["password", "session"])
def test_wrong_password_or_session_id_is_reported_as_expired(wrong: str) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            first = await RawClient.open(cluster.endpoints[0])
            session = first.session + (wrong == "session")
            password = b"x" * 16 if wrong == "password" else first.password
            other = await RawClient.open(cluster.endpoints[0], 10_000, session, password)
            assert (other.session, other.timeout_ms, other.password) == (0, 0, bytes(16))
            assert await other.is_closed()
            assert (await first.call(1, Op.EXISTS, EXISTS_ROOT))[0] == 0

    on_simulated_loop(work)


def test_client_with_newer_zxid_than_the_node_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.dial(cluster.endpoints[0])
            raw.send_frame(ConnectRequest(0x1234, 10_000, 0, bytes(16)).encode())
            assert await raw.is_closed()
        assert "has seen zxid 0x1234, our last zxid is 0x0" in caplog.text

    on_simulated_loop(work)


def test_client_with_unapplied_zxid_is_admitted_after_read_index() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            writer = await RawClient.open(cluster.endpoints[0])
            cluster.hold()
            writer.send_create(1, b"/a")
            await asyncio.sleep(0.1)
            late = await RawClient.dial(cluster.endpoints[0])
            late.send_frame(ConnectRequest(2, 10_000, 0, bytes(16)).encode())
            assert await late.is_silent()
            cluster.release()
            assert len(await late.frame()) == 37

    on_simulated_loop(work)


def test_close_session_replies_deletes_ephemerals_and_disconnects() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            raw.cork()
            raw.send_create(1, b"/e", flags=1)
            raw.send(2, Op.CLOSE_SESSION)
            raw.send_get(3, b"/")
            raw.uncork()
            assert [(await raw.reply())[0] for _ in range(2)] == [1, 2]
            assert await raw.is_closed()
            assert cluster.nodes[2].store.tree.get(b"/e") is None
            assert not cluster.nodes[2].store.sessions

    on_simulated_loop(work)


@pytest.mark.parametrize("node", [0, 1])
def test_idle_session_expires_after_timeout_and_is_disconnected(node: int) -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[node], 2_000)
            await raw.call(1, Op.CREATE, Create(b"/e", b"", flags=1).encode())
            started = cluster.loop.time()
            assert await raw.is_closed()
            assert 1.9 < cluster.loop.time() - started < 2.3
            assert cluster.nodes[1].store.tree.get(b"/e") is None

    on_simulated_loop(work)


@pytest.mark.parametrize("node", [0, 1])
def test_pings_and_other_requests_keep_session_alive(node: int) -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            pinging = await RawClient.open(cluster.endpoints[node], 2_000)
            reading = await RawClient.open(cluster.endpoints[node], 2_000)
            for _ in range(10):
                await asyncio.sleep(1)
                await ping(pinging)
                assert (await reading.call(1, Op.EXISTS, EXISTS_ROOT))[0] == 0
            assert len(cluster.nodes[1].store.sessions) == 2

    on_simulated_loop(work)


@pytest.mark.parametrize("node", [0, 1])
@pytest.mark.parametrize("margin_ms", [MARGIN_MS, LONG_MARGIN_MS])
def test_ping_gets_no_reply_while_leader_has_no_quorum(node: int, margin_ms: int) -> None:
    async def work() -> None:
        async with FakeEnsemble(2, lease_margin_ms=margin_ms) as cluster:
            raw = await RawClient.open(cluster.endpoints[node], 10_000)
            cluster.contact_age_ms = margin_ms + 1
            raw.send(PING_XID, Op.PING)
            assert await raw.is_silent(2)
            cluster.contact_age_ms = margin_ms
            assert (await raw.reply())[0] == PING_XID
            assert await raw.is_silent()

    on_simulated_loop(work)


def test_ping_reply_does_not_wait_for_the_next_tick() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 10_000)
            for _ in range(20):
                started = cluster.loop.time()
                await ping(raw)
                assert cluster.loop.time() - started < 0.01

    on_simulated_loop(work)


def test_lost_keep_alive_message_is_resent_to_leader() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 10_000)
            cluster.isolated.add(2)
            raw.send(PING_XID, Op.PING)
            assert await raw.is_silent(1)
            cluster.isolated.clear()
            assert (await raw.reply())[0] == PING_XID

    on_simulated_loop(work)


def test_node_disconnects_clients_when_no_leader_confirms_their_sessions(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 4_000)
            cluster.isolated.add(2)
            for _ in range(6):
                assert (await raw.call(1, Op.EXISTS, EXISTS_ROOT))[0] == 0
                await asyncio.sleep(0.5)
            cluster.hold()  # so that it is not the leader's expiry that closes the connection
            raw.send(2, Op.EXISTS, EXISTS_ROOT)
            assert await raw.is_closed()
        assert "no leader has confirmed their sessions" in caplog.text

    on_simulated_loop(work)


@pytest.mark.integration
def test_new_client_is_not_disconnected_for_earlier_unconfirmed_keep_alives() -> None:
    """The previous client disconnected while its node awaited a confirmation, as happens when the leader fails."""

    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            for _ in range(20):
                first = await RawClient.open(cluster.endpoints[1], 1_000)
                cluster.isolated.add(2)
                first.send(PING_XID, Op.PING)
                await asyncio.sleep(0.06)
                first.close()
                await asyncio.sleep(3)
                cluster.isolated.clear()
                late = await RawClient.open(cluster.endpoints[1], 1_000)
                await asyncio.sleep(0.09)
                await ping(late)
                late.close()
                await asyncio.sleep(0.01)

    on_simulated_loop(work)


def test_ping_gets_no_reply_after_expiry_is_proposed() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 2_000)
            cluster.hold()
            await asyncio.sleep(2.2)
            raw.send(PING_XID, Op.PING)
            assert await raw.is_silent(1)
            cluster.release()
            assert await raw.is_closed()

    on_simulated_loop(work)


def test_attach_logged_before_expiry_keeps_session_alive() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 2_000)
            await asyncio.sleep(1.9)
            cluster.hold()
            resumed = await RawClient.dial(cluster.endpoints[0])
            resumed.send_frame(ConnectRequest(0, 2_000, raw.session, raw.password).encode())
            await asyncio.sleep(1)
            cluster.release()
            assert len(await resumed.frame()) == 37
            await ping(resumed)
            await asyncio.sleep(1.5)
            await ping(resumed)
            assert raw.session in cluster.nodes[1].store.sessions

    on_simulated_loop(work)


def test_attach_keeps_session_that_times_out_in_the_same_loop_iteration() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            frontend = cluster.nodes[1].frontend
            raw = await RawClient.open(cluster.endpoints[0], 2_000)
            resumed = await RawClient.dial(cluster.endpoints[0])
            await asyncio.sleep(2)
            assert raw.session in cluster.nodes[1].store.sessions
            (attaching,) = [
                connection for connection in frontend.connections if connection.state is ConnectionState.HANDSHAKE
            ]
            request = ConnectRequest(0, 2_000, raw.session, raw.password).encode()
            attaching.data_received(pack_buffer(request))
            frontend.tick(frontend.group.now_ms() + 75)
            assert len(await resumed.frame()) == 37
            await ping(resumed)

    on_simulated_loop(work)


def test_expiry_with_unknown_outcome_is_proposed_again() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 2_000)
            cluster.hold()
            await asyncio.sleep(2.2)
            cluster.lose_pending()
            cluster.release()
            raw.send(PING_XID, Op.PING)
            assert await raw.is_silent(0.5)
            assert await raw.is_closed()

    on_simulated_loop(work)


@pytest.mark.parametrize("margin_ms", [MARGIN_MS, LONG_MARGIN_MS])
def test_new_leader_grants_sessions_full_timeout_plus_margin(margin_ms: int) -> None:
    async def work() -> None:
        async with FakeEnsemble(2, lease_margin_ms=margin_ms) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 2_000)
            await asyncio.sleep(1.9)
            cluster.set_leader(2)
            started = cluster.loop.time()
            assert await raw.is_closed(within_seconds=20)
            expected_s = 2.0 + margin_ms / 1000
            assert expected_s <= cluster.loop.time() - started < expected_s + 0.2

    on_simulated_loop(work)


def test_new_leader_confirms_no_session_before_applying_earlier_entries() -> None:
    """An expiry may be committed but not yet applied, so a ping reply would wrongly confirm the session."""

    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 2_000)
            cluster.hold()
            cluster.expire(raw.session)
            cluster.set_leader(2)
            raw.send(PING_XID, Op.PING)
            assert await raw.is_silent(1)
            cluster.release()
            assert await raw.is_closed()
            assert raw.session not in cluster.nodes[2].store.sessions

    on_simulated_loop(work)


def test_pending_expiry_is_dropped_on_leadership_transfer() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 2_000)
            cluster.hold()
            await asyncio.sleep(2.2)
            cluster.transfer_leadership(2)
            cluster.release()
            await ping(raw)
            await asyncio.sleep(1)
            await ping(raw)

    on_simulated_loop(work)


def test_leader_tracks_timeouts_of_sessions_restored_from_snapshot() -> None:
    async def work() -> None:
        async with FakeEnsemble(2, lease_margin_ms=MARGIN_MS) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 2_000)
            await asyncio.sleep(1.9)
            # Simulate a snapshot that contains a session that no frontend has seen.
            sessions = cluster.nodes[1].store.sessions
            unknown_session = msgspec.structs.replace(sessions[raw.session], session_id=0x77)
            for node in cluster.nodes.values():
                node.store.sessions[unknown_session.session_id] = unknown_session
            cluster.nodes[1].frontend.on_restored()
            restored_at = cluster.loop.time()
            while sessions:
                await asyncio.sleep(0.01)
                assert cluster.loop.time() - restored_at < 5
            assert 2.0 + MARGIN_MS / 1000 <= cluster.loop.time() - restored_at < 2.6

    on_simulated_loop(work)


def test_sessions_do_not_expire_without_a_leader() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            await RawClient.open(cluster.endpoints[1], 1_000)
            cluster.set_leader(None)
            await asyncio.sleep(30)
            assert len(cluster.nodes[1].store.sessions) == 1

    on_simulated_loop(work)


@pytest.mark.parametrize("stall_s", [0.3, 0.95, 5])
def test_leader_stall_does_not_expire_sessions(stall_s: float) -> None:
    async def work() -> None:
        async with FakeEnsemble(1) as cluster:
            raw = await RawClient.open(cluster.endpoints[0], 1_000)
            # The client is idle for most of its timeout, and then the process stalls.
            await asyncio.sleep(0.9)
            # Data that the client sends during the stall stays in the socket, and the tick runs first afterwards.
            await cluster.stall(stall_s)
            await ping(raw)

    on_simulated_loop(work)


def test_leader_with_constantly_late_ticks_still_expires_sessions() -> None:
    async def work() -> None:
        async with FakeEnsemble(1) as cluster:
            await RawClient.open(cluster.endpoints[0], 1_000)
            for _ in range(30):
                await cluster.stall(0.15)
            assert not cluster.nodes[1].store.sessions

    on_simulated_loop(work)


def test_lost_session_creation_closes_the_connection() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            cluster.hold()
            raw = await RawClient.dial(cluster.endpoints[0])
            raw.send_frame(ConnectRequest(0, 10_000, 0, bytes(16)).encode())
            await asyncio.sleep(0.1)
            cluster.lose_pending()
            assert await raw.is_closed()

    on_simulated_loop(work)


def test_requests_pipelined_behind_handshake_are_served_after_it() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.dial(cluster.endpoints[0])
            raw.cork()
            raw.send_frame(ConnectRequest(0, 10_000, 0, bytes(16)).encode())
            raw.send_create(1, b"/a")
            raw.send(2, Op.SYNC, pack_buffer(b"/"))
            raw.uncork()
            assert len(await raw.frame()) == 37
            assert [(await raw.reply())[0] for _ in range(2)] == [1, 2]

    on_simulated_loop(work)


def test_snapshot_restore_closes_all_connections() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            cluster.nodes[1].frontend.on_restored()
            assert await raw.is_closed()
            resumed = await RawClient.open(cluster.endpoints[0], 10_000, raw.session, raw.password)
            assert resumed.session == raw.session

    on_simulated_loop(work)


def test_stopping_frontend_flushes_replies_and_disconnects() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            raw.cork()
            for number in range(100):
                raw.send_get(number, b"/")
            raw.uncork()
            await asyncio.sleep(0.01)
            await cluster.nodes[1].frontend.stop()
            assert [(await raw.reply())[0] for _ in range(100)] == list(range(100))
            assert await raw.is_closed()

    on_simulated_loop(work)
