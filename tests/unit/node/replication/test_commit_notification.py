"""Tests for when followers are notified of a commit.

A follower with a waiting client is notified immediately. The others are notified with the next entry or after a short
delay.
"""

from __future__ import annotations

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.node.replication import outbox
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of

DELAY_S = 0.05


def test_commit_notification_is_delayed_only_if_no_client_waits_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "COMMIT_NOTIFICATION_DELAY_S", DELAY_S)
    cluster = ZooKeeperCluster()
    leader = cluster.start_all()
    follower = (leader + 1) % 3
    cluster.pass_time(1.0)

    async def longest_write_s(node: int) -> float:
        durations_s = []
        async with ZooKeeperClient([endpoint_of(node)], cluster.random, timeout_ms=4_000) as client:
            for number in range(20):
                start_s = cluster.simulation.now_s
                await client.create(f"/{node}-{number}")
                durations_s.append(cluster.simulation.now_s - start_s)
        return max(durations_s)

    assert cluster.run(longest_write_s(follower)) < DELAY_S / 2
    assert cluster.run(longest_write_s(leader)) < DELAY_S / 2
    # The followers learn of the last commits even though no further entry follows.
    cluster.wait_for(lambda: len(cluster.store_digests()) == 1 or None, 2 * DELAY_S)
