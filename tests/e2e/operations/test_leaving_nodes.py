"""Tests with real processes that a node which leaves the cluster hands over its replicas."""

from __future__ import annotations

import pytest

from tests.support.e2e.cluster import eventually
from tests.support.e2e.document_cluster import QUOTA_BYTES, SETTINGS, TEXT_BYTES, connect, replica_counts, set_quota
from tests.support.e2e.documents import Document, fill
from tests.support.e2e.shards import change
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


def test_node_that_was_down_during_its_replacement_hands_over_its_only_replica(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3, SETTINGS, services=["objects"]).start()
    change(cluster, "shard", "reshard", "--shards", "3", "--replicas", "1")
    with connect(cluster) as objects:
        objects.run(fill, 0, 30, 10)
    (old := cluster.node(2)).kill()
    cluster.leader()
    cluster.start_node(new := cluster.new_node(3))
    change(cluster, "member", "replace", "2", "3", new.peer, "--force", "--no-wait")
    eventually(lambda: any("has a shard's only replica" in node.log_text() for node in cluster.nodes), "group 0 waits")
    cluster.start_node(old)
    assert old.exit_code() == 0
    cluster.mark_removed(old)
    with connect(cluster) as objects:
        assert len([*objects.list(Document)]) == 30
    assert replica_counts(cluster) == [1, 1, 1]


def test_node_whose_small_quota_has_filled_the_others_is_removed(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3, SETTINGS | {"limits": {"quota_bytes": 4 * QUOTA_BYTES}}, services=["objects"]).start()
    change(cluster, "shard", "reshard", "--shards", "3", "--replicas", "2")
    with connect(cluster) as objects:
        for first in range(0, 400, 20):
            objects.run(fill, first, 20, TEXT_BYTES)
    (small := cluster.node(2)).kill()
    set_quota(small, QUOTA_BYTES)
    cluster.start_node(small)
    eventually(lambda: change(cluster, "shard", "list").count(" is full") == 3, "all nodes report a full quota")
    change(cluster, "member", "remove", "2", "--force")
    cluster.mark_removed(small)
    for node in cluster.nodes:
        node.wait_for_log("is below its storage quota again")
    with connect(cluster) as objects:
        objects.run(fill, 400, 20, TEXT_BYTES)
        assert len([*objects.list(Document)]) == 420
    assert replica_counts(cluster) == [3, 3]
