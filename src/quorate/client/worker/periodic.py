"""Submits the jobs of `quorate.periodic`. Every worker takes part in the schedule, and one of them gets each run."""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.client.jobs.function_job import FunctionPolicy
from quorate.client.jobs.submission import AsyncSubmitter
from quorate.client.recipes.cron import AsyncCron
from quorate.client.shared.context import ClientContext
from quorate.common.cron import CronSchedule
from quorate.common.retry_policy import Backoff
from quorate.net.wire.job_records import FunctionRecord
from quorate.objects.protocol.messages import JobSchedule

DEDUP_WINDOW_S: Final = 3600
SUBMIT_ATTEMPTS: Final = 1000


async def submit_next_run(
    context: ClientContext, policy: FunctionPolicy, schedule: JobSchedule, ttl_s: float, timeout_s: float | None
) -> None:
    """Wait until this worker gets a run, and submit it. Raises `NotAcquired` after the timeout."""
    name, times = f"{schedule.queue}:{schedule.name}", CronSchedule(schedule.expression, schedule.timezone)
    async with AsyncCron(context, name, times, SUBMIT_ATTEMPTS, Backoff(1, 10), ttl_s, timeout_s) as run:
        # If this worker dies before it has completed the run, the next one submits a duplicate, which is dropped.
        dedup_id = f"{schedule.name[:100]}@{run.scheduled_at.timestamp():.0f}"
        record = FunctionRecord(schedule.activity, msgspec.Raw(schedule.arguments), 0, 0, 0, secret=schedule.is_secret)
        await AsyncSubmitter(context, policy, dedup_id=dedup_id, dedup_window=DEDUP_WINDOW_S)._add(record)
