"""Measures a node's memory use, event loop stalls and restart time with a million znodes or keys.

    python bench/memory.py                     # one node, 1,000 parents x 1,000 children, 100 bytes each
    python bench/memory.py --service etcd      # one node, 1,000,000 keys (see harness/etcd_memory.py)
    python bench/memory.py --nodes 3           # the same on every node of a cluster
    python bench/memory.py --parents 100       # a smaller tree

The ZooKeeper benchmark has four steps:

1. Measure the resident memory of an idle node.
2. Load the tree through the client port. Measure resident memory, the overhead per znode and the peak.
3. Force a snapshot under a setData load. Compare the longest event loop stall and the write latencies with those of the
   same load without a snapshot.
4. Kill all nodes with SIGKILL and restart them. Measure the time until they serve, and check the znode count.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from harness import etcd_memory
from harness.cluster import BenchmarkError, QuorateCluster, ZkLoadGenerator, ZkLoadResult, exit_on_error
from harness.etcd_cluster import etcd_mode
from harness.report import MIB, Metric, Report, memory_mib

VALUE_BYTES = 100
SNAPSHOT_TIMEOUT_SECONDS = 300.0
SETTLE_SECONDS = 2.0
BASELINE_LOAD_SECONDS = 10.0

IDLE_TARGET_MIB = 70.0
ZNODE_TARGET_BYTES = 600.0
STALL_TARGET_MS = 50.0
RESTART_TARGET_SECONDS = 10.0


class MemoryBenchmark:
    """Runs the four steps of the znode memory benchmark, each of which builds on the previous one."""

    def __init__(
        self, cluster: QuorateCluster, generator: ZkLoadGenerator, report: Report, parents: int, children: int
    ) -> None:
        self.cluster = cluster
        self.generator = generator
        self.parents = parents
        self.children = children
        self.nodes = range(len(cluster.endpoints))
        self.report = report

    def count_znodes(self, node: int) -> int:
        return int(self.cluster.status(node)["groups"][0]["store"]["znodes"])

    def leader(self) -> str:
        return next(endpoint for endpoint, mode in self.cluster.modes().items() if mode in ("leader", "standalone"))

    def measure_idle(self) -> list[float]:
        """Report and return the resident memory of each idle node, in MiB (step 1)."""
        time.sleep(SETTLE_SECONDS)
        resident = [memory_mib(self.cluster.process_id(node)) for node in self.nodes]
        for node in self.nodes:
            self.report.add(Metric(node, "idle, resident", resident[node], "MiB", IDLE_TARGET_MIB))
        return resident

    def load_tree(self, idle_mib: list[float]) -> None:
        """Create the tree, and report the memory that it takes (step 2)."""
        before = self.count_znodes(0)
        load = self.generator.run(
            [self.leader()],
            op="tree",
            connections=4,
            window=64,
            size=VALUE_BYTES,
            prefix="/tree",
            parents=self.parents,
            children=self.children,
        )
        self.check_load(load)
        print(f"        loaded {load.ops:,} children in {load.seconds:.1f} s, {load.ops_per_second:,.0f}/s")
        self.wait_until_applied(before + self.parents * (self.children + 1) + 1)
        time.sleep(SETTLE_SECONDS)
        for node in self.nodes:
            process_id = self.cluster.process_id(node)
            resident = memory_mib(process_id)
            overhead_bytes = (resident - idle_mib[node]) * MIB / self.count_znodes(node) - VALUE_BYTES
            self.report.add(Metric(node, f"{self.count_znodes(node):,} znodes, resident", resident, "MiB"))
            self.report.add(Metric(node, "overhead per znode", overhead_bytes, "bytes", ZNODE_TARGET_BYTES))
            self.report.add(Metric(node, "peak while loading, resident", memory_mib(process_id, "VmHWM"), "MiB"))
            stall_ms = float(self.cluster.status(node)["event_loop_max_stall_ms"])
            self.report.add(Metric(node, "longest loop stall while loading", stall_ms, "ms"))

    def wait_until_applied(self, znodes: int) -> None:
        """Wait until every node has `znodes` znodes. Followers apply entries slightly after the leader responds."""
        deadline = time.monotonic() + 10
        while any(self.count_znodes(node) < znodes for node in self.nodes):
            if time.monotonic() > deadline:
                counts = [self.count_znodes(node) for node in self.nodes]
                raise BenchmarkError(f"expected {znodes} znodes on every node, found {counts}")
            time.sleep(0.1)

    def check_load(self, load: ZkLoadResult) -> None:
        if load.failures():
            raise BenchmarkError(f"{load.operation}: {load.failures()}")

    @contextlib.contextmanager
    def background_writes(self, label: str) -> Iterator[None]:
        """Run a setData load on 16 connections during the block, then print its latencies.

        The record of each node's longest stall is reset at the start.
        """
        for node in self.nodes:
            self.cluster.admin_request(node, "POST", "/reset-max-stall")
        process = self.generator.start(
            [self.leader()],
            op="setData",
            connections=16,
            window=4,
            seconds=2 * SNAPSHOT_TIMEOUT_SECONDS,
            size=VALUE_BYTES,
            prefix="/tree",
        )
        try:
            time.sleep(SETTLE_SECONDS)
            if process.poll() is not None:
                raise BenchmarkError(f"the load ended early: {self.generator.finish(process)}")
            yield
        finally:
            process.send_signal(signal.SIGTERM)
        load = self.generator.finish(process)
        self.check_load(load)
        print(
            f"        setData {label}: {load.ops_per_second:,.0f}/s, p50 {load.p50_us / 1000:.1f} ms,"
            f" p99 {load.p99_us / 1000:.1f} ms, p99.9 {load.p99_9_us / 1000:.1f} ms, max {load.max_us / 1000:.1f} ms"
        )

    def measure_snapshot(self) -> None:
        """Compare stalls and write latencies with and without a snapshot in progress (step 3)."""
        self.wait_for_snapshots()
        with self.background_writes("without a snapshot"):
            time.sleep(BASELINE_LOAD_SECONDS)
            stalls_ms = [float(self.cluster.status(node)["event_loop_max_stall_ms"]) for node in self.nodes]
        for node in self.nodes:
            self.report.add(Metric(node, "longest loop stall under writes", stalls_ms[node], "ms"))
        with self.background_writes("during a snapshot"):
            started = time.monotonic()
            applied_indexes = []
            for node in self.nodes:
                applied_indexes.append(int(self.cluster.status(node)["groups"][0]["applied_index"]))
                self.cluster.admin_request(node, "POST", "/snapshot")
            self.wait_for_snapshots(applied_indexes)
            elapsed_s = time.monotonic() - started
            stalls_ms = [float(self.cluster.status(node)["event_loop_max_stall_ms"]) for node in self.nodes]
        for node in self.nodes:
            size_mib = int(self.cluster.status(node)["groups"][0]["snapshot_bytes"]) / MIB
            peak_mib = memory_mib(self.cluster.process_id(node), "VmHWM")
            self.report.add(Metric(node, "snapshot duration", elapsed_s, "s"))
            self.report.add(Metric(node, "snapshot size", size_mib, "MiB"))
            self.report.add(
                Metric(
                    node, "longest loop stall during a snapshot, under writes", stalls_ms[node], "ms", STALL_TARGET_MS
                )
            )
            self.report.add(Metric(node, "peak so far, resident", peak_mib, "MiB"))

    def wait_for_snapshots(self, min_indexes: list[int] | None = None) -> None:
        """Wait until each node's snapshot reaches its index in `min_indexes`, or by default until snapshots stop."""
        deadline = time.monotonic() + SNAPSHOT_TIMEOUT_SECONDS
        previous: list[int] = []
        while time.monotonic() < deadline:
            indexes = [int(self.cluster.status(node)["groups"][0]["snapshot_index"]) for node in self.nodes]
            if min_indexes is None and indexes == previous:
                return
            if min_indexes is not None and all(
                index >= min_index for index, min_index in zip(indexes, min_indexes, strict=True)
            ):
                return
            previous = indexes
            time.sleep(5.0 if min_indexes is None else 0.25)
        raise BenchmarkError(f"no snapshot within {SNAPSHOT_TIMEOUT_SECONDS:g} s")

    def measure_restart(self) -> None:
        """Kill and restart all nodes, and report the recovery time and memory (step 4)."""
        before = [self.count_znodes(node) for node in self.nodes]
        group = self.cluster.status(0)["groups"][0]
        entries_to_replay = int(group["applied_index"]) - int(group["snapshot_index"])
        self.cluster.kill()
        started = time.monotonic()
        self.cluster.start()
        load = self.generator.run([self.leader()], op="getData", count=1, prefix="/tree")
        elapsed_s = time.monotonic() - started
        self.check_load(load)
        print(f"        restarted from a snapshot and {entries_to_replay:,} entries after it")
        self.wait_until_applied(min(before))
        for node in self.nodes:
            process_id = self.cluster.process_id(node)
            self.report.add(
                Metric(node, "time from start to the first client response", elapsed_s, "s", RESTART_TARGET_SECONDS)
            )
            self.report.add(Metric(node, "after the restart, resident", memory_mib(process_id), "MiB"))
            self.report.add(Metric(node, "peak of the restart, resident", memory_mib(process_id, "VmHWM"), "MiB"))
            if self.count_znodes(node) != before[node]:
                raise BenchmarkError(f"node {node} had {before[node]} znodes and has {self.count_znodes(node)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--service", choices=("zookeeper", "etcd"), default="zookeeper")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--parents", type=int, default=1000)
    parser.add_argument("--children", type=int, default=1000, help="children per parent")
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys, with --service etcd")
    parser.add_argument(
        "--data", type=Path, help="parent of the data directory, to choose the disk (default: temporary)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all results to this file")
    arguments = parser.parse_args()
    report = Report()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-memory-", dir=arguments.data)))
        if arguments.service == "etcd":
            directories = [directory / name for name in ("many", "few")]
            for data_dir in directories:
                data_dir.mkdir()
            large_cluster, small_cluster = (
                stack.enter_context(QuorateCluster(data_dir, arguments.nodes, service="etcd", get_mode=etcd_mode))
                for data_dir in directories
            )
            etcd_memory.measure(large_cluster, small_cluster, report, arguments.keys, directory)
        else:
            cluster = stack.enter_context(QuorateCluster(directory, arguments.nodes))
            bench = MemoryBenchmark(cluster, ZkLoadGenerator(directory), report, arguments.parents, arguments.children)
            bench.load_tree(bench.measure_idle())
            bench.measure_snapshot()
            bench.measure_restart()
    if arguments.json is not None:
        arguments.json.write_bytes(msgspec.json.format(msgspec.json.encode(report.metrics)))


if __name__ == "__main__":
    with exit_on_error():
        main()
