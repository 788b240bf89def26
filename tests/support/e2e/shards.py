"""Inspects and changes the shards of a real cluster through the command line."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Cluster, eventually, succeed

CHANGE_TIMEOUT_S = scaled(180.0)


def shard_list(cluster: Cluster) -> Mapping[str, Any]:
    listing: Mapping[str, Any] = json.loads(succeed(cluster.command("shard", "list", "--json")))
    return listing


def change(cluster: Cluster, *arguments: str) -> str:
    return succeed(cluster.command(*arguments, within_s=CHANGE_TIMEOUT_S))


def wait_until_healthy(cluster: Cluster) -> None:
    """Wait until every replica follows a leader, so that one more node may fail."""

    def is_healthy() -> bool:
        statuses = [node.status() for node in cluster.nodes]
        return all(
            status is not None
            and status.raw["groups"]
            and all(group["leader"] is not None and group["serving"] for group in status.raw["groups"])
            for status in statuses
        )

    eventually(is_healthy, "every replica follows a leader")
