"""Tests what waiters, reads and snapshots observe at every point of an entry that is applied in several steps."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Sequence
from typing import Any

import pytest

from quorate.services.api import Service
from quorate.services.frontends import NoFrontend
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster
from quorate.simulation.harness.scratch_service import ScratchStore
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.scheduler import Simulation

STEP_SIZES = (1, 0, 2, 0, 0, 1, 0, 0, 0, 1)
"""The number of commands that each call of `apply` completes."""
COMMANDS = [b"%d" % number for number in range(sum(STEP_SIZES))]


class SteppingStore(ScratchStore):
    """Applies only a prefix of its commands, as stores do with long ones. A command's result is the command."""

    def __init__(self) -> None:
        super().__init__(0, lambda _: StateHashChecker(lambda violation: pytest.fail(violation.text)))
        self.applied: list[bytes] = []
        self.snapshots: list[list[bytes]] = []
        self.on_step: Callable[[int], None] = lambda _: None
        self._steps = enumerate(STEP_SIZES)

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Any]:
        step, size = next(self._steps, (-1, len(commands)))
        self.applied += commands[:size]
        asyncio.get_running_loop().call_soon(self.on_step, step)
        return [*commands[:size]]

    def snapshot(self) -> Generator[bytes]:
        self.snapshots.append([*self.applied])
        return super().snapshot()


class RecordingFrontend(NoFrontend):
    """Records each waiter with its result, which is None if the outcome is unknown."""

    def __init__(self) -> None:
        self.outcomes: list[tuple[bytes, bytes | None]] = []

    def on_applied(self, results: Sequence[Any], waiters: Sequence[Any] | None) -> None:
        self.outcomes += zip(waiters or (), results, strict=False)

    def on_outcome_unknown(self, waiters: Sequence[Any]) -> None:
        self.outcomes += [(waiter, None) for waiter in waiters]


@pytest.mark.parametrize("stop_step", [0, 1, 2, 5, None])
def test_partly_applied_entry_is_never_taken_for_a_whole_one(stop_step: int | None) -> None:
    store, frontend, simulation = SteppingStore(), RecordingFrontend(), Simulation(0)
    cluster = SimulatedCluster(simulation, ClusterSettings(1, [Service("scratch", lambda: store, lambda *_: frontend)]))
    cluster.start(0)
    simulation.step_while(lambda: cluster.leader() is None)
    simulation.run_until(simulation.now_s + 0.1)
    group = cluster.group(0)
    assert group is not None
    index, reads, tokens = group.applied_index + 1, list[list[bytes]](), set[int]()

    def on_step(step: int) -> None:
        group.read_index(lambda is_confirmed: reads.append([*store.applied]) if is_confirmed else None)
        if stop_step is None:
            cluster.nodes[0].snapshotter.start(group)
        elif step == stop_step:
            group.stop()
        tokens.add(group.session_token())

    async def submit() -> None:
        group.submit(COMMANDS, COMMANDS)
        await asyncio.sleep(0.1)

    store.on_step = on_step
    simulation.run(cluster.machine(0), submit())
    assert store.applied == COMMANDS[: len(store.applied)] and tokens == {index}
    assert frontend.outcomes == [(command, command if command in store.applied else None) for command in COMMANDS]
    assert all(state == COMMANDS for state in reads + store.snapshots)
    assert bool(reads and store.snapshots) == (group.applied_index == index) == (stop_step is None)
