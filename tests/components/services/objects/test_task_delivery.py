"""Tests for scheduled calls between the shards of a simulated cluster."""

from __future__ import annotations

import pytest

from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.objects.protocol.slots import key_slot
from quorate.services.objects.store.commands import Commit, Task, object_key
from quorate.services.objects.store.ownership import SlotState
from quorate.services.objects.tasks.task_scheduler import MAX_CONCURRENT_CALLS
from tests.support.objects.tasks import ThreeShards

pytestmark = pytest.mark.integration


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
    assert {
        task.attempts for key in store.tasks.rows.keys(b"", None, count) if (task := store.tasks.get_pending(key))
    } == {0}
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
