"""Tests the order of scheduled calls, cron declarations, crash isolation and drains in a simulated cluster."""

from __future__ import annotations

import asyncio
import json
from datetime import UTC, datetime
from typing import Any

import pytest

import quorate
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.membership.commands import Add, Remove
from quorate.services.objects.store.task_table import MAX_FAILED_RUNS
from quorate.services.objects.tasks.activity_runner import MAX_ISOLATED
from quorate.simulation.workloads.objects.worker_process import current_process
from tests.support.objects.tasks import change, list_tasks
from tests.support.objects_cluster import SynchronizedCluster

pytestmark = pytest.mark.integration
EVERY_SECOND = "* * * * * *"


@quorate.activity(attempts=2, backoff=quorate.Backoff(3, jitter=False), timeout=20)
async def work(how: str, takes_s: float) -> None:
    process = current_process()
    process.report(f"start {how}")
    await asyncio.sleep(takes_s)
    if how == "crash":
        process.kill()
    elif how == "hang":
        process.spend(1_000)
    elif how == "fail":
        raise OSError
    process.report(f"end {how}")


class Job(quorate.Object):
    log: list[int] = []  # noqa: RUF012

    def start(self, how: str, takes_s: float, count: int = 1, cron: str | None = None, delay: float = 0) -> None:
        for _ in range(count):
            self.later(delay, name="cron" if cron else "", cron=cron).run(work, how, takes_s).then(Job.record)

    def repeat(self, number: int) -> None:
        self.later(name="cron", cron=EVERY_SECOND).call(Job.receive, "b", number).then(Job.fail, on_error=Job.fail)

    def fail(self) -> None:
        raise quorate.ObjectError

    def cancel(self) -> None:
        self.later(name="cron").cancel()

    def record(self) -> None:
        self.log.append(0)

    def send(self, to: str, numbers: list[int]) -> None:
        for number in numbers:
            self.later(name=f"n{number}" if number % 2 else "").call(Job.receive, to, number)

    def receive(self, number: int) -> None:
        if number < 0 and not self.log:
            raise quorate.ObjectError
        self.log.append(number)


@quorate.transaction
async def send(t: quorate.Transaction, to: str, numbers: list[int], at_s: float) -> None:
    for number in numbers:
        source = t if number % 5 else await t.get(Job, to)
        at = datetime.fromtimestamp(at_s, UTC)
        source.later(at=at, name=f"n{number}" if number % 3 else "").call(Job.receive, to, number)


@quorate.transaction
async def repeat(t: quorate.Transaction) -> None:
    t.later(name="cron", cron=EVERY_SECOND).call(Job.receive, "a", -1)


class Jobs(SynchronizedCluster):
    """A cluster that serves `Job`, and records the starts and ends of attempts."""

    def __init__(self, **options: Any) -> None:
        super().__init__(served=[Job, send, repeat, work], **options)
        self.events: list[str] = []
        self.process_behavior.on_report = self.events.append

    def call(self, method: str, key: str = "a", **arguments: Any) -> Any:
        """Call a method, or run a transaction if the key is empty."""
        node, body = min(self.routers()), json.dumps(arguments).encode()
        router = self.frontend(node)
        job = ObjectName("job", key)
        if method:
            result = self.run(node, router.call(job, method, body) if key else router.run(method, body))
        else:
            result = self.run(node, router.read(job))
        assert result.problem is None
        return json.loads(result.value)

    def log(self, length: int, key: str = "a") -> Any:
        deadline_s = self.simulation.now_s + 60
        while len(log := self.call("", key)["log"]) < length:
            assert self.simulation.now_s < deadline_s, log
            self.sleep(0.5)
        return log

    def key_on(self, shard: int) -> str:
        return next(key for key in map(str, range(99)) if self.frontend(0).client.owner(key_slot(key)) == shard)


def test_calls_start_in_order_and_do_not_wait_for_a_failed_one() -> None:
    cluster = Jobs(node_count=1)
    cluster.call("send", to="a", numbers=[*range(-1, 300)])
    assert cluster.log(300) == [*range(300)]


def test_calls_to_another_shard_keep_their_order_through_its_outage() -> None:
    cluster = Jobs()
    cluster.reshard(3, 1)
    source, target, node = cluster.key_on(0), cluster.key_on(1), cluster.leader_of(1)
    cluster.nodes.kill(node)
    for start in range(0, 75, 15):
        cluster.call("send", source, to=target, numbers=[*range(start, start + 15)])
        cluster.sleep(0.7)
    cluster.boot(node)
    cluster.sleep(2)
    assert cluster.log(75, target) == [*range(75)]


@pytest.mark.parametrize(("shard_count", "batch", "delay_s"), [(1, 30, 0), (3, 30, 0), (3, 1, 0), (3, 1, 3)])
def test_calls_of_transactions_start_in_order(shard_count: int, batch: int, delay_s: int) -> None:
    cluster = Jobs()
    if shard_count > 1:
        cluster.reshard(shard_count, 1)
    at_s = cluster.nodes.machine(0).wall_ms() / 1000 + delay_s
    for start in range(0, 30, batch):
        cluster.call("send", "", to="a", numbers=[*range(start, start + batch)], at_s=at_s)
    assert cluster.log(30) == [*range(30)]


def test_unchanged_schedule_keeps_a_run_that_waits_for_its_retry() -> None:
    cluster, schedule = Jobs(node_count=1), dict[str, Any](how="fail", takes_s=0, cron="*/10 * * * * *")
    cluster.call("start", **schedule)
    cluster.wait_until(lambda: cluster.events)
    cluster.sleep(1)
    [before] = list_tasks(cluster)
    cluster.call("start", **schedule)
    assert list_tasks(cluster) == [before] and before.attempts == 1
    cluster.sleep(3)
    assert [task.id for task in list_tasks(cluster, state="failed")] == [before.id]
    cluster.call("start", delay=100, **schedule)
    cluster.sleep(20)
    assert len(cluster.events) == len(list_tasks(cluster)) == 2
    cluster.call("cancel")
    assert not list_tasks(cluster)


@pytest.mark.parametrize("step", ["change", "cancel", "operator", "delete", "reshard", "restart"])
def test_changed_schedule_waits_for_the_running_attempt(step: str) -> None:
    cluster = Jobs(node_count=1)
    cluster.call("start", how="old", takes_s=9, cron=EVERY_SECOND)
    cluster.wait_until(lambda: cluster.events)
    if step == "cancel":
        cluster.call("cancel")
    elif step == "operator":
        assert change(cluster, "cancel", list_tasks(cluster)[0]) is None
    elif step == "delete":
        assert cluster.run(0, cluster.frontend(0).delete(ObjectName("job", "a"))).problem is None
    cluster.call("start", how="new", takes_s=9, cron=EVERY_SECOND)
    if step == "reshard":
        cluster.reshard(4)
    elif step == "restart":
        cluster.nodes.kill(0)
        cluster.boot(0)
    cluster.wait_until(lambda: "start new" in cluster.events)
    assert cluster.events == ["start old", *["end old"] * (step != "restart"), "start new"]
    assert len(list_tasks(cluster)) == 1 and not cluster.log(0)


def test_failed_runs_are_bounded_and_a_retry_leaves_the_schedule_alone() -> None:
    cluster = Jobs(node_count=1)
    cluster.call("repeat", "")
    cluster.sleep(MAX_FAILED_RUNS + 4)
    cluster.call("record")
    cluster.call("repeat", "")
    failed = list_tasks(cluster, state="failed")
    assert len(failed) == MAX_FAILED_RUNS
    for task in failed:
        assert change(cluster, "retry", task) is None
    cluster.sleep(3)
    assert len(cluster.log(0)) >= 1 + MAX_FAILED_RUNS + 2
    assert [task.state for task in list_tasks(cluster)] == ["pending"]


@pytest.mark.parametrize("number", [1, -1], ids=["on_result", "on_error"])
def test_failed_callbacks_count_as_dead_letters_of_their_schedule(number: int) -> None:
    cluster = Jobs(node_count=1)
    cluster.call("repeat", number=number)
    cluster.sleep(MAX_FAILED_RUNS + 4)
    assert change(cluster, "retry", list_tasks(cluster, state="failed")[-1]) is None
    cluster.sleep(1)
    assert len(list_tasks(cluster, state="failed")) == MAX_FAILED_RUNS
    cluster.call("cancel")
    assert [task.state for task in list_tasks(cluster)] == ["failed"] * MAX_FAILED_RUNS


@pytest.mark.parametrize("how", ["crash", "hang"])
def test_poisonous_task_costs_others_one_attempt_also_under_a_new_leader(how: str) -> None:
    cluster = Jobs()
    cluster.call("start", how=how, takes_s=0.5)
    cluster.call("start", how="healthy", takes_s=2, count=6)
    cluster.wait_until(lambda: cluster.events)
    while not all(task.attempts for task in list_tasks(cluster)):
        cluster.sleep(0.5)
    cluster.nodes.kill(cluster.leader)
    cluster.events.clear()
    cluster.wait_until(lambda: cluster.events)
    cluster.sleep(0.4)
    assert len(cluster.events) == MAX_ISOLATED
    assert cluster.log(6)


@pytest.mark.parametrize("kind", ["remove", "remove with shards", "replace"])
def test_leaving_node_finishes_its_attempts(kind: str) -> None:
    cluster = Jobs(spares=1)
    if kind == "remove with shards":
        cluster.reshard(2, 1)
    key = cluster.key_on(0)
    cluster.call("start", key, how="slow", takes_s=12, count=17)
    cluster.wait_until(lambda: cluster.events)
    leaving = cluster.leader_of(0)
    other = cluster.nodes.nodes[node := (leaving + 1) % 3]
    request = Add(0, 3, cluster.nodes.peer_address(3), replaces=leaving) if kind == "replace" else Remove(0, leaving)
    while (result := cluster.run(node, other.operations.change_membership(request, force=True))).rejection:
        assert result.replicas_to_drain or result.attempts_to_drain
        cluster.sleep(0.5)
    if kind == "replace":
        cluster.boot(3)
    cluster.wait_until(lambda: leaving not in other.members.members)
    assert cluster.events.count("end slow") >= 16
    cluster.nodes.kill(leaving)
    assert len(cluster.log(17, key)) == cluster.events.count("start slow") == 17
