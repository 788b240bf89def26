"""Tests that real nodes can add replicas after they have evicted applied entries from memory."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

import quorate
from tests.support.e2e import bank
from tests.support.e2e.cluster import READY_TIMEOUT_S, Node, eventually
from tests.support.e2e.shards import change
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

SETTINGS = {"objects": {"code": str(Path(bank.__file__))}, "replication": {"max_log_cache_bytes": 1 << 16}}
KEYS = [f"{number:0200}" for number in range(120)]
"""The log cache is too small for one write to each of these accounts."""


def connect(node: Node) -> quorate.Objects:
    return quorate.Objects([f"http://{node.config.listen['objects']}"], timeout=READY_TIMEOUT_S)


def write_until_evicted(leader: Node) -> None:
    """Add 1 to every account, and wait until the leader knows that the followers have applied that."""
    with connect(leader) as objects:
        for key in KEYS:
            objects.run(bank.transfer, "source", key, 1)
        checks = group_status(leader)["corruption_checks"]

        def have_followers_reported() -> bool:
            # They send their checksums together with their applied indexes, but only while the log grows.
            objects.run(bank.transfer, "source", "other", 1)
            return bool(group_status(leader)["corruption_checks"] > checks + 1)

        eventually(have_followers_reported, "the followers have reported their applied indexes")


def read_balances(node: Node) -> dict[str, int]:
    with connect(node) as objects:
        return {account.key: account.money for account in objects.list(bank.Account) if account.key in KEYS}


def group_status(node: Node) -> Mapping[str, Any]:
    groups: list[Mapping[str, Any]] = node.require_status().raw["groups"]
    return next(group for group in groups if group["name"] == "objects")


def test_wiped_node_catches_up_and_reshard_succeeds_after_eviction(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3, SETTINGS, services=["objects"]).start()
    write_until_evicted(cluster.leader())
    assert not any(group_status(node)["snapshot_index"] for node in cluster.nodes)

    wiped = cluster.followers()[0]
    wiped.kill()
    shutil.rmtree(wiped.data)
    cluster.start_node(wiped)
    cluster.wait_settled([0, 1, 2])
    # No snapshot was due, so without eviction the node would have caught up from the log.
    assert group_status(wiped)["snapshot_index"] > 0
    assert read_balances(wiped) == dict.fromkeys(KEYS, 1)

    write_until_evicted(cluster.leader())
    change(cluster, "shard", "reshard", "--shards", "2")
    assert read_balances(wiped) == dict.fromkeys(KEYS, 2)
