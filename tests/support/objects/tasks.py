"""Helpers that deliver, list, retry and cancel tasks in a simulated cluster."""

from __future__ import annotations

import json
from typing import Literal

import msgspec

from quorate.objects.protocol.messages import ObjectName, Problem, TaskSpec
from quorate.objects.protocol.slots import key_slot
from quorate.objects.protocol.task_info import TaskInfo, TaskPage
from quorate.services.objects.shard import ShardFrontend
from quorate.services.objects.store.commands import Command, Commit, Task, object_key
from quorate.services.objects.store.task_index import place_tasks
from tests.support.objects_cluster import APPLES, ObjectsCluster

ORIGIN = object_key(APPLES)


def list_tasks(cluster: ObjectsCluster, **query: str) -> list[TaskInfo]:
    page = cluster.run(0, cluster.frontend(0).list_tasks(query, 5))
    assert isinstance(page, TaskPage), page
    return page.tasks + ([] if page.next is None else list_tasks(cluster, **{**query, "after": page.next}))


def change(cluster: ObjectsCluster, action: Literal["retry", "cancel"], task: TaskInfo) -> Problem | None:
    return cluster.run(0, cluster.frontend(0).change_task(action, task.id, 5))


class ThreeShards(ObjectsCluster):
    """Three empty shards, each with one replica on its own node."""

    def __init__(self) -> None:
        super().__init__()
        self.sleep(2)
        self.reshard(3, 1)
        self.wait_until(lambda: sorted(len(self.frontend(node).shards) for node in range(3)) == [1, 1, 1])
        self.node_of = {shard: node for node in range(3) for shard in self.frontend(node).shards}
        self.sleep(1)
        self.keys = {self.frontend(0).locator.owner(key_slot(key)): key for key in map(str, range(20))}

    def replica(self, shard: int) -> ShardFrontend:
        return self.shard(self.node_of[shard], shard)

    def submit(self, shard: int, command: Command) -> None:
        assert isinstance(
            self.run(self.node_of[shard], self.replica(shard).submit(msgspec.msgpack.encode(command))), int
        )

    def row_key(self, shard: int) -> bytes:
        return object_key(ObjectName("cell", self.keys[shard]))

    def count(self, shard: int) -> int:
        target = ObjectName("cell", self.keys[shard])
        node = self.node_of[shard]
        return int(self.run(node, self.frontend(node).call(target, "count", b"{}")).value)

    def call_to(self, shard: int, *, n: int = 1, name: str = "", delay_ms: int = 0, **arguments: float) -> TaskSpec:
        body = json.dumps({"n": n, **arguments}).encode()
        return TaskSpec(self.replica(0).group.wall_ms() + delay_ms, f"/cell/{self.keys[shard]}/add", body, name=name)

    def schedule_named(self, name_shard: int, target_shard: int, delay_ms: int = 0) -> None:
        """Store a transaction's named call and its marker."""
        spec = self.call_to(target_shard, name=self.keys[name_shard], delay_ms=delay_ms)
        marked, marker = place_tasks([Task(spec)], None)
        self.submit(target_shard, Commit((), tasks=(marker,)))
        self.submit(name_shard, Commit((), tasks=(marked,)))

    def wait_until_settled(self) -> None:
        stores = [self.replica(shard).store for shard in range(3)]
        self.wait_until(
            lambda: (
                not any(store.tasks.has_active() or store.prepared or store.decisions.committed(1) for store in stores)
            )
        )
