"""Measures garbage collection pauses, in a growing heap or in real nodes that store many objects.

    python bench/gc_pauses.py                     # a growing heap; about 15 seconds
    python bench/gc_pauses.py --objects 1000000   # two clusters, with 100,000 and 1,000,000 objects; a few minutes

With `--objects`, clients change both indexed fields of random objects, first during a snapshot and then in rounds that
alternate between the clusters. The pauses cover all of these writes, and the CPU time of the nodes and their workers
covers the rounds. Leader changes count from the start of the filling. The command fails if a target is missed.

The growing heap compares Python's default collector with a node's tuning. Run it on each new Python version.
Pauses are CPU time, so other processes hardly affect them. On Python 3.15.1, the longest pause was 64 ms
with the default collector, and 14 ms with the tuning.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import platform
import random
import re
import statistics
import tempfile
import time
import urllib.request
from collections import deque
from contextlib import ExitStack
from pathlib import Path

import uvloop

import quorate
from bank import indexes, orders
from bank.raw_clients import HttpClient, post, run_load
from harness import gc_logging_node
from harness.cluster import (
    ADMIN_PORT_OFFSET,
    BenchmarkError,
    QuorateNodes,
    admin_request,
    cpu_seconds,
    exit_on_error,
    start_snapshot,
    worker_cpu_seconds,
)
from objects import objects_mode
from quorate.common.runtime.interpreter import is_tested_interpreter
from quorate.node.host.gc_tuning import GcScheduler, tune_collector

STEPS = 1_000
STEP_INTERVAL_S = 0.005
OBJECTS_PER_STEP = 1_000
CYCLES_PER_STEP = 100

QUOTA_BYTES = 4 << 30
CONNECTIONS = 32
ROUNDS = 4
MAX_MEDIAN_PAUSE_MS = 10.0
MAX_CPU_RATIO = 1.3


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


async def compare_collectors() -> None:
    print(f"Python {platform.python_version()}{'' if is_tested_interpreter() else ', untested, so tuning is off'}")
    await measure("default")
    tune_collector()
    scheduler = GcScheduler(lambda pause_s: asyncio.sleep(0))
    scheduler.collect_all()
    task = asyncio.create_task(scheduler.run())
    await measure("tuned")
    task.cancel()


class OrderCluster:
    """Writes to the indexed orders of a running cluster, and records what that costs its nodes."""

    def __init__(self, nodes: QuorateNodes, directory: Path, count: int) -> None:
        self._nodes = nodes
        self._logs = [directory / f"{process.pid}.pauses" for process in nodes.processes]
        self._count = count
        self._pauses_ms: dict[str, list[float]] = {"routine": [], "young": [], "full": []}
        self._first_term = self._term()
        self.cpu_per_write_us: list[float] = []

    def _term(self) -> int:
        return max(int(admin_request(each, "GET", "/status")["groups"][0]["term"]) for each in self._nodes.endpoints)

    def _leader(self) -> str:
        return next(endpoint for endpoint, mode in self._nodes.modes().items() if mode == "leader")

    def _transfer_reasons(self) -> list[str]:
        """Return the reason of each leadership transfer, including those of the membership group."""
        reasons = []
        for endpoint in self._nodes.endpoints:
            port = int(endpoint.rpartition(":")[2]) + ADMIN_PORT_OFFSET
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as response:
                metrics = response.read().decode()
            for reason, count in re.findall(r'quorate_leader_transfers_total\{.*reason="(\w+)".* (\d+)', metrics):
                reasons += [reason] * int(count)
        return reasons

    def _cpu_s(self) -> float:
        return sum(cpu_seconds(process.pid) + worker_cpu_seconds(process.pid) for process in self._nodes.processes)

    async def prepare(self) -> None:
        """Create the orders, and write until each node has taken a snapshot of them."""
        started_s = time.monotonic()
        async with quorate.AsyncObjects(f"http://{self._leader()}", timeout=60) as shop:
            await indexes.fill(shop, 0, self._count)
        print(f"created {self._count:,} objects in {time.monotonic() - started_s:.0f} s", flush=True)
        pauses = [line.split() for log in self._logs for line in log.read_text().splitlines()]
        kind, pause_ms = max(pauses, key=lambda pause: float(pause[1]))
        print(f"  longest collection so far: {float(pause_ms):.1f} ms ({kind})", flush=True)
        snapshots = [start_snapshot(endpoint) for endpoint in self._nodes.endpoints]
        await self.write(1.0)
        while not all(is_complete() for is_complete in snapshots):
            await self.write(1.0)
        self.cpu_per_write_us.clear()

    async def write(self, duration_s: float) -> None:
        def build_request() -> list[tuple[bytes, bytes]]:
            key, customer = random.randrange(self._count), random.randrange(self._count) // indexes.MATCHES
            return [(post(f"/indexed_order/{key:07}/reassign", f'{{"customer":"c{customer}"}}'), b"HTTP/1.1 200 OK")]

        for log in self._logs:
            log.write_text("")
        port, before_s = int(self._leader().rpartition(":")[2]), self._cpu_s()
        stats = await run_load(HttpClient, [port], build_request, [], CONNECTIONS, duration_s)
        self.cpu_per_write_us.append(1e6 * (self._cpu_s() - before_s) / len(stats.latencies_s))
        for log in self._logs:
            for kind, pause_ms in map(str.split, log.read_text().splitlines()):
                self._pauses_ms[kind].append(float(pause_ms))

    def report(self) -> bool:
        """Print the results, and return whether the pauses and the leader changes meet their targets."""
        print(f"{self._count:,} objects")
        for kind, pauses_ms in self._pauses_ms.items():
            summary = (
                f", median {statistics.median(pauses_ms):.1f} ms, maximum {max(pauses_ms):.1f} ms" if pauses_ms else ""
            )
            print(f"  {kind} collections: {len(pauses_ms)}{summary}")
        rounds = ", ".join(f"{each:.0f}" for each in self.cpu_per_write_us)
        print(f"  CPU time per write: {statistics.mean(self.cpu_per_write_us):.0f} us (rounds: {rounds})")
        changes = self._term() - self._first_term
        print(f"  leader changes: {changes}; reasons of transfers: {', '.join(self._transfer_reasons()) or 'none'}")
        routine_ms = self._pauses_ms["routine"]
        return bool(routine_ms) and statistics.median(routine_ms) < MAX_MEDIAN_PAUSE_MS and not changes


async def compare_sizes(options: argparse.Namespace) -> None:
    settings = f'[objects]\ncode = "{orders.__file__}"\n[limits]\nquota_bytes = {QUOTA_BYTES}\n'
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-gc-")))
        clusters = []
        for count in (options.objects // 10, options.objects):
            nodes = QuorateNodes(directory / str(count), options.nodes, "objects", objects_mode, lambda _: settings)
            nodes.program = [gc_logging_node.__file__, str(directory)]
            clusters.append(OrderCluster(stack.enter_context(nodes), directory, count))
            await clusters[-1].prepare()
        for cluster in clusters * ROUNDS:  # They alternate, because the machine's speed drifts.
            await cluster.write(options.seconds)
        targets_met = [cluster.report() for cluster in clusters]
    small_us, large_us = (statistics.mean(cluster.cpu_per_write_us) for cluster in clusters)
    print(f"ratio of the CPU time per write: {large_us / small_us:.2f}")
    print(
        f"targets: routine median under {MAX_MEDIAN_PAUSE_MS:g} ms, ratio at most {MAX_CPU_RATIO:g}, no leader change"
    )
    if not all(targets_met) or large_us > MAX_CPU_RATIO * small_us:
        raise BenchmarkError("a target was missed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--objects", type=int, help="compare clusters with this many objects and with a tenth of them")
    parser.add_argument("--nodes", type=int, default=3, help="nodes in each cluster")
    parser.add_argument("--seconds", type=float, default=8.0, help="duration of each round of writes")
    options = parser.parse_args()
    uvloop.run(compare_sizes(options) if options.objects else compare_collectors())


if __name__ == "__main__":
    with exit_on_error():
        main()
