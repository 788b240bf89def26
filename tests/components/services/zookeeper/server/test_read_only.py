"""Tests for ZooKeeper's read-only mode. Time is simulated."""

from __future__ import annotations

import asyncio
import struct

import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import PING_XID, ConnectRequest, Create, Op, PathAndWatch
from quorate.services.api import RejectReason
from quorate.services.membership.commands import Add
from tests.support.marks import integration
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient, data_of, send_command

NEW_SESSION = ConnectRequest(0, 4_000, 0, bytes(16), read_only=True)


async def lose_quorum(cluster: FakeEnsemble, seconds: float = 4) -> RawClient:
    """Create the ephemeral znode `/lock`, disconnect its owner and remove the leader. Return the owner."""
    owner = await RawClient.open(cluster.endpoints[0])
    await owner.call(1, Op.CREATE, Create(b"/lock", b"held", flags=1).encode())
    owner.close()
    await asyncio.sleep(0.2)
    cluster.set_leader(None)
    cluster.hold()
    await asyncio.sleep(seconds)
    return owner


def regain_quorum(cluster: FakeEnsemble) -> None:
    cluster.set_leader(1)
    cluster.release()


async def connect(cluster: FakeEnsemble, request: ConnectRequest = NEW_SESSION) -> RawClient:
    raw = await RawClient.dial(cluster.endpoints[0])
    response = await raw.handshake(request)
    assert response.read_only and response.session_id and response.timeout_ms == request.timeout_ms
    return raw


async def is_refused(cluster: FakeEnsemble, request: ConnectRequest) -> bool:
    """Return whether the connection is closed without a response, once queued commands are rejected."""
    raw = await RawClient.dial(cluster.endpoints[0])
    raw.send_frame(request.encode())
    await asyncio.sleep(0.1)
    cluster.reject_pending(RejectReason.NO_LEADER)
    try:
        await raw.frame()
    except asyncio.IncompleteReadError, ConnectionResetError:
        return True
    return False


@pytest.mark.parametrize(("leaderless_s", "max_wait_s"), [(1.9, 1.5), (4, 0.1)], ids=["before", "after"])
def test_connect_does_not_wait_in_read_only_mode(leaderless_s: float, max_wait_s: float) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            owner = await lose_quorum(cluster, leaderless_s)
            raw = await RawClient.dial(cluster.endpoints[0])
            raw.send_frame(ConnectRequest(0, 10_000, owner.session, owner.password).encode())
            assert await raw.is_closed(max_wait_s)

    on_simulated_loop(work)


def test_local_session_reads_and_pings_but_never_reaches_the_group() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            await lose_quorum(cluster)
            node = cluster.nodes[1]
            submissions = len(node.group.submissions)
            raw = await connect(cluster)
            for op in (1, 2, 5, 7, 9, 13, 14, 15, 16, 19, 20, 21):
                assert await raw.call(1, op, Create(b"/new", b"").encode()) == (ErrorCode.NOT_READ_ONLY, b"")
            _, record = await raw.call(2, Op.GET_DATA, PathAndWatch(b"/lock", True).encode())
            assert data_of(record) == b"held"
            assert await raw.call(PING_XID, Op.PING) == (0, b"")
            assert not node.frontend.context.keepalives.has_pending()
            assert await send_command(node.endpoint, b"isro") == "ro"
            assert "Mode: read-only" in await send_command(node.endpoint, b"srvr")
            assert "zk_local_sessions\t1\n" in await send_command(node.endpoint, b"mntr")
            assert await raw.call(3, Op.CLOSE_SESSION) == (0, b"")
            assert await raw.is_closed(1)
            assert len(node.group.submissions) == submissions

    on_simulated_loop(work)


def test_replicated_session_is_refused_without_expiry_and_resumes_later() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            owner = await lose_quorum(cluster)
            request = ConnectRequest(0, 10_000, owner.session, owner.password, read_only=True)
            assert await is_refused(cluster, request)
            regain_quorum(cluster)
            response = await (await RawClient.dial(cluster.endpoints[0])).handshake(request)
            assert (response.session_id, response.read_only) == (owner.session, False)

    on_simulated_loop(work)


def test_local_session_with_the_id_of_a_replicated_one_does_not_act_for_it() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            owner = await lose_quorum(cluster)
            password = (await connect(cluster)).password
            raw = await connect(cluster, ConnectRequest(0, 4_000, owner.session, password, read_only=True))
            await raw.call(PING_XID, Op.PING)
            assert not cluster.nodes[1].frontend.context.keepalives.has_pending()
            assert await raw.call(1, Op.GET_EPHEMERALS, bytes(4)) == (0, bytes(4))

    on_simulated_loop(work)


def test_clients_without_the_flag_or_with_a_later_zxid_are_refused() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            await lose_quorum(cluster)
            zxid = cluster.nodes[1].store.zxid
            assert await is_refused(cluster, ConnectRequest(0, 4_000, 0, bytes(16)))
            assert await is_refused(cluster, ConnectRequest(zxid + 1, 4_000, 0, bytes(16), read_only=True))
            await connect(cluster, ConnectRequest(zxid, 4_000, 0, bytes(16), read_only=True))

    on_simulated_loop(work)


def test_short_elections_do_not_start_the_mode() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            await lose_quorum(cluster, 0)
            for _ in range(4):
                await asyncio.sleep(1.5)
                assert await is_refused(cluster, NEW_SESSION)
                cluster.set_leader(1)
                cluster.set_leader(None)

    on_simulated_loop(work)


def test_empty_store_is_not_served() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            await lose_quorum(cluster, 0)
            cluster.nodes[1].store.zxid = 0
            await asyncio.sleep(4)
            assert await is_refused(cluster, NEW_SESSION)

    on_simulated_loop(work)


def test_local_session_resumes_until_the_quorum_returns() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            await lose_quorum(cluster)
            first = await connect(cluster)
            first.close()
            request = ConnectRequest(0, 4_000, first.session, first.password, read_only=True)
            second = await connect(cluster, request)
            assert second.session == first.session
            regain_quorum(cluster)
            assert await second.is_closed(0.1)
            submissions = len(cluster.nodes[1].group.submissions)
            response = await (await RawClient.dial(cluster.endpoints[0])).handshake(request)
            assert response.timeout_ms == 0
            assert len(cluster.nodes[1].group.submissions) == submissions

    on_simulated_loop(work)


def test_local_sessions_are_limited_and_time_out_without_pings() -> None:
    async def work() -> None:
        async with FakeEnsemble(max_connections=2) as cluster:
            await lose_quorum(cluster)
            silent, pinging = await connect(cluster), await connect(cluster)
            assert await is_refused(cluster, NEW_SESSION)
            for _ in range(12):
                await asyncio.sleep(1)
                await pinging.call(PING_XID, Op.PING)
            assert await silent.is_closed(0.1)
            assert cluster.nodes[1].frontend.read_only.session_count() == 1

    on_simulated_loop(work)


def test_resetting_connection_statistics_does_not_hide_pings() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            await lose_quorum(cluster)
            raw = await connect(cluster)
            for _ in range(8):
                await asyncio.sleep(1)
                assert await raw.call(PING_XID, Op.PING) == (0, b"")
                await send_command(cluster.endpoints[0], b"crst")

    on_simulated_loop(work)


def test_open_connections_close_when_the_mode_starts_and_keep_their_sessions() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.dial(cluster.endpoints[0])
            await raw.handshake(ConnectRequest(0, 40_000, 0, bytes(16), read_only=True))
            await lose_quorum(cluster, 0)
            assert not await raw.is_closed(1.5)
            assert await raw.is_closed(2)
            regain_quorum(cluster)
            request = ConnectRequest(0, 40_000, raw.session, raw.password, read_only=True)
            response = await (await RawClient.dial(cluster.endpoints[0])).handshake(request)
            assert response.session_id == raw.session

    on_simulated_loop(work)


# --- complete nodes ---------------------------------------------------------------------------------------

each_protocol = pytest.mark.parametrize("protocol", ["zab", *integration("raft", "paxos")])


async def create_znodes(*paths: bytes) -> None:
    raw = await RawClient.open(endpoint_of(0))
    for path in paths:
        assert (await raw.call(1, Op.CREATE, Create(path, b"value").encode()))[0] == 0
    await raw.call(2, Op.CLOSE_SESSION)


async def check_read(node: int, path: bytes, *, is_read_only: bool = True) -> None:
    raw = await RawClient.dial(endpoint_of(node))
    assert (await raw.handshake(NEW_SESSION)).read_only is is_read_only
    code, record = await raw.call(1, Op.GET_DATA, PathAndWatch(path, False).encode())
    assert code == 0 and data_of(record) == b"value"


@pytest.mark.integration
@each_protocol
def test_session_stays_on_another_node_when_the_node_that_refused_it_finds_the_leader(protocol: str) -> None:
    cluster = ZooKeeperCluster(protocol=protocol)
    leader = cluster.start_all()
    isolated, other = (node for node in range(3) if node != leader)
    first = cluster.run(RawClient.open(endpoint_of(isolated)))

    async def resume() -> RawClient:
        refused = await RawClient.dial(endpoint_of(isolated))
        refused.send_frame(ConnectRequest(0, 10_000, first.session, first.password).encode())
        assert await refused.is_closed(2)
        return await RawClient.open(endpoint_of(other), 10_000, first.session, first.password)

    for peer in (leader, other):
        cluster.partition(isolated, peer)
    cluster.pass_time(2)  # The node has forgotten its leader, and is about to enter read-only mode.
    current = cluster.run(resume())
    for peer in (leader, other):
        cluster.heal(isolated, peer)
    cluster.pass_time(4)
    assert cluster.run(current.call(1, Op.CREATE, Create(b"/a", b"").encode()))[0] == 0
    cluster.close()


@pytest.mark.integration
@each_protocol
def test_learner_that_still_reaches_the_former_leader_serves_reads_until_the_quorum_returns(protocol: str) -> None:
    cluster = ZooKeeperCluster(spares=1, protocol=protocol)
    cluster.start_all()
    cluster.start(3)
    cluster.change_membership(Add(0, 3, cluster.peer_address(3)))
    links = [(node, peer) for node in range(3) for peer in range(node)]
    cluster.run(create_znodes(b"/a"))
    cluster.pass_time(5)  # The idle group falls asleep.
    for link in links:
        cluster.partition(*link)
    cluster.pass_time(5)
    for node in range(4):
        cluster.run(check_read(node, b"/a"))
    for link in links:
        cluster.heal(*link)
    cluster.pass_time(10)
    for node in range(4):
        cluster.run(check_read(node, b"/a", is_read_only=False))
    cluster.close()


@pytest.mark.integration
@each_protocol
@pytest.mark.parametrize("outage", ["idle", "busy", "shutdown"])
def test_node_that_restarts_alone_serves_the_entries_that_it_had_applied(protocol: str, outage: str) -> None:
    cluster = ZooKeeperCluster(protocol=protocol)
    cluster.start_all()
    cluster.pass_time(3)  # The leader publishes /zookeeper/config.
    cluster.run(create_znodes(b"/a", b"/b", b"/c"))
    zxid = cluster.stores[0].zxid
    if outage == "idle":
        cluster.pass_time(0.51)
    elif outage == "shutdown":
        cluster.close()
    for node in [*cluster.nodes]:
        cluster.lose_power(node)
    cluster.start(0)
    cluster.pass_time(5)
    cluster.run(check_read(0, b"/a"))
    assert outage == "busy" or cluster.stores[0].zxid == zxid
    cluster.close()


@pytest.mark.integration
@each_protocol
def test_node_that_restarts_alone_does_not_serve_uncommitted_entries(protocol: str) -> None:
    cluster = ZooKeeperCluster(protocol=protocol)
    leader = cluster.start_all()
    raw = cluster.run(RawClient.open(endpoint_of(leader)))
    for peer in {0, 1, 2} - {leader}:
        cluster.partition(leader, peer)

    async def send_write() -> None:
        raw.send_frame(struct.pack(">ii", 1, Op.CREATE) + Create(b"/lost", b"").encode())

    cluster.run(send_write())
    cluster.pass_time(1)
    cluster.lose_power(leader)
    cluster.start(leader)
    cluster.pass_time(5)
    status = cluster.nodes[leader].groups()[0].describe()
    assert 0 < status.applied_index < status.last_index
    assert cluster.stores[leader].tree.get(b"/lost") is None
    for peer in {0, 1, 2} - {leader}:
        cluster.heal(leader, peer)
    cluster.wait_for(lambda: len(cluster.store_digests()) == 1 or None)
    cluster.close()
