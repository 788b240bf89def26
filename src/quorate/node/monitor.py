"""A node's eye on itself: it counts, says where disk or loop stall, and lets others lead before they must find out."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from quorate.consensus.api.replica import Leadership, Role
from quorate.node.config.config import NodeConfig
from quorate.node.monitoring.event_log import SAMPLE_INTERVAL_MS, Chronicle, Sample
from quorate.node.monitoring.loop_lag import LoopWatch
from quorate.node.monitoring.metrics import Metrics
from quorate.node.monitoring.stall_detector import HandOver, StallDetector
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.leader_transfer import HandOvers

_log = logging.getLogger(__name__)


class SelfWatch:
    """Metrics, stalls, and the hand-overs that follow from them."""

    def __init__(
        self,
        config: NodeConfig,
        services: Sequence[str],
        now_ms: Callable[[], int],
        wall_ms: Callable[[], int],
    ) -> None:
        self.metrics = Metrics(services)
        self.chronicle = Chronicle(wall_ms)
        self.stalls = StallDetector(config.timing.election_timeout_ms, self.metrics)
        self.loop = LoopWatch(self._loop_stopped)
        self._node = config.node
        self._now_ms = now_ms
        self._wall_ms = wall_ms
        self._sample_ms = 0
        self._handing_over = False

    def led(self, service: str, before: Leadership, after: Leadership) -> None:
        """A group's leadership changed (`GroupHost.led`)."""
        self.metrics.leadership_changed(service, before, after)
        self.chronicle.led(service, self._node, after)
        if after.role is Role.LEADER and before.role is not Role.LEADER:
            self.stalls.leadership_gained(self._now_ms())

    def _loop_stopped(self, stop_ms: float) -> None:
        self.stalls.loop_stopped(self._now_ms(), stop_ms)
        if stop_ms >= self.stalls.dangerous_ms:
            self.chronicle.note("slow", why="loop", took_ms=int(stop_ms))

    def tick(self, now_ms: int, led: Sequence[ReplicatedGroup]) -> HandOver | None:
        """Say what stalls.  Returns why others should lead these groups; None where not, or where they are asked to."""
        for line in self.stalls.tick(now_ms):
            _log.warning("%s", line)
        if not led or self._handing_over:
            return None
        wanted = self.stalls.should_hand_over(now_ms, any(group.others_are_ahead() for group in led))
        self._handing_over = wanted is not None
        return wanted

    def handed_over(self, group: ReplicatedGroup, kind: str) -> None:
        """This node led the group, and another one does now.  `kind`: one of `metrics.HANDOVER_REASONS`."""
        self.metrics.handed_over(kind)
        leadership = group.leadership
        if leadership.leader is not None:
            self.chronicle.note("handed", group.service_name, leadership.leader, leadership.generation, why=kind)

    def sample(self, now_ms: int, groups: Sequence[ReplicatedGroup]) -> None:
        if now_ms >= self._sample_ms:
            self._sample_ms = now_ms + SAMPLE_INTERVAL_MS
            requests = {group.service_name: group.door.summary().get("requests", 0) for group in groups}
            sync = self.metrics.log_sync
            self.chronicle.samples.append(Sample(self._wall_ms(), requests, sync.count, sync.sum_s))
            longest_ms, self.stalls.longest_sync_ms = self.stalls.longest_sync_ms, 0.0
            if longest_ms >= self.stalls.dangerous_ms:
                self.chronicle.note("slow", why="disk", took_ms=int(longest_ms))

    async def hand_all_over(self, wanted: HandOver, led: Sequence[ReplicatedGroup], hand_overs: HandOvers) -> None:
        """Carry out what `tick` wanted."""
        try:
            for group in led:
                await hand_overs.hand_over(group, wanted.stall.value, wanted.text)
        finally:
            self._handing_over = False
            self.stalls.handed_over(self._now_ms())
