"""Jobs: put by anybody, done by anybody, never lost, never with two workers at once."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from quorate.client.async_client import AsyncClient
from quorate.client.recipes.queue import QueueEmpty
from quorate.simulation.harness.scenario import ClientWorld
from quorate.simulation.workloads.recipes.client import TTLS_S, Player

NAME: Final = "jobs"
ATTEMPTS: Final = 2
TIMEOUTS_S: Final = (0.0, 0.5, 3.0)
QUIET_S: Final = 6.0
"""Longer than any delay, and than it takes to miss a worker."""


@dataclass(slots=True)
class Jobs:
    """What is known of all jobs of a run; each is a number."""

    numbers: int = 0
    put: dict[int, None] = field(default_factory=dict)
    """Certainly in the queue, once."""
    ending: dict[int, None] = field(default_factory=dict)
    """Some worker was about to say that it is done."""
    done: dict[int, None] = field(default_factory=dict)
    """Certainly not in the queue any more."""
    ids: dict[int, str] = field(default_factory=dict)
    attempts: dict[int, int] = field(default_factory=dict)
    """The latest attempt of each job that a worker has started.  Every started attempt must count."""


class Failed(Exception):
    """The worker could not do it."""


async def put(player: Player) -> None:
    jobs, random = player.arena.record(Jobs), player.random
    jobs.numbers += 1
    number = jobs.numbers
    delay_s = random.choice((0.0, 0.0, 0.0, 2.0 * random.random()))
    await player.client.queue(NAME).put(number, priority=random.randint(0, 2), delay=delay_s)
    jobs.put[number] = None
    player.world.coverage["jobs put"] += 1


async def work(player: Player) -> None:
    """Take one job, and finish it, fail it, or let a time limit cancel it."""
    jobs, random, world = player.arena.record(Jobs), player.random, player.world
    queue = player.client.queue(NAME, ttl=random.choice(TTLS_S), attempts=ATTEMPTS, retry_after=random.random())
    try:
        async with asyncio.timeout(None) as time_limit, queue.get(timeout=random.choice(TIMEOUTS_S)) as job:
            number = job.value
            player.arena.resource(f"job {number}").acquired(player, job)
            if number in jobs.done:
                world.fail("jobs", f"job {number} is given out although it was done")
            if jobs.ids.setdefault(number, job.id) != job.id:
                world.fail("jobs", f"job {number} is in the queue twice, as {jobs.ids[number]} and {job.id}")
            if job.attempt <= jobs.attempts.get(number, 0) or job.attempt > ATTEMPTS:
                world.fail("jobs", f"job {number} runs as attempt {job.attempt} after {jobs.attempts.get(number)}")
            jobs.attempts[number] = job.attempt
            await asyncio.sleep(random.choice((0.01, 0.1, 1.0, 4.0)) * random.random())
            fate = random.random()
            if fate < 0.1:
                time_limit.reschedule(asyncio.get_running_loop().time())
                await asyncio.Event().wait()
            if fate < 0.2:
                raise Failed
            jobs.ending[number] = None
    except Failed:
        world.coverage["jobs failed"] += 1
    except TimeoutError:
        if not time_limit.expired():
            raise
        world.coverage["jobs timed out"] += 1
    else:
        jobs.done[number] = None
        world.coverage["jobs done"] += 1


async def finish(jobs: Jobs, world: ClientWorld, client: AsyncClient) -> None:
    """Whoever put a job can rely on it: now that all workers are gone, the rest can be had by another one."""
    with suppress(QueueEmpty):
        while True:
            async with client.queue(NAME).get(timeout=QUIET_S) as job:
                jobs.ending[job.value] = None
    left: dict[int, str] = {}
    async for entry in client.scan(f"quorate/queues/{NAME}/"):
        if entry.lease:
            continue  # a place in the line for jobs
        number = json.loads(entry.value).get("value")
        if number in left or number in jobs.done:
            world.fail("jobs", f"job {number} was done or is there twice, and one is still {entry.key}")
        left[number] = entry.key
    dead = [number for number, key in left.items() if "/dead/" in key]
    world.coverage["dead letters"] += len(dead)
    if lost := [number for number in jobs.put if number not in jobs.ending and number not in dead]:
        world.fail("jobs", f"jobs {lost} were put, and nobody can have them")
