"""Tests that `quorum` and `all` requests send and log only differences, with the same result as whole states."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from quorate.node.sharding.hosted_router import HostedRouter
from quorate.node.sharding.local_log import HostedLocalLog
from quorate.objects.protocol.eventual import decode_entries
from quorate.services.objects.eventual import transfer
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.records import Update
from quorate.services.objects.eventual.repair.anti_entropy import AntiEntropy
from quorate.services.objects.eventual.requests import Replicas
from quorate.services.objects.eventual.table import ObjectTable
from tests.support.eventual_cluster import EventualCluster

KEY = b"poll\0lunch"


def lose_deltas(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PeerChannel, "send_durable", lambda self, node, body: None)
    patch.setattr(AntiEntropy, "_send_summaries", lambda self: None)


def measure_write(cluster: EventualCluster, node: int, level: Replicas) -> tuple[int, int]:
    """Change one entry, and return the bytes that all nodes have sent and logged."""
    sent, logged = list[int](), list[int]()
    send_message, append = HostedRouter.send_message, HostedLocalLog.append

    def count_message(self: HostedRouter, node: int, message: bytes) -> None:
        sent.append(len(message))
        send_message(self, node, message)

    def count_record(self: HostedLocalLog, record: bytes) -> None:
        logged.append(len(record))
        append(self, record)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AntiEntropy, "_send_summaries", lambda self: None)
        patch.setattr(HostedRouter, "send_message", count_message)
        patch.setattr(HostedLocalLog, "append", count_record)
        cluster.write(node, "lunch", "vote", type_name="poll", first=7, replicas=level)
        cluster.sleep(0.1)
    return sum(sent), sum(logged)


@pytest.mark.integration
def test_cost_of_a_write_follows_the_size_of_the_change(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = EventualCluster()
    cluster.write(0, "lunch", "vote", type_name="poll", first=0, count=5_000, replicas=Replicas.ALL)
    assert len(cluster.table(0).get(KEY)) > 200_000
    for node, level in enumerate([Replicas.QUORUM, Replicas.ALL]):
        sent_bytes, logged_bytes = measure_write(cluster, node, level)
        assert sent_bytes < 1_500
        assert logged_bytes < 500
    lose_deltas(monkeypatch)
    sent_bytes, logged_bytes = measure_write(cluster, 2, Replicas.ALL)
    assert sent_bytes < 10_000
    assert logged_bytes < 500
    assert len({cluster.table(node).get(KEY) for node in range(3)}) == 1


@pytest.mark.integration
def test_merged_difference_equals_the_merged_full_state(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, random = EventualCluster(), Random(1)
    cluster.write(0, "lunch", "vote", type_name="poll", first=0, count=30, replicas=Replicas.ALL)
    monkeypatch.setattr(AntiEntropy, "_send_summaries", lambda self: None)
    for _ in range(150):
        with pytest.MonkeyPatch.context() as patch:
            if random.random() < 0.6:
                lose_deltas(patch)
            calls: list[dict[str, Any]] = [
                {"method": "vote", "first": random.randrange(40), "count": random.randrange(1, 20)},
                {"method": "drop", "number": random.randrange(40)},
                {"method": "DELETE"},
            ]
            cluster.write(random.randrange(3), "lunch", type_name="poll", **random.choices(calls, [10, 10, 1])[0])
            cluster.sleep(0.02)
        source, target = random.sample(range(3), 2)
        with pytest.MonkeyPatch.context() as patch:
            for router in cluster.routers().values():
                patch.setattr(router.eventual._sweeper, "tick", lambda now_ms: None)
            cluster.sleep(0.02)  # A sweep that has already begun must not change the states during the merge.
            expected = ObjectTable()
            for record in cluster.table(target).snapshot():
                expected.replay(record)
            expected.apply(Update((cluster.table(source).full_state(KEY),)))
            patch.setattr(transfer, "SMALL_STATE_BYTES", 0)
            digest = cluster.frontend(source).eventual._transfer.digest(KEY)
            assert cluster.run(target, cluster.frontend(target).eventual._transfer.merge(source, digest, 1))
        assert decode_entries(cluster.table(target).get(KEY)) == decode_entries(expected.get(KEY))
        assert cluster.table(target).context_of(KEY) == expected.context_of(KEY)
    before = cluster.table(0).full_state(KEY)
    cluster.isolate(0)
    cluster.restart(0)
    assert cluster.table(0).includes(before), "the logged patches recreate the state"
