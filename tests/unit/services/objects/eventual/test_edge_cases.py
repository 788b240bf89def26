"""Regression tests for eventually consistent objects under unusual message orders and steady load."""

from __future__ import annotations

import pytest

from quorate.services.objects.eventual.requests import Replicas
from quorate.services.objects.eventual.table import ObjectTable
from tests.support.eventual_cluster import EventualCluster


def connect_only(cluster: EventualCluster, isolated: int) -> None:
    cluster.heal()
    cluster.isolate(isolated)
    cluster.sleep(5)


def test_removal_spreads_with_its_dot_although_the_rows_are_equal() -> None:
    cluster = EventualCluster()
    cluster.write(0, "ann", "add", item="tea", replicas=Replicas.ALL)
    cluster.isolate(2)
    # Node 1 learns of the jam only through read repair, so its range context lacks the dot that it removes.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.frontend(0).eventual.peers, "send_durable", lambda node, body: None)
        cluster.write(0, "ann", "add", item="jam")
        assert cluster.read(1, "ann", replicas=Replicas.QUORUM)["items"] == ["jam", "tea"]
        cluster.isolate(0)
    token = cluster.write(1, "ann", "remove", item="jam").observed
    copy = ObjectTable()
    for record in cluster.table(1).snapshot():
        copy.replay(record)
    assert copy.early_removals == cluster.table(1).early_removals != {}
    connect_only(cluster, isolated=0)
    connect_only(cluster, isolated=1)
    assert cluster.read(2, "ann", token=token)["items"] == ["tea"]
    cluster.heal()
    cluster.converge()
    assert not any(cluster.table(node).early_removals for node in range(3))
