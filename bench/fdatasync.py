"""Compares calling fdatasync on the event loop, in a thread and in a separate process.

    python bench/fdatasync.py [--dir DIR] [--seconds S] [--rounds N] [--block-bytes N]

A simulated node commits as fast as it can, with one block and one fdatasync per commit. Meanwhile its event loop is
either *idle* or *saturated* with 50 callbacks of 10 µs per iteration, as if clients never paused. The script prints the
commit rate and latency, the callback rate, and the longest event loop stall, which is how long a heartbeat would be
delayed. The slow disk is the real disk with 20 ms added to every sync.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from quorate.storage.disk import fsync

FILE_BYTES = 64 << 20
CALLBACKS_PER_ITERATION = 50
SLOW_DISK_DELAY_S = 0.020


@dataclass(frozen=True)
class SyncStrategy:
    """Where to run fdatasync, and the interpreter's thread switch interval to use."""

    name: str
    switch_interval_s: float = 0.005


STRATEGIES = (
    SyncStrategy("inline"),
    SyncStrategy("thread"),
    SyncStrategy("thread, switch interval 0.5 ms", 0.0005),
    SyncStrategy("thread, switch interval 0.05 ms", 0.00005),
    SyncStrategy("process"),
)


@dataclass
class SyncResult:
    """The commit rate, commit latencies and event loop statistics of one run."""

    commits_per_s: float
    latencies_s: list[float]
    callbacks_per_s: float
    longest_gap_s: float

    def format_row(self, name: str) -> str:
        ordered = sorted(self.latencies_s)
        p99 = ordered[int(len(ordered) * 0.99)]
        return (
            f"| {name} | {self.commits_per_s:,.0f} | {statistics.median(ordered) * 1000:.2f} | {p99 * 1000:.2f} "
            f"| {self.callbacks_per_s:,.0f} | {self.longest_gap_s * 1000:.1f} |"
        )


class LoopLoad:
    """Measures event loop stalls, and optionally saturates the loop with callbacks."""

    def __init__(self, saturated: bool) -> None:
        self._loop = asyncio.get_running_loop()
        self._saturated = saturated
        self._last_iteration_s = time.perf_counter()
        self.callbacks = 0
        self.longest_gap_s = 0.0
        self.stopped = False
        self._on_iteration()

    def _on_iteration(self) -> None:
        now_s = time.perf_counter()
        self.longest_gap_s = max(self.longest_gap_s, now_s - self._last_iteration_s)
        self._last_iteration_s = now_s
        if self.stopped:
            return
        if self._saturated:
            for _ in range(CALLBACKS_PER_ITERATION):
                self._loop.call_soon(self._work)
            self._loop.call_soon(self._on_iteration)
        else:
            self._loop.call_later(0.001, self._on_iteration)

    def _work(self) -> None:
        """Do about 10 µs of work that resembles request handling: small objects, dictionaries and bytes."""
        table = {}
        for number in range(55):
            table[number] = (number, b"value")
        self.callbacks += 1


class SyncProcess:
    """A child process that shares the file and syncs it on request. Request and response are one byte each."""

    def __init__(self, fd: int, extra_delay_s: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket, child_socket = socket.socketpair()
        self._socket.setblocking(False)
        self._pid = os.fork()
        if self._pid == 0:
            self._socket.close()
            while child_socket.recv(1):
                sync(fd, extra_delay_s)
                child_socket.send(b"d")
            os._exit(0)
        child_socket.close()
        self._pending: asyncio.Future[None] | None = None
        self._loop.add_reader(self._socket, self._on_synced)

    async def sync(self) -> None:
        self._pending = self._loop.create_future()
        self._socket.send(b"s")
        await self._pending

    def close(self) -> None:
        self._loop.remove_reader(self._socket)
        self._socket.close()
        os.waitpid(self._pid, 0)

    def _on_synced(self) -> None:
        self._socket.recv(1)
        assert self._pending is not None
        self._pending.set_result(None)


def sync(fd: int, extra_delay_s: float) -> None:
    fsync.sync_data(fd)
    if extra_delay_s:
        time.sleep(extra_delay_s)


async def measure(
    strategy: SyncStrategy, fd: int, seconds: float, block: bytes, saturated: bool, extra_delay_s: float
) -> SyncResult:
    loop = asyncio.get_running_loop()
    process = SyncProcess(fd, extra_delay_s) if strategy.name == "process" else None

    async def inline() -> None:
        sync(fd, extra_delay_s)
        # Let the loop run once before the next commit, as a node does to send acknowledgements.
        await asyncio.sleep(0)

    async def in_thread() -> None:
        await loop.run_in_executor(None, sync, fd, extra_delay_s)

    wait: Callable[[], Awaitable[None]] = (
        inline if strategy.name == "inline" else process.sync if process else in_thread
    )
    await wait()
    load = LoopLoad(saturated)
    latencies_s = []
    offset = 0
    started_s = time.perf_counter()
    while (now_s := time.perf_counter()) < started_s + seconds:
        os.pwrite(fd, block, offset)
        offset = (offset + len(block)) % (FILE_BYTES - len(block))
        await wait()
        latencies_s.append(time.perf_counter() - now_s)
    elapsed_s = time.perf_counter() - started_s
    load.stopped = True
    if process is not None:
        process.close()
    return SyncResult(len(latencies_s) / elapsed_s, latencies_s, load.callbacks / elapsed_s, load.longest_gap_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure (default: temporary)")
    parser.add_argument("--seconds", type=float, default=2.0, help="seconds per run (%(default)s)")
    parser.add_argument(
        "--rounds", type=int, default=3, help="runs per strategy; the median run is printed (%(default)s)"
    )
    parser.add_argument("--block-bytes", type=int, default=20_000, help="bytes per commit (%(default)s)")
    options = parser.parse_args()
    try:
        import uvloop

        loop_factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    except ImportError:
        loop_factory = asyncio.new_event_loop
    with tempfile.TemporaryFile(dir=options.dir) as file:
        fd = file.fileno()
        os.pwrite(fd, bytes(FILE_BYTES), 0)
        os.fsync(fd)
        print(f"{options.block_bytes} bytes a commit; {loop_factory.__module__}; Python {sys.version.split()[0]}")
        for saturated in (True, False):
            for extra_delay_s in (0.0, SLOW_DISK_DELAY_S):
                disk = f"slow disk (+{SLOW_DISK_DELAY_S * 1000:.0f} ms)" if extra_delay_s else "this disk"
                print(f"\n{'saturated' if saturated else 'idle'} loop, {disk}\n")
                print("| strategy | commits/s | median ms | p99 ms | callbacks/s | longest stall ms |")
                print("| --- | ---: | ---: | ---: | ---: | ---: |")
                results: dict[str, list[SyncResult]] = {strategy.name: [] for strategy in STRATEGIES}
                for _ in range(options.rounds):
                    for strategy in STRATEGIES:
                        sys.setswitchinterval(strategy.switch_interval_s)
                        block = os.urandom(options.block_bytes)
                        with asyncio.Runner(loop_factory=loop_factory) as runner:
                            work = measure(strategy, fd, options.seconds, block, saturated, extra_delay_s)
                            results[strategy.name].append(runner.run(work))
                for name, runs in results.items():
                    median_run = sorted(runs, key=lambda result: result.commits_per_s)[len(runs) // 2]
                    print(median_run.format_row(name), flush=True)


if __name__ == "__main__":
    main()
