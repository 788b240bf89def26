"""Tests routing around real reshards: nodes whose topology is stale, dropped shards, and requests that race a move."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.consensus.api.replica import Role
from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.store.ownership import SlotState
from tests.support.objects_cluster import APPLES, ObjectsCluster, sharded_cluster

CELLS = [ObjectName("cell", f"{number:02}") for number in range(8)]


def freeze_topology(cluster: ObjectsCluster, node: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a node's router from learning anything through the cluster group."""
    monkeypatch.setattr(cluster.nodes.nodes[node].routers()[0], "set_topology", lambda _: None)


def give_up_shard_leaderships(cluster: ObjectsCluster, node_id: int) -> None:
    node = cluster.nodes.nodes[node_id]
    for group in node.groups():
        if group.shard is not None and group.leadership.role is Role.LEADER:
            cluster.run(node_id, node.leader_transfer.transfer(group, "balance", "its router is frozen"))


def assert_serves_all_cells(cluster: ObjectsCluster, node: int) -> None:
    page = cluster.run(node, cluster.frontend(node).list("cell"))
    assert (page.result.problem, page.keys) == (None, tuple(cell.key for cell in CELLS))
    assert [cluster.add(node, cell, 1).value for cell in CELLS] == [b"2"] * len(CELLS)


@pytest.mark.integration
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 3), (3, 1)])
def test_node_that_missed_a_reshard_learns_the_map_from_its_peers(
    before: int, after: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = ObjectsCluster(node_count=4) if before == 1 else sharded_cluster(4, before)
    cluster.sleep(1.5)
    for cell in CELLS:
        cluster.add(0, cell, 1)
    stale = min(range(4), key=lambda node: sum(cluster.leader_of(shard) == node for shard in range(before)))
    freeze_topology(cluster, stale, monkeypatch)
    cluster.start_reshard(after)
    other = cluster.frontend((stale + 1) % 4).locator

    def is_resharded() -> bool:
        # A frozen router can neither send nor receive slots, but its node looks healthy and may become a leader.
        give_up_shard_leaderships(cluster, stale)
        return len(other.map.groups) == after and not other.map.target

    cluster.wait_until(is_resharded)
    cluster.sleep(1)
    assert len(cluster.frontend(stale).locator.map.groups) == before
    assert_serves_all_cells(cluster, stale)


@pytest.mark.integration
def test_node_finds_a_shard_whose_replicas_have_all_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = sharded_cluster(3, 1, 1)
    cluster.wait_until(lambda: len(cluster.replicas(0)) == 1)
    source = cluster.leader_of(0)
    stale, target = (source + 1) % 3, (source + 2) % 3
    cluster.sleep(1)
    for cell in CELLS:
        cluster.add(stale, cell, 1)
    freeze_topology(cluster, stale, monkeypatch)
    cluster.run(target, cluster.nodes.nodes[target].shard_operations.move(0, source, target))
    cluster.wait_until(lambda: [*cluster.replicas(0)] == [target])
    cluster.nodes.kill(source)
    cluster.frontend(stale).locator._set_leader(0, None, 0)  # The node missed the old leader's last status.
    assert_serves_all_cells(cluster, stale)


@pytest.mark.integration
def test_enable_outbound_reaches_a_shard_that_is_created_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = sharded_cluster(3, 2)
    for shard in (0, 1):
        for replica in cluster.replicas(shard).values():
            replica.store.outbound_paused = True
    router, request = cluster.frontend(0), cluster.frontend(0).client.request

    async def reshard_first(*arguments: Any) -> Any:
        monkeypatch.undo()
        await cluster.nodes.nodes[0].shard_operations.reshard(3, None)
        while 2 not in router.shards or not router.shards[2].store.outbound_paused:
            await router.shards[0].read_index()
        return await request(*arguments)

    monkeypatch.setattr(router.client, "request", reshard_first)
    assert cluster.run(0, router.enable_outbound())
    cluster.wait_until(lambda: cluster.is_resharded(3))
    cluster.sleep(0.2)
    assert [shard.store.outbound_paused for shard in router.shards.values()] == [False] * 3


def test_deletion_is_in_doubt_if_its_slot_freezes_before_it_runs_again_for_a_duplicate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = sharded_cluster(3, 1)
    cluster.add(0, APPLES, 1)
    node = cluster.leader_of(0)
    shard, request_id = cluster.shard(node), f"{cluster.time_ms()}-0123456789"
    store, on_applied = shard.store, shard.on_applied

    def freeze_after_deletion(*arguments: Any) -> None:
        if not len(store.objects):
            store.ownership.set_state(0, 16_384, SlotState.NOT_OWNED)
        on_applied(*arguments)

    monkeypatch.setattr(shard, "on_applied", freeze_after_deletion)
    shard.has_caught_up = False  # The deletions then pass through the forwarder.

    def start(is_retry: bool) -> Any:
        deletion = cluster.frontend(node).delete(APPLES, request_id=request_id, is_retry=is_retry, timeout_s=0.33)
        return cluster.simulation.start(cluster.nodes.machine(node), deletion)

    first = start(False)
    cluster.simulation.step_while(lambda: not shard._forwarded)
    cluster.sleep(0.00001)
    duplicate = start(True)
    cluster.wait_until(lambda: first.done() and duplicate.done())
    assert not len(store.objects)
    assert first.result().problem.code == "unknown"
