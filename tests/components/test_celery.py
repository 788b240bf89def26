"""Compares the beat scheduler with Celery's own. tests/e2e/test_celery_beat.py covers failovers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import Celery, beat
from celery.schedules import crontab, schedule

import quorate
from quorate.celery import Scheduler
from tests.support.earlier_client import EarlierClient, earlier_client

__all__ = ["earlier_client"]


def test_entry_with_its_own_time_zone_runs_when_celery_would_run_it() -> None:
    now = datetime(2030, 3, 9, 12, 30, tzinfo=UTC)  # Daylight saving time starts on the next day.

    def local_now() -> datetime:
        return now.astimezone(ZoneInfo("America/New_York"))

    with quorate.Server() as server, Celery("shop", broker="memory://", set_as_current=False) as app:
        app.conf.update(quorate_url=server.address, quorate_beat_name="shop")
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


def test_scheduler_does_not_start_without_its_own_name() -> None:
    with Celery("tasks", set_as_current=False) as app, pytest.raises(ValueError, match="quorate_beat_name"):
        Scheduler(app)


def sends_at(address: str, time: str) -> bool:
    """Start a beat process whose clock reads `time`, and return whether it sends the task of 03:00."""
    sent = []

    class RecordingScheduler(Scheduler):
        def apply_async(self, entry: beat.ScheduleEntry, **_: Any) -> None:
            sent.append(entry.task)

    now = datetime.fromisoformat(time).replace(tzinfo=UTC)
    with Celery("shop", broker="memory://", set_as_current=False) as app:
        app.conf.update(quorate_url=address, quorate_beat_name="shop")
        app.conf.beat_schedule = {"report": {"task": "report", "schedule": crontab(0, 3, nowfun=lambda: now)}}
        with closing(RecordingScheduler(app)) as scheduler:
            scheduler.tick()
            scheduler.tick()
    return "report" in sent


@pytest.mark.integration
def test_wrong_clocks_neither_silence_an_entry_nor_repeat_its_run() -> None:
    history = [
        ("2030-03-01 02:00", False),
        ("2031-03-01 12:00", True),  # a year ahead
        ("2030-03-01 13:00", False),
        ("2030-03-02 03:01", True),
        ("2031-03-01 13:00", False),
        ("2030-03-02 02:00", False),  # an hour behind
        ("2030-03-02 03:00:01", False),
        ("2029-03-02 12:00", False),  # a year behind
        ("2030-03-02 13:00", False),
        ("2030-03-03 03:01", True),
    ]
    with quorate.Server() as server:
        assert [(time, sends_at(server.address, time)) for time, _ in history] == history


@pytest.mark.integration
def test_earlier_scheduler_continues_from_a_record_with_future_runs(
    earlier_client: Callable[[str], EarlierClient],
) -> None:
    with quorate.Server() as server:
        assert not sends_at(server.address, "2999-03-01 12:00") and not sends_at(server.address, "2020-03-01 12:00")
        assert (
            earlier_client(server.address).run(f"""
from celery import Celery, schedules
from quorate.celery import Scheduler
app = Celery("shop", broker="memory://")
app.conf.quorate_url = {server.address!r}
app.conf.beat_schedule = dict(report=dict(task="report", schedule=schedules.crontab(0, 3)))
Scheduler(app).tick()
client.get("quorate/celery-beat/shop/report").json()["total_run_count"]
""")
            == 1
        )
