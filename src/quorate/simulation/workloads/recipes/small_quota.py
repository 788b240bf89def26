"""Runs a queue and a lock on a cluster with the smallest storage quota. The seed chooses the sizes of the jobs.

While faults occur, the clients add jobs faster than they finish them, so the quota fills up. Afterwards, one client
fills it completely, and new workers must drain the queue. Only new jobs may ever be refused for lack of space.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from quorate.client.async_client import AsyncClient
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.jobs.queue import AsyncQueue
from quorate.common.retry_policy import Backoff
from quorate.errors import LockLost, OutcomeUnknown, Refused
from quorate.net.wire.etcd.errors import EtcdError
from quorate.simulation.harness.workload import ClientWorld, Scenario, Workload
from quorate.simulation.workloads.key_probes import probe_etcd
from quorate.simulation.workloads.recipes.checker import FencedResource, Holder
from quorate.simulation.workloads.recipes.client import CALL_TIMEOUT_S
from quorate.simulation.workloads.recipes.queues import Failed, JobObservations

QUOTA_BYTES: Final = 1 << 20
JOB_SIZES_BYTES: Final = ((0,), (1_000,), (100_000,), (0, 1_000, 30_000))
BATCH_BYTES: Final = 50_000
BATCH_JOBS: Final = 45
"""Four such batches stay below the number of keys that the simulator lets a store change in one step."""
MAX_SIZE_BYTES: Final = 3 * QUOTA_BYTES
"""The hard limit and the retained history, plus the writes in flight, which are large compared with this quota."""
DRAINING_TASKS: Final = 32
DRAIN_TIMEOUT_S: Final = 30.0
"""On permanently slow disks, a write can wait for seconds, because this quota makes snapshots very frequent."""
REQUIRED_COVERAGE: Final = ("jobs refused by the quota", "jobs done", "jobs failed", "lock acquired", "queues drained")


class SmallQuotaClients:
    """The producers, workers and lock holders of one run, with the observations that they share."""

    def __init__(self, workload: Workload) -> None:
        self._plan = workload.plan
        self._has_full_disks = any(injection.fault == "full-disk" for injection in self._plan.injections)
        self._jobs = JobObservations()
        self._resource = FencedResource("lock", 1)

    def scenario(self) -> Scenario:
        # The quota holds over 3,000 empty jobs, which take up to ten minutes to drain on permanently slow disks.
        return Scenario(
            self._run_client,
            self._fill_and_drain,
            probe=probe_etcd,
            count_finished_work=lambda: len(self._jobs.completed),
        )

    async def _run_client(self, world: ClientWorld) -> None:
        async with _connect(world) as client:
            activities = (self._add_jobs, self._add_jobs, self._finish_job, self._fail_job, self._use_lock)
            while not world.stopping:
                await self._attempt(world, client, world.random.choice(activities))
                await asyncio.sleep(world.random.uniform(0, 10) * self._plan.clients / self._plan.operations_per_s)

    async def _attempt(
        self, world: ClientWorld, client: AsyncClient, activity: Callable[[ClientWorld, AsyncClient], Awaitable[None]]
    ) -> None:
        try:
            await activity(world, client)
        except (Refused, OutcomeUnknown, LockLost) as error:
            if not isinstance(error, EtcdClientError) or error.error is not EtcdError.NO_SPACE:
                return
            if activity == self._add_jobs:
                world.coverage["jobs refused by the quota"] += 1
            elif activity == self._add_foreign_job:
                return
            # A full disk causes the same error, but only until the faults end.
            elif world.number >= self._plan.clients or not self._has_full_disks:
                world.fail("quota", f"admitted work was refused: {error}")
        world.progress()

    async def _add_jobs(self, world: ClientWorld, client: AsyncClient) -> None:
        size_bytes = world.random.choice(JOB_SIZES_BYTES[self._plan.seed % len(JOB_SIZES_BYTES)])
        numbers = self._jobs.new_numbers(min(BATCH_JOBS, 1 + BATCH_BYTES // (size_bytes + 1)))
        await _queue(client).put_many([str(number).ljust(size_bytes) for number in numbers])
        self._jobs.enqueued.update(dict.fromkeys(numbers))

    async def _add_foreign_job(self, world: ClientWorld, client: AsyncClient) -> None:
        """Write a first job that is no record, so that a take would enlarge it by converting it to Base64."""
        (number,) = self._jobs.new_numbers(1)
        await client.put("quorate/queues/jobs/waiting/000/foreign", str(number).ljust(BATCH_BYTES))
        self._jobs.enqueued[number] = None

    async def _finish_job(
        self, world: ClientWorld, client: AsyncClient, queue: AsyncQueue | None = None, timeout_s: float = 0
    ) -> None:
        async with (queue or _queue(client)).get(timeout=timeout_s) as job:
            if (number := int(job.value)) in self._jobs.completed:
                world.fail("jobs", f"job {number} was delivered again after it was completed")
            self._jobs.completing[number] = None
        self._jobs.completed[number] = None
        world.coverage["jobs done"] += 1

    async def _fail_job(self, world: ClientWorld, client: AsyncClient) -> None:
        with suppress(Failed):
            async with _queue(client).get(timeout=0):
                raise Failed("a long message " * 30)
        world.coverage["jobs failed"] += 1

    async def _use_lock(self, world: ClientWorld, client: AsyncClient) -> None:
        async with client.lock("lock", ttl=2, timeout=1) as lock:
            self._resource.record_acquisition(Holder(world), lock)
        world.coverage["lock acquired"] += 1

    async def _fill_and_drain(self, world: ClientWorld) -> None:
        refusals = world.coverage["jobs refused by the quota"]
        async with _connect(world, DRAIN_TIMEOUT_S) as client:
            await self._attempt(world, client, self._add_foreign_job)
            while world.coverage["jobs refused by the quota"] == refusals:
                await self._attempt(world, client, self._add_jobs)
        async with _connect(world, DRAIN_TIMEOUT_S) as client:
            await self._attempt(world, client, self._use_lock)
            # The tasks share one queue, which takes their jobs in batches.
            finish = partial(self._finish_job, queue=_queue(client, DRAIN_TIMEOUT_S), timeout_s=DRAIN_TIMEOUT_S)
            while count := sum(await _queue(client).counts()):
                await asyncio.gather(*[self._attempt(world, client, finish) for _ in range(min(count, DRAINING_TASKS))])
            if lost := [number for number in self._jobs.enqueued if number not in self._jobs.completing]:
                world.fail("jobs", f"jobs {lost} were enqueued but lost")
            await self._attempt(world, client, _write_large_value)
        world.coverage["queues drained"] += 1


def _connect(world: ClientWorld, timeout_s: float = CALL_TIMEOUT_S) -> AsyncClient:
    return AsyncClient(world.servers, random=world.random, wall_clock=world.wall_clock, timeout=timeout_s)


def _queue(client: AsyncClient, ttl_s: float = 3) -> AsyncQueue:
    return client.queue("jobs", ttl=ttl_s, attempts=1_000_000, backoff=Backoff(0.5, 0.5))


async def _write_large_value(world: ClientWorld, client: AsyncClient) -> None:
    await client.put("after", bytes(BATCH_BYTES))
