"""Runs a producer and a series of production workers on each client's machine, and stops, pauses and kills them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from quorate.client.async_client import AsyncClient
from quorate.client.jobs.handle import JobCancelled, JobFailed
from quorate.client.worker.worker import JobWorker, WorkerSettings
from quorate.errors import OutcomeUnknown, Refused
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.pipe import WorkerPipe
from quorate.objects.supervision.supervisor import WorkerOptions
from quorate.simulation.harness.cluster import client_host
from quorate.simulation.harness.workload import ClientWorld, Scenario, Workload
from quorate.simulation.workloads.jobs.checker import PENDING, JobChecker
from quorate.simulation.workloads.jobs.functions import FUNCTIONS, QUEUES, TICK, Child, Worker
from quorate.simulation.workloads.key_probes import probe_etcd
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior

ACTION_WEIGHTS: Final = (("return", 900), ("fail", 60), ("reject", 15), ("hang", 8), ("crash", 8), ("kill", 4))
REQUIRED_COVERAGE: Final = (
    *(f"jobs {what}" for what in ("prefetched", "later", "succeeded", "deleted", "dead", "cancelled", "deduplicated")),
    *(f"attempts {what}" for what in ("not started", "failed", "failed permanently", "stopped", "crashed", "lost")),
    *("attempts crashed alone", "attempts lost while prefetched", "workers killed by a job"),
)


class JobClients:
    """The producers and workers of one run."""

    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        self._checker = JobChecker(workload)
        self._submitted: dict[str, tuple[str, int]] = {}
        """The queue and number of the jobs without deduplication IDs, by their IDs."""
        self._originals: dict[tuple[str, int], str] = {}
        self._number = 0
        self._producers = set(workload.client_numbers)
        self._is_drained = False
        workload.checker.on_revision = self._checker.on_revision

    def scenario(self) -> Scenario:
        return Scenario(
            self._run_client, self._inspect, probe=probe_etcd, count_finished_work=lambda: self._checker.finished_count
        )

    def _connect(self, world: ClientWorld, name: str = "producer", timeout_s: float = 3) -> AsyncClient:
        return AsyncClient(
            world.servers, name=name, random=world.random, wall_clock=world.wall_clock, timeout=timeout_s
        )

    async def _run_client(self, world: ClientWorld) -> None:
        plan, random = self._workload.plan, world.random
        async with self._connect(world) as client, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._run_workers(world))
            while not world.stopping:
                function, queue = random.choice([*FUNCTIONS]), random.choice(QUEUES)
                count = 1 if function == "slow" else random.choice((1, 1, 4, 20))
                await asyncio.gather(*[self._submit(world, client, queue, function) for _ in range(count)])
                await asyncio.sleep(random.uniform(0, 12) * plan.clients / plan.operations_per_s)
            self._producers.discard(world.number)

    async def _submit(self, world: ClientWorld, client: AsyncClient, queue: str, function: str) -> None:
        random, checker = world.random, self._checker
        number = self._number = self._number + 1
        action = random.choices(*zip(*ACTION_WEIGHTS, strict=True))[0]
        is_slow = function == "slow" or (function == "uneven" and random.random() < 0.15)
        duration_s = random.uniform(0.1, 1.0) if is_slow else random.uniform(0.001, 0.01)
        dedup_id = int(world.now_s()) if random.random() < 0.1 else None
        delay_s, priority = random.choice((0, 0, 0, 0, random.uniform(0, 2))), random.choice((0, 0, 0, 1, -1))
        options = client.queue(queue).options(priority=priority, delay=delay_s, dedup_id=dedup_id, dedup_window=86_400)
        with suppress(Refused, OutcomeUnknown):
            handle = await options.submit(FUNCTIONS[function], number, action, duration_s)
            world.progress()
            job = checker.jobs[handle.id]
            if dedup_id is None:
                self._submitted[handle.id] = queue, number
            else:
                world.coverage["jobs deduplicated"] += (f"{queue}/{function}", dedup_id) in self._originals
                original = self._originals.setdefault((f"{queue}/{function}", dedup_id), job.id)
                checker.require(original == job.id, "deduplication", job, f"duplicates job {original}")
            if random.random() < 0.05:
                await asyncio.sleep(random.choice((0, 0.02, 0.2)))
                is_cancelled = await handle.cancel()
                checker.require(not is_cancelled or job.state == "cancelled", "cancelled jobs", job, "was cancelled")

    async def _run_workers(self, world: ClientWorld) -> None:
        while not self._is_drained:
            name = f"worker-{len(self._checker.workers)}"
            async with self._connect(world, name) as client:
                job_worker, worker = self._create_worker(world, client, name)
                running = asyncio.ensure_future(job_worker.run())
                while not self._is_drained and not (await asyncio.wait([running], timeout=0.25))[0]:
                    if not self._producers:
                        jobs = [job for job in self._checker.jobs.values() if job.record.function != "tick"]
                        self._is_drained |= not any(job.state in PENDING for job in jobs)
                    elif self._workload.plan.faults and world.now_s() < self._workload.plan.duration_s:
                        self._disturb(world, job_worker, worker)
                job_worker.stop()
                await running

    def _create_worker(self, world: ClientWorld, client: AsyncClient, name: str) -> tuple[JobWorker, Worker]:
        random, checker = world.random, self._checker
        has_all = world.number == self._workload.client_numbers[0] or random.random() < 0.5
        code = UserCode([TICK, *(function for key, function in FUNCTIONS.items() if has_all or key != "rare")])
        queues = QUEUES if has_all else QUEUES[random.randrange(2) :]
        limits = random.choice((2, 4, 8)), random.choice((1, 2)), random.choice((0.0, 0.3, 5.0)), random.choice((2, 3))
        settings, behavior = WorkerSettings(queues, *limits), ProcessBehavior(on_report=checker.on_start)

        def kill(job_id: str) -> None:
            world.coverage["workers killed by a job"] += 1
            checker.killed_by[worker] = job_id
            self._kill(world)

        async def spawn(options: WorkerOptions, pipe: WorkerPipe) -> Child:
            await asyncio.sleep(random.uniform(0, 0.2))
            return Child(worker, code, behavior, None, options.time_limit_s, pipe)

        worker = Worker(self._workload.simulation.machines[client_host(world.number)], settings.concurrency, kill)
        job_worker = JobWorker(client._context, settings, WorkerOptions(Path("jobs"), job_modules=("jobs",)), spawn)
        worker.is_shutting_down = lambda: job_worker._session is None or job_worker._stopping.is_set()
        checker.workers[name.encode()] = worker
        return job_worker, worker

    def _disturb(self, world: ClientWorld, job_worker: JobWorker, worker: Worker) -> None:
        roll = world.random.random()
        if roll < 0.02 or (roll < 0.3 and worker.is_shutting_down()):
            job_worker.stop()
        elif roll < 0.04 and worker.children:
            world.random.choice(worker.children[-3:]).kill()
        elif roll < 0.05:
            self._kill(world)
        elif roll < 0.06:
            self._workload.simulation.after(pause_s := world.random.uniform(0, 0.25), worker.machine.pause)
            self._workload.simulation.after(pause_s + world.random.uniform(0, 6), worker.machine.resume)

    def _kill(self, world: ClientWorld) -> None:
        assert self._workload.world is not None
        if restart := self._workload.world.crash_client(client_host(world.number)):
            self._workload.simulation.after(world.random.uniform(0, 1), restart)

    async def _inspect(self, world: ClientWorld) -> None:
        """Check what the handles report about the jobs that have left a result, a dead letter or a cancellation."""
        async with self._connect(world, timeout_s=15) as client:
            finished = [job for job in map(self._checker.jobs.__getitem__, self._submitted) if job.state != "deleted"]
            for job in world.random.sample(finished, min(len(finished), 20)):
                queue, number = self._submitted[job.id]
                try:
                    result: Any = await client.queue(queue).job(job.id).result()
                except (JobFailed, JobCancelled) as error:
                    result = type(error)
                expected = {"succeeded": -number, "dead": JobFailed, "cancelled": JobCancelled}.get(job.state)
                self._checker.require(result == expected, "job results", job, f"has the result {result}")
                self._checker.finished_count += 1
