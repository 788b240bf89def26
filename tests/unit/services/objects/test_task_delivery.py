"""Tests for scheduled calls between the shards of a simulated cluster."""

from __future__ import annotations

import json

import msgspec

from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.objects.protocol.slots import key_slot
from quorate.services.objects.shard import ShardFrontend
from quorate.services.objects.store.commands import Command, Commit, Task, object_key
from quorate.services.objects.store.ownership import SlotState
from quorate.services.objects.store.task_index import place_tasks
from quorate.services.objects.tasks.task_scheduler import MAX_CONCURRENT_CALLS
from tests.support.objects_cluster import Cluster


class ThreeShards(Cluster):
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
                not any(store.has_active_tasks() or store.prepared or store.decisions.committed(1) for store in stores)
            )
        )


def test_calls_to_another_shard_take_effect_once_and_an_object_error_fails_the_task() -> None:
    cluster = ThreeShards()
    specs = [cluster.call_to(1, n=-100), cluster.call_to(1, takes_s=0.8), *[cluster.call_to(1)] * 19]
    cluster.submit(0, Commit((), tasks=tuple(Task(spec, cluster.row_key(0)) for spec in specs)))
    cluster.wait_until_settled()
    assert cluster.count(1) == 20
    assert cluster.replica(0).store.stats()["dead_letters"] == 1


def test_named_call_of_a_transaction_runs_unless_its_object_is_deleted_or_its_name_is_cancelled() -> None:
    cluster = ThreeShards()
    for target in (0, 1):
        cluster.schedule_named(0, target)
        cluster.wait_until_settled()
        assert cluster.count(target) == 1
        cluster.schedule_named(0, target, delay_ms=3_000)
        cluster.submit(target, Commit((), ((cluster.row_key(target), None),), deleted=(cluster.row_key(target),)))
        cluster.wait_until_settled()
        cluster.schedule_named(0, target, delay_ms=3_000)
        cluster.submit(0, Commit((), tasks=(Task(TaskSpec(0, "", b"", name=cluster.keys[0])),)))
        cluster.wait_until_settled()
        assert cluster.count(target) == 0


def test_call_that_is_cancelled_while_it_runs_on_another_shard_has_no_effect() -> None:
    cluster = ThreeShards()
    origin = cluster.row_key(0)
    cluster.submit(0, Commit((), tasks=(Task(cluster.call_to(1, name="slow", takes_s=0.8), origin),)))
    cluster.wait_until(lambda: cluster.replica(1).context.worker.in_flight_count() > 0)
    cluster.submit(0, Commit((), tasks=(Task(TaskSpec(0, "", b"", name="slow"), origin),)))
    assert cluster.count(1) == 0
    cluster.wait_until_settled()


def test_tasks_for_an_unreachable_shard_neither_count_attempts_nor_delay_others() -> None:
    cluster = ThreeShards()
    origin, store, count = cluster.row_key(0), cluster.replica(0).store, 2 * MAX_CONCURRENT_CALLS
    cluster.nodes.kill(cluster.node_of[1])
    specs = [*[cluster.call_to(1)] * count, cluster.call_to(2, delay_ms=1)]
    cluster.submit(0, Commit((), tasks=tuple(Task(spec, origin) for spec in specs)))
    cluster.wait_until(lambda: len(store.tasks) == count, timeout_s=3)
    assert cluster.count(2) == 1
    cluster.sleep(3)
    assert {task.attempts for key in store.tasks.keys(b"", None, count) if (task := store.get_task(key))} == {0}
    assert len(store.tasks) == count


def test_tasks_of_released_slots_do_not_run_or_block_the_queue() -> None:
    cluster = ThreeShards()
    store, frozen = cluster.replica(0).store, object_key(ObjectName("cell", "frozen"))
    slot = key_slot("frozen")
    store.ownership.set_state(slot, slot + 1, SlotState.OWNED)
    cluster.submit(0, Commit((), tasks=(Task(cluster.call_to(1, delay_ms=500), frozen),) * 600))
    store.ownership.set_state(slot, slot + 1, SlotState.NOT_OWNED)
    cluster.submit(0, Commit((), tasks=(Task(cluster.call_to(2, delay_ms=600), cluster.row_key(0)),)))
    cluster.wait_until(lambda: len(store.tasks) == 600, timeout_s=3)
    assert (cluster.count(1), cluster.count(2)) == (0, 1)
