"""Fills a cluster whose disks have small, unequal capacities that never grow, and then deletes the data.

The clients go through each cycle together:

1. They write documents of varied sizes, alone, in transactions and with activities, until the cluster has refused
   every write for `FULL_AFTER_S`, or many for `MAX_FILL_S`. Meanwhile, an operator may start a reshard, and cancel it.
2. Each reads its documents on their leaders, which must have every acknowledged write and no lock, and deletes them.
3. Each writes one more document.

At the end, no node may be full, and all must have caught up. Each step has a deadline if the run has no other faults.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.errors import ObjectNotFound, OutcomeUnknown, Refused
from quorate.node.config.config import StorageConfig
from quorate.objects.model.activity import activity
from quorate.objects.model.loader import UserCode
from quorate.objects.model.object import Object
from quorate.objects.model.transaction import Transaction, transaction
from quorate.objects.protocol.slots import key_slot
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.service import make_service
from quorate.services.sharded import ShardedService
from quorate.simulation.faults.base import log_uniform
from quorate.simulation.harness.workload import ClientWorld, Scenario, SimulatedService, Workload
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.tracing.labels import describe_http
from quorate.simulation.workloads.objects.observed_store import ObservedStore
from quorate.simulation.workloads.objects.transport import RETRY_DELAY_S, SimulatedObjects
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker

SIZE_DIVISOR: Final = 64
"""Scales down both the parts of a slot move and the smallest segment that is supported with shards."""
SEGMENT_BYTES: Final = (4 << 20) // SIZE_DIVISOR
CAPACITY_SEGMENTS: Final = (8, 40)
"""The range of a disk's capacity. Its lower end is the smallest supported volume."""
MAX_DOCUMENT_BYTES: Final = SEGMENT_BYTES // 4
MAX_LARGE_DOCUMENT_BYTES: Final = 4 * SEGMENT_BYTES
LARGE_PROBABILITY: Final = 0.02
ACTIVITY_PROBABILITY: Final = 0.05
REQUEST_TIMEOUT_S: Final = 0.4
REFUSED_DELAY_S: Final = 1.0
"""The longest pause after a refusal."""
FULL_AFTER_S: Final = 4.0
MAX_FILL_S: Final = 10.0
"""The time from the first refusal. Shards on other disks can go on accepting writes for much longer."""
CYCLES: Final = 2
"""Deleted objects leave cached results behind for minutes, so many cycles would fill the smallest disks for good."""
STEPS: Final = 3
READ_DEADLINE_S: Final = 8.0
"""A read may wait for a leadership transfer, and for the locks of a transaction whose coordinator has timed out."""
RECOVERY_DEADLINE_S: Final = 30.0


@activity
async def send_copy() -> None:
    await asyncio.sleep(1)  # The disks may fill up meanwhile.


class Document(Object, allow_delete=True):
    """An object whose size the client chooses."""

    text: str = ""

    def write(self, size_bytes: int) -> None:
        self.text = "x" * size_bytes

    def publish(self, size_bytes: int) -> None:
        self.write(size_bytes)
        self.later().run(send_copy)


@transaction
async def write_all(t: Transaction, keys: list[str], size_bytes: int) -> None:
    for key in keys:
        (await t.get(Document, key)).write(size_bytes)


def _make_service(node: NodeId, checker: StateHashChecker) -> ShardedService:
    code = UserCode([Document, write_all, send_copy])
    service = make_service(lambda: simulated_worker(code, ProcessBehavior()), HttpListener)

    def create_store(shard: int) -> ObservedStore:
        store = ObservedStore(checker, node, shard)
        store.move_size_divisor = SIZE_DIVISOR
        return store

    return replace(service, create_store=create_store)


class _SmallDisks:
    """Limits the disks of one run, and holds the state that its clients share."""

    def __init__(self, workload: Workload) -> None:
        assert workload.world is not None
        self._workload: Final = workload
        self._world: Final = workload.world
        self._random: Final = Random(f"{workload.plan.seed}/small disks")
        self._last_write_s = 0.0
        self._refused_since_s = math.inf
        """The time of the first refusal for lack of space since `_last_write_s`."""
        self._first_refusal_s = math.inf
        self._full_cycles = 0
        self._barrier_counts = [0] * (STEPS * CYCLES)
        for node in self._world.cluster.all_node_ids:
            self._world.fault_state.fill_disk(node, int(self._random.uniform(*CAPACITY_SEGMENTS) * SEGMENT_BYTES))

    def scenario(self) -> Scenario:
        return Scenario(self._run_client, unsettled_reason=self._unsettled_reason)

    def _unsettled_reason(self) -> str:
        full = [node for node, instance in self._world.cluster.nodes.items() if instance.status().disk_full]
        return f"nodes {full} are still full" if full else ""

    async def _run_client(self, client: ClientWorld) -> None:
        nodes = [
            SimulatedObjects([server], client.random, timeout=REQUEST_TIMEOUT_S, wall_clock=client.wall_clock)
            for server in client.servers[: self._workload.plan.nodes]
        ]
        for cycle in range(CYCLES):
            if not (cycle and client.stopping):
                await self._run_cycle(client, nodes, cycle)
        while not client.stopping:
            await self._retry(client, "a read", READ_DEADLINE_S, partial(self._read, nodes, "missing"))
            await asyncio.sleep(1)
        for node in nodes:
            await node.close()

    async def _run_cycle(self, client: ClientWorld, nodes: list[SimulatedObjects], cycle: int) -> None:
        if client.number == self._workload.client_numbers[0] and self._workload.plan.shards > 1:
            self._workload.simulation.after(self._random.uniform(0, 3), self._reshard)
        documents = await self._fill(client, nodes, cycle)
        for key, size_bytes in documents.items():
            found = await self._retry(client, f"a read of {key}", READ_DEADLINE_S, partial(self._read, nodes, key))
            if size_bytes is not None and found != size_bytes:
                client.fail("lost write", f"{key} has {found} bytes, expected {size_bytes}")
            if found == 0:
                documents[key] = 0
        await self._wait_for_others(client, STEPS * cycle)
        for key in [key for key, size_bytes in documents.items() if size_bytes != 0]:
            await self._retry(client, f"the deletion of {key}", RECOVERY_DEADLINE_S, partial(self._delete, nodes, key))
        await self._wait_for_others(client, STEPS * cycle + 1)
        await self._retry(
            client,
            "a write after the deletions",
            RECOVERY_DEADLINE_S,
            lambda: client.random.choice(nodes).call(Document.write, f"resumed-{client.number}", 100 + cycle),
        )
        self._on_written(client)
        client.coverage["writes resumed"] += 1
        await self._wait_for_others(client, STEPS * cycle + 2)

    async def _fill(self, client: ClientWorld, nodes: list[SimulatedObjects], cycle: int) -> dict[str, int | None]:
        """Write until the cluster is full. Return each document's size, which is None if the outcome is unknown."""
        random, numbers = client.random, count()
        documents: dict[str, int | None] = {}
        while self._full_cycles == cycle:
            keys = [f"{client.number}-{cycle}-{next(numbers)}" for _ in range(random.choice([1, 1, 2, 3]))]
            size_bytes = int(log_uniform(random, 1_000, MAX_DOCUMENT_BYTES / len(keys)))
            if len(keys) == 1 and random.random() < LARGE_PROBABILITY:
                size_bytes = random.randrange(MAX_DOCUMENT_BYTES, MAX_LARGE_DOCUMENT_BYTES)
            node = random.choice(nodes)
            method = Document.publish if random.random() < ACTIVITY_PROBABILITY else Document.write
            try:
                await (node.run(write_all, keys, size_bytes) if keys[1:] else node.call(method, keys[0], size_bytes))
            except OutcomeUnknown:
                documents |= dict.fromkeys(keys)
                client.coverage["unknown outcomes"] += 1
            except Refused as error:
                documents |= dict.fromkeys(keys, 0)
                if "disk is full" in str(error):
                    self._on_refused(client, cycle)
                    await asyncio.sleep(random.uniform(0, REFUSED_DELAY_S))
            else:
                documents |= dict.fromkeys(keys, size_bytes)
                self._on_written(client)
            if client.now_s() > self._last_write_s + RECOVERY_DEADLINE_S and not self._workload.plan.injections:
                client.fail("small disks", "writes neither succeed nor are refused for lack of space")
        return documents

    def _on_written(self, client: ClientWorld) -> None:
        self._last_write_s, self._refused_since_s = client.now_s(), math.inf
        client.progress()

    def _on_refused(self, client: ClientWorld, cycle: int) -> None:
        client.coverage["writes refused for lack of space"] += 1
        if self._full_cycles != cycle:
            return
        now_s = client.now_s()
        self._refused_since_s = min(self._refused_since_s, now_s)
        self._first_refusal_s = min(self._first_refusal_s, now_s)
        if now_s > min(self._refused_since_s + FULL_AFTER_S, self._first_refusal_s + MAX_FILL_S):
            self._full_cycles, self._first_refusal_s = cycle + 1, math.inf
            if self._random.random() < 0.5:
                self._workload.simulation.after(0.0, self._cancel_reshard)

    def _reshard(self) -> None:
        shard_count = self._random.randint(1, self._workload.plan.shards + 1)
        if self._world.shards.shard_map() is not None:
            self._world.shards.request(lambda operations: operations.reshard(shard_count))

    def _cancel_reshard(self) -> None:
        if (shard_map := self._world.shards.shard_map()) is not None and shard_map.next_move() is not None:
            self._workload.coverage["reshards cancelled on full disks"] += 1
            self._world.shards.request(lambda operations: operations.cancel_reshard())

    def _leader_of(self, nodes: list[SimulatedObjects], key: str) -> SimulatedObjects:
        cluster, shard_map = self._world.cluster, self._world.shards.shard_map()
        leader = (
            cluster.leader() if shard_map is None else cluster.leader(shard_map.groups[shard_map.owner(key_slot(key))])
        )
        return nodes[(leader or 0) % len(nodes)]

    async def _read(self, nodes: list[SimulatedObjects], key: str) -> int:
        """Return a document's size according to the leader of its shard, or 0 if it does not exist."""
        with suppress(ObjectNotFound):
            return len((await self._leader_of(nodes, key).get(Document, key)).text)
        return 0

    async def _delete(self, nodes: list[SimulatedObjects], key: str) -> None:
        await self._random.choice([*nodes, self._leader_of(nodes, key)]).delete(Document, key)

    async def _retry[T](
        self, client: ClientWorld, name: str, deadline_s: float, request: Callable[[], Awaitable[T]]
    ) -> T:
        start_s = client.now_s()
        while True:
            try:
                result = await request()
            except (Refused, OutcomeUnknown) as error:
                if client.now_s() > start_s + deadline_s and not self._workload.plan.injections:
                    client.fail("small disks", f"{name} has failed for {deadline_s:.0f} s: {error}")
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                client.progress()
                return result

    async def _wait_for_others(self, client: ClientWorld, barrier: int) -> None:
        self._barrier_counts[barrier] += 1
        while self._barrier_counts[barrier] < len(self._workload.client_numbers):
            if barrier >= STEPS and client.stopping:
                return  # Another client may have stopped before this cycle.
            await asyncio.sleep(RETRY_DELAY_S)


SMALL_DISKS: Final = SimulatedService(
    "objects",
    _make_service,
    describe_http,
    lambda workload: _SmallDisks(workload).scenario(),
    clients_can_restart=False,
    required_coverage=("writes refused for lack of space", "writes resumed"),
    storage=StorageConfig(segment_bytes=SEGMENT_BYTES, snapshot_threshold_bytes=4 * SEGMENT_BYTES),
)
