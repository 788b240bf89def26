"""The workload activities for the cron recipe."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from quorate.client.async_client import AsyncClient
from quorate.errors import NotAcquired
from quorate.simulation.workloads.recipes.client import CALL_TIMEOUT_S, TTL_CHOICES_S, RecipeActor

PERIOD_S: Final = 2
ATTEMPTS: Final = 3
HOUR_S: Final = 3600
DAY_S: Final = 24 * HOUR_S


class _RunFailed(Exception):
    """A simulated failure of the application during a scheduled run."""


@dataclass(slots=True)
class ScheduleHistory:
    """The latest runs of the cron schedule that the simulated clients share."""

    started: tuple[float, int] = (0.0, 0)
    """The scheduled time and the attempt."""
    completed_s: float = 0.0


async def take_scheduled_run(actor: RecipeActor) -> None:
    """Take a run, and check that it is due, overlaps no other, and repeats neither an attempt nor a completed run."""
    history, world, random = actor.shared.history(ScheduleHistory), actor.world, actor.random
    schedule = actor.client.cron(
        "report", f"*/{PERIOD_S} * * * * *", attempts=ATTEMPTS, ttl=random.choice(TTL_CHOICES_S), timeout=PERIOD_S
    )
    with suppress(_RunFailed):
        async with schedule as run:
            scheduled_s = run.scheduled_at.timestamp()
            description = f"attempt {run.attempt} of the run at {scheduled_s:.0f}"
            if scheduled_s % PERIOD_S or scheduled_s > world.wall_clock() + 0.001 or run.attempt > ATTEMPTS:
                world.fail("cron", f"{description} is not due at {world.wall_clock():.3f}")
            if actor.shared.resource("report").record_acquisition(actor, run).is_reported_held():
                if scheduled_s <= history.completed_s or (scheduled_s, run.attempt) <= history.started:
                    world.fail("cron", f"{description} started after {history}")
                history.started = (scheduled_s, run.attempt)
            await asyncio.sleep(random.choice((0.0, 0.2, 1.2, 2.5)))
            if random.random() < 0.2:
                raise _RunFailed
        history.completed_s = max(history.completed_s, scheduled_s)
        world.coverage["scheduled runs completed"] += 1


async def change_schedule_or_clock(actor: RecipeActor) -> None:
    """Check that a schedule neither repeats nor misses a run, if its expression changes or a clock is ahead."""
    world, name = actor.world, f"daily {actor.random.randrange(1 << 60)}"
    midnight_s, offset_s = world.wall_clock() // DAY_S * DAY_S, 0.0

    async def take_run(day: int, hour: float, expression: str, *, is_due: bool) -> None:
        nonlocal offset_s
        offset_s = midnight_s + day * DAY_S + hour * HOUR_S - world.wall_clock()
        schedule, misses = client.cron(name, expression, attempts=100, ttl=2, timeout=0), 0
        for _ in range(10 if is_due else 1):
            try:
                async with schedule as run:
                    if not is_due:
                        world.fail("cron", f"{name} ran for {run.scheduled_at} on day {day} at {hour}:00")
                return
            except NotAcquired:
                # A fault can leave this client's own claim behind, or use up an attempt, whose backoff must then pass.
                misses += not await schedule.holders()
                offset_s += 600
        if misses == 10:
            world.fail("cron", f"{name} has no run on day {day} at {hour}:00")
        if is_due:
            raise NotAcquired(f"{name} is still locked")

    async with AsyncClient(
        world.servers, random=world.random, wall_clock=lambda: world.wall_clock() + offset_s, timeout=CALL_TIMEOUT_S
    ) as client:
        if actor.random.random() < 0.3:  # The first use is by a clock that is hours ahead.
            await take_run(0, 3.1, "*/10 * * * *", is_due=False)
            await take_run(0, 0.5, "*/10 * * * *", is_due=True)
            return
        await take_run(0, 0.5, "0 1 * * *", is_due=False)
        await take_run(0, 1.5, "0 1 * * *", is_due=True)
        if actor.random.random() < 0.5:
            await take_run(0, 15, "0 2 * * *", is_due=False)
        else:
            await take_run(365, 12, "0 1 * * *", is_due=True)
            await take_run(1, 1.5, "0 1 * * *", is_due=False)
            await take_run(2, 1.5, "0 1 * * *", is_due=True)
