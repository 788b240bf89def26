"""The workload activity for the cron recipe."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from quorate.simulation.workloads.recipes.client import TTL_CHOICES_S, RecipeActor

PERIOD_S: Final = 2
ATTEMPTS: Final = 3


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
