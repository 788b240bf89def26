"""Declares the metrics of the ZooKeeper service."""

from __future__ import annotations

from typing import Final

from quorate.services.monitoring import MetricSpec, ServiceMonitoring

ZOOKEEPER_MONITORING: Final = ServiceMonitoring(
    metrics=(
        MetricSpec(
            "soft_quota_violations",
            "subtree_quota_warnings",
            "ZooKeeper writes, from any node, that exceeded the soft limit of a subtree quota.",
            is_counter=True,
        ),
        MetricSpec(
            "hard_quota_violations",
            "subtree_quota_rejections",
            "ZooKeeper writes, from any node, that the hard limit of a subtree quota rejected.",
            is_counter=True,
        ),
    )
)
