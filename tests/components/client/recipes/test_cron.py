"""Tests for the cron recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import pytest

import quorate
from quorate.client.recipes.cron import Cron
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually

DAY_S = 86_400


class FakeClock:
    now_s = datetime.fromisoformat("2026-06-01 12:00Z").timestamp()

    def __call__(self) -> float:
        return self.now_s


def assert_no_run(schedule: Cron) -> None:
    with pytest.raises(quorate.NotAcquired):
        schedule.acquire(timeout=0)


def test_missed_times_become_one_run_and_runs_do_not_overlap(address: str) -> None:
    clock = FakeClock()
    with quorate.Client(address, wall_clock=clock) as client:
        first, second = (client.cron("missed", "0 3 * * *", timezone="Europe/Berlin") for _ in range(2))
        assert_no_run(first)
        clock.now_s += 5 * DAY_S
        with first as run:
            assert run.scheduled_at.isoformat() == "2026-06-02T03:00:00+02:00"
            clock.now_s += 2 * DAY_S
            assert_no_run(second)
        with second as run:
            assert (run.scheduled_at.day, run.attempt) == (7, 1)
        clock.now_s += 60
        assert_no_run(first)


def test_failed_or_lost_run_is_repeated_until_no_attempt_is_left(address: str) -> None:
    clock = FakeClock()
    with quorate.Client(address, wall_clock=clock) as client, quorate.Client(address) as operator:
        schedule = client.cron("failing", "@daily", attempts=2, timeout=20)
        assert_no_run(schedule)
        clock.now_s += DAY_S
        with pytest.raises(quorate.LockLost), schedule as run:
            operator.delete(run._lock_key())
        assert_no_run(schedule)
        clock.now_s += 1
        with pytest.raises(KeyError), schedule as run:
            assert (run.scheduled_at.day, run.attempt) == (2, 2)
            raise KeyError
        clock.now_s += 60
        assert_no_run(schedule)
        clock.now_s += DAY_S
        with schedule as run:
            assert (run.scheduled_at.day, run.attempt) == (3, 1)


@pytest.mark.integration
def test_waiting_clients_get_different_runs(address: str) -> None:
    async def take_run() -> datetime:
        async with quorate.AsyncClient(address) as client, client.cron("shared", "* * * * * *") as run:
            return run.scheduled_at

    async def main() -> None:
        first, second = await asyncio.gather(take_run(), take_run())
        assert first != second

    asyncio.run(main())


@pytest.mark.integration
def test_waiting_client_outlasts_an_outage(caplog: pytest.LogCaptureFixture) -> None:
    clock = FakeClock()
    with (
        ThreadPoolExecutor() as pool,
        quorate.Server() as server,
        quorate.Client(server.address, wall_clock=clock, timeout=2) as client,
    ):
        schedule = client.cron("outage", "@daily")
        assert_no_run(schedule)
        server.stop()
        with pytest.raises(quorate.Unavailable):
            schedule.acquire(timeout=0.2)
        clock.now_s += DAY_S
        acquisition = pool.submit(schedule.acquire)
        eventually(lambda: "waits for the cluster" in caplog.text, "a failed request")
        server.start()
        assert acquisition.result(scaled(60)) and schedule.scheduled_at.day == 2
