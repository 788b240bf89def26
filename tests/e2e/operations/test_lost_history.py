"""Tests that real nodes report a data directory that was restored from an old copy."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import quorate
from tests.support.e2e.cluster import READY_TIMEOUT_S, Node, eventually
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


def write(node: Node, prefix: str, count: int) -> None:
    eventually(lambda: node.get_json("/readyz"), f"node {node.node} is ready")
    with quorate.Client(str(node.config.listen["etcd"]), timeout=READY_TIMEOUT_S) as client:
        for number in range(count):
            client.put(f"{prefix}/{number}", "value")


def has_conflict(node: Node) -> bool:
    conditions = node.require_status().raw["conditions"]
    return any(each["code"] == "history_conflict" and "readyz" in each["fails"] for each in conditions)


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_rollback_is_reported_and_survivor_is_unready(make_cluster: MakeCluster, tmp_path: Path, protocol: str) -> None:
    cluster = make_cluster(3, {"protocol": protocol}, services=["etcd"]).start()
    survivor, (absent, restored) = cluster.leader(), cluster.followers()
    restored.kill()
    shutil.copytree(restored.data, tmp_path / "copy")
    cluster.start_node(restored)

    def roll_back() -> None:
        restored.kill()
        shutil.rmtree(restored.data)
        shutil.copytree(tmp_path / "copy", restored.data)
        cluster.start_node(restored)

    write(restored, "common", 5)
    cluster.wait_settled([0, 1, 2])
    roll_back()
    message = f"node {restored.node} has lost history"
    eventually(lambda: message in survivor.log_text() + absent.log_text(), "a peer logs the loss")
    write(restored, "caught-up", 1)
    assert message in cluster.command("doctor").stdout

    absent.kill()
    write(survivor, "before", 5)
    survivor.kill()
    roll_back()
    cluster.start_node(absent)
    write(absent, "after", 20)
    cluster.start_node(survivor)
    assert "committed-entries-conflict" in survivor.wait_for_log("conflicts with that of node")
    eventually(lambda: has_conflict(survivor), "the survivor reports the conflict")
    assert survivor.get_json("/readyz") is None
