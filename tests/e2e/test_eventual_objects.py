"""Tests eventually consistent objects on real processes, while nodes are killed, wiped, upgraded and replaced.

The tests send plain HTTP requests, because a client would hide a failure by trying another node. They compare replicas
with one-replica reads, because a quorum read would repair the differences that they look for.
"""

from __future__ import annotations

import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable
from http.client import HTTPException
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.support.e2e.cart_cluster import (
    CODE,
    EMPTY,
    assert_no_tracebacks,
    call,
    delete,
    read,
    request,
    start_cluster,
    start_nodes,
    wait_for_carts,
)
from tests.support.e2e.cluster import LOAD_PAUSE_S, Cluster, Node, eventually, running
from tests.support.e2e.shards import change, shard_list, wait_until_healthy
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

KEYS = [f"c{number}" for number in range(200)]


class Views:
    """Increments the counters of random carts on random nodes, and records the outcomes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lock = threading.Lock()
        self.acknowledged = Counter[str]()
        self.unknown = Counter[str]()
        self.refused = 0

    def run(self, stopping: threading.Event) -> None:
        random = Random()
        while not stopping.wait(LOAD_PAUSE_S):
            node, key = random.choice([*self._cluster.nodes]), random.choice(KEYS)
            try:
                status = request(node, "POST", f"{key}/view", {}).status
            except ConnectionRefusedError:
                continue
            except OSError, HTTPException:
                status = 504
            assert status in (200, 503, 504), status
            with self._lock:
                self.acknowledged[key] += status == 200
                self.unknown[key] += status == 504
                self.refused += status == 503

    def count(self) -> int:
        with self._lock:
            return self.acknowledged.total()

    def during(self, action: Callable[[], object]) -> None:
        """Run an action, and wait until calls have succeeded after it."""
        action()
        count = self.count()
        eventually(lambda: self.count() > count + 300, "calls continue")

    def check(self) -> None:
        """Wait until all nodes agree, and check that only calls with an unknown outcome make a counter inexact."""
        print(f"{self.count()} calls acknowledged, {self.unknown.total()} unknown, {self.refused} refused")
        for key in KEYS:

            def agreed(key: str = key) -> Any:
                first, *others = (read(node, key) for node in self._cluster.nodes)
                is_complete = first is not None and first["views"] >= self.acknowledged[key]
                return first if is_complete and all(fields == first for fields in others) else None

            fields = eventually(agreed, f"all nodes count {self.acknowledged[key]} views of {key}")
            assert fields["views"] <= self.acknowledged[key] + self.unknown[key], key
        assert_no_tracebacks(self._cluster)


def test_survivor_accepts_every_write_and_the_others_catch_up(make_cluster: MakeCluster) -> None:
    cluster = start_cluster(make_cluster)
    survivor, *others = cluster.nodes
    keys = KEYS[:20]
    for key in [*keys, "deleted"]:
        call(others[0], f"{key}/add", "all", item="old")
    for node in others:
        node.kill()

    for key in keys:
        assert call(survivor, f"{key}/view").body == 1
        call(survivor, f"{key}/remove", item="old")
    delete(survivor, "deleted")
    survivor.kill()
    start_nodes(cluster, survivor)
    for key in keys:
        assert call(survivor, f"{key}/view").body == 2
        call(survivor, f"{key}/add", item="new")
    refused = request(survivor, "POST", f"{keys[0]}/view", {}, consistency="quorum", timeout="0.5")
    assert (refused.status, refused.body["code"]) == (503, "unavailable")

    start_nodes(cluster, *others)
    returned_s = time.monotonic()
    wait_for_carts(cluster.nodes, {**{key: {"items": ["new"], "views": 2} for key in keys}, "deleted": EMPTY})
    print(f"all replicas agreed {time.monotonic() - returned_s:.2f} s after the others began to serve")
    assert_no_tracebacks(cluster)


def test_counters_stay_exact_through_a_reshard_a_replica_move_and_a_replacement(make_cluster: MakeCluster) -> None:
    cluster = start_cluster(make_cluster, 4)
    views = Views(cluster)
    untouched = {f"untouched{number}": {"items": ["kept"], "views": 0} for number in range(20)}
    deleted = {f"deleted{number}": EMPTY for number in range(20)}
    for key in [*untouched, *deleted]:
        call(cluster.node(1), f"{key}/add", "all", item="kept")
    for key in deleted:
        delete(cluster.node(2), key)

    def move_replica() -> None:
        shard = shard_list(cluster)["shards"][0]
        [target] = {0, 1, 2, 3} - {*shard["replicas"]}
        change(cluster, "shard", "move", str(shard["shard"]), "--from", str(shard["replicas"][0]), "--to", str(target))

    def replace_member() -> None:
        node = cluster.new_node(4)
        cluster.start_node(node)
        change(cluster, "member", "replace", "1", "4", node.peer, "--timeout", "120")
        cluster.node(1).exit_code()
        cluster.mark_removed(cluster.node(1))

    with running(views.run, 4):
        views.during(lambda: None)
        views.during(lambda: change(cluster, "shard", "reshard", "--shards", "4"))
        views.during(move_replica)
        assert views.unknown.total() == 0
        views.during(replace_member)
        views.during(lambda: change(cluster, "shard", "reshard", "--shards", "2"))
    views.check()
    wait_for_carts(cluster.nodes, {**untouched, **deleted})


def test_wiped_node_recovers_the_data_and_reuses_no_dot(make_cluster: MakeCluster) -> None:
    cluster = start_cluster(make_cluster)
    wiped, *others = cluster.nodes
    for key in KEYS[:20]:
        call(wiped, f"{key}/view", "all")
    for node in others:
        node.kill()
    token = call(wiped, "lost/add", item="only on the wiped node").token
    wiped.kill()
    shutil.rmtree(wiped.data)
    start_nodes(cluster, *others, wiped)

    for key in KEYS[:20]:
        call(wiped, f"{key}/view")
    wait_for_carts(cluster.nodes, {**{key: {"items": [], "views": 2} for key in KEYS[:20]}, "lost": EMPTY})
    eventually(
        lambda: request(others[0], "GET", "lost", consistency="session", token=token).status == 410,
        "the session is reported as lost",
    )
    assert_no_tracebacks(cluster)


def test_rolling_class_upgrade_keeps_a_field_that_old_nodes_do_not_know(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    code = Path(shutil.copy(CODE, tmp_path))
    cluster = start_cluster(make_cluster, code=code)
    views = Views(cluster)
    first, second, third = cluster.nodes
    addition = (
        "\n    note: crdt.Register[str]\n\n    def write(self, text: str) -> None:\n        self.note.set(text)\n"
    )

    def restart(node: Node) -> None:
        assert node.stop() == 0
        start_nodes(cluster, node)
        wait_until_healthy(cluster)

    with running(views.run, 2):
        views.during(lambda: None)
        code.write_text(CODE.read_text() + addition)
        views.during(lambda: restart(first))
        call(first, "ann/write", "all", text="ring twice")
        call(second, "ann/add", "all", item="tea")
        assert read(second, "ann") == {"items": ["tea"], "views": 0}
        views.during(lambda: restart(second))
        views.during(lambda: restart(third))
    views.check()
    wait_for_carts(cluster.nodes, {"ann": {"items": ["tea"], "views": 0, "note": "ring twice"}})


def test_quota_refuses_growth_until_data_is_deleted(make_cluster: MakeCluster) -> None:
    cluster = start_cluster(make_cluster, limits={"quota_bytes": 1 << 20})
    node, item = cluster.nodes[0], "x" * 100_000
    statuses = [request(node, "POST", f"{key}/add", {"item": item}).status for key in KEYS[:15]]
    stored = statuses.count(200)
    assert 5 <= stored <= 11 and statuses == [200] * stored + [503] * (15 - stored)
    wait_for_carts(cluster.nodes, {key: {"items": [item], "views": 0} for key in KEYS[:stored]})
    for peer in cluster.nodes:
        assert "quota" in request(peer, "POST", "more/add", {"item": item}).body["detail"]

    call(node, f"{KEYS[0]}/remove", "all", item=item)
    delete(node, KEYS[1], "all")
    call(cluster.nodes[1], "more/add", item=item)
    wait_for_carts(cluster.nodes, dict.fromkeys([*KEYS[:2], *KEYS[stored:15]], EMPTY))


def test_object_that_exceeds_the_size_limit_after_a_merge_loses_nothing(make_cluster: MakeCluster) -> None:
    cluster = start_cluster(make_cluster)
    items = [letter * 700_000 for letter in "abc"]
    for node in cluster.nodes:
        node.kill()
    for node, item in zip(cluster.nodes, items, strict=True):
        start_nodes(cluster, node)
        call(node, "big/add", item=item)
        assert request(node, "POST", "big/add", {"item": item.upper()}).body["code"] == "too_large"
        node.kill()
    start_nodes(cluster, *cluster.nodes)
    wait_for_carts(cluster.nodes, {"big": {"items": items, "views": 0}})

    node = cluster.nodes[0]
    assert request(node, "POST", "big/add", {"item": "small"}).body["code"] == "too_large"
    call(node, "big/remove", item=items[0])
    call(node, "big/remove", item=items[1])
    call(node, "big/add", item="small")
    wait_for_carts(cluster.nodes, {"big": {"items": [items[2], "small"], "views": 0}})
    assert_no_tracebacks(cluster)
