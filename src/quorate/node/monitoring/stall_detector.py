"""Detects stalls of a node's own event loop and disk, for the log and for `node.leaders.policy`.

Followers detect a failed leader only after an election timeout, and no client is served in the meantime. A stalling
leader can notice the problem earlier, and a transfer takes only a few milliseconds. But transferring too eagerly is
just as harmful: if all nodes are slow, leadership would move around forever. With T as the election timeout (300 ms by
default), the thresholds are:

    level       from    rationale
    counted     50 ms   shorter delays are normal on a busy node (`STALL_THRESHOLD_MS`)
    slow        T/4     logged, because clients notice it although no election is near
    dangerous   T/2     one such stall plus one lost heartbeat starts an election

**Event loop.** A leader learns of a stall only after it has ended, and a single stall (a migrated VM, a descheduled
process) does not predict another. Two dangerous stalls within 10 s suggest that a longer one may follow, so they
trigger a transfer.

**Disk.** An fsync in a thread does not block heartbeats, so followers never detect a hanging disk, and the slow leader
stays in place. The detector measures how long another voter has had entries on disk that this node is still syncing.
The leader transfers if that adds up to more than half of the last 10 s. It transfers immediately if another voter is
ahead and the current fsync has taken longer than both 2 T and twice the slowest one in the last 10 s, because then the
disk is hanging. If all disks are equally slow, the nodes take turns being behind, and none transfers.

**Hung disk.** The disk counts as hung once an fsync in a thread has been running for 5 s, or for 2 T if that is longer.
The node then disconnects from its peers until the fsync returns (see "A hung disk" in docs/internals/storage.md). An
idle node would never notice, so it probes its disk after each second without an fsync.

This module does no I/O. The caller passes in all times, as milliseconds of one monotonic clock.
"""

from __future__ import annotations

import enum
from collections import deque
from dataclasses import dataclass
from typing import Final

from quorate.node.monitoring.metrics import NodeMetrics

WINDOW_MS: Final = 10_000
"""How long stalls and slow fsyncs count toward a transfer."""
REPORT_INTERVAL_MS: Final = 10_000
"""The minimum interval between warnings about one kind of stall. The first stall is logged immediately."""
LONG_SYNC_MS: Final = 1_000
"""An fsync that has been running for this long is logged before it finishes, because it may never finish."""
MIN_HUNG_DISK_MS: Final = 5_000
PROBE_INTERVAL_MS: Final = 1_000
STALL_GAP_MS: Final = 2_000
"""A slow disk is visible only during an fsync, so a stall counts as continuing for this long."""
MAX_DISK_TIME_PER_TICK_MS: Final = 100.0
"""At most this much of the time between two ticks is attributed to the disk. The rest was an event loop stall."""
INLINE_SLACK_MS: Final = 50.0
"""The maximum delay between an inline fsync and the report of the event loop stall that it caused."""
SLOW_SYNC_CAUSES: Final = "the process may be waiting for the disk or for CPU time"
"""The duration of an fsync includes the time until its thread runs again, so it does not prove a slow disk."""


class StallCause(enum.Enum):
    """Where the time of a stall was spent: in an fsync or elsewhere. The values are `reason` labels."""

    LOOP = "loop"
    FSYNC = "fsync"


@dataclass(frozen=True, slots=True)
class Stall:
    """A pattern of event loop stalls or slow fsyncs that makes this node a poor leader."""

    cause: StallCause
    message: str
    """A description for the log."""


class _StallLogThrottle:
    """Aggregates a node's event loop stalls or disk stalls, so that at most one warning is logged per interval."""

    def __init__(self) -> None:
        self._count = 0
        self._longest_ms = 0.0
        self._reported_ms: float | None = None

    def add(self, stall_ms: float) -> None:
        self._count += 1
        self._longest_ms = max(self._longest_ms, stall_ms)

    def pop_summary(self, now_ms: float) -> tuple[int, float] | None:
        """Return and reset the count and the longest duration in milliseconds, or return None if no warning is due."""
        if not self._count or (self._reported_ms is not None and now_ms - self._reported_ms < REPORT_INTERVAL_MS):
            return None
        summary = self._count, self._longest_ms
        self._count, self._longest_ms, self._reported_ms = 0, 0.0, now_ms
        return summary


class StallDetector:
    """Tracks event loop stalls and slow fsyncs.

    Report events through the `on_...` methods, and call `tick` about every 50 ms. The detector also updates
    `NodeMetrics`. On the hot path, a fast fsync costs only a bisection and a comparison.
    """

    def __init__(self, election_timeout_ms: int, metrics: NodeMetrics) -> None:
        self._metrics = metrics
        self.slow_ms: Final = election_timeout_ms / 4
        self.dangerous_ms: Final = election_timeout_ms / 2
        self._overdue_sync_ms: Final = 2 * election_timeout_ms
        """Followers would replace a silent leader by then. While snapshots are written or deleted, single fsyncs of a
        healthy disk take up to 280 ms, and a transfer would only add to that delay.
        """
        self.hung_ms: Final = max(MIN_HUNG_DISK_MS, 2 * election_timeout_ms)
        self.is_probe_in_flight = False
        self._disk_silent_ms = 0.0
        """The time since an fsync or a probe last finished, excluding event loop stalls."""
        self._last_tick_ms: float | None = None
        self._dangerous_stalls: deque[tuple[float, float, StallCause]] = deque()
        """The end time, duration and cause of each dangerous stall in the window."""
        self._slow_syncs: deque[tuple[float, float, float]] = deque()
        """The end time and duration of each slow fsync in the window, and how long another voter was ahead during
        it.
        """
        self._longest_sync_ms = 0.0
        self._loop_throttle = _StallLogThrottle()
        self._disk_throttle = _StallLogThrottle()
        self.is_sync_in_flight = False
        self._sync_elapsed_ms = 0.0
        """How long the fsync in the thread had been running at the last tick, excluding event loop stalls."""
        self._sync_started_ms = 0.0
        self._is_sync_reported = False
        self._peer_ahead_after_ms: float | None = None
        """How long that fsync had been running when another voter was first seen to be ahead."""
        self._last_inline_sync: tuple[float, float] | None = None
        """The end time and duration of the last slow inline fsync, until the stall that it caused is reported."""
        self.stall: Stall | None = None
        self._stall_seen_ms = self.elected_ms = 0.0

    def take_longest_sync_ms(self) -> float:
        """Return the duration of the longest slow fsync since the previous call."""
        longest_ms, self._longest_sync_ms = self._longest_sync_ms, 0.0
        return longest_ms

    # --- events ------------------------------------------------------------------------------

    def on_loop_stall(self, now_ms: float, stall_ms: float) -> None:
        """Record an event loop stall of `stall_ms` that has just ended, as measured by `LoopLagMonitor`."""
        self._metrics.loop_stall.observe(stall_ms / 1000)
        inline_sync, self._last_inline_sync = self._last_inline_sync, None
        disk_ms = 0.0
        if inline_sync is not None and now_ms - inline_sync[0] <= stall_ms + INLINE_SLACK_MS:
            disk_ms = inline_sync[1]
        cause = StallCause.LOOP if stall_ms - disk_ms >= self.slow_ms else StallCause.FSYNC
        # A stall caused by an inline fsync is logged as a slow fsync. It still counts as dangerous, because the
        # followers heard nothing from the leader.
        if cause is StallCause.LOOP:
            self._loop_throttle.add(stall_ms)
        if stall_ms >= self.dangerous_ms:
            self._dangerous_stalls.append((now_ms, stall_ms, cause))

    def on_sync_started(self, now_ms: float) -> None:
        """Record that an fsync has started in a thread, while the event loop keeps running."""
        self.is_sync_in_flight = True
        self._sync_elapsed_ms = 0.0
        self._sync_started_ms = now_ms
        self._is_sync_reported = False
        self._peer_ahead_after_ms = None

    def on_sync_finished(self, now_ms: float, duration_ms: float) -> None:
        """Record that an fsync, inline or in a thread, has finished after `duration_ms`."""
        self._metrics.wal_fsync.observe(duration_ms / 1000)
        self._disk_silent_ms = 0.0
        if self.is_sync_in_flight:
            self.is_sync_in_flight = False
            # Cap the duration at the time counted by ticks, because a completion delayed by an event loop stall says
            # nothing about the disk.
            duration_ms = min(duration_ms, self._sync_elapsed_ms + self._since_tick_ms(now_ms))
            if duration_ms >= self.slow_ms:
                peer_ahead_ms = duration_ms if self._peer_ahead_after_ms is None else self._peer_ahead_after_ms
                self._record_slow_sync(now_ms, duration_ms, max(0.0, duration_ms - peer_ahead_ms))
        elif duration_ms >= self.slow_ms:
            self._last_inline_sync = (now_ms, duration_ms)
            self._record_slow_sync(now_ms, duration_ms, 0.0)

    def on_probe_started(self) -> None:
        self.is_probe_in_flight = True

    def on_probe_finished(self) -> None:
        self.is_probe_in_flight = False
        self._disk_silent_ms = 0.0

    def on_elected(self, now_ms: float) -> None:
        self.elected_ms = now_ms

    def tick(self, now_ms: float) -> list[str]:
        """Advance the time, expire old stalls, and return the warnings to log."""
        if self.is_sync_in_flight:
            self._sync_elapsed_ms += self._since_tick_ms(now_ms)
        if self._last_tick_ms is not None:
            self._disk_silent_ms += min(now_ms - self._last_tick_ms, MAX_DISK_TIME_PER_TICK_MS)
        self._last_tick_ms = now_ms
        while self._dangerous_stalls and now_ms - self._dangerous_stalls[0][0] > WINDOW_MS:
            self._dangerous_stalls.popleft()
        while self._slow_syncs and now_ms - self._slow_syncs[0][0] > WINDOW_MS:
            self._slow_syncs.popleft()
        return self._pop_warnings(now_ms)

    # --- decisions ---------------------------------------------------------------------------

    def is_probe_due(self) -> bool:
        """Return whether the disk has been idle for so long that only a probe can show whether it works."""
        return self._disk_silent_ms >= PROBE_INTERVAL_MS and not (self.is_sync_in_flight or self.is_probe_in_flight)

    def is_disk_suspect(self) -> bool:
        """Return whether the next fsync is likely to stall, so that it must not run on the event loop.

        An unfinished probe may be the first sign of a hung disk. Slow fsyncs come in bursts with many fast ones between
        them, for example while the file system frees an old snapshot, so their average does not predict them.
        """
        return self.is_probe_in_flight or bool(self._slow_syncs)

    def is_disk_hung(self) -> bool:
        """Return whether an fsync or a probe has been waiting for the disk for `hung_ms`."""
        return (self.is_sync_in_flight and self._sync_elapsed_ms >= self.hung_ms) or (
            self.is_probe_in_flight and self._disk_silent_ms >= PROBE_INTERVAL_MS + self.hung_ms
        )

    def update_stall(self, now_ms: float, is_peer_ahead: bool) -> None:
        if (stall := self.find_stall(is_peer_ahead)) is not None or now_ms >= self._stall_seen_ms + STALL_GAP_MS:
            self.stall, self._stall_seen_ms = stall, now_ms

    def find_stall(self, is_peer_ahead: bool) -> Stall | None:
        """Return the stalls that make this node a poor leader, if there are any. Call this after `tick`.

        `is_peer_ahead` is true if, in a group that this node leads, another voter has persisted an entry that this node
        has not. It matters only while `is_sync_in_flight` is true.
        """
        if self.is_sync_in_flight and is_peer_ahead and self._peer_ahead_after_ms is None:
            self._peer_ahead_after_ms = self._sync_elapsed_ms
        window = f"{WINDOW_MS // 1000} s"
        if len(self._dangerous_stalls) >= 2:
            longest_ms = max(stall_ms for _, stall_ms, _ in self._dangerous_stalls)
            cause = (
                StallCause.LOOP
                if any(cause is StallCause.LOOP for _, _, cause in self._dangerous_stalls)
                else StallCause.FSYNC
            )
            cause_suffix = "" if cause is StallCause.LOOP else ", each time during a WAL fsync"
            details = (
                f"{len(self._dangerous_stalls)} times in {window}, for up to {format_ms(longest_ms)}{cause_suffix}"
            )
            return Stall(cause, f"the event loop stalled {details}")
        if not (self.is_sync_in_flight and is_peer_ahead):
            return None
        longest_ms = max([duration_ms for _, duration_ms, _ in self._slow_syncs], default=0.0)
        if self._sync_elapsed_ms > max(self._overdue_sync_ms, 2 * longest_ms):
            return Stall(StallCause.FSYNC, f"a WAL fsync has not finished after {format_ms(self._sync_elapsed_ms)}")
        waited_ms = sum(waited_ms for _, _, waited_ms in self._slow_syncs)
        if waited_ms > WINDOW_MS / 2:
            syncs = f"{len(self._slow_syncs)} slow WAL fsyncs"
            return Stall(
                StallCause.FSYNC,
                f"this node's WAL lagged behind its peers for {format_ms(waited_ms)} of the last {window}, in {syncs}",
            )
        return None

    # --- helpers -----------------------------------------------------------------------------

    def _since_tick_ms(self, now_ms: float) -> float:
        since_ms = (
            self._sync_started_ms if self._last_tick_ms is None else max(self._last_tick_ms, self._sync_started_ms)
        )
        return min(max(0.0, now_ms - since_ms), MAX_DISK_TIME_PER_TICK_MS)

    def _record_slow_sync(self, now_ms: float, duration_ms: float, waited_ms: float) -> None:
        self._metrics.slow_syncs += 1
        self._longest_sync_ms = max(self._longest_sync_ms, duration_ms)
        self._disk_throttle.add(duration_ms)
        self._slow_syncs.append((now_ms, duration_ms, waited_ms))

    def _pop_warnings(self, now_ms: float) -> list[str]:
        warnings = []
        if (stalls := self._loop_throttle.pop_summary(now_ms)) is not None:
            count, longest_ms = stalls
            repeated = f"{count} times since the last warning, for up to {format_ms(longest_ms)}"
            warnings.append(f"the event loop stalled {f'for {format_ms(longest_ms)}' if count == 1 else repeated}")
        if (syncs := self._disk_throttle.pop_summary(now_ms)) is not None:
            count, longest_ms = syncs
            if count == 1:
                warnings.append(f"a WAL fsync took {format_ms(longest_ms)}; {SLOW_SYNC_CAUSES}")
            else:
                warnings.append(
                    f"{count} slow WAL fsyncs since the last warning, the slowest took {format_ms(longest_ms)}; "
                    f"{SLOW_SYNC_CAUSES}"
                )
        if self.is_sync_in_flight and not self._is_sync_reported and self._sync_elapsed_ms >= LONG_SYNC_MS:
            self._is_sync_reported = True
            warnings.append(
                f"a WAL fsync that started {format_ms(self._sync_elapsed_ms)} ago has not finished; {SLOW_SYNC_CAUSES}"
            )
        return warnings


def format_ms(duration_ms: float) -> str:
    """Format a duration, for example as `312 ms` or `1.8 s`."""
    return f"{duration_ms:.0f} ms" if duration_ms < 1000 else f"{duration_ms / 1000:.1f} s"
