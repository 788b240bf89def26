"""Measures event loop lag with a short periodic timer, and reports each stall to a callback."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Final

INTERVAL_S: Final = 0.005
IDLE_INTERVAL_S: Final = 0.025
"""The timer interval while the process is idle. Waking 200 times a second would account for a third of an idle node's
CPU time.
"""
IDLE_CPU_FRACTION: Final = 0.1
"""The process counts as idle while the loop's thread uses less than this fraction of one CPU."""
STALL_THRESHOLD_MS: Final = 50.0
"""Lag of at least this length is reported as a stall. Shorter delays are normal on a busy node and harmless."""
RECENT_WINDOW_S: Final = 600


class LoopLagMonitor:
    """Detects event loop stalls by measuring how late a short periodic timer fires."""

    def __init__(self, on_stall: Callable[[float], None]) -> None:
        """Create a monitor that calls `on_stall(lag_ms)` on the loop after a stall of `STALL_THRESHOLD_MS` or more."""
        self.max_stall_ms = 0.0
        self._on_stall = on_stall
        self._stall_times_s: deque[float] = deque()
        """The loop's time at the end of each recent stall."""
        self._cpu_clock: Callable[[], float] = time.thread_time
        self._cpu_time_s = 0.0
        """This thread's CPU time when the timer was last scheduled."""
        self._interval_s = INTERVAL_S
        self._timer: asyncio.TimerHandle | None = None

    def start(self, cpu_clock: Callable[[], float] = time.thread_time) -> None:
        """Start or restart measuring. `cpu_clock` returns the CPU time of the loop's thread, in seconds."""
        self.stop()
        self._cpu_clock = cpu_clock
        self._schedule_timer()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def reset(self) -> None:
        self.max_stall_ms = 0.0

    @property
    def recent_stalls(self) -> int:
        """The number of stalls in the last `RECENT_WINDOW_S`."""
        return len(self._stall_times_s)

    def _schedule_timer(self) -> None:
        loop = asyncio.get_running_loop()
        cpu_time_s = self._cpu_clock()
        is_idle = cpu_time_s - self._cpu_time_s < IDLE_CPU_FRACTION * self._interval_s
        self._cpu_time_s = cpu_time_s
        self._interval_s = IDLE_INTERVAL_S if is_idle else INTERVAL_S
        due_s = loop.time() + self._interval_s
        self._timer = loop.call_at(due_s, self._on_timer, due_s)

    def _on_timer(self, due_s: float) -> None:
        now_s = asyncio.get_running_loop().time()
        lag_ms = (now_s - due_s) * 1000
        self.max_stall_ms = max(self.max_stall_ms, lag_ms)
        self._schedule_timer()
        while self._stall_times_s and self._stall_times_s[0] < now_s - RECENT_WINDOW_S:
            self._stall_times_s.popleft()
        if lag_ms >= STALL_THRESHOLD_MS:
            self._stall_times_s.append(now_s)
            self._on_stall(lag_ms)
