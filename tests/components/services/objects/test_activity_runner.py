"""Tests activities, callbacks and cron tasks in a simulated cluster whose leaders, shards, clocks and code change."""

from __future__ import annotations

import json
from typing import Any

import pytest

from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.objects.protocol.task_info import TaskInfo, TaskPage
from quorate.services.objects.store.state import SWEEP_BATCH_SIZE
from quorate.simulation.runtime.machine import EPOCH_MS
from tests.support.objects.releases import load_source
from tests.support.objects_cluster import ObjectsCluster

pytestmark = pytest.mark.integration


SOURCE = """
import asyncio
from quorate.simulation.workloads.objects.worker_process import current_process

@quorate.activity(attempts=2, timeout=100, concurrency=4)
async def work(key: str, takes_s: float, size: int) -> str:
    current_process().report(key)
    await asyncio.sleep(takes_s)
    return "x" * size

class Job(quorate.Object):
    log: list[str] = []
    ticks: int = 0

    def start(self, takes_s: float = 0, count: int = 1, size: int = 1, delay_s: float = 0) -> None:
        self.log.append("start")
        for _ in range(count):
            self.later(delay_s).run(work, self.key, takes_s, size).then(Job._done, on_error=Job._failed)

    def repeat(self, cron: str, size: int = 0) -> None:
        self.log.append("start")
        if size:
            self.later(name="cron", cron=cron).run(work, self.key, 0, size).then(Job._done)
        else:
            self.later(name="cron", cron=cron).call(Job._tick, self.key)

    def _tick(self) -> None:
        self.ticks += 1

    def _done(self, result: str) -> None:
        self.log.append(result)

    def _failed(self, failure: quorate.TaskFailure) -> None:
        self.log.append(failure.error)
"""
NEWER_SOURCE = f"""{SOURCE}
    def start_new(self, count: int) -> None:
        for _ in range(count):
            self.later().run(new_work).then(Job._done, on_error=Job._failed)

@quorate.activity(attempts=1)
async def new_work() -> str:
    return await work("new", 8, 1)
"""


class JobCluster(ObjectsCluster):
    """A cluster that serves `SOURCE`, and whose nodes boot with the true time."""

    def __init__(self, **options: Any) -> None:
        code = load_source(SOURCE)
        super().__init__(served=[code.object_types["job"].cls, code.activities["work"].run], **options)
        self.attempts: list[str] = []
        self.process_behavior.on_report = self.attempts.append

    def boot(self, node: int) -> None:
        super().boot(node)
        machine = self.nodes.machine(node)
        machine.wall_offset_ms += EPOCH_MS + int(self.simulation.now_s * 1000) - machine.wall_ms()

    def call(self, method: str = "", key: str = "a", **arguments: Any) -> Any:
        node, body = min(self.routers()), json.dumps(arguments).encode()
        router, job = self.frontend(node), ObjectName("job", key)
        result = self.run(node, router.call(job, method, body) if method else router.read(job))
        assert result.problem is None
        return json.loads(result.value)

    def tasks(self) -> list[TaskInfo]:
        page = self.run(self.leader, self.frontend(self.leader).list_tasks({"limit": "1000"}, 5))
        assert isinstance(page, TaskPage)
        return page.tasks

    def deploy(self, node: int, source: str) -> None:
        self.code = load_source(source)
        self.nodes.kill(node, power_loss=False)
        self.boot(node)
        self.sleep(3)

    def key_on(self, shard: int) -> str:
        return next(key for key in map(str, range(99)) if self.frontend(0).client.owner(key_slot(key)) == shard)


@pytest.mark.parametrize("skew_ms", [0, 60_000])
def test_attempt_outlives_a_leader_transfer(skew_ms: int) -> None:
    cluster = JobCluster()
    cluster.call("start", takes_s=15)
    cluster.wait_until(lambda: cluster.attempts)
    old, new, group = cluster.leader, cluster.follower, cluster.nodes.group(cluster.leader)
    assert group is not None
    cluster.nodes.machine(new).wall_offset_ms += skew_ms
    cluster.run(old, cluster.nodes.nodes[old].leader_transfer.transfer(group, "request", "a test", new))
    cluster.sleep(17)
    assert (cluster.leader, cluster.attempts, cluster.call()["log"]) == (new, ["a"], ["start", "x"])


def test_attempts_outlive_a_slot_move() -> None:
    cluster, keys = JobCluster(), ["a", "b", "c", "d"]
    for key in keys:
        cluster.call("start", key, takes_s=20)
    runner = cluster.leader
    for node in {0, 1, 2} - {runner}:
        cluster.nodes.machine(node).wall_offset_ms += 10_000
    cluster.reshard(3)
    assert sum(task.is_running for task in cluster.tasks()) == len(keys)
    cluster.sleep(22)
    assert {cluster.leader_of(cluster.frontend(0).client.owner(key_slot(key))) for key in keys} != {runner}
    assert cluster.attempts == keys
    assert all(cluster.call("", key)["log"] == ["start", "x"] for key in keys)


def test_lease_of_a_dead_node_expires_although_its_clock_was_ahead() -> None:
    cluster = JobCluster()
    cluster.nodes.machine(cluster.leader).wall_offset_ms += 3_600_000
    cluster.call("start", takes_s=5)
    cluster.wait_until(lambda: cluster.attempts)
    cluster.nodes.kill(cluster.leader, power_loss=False)
    cluster.wait_until(lambda: len(cluster.attempts) == 2, 15)


def test_attempt_that_a_restore_interrupts_counts() -> None:
    cluster = JobCluster(node_count=1)
    cluster.call("start", takes_s=1_000)
    cluster.wait_until(lambda: cluster.attempts)
    cluster.deploy(0, SOURCE)
    cluster.shard(0).store.prepare_restore(0)
    assert cluster.run(0, cluster.frontend(0).enable_outbound())
    cluster.wait_until(lambda: len(cluster.attempts) == 2)
    assert [(task.attempts, task.outcome_unknown) for task in cluster.tasks()] == [(1, True)]


def test_backlog_of_one_shard_does_not_starve_another() -> None:
    cluster = JobCluster(node_count=1)
    cluster.reshard(2)
    cluster.call("start", cluster.key_on(0), takes_s=1, count=100)
    cluster.call("start", key := cluster.key_on(1), takes_s=1, count=4)
    cluster.wait_until(lambda: cluster.attempts.count(key) == 4)
    assert len(cluster.attempts) <= 16


def test_leader_with_old_code_lets_another_node_run_a_new_activity() -> None:
    cluster = JobCluster()
    cluster.call()
    leader = cluster.leader
    cluster.deploy(cluster.follower, NEWER_SOURCE)
    cluster.nodes.machine(leader).wall_offset_ms += 10_000
    cluster.call("start_new", count=20)
    cluster.sleep(20)
    assert (cluster.leader, len(cluster.attempts), cluster.call()["log"]) == (leader, 20, ["x"] * 20)


@pytest.mark.parametrize(
    ("old", "new"), [("work(", "toil("), ("size", "length"), ("_done", "_ok"), ("_failed", "_bad"), ("result", "text")]
)
def test_release_that_a_pending_task_cannot_use_is_refused_until_the_task_has_finished(old: str, new: str) -> None:
    cluster, source = JobCluster(), SOURCE.replace(old, new)
    if "toil" in source:
        source = source.replace("(work,", "(toil,")
    cluster.call("start", takes_s=5)
    cluster.deploy(node := cluster.follower, source)
    assert cluster.frontend(node).describe_schemas().refusal
    cluster.sleep(4)
    cluster.deploy(node, source)
    assert cluster.frontend(node).describe_schemas().number == 2
    assert cluster.call()["log"] == ["start", "x"]


def test_callbacks_beyond_one_sweep_do_not_reach_a_recreated_object() -> None:
    cluster, count = JobCluster(node_count=1), SWEEP_BATCH_SIZE + 20
    cluster.call("start", count=4, takes_s=1)
    cluster.call("start", count=count)
    cluster.call("start", count=count, delay_s=1)
    assert cluster.run(0, cluster.frontend(0).delete(ObjectName("job", "a"))).problem is None
    cluster.call("start", size=2)
    cluster.wait_until(lambda: not cluster.shard(0).store.tasks.has_active())
    assert cluster.call()["log"] == ["start", "xx"]
    assert [(task.state, task.body) for task in cluster.tasks()] == [("failed", {"result": "x"})] * (count + 4)


@pytest.mark.parametrize("size", [0, 1], ids=["call", "activity"])
def test_cron_runs_that_an_outage_missed_become_one_run(size: int) -> None:
    cluster = JobCluster(node_count=1)
    cluster.call("repeat", cron="@hourly", size=size)
    [before] = cluster.tasks()
    cluster.nodes.kill(0, power_loss=True)
    cluster.sleep(5 * 3600)
    cluster.boot(0)
    cluster.sleep(5)
    [after] = cluster.tasks()
    assert cluster.call()["ticks"] + len(cluster.attempts) == 1
    assert before.due_at and after.due_at and (after.due_at - before.due_at).total_seconds() == 5 * 3600


def test_cron_task_that_needs_no_space_continues_while_the_quota_is_full() -> None:
    cluster = JobCluster(node_count=1)
    cluster.call("repeat", cron="* * * * * *")
    quota = cluster.shard(0).context.config.quota
    quota.own_limit_bytes = quota.limit_bytes = 1
    cluster.sleep(5.5)
    assert cluster.call()["ticks"] >= 5


@pytest.mark.parametrize("is_cron", [False, True])
def test_results_do_not_grow_far_beyond_the_quota(is_cron: bool) -> None:
    cluster = JobCluster(node_count=1, quota_bytes=100_000)
    if is_cron:
        cluster.call("repeat", cron="* * * * * *", size=10_000)
    else:
        cluster.call("start", count=40, size=10_000)
    cluster.sleep(40)
    assert cluster.shard(0).quota.used_bytes() < 250_000
    assert all(task.state == "pending" and "quota" in (task.error or "") for task in cluster.tasks())
    quota = cluster.shard(0).context.config.quota
    quota.own_limit_bytes = quota.limit_bytes = 1 << 30
    cluster.sleep(50)
    assert len(cluster.call()["log"]) > 40
