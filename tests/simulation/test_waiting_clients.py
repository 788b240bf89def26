"""Scripted tests in simulated time of idle and slow watches, and of the reported cause of a lost lease."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Coroutine, Iterator
from random import Random
from typing import Any, TypeVar

import pytest

from quorate.client.async_client import AsyncClient
from quorate.client.etcd import watch as etcd_watch
from quorate.client.kv.watch import AsyncWatch
from quorate.client.shared.exactly_once import SessionEnded
from quorate.errors import Compacted, LockLost, Refused, Unavailable
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.service import create_service
from quorate.simulation.harness.cluster import CLIENT_PORT, ClusterSettings, SimulatedCluster, client_host, node_host
from quorate.simulation.runtime.scheduler import Simulation

pytestmark = pytest.mark.integration

T = TypeVar("T")
NODES = range(3)


class World:
    """Three simulated nodes, and two clients on one machine."""

    def __init__(self) -> None:
        self.simulation = Simulation(0)
        self.nodes = SimulatedCluster(self.simulation, ClusterSettings(3, [create_service(EtcdConfig())], "raft"))
        for node in NODES:
            self.nodes.start(node)
        self.simulation.step_while(lambda: self.nodes.leader() is None)
        self.machine = self.simulation.boot(client_host(0))
        addresses = ",".join(f"{node_host(node)}:{CLIENT_PORT}" for node in NODES)
        self.client, self.writer = (AsyncClient(addresses, random=Random(seed)) for seed in range(2))

    def sleep(self, duration_s: float) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self.simulation.run(self.machine, asyncio.wait_for(coroutine, 30))

    def watch(self, key: str, *, prefix: bool = True) -> AsyncWatch:
        watch = self.client.watch(key, prefix=prefix)
        self.run(watch.open())
        return watch

    def next_value(self, watch: AsyncWatch) -> bytes | None:
        entry = self.run(watch.__anext__()).entry
        return None if entry is None else entry.value

    def write_other_keys(self) -> int:
        return max(self.run(self.writer.put("other", number)) for number in range(3))

    def compact(self, revision: int) -> None:
        self.run(self.writer._context.etcd.compact(pb.CompactionRequest(revision=revision)))
        self.sleep(0.2)  # until the followers have applied it

    def set_connected(self, is_connected: bool) -> None:
        etcd = self.client._context.etcd
        self.machine.loop.call_soon(etcd.resume if is_connected else etcd.suspend)
        self.sleep(0.1)

    def pause_client(self, duration_s: float) -> None:
        self.machine.pause()
        self.sleep(duration_s)
        self.machine.resume()
        self.sleep(0.01)


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    world.run(world.client.close())
    world.run(world.writer.close())
    for machine in world.simulation.machines.values():
        machine.loop.close_unstarted_tasks()


# --- idle watches ----------------------------------------------------------------------------


def test_idle_watch_survives_a_compaction_and_a_rolling_restart(world: World) -> None:
    watch = world.watch("flags/")
    world.run(world.writer.put("flags/a", b"first"))
    world.compact(world.write_other_keys())
    world.set_connected(False)  # before the client's own request for progress
    world.set_connected(True)
    for node in NODES:
        world.nodes.kill(node)
        world.sleep(0.5)
        world.nodes.start(node)
        world.sleep(3)
    world.run(world.writer.put("flags/a", b"second"))
    assert [world.next_value(watch) for _ in range(2)] == [b"first", b"second"]


def test_idle_watch_survives_a_compaction_of_older_history_while_disconnected(world: World) -> None:
    watch = world.watch("flags/")
    revision = world.write_other_keys()
    world.sleep(1.5)
    world.set_connected(False)
    world.compact(revision)
    world.run(world.writer.put("flags/a", b"first"))
    world.set_connected(True)
    assert world.next_value(watch) == b"first"


@pytest.mark.parametrize(("key", "prefix"), [("flag", False), ("fla", True), ("flash", False)])
def test_watch_that_has_missed_a_change_raises_compacted(world: World, key: str, prefix: bool) -> None:
    world.run(world.writer.put("flag", b"first"))
    watch = world.watch(key, prefix=prefix)
    world.sleep(1.5)
    world.set_connected(False)
    world.run(world.writer.put(key, b"first"))
    if key != "flag":
        world.run(world.writer.delete(key))
    world.compact(world.write_other_keys())
    world.set_connected(True)
    with pytest.raises(Compacted):
        world.next_value(watch)


# --- slow watches ----------------------------------------------------------------------------


def overflow(world: World, monkeypatch: pytest.MonkeyPatch) -> tuple[AsyncWatch, list[bytes]]:
    """Return a watch that has not been read while it received several times its limit, and the values for it."""
    monkeypatch.setattr(etcd_watch, "MAX_BUFFERED_BYTES", 5_000, raising=False)
    slow, fast = world.watch("busy/"), world.watch("busy/")
    values = [b"%1000d" % number for number in range(20)]
    for value in values:
        world.run(world.writer.put("busy/key", value))
        assert world.next_value(fast) == value
    assert slow._watch is not None and len(slow._watch._watch._responses) <= 5
    return slow, values


@pytest.mark.parametrize("reconnects", [False, True])
def test_slow_watch_buffers_little_and_then_gets_every_change(
    world: World, monkeypatch: pytest.MonkeyPatch, reconnects: bool
) -> None:
    watch, values = overflow(world, monkeypatch)
    if reconnects:
        world.set_connected(False)
        world.set_connected(True)
    assert [world.next_value(watch) for _ in values] == values
    world.run(world.writer.delete("busy/key"))
    assert world.next_value(watch) is None


def test_slow_watch_raises_compacted_after_its_buffered_changes(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    watch, values = overflow(world, monkeypatch)
    world.compact(world.write_other_keys())
    received = []
    with pytest.raises(Compacted):
        while True:
            received.append(world.next_value(watch))
    assert received and received == values[: len(received)]


@pytest.mark.parametrize("closes_client", [False, True])
def test_slow_watch_ends_when_closed(world: World, monkeypatch: pytest.MonkeyPatch, closes_client: bool) -> None:
    watch, values = overflow(world, monkeypatch)
    world.run(world.client.close() if closes_client else watch.close())

    async def count() -> int:
        return len([change async for change in watch])

    assert world.run(count()) < len(values)


# --- lost leases -----------------------------------------------------------------------------


def reported_stall_s(message: str) -> float | None:
    match = re.search(r"this process stalled for ([\d.]+) s", message)
    return float(match[1]) if match else None


@pytest.mark.parametrize("kind", ["lock", "election"])
def test_loss_through_a_pause_names_the_stall(world: World, caplog: pytest.LogCaptureFixture, kind: str) -> None:
    lock = getattr(world.client, kind)("name", ttl=3)
    world.run(lock.acquire())
    world.sleep(1.5)
    world.pause_client(5)
    with pytest.raises(LockLost) as raised:
        world.run(lock.release())
    for message in str(raised.value), caplog.text:
        assert reported_stall_s(message) == pytest.approx(5, abs=0.2) and "could not be renewed" not in message


def test_job_that_is_lost_through_a_pause_names_the_stall(world: World) -> None:
    queue = world.client.queue("name", ttl=3)
    world.run(queue.put("job"))
    job = world.run(queue._next_job(timeout=0))
    world.pause_client(5)
    with pytest.raises(LockLost, match="this process stalled"):
        world.run(job.done())


def test_loss_through_a_blocked_loop_names_the_stall_before_any_timer_has_run(world: World) -> None:
    async def compute_under_lock() -> None:
        async with world.client.lock("name", ttl=3):
            world.machine.spend(4)

    with pytest.raises(LockLost) as raised:
        world.run(compute_under_lock())
    assert reported_stall_s(str(raised.value)) == pytest.approx(4, abs=0.2)


def test_write_with_a_lease_that_a_pause_has_cost_names_the_stall(world: World) -> None:
    world.run((lease := world.client.lease(ttl=3)).open())
    world.pause_client(6)
    with pytest.raises(Refused, match=r"lease not found.*stalled"):
        world.run(world.client.put("key", "", lease=lease))


@pytest.mark.parametrize("pause_at_s", [0.0, 1.2, 2.6])
def test_loss_through_an_outage_is_not_blamed_on_a_stall(
    world: World, caplog: pytest.LogCaptureFixture, pause_at_s: float
) -> None:
    """The pause is harmless: it is short, or begins when the lease is about to expire anyway."""
    world.run((lock := world.client.lock("name", ttl=3)).acquire())
    for node in NODES:
        world.nodes.kill(node)
    world.sleep(pause_at_s)
    world.pause_client(10 if pause_at_s > 2 else 0.3)
    world.sleep(3)
    with pytest.raises(LockLost, match="could not be renewed for 3 s; tried") as raised:
        world.run(lock.release())
    assert "stalled" not in str(raised.value) + caplog.text


def test_write_that_needs_a_second_session_obeys_the_timeout(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    context = world.client._context
    session = world.run(context.sessions.get_shared(10))

    async def end_session_before_an_outage(*_: object) -> None:
        await asyncio.sleep(6)
        await session.close()
        context.etcd.suspend()
        raise SessionEnded("the session has ended")

    world.sleep(0.1)
    monkeypatch.setattr(session.exactly_once, "commit", end_session_before_an_outage)
    write = world.simulation.start(world.machine, context.commit([]))
    world.sleep(context.settings.timeout_s + 0.1)
    assert isinstance(write.exception(), Unavailable)
