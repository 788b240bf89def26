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


def scheduler_for(address: str, tasks: str, **settings: Any) -> closing[Scheduler]:
    """Return the scheduler of an app called "tasks", with an hourly entry for each letter."""
    app = Celery("tasks", set_as_current=False)
    app.conf.update({"broker_url": "memory://user:secret@one", "quorate_url": address, **settings})
    app.conf.beat_schedule = {task: {"task": task, "schedule": 3600} for task in tasks}
    return closing(Scheduler(app, max_interval=0.01))


@pytest.mark.parametrize(
    ("tasks", "settings"),
    [
        ("xy", {}),
        ("ab", {"broker_url": "memory://user:secret@two"}),
        ("ab", {"task_default_queue": "staging"}),
        ("ab", {"broker_transport_options": {"global_keyprefix": "staging"}}),
    ],
)
def test_other_application_cannot_use_the_default_name(
    quorate_server: quorate.Server, tasks: str, settings: dict[str, Any]
) -> None:
    with scheduler_for(quorate_server.address, "ab") as first:
        first.tick()
    with (
        scheduler_for(quorate_server.address, tasks, **settings) as other,
        pytest.raises(ValueError, match="quorate_beat_name"),
    ):
        other.tick()
    with scheduler_for(quorate_server.address, tasks, quorate_beat_name="tasks", **settings) as named:
        named.tick()
        assert named._election.held


def test_default_name_is_shared_with_standbys_and_later_versions(quorate_server: quorate.Server) -> None:
    address = quorate_server.address
    with scheduler_for(address, "ab") as active:
        active.tick()
        with scheduler_for(address, "ab", broker_url="memory://user:rotated@one") as standby:
            standby.tick()
            assert not standby._election.held
        with scheduler_for(address, "bc") as starved, pytest.raises(ValueError, match=r"\['c'\].*quorate_beat_name"):
            starved.tick()
    with scheduler_for(address, "bc") as successor:
        successor.tick()
        assert successor.schedule["b"].last_run_at == active.schedule["b"].last_run_at
    with quorate.Client(address) as client:
        assert not any(b"secret" in entry.value for entry in client.scan("quorate/celery-beat/"))


@pytest.mark.integration
def test_default_name_keeps_the_runs_of_the_earlier_scheduler(
    quorate_server: quorate.Server, earlier_client: Callable[[str], EarlierClient]
) -> None:
    last_run_at = earlier_client(quorate_server.address).run(f"""
from celery import Celery
from quorate.celery import Scheduler
app = Celery("tasks", broker="memory://")
app.conf.update(quorate_url={quorate_server.address!r}, beat_schedule=dict(a=dict(task="a", schedule=3600)))
scheduler = Scheduler(app)
scheduler.tick()
scheduler.close()
scheduler.schedule["a"].last_run_at.isoformat()
""")
    with scheduler_for(quorate_server.address, "x") as other, pytest.raises(ValueError, match="quorate_beat_name"):
        other.tick()
    with scheduler_for(quorate_server.address, "ab") as upgraded:
        upgraded.tick()
        assert upgraded.schedule["a"].last_run_at == datetime.fromisoformat(last_run_at)


def sends_at(address: str, time: str, hour: int = 3) -> bool:
    """Start a beat process whose clock reads `time`, and return whether it sends the daily task of that hour."""
    sent = []

    class RecordingScheduler(Scheduler):
        def apply_async(self, entry: beat.ScheduleEntry, **_: Any) -> None:
            sent.append(entry.task)

    now = datetime.fromisoformat(time).replace(tzinfo=UTC)
    with Celery("shop", broker="memory://", set_as_current=False) as app:
        app.conf.update(quorate_url=address, quorate_beat_name="shop")
        app.conf.beat_schedule = {"report": {"task": "report", "schedule": crontab(0, hour, nowfun=lambda: now)}}
        with closing(RecordingScheduler(app)) as scheduler:
            scheduler.tick()
            scheduler.tick()
    return "report" in sent


def test_changed_crontab_repeats_no_run_and_makes_up_for_a_missed_one(quorate_server: quorate.Server) -> None:
    history = [
        ("2030-03-01 00:30", 1, False),
        ("2030-03-01 01:01", 1, True),
        ("2030-03-01 15:00", 2, False),
        ("2030-03-02 01:30", 2, False),
        ("2030-03-02 02:01", 2, True),
        ("2030-03-03 15:00", 3, True),
        ("2030-03-03 15:01", 3, False),
    ]
    assert [(time, hour, sends_at(quorate_server.address, time, hour)) for time, hour, _ in history] == history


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
