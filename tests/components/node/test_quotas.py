"""Tests that nodes with different storage quotas all enforce the smallest."""

from __future__ import annotations

import pytest

from quorate.services.common.quota import NodeUsage, Usage
from tests.support.consul_cluster import ConsulCluster


@pytest.mark.integration
def test_every_node_enforces_the_smallest_quota_even_while_its_node_is_down() -> None:
    cluster = ConsulCluster()
    small, leader = cluster.follower, cluster.leader
    cluster.frontend(small).backend.config.quota.own_limit_bytes = 100_000
    cluster.sleep(2)
    assert cluster.put("/v1/kv/large", bytes(100_000), node=leader).status == 200
    cluster.sleep(1)
    assert [cluster.put("/v1/kv/small", node=node).status for node in range(3)] == [507] * 3
    cluster.nodes.kill(small)
    cluster.sleep(5)
    assert cluster.put("/v1/kv/small", node=leader).status == 507
    cluster.nodes.start(small)  # It returns with the default quota.
    cluster.wait_until(lambda: cluster.put("/v1/kv/small", node=leader).status == 200)


def test_size_of_a_shard_is_the_largest_that_a_live_node_reports() -> None:
    sizes = {1: {0: 10}, 2: {0: 30}, 3: {0: 90, 1: 5}}
    usage = Usage({node: NodeUsage(100, shard_bytes=shard_bytes) for node, shard_bytes in sizes.items()})
    assert usage.shard_bytes(live=[1, 2]) == {0: 30, 1: 5}
