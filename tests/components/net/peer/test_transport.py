"""Tests for the peer transport in the simulator: delivery, failure detection, rejection and membership changes."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pytest

from quorate.common.runtime.log_throttle import MAX_CATEGORIES, RejectionLogThrottle
from quorate.net.peer.connection import Direction
from quorate.net.peer.handshake_messages import RejectionCode
from quorate.net.peer.listener import MAX_PENDING_HANDSHAKES
from quorate.simulation.runtime.scheduler import Simulation, UnhandledError
from tests.support.net.fake_peer_admission import incarnation
from tests.support.net.simulated_peers import HOSTS, PORT, PeerEndpoint, start, wait


def test_one_flush_is_one_frame_in_order() -> None:
    simulation = Simulation()
    node0, node1 = start(simulation, 0, lambda: PeerEndpoint(0)), start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 1)
    node0.send(1, "a", "b")
    node0.send(1, "c")
    node1.send(0, "d")
    wait(simulation, 1)
    assert node1.received == [(0, ["a", "b"]), (0, ["c"])]
    assert node0.received == [(1, ["d"])]


def test_killed_peer_is_detected_and_reconnected() -> None:
    simulation = Simulation()
    node0 = start(simulation, 0, lambda: PeerEndpoint(0))
    start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 1)
    simulation.kill(HOSTS[1])
    wait(simulation, 1)
    assert ("lost outgoing", 1) in node0.events
    node0.send(1, "into the void")
    restarted = start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 3)
    node0.send(1, "hello again")
    wait(simulation, 1)
    assert restarted.received == [(0, ["hello again"])]


def test_exception_in_link_task_is_reported() -> None:
    class FaultyEndpoint(PeerEndpoint):
        """Raises an exception when its outgoing connection is lost."""

        def on_disconnected(self, peer: int, direction: Direction) -> None:
            if direction is Direction.OUTGOING:
                raise ZeroDivisionError

    simulation = Simulation()
    start(simulation, 0, lambda: FaultyEndpoint(0))
    start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 1)
    simulation.kill(HOSTS[1])
    with pytest.raises(UnhandledError, match=r"PeerTransport\._on_link_task_done"):
        wait(simulation, 1)


def test_partition_is_detected_by_idle_timeout() -> None:
    simulation = Simulation()
    node0, node1 = start(simulation, 0, lambda: PeerEndpoint(0)), start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 1)
    simulation.network.cut(HOSTS[0], HOSTS[1])
    simulation.network.cut(HOSTS[1], HOSTS[0])
    wait(simulation, 8)
    assert ("lost incoming", 1) in node0.events and ("lost incoming", 0) in node1.events
    assert ("lost outgoing", 1) in node0.events and ("lost outgoing", 0) in node1.events
    simulation.network.heal(HOSTS[0], HOSTS[1])
    simulation.network.heal(HOSTS[1], HOSTS[0])
    wait(simulation, 10)
    node0.send(1, "together")
    wait(simulation, 1)
    assert node1.received == [(0, ["together"])]


@pytest.mark.parametrize("cut", [None, (0, 1), (1, 0)])
def test_busy_link_is_closed_only_if_it_drops_packets(cut: tuple[int, int] | None) -> None:
    simulation = Simulation()
    node0, node1 = start(simulation, 0, lambda: PeerEndpoint(0)), start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 1)
    simulation.network.link(HOSTS[0], HOSTS[1]).bytes_per_s = 30_000
    node0.send(1, "x" * 600_000)
    wait(simulation, 10)
    assert ("lost outgoing", 1) not in node0.events and not node1.received
    if cut is None:
        wait(simulation, 11)
        assert len(node1.received) == 1
    else:
        simulation.network.cut(HOSTS[cut[0]], HOSTS[cut[1]])
        wait(simulation, 6)
        assert ("lost outgoing", 1) in node0.events


def test_peer_of_another_cluster_is_rejected_and_both_sides_log_it(caplog: pytest.LogCaptureFixture) -> None:
    simulation = Simulation()
    with caplog.at_level(logging.WARNING):
        node0 = start(simulation, 0, lambda: PeerEndpoint(0))
        node1 = start(simulation, 1, lambda: PeerEndpoint(1, cluster="stock"))
        wait(simulation, 5)
    assert not node0.transport.links[1].is_connected and not node1.transport.links[0].is_connected
    rejections = [
        record.message
        for record in caplog.records
        if "cluster 'stock', but this node belongs to 'orders'" in record.message
    ]
    assert sum("rejected a peer connection" in message for message in rejections) == 1, (
        "the rejection must be logged once, not on every attempt"
    )
    assert sum("it rejected this node" in message for message in rejections) == 1
    assert len(node1.admission.rejections) > 3, "every rejection must be reported to the node"
    assert {rejection[:2] for rejection in node1.admission.rejections} == {(0, RejectionCode.OTHER_CLUSTER)}


def test_garbage_is_rejected_without_affecting_peers(caplog: pytest.LogCaptureFixture) -> None:
    simulation = Simulation()
    node0, node1 = start(simulation, 0, lambda: PeerEndpoint(0)), start(simulation, 1, lambda: PeerEndpoint(1))

    async def send_garbage(first_bytes: bytes) -> None:
        reader, writer = await asyncio.open_connection(HOSTS[1], PORT)
        writer.write(first_bytes)
        await reader.read(1 << 16)
        writer.close()

    outside_machine = simulation.boot("10.0.0.9")
    with caplog.at_level(logging.WARNING):
        for garbage in (b"GET / HTTP/1.1\r\n\r\n", b"\x00\x00\x00\x05hello", b"\xff" * 4, b""):
            simulation.run(outside_machine, send_garbage(garbage))
    node0.send(1, "still here")
    wait(simulation, 1)
    assert node1.received == [(0, ["still here"])]
    assert sum("rejected a peer connection" in record.message for record in caplog.records) == 4


def test_silent_connections_do_not_block_peers() -> None:
    simulation = Simulation()
    node0 = start(simulation, 0, lambda: PeerEndpoint(0))
    outside_machine = simulation.boot("10.0.0.9")

    async def be_silent() -> list[object]:
        return [await asyncio.open_connection(HOSTS[0], PORT) for _ in range(MAX_PENDING_HANDSHAKES + 10)]

    _streams = simulation.run(outside_machine, be_silent())  # Unreferenced streams close.
    assert len(node0.listener.pending_handshakes) == MAX_PENDING_HANDSHAKES
    node1 = start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 1)
    node1.send(0, "admitted")
    wait(simulation, 1)
    assert node0.received == [(1, ["admitted"])]
    wait(simulation, 5)
    assert not node0.listener.pending_handshakes


def test_rejection_logging_is_throttled() -> None:
    async def flood() -> None:
        throttle, address = RejectionLogThrottle(), ("10.0.0.9", 1)
        logged = [throttle.should_log(address, str(number)) for number in range(2 * MAX_CATEGORIES)]
        assert sum(logged) == MAX_CATEGORIES
        await asyncio.sleep(61)
        assert throttle.should_log(address, "0")

    simulation = Simulation()
    simulation.run(simulation.boot(HOSTS[0]), flood())


# --- adding, removing and moving peers -------------------------------------------------------


def start_connected_pair(simulation: Simulation) -> tuple[PeerEndpoint, PeerEndpoint]:
    """Start two endpoints, wait until they are connected, and clear their events."""
    endpoints = start(simulation, 0, lambda: PeerEndpoint(0)), start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 1)
    for endpoint in endpoints:
        assert [name for name, _ in endpoint.events] == ["connected"]
        endpoint.events.clear()
    return endpoints


def test_link_exposes_peer_identity_while_connected() -> None:
    simulation = Simulation()
    node0 = start(simulation, 0, lambda: PeerEndpoint(0))
    link = node0.transport.links[1]
    assert node0.listener.incarnation_of(1) is None
    start(simulation, 1, lambda: PeerEndpoint(1, release="7.0", formats=(3, 99)))
    wait(simulation, 3)
    assert link.peer_formats == (3, 99)
    assert node0.listener.incarnation_of(1) == incarnation(1)
    simulation.kill(HOSTS[1])
    wait(simulation, 3)
    assert node0.listener.incarnation_of(1) is None


def test_removed_peer_disconnects_once_and_is_not_redialed() -> None:
    simulation = Simulation()
    node0, node1 = start_connected_pair(simulation)
    link = node0.transport.links[1]

    async def remove() -> None:
        node0.transport.remove(1)
        node0.transport.remove(1)
        node0.listener.disconnect(1)
        assert node0.events == [], "callbacks must be deferred, because the node may be in the middle of a step"
        assert not link.is_connected and node0.transport.links == {}
        assert node0.listener.incarnation_of(1) is None
        node0.admission.members = set()

    simulation.run(simulation.machines[HOSTS[0]], remove())
    wait(simulation, 10)
    assert sorted(node0.events) == [("lost incoming", 1), ("lost outgoing", 1)]
    assert node1.events.count(("lost incoming", 0)) == 1, "the removed peer must not be dialed again"
    assert node1.admission.rejections[-1][:2] == (0, RejectionCode.UNKNOWN)
    assert not node1.transport.links[0].is_connected


def test_removing_unconnected_peer_triggers_no_callback() -> None:
    simulation = Simulation()
    node0 = start(simulation, 0, lambda: PeerEndpoint(0))
    wait(simulation, 1)
    node0.transport.remove(1)
    start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 5)
    assert node0.events == [] and node0.transport.links == {}
    assert node0.listener.incarnation_of(1) == incarnation(1), "removal must not affect the incoming connection"


def test_readded_peer_reports_disconnect_before_connect() -> None:
    simulation = Simulation()
    node0, node1 = start_connected_pair(simulation)

    async def remove_and_add() -> None:
        node0.transport.remove(1)
        node0.transport.set_peer(1, ("10.0.0.9", PORT))
        node0.transport.set_peer(1, (HOSTS[1], PORT))

    simulation.run(simulation.machines[HOSTS[0]], remove_and_add())
    wait(simulation, 1)
    assert node0.events == [("lost outgoing", 1), ("connected", 1)]
    node0.send(1, "here again")
    wait(simulation, 1)
    assert node1.received == [(0, ["here again"])]


def test_unconnected_peer_is_dialed_immediately_at_new_address() -> None:
    """Packets to the old address are dropped, so the pending connection attempt would run until its timeout."""
    simulation = Simulation()
    old_host = "10.0.0.7"

    async def begin() -> PeerEndpoint:
        endpoint = PeerEndpoint(0)
        endpoint.transport.set_peer(1, (old_host, PORT))
        await endpoint.start(0)
        return endpoint

    simulation.network.cut(HOSTS[0], old_host)
    node0 = simulation.run(simulation.boot(HOSTS[0]), begin())
    start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 2)
    assert not node0.transport.links[1].is_connected

    async def move() -> None:
        node0.transport.set_peer(1, (HOSTS[1], PORT))
        node0.transport.set_peer(1, (HOSTS[1], PORT))

    simulation.run(simulation.machines[HOSTS[0]], move())
    wait(simulation, 0.1)
    assert node0.transport.links[1].is_connected
    assert [event for event in node0.events if event == ("connected", 1)] == [("connected", 1)]


def test_new_address_of_connected_peer_applies_on_next_dial() -> None:
    simulation = Simulation()
    node0, _ = start_connected_pair(simulation)

    async def move() -> None:
        node0.transport.set_peer(1, ("10.0.0.7", PORT))

    simulation.run(simulation.machines[HOSTS[0]], move())
    wait(simulation, 2)
    assert node0.transport.links[1].is_connected and node0.events == []
    simulation.kill(HOSTS[1])
    start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 3)
    assert not node0.transport.links[1].is_connected


def test_new_incarnation_replaces_old_one_only_after_admission() -> None:
    """A node with a wiped data directory starts while the original node with the same ID is still running."""
    simulation = Simulation()
    node0, node1 = start_connected_pair(simulation)
    wiped_host, wiped = "10.0.0.7", "ff" * 16

    async def begin() -> PeerEndpoint:
        endpoint = PeerEndpoint(1, incarnation=wiped)
        endpoint.transport.start()
        return endpoint

    wiped_node = simulation.run(simulation.boot(wiped_host), begin())
    wait(simulation, 3)
    assert wiped_node.admission.rejections[-1][:2] == (0, RejectionCode.OTHER_INCARNATION)
    assert node0.listener.incarnation_of(1) == incarnation(1) and node0.events == []
    node0.admission.incarnations[1] = wiped
    wait(simulation, 3)
    assert node0.listener.incarnation_of(1) == wiped
    assert node0.events == [("lost incoming", 1)]
    wiped_node.send(0, "new")
    node1.send(0, "old")
    wait(simulation, 1)
    assert node0.received == [(1, ["new"])]


def test_no_messages_are_delivered_after_disconnect() -> None:
    """Messages that arrived in the same read are discarded too."""

    class DisconnectingEndpoint(PeerEndpoint):
        """Disconnects a peer as soon as it receives a message from it."""

        def on_messages(self, peer: int, items: list[Any]) -> None:
            super().on_messages(peer, items)
            self.listener.disconnect(peer)

    simulation = Simulation()
    node0, node1 = start(simulation, 0, lambda: DisconnectingEndpoint(0)), start(simulation, 1, lambda: PeerEndpoint(1))
    wait(simulation, 1)
    node1.send(0, "first")
    node1.send(0, "second")
    wait(simulation, 3)
    assert node0.received == [(1, ["first"])]
    assert node0.events.count(("lost incoming", 1)) == 1
    node1.send(0, "after it dialled again")
    wait(simulation, 1)
    assert node0.received[1:] == [(1, ["after it dialled again"])]
