"""Who waits for news of a commit gets them at once; the others with the next entry, or a little later."""

from __future__ import annotations

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.node.replication import outbox
from tests.support.node.simulated_cluster import WholeNodes, endpoint_of

LATE_S = 0.05


def test_news_of_a_commit_wait_only_where_nobody_waits_for_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "NEWS_DELAY_S", LATE_S)
    cluster = WholeNodes()
    leader = cluster.start_all()
    follower = (leader + 1) % 3
    cluster.pass_time(1.0)

    async def longest_write_s(node: int) -> float:
        durations_s = []
        async with ZooKeeperClient([endpoint_of(node)], cluster.random, timeout_ms=4_000) as client:
            for number in range(20):
                began_s = cluster.simulation.now_s
                await client.create(f"/{node}-{number}")
                durations_s.append(cluster.simulation.now_s - began_s)
        return max(durations_s)

    assert cluster.run(longest_write_s(follower)) < LATE_S / 2
    assert cluster.run(longest_write_s(leader)) < LATE_S / 2
    # Nothing follows, and the followers hear of the last commits all the same.
    cluster.wait_for(lambda: len(cluster.store_digests()) == 1 or None, 2 * LATE_S)
