"""Tests backups, member removal and monitoring of eventually consistent objects on real processes."""

from __future__ import annotations

import json
import re
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from quorate import Objects
from tests.support.deadlines import scaled
from tests.support.e2e.cart import Cart
from tests.support.e2e.cart_cluster import (
    CODE,
    EMPTY,
    assert_no_tracebacks,
    call,
    delete,
    request,
    start_cluster,
    start_nodes,
    wait_for_carts,
)
from tests.support.e2e.cluster import Cluster, Node, eventually, fail, quorate, succeed
from tests.support.e2e.shards import change, wait_until_healthy
from tests.support.e2e.small_disks import mounted_disk, stays_full
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

KEYS = [f"c{number}" for number in range(40)]


def get_text(node: Node, path: str) -> str:
    with urllib.request.urlopen(f"http://{node.config.listen.admin}{path}", timeout=scaled(10)) as response:
        return str(response.read().decode())


@pytest.mark.parametrize("is_sharded", [False, True])
def test_restored_cluster_has_all_objects_and_keeps_counting(
    make_cluster: MakeCluster, tmp_path: Path, is_sharded: bool
) -> None:
    original, backup = start_cluster(make_cluster), str(tmp_path / "backup")
    assert "eventual" not in succeed(original.command("snapshot", "save", backup)).replace(backup, "")
    if is_sharded:
        # With one replica per shard, the node that saves the backup holds only a third of the objects.
        change(original, "shard", "reshard", "--shards", "3", "--replicas", "1")
        wait_until_healthy(original)
    for key in KEYS:
        for node in original.nodes:
            call(node, f"{key}/view", "all")
        call(original.nodes[1], f"{key}/add", "all", item=key)
    for key in KEYS[:10]:
        delete(original.nodes[2], key, "all")
    assert "eventual objects" in succeed(original.command("snapshot", "save", backup, "--force"))
    assert json.loads(succeed(quorate("snapshot", "inspect", backup, "--json")))["eventual_bytes"] > 0
    assert_no_tracebacks(original)
    original.close()

    restored = make_cluster(1, {"objects": {"code": str(CODE)}}, services=["objects"], name=original.name)
    [first] = restored.nodes
    succeed(quorate("snapshot", "restore", backup, "--data", str(first.data), "--node", "0", "--peer", first.peer))
    start_nodes(restored, first)
    expected: dict[str, Any] = {key: {"items": [key], "views": 3} for key in KEYS} | dict.fromkeys(KEYS[:10], EMPTY)
    wait_for_carts([first], expected)
    for key in KEYS[5:15]:
        expected[key] = {**expected[key], "views": expected[key]["views"] + 1}
        assert call(first, f"{key}/view").body == expected[key]["views"]

    second = restored.new_node(1)
    change(restored, "member", "add", "1", second.peer)
    restored.start_node(second)
    restored.wait_until_joined(1)
    change(restored, "member", "promote", "1")
    if is_sharded:
        change(restored, "shard", "drain", "0")
        assert 'quorate_eventual_objects{service="objects"} 0.0' in get_text(first, "/metrics")
    change(restored, "member", "remove", "0")
    first.exit_code()
    wait_for_carts([second], expected)
    for key in KEYS:
        delete(second, key)
    eventually(lambda: used_bytes(second) == 0, "the counters of the old cluster and the removed node are freed")
    assert_no_tracebacks(restored)


def used_bytes(node: Node) -> int:
    return int(node.require_status().raw["routers"][0]["frontend"]["eventual_bytes"])


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_node_of_the_cluster_before_a_recovery_refuses_requests(make_cluster: MakeCluster, stack: ExitStack) -> None:
    cluster = start_cluster(make_cluster)
    survivor, former, _ = cluster.nodes
    urls = [f"http://{node.config.listen['objects']}" for node in (former, survivor)]
    client = stack.enter_context(Objects(urls, timeout=scaled(20)))
    for node in cluster.nodes:
        call(node, "ann/view", "all")
        client.get(Cart, "ann")
    for node in cluster.nodes:
        node.kill()
    succeed(quorate("recover", "--data", str(survivor.data), "--yes"))
    start_nodes(cluster, survivor)
    assert call(survivor, "ann/view", "all").body == 4
    delete(survivor, "ann")
    eventually(lambda: used_bytes(survivor) == 0, "the counters of the lost nodes are freed")

    def is_refused() -> bool:
        with suppress(OSError):
            response = request(former, "POST", "ann/view", {})
            return response.status == 503 and "recovered or restored without node 1" in str(response.body)
        return False

    cluster.start_node(former)
    eventually(is_refused, "the former member refuses writes")
    assert former.get_json("/readyz/eventual") is None
    assert client.call(Cart.view, "bob") == 1, "the former member does not keep a client from the new cluster"
    survivor.kill()
    former.kill()
    cluster.start_node(former)
    eventually(is_refused, "it remembers its exclusion after a restart")


def test_full_volume_recovers_after_deletions(make_cluster: MakeCluster, tmp_path: Path) -> None:
    with mounted_disk(tmp_path / "volume", 12 << 20) as disk:
        storage = {"segment_bytes": 1 << 20, "snapshot_threshold_bytes": 64 << 20}
        cluster = start_cluster(make_cluster, 1, data=str(disk.directory / "data"), storage=storage)
        [node], keys = cluster.nodes, list[str]()

        def can_write(key: str) -> bool:
            return request(node, "POST", f"{key}/add", {"item": "x" * 50_000}).status == 200

        def is_full_for_good() -> bool:
            while can_write(key := f"c{len(keys)}"):
                keys.append(key)
            return stays_full(node)

        try:
            eventually(is_full_for_good, "writes are rejected for good")
            call(node, f"{keys[0]}/remove", "all", item="x" * 50_000)
            for key in keys[1:]:
                delete(node, key)
            eventually(lambda: can_write("after"), "writes are accepted again")
        finally:
            cluster.close()


def test_removal_waits_for_writes_and_an_isolated_node_stays_ready(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = start_cluster(make_cluster)
    first, second, third = cluster.nodes
    third.kill()
    call(second, "ann/add", item="tea")
    assert "may hold the only copy of writes" in fail(cluster.command("member", "remove", "1"))
    assert "Its removal loses any writes" in succeed(cluster.command("member", "remove", "2", "--dry-run"))
    assert "node 2 was unreachable" in cluster.command("snapshot", "save", str(tmp_path / "backup")).stderr
    assert "eventual objects" in succeed(cluster.command("status"))
    assert 'quorate_eventual_writes_total{service="objects"} 1.0' in get_text(second, "/metrics")

    second.kill()
    first.kill()
    start_nodes(cluster, first)
    eventually(lambda: first.get_json("/readyz/eventual"), "the isolated node is ready for eventual traffic")
    assert first.get_json("/readyz") is None


def restart_without_objects(cluster: Cluster, node: Node) -> None:
    """Restart a node with a configuration that names no code, so that it has no router."""
    node.kill()
    config = re.sub(r"(?m)^(objects =|code =|\[objects).*", "", node.config_path.read_text())
    node.config_path.write_text(config.replace('["objects"]', '["zookeeper"]'))
    cluster.start_node(node)
    node.wait_for_log("cannot serve objects")
    eventually(lambda: all(m["connected"] for m in cluster.node(0).require_status().raw["members"]), "it has connected")


def test_backup_and_removal_warn_about_a_node_that_is_frozen_or_cannot_serve(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster, backup = start_cluster(make_cluster), str(tmp_path / "backup")
    first, _, third = cluster.nodes
    save = ("snapshot", "save", backup, "--force", "--endpoint", str(first.config.listen.admin))
    call(third, "ann/add", "all", item="tea")
    eventually(lambda: not cluster.command("leader", "transfer", "--to", "2").returncode, "node 2 leads")
    third.suspend()  # The backup starts before the next election.
    assert "warning: node 2" in quorate(*save).stderr
    assert "warning: node 2" in quorate("snapshot", "inspect", backup).stderr
    restart_without_objects(cluster, third)
    assert "warning: node 2" in quorate(*save).stderr
    assert "node 2 cannot serve objects" in succeed(cluster.command("member", "remove", "2", "--dry-run", "--force"))


def test_failed_export_tells_the_user_why(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = start_cluster(make_cluster, 2)
    change(cluster, "shard", "reshard", "--shards", "2", "--replicas", "1")
    restart_without_objects(cluster, cluster.node(1))
    result = cluster.command("snapshot", "save", str(tmp_path / "backup"))
    assert "cannot be backed up: no replica of shard" in fail(result)
