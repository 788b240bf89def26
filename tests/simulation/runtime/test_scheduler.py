"""Tests for features specific to the simulation: seeds, per-machine clocks and crashes."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import time
import warnings
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.simulation.runtime.machine import EPOCH_MS, MachineLost
from quorate.simulation.runtime.scheduler import DeadlockError, Simulation, UnhandledError
from tests.support.event_loops import Recorder
from tests.support.marks import soak

SERVER, CLIENT = "10.0.0.1", "10.0.1.1"
PORT = 2181


# --- time ------------------------------------------------------------------------------------


def test_simulated_time_advances_without_sleeping() -> None:
    simulation = Simulation()
    machine = simulation.boot(SERVER)
    started_s = time.monotonic()
    simulation.run(machine, asyncio.sleep(3600))
    assert 3600 <= simulation.now_s < 3600.01
    assert time.monotonic() - started_s < 60


def test_events_run_in_time_order_then_insertion_order() -> None:
    simulation, order = Simulation(), list[tuple[str, float]]()

    def record(name: str) -> None:
        order.append((name, simulation.now_s))

    simulation.at(2.0, record, "late")
    simulation.after(1.0, record, "first")
    simulation.at(1.0, record, "second")
    simulation.at(3.0, record, "not yet")
    simulation.run_until(2.5)
    assert order == [("first", 1.0), ("second", 1.0), ("late", 2.0)]
    assert simulation.now_s == 2.5


def test_run_until_stops_busy_machine_at_deadline() -> None:
    simulation = Simulation()
    machine = simulation.boot(SERVER)
    ticks = list[float]()

    async def spin() -> None:
        while True:
            ticks.append(simulation.now_s)
            await asyncio.sleep(0)

    task = simulation.start(machine, spin())
    simulation.run_until(0.01)
    assert 100 < len(ticks) < 1000 and ticks[-1] <= 0.01
    simulation.run_until(0.02)
    assert ticks[-1] > 0.019 and not task.done()


def test_machines_spend_cpu_time_in_parallel() -> None:
    simulation = Simulation()
    first, second = simulation.boot(SERVER), simulation.boot(CLIENT)
    done = dict[str, float]()

    async def work(name: str, duration_s: float) -> None:
        machine = simulation.machines[name]
        machine.spend(duration_s)
        before = machine.local_s()
        await asyncio.sleep(0)
        assert machine.local_s() >= before, "the time spent must have elapsed"
        done[name] = simulation.now_s

    simulation.start(first, work(SERVER, 5.0))
    simulation.start(second, work(CLIENT, 3.0))
    simulation.run_until(4)
    assert list(done) == [CLIENT] and 3.0 <= done[CLIENT] < 3.001
    simulation.run_until(6)
    assert 5.0 <= done[SERVER] < 5.001


def test_machine_clocks_have_independent_offsets_and_rates() -> None:
    simulation = Simulation()
    first, second = simulation.boot(SERVER), simulation.boot(CLIENT)
    assert first.local_s() != second.local_s()
    second.set_clock_rate(1.5)
    before = first.local_s(), second.local_s(), second.wall_ms()
    woken = list[float]()
    second.loop.call_later(3.0, lambda: woken.append(simulation.now_s))
    simulation.run_until(10)
    assert first.local_s() - before[0] == pytest.approx(10)
    assert second.local_s() - before[1] == pytest.approx(15)
    assert second.wall_ms() - before[2] == pytest.approx(15_000, abs=1)
    assert woken == [pytest.approx(2.0, abs=0.001)], "3 s on the fast clock are 2 s of true time"
    second.set_clock_rate(0.5)
    before = first.local_s(), second.local_s(), second.wall_ms()
    second.wall_offset_ms = -60_000
    simulation.run_until(20)
    assert second.local_s() - before[1] == pytest.approx(5), "the monotonic clock must not jump"
    assert second.wall_ms() - before[2] == pytest.approx(5_000 - 60_000, abs=1)
    assert abs(first.wall_ms() - EPOCH_MS) < 2_000_000


def test_clock_rate_change_reschedules_pending_timers() -> None:
    simulation = Simulation()
    machine = simulation.boot(SERVER)
    woken = list[float]()
    machine.loop.call_later(10.0, lambda: woken.append(simulation.now_s))
    simulation.run_until(2)
    machine.set_clock_rate(4.0)
    simulation.run_until(20)
    assert woken == [pytest.approx(4.0, abs=0.001)]


def test_precise_clock_advances_within_one_iteration() -> None:
    simulation = Simulation()
    machine = simulation.boot(SERVER)

    async def wait() -> int:
        reads, started_s = 0, machine.clock()
        while machine.clock() < started_s + 0.001:
            reads += 1
        return reads

    assert 100 < simulation.run(machine, wait()) < 1000


# --- errors ----------------------------------------------------------------------------------


def test_waiting_with_no_events_left_raises_deadlock() -> None:
    simulation = Simulation()
    with pytest.raises(DeadlockError, match="no events are left to run"):
        simulation.run(simulation.boot(SERVER), asyncio.Event().wait())
    simulation.run_until(simulation.now_s + 1)


def test_unhandled_error_ends_run() -> None:
    simulation = Simulation()
    machine = simulation.boot(SERVER, "node-0")
    machine.loop.call_later(1, lambda: 1 // 0)
    with pytest.raises(UnhandledError, match=r"node-0 at 1\.0000") as caught:
        simulation.run(machine, asyncio.sleep(2))
    assert isinstance(caught.value.__cause__, ZeroDivisionError)
    assert 1 <= simulation.now_s < 1.001


def test_errors_go_to_loop_handler_or_simulation_handler() -> None:
    simulation = Simulation()
    first, second = simulation.boot(SERVER), simulation.boot(CLIENT)
    seen = list[tuple[str, type[BaseException]]]()
    first.loop.set_exception_handler(lambda _, context: seen.append(("own", type(context["exception"]))))
    simulation.on_unhandled = lambda machine, context: seen.append((machine.host, type(context["exception"])))
    for machine in (first, second):
        machine.loop.call_later(1, lambda: 1 // 0)
    simulation.run_until(2)
    assert sorted(seen) == [(CLIENT, ZeroDivisionError), ("own", ZeroDivisionError)]


def test_stop_ends_run_with_first_error() -> None:
    simulation = Simulation()

    def stop_twice() -> None:
        simulation.stop(LookupError("first"))
        simulation.stop(ValueError("second"))

    simulation.at(1.0, stop_twice)
    with pytest.raises(LookupError, match="first"):
        simulation.run_until(2.0)
    assert simulation.now_s == 1.0
    simulation.run_until(3.0)


def test_unsupported_loop_features_raise_not_implemented() -> None:
    loop: Any = Simulation().boot(SERVER).loop
    operations: list[Callable[[], object]] = [
        lambda: loop.add_signal_handler(15, print),
        lambda: loop.add_reader(0, print),
        lambda: loop.set_task_factory(print),
    ]
    for operation in operations:
        with pytest.raises(NotImplementedError):
            operation()
    coroutine_factories: list[Callable[[], Any]] = [
        lambda: loop.create_connection(Recorder, SERVER, PORT, ssl=True),
        lambda: loop.create_server(Recorder, [SERVER, CLIENT], PORT),
        lambda: loop.create_datagram_endpoint(Recorder),
        lambda: loop.subprocess_exec(Recorder, "true"),
        lambda: loop.getaddrinfo("example.org", 80),
    ]
    for create in coroutine_factories:
        with pytest.raises(NotImplementedError):
            create().send(None)


def test_the_executor_takes_simulated_time() -> None:
    simulation = Simulation()

    async def work() -> float:
        before_s = simulation.now_s
        await asyncio.to_thread(int)
        return simulation.now_s - before_s

    assert 1e-4 <= simulation.run(simulation.boot(SERVER), work()) < 1.2e-3


# --- crashes -------------------------------------------------------------------------------------------


def test_killed_machine_runs_no_code_including_finally_blocks() -> None:
    simulation, ran = Simulation(), list[str]()
    machine = simulation.boot(SERVER)

    async def tick_forever() -> None:
        try:
            while True:
                await asyncio.sleep(0.1)
                ran.append("beat")
        finally:
            ran.append("finally")

    async def wait() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ran.append("finally of a waiting task")

    simulation.start(machine, tick_forever())
    simulation.start(machine, wait())
    machine.loop.call_later(5, ran.append, "timer")
    simulation.run_until(0.35)
    loop = machine.loop
    simulation.kill(SERVER)
    del machine
    gc.collect()
    loop.call_soon(ran.append, "scheduled after the kill")
    loop.call_later(0.1, ran.append, "scheduled after the kill")
    rebooted = simulation.boot(SERVER)
    assert rebooted.loop is not loop
    simulation.run_until(20)
    gc.collect()
    assert ran == ["beat"] * 3


def test_tasks_that_a_killed_machine_never_started_cause_no_warning() -> None:
    async def never_started() -> None:
        raise AssertionError("a killed machine ran a task")

    gc.collect()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        simulation = Simulation(0)
        loop = simulation.boot(SERVER).loop
        tasks = [loop.create_task(never_started())]
        simulation.kill(SERVER)
        tasks.append(loop.create_task(never_started()))  # The machine's code may still be unwinding its stack.
        del simulation, loop, tasks
        gc.collect()
    assert [str(warning.message) for warning in caught] == []


def test_machine_that_kills_itself_stops_mid_iteration() -> None:
    simulation, ran = Simulation(), list[str]()
    machine = simulation.boot(SERVER)
    machine.loop.call_soon(simulation.kill, SERVER)
    machine.loop.call_soon(ran.append, "same iteration")
    simulation.run_until(1)
    assert ran == [] and SERVER not in simulation.machines


def test_paused_machine_runs_overdue_callbacks_on_resume() -> None:
    simulation, ran = Simulation(), list[tuple[str, float]]()
    machine = simulation.boot(SERVER)

    def record(name: str) -> None:
        ran.append((name, simulation.now_s))

    for number in range(1, 4):
        machine.loop.call_later(number, record, str(number))
    simulation.run_until(1.5)
    machine.pause()
    machine.loop.call_soon(record, "soon")
    simulation.run_until(10)
    assert [name for name, _ in ran] == ["1"]
    machine.resume()
    simulation.run_until(11)
    assert [name for name, _ in ran] == ["1", "soon", "2", "3"]
    assert all(when_s == pytest.approx(10, abs=0.001) for _, when_s in ran[1:])


def test_paused_machine_can_be_killed_and_rebooted() -> None:
    simulation = Simulation()
    simulation.boot(SERVER).pause()
    simulation.kill(SERVER)
    machine = simulation.boot(SERVER)
    assert simulation.run(machine, asyncio.sleep(1, "alive")) == "alive"


@pytest.mark.parametrize("operations", range(12))
def test_nothing_reaches_disk_or_network_after_power_loss_during_io(operations: int) -> None:
    """This holds regardless of what `except` and `finally` blocks do while the stack unwinds."""
    simulation, disk = Simulation(), SimulatedDisk()
    machine = simulation.boot(SERVER)
    received, ran_after, deaths = list[bytes](), list[str](), list[str]()
    client = simulation.boot(CLIENT)

    async def serve() -> None:
        class DataRecorder(Recorder):
            """Collects the received data."""

            def data_received(self, data: bytes) -> None:
                received.append(data)

        await asyncio.get_running_loop().create_server(DataRecorder, CLIENT, PORT)

    async def work() -> None:
        transport, _ = await asyncio.get_running_loop().create_connection(Recorder, CLIENT, PORT)
        file = disk.open("first", create=True)
        try:
            for number in range(4):
                file.write_at(0, b"%d" % number)
                transport.write(b"%d" % number)
                file.sync()
            disk.rename("first", "second")
            disk.sync_directory("")
        except BaseException:
            ran_after.append("except")
            transport.write(b"wrong")
            for attempt in (
                lambda: file.write_at(0, b"wrong"),
                lambda: disk.remove("first"),
                lambda: disk.open("wrong", create=True),
                lambda: disk.make_directory("wrong"),
                file.sync,
            ):
                with pytest.raises(MachineLost):
                    attempt()
            raise
        finally:
            transport.write(b"wrong")
            transport.abort()
            asyncio.get_running_loop().call_soon(ran_after.append, "wrong")

    simulation.run(client, serve())
    disk.attach(machine)
    disk.ops_until_power_loss = operations
    machine.on_death = lambda: deaths.append("died")
    task = simulation.start(machine, work())
    simulation.run_until(5)
    if operations > 10:
        assert ran_after == ["wrong"], "the machine must have survived"
        disk.ops_until_power_loss = None
        assert disk.read("second") == b"3"
        return
    assert ran_after == (["except"] if operations > 0 else []), "opening the file was outside the try"
    assert deaths == ["died"] and SERVER not in simulation.machines
    writes = max(0, operations // 2)
    assert b"".join(received) == b"0123"[: min(4, writes)]
    disk.lose_power(Random(1))
    assert "wrong" not in disk.list("")
    assert b"wrong" not in b"".join(disk.read(name) for name in disk.list(""))
    del task


# --- determinism -----------------------------------------------------------------------------


def run_echo_scenario(seed: int) -> tuple[str, list[tuple[float, bytes]]]:
    """Run three clients against a server that writes their lines to disk, under network faults.

    Return the digest and the lines that the server received.
    """
    simulation, disk = Simulation(seed), SimulatedDisk(seed)
    received = list[tuple[float, bytes]]()
    simulation.network.partial_read_rate = 0.2
    simulation.network.link("10.0.1.1", SERVER).loss = 0.1

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        file = disk.open("file", create=True)
        while line := await reader.readline():
            received.append((simulation.now_s, line))
            file.write_at(0, line)
            await file.sync_async()
            writer.write(await asyncio.to_thread(line.upper))
        writer.close()

    async def talk(name: int) -> None:
        random = Random(f"{seed}/{name}")
        reader, writer = await asyncio.open_connection(SERVER, PORT)
        for number in range(20):
            writer.write(b"%d %d\n" % (name, number))
            await asyncio.sleep(random.random() / 1000)
            if number % 3 == 0:
                await reader.readline()
        writer.write_eof()
        await reader.read()
        writer.close()

    server = simulation.boot(SERVER)
    disk.attach(server)
    simulation.run(server, asyncio.start_server(listen, SERVER, PORT))
    for name in range(1, 4):
        simulation.start(simulation.boot(f"10.0.1.{name}"), talk(name))
    simulation.at(0.02, simulation.network.cut, "10.0.1.2", SERVER)
    simulation.at(0.5, simulation.network.heal, "10.0.1.2", SERVER)
    simulation.run_until(20)
    return simulation.digest(), received


def cluster_digest(seed: int) -> str:
    """Return the digest of a run with full nodes, a client, a power loss and a graceful shutdown."""
    from quorate.client.zookeeper.client import ZooKeeperClient
    from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of  # only this test needs nodes

    cluster = ZooKeeperCluster(3, seed)
    leader = cluster.start_all()

    async def work() -> None:
        async with ZooKeeperClient(list(map(endpoint_of, cluster.nodes)), Random(seed), 8_000) as client:
            for number in range(30):
                await client.create(f"/n-{number}", bytes(100), ephemeral=number % 2 == 0)

    cluster.run(work())
    cluster.lose_power(leader)
    leader = cluster.wait_for_leader()
    cluster.run(delete_znode(endpoint_of(leader), seed))
    cluster.close()
    return cluster.simulation.digest()


async def delete_znode(endpoint: str, seed: int) -> None:
    from quorate.client.zookeeper.client import ZooKeeperClient

    async with ZooKeeperClient([endpoint], Random(seed), 8_000) as client:
        await client.delete("/n-1")


def test_seed_determines_the_run() -> None:
    assert run_echo_scenario(1) == run_echo_scenario(1)
    assert run_echo_scenario(1)[0] != run_echo_scenario(2)[0]
    received = run_echo_scenario(3)[1]
    for name in range(1, 4):
        client_lines = [line for _, line in received if line.startswith(b"%d " % name)]
        assert client_lines == [b"%d %d\n" % (name, number) for number in range(20)]


def test_digest_depends_on_content_and_timing() -> None:
    def digest(data: bytes, wait_s: float) -> str:
        simulation = Simulation(1)

        async def listen() -> None:
            await asyncio.get_running_loop().create_server(Recorder, SERVER, PORT)

        async def talk() -> None:
            transport, _ = await asyncio.get_running_loop().create_connection(Recorder, SERVER, PORT)
            await asyncio.sleep(wait_s)
            transport.write(data)

        simulation.run(simulation.boot(SERVER), listen())
        simulation.start(simulation.boot(CLIENT), talk())
        simulation.run_until(2)
        return simulation.digest()

    assert digest(b"same", 0.1) == digest(b"same", 0.1)
    assert len({digest(b"same", 0.1), digest(b"sane", 0.1), digest(b"same", 0.2)}) == 3


@pytest.mark.integration
@pytest.mark.parametrize(
    ("scenario", "processes"),
    [(cluster_digest, 2), (run_echo_scenario, 2), *soak((cluster_digest, 3), (run_echo_scenario, 3))],
)
def test_digest_is_independent_of_process_and_hash_seed(scenario: Callable[[int], object], processes: int) -> None:
    script = (
        f"from tests.simulation.runtime.test_scheduler import *; print({scenario.__name__}(1)); "
        f"print({scenario.__name__}(2))"
    )
    outputs = [
        subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            text=True,
            check=True,
        ).stdout.splitlines()
        for hash_seed in range(1, processes + 1)
    ]
    assert outputs == [outputs[0]] * processes
    assert outputs[0][0] != outputs[0][1]
