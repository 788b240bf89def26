"""Tests that a cron task runs once for each scheduled time, even if the leader's wall clock steps backward."""

from __future__ import annotations

import asyncio
import json
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

import quorate
from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.services.objects.store.commands import Task
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import task_key
from quorate.simulation.workloads.objects.worker_process import current_process
from tests.support.objects.tasks import list_tasks
from tests.support.objects_cluster import SynchronizedCluster

pytestmark = pytest.mark.integration
PERIOD_S = 20


def _attempt() -> None:
    """Report an attempt, which fails during the first half second of a period in true time."""
    process = current_process()
    if process.wall_ms() % (PERIOD_S * 1000) < 500:
        process.report("failure")
        raise OSError
    process.report("success")


@quorate.activity(backoff=quorate.Backoff(1, jitter=False))
async def export() -> None:
    _attempt()


class Report(quorate.Object):
    def enable(self, kind: str) -> None:
        later = self.later(name="report", cron=f"*/{PERIOD_S} * * * * *")
        if kind == "activity":
            later.run(export)
        else:
            later.call(Report.create, self.key)

    def create(self) -> None:
        _attempt()


@pytest.mark.parametrize("kind", ["call", "activity"])
def test_cron_time_is_not_repeated_after_a_backward_clock_step(kind: str) -> None:
    cluster = SynchronizedCluster(served=[Report, export], node_count=1)
    events: list[str] = []

    def on_attempt(event: str) -> None:
        if not events:
            cluster.nodes.machine(0).wall_offset_ms -= 5000
        events.append(event)

    cluster.process_behavior.on_report = on_attempt
    cluster.run(0, cluster.frontend(0).call(ObjectName("report", "a"), "enable", json.dumps({"kind": kind}).encode()))
    [first] = list_tasks(cluster)
    cluster.wait_until(lambda: events)
    cluster.sleep(10)
    assert events == ["failure", "success"]
    [second] = list_tasks(cluster)
    assert first.due_at and second.due_at and (second.due_at - first.due_at).total_seconds() == PERIOD_S


class Digest(quorate.Object):
    def enable(self, delay_s: int = 0, at_s: int = 0, label: str = "") -> None:
        at = datetime.fromtimestamp(at_s, UTC) if at_s else None
        self.later(delay_s, "digest", at=at, cron=f"*/{PERIOD_S} * * * * *").call(Digest.send, self.key, label)

    def send(self, label: str) -> None:
        current_process().report(label)


@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize("start", ["none", "delay", "past", "future", "within step"])
def test_only_a_changed_declaration_repeats_a_time_after_a_backward_clock_step(start: str, is_changed: bool) -> None:
    cluster = SynchronizedCluster(served=[Digest], node_count=1)
    events: list[str] = []
    cluster.process_behavior.on_report = events.append
    cluster.process_behavior.has_true_time = False
    machine = cluster.nodes.machine(0)
    next_s = (machine.wall_ms() // 1000 // PERIOD_S + 1) * PERIOD_S
    starts = {
        "delay": {"delay_s": 1},
        "past": {"at_s": next_s - 100},
        "future": {"at_s": next_s + 5},
        "within step": {"at_s": next_s + PERIOD_S - 1},
    }

    def declare(label: str) -> None:
        body = json.dumps({"label": label, **starts.get(start, {})}).encode()
        cluster.run(0, cluster.frontend(0).call(ObjectName("digest", "a"), "enable", body))

    declare("old")
    [first] = list_tasks(cluster)
    assert first.due_at
    cluster.sleep(first.due_at.timestamp() - machine.wall_ms() / 1000 + 1)
    assert events == ["old"]
    if start == "within step":
        declare("old")  # The start time has passed, and will be in the future again after the step.
    machine.wall_offset_ms -= 5000
    declare("new" if is_changed else "old")
    cluster.sleep(10)
    assert events == (["old", "new"] if is_changed else ["old"])


@quorate.activity
async def archive() -> None:
    current_process().report("run")
    await asyncio.sleep(1)


class Archive(quorate.Object):
    def enable(self, delay_s: int) -> None:
        self.later(delay_s, "archive", cron=f"*/{PERIOD_S} * * * * *").run(archive)


@pytest.mark.parametrize("new_delay_s", [0, 1], ids=["removed delay", "same delay"])
def test_declaration_during_an_attempt_does_not_repeat_its_time(new_delay_s: int) -> None:
    cluster = SynchronizedCluster(served=[Archive, archive], node_count=1)
    events: list[str] = []
    cluster.process_behavior.on_report = events.append
    cluster.process_behavior.has_true_time = False

    def declare(delay_s: int) -> None:
        body = json.dumps({"delay_s": delay_s}).encode()
        cluster.run(0, cluster.frontend(0).call(ObjectName("archive", "a"), "enable", body))

    declare(1)
    cluster.wait_until(lambda: events)
    declare(new_delay_s)
    cluster.sleep(2)
    cluster.nodes.machine(0).wall_offset_ms -= 5000
    declare(new_delay_s)
    cluster.sleep(10)
    assert events == ["run"]
    cluster.sleep(PERIOD_S)
    assert events == ["run", "run"]


@quorate.activity(backoff=quorate.Backoff(2, jitter=False))
async def upload() -> None:
    current_process().report("run")
    await asyncio.sleep(1)
    raise OSError


class Upload(quorate.Object):
    def enable(self, delay_s: int) -> None:
        self.later(delay_s, "upload", cron=f"*/{PERIOD_S} * * * * *").run(upload)


def test_retry_is_kept_if_the_delay_was_removed_during_the_failed_attempt() -> None:
    cluster = SynchronizedCluster(served=[Upload, upload], node_count=1)
    events: list[str] = []
    cluster.process_behavior.on_report = events.append
    cluster.process_behavior.has_true_time = False

    def declare(delay_s: int) -> None:
        body = json.dumps({"delay_s": delay_s}).encode()
        cluster.run(0, cluster.frontend(0).call(ObjectName("upload", "a"), "enable", body))

    declare(1)
    cluster.wait_until(lambda: events)
    declare(0)
    cluster.sleep(2)
    [retry] = list_tasks(cluster)
    cluster.nodes.machine(0).wall_offset_ms -= 5000
    declare(0)
    assert [(task.id, task.attempts) for task in list_tasks(cluster)] == [(retry.id, 1)]


NOW_MS = 1_800_000_000_000


@pytest.mark.parametrize(
    ("old_start_ms", "new_start_ms", "is_kept"),
    [
        pytest.param(NOW_MS, -NOW_MS, True, id="same time that has passed"),
        pytest.param(-NOW_MS, NOW_MS, True, id="same time on a clock that is behind"),
        pytest.param(5 - NOW_MS, -NOW_MS, True, id="current time at every declaration"),
        pytest.param(0, 500, False, id="new delay"),
        pytest.param(0, NOW_MS, False, id="new time"),
        pytest.param(NOW_MS - 5000, NOW_MS, False, id="other time"),
        pytest.param(NOW_MS + 5000, 0, False, id="removed time"),
    ],
)
def test_only_a_changed_start_makes_the_next_run_earlier(old_start_ms: int, new_start_ms: int, is_kept: bool) -> None:
    table, old, new = ObjectsStore().tasks, task_key(NOW_MS, 1, 0), task_key(NOW_MS, 2, 0)
    spec = TaskSpec(NOW_MS + 1000, "/digest/a/send", b"{}", name="digest", cron="* * * * * *")
    table.add(Task(replace(spec, due_ms=NOW_MS + 6000, cron_start_ms=old_start_ms)), old, 1)
    table.add(Task(replace(spec, cron_start_ms=new_start_ms)), new, 2)
    assert (table.is_pending(old), table.is_pending(new)) == (is_kept, not is_kept)
