"""Tests that each call runs on the committed state, regardless of which worker process runs it and how often."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

import quorate
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.messages import BatchResult, Call, ObjectName
from quorate.objects.protocol.pipe import WorkerPipe
from quorate.objects.supervision.supervisor import ChildProcess, Spawn, WorkerOptions
from quorate.services.common.table import Row
from quorate.services.objects.workers import pool
from quorate.services.objects.workers.client import WorkerClient
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, current_process, simulated_worker

EXECUTIONS: list[str] = []


class Wallet(quorate.Object):
    """An object whose state changes randomly on every execution."""

    code: int = 0

    def issue(self, takes_s: float) -> tuple[int, int]:
        """Replace the code with a random one, and return the old and new codes."""
        EXECUTIONS.append(self.key)
        current_process().spend(takes_s)
        previous, self.code = self.code, current_process().random.getrandbits(32)
        return previous, self.code

    def renew(self, takes_s: float) -> tuple[int, int]:
        return self.issue(takes_s)


class FakeNode:
    """Calls wallets, commits the results, and checks that each call started on the committed state."""

    def __init__(self, worker_client: WorkerClient) -> None:
        self._worker_client = worker_client
        self._committed: dict[str, tuple[Row, int]] = {}

    async def call(self, key: str, method: str = "issue", takes_s: float = 0.0, commit: bool = True) -> None:
        target, before = ObjectName("wallet", key), self._committed.get(key)
        row, code = before or (None, 0)
        result: asyncio.Future[BatchResult | None] = asyncio.get_running_loop().create_future()
        self._worker_client.call(
            target, row, (Call(method, json.dumps({"takes_s": takes_s}).encode()),), result.set_result
        )
        batch_result = await result
        assert batch_result is not None and batch_result.state is not None
        previous, issued = json.loads(batch_result.results[0].value)
        assert previous == code
        if commit and self._committed.get(key) == before:
            revision = row[0] + 1 if row else 1
            self._committed[key] = (revision, batch_result.state), issued
            self._worker_client.record_cached_state(target, revision, batch_result)


def simulate(
    scenario: Callable[[FakeNode], Coroutine[Any, Any, None]], seed: int = 0, restart_probability: float = 0.0
) -> None:
    async def main() -> None:
        worker_client = WorkerClient(
            simulated_worker(
                UserCode([Wallet]), ProcessBehavior(max_step_s=0.001, restart_probability=restart_probability)
            ),
        )
        await worker_client.start()
        await asyncio.sleep(0.1)
        await scenario(FakeNode(worker_client))
        await worker_client.stop()

    simulation = Simulation(seed)
    simulation.run(simulation.boot("10.0.0.1"), main())


@pytest.mark.parametrize("seed", range(5))
def test_each_call_runs_on_the_committed_state(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "SLOW_METHOD_TTL_S", 0.3)
    random = Random(seed)

    async def client(node: FakeNode) -> None:
        for _ in range(50):
            takes_s = random.uniform(0.05, 0.25) if random.random() < 0.03 else 0.0
            await node.call(random.choice("uvwxyz"), random.choice(["issue", "renew"]), takes_s, random.random() < 0.8)
            await asyncio.sleep(random.uniform(0, 0.05))

    async def scenario(node: FakeNode) -> None:
        await asyncio.gather(*[client(node) for _ in range(5)])

    simulate(scenario, seed, restart_probability=0.01)


def test_calls_queued_behind_a_slow_call_of_the_same_method_run_once() -> None:
    async def scenario(node: FakeNode) -> None:
        await node.call("warm-up")
        EXECUTIONS.clear()
        await asyncio.gather(node.call("slow", takes_s=0.3), node.call("a"), node.call("b"))
        await asyncio.sleep(1)
        assert EXECUTIONS == ["slow", "a", "b"]
        await asyncio.gather(node.call("a"), node.call("b"))

    simulate(scenario)


def test_other_methods_move_to_the_second_process() -> None:
    async def scenario(node: FakeNode) -> None:
        slow = asyncio.ensure_future(node.call("slow", takes_s=0.1))
        await node.call("a", "renew")
        assert not slow.done()
        await slow

    simulate(scenario)


def test_worker_that_loads_before_its_start_returns_receives_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without its first message, the schemas, a worker would write states that nodes with older code misread."""

    def create_with_late_spawn(options: WorkerOptions, spawn: Spawn) -> pool.WorkerPair:
        async def spawn_and_stall(options: WorkerOptions, pipe: WorkerPipe) -> ChildProcess:
            process = await spawn(options, pipe)
            await asyncio.sleep(0.5)
            return process

        return pool.WorkerPair(options, spawn_and_stall)

    async def scenario(node: FakeNode) -> None:
        await asyncio.wait_for(node.call("ann"), 5)

    monkeypatch.setattr(f"{simulated_worker.__module__}.WorkerPair", create_with_late_spawn)
    simulate(scenario)
