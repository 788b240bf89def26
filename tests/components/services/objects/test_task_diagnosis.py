"""Tests that an object's tasks can be found and explained, in a simulated cluster."""

from __future__ import annotations

import json
import logging

import pytest

from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.objects.protocol.slots import key_slot
from quorate.services.objects.store.commands import Commit, Task, object_key
from quorate.services.objects.store.task_index import task_key
from quorate.services.objects.store.task_table import TaskTable
from tests.support.objects.releases import load_source
from tests.support.objects.tasks import ThreeShards, list_tasks
from tests.support.objects_cluster import SynchronizedCluster

pytestmark = pytest.mark.integration

SOURCE = """
import asyncio

@quorate.activity(attempts=None, timeout=600, concurrency=1)
async def wait() -> None:
    await asyncio.sleep(1000)

class Job(quorate.Object):
    def hang(self) -> None:
        self.later().run(wait)

    def send(self, to: str) -> None:
        self.later().call(Job._fail, to)

    def _fail(self) -> None:
        raise ValueError("hunter2")
"""


class Jobs(SynchronizedCluster):
    def __init__(self) -> None:
        code = load_source(SOURCE)
        super().__init__(served=[code.object_types["job"].cls, *(each.run for each in code.activities.values())])

    def call(self, key: str, method: str, **arguments: str) -> None:
        call = self.frontend(0).call(ObjectName("job", key), method, json.dumps(arguments).encode())
        assert self.run(0, call).problem is None


def test_failing_call_is_listed_under_both_objects_with_the_node_that_ran_it(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "quorate")
    cluster = Jobs()
    cluster.sleep(2)
    cluster.reshard(3, 1)
    cluster.wait_until(lambda: all(len(cluster.frontend(node).shards) == 1 for node in range(3)))
    keys = {cluster.frontend(0).locator.owner(key_slot(key)): key for key in map(str, range(20))}
    other, source, target = [keys[shard] for node in range(3) for shard in cluster.frontend(node).shards]
    cluster.call(source, "send", to=target)
    assert not list_tasks(cluster, state="failing")
    cluster.sleep(5)
    [task] = list_tasks(cluster, state="failing")
    assert (task.attempts, task.error, task.node) == (3, "ValueError: hunter2", 2)
    for name in (f"Job/{source}", f"/job/{target}", target):
        assert list_tasks(cluster, object=name) == [task]
    assert list_tasks(cluster, object=other) == []
    lines = [line for line in caplog.messages if "_fail" in line]
    assert len(lines) == 6 and all(task.id in line and f"/job/{source}," in line for line in lines)


def test_hanging_attempt_shows_its_node_and_makes_the_next_task_overdue() -> None:
    cluster = Jobs()
    for key in "ab":
        cluster.call(key, "hang")
    cluster.sleep(55)
    old = cluster.leader
    assert not list_tasks(cluster, state="overdue") and cluster.shard(old, 0).stats()["overdue_tasks"] == 0
    cluster.sleep(10)
    running, waiting = list_tasks(cluster)
    assert running.started_at and running.due_at and abs((running.started_at - running.due_at).total_seconds()) < 2
    assert (running.node, waiting.node, waiting.started_at) == (old, None, None)
    assert list_tasks(cluster, state="overdue") == [waiting] and cluster.shard(old, 0).stats()["overdue_tasks"] == 1
    cluster.nodes.kill(old, power_loss=False)
    cluster.sleep(12)
    cluster.boot(old)
    cluster.sleep(3)
    [interrupted] = list_tasks(cluster, object="a")
    assert interrupted.node == old != cluster.leader and str(interrupted.error).startswith("Interrupted")


def test_call_that_is_postponed_for_an_unreachable_shard_becomes_overdue() -> None:
    cluster = ThreeShards()
    cluster.nodes.kill(cluster.node_of[1], power_loss=False)
    cluster.submit(0, Commit((), tasks=(Task(cluster.call_to(1), cluster.row_key(0)),)))
    cluster.sleep(65)
    assert cluster.replica(0).stats()["overdue_tasks"] == 1
    cluster.boot(cluster.node_of[1])
    cluster.sleep(35)
    assert cluster.replica(0).stats()["overdue_tasks"] == 0


def test_filters_examine_no_unrelated_tasks() -> None:
    table, keys = TaskTable(), [task_key(1, 1, number) for number in range(500)]
    for number, key in enumerate(keys):
        origin = object_key(ObjectName("job", str(number)))
        table.add(Task(TaskSpec(0, "activity:wait", b"{}"), origin, 3 * (number == 7)), key, 1)
    assert table.candidates(None, ObjectName("job", "49"), b"", b"\xff", 500) == [keys[49]]
    assert table.candidates("failing", None, b"", b"\xff", 500) == [keys[7]]
