"""Provides a simulated three-node cluster that serves objects, and sample objects for it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import quorate
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.messages import ObjectName, OutboundRequest
from quorate.objects.worker.outbound import OutboundResponse
from quorate.services.api import FrontendConfig
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.execution.result import RequestResult
from quorate.services.objects.router import ObjectsRouter
from quorate.services.objects.service import make_service
from quorate.services.objects.shard import ShardFrontend
from quorate.services.sharded import RouterHost
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster
from quorate.simulation.runtime.machine import EPOCH_MS
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.objects.worker_process import (
    METHOD_TIMEOUT_S,
    ProcessBehavior,
    current_process,
    simulated_worker,
)

T = TypeVar("T")
APPLES, PEARS = ObjectName("cell", "apples"), ObjectName("cell", "pears")


class TooFew(quorate.ObjectError):
    """Raised when a count would become negative. The argument is the cell's current count."""


@dataclass
class Scheduled:
    """A task with an arbitrary URL and an absolute due time."""

    at_ms: int
    url: str
    body: dict[str, int | str]


class Cell(quorate.Object, allow_delete=True):
    """A sample replicated object that holds a count."""

    n: int | None = None
    """Initially `None`, so that adding 0 creates the object."""
    data: str = ""

    def add(self, n: int, later: tuple[Scheduled, ...] = (), more: str = "", takes_s: float = 0.0) -> int:
        """Add `n` to the count and schedule the tasks in `later`. `more` only makes the request larger."""
        current_process().spend(takes_s)
        if self.count() + n < 0:
            raise TooFew(self.count())
        self.n = self.count() + n
        for task in later:
            after_s = max(task.at_ms - current_process().wall_ms(), 0) / 1000
            self.later(after_s)._schedule(task.url, json.dumps(task.body).encode())
        return self.n

    def count(self) -> int:
        return self.n or 0

    def grow(self, bytes: int) -> int:
        self.data = "x" * bytes
        return len(self.data)

    def hang(self) -> None:
        current_process().spend(2 * METHOD_TIMEOUT_S)


@quorate.transaction
async def move(t: quorate.Transaction, source: str, to: str, n: int) -> list[int]:
    cells = await t.get(Cell, source), await t.get(Cell, to)
    return [cells[0].add(-n), cells[1].add(n)]


@quorate.transaction
async def roll(t: quorate.Transaction) -> int:
    """Store a different random number on each run."""
    apples = await t.get(Cell, APPLES.key)
    apples.n = 1000 * current_process().random.randrange(1, 1 << 32)
    return apples.n


class NullHttpServer:
    """A no-op replacement for the HTTP server, because tests call the frontend directly."""

    def __init__(self, frontend: ObjectsRouter, config: FrontendConfig) -> None:
        pass

    async def start(self) -> None: ...

    async def open(self) -> None: ...

    async def stop(self) -> None: ...


class ObjectsCluster:
    """Simulated nodes, three by default, with helpers that call their objects frontends."""

    def __init__(
        self,
        seed: int = 0,
        quota_bytes: int = 2 << 30,
        settings: ObjectsConfig | None = None,
        served: Iterable[object] = (Cell, move, roll),
        node_count: int = 3,
        **cluster_settings: Any,
    ) -> None:
        self.requests: list[OutboundRequest] = []
        self.statuses: list[int | None] = [503, 200]
        """The status codes for the next outbound requests. `None` means that the server never responds."""
        self.process_behavior = ProcessBehavior()
        self.code = UserCode(served)
        """The code that a node loads when it starts."""
        service = make_service(
            lambda: simulated_worker(self.code, self.process_behavior, self._post), NullHttpServer, settings
        )
        create_router = service.create_router

        def with_quota(host: RouterHost, config: FrontendConfig) -> Any:
            config.quota.own_limit_bytes = config.quota.limit_bytes = quota_bytes
            return create_router(host, config)

        service = replace(service, create_router=with_quota)
        self.simulation = Simulation(seed)
        self.nodes = SimulatedCluster(self.simulation, ClusterSettings(node_count, [service], **cluster_settings))
        for node in range(node_count):
            self.boot(node)
        self.simulation.step_while(lambda: self.nodes.leader() is None)

    def boot(self, node: int) -> None:
        self.nodes.start(node)

    async def _post(self, request: OutboundRequest) -> OutboundResponse:
        self.requests.append(request)
        status = self.statuses.pop(0)
        return await asyncio.Future[OutboundResponse]() if status is None else OutboundResponse(status)

    def frontend(self, node: int) -> ObjectsRouter:
        router = self.nodes.nodes[node].routers()[0].router
        assert isinstance(router, ObjectsRouter)
        return router

    def shard(self, node: int, shard_id: int = 0) -> ShardFrontend:
        return self.frontend(node).shards[shard_id]

    @property
    def leader(self) -> int:
        self.simulation.step_while(lambda: self.nodes.leader() is None)
        leader = self.nodes.leader()
        assert leader is not None
        return leader

    @property
    def follower(self) -> int:
        return (self.leader + 1) % 3

    def time_ms(self) -> int:
        """Return the cluster's replicated time, which differs from the clocks of the individual machines."""
        group = self.nodes.group(self.leader)
        assert group is not None
        return group.time_ms or group.wall_ms()  # The first entry will have the time of the leader.

    def run(self, node: int, coroutine: Coroutine[Any, Any, T]) -> T:
        return self.simulation.run(self.nodes.machine(node), coroutine)

    def add(self, node: int, target: ObjectName, n: int, request: str = "") -> RequestResult:
        return self.run(
            node, self.frontend(node).call(target, "add", json.dumps({"n": n}).encode(), request_id=request)
        )

    def move(self, node: int, source: str, target: str, n: int, **options: Any) -> RequestResult:
        arguments = json.dumps({"source": source, "to": target, "n": n}).encode()
        return self.run(node, self.frontend(node).run("move", arguments, **options))

    def sleep(self, duration_s: float) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)

    def wait_until(self, condition: Callable[[], object], timeout_s: float = 60) -> None:
        deadline_s = self.simulation.now_s + timeout_s
        while not condition():
            assert self.simulation.now_s < deadline_s, "timed out"
            self.sleep(0.01)

    def routers(self) -> dict[int, ObjectsRouter]:
        """Return the routers of the running nodes."""
        nodes = self.nodes.nodes
        return {node: self.frontend(node) for node in nodes if self.nodes.is_up(node) and nodes[node].routers()}

    def replicas(self, shard: int) -> dict[int, ShardFrontend]:
        return {node: router.shards[shard] for node, router in self.routers().items() if shard in router.shards}

    def leader_of(self, shard: int) -> int:
        """Wait until a shard has a ready leader, and return its node."""

        def leaders() -> list[int]:
            return [node for node, replica in self.replicas(shard).items() if replica.call_queues.is_leader()]

        self.wait_until(leaders)
        return leaders()[0]

    def start_reshard(self, shard_count: int, replica_count: int | None = None) -> None:
        node = min(self.routers())
        self.run(node, self.nodes.nodes[node].shard_operations.reshard(shard_count, replica_count))

    def is_resharded(self, shard_count: int) -> bool:
        """Return whether all running nodes know that the reshard is complete, and have purged the moved rows."""
        return all(
            len(router.locator.map.groups) == shard_count
            and not router.locator.map.target
            and not any(shard.store.ownership.released for shard in router.shards.values())
            for router in self.routers().values()
        )

    def reshard(self, shard_count: int, replica_count: int | None = None) -> None:
        """Change the number of shards, and wait until all slots have moved."""
        self.start_reshard(shard_count, replica_count)
        self.wait_until(lambda: self.is_resharded(shard_count))


def sharded_cluster(
    node_count: int, shard_count: int, replica_count: int | None = None, **options: Any
) -> ObjectsCluster:
    """Return a cluster whose slots are spread over `shard_count` shards. `options` are passed to `ObjectsCluster`."""
    cluster = ObjectsCluster(node_count=node_count, **options)
    cluster.reshard(shard_count, replica_count)
    return cluster


class SynchronizedCluster(ObjectsCluster):
    """A cluster whose nodes have the same wall clock as their workers, so that tasks become due on time."""

    def boot(self, node: int) -> None:
        super().boot(node)
        machine = self.nodes.machine(node)
        machine.wall_offset_ms += self._wall_ms() - machine.wall_ms()

    def _wall_ms(self) -> int:
        return EPOCH_MS + int(self.simulation.now_s * 1000)
