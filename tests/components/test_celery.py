"""Compares the beat scheduler with Celery's own. tests/e2e/test_celery_beat.py covers failovers."""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from celery import Celery, beat
from celery.schedules import crontab, schedule

import quorate
from quorate.celery import Scheduler


def test_entry_with_its_own_time_zone_runs_when_celery_would_run_it() -> None:
    now = datetime(2030, 3, 9, 12, 30, tzinfo=UTC)  # Daylight saving time starts on the next day.

    def local_now() -> datetime:
        return now.astimezone(ZoneInfo("America/New_York"))

    with quorate.Server() as server, Celery("shop", broker="memory://", set_as_current=False) as app:
        app.conf.quorate_url = server.address
        app.conf.beat_schedule = {
            "morning": {"task": "a", "schedule": crontab(hour=6, minute=0, nowfun=local_now)},
            "midnight": {"task": "b", "schedule": schedule(timedelta(days=1), relative=True, nowfun=local_now)},
        }
        reference = beat.Scheduler(app)
        with closing(Scheduler(app)) as scheduler:
            scheduler.tick()
            scheduler.max_interval = 0  # The delays between checks use the real clock.
            scheduler._check_at_s.clear()
            for _ in range(24):
                now += timedelta(hours=1)
                scheduler.tick()
                scheduler.tick()  # This reads the new records.
                for name in app.conf.beat_schedule:
                    if reference.schedule[name].is_due().is_due:
                        reference.reserve(reference.schedule[name])
                    assert scheduler.schedule[name].last_run_at == reference.schedule[name].last_run_at, (name, now)
            assert scheduler.schedule["midnight"].total_run_count == 1
