"""Workload activities that check that the job queue never loses a job or gives it to two workers at the same time."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from quorate.client.async_client import AsyncClient
from quorate.client.jobs.queue import QueueEmpty
from quorate.client.shared.context import CLOSE_TIMEOUT_S
from quorate.common.retry_policy import Backoff
from quorate.simulation.harness.workload import ClientWorld
from quorate.simulation.workloads.recipes.client import TTL_CHOICES_S, RecipeActor

QUEUE_NAME: Final = "jobs"
MAX_ATTEMPTS: Final = 2
TIMEOUT_CHOICES_S: Final = (0.0, 0.5, 3.0)
DRAIN_TIMEOUT_S: Final = 6.0
"""Longer than any job's delay, and longer than it takes to detect a dead worker."""
SHUTDOWN_CALL_TIMEOUT_S: Final = 15.0
DEDUP_WINDOW_S: Final = 8.0
CERTAIN_WINDOW_S: Final = 0.9 * DEDUP_WINDOW_S
"""The part of the window that a node with a fast clock still honors."""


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
    returned_ids: dict[int, str] = field(default_factory=dict)
    """The ID that each successful put returned."""
    batches: list[list[int]] = field(default_factory=list)
    """The jobs of each `put_many` without deduplication IDs, which must be added together or not at all."""
    dedup_ids: dict[int, str] = field(default_factory=dict)
    first_put_s: dict[str, float] = field(default_factory=dict)
    """When the first put with each deduplication ID started. Its window cannot have started earlier."""
    originals: dict[str, str] = field(default_factory=dict)
    """The job ID that the puts with each deduplication ID returned during its first window."""

    def new_numbers(self, count: int) -> list[int]:
        self.last_number += count
        return [*range(self.last_number - count + 1, self.last_number + 1)]


class Failed(Exception):
    """Raised by a worker to simulate a failed job."""


async def enqueue_job(actor: RecipeActor) -> None:
    jobs, random = actor.shared.history(JobObservations), actor.random
    (number,) = jobs.new_numbers(1)
    delay_s = random.choice((0.0, 0.0, 0.0, 2.0 * random.random()))
    earlier = [*jobs.enqueued]
    job_id = await actor.client.queue(QUEUE_NAME).put(number, priority=random.randint(0, 2), delay=delay_s)
    for other_id in (jobs.returned_ids[other] for other in earlier if other not in jobs.completing):
        if other_id[:3] == job_id[:3] and other_id > job_id:
            actor.world.fail("jobs", f"job {job_id} overtakes the earlier job {other_id} of the same priority")
    jobs.enqueued[number], jobs.returned_ids[number] = None, job_id
    actor.world.coverage["jobs enqueued"] += 1


async def enqueue_batch(actor: RecipeActor) -> None:
    jobs = actor.shared.history(JobObservations)
    numbers = jobs.new_numbers(actor.random.randint(2, 3))
    jobs.batches.append(numbers)
    job_ids = await actor.client.queue(QUEUE_NAME).put_many(numbers)
    if job_ids != sorted({*job_ids}):
        actor.world.fail("jobs", f"the IDs of a batch are not in delivery order: {job_ids}")
    jobs.enqueued.update(dict.fromkeys(numbers))
    jobs.returned_ids.update(zip(numbers, job_ids, strict=True))
    actor.world.coverage["job batches enqueued"] += 1


async def enqueue_duplicates(actor: RecipeActor) -> None:
    """Add jobs with the few deduplication IDs that all clients currently use, for longer than their window."""
    jobs, random, world = actor.shared.history(JobObservations), actor.random, actor.world
    numbers = jobs.new_numbers(random.randint(1, 3))
    period = int(world.now_s() / (1.5 * DEDUP_WINDOW_S))
    dedup_ids = [f"{period}.{random.randint(0, 2)}" for _ in numbers]
    for number, dedup_id in zip(numbers, dedup_ids, strict=True):
        jobs.dedup_ids[number] = dedup_id
        jobs.first_put_s.setdefault(dedup_id, world.now_s())
    job_ids = await actor.client.queue(QUEUE_NAME).put_many(numbers, dedup_ids=dedup_ids, dedup_window=DEDUP_WINDOW_S)
    jobs.returned_ids.update(zip(numbers, job_ids, strict=True))
    for dedup_id, job_id in zip(dedup_ids, job_ids, strict=True):
        if world.now_s() < jobs.first_put_s[dedup_id] + CERTAIN_WINDOW_S:
            world.coverage["jobs deduplicated"] += dedup_id in jobs.originals
            if (original := jobs.originals.setdefault(dedup_id, job_id)) != job_id:
                world.fail("jobs", f"deduplication ID {dedup_id} added both {original} and {job_id} within its window")


async def process_job(actor: RecipeActor) -> None:
    """Take one job, and finish it, fail it, or let a time limit cancel it."""
    jobs, random, world = actor.shared.history(JobObservations), actor.random, actor.world
    delay_s = random.random()
    backoff = random.choice((Backoff(delay_s, delay_s, jitter=False), Backoff(delay_s)))
    queue = actor.client.queue(
        QUEUE_NAME,
        ttl=random.choice(TTL_CHOICES_S),
        attempts=MAX_ATTEMPTS,
        backoff=backoff,
    )
    queue._policy.format_traceback = repr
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


async def take_in_order(actor: RecipeActor) -> None:
    """Put and take jobs one at a time on an unshared queue, where most calls skip their read."""
    name = f"order-{actor.shared.history(JobObservations).new_numbers(1)[0]}"
    queue, waiting = actor.client.queue(name), list[str]()
    for is_put in (*[True] * 4, False, False, True, False, False):
        if is_put:
            waiting.append(await queue.put("", priority=actor.random.randint(0, 1)))
            continue
        async with queue.get(timeout=0) as job:
            waiting.remove(first_id := min(waiting, key=lambda job_id: job_id[:3]))
        if job.id != first_id:
            # The take may have lost the first job with its session, which counts as an attempt.
            entry = await actor.client.get(f"quorate/queues/{name}/waiting/{first_id}")
            if entry and b"attempts" not in entry.value:
                actor.world.fail("jobs", f"job {job.id} was taken although {first_id} was waiting")
            return
    actor.world.coverage["jobs taken in order"] += 1


async def drain_and_check(jobs: JobObservations, world: ClientWorld, client: AsyncClient) -> None:
    """Drain the queue after all workers have stopped, and check that every job was completed or dead-lettered."""
    with suppress(QueueEmpty):
        while True:
            async with client.queue(QUEUE_NAME).get(timeout=DRAIN_TIMEOUT_S) as job:
                jobs.completing[job.value] = None
                jobs.ids[job.value] = job.id
    remaining: dict[int, str] = {}
    async for entry in client.scan(f"quorate/queues/{QUEUE_NAME}/"):
        if entry.lease:
            continue  # a waiting worker's key or a deduplication ID, not a job
        number = json.loads(entry.value).get("value")
        if number in remaining or number in jobs.completed:
            world.fail(
                "jobs", f"job {number} is still stored at {entry.key}, although it is completed or has another copy"
            )
        remaining[number] = entry.key
        jobs.ids[number] = "/".join(entry.key.split("/")[-2:])
    dead = [number for number, key in remaining.items() if "/dead/" in key]
    world.coverage["dead letters"] += len(dead)
    if lost := [number for number in jobs.enqueued if number not in jobs.completing and number not in dead]:
        world.fail("jobs", f"jobs {lost} were enqueued but lost")
    _check_puts(jobs, world)
    await _check_shutdown(world, client)


async def _check_shutdown(world: ClientWorld, client: AsyncClient) -> None:
    """Stop a worker while it takes a job, and check that the job has not lost an attempt."""
    async with AsyncClient(world.servers, random=world.random, timeout=SHUTDOWN_CALL_TIMEOUT_S) as worker:
        await worker.queue("warm-up").put("")
        started_s = world.now_s()
        await worker.queue("shutdown").put("")
        taking = asyncio.ensure_future(worker.queue("shutdown").get())
        # A take needs a read and a write, like the put, so this is usually during its write.
        await asyncio.sleep(world.random.uniform(0.5, 1) * (world.now_s() - started_s))
        if not taking.cancel():
            return
        started_s = world.now_s()
    # Closing has a time limit, which a permanently slow disk can exceed.
    if world.now_s() - started_s < 0.9 * CLOSE_TIMEOUT_S:
        keys = [entry.key async for entry in client.scan("quorate/queues/shutdown/", keys_only=True)]
        if sum("/waiting/" in key for key in keys) != 1:  # `counts` would include the job of an ended session.
            world.fail("jobs", f"a job that its stopped worker never received was not returned: {keys}")
    world.coverage["workers stopped during a take"] += 1


def _check_puts(jobs: JobObservations, world: ClientWorld) -> None:
    """Check that batches were atomic, and that each put returned the ID of its own job or else of an original."""
    for batch in jobs.batches:
        if len({number in jobs.ids for number in batch}) > 1:
            world.fail("jobs", f"only a part of the batch {batch} was added")
    numbers = {job_id: number for number, job_id in jobs.ids.items()}
    for number, job_id in jobs.returned_ids.items():
        if number in jobs.ids:
            if jobs.ids[number] != job_id:
                world.fail("jobs", f"job {number} was added as {jobs.ids[number]}, but its put returned {job_id}")
        elif job_id not in numbers or jobs.dedup_ids.get(numbers[job_id]) != jobs.dedup_ids.get(number, ""):
            world.fail("jobs", f"job {number} was dropped, but {job_id} is not a job with the same deduplication ID")
