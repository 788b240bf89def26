"""Tests for the cron recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import logging
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pytest

import quorate
from quorate.client.recipes.cron import Cron
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.earlier_client import EarlierClient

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


def timestamp(time: str) -> float:
    """Return the Unix time of a UTC time, whose year and month default to March 2027."""
    return datetime.fromisoformat(time if "-" in time else f"2027-03-{time}").replace(tzinfo=UTC).timestamp()


def run_at(address: str, name: str, time: str, expression: str, **options: Any) -> float | None:
    """Start a client whose clock reads `time`, and return the scheduled time of the run that it gets at once."""
    with (
        quorate.Client(address, wall_clock=lambda: timestamp(time)) as client,
        suppress(quorate.NotAcquired),
        client.cron(name, expression, timeout=0, **options) as run,
    ):
        return run.scheduled_at.timestamp()
    return None


ONE, TWO = "0 1 * * *", "0 2 * * *"
FIRST_RUN = [("01 00:30", ONE, None), ("01 01:01", ONE, "01 01:00")]
HISTORIES: dict[str, list[tuple[str, str, str | None]]] = {
    "changed": [*FIRST_RUN, ("01 15:00", TWO, None), ("02 01:30", TWO, None), ("02 15:00", TWO, "02 02:00")],
    "missed before a change": [*FIRST_RUN, ("03 15:00", TWO, "02 01:00"), ("03 15:01", TWO, None)],
    "changed twice": [*FIRST_RUN, ("01 15:00", "@weekly", None), ("03 15:00", "0 2 * * SUN", None)],
    "rollout": [
        *FIRST_RUN,
        ("01 15:00", TWO, None),
        ("01 15:01", ONE, None),
        ("01 15:02", TWO, None),
        ("02 00:59", ONE, None),
        ("02 00:59", TWO, None),
        ("02 01:01", ONE, "02 01:00"),
        ("02 15:00", TWO, None),
    ],
    "rollback": [
        ("01 00:30", TWO, None),
        ("01 00:40", ONE, None),
        ("01 01:01", ONE, "01 01:00"),
        ("01 15:00", TWO, None),
    ],
    "ahead": [
        *FIRST_RUN,
        ("2028-03-01 12:00", ONE, "02 01:00"),
        ("2028-03-02 01:01", ONE, "2028-03-02 01:00"),
        ("02 01:01", ONE, None),
        ("03 01:01", ONE, "03 01:00"),
        ("03 01:02", ONE, None),
        ("2028-03-02 12:00", ONE, None),
        ("06 15:00", ONE, "04 01:00"),
        ("06 15:01", ONE, None),
    ],
    "ahead at first use": [
        ("2028-03-01 00:30", ONE, None),
        ("2028-03-01 01:01", ONE, "2028-03-01 01:00"),
        ("01 12:00", ONE, None),
        ("02 01:01", ONE, "02 01:00"),
    ],
    "minutes ahead at first use": [("01 01:05", ONE, None), ("01 00:55", ONE, None), ("01 01:00", ONE, "01 01:00")],
    "ahead at a change": [
        *FIRST_RUN,
        *[
            ("2028-03-01 12:00", TWO, "02 01:00"),
            ("02 01:30", TWO, None),
            ("02 02:01", TWO, "02 02:00"),
            ("03 02:01", TWO, "03 02:00"),
        ],
    ],
    "behind": [
        *FIRST_RUN,
        ("02 01:01", ONE, "02 01:00"),
        ("01 00:00", ONE, None),
        ("01 01:01", ONE, None),
        ("02 01:00", ONE, None),
        ("1970-01-01 00:01", ONE, None),
        ("02 12:00", ONE, None),
        ("09 12:00", ONE, "03 01:00"),
        ("09 11:00", ONE, None),
    ],
}


@pytest.mark.integration
@pytest.mark.parametrize("name", HISTORIES)
def test_changed_expressions_and_wrong_clocks_neither_repeat_nor_lose_runs(address: str, name: str) -> None:
    for time, expression, expected in HISTORIES[name]:
        assert run_at(address, name, time, expression) == (expected and timestamp(expected)), (time, expression)


def test_changed_time_zone_repeats_no_run(address: str) -> None:
    for time, expression, _ in FIRST_RUN:
        run_at(address, "zone", time, expression)
    assert run_at(address, "zone", "01 15:00", ONE, timezone="America/New_York") is None
    assert run_at(address, "zone", "02 15:00", ONE, timezone="America/New_York") == timestamp("02 06:00")


@pytest.mark.integration
def test_waiting_client_keeps_its_time_during_a_rollout_and_a_clock_correction(address: str) -> None:
    clock = FakeClock()
    clock.now_s = timestamp("2028-03-01 00:30")
    with ThreadPoolExecutor() as pool, quorate.Client(address, wall_clock=clock) as client:
        schedule = client.cron("waiting", TWO, timeout=scaled(20))
        acquisition = pool.submit(schedule.acquire)
        before = eventually(lambda: client.get("quorate/cron/waiting%state"), "the first use")
        clock.now_s = timestamp("01 00:30")
        eventually(lambda: client.get(before.key) != before and not schedule.holders(), "the correction is noticed")
        for time, expression, expected in FIRST_RUN:
            assert run_at(address, "waiting", time, expression) == (expected and timestamp(expected))
        clock.now_s = timestamp("01 02:01")
        assert acquisition.result() and schedule.scheduled_at.timestamp() == timestamp("01 02:00")


def test_backoff_counts_from_the_failure_unless_that_is_in_the_future(address: str) -> None:
    clock = FakeClock()
    with quorate.Client(address, wall_clock=clock) as client:
        schedule = client.cron("backoff", "@daily", backoff=quorate.Backoff(60, 100, jitter=False), timeout=0)
        assert_no_run(schedule)
        clock.now_s += DAY_S
        for delay_s in (60, 100):
            with pytest.raises(KeyError), schedule:
                clock.now_s += 1000
                raise KeyError
            clock.now_s += delay_s - 1
            assert_no_run(schedule)
            clock.now_s += 1
        clock.now_s += 365 * DAY_S
        with pytest.raises(KeyError), schedule:
            raise KeyError
        clock.now_s -= 365 * DAY_S
        with schedule as run:
            assert (run.scheduled_at.day, run.attempt) == (2, 4)
        clock.now_s += DAY_S
        with schedule as run:
            assert (run.scheduled_at.day, run.attempt) == (3, 1)
        with pytest.raises(TypeError, match=r"quorate\.Backoff"):
            client.cron("backoff", "@daily", backoff=5)  # type: ignore[arg-type]


@pytest.mark.parametrize("ending", ["error", "crash", "shutdown"])
def test_abandoned_run_is_logged_once_as_an_error(address: str, ending: str, caplog: pytest.LogCaptureFixture) -> None:
    def errors() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]

    clock, name = FakeClock(), f"abandoned by {ending}"
    with quorate.Client(address, wall_clock=clock) as client:
        schedule = client.cron(name, "@daily", attempts=1)
        assert_no_run(schedule)
        clock.now_s += DAY_S
        if ending == "crash":
            with quorate.Client(address, wall_clock=clock) as other:
                other.cron(name, "@daily", attempts=1).acquire()
        else:
            with suppress(KeyError, KeyboardInterrupt), schedule:
                raise KeyError if ending == "error" else KeyboardInterrupt
            assert errors()
        for _ in range(2):
            assert_no_run(schedule)
        (message,) = errors()
        assert f"{name!r} for 2026-06-02T00:00:00+00:00 is abandoned" in message


WORKER = """
import asyncio, signal, sys, time, quorate
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, signal.default_int_handler)
address, name, now = sys.argv[1:]

async def work(client):
    async with client.cron(name, "@daily", attempts=2):
        print(flush=True)
        await asyncio.sleep(600)

async def main():
    async with quorate.AsyncClient(address, wall_clock=lambda: float(now)) as client:
        await (asyncio.wait([asyncio.create_task(work(client))]) if "task" in name else work(client))

if "async" in name:
    asyncio.run(main())
with quorate.Client(address, wall_clock=lambda: float(now)) as client, client.cron(name, "@daily", attempts=2):
    print(flush=True)
    for _ in range(6000):  # Python handles a signal that arrives just before a sleep only after it.
        time.sleep(0.1)
"""


@pytest.mark.integration
@pytest.mark.parametrize("name", ["blocking SIGTERM", "async SIGINT", "async SIGTERM", "async task SIGTERM"])
def test_graceful_shutdown_costs_no_attempt(quorate_server: quorate.Server, name: str) -> None:
    clock = FakeClock()
    with quorate.Client(quorate_server.address, wall_clock=clock) as client:
        schedule = client.cron(name, "@daily", attempts=2, timeout=scaled(20))
        assert_no_run(schedule)
        clock.now_s += DAY_S
        command = [sys.executable, "-c", WORKER, quorate_server.address, name, str(clock.now_s)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as worker:
            assert worker.stdout is not None and worker.stdout.readline()
            worker.send_signal(signal.Signals[name.split()[-1]])
        with schedule as run:
            assert (run.scheduled_at.day, run.attempt) == (2, 1)


def test_cancellation_by_a_timeout_counts_as_an_attempt(address: str) -> None:
    async def main() -> None:
        clock = FakeClock()
        async with quorate.AsyncClient(address, wall_clock=clock) as client:
            schedule = client.cron("cancelled", "@daily", backoff=quorate.Backoff(0), timeout=0)
            with pytest.raises(quorate.NotAcquired):
                await schedule.acquire()
            clock.now_s += DAY_S
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as timeout, schedule:
                    timeout.reschedule(0)
                    await asyncio.Event().wait()
            async with schedule as run:
                assert run.attempt == 2

    asyncio.run(main())


EARLIER_RUN_AT = """
def run_at(now, expression):
    with quorate.Client(address, wall_clock=lambda: now) as client:
        try:
            with client.cron("both", expression, timeout=0) as run:
                return run.scheduled_at.timestamp()
        except quorate.NotAcquired:
            return None
"""


@pytest.mark.integration
def test_schedule_is_shared_with_the_earlier_client(
    address: str, earlier_client: Callable[[str], EarlierClient]
) -> None:
    old = earlier_client(address)
    old.run(f"address = {address!r}\n{EARLIER_RUN_AT}")
    history = [
        *[("old", *step) for step in FIRST_RUN],
        *[("new", "01 15:00", TWO, None), ("old", "01 15:01", ONE, None), ("old", "02 01:01", ONE, "02 01:00")],
        *[("new", "02 15:00", TWO, None), ("new", "03 02:01", TWO, "03 02:00"), ("old", "03 02:02", TWO, None)],
        *[("old", "04 02:01", TWO, "04 02:00"), ("old", "05 02:01", TWO, "05 02:00"), ("new", "05 02:02", TWO, None)],
        *[("new", "04 02:01", TWO, None), ("new", "07 15:00", TWO, "06 02:00")],
        *[("old", "2028-03-01 12:00", TWO, "08 02:00"), ("new", "08 02:01", TWO, None)],
        *[("new", "09 02:01", TWO, "09 02:00"), ("old", "09 02:02", TWO, None), ("old", "10 02:01", TWO, "10 02:00")],
        *[("new", "10 02:02", TWO, None), ("new", "11 02:01", TWO, "11 02:00")],
    ]
    for version, time, expression, expected in history:
        if version == "old":
            result = old.run(f"run_at({timestamp(time)}, {expression!r})")
        else:
            result = run_at(address, "both", time, expression)
        assert result == (expected and timestamp(expected)), (version, time)
    client = quorate.Client(address, wall_clock=lambda: timestamp("12 02:01"))
    with client, pytest.raises(KeyboardInterrupt), client.cron("both", TWO):
        raise KeyboardInterrupt
    assert old.run(f"run_at({timestamp('12 02:02')}, {TWO!r})") == timestamp("12 02:00")
