"""Owns a node's view of the members' storage usage, derives the quotas to enforce, and logs when one is reached.

Every node admits the writes of its own clients, and a leader cannot interpret the commands that are forwarded to it.
So not only the leader but every node enforces the smallest quota among the replicas.

Two messages fill a peer's `NodeUsage`. A `QuotaReport` has the exact usage, and goes often to the nodes that share a
group. A `ShardReport` has rounded sizes, and goes to all members, but rarely unless it has changed.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from quorate.consensus.api.replica import NodeId
from quorate.net.wire.admin import QuotaStatus
from quorate.node.config.config import NodeConfig
from quorate.node.host.memory_limit import quota_bytes
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import QuotaReport, ShardReport
from quorate.services.common.quota import NodeUsage, StorageQuota, Usage
from quorate.services.registry import SERVICES
from quorate.services.sharded import SHARDED_SERVICE

_log = logging.getLogger(__name__)


class QuotaTracker:
    """Owns the `StorageQuota` of each registered service on a node."""

    def __init__(
        self, config: NodeConfig, memory_limit_bytes: int | None, groups: Mapping[int, ReplicatedGroup]
    ) -> None:
        self._quotas = {name: StorageQuota(quota_bytes(config, memory_limit_bytes)) for name in SERVICES}
        self._node_id = config.node
        self._groups = groups
        self._nodes: dict[str, dict[NodeId, NodeUsage]] = {name: {} for name in SERVICES}
        for name, quota in self._quotas.items():
            quota.usage = Usage(self._nodes[name])
        self._reached: set[str] = set()
        self._usage_step = 0

    def quota_of(self, service: str) -> StorageQuota:
        """Return the quota for a service's frontend. An unregistered service gets one that the node ignores."""
        return self._quotas.get(service) or StorageQuota()

    def release(self, service: str) -> None:
        """Stop measuring a service that no longer runs on this node, so that its store can be freed."""
        self.quota_of(service).measure = lambda: 0
        self.quota_of(service).repack = None
        self.quota_of(service).measure_shards = dict

    def has_urgent_change(self, *, is_asleep: bool) -> bool:
        """Return whether the usage of several shards is above three quarters of the quota, and has changed by a 64th.

        The leader of a shard may not hold this node's other shards. Until the next periodic report, it could
        fill the headroom with new work. A half-empty node whose groups are asleep saves the measurement.
        """
        quota, own = self._quotas[SHARDED_SERVICE], self._nodes[SHARDED_SERVICE].get(self._node_id, NodeUsage(0))
        if len(own.shard_bytes) < 2 or (is_asleep and 2 * sum(own.shard_bytes.values()) < quota.limit_bytes):
            return False
        previous, self._usage_step = self._usage_step, max(64 * quota.measure() // max(quota.own_limit_bytes, 1), 48)
        return previous != self._usage_step

    def report(self) -> dict[str, QuotaReport]:
        """Return the report for the peers. It omits the services of which this node holds no replica."""
        replicated = {group.service_name for group in self._groups.values()}
        return {
            name: QuotaReport(quota.own_limit_bytes, quota.measure())
            for name, quota in self._quotas.items()
            if name in replicated
        }

    def shard_report(self, terms: dict[int, int], *, can_lead: bool, lacks_snapshot_space: bool) -> ShardReport:
        """Return a report whose sizes are rounded up, so that a replica does not move back and forth."""
        quota = self._quotas[SHARDED_SERVICE]
        unit_bytes = max(quota.usage.enforced_quota_bytes(quota.usage.nodes) // 1024, 1)  # No move changes it.
        sizes = {shard: used + -used % unit_bytes for shard, used in quota.measure_shards().items()}
        return ShardReport(terms, quota.is_reached(), can_lead, lacks_snapshot_space, quota.own_limit_bytes, sizes)

    def on_report(self, node: NodeId, reports: Mapping[str, QuotaReport]) -> None:
        for name, nodes in self._nodes.items():
            known, moved_bytes = nodes.get(node), self._quotas[name].moved_bytes
            if (report := reports.get(name)) is not None:
                known = (known or NodeUsage(0))._replace(own_quota_bytes=report.limit_bytes)
            if known is not None:
                nodes[node] = known._replace(used_bytes=report.used_bytes if report else 0, moved_bytes=moved_bytes)

    def on_shard_report(self, node: NodeId, report: ShardReport) -> None:
        nodes = self._nodes[SHARDED_SERVICE]
        nodes[node] = nodes.get(node, NodeUsage(0))._replace(
            own_quota_bytes=report.quota_bytes, is_full=report.is_full, shard_bytes=report.shard_bytes
        )

    def sharded_usage(self, live: Collection[NodeId], awaited: frozenset[NodeId]) -> Usage:
        """Return a snapshot for the planner. A live node that has never reported gets this node's quota."""
        assumed = dict.fromkeys(live, NodeUsage(self._quotas[SHARDED_SERVICE].limit_bytes))
        return Usage(assumed | self._nodes[SHARDED_SERVICE], awaited)

    def update(self, peers: Collection[NodeId]) -> None:
        """Forget former members, recompute the limits, and log the quotas that were reached or have room again."""
        sharing = {name: {self._node_id} for name in self._quotas}
        for group in self._groups.values():
            # The directory and the log can each be the first to show a new replica.
            planned = () if group.replica_set is None else group.replica_set.replica_ids
            sharing.get(group.service_name, set()).update(planned, group.replica.configuration().members)
        for name, quota in self._quotas.items():
            nodes = self._nodes[name]
            for node in nodes.keys() - {self._node_id, *peers}:
                del nodes[node]
            own = nodes.get(self._node_id, NodeUsage(0))
            nodes[self._node_id] = own._replace(own_quota_bytes=quota.own_limit_bytes)
            quota.limit_bytes = quota.usage.enforced_quota_bytes(sharing[name])
            self._log_change(name, quota)

    def _log_change(self, name: str, quota: StorageQuota) -> None:
        if quota.is_reached() == (name in self._reached):
            return
        self._reached ^= {name}
        if name in self._reached:
            message = "%s has reached its storage quota of %d bytes, and rejects writes that add data: %s"
            _log.error(message, name, quota.limit_bytes, SERVICES[name].quota_advice)
        else:
            _log.info("%s is below its storage quota again, and accepts all writes", name)

    def describe(self, services: Collection[str]) -> dict[str, QuotaStatus]:
        """Return the quotas of these services for the node's status."""
        return {
            name: QuotaStatus(quota.measure(), quota.limit_bytes, quota.own_limit_bytes)
            for name, quota in self._quotas.items()
            if name in services
        }
