"""A Celery beat scheduler that can run on several machines: `celery -A app beat -S quorate.celery:Scheduler`.

The beat processes hold an election, and only the leader sends tasks. It sends a task first and records the run
afterwards, so a crash between the two steps repeats the run instead of losing it. The task's id is derived from the
previous record, so both copies have the same id.

A recorded run that lies in the future must not silence its entry, so the entry then starts again from the present. The
record keeps that run in `future_runs`, because this process may be the one whose clock is wrong. It counts as the last
run again for any process whose clock reaches it.

A record names its crontab and the next due time. A new crontab then applies from its first use, instead of from the
last run, unless the old one has missed that time.

Without `quorate_beat_name`, the schedule has the app's name, which unrelated applications may have too. The leader
therefore describes its application in `quorate/celery-beat/NAME%app`, and a process that does not match exits. A name
that is derived from the broker's URL would instead send every task twice if two hosts spell that URL differently.

The client's thread renews the lease, so the leadership does not depend on how long beat sleeps between ticks.
"""

from __future__ import annotations

import json
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NoReturn

from celery import Celery, beat
from celery.schedules import crontab
from kombu.connection import Connection
from kombu.exceptions import OperationalError

from quorate.client.recipes.wait_queue import recipe_key, recipe_prefix
from quorate.client.sync_client import Client
from quorate.common.docs_links import docs_link
from quorate.common.duration import to_seconds
from quorate.common.text import get_logger
from quorate.errors import LockLost, NotAcquired, QuorateError

__all__ = ["Scheduler"]

logger = get_logger(__name__)

DEFAULT_LEASE_S: Final = 10
MIN_LEASE_S: Final = 3
TAKEOVER_S: Final = 1
"""The part of the configured lease that is reserved for the cluster to revoke it and for a standby to take over."""
MAX_SLEEP_S: Final = 1.0
"""A process that has lost the leadership or the cluster campaigns again after this time."""
ENTRY_RETRY_DELAY_S: Final = 5.0
CLOCK_TOLERANCE_S: Final = 5.0
"""A last run that is no further in the future is simply waited for."""
MAX_FUTURE_RUNS: Final = 4
NAMESPACE_OPTIONS: Final = ("global_keyprefix", "master_name", "queue_name_prefix", "region")
"""The transport options that select different queues behind the same broker URL."""


@dataclass(slots=True)
class _SentRun:
    """The latest run that this process sent. If an outage prevented its record, it is recorded without a resend."""

    task_id: str
    record: dict[str, Any]


class Scheduler(beat.Scheduler):  # type: ignore[misc]  # Celery has no type annotations.
    """Sends the tasks of `beat_schedule` from one of several beat processes, and keeps last-run times in Quorate.

    It reads the Celery settings `quorate_url`, `quorate_client_options`, `quorate_beat_name` and `quorate_beat_lease`.

    Raises:
        ValueError: A setting is invalid. `tick` raises it if `quorate_beat_name` is missing, and another application
            uses the schedule with the app's name.
    """

    def __init__(self, app: Celery, *args: Any, **kwargs: Any) -> None:
        self._has_own_name = bool(app.conf.get("quorate_beat_name"))
        self._name = app.conf.get("quorate_beat_name") or app.main or "celery"
        self._lease_s = to_seconds(app.conf.get("quorate_beat_lease", DEFAULT_LEASE_S))
        if not isinstance(self._lease_s, int | float) or not self._lease_s >= MIN_LEASE_S:
            raise ValueError(f"quorate_beat_lease={self._lease_s!r}: expected at least {MIN_LEASE_S} seconds")
        self._prefix = recipe_prefix("celery-beat", self._name).decode()
        self._app_key = recipe_key("celery-beat", self._name).decode() + "%app"
        # The client connects on first use, so the instance that Celery creates for its banner opens no connection.
        self._client = Client(app.conf.get("quorate_url"), **app.conf.get("quorate_client_options", {}))
        self._election = self._client.election(f"celery-beat:{self._name}", ttl=int(self._lease_s) - TAKEOVER_S)
        self._check_at_s: dict[str, float] = {}
        """When each entry may be due next, by the monotonic clock."""
        self._sent: dict[str, _SentRun] = {}
        super().__init__(app, *args, **kwargs)

    @property
    def info(self) -> str:
        """The line for beat's startup banner."""
        return f"    . quorate -> schedule {self._name!r}, lease {self._lease_s:g} s"

    def setup_schedule(self) -> None:
        """Load the entries. The base class uses the opposite order, which drops Celery's own cleanup task."""
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)

    def tick(self) -> float:
        """Campaign or send the due tasks, and return the seconds until the next call."""
        try:
            if not self._election.held:
                self._campaign()
            for entry in [*self.schedule.values()]:
                if self._check_at_s.get(entry.name, 0) <= time.monotonic():
                    self._check_at_s[entry.name] = time.monotonic() + min(self._check(entry), self.max_interval)
        except NotAcquired:
            return 0
        except QuorateError as error:
            logger.warning("beat: Sending no tasks until Quorate confirms this process as active: %s", error)
            return MAX_SLEEP_S
        except OperationalError as error:
            logger.error("beat: Cannot reach the broker, so another process may take over: %s", error)
            self._resign()
            return MAX_SLEEP_S
        delays_s = [self._check_at_s.get(name, 0) - time.monotonic() for name in self.schedule]
        return max(0, min([MAX_SLEEP_S, *delays_s]))

    def close(self) -> None:
        """Resign, so that a standby takes over without waiting for the lease."""
        self._client.close()
        super().close()

    def _campaign(self) -> None:
        self._resign()
        self._check_application(is_standby=False)
        try:
            # The timeout lets `tick` return regularly, which Celery's health check and shutdown rely on.
            self._election.acquire(timeout=min(self._lease_s, self.max_interval))
        except NotAcquired:
            self._check_application(is_standby=True)
            raise
        try:
            self._check_application(is_standby=False)  # Another one may have been active during the wait.
            self._client.put(self._app_key, {"destination": _destination(self.app), "tasks": self._own_tasks()})
        except BaseException:
            self._resign()
            raise
        self._check_at_s.clear()
        logger.info("beat: This process is now active for schedule %r", self._name)

    def _own_tasks(self) -> dict[str, str]:
        """Return the task of each entry by name, without Celery's built-in tasks, which every application has."""
        return {name: entry.task for name, entry in self.schedule.items() if not entry.task.startswith("celery.")}

    def _check_application(self, *, is_standby: bool) -> None:
        """Raise `ValueError` if the schedule has the default name, and may belong to another application.

        A new version of an application has a task in common with the previous one. So may another application, and a
        standby therefore does not keep waiting for a leader that lacks one of its entries.
        """
        if self._has_own_name:
            return
        tasks = self._own_tasks()
        if (stored := self._client.get(self._app_key)) is None:  # An earlier release has stored only its runs.
            names = {run.key.removeprefix(self._prefix) for run in self._client.scan(self._prefix)}
            if (names := names - {"celery.backend_cleanup"}) and names.isdisjoint(tasks):
                self._refuse("has none of these entries")
            return
        other = stored.json()
        if other["destination"] != _destination(self.app):
            self._refuse("has another broker or default queue")
        if other["tasks"] != tasks and set(other["tasks"].values()).isdisjoint(tasks.values()):
            self._refuse("has none of these tasks")
        if is_standby and (missing := sorted(name for name, _ in tasks.items() - other["tasks"].items())):
            self._refuse(f"is active, and does not send {missing}")

    def _refuse(self, difference: str) -> NoReturn:
        raise ValueError(
            f"the beat schedule {self._name!r} is used by an application that {difference}. Set quorate_beat_name in "
            f"Celery's configuration: to {self._name!r} if that is a version of this application in the same "
            f"environment, and otherwise to a name of its own; see {docs_link('guides/celery-beat.md')}"
        )

    def _resign(self) -> None:
        with suppress(LockLost, RuntimeError):  # The leadership is already lost, or was not acquired.
            self._election.release()

    def _check(self, entry: beat.ScheduleEntry) -> float:
        """Return the seconds until the entry's next check. A faulty entry does not stop the others."""
        try:
            delay_s = self._send_if_due(entry)
            return float(self.max_interval if delay_s is None else delay_s)
        except QuorateError, OperationalError:
            raise
        except Exception:
            logger.exception("beat: Cannot schedule %s; trying again in %g s", entry.name, ENTRY_RETRY_DELAY_S)
            return ENTRY_RETRY_DELAY_S

    def _send_if_due(self, entry: beat.ScheduleEntry) -> float | None:
        key = self._prefix + entry.name
        while (stored := self._client.get(key)) is None:
            # Without a record of its first use, every failover would restart the entry's interval.
            self._client.create(key, _to_record(entry))
        record = stored.json()
        past_runs, future_runs = _split_runs(entry, record)
        if not past_runs:
            logger.warning(
                "beat: The last run of %s is in the future, at %s, so its schedule starts again from now. "
                "Check the clocks of all beat machines",
                entry.name,
                record["last_run_at"],
            )
            entry.last_run_at, entry.total_run_count = entry.default_now(), record["total_run_count"]
            self._client.replace(stored, _to_record(entry, future_runs))
            return 0
        last_run_at = past_runs[-1]
        # Celery evaluates a schedule in the zone of its last run, which `nowfun` can set. A record has only an offset.
        zone = entry.default_now().tzinfo or self.app.timezone
        entry.last_run_at = last_run_at.astimezone(zone) if last_run_at.tzinfo else last_run_at
        entry.total_run_count = record["total_run_count"]
        if _is_new_crontab(entry, record):
            entry.last_run_at = max(entry.last_run_at, entry.default_now(), key=datetime.timestamp)
            self._client.replace(stored, _to_record(entry, future_runs))
            return MAX_SLEEP_S
        state: tuple[bool, float | None] = self.is_due(entry)
        is_due, delay_s = state
        if not is_due:
            return delay_s
        task_id = str(uuid.uuid5(uuid.NAMESPACE_URL, json.dumps([key, record])))
        run = self._sent.get(entry.name)
        if run is None or run.task_id != task_id:
            run = _SentRun(task_id, _to_record(next(entry), future_runs))
            self._send(entry, task_id)
            self._sent[entry.name] = run
        else:
            delay_s = 0  # Later runs may have become due during the outage.
        # The compare-and-swap keeps a process that was paused from overwriting the records of its successor.
        self._client.replace(stored, run.record)
        return delay_s

    def _send(self, entry: beat.ScheduleEntry, task_id: str) -> None:
        """Publish the entry's task. Raises `OperationalError` if the broker cannot be reached."""
        message = copy(entry)
        message.options = {"task_id": task_id, **entry.options}
        with self._resign_if_stuck(), self.app.producer_or_acquire() as producer:
            # Try each broker once. Celery would retry for minutes, while a standby may be able to reach one.
            producer.connection.ensure_connection(max_retries=max(len(producer.connection.alt) - 1, 0))
            if not self._election.held:
                raise self._election._lost_error()
            logger.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
            try:
                self.apply_async(message, producer=producer, advance=False)
            except beat.SchedulingError as error:
                if isinstance(error.__context__, (OperationalError, *producer.connection.connection_errors)):
                    raise OperationalError(str(error)) from error
                raise

    @contextmanager
    def _resign_if_stuck(self) -> Iterator[None]:
        """Resign if the block outlasts the lease, which the client would renew forever while a connection hangs."""
        timer = threading.Timer(self._lease_s, self._resign)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()


def _split_runs(entry: beat.ScheduleEntry, record: dict[str, Any]) -> tuple[list[datetime], list[datetime]]:
    """Split a record's runs, in order of time, into those that count and those after the entry's next due time."""
    times = [record["last_run_at"], *record.get("future_runs", ())]
    runs = sorted(map(datetime.fromisoformat, times), key=datetime.timestamp)
    now = entry.default_now()
    limit_s = now.timestamp() + CLOCK_TOLERANCE_S
    if runs[-1].timestamp() > limit_s:
        limit_s += entry.schedule.is_due(now)[1] or 0
    past_runs = [run for run in runs if run.timestamp() <= limit_s]
    return past_runs, runs[len(past_runs) :][:MAX_FUTURE_RUNS]


def _destination(app: Celery) -> list[str]:
    """Describe where the application sends its tasks, without passwords."""
    with app.connection_for_write() as first:
        brokers = {f"{each.as_uri()} {each.virtual_host}" for each in (first, *map(Connection, first.alt))}
        options = [f"{name}={value}" for name in NAMESPACE_OPTIONS if (value := first.transport_options.get(name))]
    return [*sorted(brokers), *options, app.conf.task_default_queue]


def _crontab_key(entry: beat.ScheduleEntry) -> str:
    return f"{entry.schedule!r} {entry.default_now().tzinfo}"


def _is_new_crontab(entry: beat.ScheduleEntry, record: dict[str, Any]) -> bool:
    """Return whether the entry's crontab replaces the record's, and that has missed no run."""
    return (
        isinstance(entry.schedule, crontab)
        and "crontab" in record
        and record["crontab"] != _crontab_key(entry)
        and record["due_s"] > entry.default_now().timestamp()
    )


def _to_record(entry: beat.ScheduleEntry, future_runs: Sequence[datetime] = ()) -> dict[str, Any]:
    record = {"last_run_at": entry.last_run_at.isoformat(), "total_run_count": entry.total_run_count}
    if isinstance(entry.schedule, crontab):
        remaining_s = entry.schedule.remaining_estimate(entry.last_run_at).total_seconds()
        record |= {"crontab": _crontab_key(entry), "due_s": round(entry.default_now().timestamp() + remaining_s)}
    return record | ({"future_runs": [run.isoformat() for run in future_runs]} if future_runs else {})
