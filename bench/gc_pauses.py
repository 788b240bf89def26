"""Measures garbage collection pauses while a heap grows, with Python's default collector and with a node's tuning.

Run it on each supported Python version. It takes about 15 seconds, and needs no installed packages:

    PYTHONPATH=src python bench/gc_pauses.py

Pauses are CPU time, so other processes hardly affect them. These were the longest pauses, in milliseconds:

    Python    3.11.7   3.12.1   3.13.0   3.14.8
    default       85       95       86       77
    tuned         20       17       19       13
"""

from __future__ import annotations

import asyncio
import gc
import platform
import time
from collections import deque

from quorate.common.runtime.interpreter import is_tested_interpreter
from quorate.node.host.gc_tuning import GcScheduler, tune_collector

STEPS = 1_000
STEP_INTERVAL_S = 0.005
OBJECTS_PER_STEP = 1_000
CYCLES_PER_STEP = 100


async def measure(label: str) -> None:
    """Allocate long-lived objects and short-lived cycles, as a store and its requests do, and print the pauses."""
    pauses_ms: list[float] = []
    started_s = 0.0

    def on_collection(phase: str, _: object) -> None:
        nonlocal started_s
        if phase == "start":
            started_s = time.thread_time()
        else:
            pauses_ms.append(1000 * (time.thread_time() - started_s))

    store: list[object] = []
    requests: deque[list[object]] = deque(maxlen=20 * CYCLES_PER_STEP)
    gc.callbacks.append(on_collection)
    for _ in range(STEPS):
        store.extend([number] for number in range(OBJECTS_PER_STEP))
        for _ in range(CYCLES_PER_STEP):
            requests.append([])
            requests[-1].append(requests[-1])
        await asyncio.sleep(STEP_INTERVAL_S)
    gc.unfreeze()
    remaining = gc.collect()
    gc.callbacks.remove(on_collection)
    full_ms = pauses_ms.pop()
    print(
        f"{label}: {len(pauses_ms)} pauses, longest {max(pauses_ms):.1f} ms, total {sum(pauses_ms):.0f} ms; "
        f"a full collection then took {full_ms:.0f} ms and freed {remaining} of {STEPS * CYCLES_PER_STEP} cycles"
    )


async def main() -> None:
    print(f"Python {platform.python_version()}{'' if is_tested_interpreter() else ', untested, so tuning is off'}")
    await measure("default")
    tune_collector()
    scheduler = GcScheduler(lambda pause_s: asyncio.sleep(0))
    scheduler.collect_all()
    task = asyncio.create_task(scheduler.run())
    await measure("tuned")
    task.cancel()


if __name__ == "__main__":
    asyncio.run(main())
