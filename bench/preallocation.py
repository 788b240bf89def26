"""Compares commit latency for WAL segments that are empty, preallocated or prefilled with zeros.

    python bench/preallocation.py [--dir DIR] [--seconds S] [--nodes N]

One process per node appends blocks to its own 16 MiB file and calls fdatasync after each block. All processes use the
same disk at the same time, because the file system journal is shared and one node's metadata updates delay the others.

With "zeros", the whole file is written and synced before the measurement starts. With "zeros ahead", a chunk of zeros
is written into preallocated space whenever the previous chunk is used up. It is synced with the current block, so its
cost is included in the results.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import tempfile
import time
from multiprocessing.synchronize import Barrier
from pathlib import Path

from quorate.storage.disk import fsync

SEGMENT_BYTES = 16 << 20
ZERO_AHEAD_BYTES = {"zeros ahead, 64 KiB": 64 << 10, "zeros ahead, 256 KiB": 256 << 10, "zeros ahead, 1 MiB": 1 << 20}
STRATEGIES = ("nothing", "reserved", *ZERO_AHEAD_BYTES, "zeros")
BLOCK_SIZES_BYTES = (200, 2_000, 6_000, 20_000, 50_000)


def open_segment(strategy: str, directory: str) -> int:
    """Create, prepare and sync a segment, and return its file descriptor."""
    with tempfile.NamedTemporaryFile(dir=directory, delete=False) as file:
        fd = os.dup(file.fileno())
    os.unlink(file.name)
    if strategy != "nothing":
        fsync.preallocate(fd, SEGMENT_BYTES)
    if strategy == "zeros":
        os.pwrite(fd, bytes(SEGMENT_BYTES), 0)
    os.fsync(fd)
    return fd


def measure_appends(strategy: str, block_bytes: int, directory: str, seconds: float, barrier: Barrier) -> list[float]:
    """Append and sync blocks until time or space runs out, and return the duration of each commit in seconds."""
    segment = open_segment(strategy, directory)
    ahead_bytes = ZERO_AHEAD_BYTES.get(strategy, 0)
    zeroed_until = offset = 0
    block = os.urandom(block_bytes)
    durations_s = []
    barrier.wait()
    end_s = time.perf_counter() + seconds
    while (started_s := time.perf_counter()) < end_s and offset + block_bytes <= SEGMENT_BYTES:
        os.pwrite(segment, block, offset)
        offset += block_bytes
        if ahead_bytes and offset > zeroed_until:
            os.pwrite(segment, bytes(ahead_bytes), offset)
            zeroed_until = offset + ahead_bytes
        fsync.sync_data(segment)
        durations_s.append(time.perf_counter() - started_s)
    barrier.wait()
    return durations_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure (default: temporary)")
    parser.add_argument("--seconds", type=float, default=2.0, help="seconds per row (%(default)s)")
    parser.add_argument("--nodes", type=int, default=3, help="processes on one disk (%(default)s)")
    options = parser.parse_args()
    print("| block bytes | preallocation | median µs | p99 µs | mean µs |")
    print("| ---: | --- | ---: | ---: | ---: |")
    with (
        tempfile.TemporaryDirectory(dir=options.dir) as directory,
        multiprocessing.Manager() as manager,
        multiprocessing.Pool(options.nodes) as pool,
    ):
        for block_bytes in BLOCK_SIZES_BYTES:
            for strategy in STRATEGIES:
                barrier = manager.Barrier(options.nodes)
                jobs = [(strategy, block_bytes, directory, options.seconds, barrier)] * options.nodes
                durations_us = sorted(
                    duration_s * 1e6
                    for durations_s in pool.starmap(measure_appends, jobs, 1)
                    for duration_s in durations_s
                )
                print(
                    f"| {block_bytes:,} | {strategy} | {statistics.median(durations_us):.0f} "
                    f"| {durations_us[int(len(durations_us) * 0.99)]:.0f} | {statistics.fmean(durations_us):.0f} |",
                    flush=True,
                )


if __name__ == "__main__":
    main()
