"""Tests for when a node logs a stall and when it transfers leadership because of one.

The tests control the clock, and the election timeout is 400 ms.
"""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from quorate.node.monitoring.loop_lag import RECENT_WINDOW_S, LoopLagMonitor
from quorate.node.monitoring.metrics import NodeMetrics
from quorate.node.monitoring.stall_detector import (
    SLOW_SYNC_CAUSES,
    WINDOW_MS,
    Stall,
    StallCause,
    StallDetector,
)

TICK_MS = 50


class DetectorHarness:
    """Drives a `StallDetector` with a manual clock and collects its warnings in `lines`."""

    def __init__(self) -> None:
        self.metrics = NodeMetrics(["zookeeper"])
        self.detector = StallDetector(400, self.metrics)
        self.now_ms = 1_000
        self.lines: list[str] = []
        self.tick()

    def tick(self) -> None:
        self.lines += self.detector.tick(self.now_ms)

    def run_for(self, duration_ms: int) -> None:
        """Simulate a healthy event loop whose ticks arrive on time."""
        for _ in range(duration_ms // TICK_MS):
            self.now_ms += TICK_MS
            self.tick()

    def stall_for(self, stall_ms: int) -> None:
        """Simulate an event loop stall, followed by the lag monitor's report and the node's next tick."""
        self.now_ms += stall_ms
        self.detector.on_loop_stall(self.now_ms, stall_ms)
        self.tick()

    def sync_inline(self, duration_ms: int) -> None:
        self.now_ms += duration_ms
        self.detector.on_sync_finished(self.now_ms, duration_ms)
        if duration_ms >= 50:
            self.detector.on_loop_stall(self.now_ms, duration_ms)
        self.tick()

    def sync_in_thread(self, duration_ms: int) -> None:
        self.detector.on_sync_started(self.now_ms)
        self.run_for(duration_ms)
        self.detector.on_sync_finished(self.now_ms, duration_ms)
        self.tick()

    def advice(self, peers_progressing: bool = True) -> Stall | None:
        return self.detector.find_stall(peers_progressing)

    def stall_twice(self) -> None:
        self.stall_for(300)
        self.run_for(1_000)
        self.stall_for(300)


# --- warnings --------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_loop_stall_is_logged_once() -> None:
    harness = DetectorHarness()
    harness.stall_for(312)
    assert harness.lines == ["the event loop stalled for 312 ms"]
    harness.run_for(20_000)
    assert len(harness.lines) == 1


def test_short_stalls_are_counted_but_not_logged() -> None:
    harness = DetectorHarness()
    harness.stall_for(60)
    assert harness.lines == []
    assert harness.metrics.loop_stall.count == 1


def test_repeated_stalls_are_summarized_in_one_warning() -> None:
    harness = DetectorHarness()
    for stall_ms in (312, 200, 1_800, 110):
        harness.stall_for(stall_ms)
        harness.run_for(1_000)
    assert len(harness.lines) == 1
    harness.run_for(10_000)
    assert harness.lines[1:] == ["the event loop stalled 3 times since the last warning, for up to 1.8 s"]


def test_slow_inline_sync_is_logged_as_an_fsync() -> None:
    harness = DetectorHarness()
    harness.sync_inline(1_800)
    assert harness.lines == [f"a WAL fsync took 1.8 s; {SLOW_SYNC_CAUSES}"]
    assert (harness.metrics.slow_syncs, harness.metrics.loop_stall.count, harness.metrics.wal_fsync.count) == (1, 1, 1)


def test_stall_longer_than_an_inline_sync_is_logged_separately() -> None:
    harness = DetectorHarness()
    harness.detector.on_sync_finished(harness.now_ms, 150)
    harness.stall_for(900)
    assert harness.lines == ["the event loop stalled for 900 ms", f"a WAL fsync took 150 ms; {SLOW_SYNC_CAUSES}"]


def test_later_stall_is_not_attributed_to_an_earlier_sync() -> None:
    harness = DetectorHarness()
    harness.detector.on_sync_finished(harness.now_ms, 400)  # No stall is reported: the monitor is off or late.
    harness.run_for(1_000)
    harness.stall_for(400)
    assert "the event loop stalled for 400 ms" in harness.lines


def test_hanging_sync_is_logged_once_before_it_finishes() -> None:
    harness = DetectorHarness()
    harness.detector.on_sync_started(harness.now_ms)
    harness.run_for(5_000)
    assert harness.lines == [f"a WAL fsync that started 1.0 s ago has not finished; {SLOW_SYNC_CAUSES}"]
    harness.detector.on_sync_finished(harness.now_ms, 5_000)
    harness.tick()
    assert harness.lines[1:] == [f"a WAL fsync took 5.0 s; {SLOW_SYNC_CAUSES}"]


def test_repeated_slow_syncs_are_summarized_in_one_warning() -> None:
    harness = DetectorHarness()
    for _ in range(4):
        harness.sync_in_thread(150)
    harness.run_for(10_000)
    assert harness.lines == [
        f"a WAL fsync took 150 ms; {SLOW_SYNC_CAUSES}",
        f"3 slow WAL fsyncs since the last warning, the slowest took 150 ms; {SLOW_SYNC_CAUSES}",
    ]


def test_loop_stall_is_not_attributed_to_the_disk() -> None:
    """A stall delays the completion callback of a sync in a thread. The two can be reported in either order."""
    for monitor_first in (True, False):
        harness = DetectorHarness()
        harness.detector.on_sync_started(harness.now_ms)
        harness.run_for(50)
        harness.now_ms += 900
        if monitor_first:
            harness.detector.on_loop_stall(harness.now_ms, 900)
        harness.tick()
        assert harness.advice() is None
        harness.detector.on_sync_finished(harness.now_ms, 950)
        if not monitor_first:
            harness.detector.on_loop_stall(harness.now_ms, 900)
        harness.run_for(50)
        assert not any("for 950 ms" in line or "fsync took 9" in line for line in harness.lines), harness.lines
        assert harness.advice() is None


# --- transfers caused by the event loop ------------------------------------------------------------------


def test_single_stall_does_not_trigger_a_transfer() -> None:
    harness = DetectorHarness()
    harness.stall_for(9_000)
    assert harness.advice() is None
    harness.run_for(30_000)
    assert harness.advice() is None


def test_two_long_stalls_within_the_window_trigger_a_transfer() -> None:
    harness = DetectorHarness()
    harness.stall_twice()
    advice = harness.advice()
    assert advice == Stall(StallCause.LOOP, "the event loop stalled 2 times in 10 s, for up to 300 ms")
    # The advice does not depend on whether the peers' disks make progress.
    assert harness.advice(peers_progressing=False) == advice


def test_stalls_below_half_the_election_timeout_do_not_trigger_a_transfer() -> None:
    harness = DetectorHarness()
    for _ in range(20):
        harness.stall_for(190)
        harness.run_for(200)
    assert harness.advice() is None


def test_stalls_far_apart_do_not_trigger_a_transfer() -> None:
    harness = DetectorHarness()
    for _ in range(3):
        harness.stall_for(300)
        harness.run_for(WINDOW_MS)
        assert harness.advice() is None


def test_two_long_inline_syncs_trigger_a_transfer_with_cause_disk() -> None:
    harness = DetectorHarness()
    for _ in range(2):
        harness.sync_inline(300)
        harness.run_for(500)
    advice = harness.advice(peers_progressing=False)
    assert advice is not None and advice.cause is StallCause.FSYNC


# --- transfers caused by the disk ------------------------------------------------------------------------


def test_overdue_sync_triggers_a_transfer_only_if_peers_progress() -> None:
    harness = DetectorHarness()
    harness.detector.on_sync_started(harness.now_ms)
    harness.run_for(800)
    assert harness.advice() is None
    harness.run_for(50)
    assert harness.advice() == Stall(StallCause.FSYNC, "a WAL fsync has not finished after 850 ms")
    assert harness.advice(peers_progressing=False) is None
    harness.detector.on_sync_finished(harness.now_ms, 850)
    assert harness.advice() is None


def sync_while_peers_progress(harness: DetectorHarness, sync_ms: int, peer_sync_ms: int) -> Stall | None:
    """Simulate a sync that another voter finishes after `peer_sync_ms`.

    Return the first advice given during it, if any.
    """
    harness.detector.on_sync_started(harness.now_ms)
    reasons = []
    for elapsed_ms in range(TICK_MS, sync_ms + TICK_MS, TICK_MS):
        harness.run_for(TICK_MS)
        reasons.append(harness.advice(peers_progressing=elapsed_ms >= peer_sync_ms))
    harness.detector.on_sync_finished(harness.now_ms, sync_ms)
    return next((reason for reason in reasons if reason is not None), None)


def test_disk_that_usually_lags_behind_peers_triggers_a_transfer() -> None:
    harness, syncs, advice = DetectorHarness(), 0, None
    while advice is None:
        syncs += 1
        advice = sync_while_peers_progress(harness, 200, 50)
    # 34 syncs that each lag by 150 ms add up to more than half of the 10 s window.
    assert (advice.cause, syncs) == (StallCause.FSYNC, 35)
    assert advice.message == "this node's WAL lagged behind its peers for 5.1 s of the last 10 s, in 34 slow WAL fsyncs"


def test_equally_slow_disks_do_not_trigger_a_transfer() -> None:
    """The local disk and the peer's disk alternate in being the slower one."""
    harness = DetectorHarness()
    sync_while_peers_progress(harness, 400, 400)
    for _ in range(100):
        assert sync_while_peers_progress(harness, 200, 400) is None
        assert sync_while_peers_progress(harness, 500, 200) is None


def test_occasional_slow_syncs_do_not_trigger_a_transfer() -> None:
    harness = DetectorHarness()
    for _ in range(100):
        assert sync_while_peers_progress(harness, 150, 50) is None
        harness.run_for(200)


def test_stalls_expire_with_the_window() -> None:
    harness = DetectorHarness()
    harness.stall_twice()
    harness.stall_for(3 * WINDOW_MS)
    assert harness.advice() is None


# --- loop lag monitor ------------------------------------------------------------------------------------


def test_monitor_detects_a_stall_of_a_real_event_loop() -> None:
    stalls_ms: list[float] = []

    async def block_loop() -> None:
        loop = asyncio.get_running_loop()
        monitor = LoopLagMonitor(stalls_ms.append)
        monitor.start()
        await asyncio.sleep(0.02)
        until_s = loop.time() + 0.2
        while loop.time() < until_s:
            pass
        await asyncio.sleep(0.02)
        assert monitor.max_stall_ms == max(stalls_ms)
        assert monitor.recent_stalls == len(stalls_ms)
        monitor.stop()

    asyncio.run(block_loop())
    assert max(stalls_ms) >= 100


def test_monitor_counts_only_recent_stalls() -> None:
    async def count_stalls() -> list[int]:
        counts, monitor = [], LoopLagMonitor(lambda stall_ms: None)
        with patch.object(asyncio.get_running_loop(), "time", return_value=0.0) as clock:
            monitor.start()
            for now_s in (1, 2, RECENT_WINDOW_S + 1.5, 3 * RECENT_WINDOW_S):
                clock.return_value = now_s
                for _ in range(2):  # The timer runs after this task.
                    await asyncio.sleep(0)
                counts.append(monitor.recent_stalls)
        monitor.stop()
        return counts

    assert asyncio.run(count_stalls()) == [1, 2, 2, 1]
