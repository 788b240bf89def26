"""Tests that a node frees every reference cycle, and that its routine collections skip long-lived state."""

from __future__ import annotations

import asyncio
import gc
import itertools
import sys
import weakref
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from quorate.node.host.gc_tuning import (
    FREEZE_AFTER_S,
    GEN0_THRESHOLD,
    LONG_PAUSE_S,
    MIN_FULL_INTERVAL_S,
    OLD_INTERVAL_S,
    GcScheduler,
    collect_young_if_large,
    tune_collector,
)
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.interpreters import needs_tested_interpreter, simulate_untested_interpreter
from tests.support.node.simulated_cluster import ZooKeeperCluster


class Cycle:
    """An object that refers to itself, so that only the cycle collector can free it."""

    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def manual_gc() -> Iterator[None]:
    """Freeze the test process's own objects, and let only the `GcScheduler` collect."""
    gc.freeze()
    gc.disable()
    yield
    gc.enable()
    gc.unfreeze()


@pytest.mark.usefixtures("manual_gc")
@needs_tested_interpreter
def test_old_cycles_are_freed_soon_and_frozen_cycles_eventually() -> None:
    announced: list[float] = []

    async def before_pause(pause_s: float) -> None:
        announced.append(pause_s)

    async def scenario() -> None:
        # Only the second collection is slow enough to freeze its survivors.
        cpu_times_s = itertools.chain([0.0] * 3, itertools.repeat(2 * FREEZE_AFTER_S))
        running = asyncio.create_task(GcScheduler(before_pause, cpu_times_s.__next__).run())
        cycles = [Cycle(), Cycle()]
        frozen, old = map(weakref.ref, cycles)
        await asyncio.sleep(1.5 * OLD_INTERVAL_S)
        cycles.pop()
        await asyncio.sleep(OLD_INTERVAL_S)
        assert old() is None
        cycles.pop()
        await asyncio.sleep(2 * OLD_INTERVAL_S)
        assert frozen() is not None
        await asyncio.sleep(MIN_FULL_INTERVAL_S - 4 * OLD_INTERVAL_S)
        assert frozen() is None
        assert announced == [2 * FREEZE_AFTER_S]
        running.cancel()

    gc.collect()
    simulation = Simulation()
    simulation.run(simulation.boot("10.0.0.1"), scenario())


@pytest.mark.integration
@pytest.mark.usefixtures("manual_gc")
@needs_tested_interpreter
def test_long_collection_waits_for_the_heap_to_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    block_counts, announced = [1_000], list[float]()
    monkeypatch.setattr("sys.getallocatedblocks", lambda: block_counts[-1])
    monkeypatch.setattr("quorate.node.host.gc_tuning.MAX_FULL_INTERVAL_S", 5)

    async def before_pause(pause_s: float) -> None:
        announced.append(pause_s)

    async def scenario() -> None:
        scheduler = GcScheduler(before_pause, itertools.count(step=2 * LONG_PAUSE_S).__next__)
        scheduler.collect_all()
        running = asyncio.create_task(scheduler.run())
        await asyncio.sleep(20)
        assert not announced
        block_counts.append(1_200)
        await asyncio.sleep(20)
        assert len(announced) == 1
        monkeypatch.setattr("quorate.node.host.gc_tuning.MAX_POSTPONEMENT_S", 30)
        await asyncio.sleep(20)
        assert len(announced) == 2
        running.cancel()

    simulation = Simulation()
    simulation.run(simulation.boot("10.0.0.1"), scenario())


@pytest.mark.usefixtures("manual_gc")
@needs_tested_interpreter
def test_announced_pause_includes_the_growth_of_frozen_containers(monkeypatch: pytest.MonkeyPatch) -> None:
    block_counts, announced = [1_000], list[float]()
    monkeypatch.setattr("sys.getallocatedblocks", lambda: block_counts[-1])
    monkeypatch.setattr("gc.collect", lambda: 0)
    monkeypatch.setattr("quorate.node.host.gc_tuning.MAX_FULL_INTERVAL_S", 2 * MIN_FULL_INTERVAL_S)

    async def before_pause(pause_s: float) -> None:
        announced.append(pause_s)

    async def scenario() -> None:
        # Only the first collection takes any time.
        scheduler = GcScheduler(before_pause, itertools.chain([0.0], itertools.repeat(0.02)).__next__)
        scheduler.collect_all()
        block_counts.append(20_000)
        running = asyncio.create_task(scheduler.run())
        await asyncio.sleep(MIN_FULL_INTERVAL_S + 1)
        assert not announced, "a longer collection is also rarer"
        await asyncio.sleep(MIN_FULL_INTERVAL_S)
        assert announced == [pytest.approx(0.4)]
        running.cancel()

    simulation = Simulation()
    simulation.run(simulation.boot("10.0.0.1"), scenario())


@pytest.mark.integration
def test_young_generations_stay_small_when_allocations_balance_frees() -> None:
    before = gc.get_threshold()
    alive: deque[list[int]] = deque(([] for _ in range(8 * GEN0_THRESHOLD)), maxlen=8 * GEN0_THRESHOLD)
    gc.collect(1)
    tune_collector()
    try:
        for _ in range(16):
            alive.extend([] for _ in range(GEN0_THRESHOLD // 2))
            collect_young_if_large()
            assert len(gc.get_objects(0)) + len(gc.get_objects(1)) < 5 * GEN0_THRESHOLD
    finally:
        gc.set_threshold(*before)


@pytest.mark.integration
def test_counting_young_objects_does_not_break_a_thread_that_builds_tuples() -> None:
    def build_tuples() -> None:
        for _ in range(2_000):
            tuple(number for number in range(1_000))

    before_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(1) as pool:
            building = pool.submit(build_tuples)
            while not building.done():
                collect_young_if_large()
            building.result()
    finally:
        sys.setswitchinterval(before_s)


@pytest.mark.parametrize(("pause_s", "is_transferred"), [(0.05, False), (0.5, True)])
def test_leader_transfers_leadership_only_before_a_long_pause(pause_s: float, is_transferred: bool) -> None:
    cluster = ZooKeeperCluster()
    leader = cluster.start_all()
    cluster.simulation.run(cluster.machine(leader), cluster.nodes[leader].prepare_for_pause(pause_s))
    assert (cluster.wait_for_leader() != leader) == is_transferred
    cluster.close()


def test_collector_of_an_untested_interpreter_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    simulate_untested_interpreter(monkeypatch)
    monkeypatch.setattr("quorate.node.host.gc_tuning.gc", None)  # Any use of the collector raises.
    tune_collector()
    scheduler = GcScheduler(asyncio.sleep)
    scheduler.collect_all()
    asyncio.run(scheduler.run())
