"""Measures replication lag and divergence from the summaries that anti-entropy receives."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.slot_contexts import SlotContext, SlotContexts
from quorate.services.objects.eventual.messages import RangeSummary
from quorate.services.objects.eventual.placement import Placement, ReplicatedRange
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.sharded import RouterHost

SAMPLE_INTERVAL_MS: Final = 50
MAX_SAMPLES: Final = 1_000
SILENCE_MS: Final = 1_500
"""A replica whose last summary is older than this is assumed to have received nothing since."""


@dataclass(frozen=True, slots=True)
class _Report:
    """A peer's last summary of a slot range."""

    time_ms: int
    theirs: list[SlotContext]
    ours: list[SlotContext]
    """This node's contexts at that time."""
    is_divergent: bool
    is_behind: bool
    """Whether the peer lacked updates that this node held, other than those that may have been in flight."""


class ReplicationMonitor:
    """Tracks how far the other replicas are behind this node, and counts writes and repairs."""

    def __init__(self, host: RouterHost, table: ObjectTable, placement: Placement) -> None:
        self._host: Final = host
        self._table: Final = table
        self._placement: Final = placement
        self._reports: dict[tuple[NodeId, int, int], _Report] = {}
        self._samples: dict[int, deque[list[int]]] = {}
        """By the first slot of a range: the time of the first write in each interval, and the dot of the last."""
        self._reset_ms = 0
        self.write_count = 0
        self.repaired_count = 0
        self.read_repair_count = 0

    def on_placement_change(self) -> None:
        """Forget the ranges that have changed. The age of their unconfirmed writes is counted from now."""
        current = {(slots.start, slots.end): slots for slots in self._placement.ranges if slots.is_local}
        self._reports = {key: report for key, report in self._reports.items() if key[1:] in current}
        self._samples = {start: self._samples[start] for start, _ in current if start in self._samples}
        self._reset_ms = self._host.now_ms()

    def on_write(self, slots: ReplicatedRange, last_dot: int) -> None:
        samples, now_ms = self._samples.get(slots.start), self._host.now_ms()
        if samples is None:
            samples = self._samples[slots.start] = deque()
        if samples and now_ms - samples[-1][0] < SAMPLE_INTERVAL_MS:
            samples[-1][1] = last_dot
            return
        if len(samples) >= MAX_SAMPLES:
            oldest_ms = samples.popleft()[0]  # Merge the two oldest intervals, which can only overstate the lag.
            samples[0][0] = oldest_ms
        samples.append([now_ms, last_dot])

    def on_summary(self, peer: NodeId, summary: RangeSummary) -> None:
        slots, contexts = self._placement.range_of(summary.start), self._table.contexts
        if not slots.is_local or (slots.start, slots.end) != (summary.start, summary.end):
            return
        # Deltas in flight make the current contexts differ, so compare each side with the other's previous ones.
        previous = self._reports.get((peer, slots.start, slots.end))
        is_divergent = previous is not None and not (
            contexts.covers(previous.theirs) and SlotContexts(summary.contexts).covers(previous.ours)
        )
        ours = contexts.ranges(slots.start, slots.end)
        now_ms = self._host.now_ms()
        expected = previous.ours if previous is not None and now_ms - previous.time_ms < SILENCE_MS else ours
        is_behind = not SlotContexts(summary.contexts).covers(expected)
        self._reports[peer, slots.start, slots.end] = _Report(now_ms, summary.contexts, ours, is_divergent, is_behind)
        samples = self._samples.get(slots.start)
        confirmed = min([self._confirmed_dot(node, slots) for node in slots.peers], default=0)
        while samples and samples[0][1] <= confirmed:
            samples.popleft()

    def _confirmed_dot(self, peer: NodeId, slots: ReplicatedRange) -> int:
        report = self._reports.get((peer, slots.start, slots.end))
        return 0 if report is None else max(part.context.prefix_of(self._table.replica_id) for part in report.theirs)

    def _lag_ms(self, peer: NodeId, slots: ReplicatedRange, now_ms: int) -> int:
        confirmed, replica_id = self._confirmed_dot(peer, slots), self._table.replica_id
        ours = self._table.contexts.ranges(slots.start, slots.end)
        if all(part.context.prefix_of(replica_id) <= confirmed for part in ours):
            return 0
        samples = self._samples.get(slots.start, ())
        written_ms = next((time_ms for time_ms, dot in samples if dot > confirmed), self._reset_ms)
        report = self._reports.get((peer, slots.start, slots.end))
        known_ms = report.time_ms if report is not None and now_ms - report.time_ms < SILENCE_MS else now_ms
        return max(0, known_ms - written_ms)

    def _is_divergent(self, peer: NodeId, slots: ReplicatedRange, now_ms: int) -> bool:
        report = self._reports.get((peer, slots.start, slots.end))
        if report is None:
            return not self._table.contexts.is_empty(slots.start, slots.end)
        if now_ms - report.time_ms < SILENCE_MS:
            return report.is_divergent
        return report.theirs != self._table.contexts.ranges(slots.start, slots.end)

    def _has_copy(self, peer: NodeId, slots: ReplicatedRange, now_ms: int) -> bool:
        """Return whether a peer is connected and holds this node's updates of a range, except the last second's."""
        report = self._reports.get((peer, slots.start, slots.end))
        if report is None or not self._host.is_connected(peer):
            return False
        if now_ms - report.time_ms < SILENCE_MS:
            return not report.is_behind
        return SlotContexts(report.theirs).covers(self._table.contexts.ranges(slots.start, slots.end))

    def stats(self) -> dict[str, int]:
        now_ms = self._host.now_ms()
        local = [slots for slots in self._placement.ranges if slots.is_local]
        divergent = [slots for slots in local if any(self._is_divergent(peer, slots, now_ms) for peer in slots.peers)]
        unreplicated = [
            slots
            for slots in local
            if not self._table.contexts.is_empty(slots.start, slots.end)
            and not any(self._has_copy(peer, slots, now_ms) for peer in slots.peers)
        ]
        return {
            "eventual_objects": len(self._table.keys),
            "eventual_bytes": self._table.used_bytes,
            "eventual_lag_ms": max(
                [self._lag_ms(peer, slots, now_ms) for slots in local for peer in slots.peers], default=0
            ),
            "eventual_divergent_slots": sum([slots.end - slots.start for slots in divergent]),
            "eventual_unreplicated_slots": sum([slots.end - slots.start for slots in unreplicated]),
            "eventual_writes": self.write_count,
            "eventual_repaired_objects": self.repaired_count,
            "eventual_read_repairs": self.read_repair_count,
        }
