"""What a node that is no member can do at the port for peers, said by hand to whole nodes: simulated."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from quorate.net.framing import FrameEncoder
from quorate.net.peer.connection import HANDSHAKE_FRAME_BYTES, SILENCE_LIMIT_S, read_frame
from quorate.net.peer.handshake import greet
from quorate.net.peer.handshake_messages import Purpose, RefusalCode, Unwelcome, Welcome
from quorate.net.peer.listener import STRANGERS_FRAME_BYTES
from quorate.node.replication.messages import Batch, Forward
from quorate.simulation.harness.cluster import PEER_PORT, SERVICE_GROUP, host_of
from tests.support.node.simulated_cluster import WholeNodes

STRANGER, FOLDER = 9, "f" * 32


class Visited(WholeNodes):
    """Somebody with the cluster's id, and nothing else of it, comes to node 0."""

    def __init__(self) -> None:
        super().__init__()
        self.start_all()
        self.wait_for(lambda: self.settled(1) or None)
        self.visitor: asyncio.StreamReader

    def visit(self, **changes: Any) -> Welcome | Unwelcome:
        local = replace(self.nodes[0].local_identity(), node=STRANGER, incarnation=FOLDER, address="10.0.9.9:1")

        async def knock() -> Welcome | Unwelcome:
            self.visitor, writer = await asyncio.open_connection(host_of(0), PEER_PORT)
            writer.write(FrameEncoder().encode(greet(replace(local, **changes), 0, Purpose.MESSAGES)))
            return msgspec.msgpack.decode(
                await read_frame(self.visitor, HANDSHAKE_FRAME_BYTES), type=Welcome | Unwelcome
            )

        return self.run(knock())

    def leaderless(self) -> bool:
        door = self.nodes[0].cluster_door
        return door is not None and door.leadership.leader is None


def test_only_members_with_their_folders_are_let_in() -> None:
    cluster = Visited()
    other = cluster.nodes[1].local_identity()
    for changes in ({}, {"node": 1}, {"node": 1, "address": other.address}):
        answer = cluster.visit(**changes)
        assert isinstance(answer, Unwelcome) and answer.code is RefusalCode.UNKNOWN
        assert "is no member of cluster simulated with the data folder that it has" in answer.reason
    assert isinstance(cluster.visit(node=1, incarnation=other.incarnation), Welcome)
    cluster.close()


def test_who_may_bring_news_is_sent_away_once_there_is_a_leader() -> None:
    """A node that has slept cannot tell a new member from a stranger."""
    cluster = Visited()
    cluster.kill(1)
    cluster.kill(2)
    cluster.wait_for(lambda: cluster.leaderless() or None)
    came_s = cluster.simulation.now_s
    assert isinstance(cluster.visit(), Welcome)
    limits = [connection.decoder.max_frame_bytes for connection in cluster.nodes[0]._listener._open]
    assert limits == [STRANGERS_FRAME_BYTES]
    assert STRANGER in cluster.nodes[0]._roster.addresses()
    for node in (1, 2):
        cluster.start(node)
    cluster.wait_for(lambda: (cluster.settled(1) and not cluster.leaderless()) or None)

    with pytest.raises(ConnectionResetError):
        cluster.run(cluster.visitor.read())
    assert cluster.simulation.now_s - came_s < SILENCE_LIMIT_S, "not for its silence"
    assert STRANGER not in cluster.nodes[0]._roster.addresses()
    cluster.close()


def test_who_is_no_member_writes_nothing() -> None:
    cluster = Visited()
    leader = cluster.wait_for_leader()
    group = cluster.group(leader)
    assert group is not None
    generation = group.leadership.generation

    def last_position_after(sender: int) -> int:
        forward = Forward(generation, Batch(sender, 1, 1, [b"whatever"]))
        cluster.run(hand_up(sender, forward))
        cluster.pass_time(1.0)
        assert group is not None
        return group.replica.status().last_position

    async def hand_up(sender: int, forward: Forward) -> None:
        cluster.nodes[leader].received(sender, [(SERVICE_GROUP, forward)])

    before = group.replica.status().last_position
    assert last_position_after(STRANGER) == before
    assert last_position_after((leader + 1) % 3) == before + 1
    cluster.close()
