"""Monitors a node: collects metrics, and logs disk and event loop stalls."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from quorate.consensus.api.replica import Leadership, Role
from quorate.node.config.config import NodeConfig
from quorate.node.monitoring.event_log import (
    EVENT_LEADERSHIP_TRANSFERRED,
    EVENT_STALL,
    SAMPLE_INTERVAL_MS,
    EventLog,
    LoadSample,
)
from quorate.node.monitoring.loop_lag import LoopLagMonitor
from quorate.node.monitoring.metrics import NodeMetrics
from quorate.node.monitoring.stall_detector import StallCause, StallDetector, format_ms
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.storage.disk.api import Disk

_log = logging.getLogger(__name__)


class NodeMonitor:
    """Owns a node's metrics, event log and stall detector."""

    def __init__(
        self,
        config: NodeConfig,
        services: Sequence[str],
        now_ms: Callable[[], int],
        wall_ms: Callable[[], int],
    ) -> None:
        self.metrics = NodeMetrics(services)
        self.event_log = EventLog(wall_ms)
        self.stall_detector = StallDetector(config.timing.election_timeout_ms, self.metrics)
        self.loop_lag = LoopLagMonitor(self._on_loop_stall)
        self._node = config.node
        self._now_ms = now_ms
        self._wall_ms = wall_ms
        self._next_sample_ms = 0
        self._requests: dict[str, int] = {}
        """The request counts of the last sample. A sleeping group keeps its count."""
        self._was_disk_hung = False

    def on_leadership_change(self, name: str, before: Leadership, after: Leadership) -> None:
        """Record a change in this node's view of the leadership of the group with this `ReplicatedGroup.name`."""
        self.metrics.on_leadership_changed(name, before, after)
        self.event_log.on_leadership_changed(name, self._node, after)
        if after.role is Role.LEADER and before.role is not Role.LEADER:
            self.stall_detector.on_elected(self._now_ms())

    def _on_loop_stall(self, stall_ms: float) -> None:
        self.stall_detector.on_loop_stall(self._now_ms(), stall_ms)
        if stall_ms >= self.stall_detector.dangerous_ms:
            self.event_log.record(EVENT_STALL, reason=StallCause.LOOP.value, duration_ms=int(stall_ms))

    def tick(self, now_ms: int, led_groups: Sequence[ReplicatedGroup]) -> None:
        """Log recent stalls, and update `StallDetector.stall`."""
        for message in self.stall_detector.tick(now_ms):
            _log.warning("%s", message)
        self._log_hung_disk()
        is_peer_ahead = self.stall_detector.is_sync_in_flight and any(g.is_disk_behind_peers() for g in led_groups)
        self.stall_detector.update_stall(now_ms, is_peer_ahead)

    def _log_hung_disk(self) -> None:
        if self.stall_detector.is_disk_hung() == self._was_disk_hung:
            return
        self._was_disk_hung = not self._was_disk_hung
        if self._was_disk_hung:
            _log.error(
                "the disk is hung: an fsync has not finished after %s; disconnecting from the peers until it does",
                format_ms(self.stall_detector.hung_ms),
            )
        else:
            _log.info("the disk responds again: reconnecting to the peers")

    async def probe_disk(self, disk: Disk) -> None:
        """Probe an idle disk, so that the stall detector notices if it hangs."""
        self.stall_detector.on_probe_started()
        await disk.probe()
        self.stall_detector.on_probe_finished()

    def on_leadership_transferred(self, group: ReplicatedGroup, reason: str) -> None:
        """Record that this node transferred a group's leadership. `reason` is one of `TRANSFER_REASONS`."""
        self.metrics.record_transfer(reason)
        leadership = group.leadership
        if leadership.leader is not None:
            self.event_log.record(
                EVENT_LEADERSHIP_TRANSFERRED, group.name, leadership.leader, leadership.term, reason=reason
            )

    def record_sample(self, now_ms: int, groups: Sequence[ReplicatedGroup], routers: Sequence[HostedRouter]) -> None:
        """Add a sample to the event log if one is due, and record an event if an fsync was dangerously slow."""
        if now_ms >= self._next_sample_ms:
            self._next_sample_ms = now_ms + SAMPLE_INTERVAL_MS
            stats = {group.service_name: group.frontend.stats() for group in groups if group.shard is None}
            stats |= {hosted.service_name: hosted.router.stats() for hosted in routers}
            requests = self._requests = self._requests | {name: stats[name].get("requests", 0) for name in stats}
            fsyncs = self.metrics.wal_fsync
            self.event_log.samples.append(LoadSample(self._wall_ms(), requests, fsyncs.count, fsyncs.sum_s))
            longest_ms = self.stall_detector.take_longest_sync_ms()
            if longest_ms >= self.stall_detector.dangerous_ms:
                self.event_log.record(EVENT_STALL, reason=StallCause.FSYNC.value, duration_ms=int(longest_ms))
