"""Tests that a simulated node is unready while it lags, and that the faults of a whole cluster leave nodes ready."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import permutations
from typing import Any

import pytest

from quorate.net.peer.snapshot_transfer import send_snapshot
from quorate.net.wire.admin import HealthCheck
from quorate.node.config.config import ReplicationConfig, StorageConfig
from quorate.node.monitoring.readiness import LAG_GRACE_MS, LagTimer
from quorate.node.replication.messages import AppliedIndexes
from quorate.objects.protocol.messages import ObjectName
from quorate.simulation.harness.cluster import SERVICE_GROUP, node_host
from quorate.simulation.runtime.gc_control import isolated_run
from tests.support.objects_cluster import APPLES, ObjectsCluster, sharded_cluster

pytestmark = pytest.mark.integration
each_protocol = pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])

GRACE_S = LAG_GRACE_MS / 1000


@pytest.fixture(autouse=True)
def _isolate() -> Iterator[None]:
    with isolated_run():
        yield


def obstacles(cluster: ObjectsCluster, node: int) -> set[str]:
    return {condition.code for condition in cluster.nodes.nodes[node].status().failing(HealthCheck.READY)}


def watch(cluster: ObjectsCluster, duration_s: float) -> set[tuple[int, ...]]:
    """Let time pass, and return each combination of unready nodes that has occurred."""
    seen = set()
    for _ in range(int(duration_s / 0.1)):
        cluster.sleep(0.1)
        seen.add(tuple(node for node in sorted(cluster.nodes.nodes) if obstacles(cluster, node)))
    return seen


def write(cluster: ObjectsCluster, node: int, count: int) -> None:
    for number in range(count):
        call = cluster.frontend(node).call(APPLES, "grow", b'{"bytes": %d}' % (70_000 + number))
        assert cluster.run(node, call).problem is None


def links_of(node: int) -> list[tuple[str, str]]:
    return [(node_host(a), node_host(b)) for a, b in permutations(range(3), 2) if node in (a, b)]


@each_protocol
def test_node_is_unready_during_a_slow_catch_up_after_a_pause(protocol: str) -> None:
    replication = ReplicationConfig(max_in_flight_bytes=1 << 16, max_message_bytes=1 << 16)
    cluster = ObjectsCluster(protocol=protocol, replication=replication, storage=StorageConfig(segment_bytes=1 << 20))
    cluster.sleep(4)
    leader, node = cluster.leader, cluster.follower
    cluster.nodes.machine(node).pause()
    write(cluster, leader, 70)
    cluster.wait_until(lambda: cluster.shard(leader).group.describe().asleep)
    for link in links_of(node):
        cluster.simulation.network.link(*link).delay_s = 0.07, 0.071
    cluster.nodes.machine(node).resume()
    cluster.sleep(GRACE_S + 1)
    assert [obstacles(cluster, each) for each in (node, leader)] == [{"lagging"}, set()]
    cluster.wait_until(lambda: not obstacles(cluster, node))
    assert cluster.nodes.applied_index(node) == cluster.nodes.applied_index(leader)


@each_protocol
def test_node_is_unready_while_it_hears_the_leader_but_waits_for_a_snapshot(
    protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send_late(*args: Any, **kwargs: Any) -> Any:
        await asyncio.sleep(2 * GRACE_S)
        return await send_snapshot(*args, **kwargs)

    monkeypatch.setattr("quorate.node.storage.snapshot_transfers.send_snapshot", send_late)
    replication = ReplicationConfig(max_in_flight_bytes=1 << 16, max_log_cache_bytes=1 << 11)
    cluster = ObjectsCluster(protocol=protocol, replication=replication)
    cluster.sleep(1)
    leader, node = cluster.leader, cluster.follower
    for link in links_of(node):
        cluster.simulation.network.cut(*link)
    cluster.sleep(GRACE_S)
    write(cluster, leader, 10)
    cluster.sleep(1)
    for link in links_of(node):
        cluster.simulation.network.heal(*link)
    cluster.wait_until(lambda: obstacles(cluster, node) == {"lagging"}, GRACE_S)
    assert watch(cluster, 2) == {(node,)}
    cluster.wait_until(lambda: not obstacles(cluster, node))
    assert cluster.nodes.applied_index(node) == cluster.nodes.applied_index(leader)


@each_protocol
def test_follower_that_is_always_slightly_behind_stays_ready(protocol: str) -> None:
    cluster = ObjectsCluster(protocol=protocol, replication=ReplicationConfig())
    cluster.sleep(1)
    leader, node = cluster.leader, cluster.follower
    link = cluster.simulation.network.link(node_host(leader), node_host(node))
    for step in range(1, 100):
        link.delay_s = (min(0.02 * step, 0.7),) * 2  # This exceeds the interval of the other follower's reports.
        cluster.add(leader, APPLES, 1)
        assert cluster.nodes.applied_index(node) < cluster.nodes.applied_index(leader)
        assert watch(cluster, 0.1) == {()}


@each_protocol
def test_nodes_are_ready_as_soon_as_a_long_election_ends(protocol: str) -> None:
    cluster = ObjectsCluster(protocol=protocol)
    cluster.sleep(1)
    cluster.nodes.kill(cluster.leader)
    survivors = [*cluster.nodes.nodes]
    cluster.simulation.network.cut(*map(node_host, survivors))
    cluster.sleep(GRACE_S + 1)
    assert not any(node.status().has_condition("lagging") for node in cluster.nodes.nodes.values())
    cluster.simulation.network.heal(*map(node_host, survivors))
    cluster.wait_until(lambda: cluster.nodes.leader() is not None)
    assert watch(cluster, 2) == {()}


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
@pytest.mark.parametrize("is_silent", [False, True])
def test_some_node_is_ready_throughout_an_election(protocol: str, is_silent: bool) -> None:
    cluster = ObjectsCluster(protocol=protocol)
    cluster.sleep(1)
    cluster.nodes.kill(cluster.leader, power_loss=is_silent)
    while cluster.nodes.leader() is None:
        cluster.sleep(0.002)
        assert not all(obstacles(cluster, node) for node in cluster.nodes.nodes)
    cluster.nodes.kill(cluster.leader)
    assert watch(cluster, 1.5) >= {tuple(cluster.nodes.nodes)}, "there is no grace period without a quorum"


def test_nodes_stay_ready_if_each_lags_in_a_different_shard() -> None:
    cluster = sharded_cluster(3, 3, 3)
    cluster.sleep(1)
    for node in range(3):
        shard = next(each for each in range(3) if cluster.leader_of(each) == (node + 1) % 3)
        [group] = (each for each in cluster.nodes.nodes[node].groups() if each.shard == shard)
        group.stop()  # The replica still stores entries, but applies none, as if it had no CPU time for that.
    for key in range(12):
        for node in range(3):
            call = cluster.frontend(node).call(ObjectName("cell", str(key)), "add", b'{"n": 1}')
            cluster.simulation.start(cluster.nodes.machine(node), call)
    assert (0, 1, 2) not in watch(cluster, GRACE_S + 2)
    assert all(node.status().has_condition("lagging") for node in cluster.nodes.nodes.values())
    assert watch(cluster, 1) == {()}


def test_nodes_stay_ready_while_a_shard_is_lost() -> None:
    cluster = sharded_cluster(5, 2, 3)
    cluster.wait_until(lambda: all(len(cluster.replicas(shard)) == 3 for shard in range(2)))
    for node in [*cluster.replicas(0)][:2]:
        cluster.nodes.kill(node)
    cluster.sleep(2)
    assert watch(cluster, GRACE_S + 1) == {()}
    assert any(node.status().has_condition("no_leader") for node in cluster.nodes.nodes.values())


def test_index_from_a_conflicting_log_does_not_make_the_other_nodes_unready() -> None:
    cluster = ObjectsCluster()
    cluster.sleep(1)
    for _ in range(int(GRACE_S + 2) * 2):
        for node in 0, 1:
            cluster.nodes.nodes[node].peer_reports.on_report(2, "", AppliedIndexes({SERVICE_GROUP: 1_000}))
        assert watch(cluster, 0.5) == {()}
    cluster.wait_until(lambda: cluster.shard(0).group.describe().asleep)


def test_replica_with_a_constant_lag_does_not_flicker() -> None:
    timer, states = LagTimer(0, peer_index=2), []
    for now_ms in range(6_000, 20_000, 500):
        timer.tick(now_ms, 1, has_leader=True)
        states.append(timer.is_lagging)
        if now_ms % 3_000 == 0:
            timer.on_read(now_ms - 3_000, True)
    assert all(states)
