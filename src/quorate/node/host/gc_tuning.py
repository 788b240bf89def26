"""Keeps garbage collection pauses short by freezing old objects, and transfers leadership before a long collection.

A collection takes about 0.2 microseconds per object, and a node may hold millions.  So there are three levels:

1. The two young generations are collected automatically, and are kept small.
2. The old generation is collected after objects were promoted to it, and every few seconds.  When that takes more than
   `FREEZE_AFTER_S`, the survivors are frozen (`gc.freeze`), and later collections skip them.  The pause therefore does
   not depend on the size of the store, provided that the store keeps its large containers instead of replacing them.
3. Frozen objects are still freed by reference counting, but a cycle that dies after it was frozen needs a full
   collection.  That is the only pause that grows with the heap, so it becomes rarer as it gets longer.  A long one
   waits for the heap to grow, and the node first transfers its leadership, so that the cluster keeps serving.

Only `quorate node` does this.  The objects worker and nodes embedded in an application use Python's default collector.
So does a node on an untested interpreter, whose generations may differ. `bench/gc_pauses.py` measures the pauses.
"""

from __future__ import annotations

import asyncio
import gc
import random
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Final

from quorate.common.runtime.interpreter import is_tested_interpreter
from quorate.node.host.allocator import HeapTrimmer
from quorate.services.common.quota import StorageQuota

GEN0_THRESHOLD: Final = 25_000
GEN1_THRESHOLD: Final = 2
"""The middle generation is collected after this many collections of the youngest."""
GEN2_THRESHOLD_NEVER: Final = 1 << 30
CHECK_INTERVAL_S: Final = 0.25
OLD_INTERVAL_S: Final = 2.0
FREEZE_AFTER_S: Final = 0.01
SHORT_PAUSE_S: Final = 0.03
"""A full collection that is no longer than this runs at the minimum interval."""
MIN_FULL_INTERVAL_S: Final = 60.0
MAX_FULL_INTERVAL_S: Final = 3_600.0
LONG_PAUSE_S: Final = 0.1
MIN_HEAP_GROWTH: Final = 1.1
MAX_POSTPONEMENT_S: Final = 86_400.0
"""A collection that takes `LONG_PAUSE_S` waits until the number of objects has grown by that factor, or this long."""
MIN_RELEASED_BYTES: Final = 8 << 20
"""Memory is returned to the kernel after a service's data has shrunk by this much, and by a quarter."""


def tune_collector() -> None:
    """Turn off automatic collection of the old generation for the whole process. `GcScheduler` schedules it instead."""
    if is_tested_interpreter():
        gc.set_threshold(GEN0_THRESHOLD, GEN1_THRESHOLD, GEN2_THRESHOLD_NEVER)


class GcScheduler:
    """Schedules Python's garbage collections of old and frozen objects, to keep a node's pauses short."""

    def __init__(
        self, before_pause: Callable[[float], Awaitable[None]], cpu_clock: Callable[[], float] = time.thread_time
    ) -> None:
        """Create a scheduler.

        Args:
            before_pause: Awaited before each scheduled full collection, with its expected duration in seconds.
            cpu_clock: Measures collections, in seconds. CPU time does not depend on the load of the machine.
        """
        self._before_pause = before_pause
        self._cpu_clock = cpu_clock
        self._full_pause_s = 0.0
        """Expected duration of a full collection: at least that of the last one, plus all that was frozen since."""
        self._pause_per_block_s = 0.0
        """The duration of the last full collection, divided by `_block_count`."""
        self._block_count = 0
        """The number of allocated blocks after the last full collection."""
        self._trimmer = HeapTrimmer()
        self._jitter = random.uniform(0.8, 1.0)
        """Keeps nodes that were started together from pausing at the same time."""

    async def run(self) -> None:
        """Collect periodically until cancelled. Return at once on an untested interpreter."""
        if not is_tested_interpreter():
            return
        loop = asyncio.get_running_loop()
        last_old_s = last_full_s = last_considered_s = loop.time()
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            has_promoted = gc.get_count()[2] > 0
            if self._is_full_collection_due(loop.time() - last_considered_s):
                if not self._can_postpone(loop.time() - last_full_s):
                    await self._before_pause(self._full_pause_s)
                    self.collect_all()
                    last_old_s = last_full_s = loop.time()
                last_considered_s = loop.time()
            elif has_promoted or loop.time() - last_old_s >= OLD_INTERVAL_S:
                self.collect_unfrozen()
                self._trimmer.trim_if_grown()
                last_old_s = loop.time()
            else:
                collect_young_if_large()

    async def release_after_shrinking(self, quota: StorageQuota) -> None:
        """Return memory to the kernel whenever much data has left the node, as in a reshard. Runs until cancelled.

        The remaining rows are scattered over the pages, a deleted replica is a frozen cycle, and glibc keeps its free
        pages. `run` deals with the last two only when the process grows.
        """
        peak_bytes = used_bytes = quota.measure()
        while True:
            await asyncio.sleep(OLD_INTERVAL_S)
            previous_bytes, used_bytes = used_bytes, quota.measure()
            peak_bytes = max(peak_bytes, used_bytes)
            has_settled = previous_bytes - used_bytes < MIN_RELEASED_BYTES // 16
            if has_settled and peak_bytes - used_bytes >= max(MIN_RELEASED_BYTES, peak_bytes // 4):
                if quota.repack is not None:
                    await quota.repack()
                self._account_for_growth()
                await self._before_pause(self._full_pause_s)
                self.collect_all()
                self._trimmer.trim()
                peak_bytes = used_bytes
                await asyncio.sleep(self._full_interval_s() / 4)

    def collect_unfrozen(self) -> None:
        """Free the cycles that are not frozen, and freeze the survivors if they make this slow."""
        pause_s = self._collect()
        if pause_s > FREEZE_AFTER_S:
            gc.freeze()
            self._full_pause_s += pause_s

    def collect_all(self) -> None:
        """Free all cycles, including frozen ones, and freeze the survivors."""
        if not is_tested_interpreter():
            return  # `run` would never unfreeze the survivors.
        gc.unfreeze()
        self._full_pause_s = self._collect()
        gc.freeze()
        self._block_count = sys.getallocatedblocks()  # This is 0 with PYTHONMALLOC=malloc.
        self._pause_per_block_s = self._full_pause_s / max(self._block_count, 1)

    def _is_full_collection_due(self, elapsed_s: float) -> bool:
        if elapsed_s >= self._full_interval_s():  # Counting the blocks is too slow for every check.
            self._account_for_growth()
        return elapsed_s >= self._full_interval_s()

    def _account_for_growth(self) -> None:
        """Scale the expected pause with the heap, because no routine collection notices that frozen containers grow."""
        self._full_pause_s = max(self._full_pause_s, self._pause_per_block_s * sys.getallocatedblocks())

    def _can_postpone(self, since_full_s: float) -> bool:
        """Return whether a full collection would be long, and would probably free little."""
        return (
            self._full_pause_s >= LONG_PAUSE_S
            and since_full_s < MAX_POSTPONEMENT_S * self._jitter
            and sys.getallocatedblocks() < MIN_HEAP_GROWTH * self._block_count
        )

    def _collect(self) -> float:
        started_s = self._cpu_clock()
        gc.collect()
        return self._cpu_clock() - started_s

    def _full_interval_s(self) -> float:
        """Return about a minute for a pause of 30 ms, 10 minutes for 100 ms, and an hour for 250 ms or more."""
        factor = max(self._full_pause_s / SHORT_PAUSE_S, 1.0) ** 2
        return min(MIN_FULL_INTERVAL_S * factor, MAX_FULL_INTERVAL_S) * self._jitter


def collect_young_if_large() -> None:
    """Collect the young generations if they have grown without triggering an automatic collection.

    The interpreter counts allocations minus deallocations. While thousands of connections open and as many close, that
    count stays flat even though the youngest generation keeps growing.
    """
    # `len(gc.get_objects(0))` lets another thread run between the two calls. If the list holds a tuple that the thread
    # is building, the tuple cannot be resized, and the thread gets a SystemError (CPython issue bpo-15108). With `map`,
    # the list is created, measured and freed without running any bytecode, so no thread switch is possible.
    (young_count,) = map(len, map(gc.get_objects, [0]))
    if young_count > GEN0_THRESHOLD:
        gc.collect(1 if gc.get_count()[1] >= GEN1_THRESHOLD else 0)
