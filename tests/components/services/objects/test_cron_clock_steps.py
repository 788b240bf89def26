"""Tests that a wrong wall clock neither repeats the runs of a cron task nor silences a schedule or a retry."""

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
def test_declaration_repeats_no_time_after_a_backward_clock_step(start: str, is_changed: bool) -> None:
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
    assert events == ["old"]
    cluster.sleep(PERIOD_S)
    assert events == ["old", "new" if is_changed else "old"]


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


def _ring(kind: str) -> None:
    process = current_process()
    process.report(process.wall_ms() // 1000)
    if kind.startswith("failing"):
        raise OSError


@quorate.activity(attempts=None, backoff=quorate.Backoff(5, 5, jitter=False))
async def ring(kind: str) -> None:
    _ring(kind)


class Bell(quorate.Object):
    def start(self, kind: str, cron: str | None, at_s: int = 0) -> None:
        later = self.later(name="bell", cron=cron, at=datetime.fromtimestamp(at_s, UTC) if at_s else None)
        if kind.endswith("activity"):
            later.run(ring, kind)
        else:
            later.call(Bell.strike, self.key, kind)

    def stop(self) -> None:
        self.later(name="bell").cancel()

    def strike(self, kind: str) -> None:
        _ring(kind)


@quorate.transaction
async def start_bell(t: quorate.Transaction, cron: str) -> None:
    t.later(name="bell", cron=cron).call(Bell.strike, "a", "call")


HOUR_S, YEAR_S = 3600, 365 * 86_400
EVERY_PERIOD = f"*/{PERIOD_S} * * * * *"


class BellCluster(SynchronizedCluster):
    """Records the second of each attempt, as the clock of its node shows it."""

    def __init__(self, node_count: int = 1) -> None:
        super().__init__(served=[Bell, ring, start_bell], node_count=node_count)
        self.times_s: list[int] = []
        self.process_behavior.on_report = self.times_s.append
        self.process_behavior.has_true_time = False

    def call(self, method: str, **arguments: object) -> None:
        node, body = self.leader, json.dumps(arguments).encode()
        assert self.run(node, self.frontend(node).call(ObjectName("bell", "a"), method, body)).problem is None

    def step_clock(self, node: int, step_s: int) -> None:
        self.nodes.machine(node).wall_offset_ms += step_s * 1000

    def wait_for_attempts(self, count: int) -> None:
        total = len(self.times_s) + count
        self.wait_until(lambda: len(self.times_s) >= total, (count + 1) * PERIOD_S)
        self.sleep(0.5)


@pytest.mark.parametrize(
    ("kind", "cron", "lead_s", "ending"),
    [
        ("call", EVERY_PERIOD, 300, "correction"),
        ("call", EVERY_PERIOD, HOUR_S, "failover"),
        ("call", EVERY_PERIOD, HOUR_S, "restart"),
        ("call", EVERY_PERIOD, YEAR_S, "lost history"),
        ("transaction", EVERY_PERIOD, HOUR_S, "correction"),
        ("activity", EVERY_PERIOD, YEAR_S, "failover"),
        ("failing activity", EVERY_PERIOD, HOUR_S, "correction"),
        ("failing activity", None, HOUR_S, "failover"),
        ("failing call", None, HOUR_S, "correction"),
    ],
)
def test_task_resumes_after_a_clock_was_ahead(kind: str, cron: str | None, lead_s: int, ending: str) -> None:
    cluster = BellCluster(3 if ending == "failover" else 1)
    leader = cluster.leader
    if kind == "transaction":
        cluster.run(leader, cluster.frontend(leader).run("start_bell", json.dumps({"cron": cron}).encode()))
    else:
        cluster.call("start", kind=kind, cron=cron)
    cluster.wait_for_attempts(1)
    cluster.step_clock(leader, lead_s)
    cluster.wait_for_attempts(2)
    if ending in ("failover", "restart"):
        cluster.nodes.kill(leader)
    else:
        cluster.step_clock(leader, -lead_s)
    if ending == "restart":
        cluster.boot(leader)
    elif ending == "lost history":
        cluster.shard(leader).store.tasks.history._runs.clear()
    cluster.wait_for_attempts(2)
    assert len({*cluster.times_s}) == len(cluster.times_s)
    assert cluster.times_s[-1] < cluster.times_s[0] + lead_s <= max(cluster.times_s)


def test_activity_that_was_scheduled_by_a_clock_that_was_ahead_starts() -> None:
    cluster = BellCluster()
    cluster.shard(0).store.outbound_paused = True
    cluster.step_clock(0, HOUR_S)
    cluster.call("start", kind="activity", cron=None)
    cluster.step_clock(0, -HOUR_S)
    cluster.shard(0).store.outbound_paused = False
    cluster.wait_for_attempts(1)


@pytest.mark.parametrize("change", ["none", "changed", "recreated"])
def test_leader_whose_clock_is_behind_repeats_no_time(change: str) -> None:
    cluster = BellCluster(3)
    cluster.call("start", kind="call", cron=EVERY_PERIOD)
    cluster.wait_for_attempts(3)
    leader = cluster.leader
    for node in {0, 1, 2} - {leader}:
        cluster.step_clock(node, -50)
    cluster.nodes.kill(leader)
    cluster.sleep(5)
    if change == "recreated":
        cluster.call("stop")
    cluster.call("start", kind="call", cron="0,20,40 * * * * *" if change == "changed" else EVERY_PERIOD)
    cluster.sleep(50 + PERIOD_S)
    assert cluster.times_s == [cluster.times_s[0] + index * PERIOD_S for index in range(4)]


def test_schedule_that_is_changed_after_a_clock_was_ahead_runs_at_once() -> None:
    cluster = BellCluster()
    cluster.call("start", kind="call", cron=EVERY_PERIOD)
    cluster.step_clock(0, HOUR_S)
    cluster.wait_for_attempts(2)
    cluster.step_clock(0, -HOUR_S)
    cluster.call("start", kind="activity", cron=EVERY_PERIOD)
    cluster.wait_for_attempts(2)


@pytest.mark.parametrize("cron", [EVERY_PERIOD, None])
def test_distant_start_is_not_taken_for_a_wrong_clock(cron: str | None) -> None:
    cluster = BellCluster()
    cluster.call("start", kind="call", cron=cron, at_s=cluster.nodes.machine(0).wall_ms() // 1000 + YEAR_S)
    before = list_tasks(cluster)
    cluster.sleep(5)
    assert list_tasks(cluster) == before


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
