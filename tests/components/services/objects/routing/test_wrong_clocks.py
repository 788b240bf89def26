"""Tests that clients and nodes correct the time in their request ids, even if every call to the leader is resent.

The first call has several attempts in flight when it is rejected for its time, so its outcome is unknown.
"""

from __future__ import annotations

from itertools import permutations
from random import Random

import pytest

import quorate
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import FrontendConfig
from quorate.services.objects.http.listener import HttpListener
from quorate.simulation.harness.cluster import client_host, node_host
from quorate.simulation.workloads.objects.transport import SimulatedObjects
from tests.support.objects_cluster import Cell, ObjectsCluster

pytestmark = pytest.mark.integration

TARGET, OTHER, *_ = (ObjectName("cell", key) for key in "abcdefgh" if key_slot(key) > 8_192)
HOUR_S, DAY_S = 3_600, 86_400


def cluster_with_distant_node() -> tuple[ObjectsCluster, int]:
    """Return a cluster, and a node that has no replica of `TARGET` and slow links to its leader."""
    cluster = ObjectsCluster(node_count=4, quota_bytes=100_000)
    cluster.sleep(1.5)
    cluster.reshard(2, 3)
    shard = cluster.frontend(0).locator.owner(key_slot(TARGET.key))
    leader, (distant,) = cluster.leader_of(shard), cluster.routers().keys() - cluster.replicas(shard).keys()
    cluster.add(leader, TARGET, 1)
    for step in range(1, 11):  # A sudden delay would look like a failure.
        for link in permutations([node_host(leader), node_host(distant)]):
            cluster.simulation.network.link(*link).delay_s = (0.06 * step,) * 2
        cluster.sleep(1)
    return cluster, distant


def fill_result_allowance(cluster: ObjectsCluster) -> None:
    """Use up the results' share of the quota. Only then is a clock that is an hour ahead rejected."""
    leader = cluster.leader_of(cluster.frontend(0).locator.owner(key_slot(TARGET.key)))
    for number in range(100):
        cluster.add(leader, OTHER, 1, f"{cluster.time_ms() + HOUR_S * 1000}-{number:08}")


@pytest.mark.parametrize("clock_error_s", [-DAY_S, HOUR_S])
def test_client_corrects_its_clock_after_an_unknown_outcome(clock_error_s: int) -> None:
    cluster, distant = cluster_with_distant_node()
    fill_result_allowance(cluster)
    servers, wrong_time_s = [f"{node_host(distant)}:8000"], cluster.time_ms() / 1000 + clock_error_s

    async def listen() -> None:
        listener = HttpListener(cluster.frontend(distant), FrontendConfig(node_host(distant), 8000))
        await listener.start()
        await listener.open()

    async def write_twice() -> int:
        async with SimulatedObjects(servers, Random(0), wall_clock=lambda: wrong_time_s) as objects:
            with pytest.raises(quorate.OutcomeUnknown):
                await objects.call(Cell.add, TARGET.key, 10)
            return await objects.call(Cell.add, TARGET.key, 1)

    cluster.run(distant, listen())
    assert cluster.simulation.run(cluster.simulation.boot(client_host(2), "client-2"), write_twice()) == 2


def test_follower_with_a_fast_clock_writes_although_results_have_used_up_their_share() -> None:
    cluster = ObjectsCluster(quota_bytes=100_000)
    fill_result_allowance(cluster)
    cluster.nodes.machine(cluster.follower).wall_offset_ms += HOUR_S * 1000
    assert cluster.add(cluster.follower, TARGET, 1).value == b"1"


def test_deletions_through_a_follower_with_a_fast_clock_do_not_fill_the_quota() -> None:
    cluster = ObjectsCluster(quota_bytes=10_000)
    follower = cluster.follower
    cluster.nodes.machine(follower).wall_offset_ms += HOUR_S * 1000
    for _ in range(60):
        assert cluster.run(follower, cluster.frontend(follower).delete(TARGET)).problem is None
    cluster.wait_until(lambda: not cluster.shard(cluster.leader).quota.is_half_used(), 120)


@pytest.mark.parametrize("clock_error_s", [-DAY_S, HOUR_S])
def test_node_corrects_its_clock_after_an_unknown_outcome(clock_error_s: int) -> None:
    cluster, distant = cluster_with_distant_node()
    fill_result_allowance(cluster)
    cluster.nodes.machine(distant).wall_offset_ms += clock_error_s * 1000
    problem = cluster.add(distant, TARGET, 10).problem
    assert problem is not None and problem.code == "unknown"
    assert cluster.add(distant, TARGET, 1).value == b"2"
