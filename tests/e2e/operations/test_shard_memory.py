"""Tests with real processes that a node needs memory only for its own shards, after a restore or a reshard."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import pytest

from quorate.node.config.config import load_config, render_config
from quorate.node.disaster_recovery import inspect_backup
from quorate.node.replication.messages import REPORT_INTERVAL_MS
from tests.support.e2e.cluster import eventually, fail, pause, succeed
from tests.support.e2e.cluster import quorate as run_quorate
from tests.support.e2e.document_cluster import QUOTA_BYTES, SETTINGS, TEXT_BYTES, connect, replica_counts, set_quota
from tests.support.e2e.documents import Document, Visits, fill
from tests.support.e2e.shards import CHANGE_TIMEOUT_S, change
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("new_interpreters")]


@pytest.mark.parametrize(("node_count", "quotas"), [(5, 1.2), pytest.param(15, 3, marks=pytest.mark.soak)])
def test_backup_larger_than_the_quota_is_divided_among_nodes(
    make_cluster: MakeCluster, tmp_path: Path, node_count: int, quotas: float
) -> None:
    original, backup, output = make_cluster(1, SETTINGS, services=["objects"]).start(), tmp_path / "b", tmp_path / "out"
    count = 20 * int(quotas * QUOTA_BYTES / TEXT_BYTES / 20 + 1)
    with connect(original) as objects:
        for first in range(0, count, 20):
            objects.run(fill, first, 20, TEXT_BYTES)
        for number in range(20):
            objects.call(Visits.add, str(number))
    change(original, "shard", "reshard", "--shards", str(2 * node_count))
    change(original, "snapshot", "save", str(backup))
    original.close()
    assert backup.stat().st_size > quotas * QUOTA_BYTES
    inspect_backup(backup)  # This imports the service, which must not be measured.
    tracemalloc.start()
    source, kept_bytes = inspect_backup(backup), tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert len(source.stores) == 2 * node_count and kept_bytes < QUOTA_BYTES / 2

    cluster = make_cluster(3, {**SETTINGS, "limits": {"quota_bytes": QUOTA_BYTES}}, services=["objects"], name="new")
    for number in range(3, node_count):
        cluster.new_node(number, role="data")
    (template := tmp_path / "old.toml").write_text(render_config(cluster.nodes[0].config))
    members = [f"--member={node.node}={node.peer},role={node.config.role}" for node in cluster.nodes]
    command = "snapshot", "restore", str(backup), f"--data={output}", f"--config={template}", "--cluster=new"
    assert "List more members" in fail(run_quorate(*command, *members[:3]))
    print(succeed(run_quorate(*command, *members, within_s=CHANGE_TIMEOUT_S)))
    for node in cluster.nodes:
        config = load_config(output / f"node-{node.node}.toml", {})
        assert (config.role, config.limits.quota_bytes) == (node.config.role, QUOTA_BYTES)
        Path(config.data).rename(node.data)
        cluster.start_node(node)

    for node in cluster.nodes:
        eventually(node.status, "the node has started", CHANGE_TIMEOUT_S)
    with connect(cluster) as objects:
        assert [len(document.text) for document in objects.list(Document)] == count * [TEXT_BYTES]
        assert [objects.call(Visits.add, str(number)) for number in range(20)] == 20 * [2]
        for node in cluster.nodes:
            assert 0 < node.require_status().raw["quotas"]["objects"]["used_bytes"] < QUOTA_BYTES
        cluster.nodes[0].kill()
        objects.run(fill, count, 20, 1)
    for node in cluster.nodes:
        assert "storage quota of" not in node.log_text() and "Traceback" not in node.log_text()


def test_reshard_frees_the_memory_of_the_source(make_cluster: MakeCluster) -> None:
    settings = {**SETTINGS, "limits": {"quota_bytes": 64 << 20}}
    cluster = make_cluster(1, settings, services=["objects"]).start()
    [source] = cluster.nodes
    with connect(cluster) as objects:
        for first in range(0, 2_400, 40):
            objects.run(fill, first, 40, 2 * TEXT_BYTES)
    cluster.start_node(cluster.new_node(1, role="data"))
    cluster.wait_until_joined(1)
    full_bytes = source.resident_bytes()
    change(cluster, "shard", "reshard", "--shards", "2", "--replicas", "1")
    moved_bytes = source.resident_bytes()
    eventually(lambda: source.resident_bytes() < full_bytes - (12 << 20), "the source has freed half of what has moved")
    print(f"resident MiB: {full_bytes >> 20}, then {moved_bytes >> 20}, then {source.resident_bytes() >> 20}")


def test_replica_leaves_a_node_whose_quota_it_exceeds(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(1, SETTINGS, services=["objects"]).start()
    cluster.start_node(small := cluster.new_node(1, role="data"))
    cluster.wait_until_joined(1)
    change(cluster, "shard", "reshard", "--shards", "2", "--replicas", "1")
    with connect(cluster) as objects:
        for first in range(0, 300, 20):
            objects.run(fill, first, 20, TEXT_BYTES)
    change(cluster, "shard", "move", "0", "--from", "0", "--to", "1")
    assert replica_counts(cluster) == [0, 2]
    small.kill()
    set_quota(small, QUOTA_BYTES)
    cluster.start_node(small)
    eventually(lambda: replica_counts(cluster) == [1, 1], "a replica has moved")
    with connect(cluster) as objects:
        assert [len(document.text) for document in objects.list(Document)] == 300 * [TEXT_BYTES]
        eventually(lambda: small.require_status().raw["quotas"]["objects"]["used_bytes"] < QUOTA_BYTES, "it has room")


def test_replica_does_not_move_to_a_node_whose_small_quota_would_overfill_its_peer(make_cluster: MakeCluster) -> None:
    # Nodes round the sizes of shards up to a thousandth of their quota, which would be too coarse with the default.
    cluster = make_cluster(1, SETTINGS | {"limits": {"quota_bytes": 4 * QUOTA_BYTES}}, services=["objects"]).start()
    cluster.start_node(cluster.new_node(1, role="data"))
    cluster.wait_until_joined(1)
    change(cluster, "shard", "reshard", "--shards", "2", "--replicas", "2")
    with connect(cluster) as objects:
        # Either shard fits into the small quota, but both together exceed its hard limit.
        for first in range(0, 300, 20):
            objects.run(fill, first, 20, TEXT_BYTES)
    pause(2 * REPORT_INTERVAL_MS / 1000)  # No API shows when the controller has learned the new sizes.
    set_quota(small := cluster.new_node(2, role="data"), QUOTA_BYTES)
    cluster.start_node(small)
    cluster.wait_until_joined(2)
    change(cluster, "shard", "rebalance")
    assert replica_counts(cluster) == [2, 2, 0]
    assert "has no room" in fail(cluster.command("shard", "move", "0", "--from", "1", "--to", "2"))

    small.kill()
    set_quota(small, 4 * QUOTA_BYTES)
    cluster.start_node(small)
    eventually(lambda: cluster.command("shard", "move", "0", "--from", "1", "--to", "2").returncode == 0, "it fits")
    assert replica_counts(cluster) == [2, 1, 1]
