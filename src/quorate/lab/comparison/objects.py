"""Simulated benchmark of strong and eventually consistent objects before, during and after a network partition.

The nodes run the production objects service. One node on each side of the partition increments four counters at a
constant rate, whether or not earlier writes have finished: a strong object, and an eventually consistent object for
each of the levels one, quorum and all. The counters thus share the same network, partition and leader election.

Requests enter at the node's router, so the latencies exclude HTTP and the client's own link. The partition heals only
after every write has ended, so that no write succeeds merely because it outlasted the partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorate import crdt
from quorate.consensus.api.replica import NodeId
from quorate.lab.comparison.commits import Latencies, summarize_latencies
from quorate.lab.comparison.partitions import PARTITIONS, PartitionScenario, PartitionSide
from quorate.lab.comparison.testbed import BenchmarkConfig, ClusterTestbed, deterministic, running_testbed
from quorate.objects.model.eventual_object import EventualObject
from quorate.objects.model.loader import UserCode
from quorate.objects.model.object import Object
from quorate.objects.protocol.messages import Call, ObjectName
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult, Replicas
from quorate.services.objects.router import ObjectsRouter
from quorate.services.objects.service import make_service
from quorate.services.sharded import ShardedService
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker

STRONG: Final = "strong"
LEVELS: Final = (STRONG, *(replicas.value for replicas in Replicas))
OBJECT_PARTITIONS: Final = tuple(
    scenario for scenario in PARTITIONS if scenario.name in ("leader cut off", "minority cut off")
)
NO_PARTITION: Final = "none"
WRITE_DURATION_S: Final = 8.0
WRITE_TIMEOUT_S: Final = 2.0
"""Long enough for a write between continents, and for most elections."""
WRITES: Final = 40
"""The default number of writes per side and level, which are spread over `WRITE_DURATION_S`."""


class StrongCounter(Object):
    """A counter that is replicated by consensus."""

    total: int = 0

    def add(self) -> None:
        self.total += 1


class EventualCounter(EventualObject):
    """A counter that any replica can increment."""

    total: crdt.Counter

    def add(self) -> None:
        self.total.increment()

    def read(self) -> int:
        return self.total.value


@dataclass(frozen=True, slots=True)
class LevelResult:
    """The availability and latency of writes at one consistency level, as seen by one client."""

    sent: int
    acknowledged: int
    latency: Latencies | None
    """The latency of the acknowledged writes, or `None` if there are none."""


@dataclass(frozen=True, slots=True)
class ObjectsSideResult:
    """The results of the client on one side of a partition."""

    side: str
    node: NodeId
    levels: dict[str, LevelResult]
    """By the names in `LEVELS`."""


@dataclass(frozen=True, slots=True)
class ObjectsResult:
    """The behavior of strong and eventually consistent objects on one network under one partition."""

    partition: str
    """The name of a scenario in `OBJECT_PARTITIONS`, or `NO_PARTITION`."""
    sides: tuple[ObjectsSideResult, ...]
    strong_converged_s: float | None = None
    """Seconds from healing until every node has applied the leader's log, or `None` without a partition."""
    eventual_converged_s: float | None = None
    """Seconds from healing until every replica returns the same counts, or `None` without a partition."""


class WrongCountError(Exception):
    """The replicas agree on a count that the writes cannot explain. This is a bug, not a benchmark result."""


@deterministic
def measure_objects(
    config: BenchmarkConfig, partition: PartitionScenario | None, writes: int = WRITES
) -> ObjectsResult:
    """Write to both kinds of object from each side of a partition, and then heal it.

    Without a partition, the clients are next to the leader and next to the node that is farthest from it.
    """
    with running_testbed(config, [objects_service(StrongCounter, EventualCounter)]) as testbed:
        if partition is None:
            sides = [PartitionSide("leader", (0,)), PartitionSide("far away", (testbed.farthest_from(0),))]
            return ObjectsResult(NO_PARTITION, _measure_writes(testbed, sides, writes))
        sides = partition.sides(config.nodes)
        links = [(node_host(source), node_host(target)) for source, target in partition.cuts(sides)]
        for link in links:
            testbed.simulation.network.cut(*link)
        results = _measure_writes(testbed, sides, writes)
        for link in links:
            testbed.simulation.network.heal(*link)
        converged_s = _measure_convergence(testbed)
        _check_counts(testbed, results)
        return ObjectsResult(partition.name, results, *converged_s)


def _measure_writes(
    testbed: ClusterTestbed, sides: Sequence[PartitionSide], writes: int
) -> tuple[ObjectsSideResult, ...]:
    """Write through the first node of each side, at all levels concurrently."""
    nodes = [side.nodes[0] for side in sides]
    tasks = {
        (node, level): testbed.simulation.start(
            testbed.cluster.machine(node), _write_repeatedly(router_of(testbed, node), level, writes)
        )
        for node in nodes
        for level in LEVELS
    }
    testbed.wait_for(lambda: all(task.done() for task in tasks.values()))
    return tuple(
        ObjectsSideResult(side.name, node, {level: tasks[node, level].result() for level in LEVELS})
        for side, node in zip(sides, nodes, strict=True)
    )


async def _write_repeatedly(router: ObjectsRouter, level: str, writes: int) -> LevelResult:
    loop = asyncio.get_running_loop()
    interval_s = WRITE_DURATION_S / writes
    latencies_s = []

    async def write(number: int) -> None:
        # The levels take turns, so that one write does not wait for another level's fsync.
        await asyncio.sleep((number + LEVELS.index(level) / len(LEVELS)) * interval_s)
        start_s = loop.time()
        if level == STRONG:
            target = ObjectName("strong_counter", level)
            problem = (await router.call(target, "add", b"{}", timeout_s=WRITE_TIMEOUT_S)).problem
        else:
            problem = (
                await call_eventual(router, _eventual_counter(level), Call("add", b"{}"), Replicas(level))
            ).problem
        if problem is None:
            latencies_s.append(loop.time() - start_s)

    await asyncio.gather(*map(write, range(writes)))
    return LevelResult(writes, len(latencies_s), summarize_latencies(latencies_s) if latencies_s else None)


def _measure_convergence(testbed: ClusterTestbed) -> tuple[float, float]:
    """Return the seconds until the replicas of the strong object agree, and until those of the others do."""
    start_s = testbed.simulation.now_s
    conditions: list[Callable[[], bool]] = [testbed.is_converged, partial(_have_counts_converged, testbed)]
    elapsed_s: dict[int, float] = {}

    def have_all_converged() -> bool:
        for index, condition in enumerate(conditions):
            if index not in elapsed_s and condition():
                elapsed_s[index] = testbed.simulation.now_s - start_s
        return len(elapsed_s) == len(conditions)

    testbed.wait_for(have_all_converged)
    return elapsed_s[0], elapsed_s[1]


def _have_counts_converged(testbed: ClusterTestbed) -> bool:
    nodes = testbed.cluster.initial_members
    return all(len({_read_count(testbed, node, level.value) for node in nodes}) == 1 for level in Replicas)


def _check_counts(testbed: ClusterTestbed, sides: Sequence[ObjectsSideResult]) -> None:
    """Raise `WrongCountError` if merging has lost or repeated a write. A failed write may have taken effect."""
    for level in Replicas:
        results = [side.levels[level.value] for side in sides]
        acknowledged, sent = sum(result.acknowledged for result in results), sum(result.sent for result in results)
        count = _read_count(testbed, 0, level.value)
        if not acknowledged <= count <= sent:
            raise WrongCountError(f"{testbed.config}: level {level.value} counts {count}, not {acknowledged} to {sent}")


def _read_count(testbed: ClusterTestbed, node: NodeId, level: str) -> int:
    """Return one replica's count. A read at level one repairs nothing, so it does not speed up convergence."""
    read = call_eventual(router_of(testbed, node), _eventual_counter(level), Call("read", b"{}"))
    result = testbed.run(testbed.cluster.machine(node), read)
    assert result.problem is None, result.problem
    return int(result.value)


def _eventual_counter(level: str) -> ObjectName:
    return ObjectName("eventual_counter", level)


# --- The objects service in a testbed ---------------------------------------------------------------------


class _NoListener:
    """Replaces the HTTP server, because requests are passed to the router directly."""

    async def start(self) -> None: ...

    async def open(self) -> None: ...

    async def stop(self) -> None: ...


def objects_service(*classes: type) -> ShardedService:
    """Return the production objects service for these classes, with simulated worker processes."""
    return make_service(partial(simulated_worker, UserCode(classes), ProcessBehavior()), lambda *_: _NoListener())


def router_of(testbed: ClusterTestbed, node: NodeId) -> ObjectsRouter:
    router = testbed.cluster.nodes[node].routers()[0].router
    assert isinstance(router, ObjectsRouter)
    return router


async def call_eventual(
    router: ObjectsRouter, target: ObjectName, call: Call, replicas: Replicas = Replicas.ONE
) -> EventualResult:
    """Call a method of an eventually consistent object. This must run on the router's machine."""
    result: asyncio.Future[EventualResult] = asyncio.get_running_loop().create_future()
    router.eventual.submit_call(target, call, EventualOptions(replicas, timeout_s=WRITE_TIMEOUT_S), result.set_result)
    return await result
