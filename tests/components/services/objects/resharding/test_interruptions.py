"""Tests slot moves that are interrupted at a chosen step. Most scenarios were reported as bugs of other systems."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from quorate.objects.protocol.slots import key_slot
from quorate.services.api import ConsistencyLevel
from quorate.services.objects.execution.result import ObjectReadOptions
from quorate.services.objects.resharding import slot_index
from quorate.services.objects.resharding.mover import SlotMover
from quorate.services.objects.store.commands import Adopt, Attempt, Commit, Prepare, object_key
from quorate.services.objects.transactions.resolution import Resolver
from quorate.simulation.harness.cluster import node_host
from tests.support.objects.resharding import CELLS, MOVING, STAYING, counts, new_cluster, stores, submit
from tests.support.objects_cluster import ObjectsCluster, sharded_cluster

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_index, "PART_BYTES", 3_000)


def filled(cluster: ObjectsCluster) -> ObjectsCluster:
    for cell in CELLS:
        cluster.add(0, cell, 1)
    return cluster


@contextmanager
def paused_before_last_part(cluster: ObjectsCluster, shard_count: int) -> Iterator[None]:
    """Start a reshard, and hold it while the slots are frozen and the target has only some of their rows."""
    send, held = SlotMover._send, []

    async def hold(mover: SlotMover, part: Adopt) -> None:
        held.append(part.source is not None)
        while part.source is not None and SlotMover._send is hold:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await send(mover, part)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SlotMover, "_send", hold)
        cluster.start_reshard(shard_count)
        cluster.wait_until(lambda: any(held))
        assert not held[0]
        yield


def isolate(cluster: ObjectsCluster, node: int) -> Callable[[], None]:
    """Cut a node off from the others, and return the function that reconnects it."""
    links = [(node_host(a), node_host(b)) for a in range(3) for b in range(3) if (a == node) != (b == node)]
    for link in links:
        cluster.simulation.network.cut(*link)

    def reconnect() -> None:
        for link in links:
            cluster.simulation.network.heal(*link)

    return reconnect


def test_successor_of_a_failed_source_does_not_scan_the_shard_while_slots_are_frozen() -> None:
    cluster = filled(new_cluster())
    with pytest.MonkeyPatch.context() as patch:
        with paused_before_last_part(cluster, 2):
            cluster.sleep(0.1)
            patch.delattr(slot_index.SlotIndex, "build")
            cluster.nodes.kill(cluster.leader_of(0))
        assert counts(cluster, MOVING) == [1] * len(MOVING)
        cluster.wait_until(lambda: cluster.is_resharded(2))
    cluster.sleep(1)
    assert all(replica.store.objects.observer is None and replica.is_idle() for replica in cluster.replicas(0).values())


@pytest.mark.parametrize("victims", ["target", "all"])
def test_crash_between_two_parts_leaves_no_slot_without_an_owner_and_no_hidden_row(victims: str) -> None:
    """See redis/redis#3122 and redis/redis#4627."""
    cluster = filled(new_cluster())
    with paused_before_last_part(cluster, 2):
        for node in [cluster.leader_of(1)] if victims == "target" else range(3):
            cluster.nodes.kill(node)
            cluster.nodes.start(node)
    cluster.wait_until(lambda: len(cluster.routers()) == 3 and cluster.is_resharded(2))
    assert counts(cluster, CELLS) == [1] * len(CELLS)
    for shard, cells in enumerate((STAYING, MOVING)):
        for replica in cluster.replicas(shard).values():
            assert replica.store.objects.keys(b"", None, 99) == [*map(object_key, cells)]
            assert len(replica.store.results) == len(cells)


def test_follower_never_reports_a_moving_object_as_missing() -> None:
    """See redis/redis#7362."""
    cluster, options = filled(new_cluster()), ObjectReadOptions(ConsistencyLevel.EVENTUAL)
    node, values = cluster.follower, []

    async def read_until_moved() -> None:
        while not cluster.is_resharded(2):
            values.append((await cluster.frontend(node).call(MOVING[-1], "count", b"{}", read_options=options)).value)
            await asyncio.sleep(0.002)

    cluster.sleep(0.5)
    reader = cluster.simulation.start(cluster.nodes.machine(node), read_until_moved())
    with paused_before_last_part(cluster, 2):
        cluster.sleep(0.2)
    cluster.wait_until(reader.done)
    reader.result()
    assert set(values) == {b"1"}


def test_isolated_leader_of_a_merged_shard_serves_no_stale_read_and_deletes_its_replica() -> None:
    """See tikv/tikv#8034 and tikv/tikv#15919."""
    cluster = filled(sharded_cluster(3, 2))
    with paused_before_last_part(cluster, 1):
        stale = cluster.leader_of(1)
        reconnect = isolate(cluster, stale)
    other = (stale + 1) % 3
    cluster.wait_until(lambda: len(cluster.frontend(other).locator.map.groups) == 1)
    assert cluster.add(other, MOVING[0], 1).value == b"2"
    assert cluster.run(stale, cluster.frontend(stale).call(MOVING[0], "count", b"{}", timeout_s=1)).problem is not None
    reconnect()
    cluster.wait_until(lambda: not cluster.replicas(1))
    assert cluster.run(stale, cluster.frontend(stale).call(MOVING[0], "count", b"{}")).value == b"2"


def test_commit_decision_survives_the_removal_of_its_primary_shard() -> None:
    """See vitessio/vitess#20002. The primary holds no lock, so its slots move while the participant is in doubt."""
    cluster, key = sharded_cluster(3, 2), object_key(STAYING[0])
    attempt = Attempt(b"1", key_slot(MOVING[0].key), cluster.time_ms() + 10_000)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Resolver, "tick", lambda *_: None)
        submit(cluster, Prepare(attempt, Commit((), ((key, b"state"),))))
        submit(cluster, Commit((), slot=attempt.primary_slot, attempt=attempt, participants=(0,)), shard=1)
        cluster.reshard(1)
        cluster.wait_until(lambda: not cluster.replicas(1))
    [store] = stores(cluster)
    assert store.locks.is_write_locked(key)
    cluster.wait_until(lambda: not store.prepared and not store.decisions)
    assert store.objects.get(key) is not None
