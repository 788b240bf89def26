"""Keeps the storage quotas of a node's services in step with those of its peers, and logs when one is reached.

Every node admits the writes of its own clients, and a leader cannot interpret the commands that are forwarded to it.
So not only the leader but every node enforces the smallest quota among the replicas.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from quorate.consensus.api.replica import NodeId
from quorate.net.wire.admin import QuotaStatus
from quorate.node.config.config import NodeConfig
from quorate.node.host.memory_limit import quota_bytes
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import QuotaReport
from quorate.services.common.quota import StorageQuota
from quorate.services.registry import SERVICES

_log = logging.getLogger(__name__)


class QuotaTracker:
    """Owns the `StorageQuota` of each registered service on a node."""

    def __init__(
        self, config: NodeConfig, memory_limit_bytes: int | None, groups: Mapping[int, ReplicatedGroup]
    ) -> None:
        self._quotas = {name: StorageQuota(quota_bytes(config, memory_limit_bytes)) for name in SERVICES}
        self._groups = groups
        self._reports: dict[NodeId, Mapping[str, QuotaReport]] = {}
        """The last report of each member. It outlives the connection, because the member will have to catch up."""
        self._reached: set[str] = set()
        self._usage_steps: list[int] = []

    def quota_of(self, service: str) -> StorageQuota:
        """Return the quota for a service's frontend. An unregistered service gets one that the node ignores."""
        return self._quotas.get(service) or StorageQuota()

    def release(self, service: str) -> None:
        """Stop measuring a service that no longer runs on this node, so that its store can be freed."""
        self.quota_of(service).measure = lambda: 0
        self.quota_of(service).repack = None
        self.quota_of(service).measure_shards = dict
        self.quota_of(service).multi_shard_bytes = 0

    def has_urgent_change(self) -> bool:
        """Return whether a usage above three quarters of the quota has changed by a 64th since the last call.

        The leader of a shard may not hold this node's other shards. Until the next periodic report, it could
        fill the headroom with new work.
        """
        previous = self._usage_steps
        self._usage_steps = [
            max(64 * quota.multi_shard_bytes // max(quota.own_limit_bytes, 1), 48)
            for quota in self._quotas.values()
            if quota.multi_shard_bytes
        ]
        return previous != self._usage_steps

    def report(self) -> dict[str, QuotaReport]:
        """Return the report for the peers. It omits the services of which this node holds no replica."""
        replicated = {group.service_name for group in self._groups.values()}
        return {
            name: QuotaReport(quota.own_limit_bytes, quota.measure())
            for name, quota in self._quotas.items()
            if name in replicated
        }

    def on_report(self, peer: NodeId, report: Mapping[str, QuotaReport]) -> None:
        self._reports[peer] = report
        for name, quota in self._quotas.items():
            if name in report and peer in quota.peer_bytes:
                quota.peer_bytes[peer] = _scaled_usage(report[name], quota)

    def update(self, members: Collection[NodeId], connected: Collection[NodeId]) -> None:
        """Recompute the limits from the members' reports, and log the quotas that were reached or have room again."""
        self._reports = {peer: report for peer, report in self._reports.items() if peer in members}
        for name, quota in self._quotas.items():
            groups = [group for group in self._groups.values() if group.service_name == name]
            reports = {
                peer: report[name]
                for peer, report in self._reports.items()
                if name in report and any(group.has_replica_on(peer) for group in groups)
            }
            quota.limit_bytes = min([quota.own_limit_bytes, *(report.limit_bytes for report in reports.values())])
            quota.peer_bytes = {
                peer: _scaled_usage(report, quota) for peer, report in reports.items() if peer in connected
            }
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


def _scaled_usage(report: QuotaReport, quota: StorageQuota) -> int:
    return report.used_bytes * quota.limit_bytes // max(report.limit_bytes, 1)
