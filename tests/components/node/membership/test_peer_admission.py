"""Tests for what a non-member can do on the peer port, using hand-built messages sent to simulated nodes."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from quorate.common.runtime.framing import FrameEncoder
from quorate.net.peer.connection import IDLE_TIMEOUT_S, MAX_HANDSHAKE_FRAME_BYTES, read_frame
from quorate.net.peer.handshake import make_hello
from quorate.net.peer.handshake_messages import ConnectionPurpose, HelloAck, HelloReject, RejectionCode
from quorate.net.peer.listener import MAX_NON_MEMBER_FRAME_BYTES
from quorate.node.replication.messages import Batch, Forward
from quorate.services.zookeeper.store.commands import close_session
from quorate.simulation.harness.cluster import PEER_PORT, SERVICE_GROUP, node_host
from tests.support.node.simulated_cluster import ZooKeeperCluster

NON_MEMBER, UNKNOWN_INCARNATION = 9, "f" * 32


class ProbedCluster(ZooKeeperCluster):
    """A cluster whose node 0 can be dialed by an outside peer that knows only the cluster ID."""

    def __init__(self) -> None:
        super().__init__()
        self.start_all()
        self.wait_for(lambda: self.is_settled(1) or None)
        self.peer_reader: asyncio.StreamReader
        self._writers: list[asyncio.StreamWriter] = []  # Unreferenced streams close.

    def handshake(self, **changes: Any) -> HelloAck | HelloReject:
        local = replace(
            self.nodes[0].local_identity(), node=NON_MEMBER, incarnation=UNKNOWN_INCARNATION, address="10.0.9.9:1"
        )

        async def send_hello() -> HelloAck | HelloReject:
            self.peer_reader, writer = await asyncio.open_connection(node_host(0), PEER_PORT)
            self._writers.append(writer)
            writer.write(FrameEncoder().encode(make_hello(replace(local, **changes), 0, ConnectionPurpose.MESSAGES)))
            return msgspec.msgpack.decode(
                await read_frame(self.peer_reader, MAX_HANDSHAKE_FRAME_BYTES), type=HelloAck | HelloReject
            )

        return self.run(send_hello())

    def is_leaderless(self) -> bool:
        frontend = self.nodes[0].cluster_frontend
        return frontend is not None and frontend.leadership.leader is None


def test_only_members_with_a_known_incarnation_are_admitted() -> None:
    cluster = ProbedCluster()
    other = cluster.nodes[1].local_identity()
    for changes in ({}, {"node": 1}, {"node": 1, "address": other.address}):
        reply = cluster.handshake(**changes)
        assert isinstance(reply, HelloReject) and reply.code is RejectionCode.UNKNOWN
        assert "is not a member of cluster simulated with its current data directory" in reply.reason
    assert isinstance(cluster.handshake(node=1, incarnation=other.incarnation), HelloAck)
    cluster.close()


def test_non_member_is_admitted_only_while_there_is_no_leader() -> None:
    """A node with an outdated membership cannot distinguish a new member from a non-member."""
    cluster = ProbedCluster()
    cluster.kill(1)
    cluster.kill(2)
    cluster.wait_for(lambda: cluster.is_leaderless() or None)
    connected_s = cluster.simulation.now_s
    assert isinstance(cluster.handshake(), HelloAck)
    limits = [connection.decoder.max_frame_bytes for connection in cluster.nodes[0]._listener._connections]
    assert limits == [MAX_NON_MEMBER_FRAME_BYTES]
    assert NON_MEMBER in cluster.nodes[0]._admission.addresses()
    for node in (1, 2):
        cluster.start(node)
    cluster.wait_for(lambda: (cluster.is_settled(1) and not cluster.is_leaderless()) or None)

    with pytest.raises(ConnectionResetError):
        cluster.run(cluster.peer_reader.read())
    assert cluster.simulation.now_s - connected_s < IDLE_TIMEOUT_S, (
        "the connection must not have been closed by the idle timeout"
    )
    assert NON_MEMBER not in cluster.nodes[0]._admission.addresses()
    cluster.close()


@pytest.mark.integration
def test_writes_forwarded_by_a_non_member_are_ignored() -> None:
    cluster = ProbedCluster()
    leader = cluster.wait_for_leader()
    group = cluster.group(leader)
    assert group is not None
    term = group.leadership.term

    def last_index_after_forward(sender: int) -> int:
        forward = Forward(term, Batch(sender, 1, 1, [close_session(1, 1)]))
        cluster.run(deliver(sender, forward))
        cluster.pass_time(1.0)
        assert group is not None
        return group.replica.status().last_index

    async def deliver(sender: int, forward: Forward) -> None:
        cluster.nodes[leader].on_messages(sender, [(SERVICE_GROUP, forward)])

    cluster.pass_time(3)  # The leader publishes /zookeeper/config.
    before = group.replica.status().last_index
    assert last_index_after_forward(NON_MEMBER) == before
    assert last_index_after_forward((leader + 1) % 3) == before + 1
    cluster.close()


def test_resynced_leader_is_admitted_again_until_its_incarnation_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stale node that follows the leader over one connection needs the other one to acknowledge its entries."""
    cluster = ProbedCluster()
    admission = cluster.nodes[0]._admission
    for leader, incarnation, expected in [
        (None, UNKNOWN_INCARNATION, HelloAck),
        (1, UNKNOWN_INCARNATION, HelloAck),
        (1, "e" * 32, HelloReject),
        (2, UNKNOWN_INCARNATION, HelloReject),
    ]:
        monkeypatch.setattr(admission, "_cluster_leader", lambda leader=leader: leader)
        assert isinstance(cluster.handshake(node=1, incarnation=incarnation), expected)
    cluster.close()
