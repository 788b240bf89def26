"""Tests for when followers are notified of a commit.

A follower with a waiting client is notified immediately. The others are notified with the next entry or after a short
delay.
"""

from __future__ import annotations

import asyncio
import os
import sys
import traceback

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.net.peer.transport import PeerLink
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


def test_commit_notification_is_not_delayed_while_a_follower_has_a_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "COMMIT_NOTIFICATION_DELAY_S", DELAY_S)
    cluster = ZooKeeperCluster()
    leader = cluster.start_all()

    async def count_stale_reads() -> int:
        stale_count = 0
        async with (
            ZooKeeperClient([endpoint_of(leader)], cluster.random, timeout_ms=4_000) as writer,
            ZooKeeperClient([endpoint_of((leader + 1) % 3)], cluster.random, timeout_ms=4_000) as reader,
        ):
            await asyncio.sleep(1)
            for number in range(20):
                await writer.create(f"/{number}")
                await asyncio.sleep(DELAY_S / 4)
                stale_count += await reader.exists(f"/{number}") is None
        return stale_count

    assert cluster.run(count_stale_reads()) == 0


@pytest.mark.skipif("QUORATE_COMPILED" in os.environ, reason="compiled methods do not appear on the stack")
def test_timer_sends_no_separate_commit_notifications_for_a_sequential_writer(monkeypatch: pytest.MonkeyPatch) -> None:
    # The timer expires every few writes, at times that are unrelated to them.
    monkeypatch.setattr(outbox, "COMMIT_NOTIFICATION_DELAY_S", DELAY_S)
    cluster = ZooKeeperCluster()
    client = ZooKeeperClient([endpoint_of(cluster.start_all())], cluster.random, timeout_ms=4_000)
    cluster.run(client.start())
    cluster.pass_time(1.0)
    extra_frames = 0
    flush = PeerLink.flush

    def count_and_flush(link: PeerLink) -> None:
        nonlocal extra_frames
        # A WAL write flushes the links too. How often only a notification is waiting then depends on the seed.
        extra_frames += any(
            frame.f_code.co_name == "_on_flush_timer" for frame, _ in traceback.walk_stack(sys._getframe())
        )
        flush(link)

    async def write() -> None:
        for number in range(200):
            await client.create(f"/{number}")

    monkeypatch.setattr(PeerLink, "flush", count_and_flush)
    cluster.run(write())
    assert extra_frames == 0
    cluster.run(client.close())
