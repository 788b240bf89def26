"""Helpers for clusters of real processes that store `Document` objects under small quotas."""

from __future__ import annotations

from dataclasses import replace

import quorate
from quorate.node.config.config import render_config
from tests.support.e2e import documents
from tests.support.e2e.cluster import Cluster, Node
from tests.support.e2e.shards import CHANGE_TIMEOUT_S, shard_list

SETTINGS = {"objects": {"code": documents.__file__}}
QUOTA_BYTES = 2 << 20
TEXT_BYTES = 10_000


def connect(cluster: Cluster) -> quorate.Objects:
    urls = [f"http://{node.config.listen['objects']}" for node in cluster.nodes]
    return quorate.Objects(urls, timeout=CHANGE_TIMEOUT_S)


def replica_counts(cluster: Cluster) -> list[int]:
    return [node["replica_count"] for node in shard_list(cluster)["nodes"]]


def set_quota(node: Node, quota_bytes: int) -> None:
    limits = replace(node.config.limits, quota_bytes=quota_bytes)
    node.config_path.write_text(render_config(replace(node.config, limits=limits)))
