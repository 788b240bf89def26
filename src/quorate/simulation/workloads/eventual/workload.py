"""Runs eventually consistent objects in simulator campaigns, next to one client of strongly consistent ones."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Final

from quorate.client.objects.client import AsyncObjects
from quorate.client.objects.node_pool import EventualConsistency
from quorate.consensus.api.replica import NodeId
from quorate.services.sharded import ShardedService
from quorate.simulation.harness.probe import SHORT_DEADLINE_S, Probe
from quorate.simulation.harness.workload import ClientWorld, Scenario, SimulatedService, Workload
from quorate.simulation.harness.world import World
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.tracing.labels import describe_http
from quorate.simulation.workloads.eventual.client import run_client
from quorate.simulation.workloads.eventual.fixtures import Label
from quorate.simulation.workloads.eventual.history import EventualHistory
from quorate.simulation.workloads.eventual.observer import ClusterObserver
from quorate.simulation.workloads.objects import client as strong
from quorate.simulation.workloads.objects.checker import ObjectsHistory
from quorate.simulation.workloads.objects.observed_store import ObservedStore
from quorate.simulation.workloads.objects.probes import repeat_on_each_shard


class _StrongClient(strong.WorkloadClient):
    """A client of strongly consistent objects. It schedules no tasks, because these workers have skewed clocks."""

    def activities(self) -> list[Callable[[], Awaitable[None]]]:
        return [self.run_transaction, self.read]


def _make_service(node: NodeId, checker: StateHashChecker) -> ShardedService:
    return ShardedService(
        "objects", partial(ObservedStore, checker, node), lambda host, config: checker.create_router(host, config)
    )


async def _probe(world: World, probe: Probe) -> None:
    """Make the calls of the liveness phase. The levels `all` and `session` may need a node outside the healthy core."""

    async def read(level: EventualConsistency, objects: AsyncObjects, keys: Sequence[str]) -> None:
        await objects.get(Label, keys[0], consistency=level)

    async def write(level: EventualConsistency, objects: AsyncObjects, keys: Sequence[str]) -> None:
        await objects.call_with(level, Label.write, keys[0], str(probe.wall_clock()))

    await asyncio.gather(
        repeat_on_each_shard(world, probe, "short reads", partial(read, "one"), deadline_s=SHORT_DEADLINE_S),
        repeat_on_each_shard(world, probe, "writes", partial(write, "one")),
        repeat_on_each_shard(world, probe, "quorum reads", partial(read, "quorum")),
        repeat_on_each_shard(world, probe, "quorum writes", partial(write, "quorum")),
    )


def _create_scenario(workload: Workload) -> Scenario:
    assert workload.world is not None
    history, numbers = EventualHistory(workload.coverage), workload.assigned_numbers
    observer = ClusterObserver(workload.world, workload.plan, history)
    workload.checker.create_router = observer.create_router
    workload.shared[strong.HISTORY_KEY] = ObjectsHistory(workload.world.shards.invariants.losses)
    pause_s = workload.plan.clients / workload.plan.operations_per_s

    async def client(world: ClientWorld) -> None:
        if len(numbers) > 1 and world.number == numbers[-1]:
            await strong.run_client(_StrongClient, 2 * pause_s, world)
        else:
            await run_client(history, pause_s, world)

    def find_violations() -> Iterator[Violation]:
        for check, text in history.violations(observer.final_marks()):
            yield Violation(check, text)

    finish = partial(strong.check_final_state, _StrongClient.cells)
    return Scenario(
        client,
        finish,
        find_violations=find_violations,
        unsettled_reason=observer.unsettled_reason,
        probe=partial(_probe, workload.world),
    )


EVENTUAL: Final = SimulatedService(
    "objects",
    _make_service,
    describe_http,
    _create_scenario,
    required_coverage=(
        *(f"{kind} at level {level}" for kind in ("writes", "reads") for level in ("one", "quorum", "all")),
        "boards deleted",
        "boards listed",
        "unknown outcomes",
        "problem unavailable",
        "overlapping quorums",
        "concurrent register writes",
        "requests on isolated replicas",
        "anti-entropy repairs",
        "read repairs",
        "extra contexts",
        "calls run again",
        "local log full",
        "transactions completed",
        "patches logged",
        "tallies of fenced writers discarded",
    ),
    sharded_coverage=(
        "slot moves",
        "shards dropped",
        "handoffs",
        "replica IDs renewed",
        "requests forwarded",
        "quorums across changes",
    ),
)
