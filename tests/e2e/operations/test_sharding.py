"""Tests a sharded cluster of real processes under bank transfers, while nodes fail and the topology changes."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

import quorate
from quorate.objects.protocol.slots import key_slot
from tests.support.deadlines import scaled
from tests.support.e2e import bank
from tests.support.e2e.cluster import LOAD_PAUSE_S, READY_TIMEOUT_S, Cluster, Node, eventually, fail, running, succeed
from tests.support.e2e.cluster import quorate as run_quorate
from tests.support.e2e.shards import CHANGE_TIMEOUT_S, change, shard_list, wait_until_healthy
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.marks import soak

pytestmark = pytest.mark.processes

ACCOUNTS = 1_000
CLIENTS = 8
SETTINGS = {"objects": {"code": str(Path(bank.__file__))}}


def urls_of(cluster: Cluster) -> list[str]:
    return [f"http://{node.config.listen['objects']}" for node in cluster.nodes if node.is_running()]


def start_cluster(make_cluster: MakeCluster, nodes: int) -> Cluster:
    return make_cluster(nodes, SETTINGS, services=["objects"]).start()


def read_balances(cluster: Cluster) -> dict[str, int]:
    with quorate.Objects(urls_of(cluster), timeout=READY_TIMEOUT_S) as objects:
        return {account.key: account.money for account in objects.list(bank.Account) if account.money}


class Transfers:
    """Runs transfers whose outcome must always be known, and records the balances that they lead to."""

    def __init__(self, cluster: Cluster) -> None:
        self.urls = urls_of(cluster)
        self._money = Counter[str]()
        self.count = 0
        self.phase = "start"
        self.longest_s: dict[str, float] = {}
        """The duration of the slowest transfer that ended in each phase."""

    def run(self, stopping: threading.Event) -> None:
        async def run_client(random: Random) -> None:
            async with quorate.AsyncObjects(random.sample(self.urls, 3), timeout=READY_TIMEOUT_S) as objects:
                while not stopping.is_set():
                    source, target = (f"a{number}" for number in random.sample(range(ACCOUNTS), 2))
                    amount, started_s = random.randrange(1, 100), time.monotonic()
                    await objects.run(bank.transfer, source, target, amount)
                    duration_s = time.monotonic() - started_s
                    self.longest_s[self.phase] = round(max(self.longest_s.get(self.phase, 0), duration_s), 2)
                    self._money.update({source: -amount, target: amount})
                    self.count += 1
                    await asyncio.sleep(random.uniform(0, 2 * CLIENTS * LOAD_PAUSE_S))

        async def run_all() -> None:
            await asyncio.gather(*(run_client(Random(number)) for number in range(CLIENTS)))

        asyncio.run(run_all())

    def during(self, phase: str, action: Callable[[], object]) -> None:
        """Run an action, and wait until transfers have succeeded after it."""
        self.phase = phase
        action()
        count = self.count
        eventually(lambda: self.count > count + 100, f"transfers continue after the phase {phase!r}")

    def check(self, cluster: Cluster) -> None:
        print(f"{self.count} transfers; longest pauses in seconds: {self.longest_s}")
        assert read_balances(cluster) == {key: money for key, money in self._money.items() if money}
        for node in [*cluster.nodes, *cluster.removed_nodes]:
            assert "Traceback" not in node.log_text(), node.log_text()[-4000:]


def crash(cluster: Cluster, node: Node) -> None:
    node.kill()
    cluster.start_node(node)
    wait_until_healthy(cluster)


def restore(make_cluster: MakeCluster, name: str, backup: Path) -> Cluster:
    restored = make_cluster(1, SETTINGS, services=["objects"], name=name)
    [node] = restored.nodes
    options = ("--data", str(node.data), "--node", "0", "--peer", node.peer)
    succeed(run_quorate("snapshot", "restore", str(backup), *options))
    restored.start_node(node)
    wait_until_healthy(restored)
    return restored


@pytest.mark.parametrize("shard_count", [4, *soak(16)])
def test_total_never_changes_through_crashes_membership_changes_and_resharding(
    make_cluster: MakeCluster, tmp_path: Path, shard_count: int
) -> None:
    cluster = start_cluster(make_cluster, 6)
    change(cluster, "shard", "reshard", "--shards", str(shard_count))
    transfers, backups = Transfers(cluster), [tmp_path / "steady", tmp_path / "resharding"]

    def add_node() -> None:
        node = cluster.new_node(6)
        cluster.start_node(node)
        change(cluster, "member", "add", "6", node.peer)
        cluster.wait_until_joined(6)
        change(cluster, "member", "promote", "6", "--force")
        share = 3 * shard_count // 7
        eventually(
            lambda: shard_list(cluster)["nodes"][-1]["replica_count"] >= share, "node 6 has its share", CHANGE_TIMEOUT_S
        )

    def remove_node() -> None:
        change(cluster, "member", "remove", "1", "--force")
        cluster.mark_removed(cluster.node(1))

    def double_shards() -> None:
        change(cluster, "shard", "reshard", "--shards", str(2 * shard_count), "--no-wait")
        change(cluster, "snapshot", "save", str(backups[1]))
        crash(cluster, cluster.node(0))
        change(cluster, "shard", "reshard", "--shards", str(2 * shard_count))

    with running(transfers.run):
        transfers.during("steady", lambda: None)
        for number in (0, 3, 5):
            transfers.during("kill", lambda: crash(cluster, cluster.node(number)))  # noqa: B023
        transfers.during("backup", lambda: change(cluster, "snapshot", "save", str(backups[0])))
        transfers.during("add", add_node)
        transfers.during("remove", remove_node)
        transfers.during("reshard, backup and kill", double_shards)
    transfers.check(cluster)
    shards = shard_list(cluster)["shards"]
    assert [shard["slot_count"] for shard in shards] == [8192 // shard_count] * 2 * shard_count
    assert all(len(shard["replicas"]) == 3 and 1 not in shard["replicas"] for shard in shards)
    cluster.close()
    for backup in backups:
        balances = read_balances(restore(make_cluster, cluster.name, backup))
        assert len(balances) > 100 and sum(balances.values()) == 0


def test_backup_from_a_node_without_all_shards_restores_the_same_total(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster, backup = start_cluster(make_cluster, 4), tmp_path / "backup"
    change(cluster, "shard", "reshard", "--shards", "4")
    transfers = Transfers(cluster)

    def save_while_resharding() -> None:
        change(cluster, "shard", "reshard", "--shards", "6", "--no-wait")
        change(cluster, "snapshot", "save", str(backup))

    with running(transfers.run):
        transfers.during("steady", lambda: None)
        transfers.during("backup", save_while_resharding)
    transfers.check(cluster)
    cluster.close()
    groups = json.loads(succeed(run_quorate("snapshot", "inspect", str(backup), "--json")))["groups"]
    assert [group["shard"] for group in groups if "shard" in group] == [*range(6)]
    restored = restore(make_cluster, cluster.name, backup)
    change(restored, "shard", "reshard", "--shards", "6")
    balances = read_balances(restored)
    assert len(balances) > 100 and sum(balances.values()) == 0


def test_other_shards_keep_serving_when_one_loses_its_quorum(make_cluster: MakeCluster) -> None:
    cluster = start_cluster(make_cluster, 6)
    change(cluster, "shard", "reshard", "--shards", "2")
    healthy, broken = shard_list(cluster)["shards"]
    healthy_key, broken_key = (
        next(
            key for key in map(str, range(99)) if any(first <= key_slot(key) <= last for first, last in shard["slots"])
        )
        for shard in (healthy, broken)
    )
    with quorate.Objects(urls_of(cluster), timeout=READY_TIMEOUT_S) as objects:
        objects.run(bank.transfer, healthy_key, broken_key, 5)
    victims = [cluster.node(number) for number in broken["replicas"][:2]]
    for node in victims:
        node.kill()

    with quorate.Objects(urls_of(cluster), timeout=3) as objects:
        assert objects.call(bank.Account.add, healthy_key, 0) == -5
        with pytest.raises(quorate.Unavailable, match=f"shard {broken['shard']}"):
            objects.get(bank.Account, broken_key)
        with pytest.raises(quorate.Unavailable, match=f"shard {broken['shard']}"):
            [*objects.list(bank.Account)]
    assert shard_list(cluster)["shards"][1]["leader"] is None

    # The reshard cannot finish yet. It excludes a second one, and resumes when the nodes return.
    change(cluster, "shard", "reshard", "--shards", "4", "--no-wait")
    assert "in progress" in fail(cluster.command("shard", "reshard", "--shards", "8"))
    for node in victims:
        cluster.start_node(node)
    change(cluster, "shard", "reshard", "--shards", "4")
    assert read_balances(cluster) == {healthy_key: -5, broken_key: 5}


def is_ready(node: Node) -> bool:
    return node.get_json("/readyz") is not None


def add_data_nodes(cluster: Cluster, numbers: range) -> None:
    """Start data nodes at the same time, and wait until all nodes hold equal shares."""
    for node in [cluster.new_node(number, role="data") for number in numbers]:
        cluster.start_node(node)

    def is_balanced() -> bool:
        listing = cluster.node(0).get_json("/shards") or {"nodes": []}
        counts = [node["replica_count"] for node in listing["nodes"]]
        is_even = len(counts) == len(cluster.nodes) and max(counts) - min(counts) <= 1
        return is_even and sum(counts) == 3 * len(listing["shards"]) and all(map(is_ready, cluster.nodes))

    eventually(is_balanced, "every node has its share", CHANGE_TIMEOUT_S, 0.5)


@pytest.mark.timeout(scaled(900))
@pytest.mark.parametrize(("size", "shards"), [(7, 4), *soak((15, 20))])
def test_data_nodes_join_leave_and_serve_without_the_core_nodes(
    make_cluster: MakeCluster, tmp_path: Path, size: int, shards: int
) -> None:
    cluster = make_cluster(3, SETTINGS, services=["etcd", "objects"], spare_services=["zookeeper"]).start()
    change(cluster, "shard", "reshard", "--shards", str(shards))
    transfers = Transfers(cluster)

    def shrink() -> None:
        cluster.node(6).kill()
        change(cluster, "service", "enable", "zookeeper")
        for node in cluster.nodes[6:]:
            change(cluster, "member", "remove", str(node.node))
            cluster.mark_removed(node)
        for number in "012":
            change(cluster, "shard", "drain", number)

    with running(transfers.run):
        transfers.during("grow", lambda: add_data_nodes(cluster, range(3, size)))
        transfers.during("shrink", shrink)
    transfers.check(cluster)
    core_nodes, data_nodes = cluster.nodes[:3], cluster.nodes[3:]
    groups = data_nodes[0].require_status().raw["groups"]
    assert {group["service"] for group in groups} == {"objects", "cluster"}
    assert groups[-1]["voters"] == [0, 1, 2]
    backup = tmp_path / "backup"
    succeed(run_quorate("snapshot", "save", str(backup), "--endpoint", str(data_nodes[0].config.listen.admin)))

    for node in (*core_nodes, data_nodes[0]):
        node.kill()
    assert "is a data node" in fail(run_quorate("recover", "--data", str(data_nodes[0].data), "--yes"))
    assert "nothing can be committed without 2 of 3 voters" in fail(cluster.command("member", "remove", "5"))
    cluster.start_node(data_nodes[0])
    eventually(lambda: is_ready(data_nodes[0]), "the restarted data node is ready")
    assert "no leader with a quorum" in fail(cluster.command("shard", "reshard", "--shards", "2"))
    assert cluster.command("status").returncode == 1
    transfers.urls = urls_of(cluster)
    with running(transfers.run):
        transfers.during("no core nodes", lambda: None)
    eventually(lambda: all(map(is_ready, data_nodes)), "the data nodes are ready without the core nodes")
    transfers.check(cluster)
