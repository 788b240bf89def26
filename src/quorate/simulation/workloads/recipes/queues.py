"""Workload activities that check that the job queue never loses a job or gives it to two workers at the same time."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from quorate.client.async_client import AsyncClient
from quorate.client.recipes.queue import QueueEmpty
from quorate.simulation.harness.workload import ClientWorld
from quorate.simulation.workloads.recipes.client import TTL_CHOICES_S, RecipeActor

QUEUE_NAME: Final = "jobs"
MAX_ATTEMPTS: Final = 2
TIMEOUT_CHOICES_S: Final = (0.0, 0.5, 3.0)
DRAIN_TIMEOUT_S: Final = 6.0
"""Longer than any job's delay, and longer than it takes to detect a dead worker."""


@dataclass(slots=True)
class JobObservations:
    """The progress of each queue job, as the simulated producers and workers observed it.

    Each job's value is a unique number.
    """

    last_number: int = 0
    enqueued: dict[int, None] = field(default_factory=dict)
    """The jobs that were certainly enqueued."""
    completing: dict[int, None] = field(default_factory=dict)
    """The jobs that a worker was about to mark as done."""
    completed: dict[int, None] = field(default_factory=dict)
    """The jobs that were certainly marked as done."""
    ids: dict[int, str] = field(default_factory=dict)
    attempts: dict[int, int] = field(default_factory=dict)
    """The latest attempt of each job that a worker has started.  Every started attempt must count."""


class Failed(Exception):
    """Raised by a worker to simulate a failed job."""


async def enqueue_job(actor: RecipeActor) -> None:
    jobs, random = actor.shared.history(JobObservations), actor.random
    jobs.last_number += 1
    number = jobs.last_number
    delay_s = random.choice((0.0, 0.0, 0.0, 2.0 * random.random()))
    await actor.client.queue(QUEUE_NAME).put(number, priority=random.randint(0, 2), delay=delay_s)
    jobs.enqueued[number] = None
    actor.world.coverage["jobs enqueued"] += 1


async def process_job(actor: RecipeActor) -> None:
    """Take one job, and finish it, fail it, or let a time limit cancel it."""
    jobs, random, world = actor.shared.history(JobObservations), actor.random, actor.world
    queue = actor.client.queue(
        QUEUE_NAME, ttl=random.choice(TTL_CHOICES_S), attempts=MAX_ATTEMPTS, retry_after=random.random()
    )
    try:
        async with asyncio.timeout(None) as time_limit, queue.get(timeout=random.choice(TIMEOUT_CHOICES_S)) as job:
            number = job.value
            actor.shared.resource(f"job {number}").record_acquisition(actor, job)
            if number in jobs.completed:
                world.fail("jobs", f"job {number} was delivered again after it was completed")
            if jobs.ids.setdefault(number, job.id) != job.id:
                world.fail("jobs", f"job {number} is in the queue twice, as {jobs.ids[number]} and {job.id}")
            if job.attempt <= jobs.attempts.get(number, 0) or job.attempt > MAX_ATTEMPTS:
                world.fail(
                    "jobs",
                    f"job {number} has invalid attempt number {job.attempt}; the previous attempt was "
                    f"{jobs.attempts.get(number)}",
                )
            jobs.attempts[number] = job.attempt
            await asyncio.sleep(random.choice((0.01, 0.1, 1.0, 4.0)) * random.random())
            roll = random.random()
            if roll < 0.1:
                time_limit.reschedule(asyncio.get_running_loop().time())
                await asyncio.Event().wait()
            if roll < 0.2:
                raise Failed
            jobs.completing[number] = None
    except Failed:
        world.coverage["jobs failed"] += 1
    except TimeoutError:
        if not time_limit.expired():
            raise
        world.coverage["jobs timed out"] += 1
    else:
        jobs.completed[number] = None
        world.coverage["jobs done"] += 1


async def drain_and_check(jobs: JobObservations, world: ClientWorld, client: AsyncClient) -> None:
    """Drain the queue after all workers have stopped, and check that every job was completed or dead-lettered."""
    with suppress(QueueEmpty):
        while True:
            async with client.queue(QUEUE_NAME).get(timeout=DRAIN_TIMEOUT_S) as job:
                jobs.completing[job.value] = None
    remaining: dict[int, str] = {}
    async for entry in client.scan(f"quorate/queues/{QUEUE_NAME}/"):
        if entry.lease:
            continue  # a waiting worker's key, not a job
        number = json.loads(entry.value).get("value")
        if number in remaining or number in jobs.completed:
            world.fail(
                "jobs", f"job {number} is still stored at {entry.key}, although it is completed or has another copy"
            )
        remaining[number] = entry.key
    dead = [number for number, key in remaining.items() if "/dead/" in key]
    world.coverage["dead letters"] += len(dead)
    if lost := [number for number in jobs.enqueued if number not in jobs.completing and number not in dead]:
        world.fail("jobs", f"jobs {lost} were enqueued but lost")
