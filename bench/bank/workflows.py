"""Runs the same payment workflow in Quorate and in DBOS. Each caller waits for its receipt before it starts another.

Both systems durably record the start, the result of one blocking step that does no work, and the completion. DBOS gets
its cheapest path: one process per CPU, a pooled connection for each caller, and direct calls without HTTP, a queue or
polling. Its workflow record is the only state, so it writes no application table.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import threading
import time
import uuid
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import quorate
from bank.cases import LatencyStats
from bank.library_clients import run_load
from bank.workflow_classes import Payment

CENTS = 150
WARMUP_S = 1.0
START_TIMEOUT_S = 120.0


async def load_quorate(endpoint: str, callers: int, seconds: float) -> LatencyStats:
    async def pay() -> None:
        key = uuid.uuid4().hex
        await bank.call(Payment.start, key, CENTS)
        async with bank.watch(Payment, key) as states:
            async for payment in states:
                if payment.status == "paid":
                    return

    async with quorate.AsyncObjects(endpoint, timeout=60) as bank:
        await run_load([pay] * callers, WARMUP_S)
        return await run_load([pay] * callers, seconds)


def load_dbos(url: str, callers: int, seconds: float) -> LatencyStats:
    if sys.platform == "linux":
        cpus = len(os.sched_getaffinity(0))
    else:
        cpus = os.cpu_count() or 1
    count, context = min(cpus, callers), multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(count, context) as pool:
        launching, ready = manager.Lock(), manager.Barrier(count)
        shares = [len(range(first, callers, count)) for first in range(count)]
        futures = [pool.submit(_run_dbos_process, url, share, seconds, launching, ready) for share in shares]
        parts = [future.result() for future in futures]
    total = LatencyStats(seconds)
    total.started_s = min(part.started_s for part in parts)
    total.last_response_s = max(part.last_response_s for part in parts)
    total.latencies_s = [latency_s for part in parts for latency_s in part.latencies_s]
    return total


def _run_dbos_process(
    url: str, callers: int, seconds: float, launching: threading.Lock, ready: threading.Barrier
) -> LatencyStats:
    from dbos import DBOS

    def charge(payment: str, cents: int) -> str:
        return f"{payment}: {cents}"

    def pay(payment: str, cents: int) -> str:
        return str(step(payment, cents))

    def repeat(stats: LatencyStats) -> None:
        while (sent_s := time.perf_counter()) < stats.deadline_s:
            workflow(uuid.uuid4().hex, CENTS)
            stats.record(sent_s)

    # With a shared executor id, one process would recover the running workflows of another.
    config = {"name": "bench", "system_database_url": url, "executor_id": str(os.getpid()), "log_level": "ERROR"}
    DBOS(config={**config, "sys_db_pool_size": callers + 4})
    step, workflow = DBOS.step()(charge), DBOS.workflow()(pay)
    with launching:  # The first launch creates the tables.
        DBOS.launch()
    try:
        with ThreadPoolExecutor(callers) as threads:
            for stats in (LatencyStats(WARMUP_S), LatencyStats(seconds)):
                ready.wait(START_TIMEOUT_S)
                stats.start()
                list(threads.map(repeat, [stats] * callers))
        return stats
    finally:
        DBOS.destroy()
