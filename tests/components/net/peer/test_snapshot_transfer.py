"""Tests for snapshot transfer between two simulated machines, including its failure handling."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from random import Random

import msgspec
import pytest

from quorate.common.runtime.format_version import OLDEST
from quorate.common.runtime.framing import FrameEncoder
from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.net.peer.connection import Direction
from quorate.net.peer.handshake import Handshake
from quorate.net.peer.handshake_messages import ConnectionPurpose, HelloAck
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.snapshot_transfer import (
    MAX_NON_MEMBER_SNAPSHOT_BYTES,
    SnapshotOffer,
    SnapshotTransferError,
    SnapshotTransferHandler,
    send_snapshot,
)
from quorate.net.server.input_scheduler import InputScheduler
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.simulation.runtime.scheduler import Simulation
from quorate.storage.snapshots import SnapshotInfo, SnapshotStore
from tests.support.net.fake_peer_admission import FakePeerAdmission, identity, incarnation

SENDER, RECEIVER = "10.0.0.1", "10.0.0.2"
PORT = 7400
CHUNKS = [Random(number).randbytes(400_000) for number in range(5)]


FAULTY_PEER = "10.0.0.3"


def handshake(node: int) -> Handshake:
    return FakePeerAdmission(identity(node)).handshake


class Receiver:
    """A node that accepts only snapshots of group 1."""

    def __init__(self, service: str = "zookeeper", is_member: Callable[[int], bool] = lambda peer: True) -> None:
        self.disk = SimulatedDisk()
        self.snapshots = SnapshotStore(self.disk)
        self.arrived: list[tuple[int, SnapshotOffer]] = []
        transfers = SnapshotTransferHandler(self.snapshots, {1: service}.get, self._on_snapshot, is_member)
        scheduler = InputScheduler(Scheduler(), MemoryBudget())
        self.listener = PeerListener(handshake(1), self, transfers, msgspec.msgpack.decode, 1 << 20, scheduler)

    async def _on_snapshot(self, peer: int, offer: SnapshotOffer) -> None:
        self.arrived.append((peer, offer))

    def on_messages(self, peer: int, items: list[object]) -> None:
        raise AssertionError("unexpected message connection")

    def on_batch_end(self, peer: int) -> None:
        pass

    def on_connected(self, peer: int) -> None:
        raise AssertionError("unexpected message connection")

    def on_accepted(self, peer: int) -> None:
        raise AssertionError("unexpected message connection")

    def on_disconnected(self, peer: int, direction: Direction) -> None:
        raise AssertionError("unexpected message connection")

    def on_connection_replaced(self, peer: int, direction: Direction) -> None:
        raise AssertionError("unexpected message connection")

    def on_peer_error(self, peer: int) -> None:
        pass


def start_receiver(simulation: Simulation, service: str = "zookeeper") -> Receiver:
    async def begin() -> Receiver:
        receiver = Receiver(service)
        await receiver.listener.start(RECEIVER, PORT)
        return receiver

    machine = simulation.boot(RECEIVER)
    receiver = simulation.run(machine, begin())
    receiver.disk.attach(machine)
    return receiver


async def write(snapshots: SnapshotStore, index: int = 7) -> SnapshotInfo:
    writer = snapshots.create(1, index, 3, "zookeeper")
    for chunk in CHUNKS:
        await writer.write(chunk)
    return await writer.finish()


async def send(snapshots: SnapshotStore, info: SnapshotInfo, term: int = 5) -> None:
    await send_snapshot(handshake(0), (RECEIVER, PORT), 1, snapshots, info, 1, term)


def test_snapshot_is_transferred_intact() -> None:
    simulation = Simulation()
    receiver = start_receiver(simulation)
    source = SnapshotStore(SimulatedDisk())
    sender = simulation.boot(SENDER)
    info = simulation.run(sender, write(source))
    simulation.run(sender, send(source, info))
    assert [(peer, offer.index, offer.term) for peer, offer in receiver.arrived] == [(0, 7, 5)]
    assert list(receiver.snapshots.open(info)) == CHUNKS


def test_transfer_completes_if_source_snapshot_is_replaced() -> None:
    simulation = Simulation()
    receiver = start_receiver(simulation)
    source = SnapshotStore(SimulatedDisk())

    async def scenario() -> SnapshotInfo:
        info = await write(source)
        sending = asyncio.get_running_loop().create_task(send(source, info))
        while not receiver.disk.list("snapshots"):
            await asyncio.wait([sending], timeout=0.001)
        newer = await write(source, 8)
        source.remove_older(1, newer.index)
        await sending
        return info

    sender = simulation.boot(SENDER)
    info = simulation.run(sender, scenario())
    assert list(receiver.snapshots.open(info)) == CHUNKS


def test_unexpected_exception_fails_only_the_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation = Simulation()
    receiver = start_receiver(simulation)
    source = SnapshotStore(SimulatedDisk())

    async def scenario() -> None:
        info = await write(source)
        with monkeypatch.context() as patch:
            patch.setattr(receiver, "arrived", None)  # This makes the receiver raise `AttributeError`.
            with pytest.raises(SnapshotTransferError, match="node 1: not accepted: 'NoneType'"):
                await send(source, info)
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "open_connection", lambda *_: 1 / 0)
            with pytest.raises(SnapshotTransferError, match="node 1 cannot be reached: division by zero"):
                await send(source, info)
        with monkeypatch.context() as patch:
            patch.setattr(Handshake, "verify_reply", lambda *_: 1 / 0)
            with pytest.raises(SnapshotTransferError, match="node 1: "):
                await send(source, info)
        await send(source, info)

    simulation.run(simulation.boot(SENDER), scenario())
    assert len(receiver.arrived) == 1


def test_transfer_of_deleted_snapshot_fails() -> None:
    simulation = Simulation()
    start_receiver(simulation)
    source = SnapshotStore(SimulatedDisk())

    async def scenario() -> None:
        info = await write(source)
        source.remove_older(1, info.index + 1)
        with pytest.raises(SnapshotTransferError, match="cannot be opened"):
            await send(source, info)

    sender = simulation.boot(SENDER)
    simulation.run(sender, scenario())


@pytest.mark.parametrize("reply", [b"\xc1", b"\x82\xa4type\xa5taken\xa7problem\xa1\xff"], ids=["nonsense", "no-utf-8"])
def test_malformed_reply_fails_the_transfer(reply: bytes) -> None:
    simulation = Simulation()
    source = SnapshotStore(SimulatedDisk())

    async def send_invalid_reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(
            FrameEncoder().encode(
                HelloAck("0.1", "", 1, incarnation(1), "", f"{FAULTY_PEER}:{PORT}", {}, (OLDEST, OLDEST), OLDEST)
            )
        )
        writer.write(len(reply).to_bytes(4, "big") + reply)

    async def scenario() -> None:
        info = await write(source)
        with pytest.raises(SnapshotTransferError, match="node 1: "):
            await send_snapshot(handshake(0), (FAULTY_PEER, PORT), 1, source, info, 1, 5)

    simulation.run(simulation.boot(FAULTY_PEER), asyncio.start_server(send_invalid_reply, FAULTY_PEER, PORT))
    simulation.run(simulation.boot(SENDER), scenario())


@pytest.mark.parametrize("last_message", ["nothing", "HelloAck"])
def test_unresponsive_receiver_times_out(last_message: str) -> None:
    """The peer accepts the connection but never reads. In the second case it sends a `HelloAck` first."""
    simulation = Simulation()
    source = SnapshotStore(SimulatedDisk())
    writers: list[asyncio.StreamWriter] = []  # Unreferenced streams close.

    async def stop_reading(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        if last_message == "HelloAck":
            writer.write(
                FrameEncoder().encode(
                    HelloAck("0.1", "", 1, incarnation(1), "", f"{FAULTY_PEER}:{PORT}", {}, (OLDEST, OLDEST), OLDEST)
                )
            )
        writer.transport.pause_reading()  # type: ignore[attr-defined]

    async def scenario() -> None:
        info = await write(source)
        start_s = simulation.now_s
        with pytest.raises(SnapshotTransferError, match=r"timed out (connecting to|waiting for) node 1"):
            await send_snapshot(handshake(0), (FAULTY_PEER, PORT), 1, source, info, 1, 5)
        assert simulation.now_s - start_s < 60

    simulation.run(simulation.boot(FAULTY_PEER), asyncio.start_server(stop_reading, FAULTY_PEER, PORT))
    sender = simulation.boot(SENDER)
    simulation.run(sender, asyncio.wait_for(scenario(), 3600))


def test_rejected_offer_fails_transfer_with_reason(caplog: pytest.LogCaptureFixture) -> None:
    simulation = Simulation()
    receiver = start_receiver(simulation, "another")
    source = SnapshotStore(SimulatedDisk())

    async def scenario() -> None:
        info = await write(source)
        with pytest.raises(SnapshotTransferError, match="node 1: group 1 runs 'another' on this node, not 'zookeeper'"):
            await send(source, info)

    sender = simulation.boot(SENDER)
    with caplog.at_level(logging.WARNING):
        simulation.run(sender, scenario())
        simulation.run(sender, asyncio.sleep(60))
    assert receiver.disk.list("snapshots") == []
    assert caplog.records == []


def test_full_receiver_disk_fails_transfer_with_reason() -> None:
    simulation = Simulation()
    receiver = start_receiver(simulation)
    receiver.disk.capacity_bytes = 1000
    source = SnapshotStore(SimulatedDisk())

    async def scenario() -> None:
        info = await write(source)
        with pytest.raises(SnapshotTransferError, match="node 1: cannot store the snapshot: not enough disk space"):
            await send(source, info)

    sender = simulation.boot(SENDER)
    simulation.run(sender, scenario())


def test_idle_sender_is_disconnected_and_partial_file_removed(caplog: pytest.LogCaptureFixture) -> None:
    simulation = Simulation()
    receiver = start_receiver(simulation)

    async def stop_half_way() -> None:
        _, writer = await asyncio.open_connection(RECEIVER, PORT)
        writer.write(FrameEncoder().encode(handshake(0).hello(1, ConnectionPurpose.SNAPSHOT)))
        writer.write(FrameEncoder().encode(SnapshotOffer(1, 5, 7, 3, 1000, "zookeeper")))
        await asyncio.sleep(1)
        assert len(receiver.disk.list("snapshots")) == 1
        await asyncio.sleep(60)

    sender = simulation.boot(SENDER)
    with caplog.at_level(logging.WARNING):
        simulation.run(sender, stop_half_way())
    assert receiver.disk.list("snapshots") == []
    assert any("silent" in message for message in caplog.messages)


def test_large_snapshot_from_non_member_is_rejected() -> None:
    simulation = Simulation()
    source = SnapshotStore(SimulatedDisk())
    members: set[int] = set()

    async def begin() -> Receiver:
        receiver = Receiver(is_member=members.__contains__)
        await receiver.listener.start(RECEIVER, PORT)
        return receiver

    receiver = simulation.run(simulation.boot(RECEIVER), begin())

    async def scenario() -> None:
        info = await write(source)
        assert info.size_bytes > MAX_NON_MEMBER_SNAPSHOT_BYTES
        with pytest.raises(SnapshotTransferError, match="node 0 is not yet known as a member"):
            await send(source, info)
        assert not receiver.disk.list("snapshots")
        members.add(0)
        await send(source, info)

    simulation.run(simulation.boot(SENDER), scenario())
    assert [peer for peer, _ in receiver.arrived] == [0]


def test_slow_receiver_disk_does_not_cause_timeout() -> None:
    simulation = Simulation()
    receiver = start_receiver(simulation)
    receiver.disk.sync_s = (20, 20)
    source = SnapshotStore(SimulatedDisk())
    sender = simulation.boot(SENDER)
    info = simulation.run(sender, write(source))
    simulation.run(sender, send(source, info))
    assert list(receiver.snapshots.open(info)) == CHUNKS


def test_transfer_with_higher_term_supersedes_current_one() -> None:
    simulation = Simulation()
    receiver = start_receiver(simulation)
    source = SnapshotStore(SimulatedDisk())

    async def scenario() -> SnapshotInfo:
        info = await write(source)
        _, writer = await asyncio.open_connection(RECEIVER, PORT)
        writer.write(FrameEncoder().encode(handshake(0).hello(1, ConnectionPurpose.SNAPSHOT)))
        writer.write(FrameEncoder().encode(SnapshotOffer(1, 5, 7, 3, info.size_bytes, "zookeeper")))
        await asyncio.sleep(1)
        with pytest.raises(SnapshotTransferError, match="node 0 is already sending a snapshot as the leader of term 5"):
            await send(source, info, term=4)
        await send(source, info, term=6)
        return info

    sender = simulation.boot(SENDER)
    info = simulation.run(sender, scenario())
    assert receiver.disk.list("snapshots") == [info.path.removeprefix("snapshots/")]
    assert [offer.term for _, offer in receiver.arrived] == [6]
