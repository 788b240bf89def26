"""Drives a job queue and an unrelated lock with Quorate's Python client. It catches only the refusal of a backlog."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import quorate
from harness.cluster import BenchmarkError

WORKERS = 16
LOCK_INTERVAL_S = 0.05
TIMEOUT_S = 30


class QueueLoad:
    """Adds and finishes numbered jobs, and checks that each is delivered exactly once."""

    def __init__(self, endpoints: list[str], job_bytes: int) -> None:
        self._endpoints = endpoints
        self._job_bytes = job_bytes
        self.added_count = 0
        self.lock_count = 0
        self.pending: set[int] = set()

    async def run_steadily(self, seconds: float) -> None:
        """Add jobs exactly as fast as the workers finish them."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + seconds

        async def work() -> None:
            while loop.time() < end_s:
                await self._add(queue, 1)
                await self._finish(queue)

        async with self._connect() as queue:
            await asyncio.gather(*(work() for _ in range(WORKERS)))

    async def fill(self) -> None:
        """Add jobs until the quota refuses them."""
        async with self._connect() as queue:
            try:
                while True:
                    await self._add(queue, min(100, 1 + 500_000 // self._job_bytes))
            except quorate.Refused as error:
                if "limits.quota_bytes" not in str(error):
                    raise

    async def drain(self) -> None:
        """Finish all jobs with a new client, and check that the queue accepts jobs again."""
        remaining = iter(range(len(self.pending)))

        async def work() -> None:
            for _ in remaining:
                await self._finish(queue)

        async with self._connect() as queue:
            await asyncio.gather(*(work() for _ in range(WORKERS)))
            await self._add(queue, 1)
            await self._finish(queue)
            if any(counts := await queue.counts()):
                raise BenchmarkError(f"the drained queue still has jobs: {counts}")

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[quorate.AsyncQueue]:
        """Provide the queue of a new client, while another new client keeps taking a lock."""
        async with quorate.AsyncClient(self._endpoints) as client, asyncio.TaskGroup() as tasks:
            locking = tasks.create_task(self._take_locks())
            yield client.queue("jobs")
            locking.cancel()

    async def _take_locks(self) -> None:
        async with quorate.AsyncClient(self._endpoints) as client:
            while True:
                async with client.lock("unrelated", timeout=TIMEOUT_S):
                    self.lock_count += 1
                await asyncio.sleep(LOCK_INTERVAL_S)

    async def _add(self, queue: quorate.AsyncQueue, count: int) -> None:
        numbers = range(self.added_count, self.added_count + count)
        self.added_count += count
        self.pending.update(numbers)
        try:
            await queue.put_many([str(number).ljust(self._job_bytes) for number in numbers])
        except quorate.Refused:
            self.pending.difference_update(numbers)
            raise

    async def _finish(self, queue: quorate.AsyncQueue) -> None:
        async with queue.get(timeout=TIMEOUT_S) as job:
            if (number := int(job.value[:20])) not in self.pending or job.attempt != 1:
                raise BenchmarkError(f"job {number} was delivered again, or although it was refused")
            self.pending.remove(number)
