"""Tests that deleted counters free their space once nothing can revive them, and that removals are never refused."""

from __future__ import annotations

import asyncio
import itertools
from functools import partial

import pytest

from quorate.objects.protocol.messages import Call, ObjectName
from quorate.services.objects.eventual.repair.anti_entropy import AntiEntropy
from quorate.services.objects.eventual.requests import EventualOptions, Replicas
from quorate.services.objects.execution.result import await_result
from tests.support.eventual_cluster import EventualCluster, fail_pull

pytestmark = pytest.mark.integration


ANN = ObjectName("cart", "ann")


def wipe(cluster: EventualCluster, node: int) -> None:
    cluster.nodes.kill(node)
    cluster.nodes.wipe(node)
    cluster.heal()
    cluster.restart(node)


def test_reset_of_a_wiped_writer_is_discarded_only_after_its_surviving_increments_have_spread() -> None:
    cluster = EventualCluster()
    cluster.write(2, "ann", "view", replicas=Replicas.ALL)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AntiEntropy, "_start_pulls", lambda self: None)
        patch.setattr(AntiEntropy, "pull", fail_pull)
        cluster.isolate(0)
        cluster.write(2, "ann", "view", replicas=Replicas.QUORUM)
        cluster.write(0, "ann", "DELETE")
        cluster.sleep(0.1)
        wipe(cluster, 2)
        cluster.sleep(5)
        assert cluster.table(0).reset_keys, "node 1 has an increment that the deletion has not seen"
    cluster.converge()
    assert cluster.read(0, "ann")["views"] == 1
    cluster.nodes.kill(1)
    cluster.write(0, "ann", "DELETE")
    cluster.sleep(5)
    assert cluster.table(0).reset_keys, "node 1 has not merged the reset"
    cluster.restart(1)
    cluster.wait_until(lambda: not any([*cluster.table(node).rows()] for node in range(3)))


def test_reset_that_enlarges_the_state_is_accepted_beyond_the_quota() -> None:
    cluster = EventualCluster(quota_bytes=5_000)
    cluster.write(2, "lunch", "vote", type_name="poll", first=0, count=200, n=1 << 40, replicas=Replicas.ALL)
    cluster.nodes.kill(2)
    assert cluster.call(0, "lunch", "vote", type_name="poll", first=999).problem is not None
    used_bytes = cluster.table(0).used_bytes
    cluster.write(0, "lunch", "drop", type_name="poll", number=7)
    assert cluster.table(0).used_bytes > used_bytes


def test_objects_that_are_written_during_a_backup_free_their_space_after_a_restore() -> None:
    cluster = EventualCluster()

    async def export_while_writing() -> list[bytes]:
        async def write() -> None:
            for number in itertools.count():
                for call in (Call("add", b'{"item": "%d"}' % number), Call("view", b"{}")):
                    await await_result(partial(frontend.eventual.submit_call, ANN, call, EventualOptions()))

        frontend, writing = cluster.frontend(2), asyncio.create_task(write())
        records = [record async for record in frontend.export_local_state((), set())]
        writing.cancel()
        return records

    records, restored = cluster.run(2, export_while_writing()), EventualCluster(1)
    for record in records:
        restored.table(0).replay(record)

    items = restored.read(0, "ann")["items"]
    assert items and sorted(map(int, items)) == [*range(len(items))]
    restored.write(0, "ann", "DELETE")
    restored.wait_until(lambda: not [*restored.table(0).rows()], 10)


def test_deleted_objects_of_a_writer_that_was_wiped_before_a_repair_use_no_quota() -> None:
    cluster = EventualCluster(quota_bytes=3_000)
    keys = [f"cart {number}" for number in range(10)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AntiEntropy, "_start_pulls", lambda self: None)
        patch.setattr(AntiEntropy, "pull", fail_pull)
        cluster.isolate(2)
        cluster.write(2, "lost", "add", item="milk")
        cluster.sleep(0.1)
        cluster.isolate(2)  # Loses the delta, which leaves a gap in the contexts of the other nodes.
        cluster.heal()
        cluster.sleep(3)
        for key in keys:
            cluster.write(2, key, "add", item="milk", replicas=Replicas.ALL)
            cluster.write(2, key, "DELETE", replicas=Replicas.ALL)
        wipe(cluster, 2)
    cluster.sleep(3)
    assert [cluster.table(node).used_bytes for node in range(3)] == [0, 0, 0]
    cluster.write(0, "ann", "add", item="milk")
