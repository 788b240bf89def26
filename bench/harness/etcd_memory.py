"""Measures the memory use and throughput of the etcd service with a million keys.

Run it with `python bench/memory.py --service etcd`. It has three steps:

1. Load the keys. Measure each node's resident memory and the overhead per key.
2. Write every key again, which leaves two versions of each, and compact the history. Measure how much memory is freed,
   and how much another round of writes takes.
3. Compare throughput with a second cluster of 10,000 keys, using h2load for puts and linearizable ranges (8x32, eight
   keys). The clusters alternate over several rounds, because the machine's speed varies from minute to minute, and the
   median of the per-round ratios is reported.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.cluster import BenchmarkError, QuorateCluster
from harness.etcd_cluster import COMPACT, PUT, RANGE, UnaryClient, get_status, translate_rpc_errors
from harness.raw_http2 import RawGrpcConnection
from harness.report import MIB, Metric, Report, memory_mib
from loadgen import h2load
from quorate.net.wire.etcd import etcd_pb2 as pb

VALUE_BYTES = 100
FEW_KEYS = 10_000
MAX_IN_FLIGHT = 512
"""The maximum number of unacknowledged puts while loading."""
PUT_BATCH_SIZE = 64
LOAD_SECONDS, WARMUP_SECONDS = 3, 1
ROUNDS = 5
SETTLE_SECONDS = 2.0
WAIT_TIMEOUT_S = 120.0
SHAPE = h2load.Concurrency(8, 32)

KEY_TARGET_BYTES = 600.0
MIN_RATIO = 0.8
"""The target ratio of the throughput with all keys to the throughput with `FEW_KEYS` keys."""


def make_key(number: int) -> bytes:
    return b"/bench/%09d" % number


def put_keys(endpoint: str, keys: int, value: bytes) -> None:
    """Put `keys` keys once each, and wait for all responses."""
    header = get_status(endpoint).header
    # Every response header starts with these bytes, so responses can be counted without decoding them.
    marker = pb.ResponseHeader(cluster_id=header.cluster_id, member_id=header.member_id).SerializeToString()
    connection = RawGrpcConnection(endpoint, PUT)
    responses = 0
    for start in range(0, keys, PUT_BATCH_SIZE):
        numbers = range(start, min(start + PUT_BATCH_SIZE, keys))
        connection.request(*(pb.PutRequest(key=make_key(i), value=value).SerializeToString() for i in numbers))
        while numbers.stop - responses > MAX_IN_FLIGHT:
            responses += connection.count_markers(marker)
    while responses < keys:
        responses += connection.count_markers(marker)
    connection.socket.close()


class LoadedCluster:
    """Loads a cluster with a given number of etcd keys, and measures its memory and throughput."""

    def __init__(self, cluster: QuorateCluster, report: Report, keys: int, directory: Path) -> None:
        self._cluster = cluster
        self._report = report
        self._keys = keys
        self._directory = directory
        self._nodes = range(len(cluster.endpoints))
        self._idle_mib: list[float] = []

    def leader(self) -> str:
        return next(endpoint for endpoint, mode in self._cluster.modes().items() if mode == "leader")

    def put_all(self, fill: bytes) -> None:
        """Put every key once."""
        started = time.monotonic()
        put_keys(self.leader(), self._keys, fill * VALUE_BYTES)
        seconds = time.monotonic() - started
        print(f"        {self._keys:,} puts by one connection in {seconds:.1f} s, {self._keys / seconds:,.0f}/s")
        self.settle()

    def group_status(self, node: int) -> dict[str, Any]:
        """Return the etcd group's section of a node's status document."""
        group: dict[str, Any] = self._cluster.status(node)["groups"][0]
        return group

    def settle(self) -> None:
        """Wait until all nodes have reached the leader's revision and no snapshot has completed for a while."""
        leader_revision = get_status(self.leader()).header.revision
        self.wait_until(
            lambda: all(
                get_status(endpoint).header.revision >= leader_revision for endpoint in self._cluster.endpoints
            ),
            "every node has reached the leader's revision",
        )
        snapshots: list[int] = []

        def snapshots_unchanged() -> bool:
            before = snapshots.copy()
            snapshots[:] = [int(self.group_status(node)["snapshot_index"]) for node in self._nodes]
            return snapshots == before

        self.wait_until(snapshots_unchanged, "snapshots have finished", SETTLE_SECONDS)

    def wait_until(self, condition: Callable[[], bool], label: str, interval_s: float = 0.1) -> None:
        """Poll until `condition` is true. Raise `BenchmarkError` on timeout."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline:
                raise BenchmarkError(f"timed out after {WAIT_TIMEOUT_S:g} s waiting until {label}")
            time.sleep(interval_s)

    def resident_mib(self) -> list[float]:
        return [memory_mib(self._cluster.process_id(node)) for node in self._nodes]

    def measure_throughput(self) -> dict[str, float]:
        """Return the requests per second for puts and ranges, by gRPC method."""
        sample_keys = [make_key(i * (self._keys // SHAPE.connections)) for i in range(SHAPE.connections)]
        bodies = {
            PUT: [pb.PutRequest(key=name, value=b"x" * VALUE_BYTES).SerializeToString() for name in sample_keys],
            RANGE: [pb.RangeRequest(key=name).SerializeToString() for name in sample_keys],
        }
        rates = {}
        for path, messages in bodies.items():
            load = h2load.run(self.leader(), path, messages, SHAPE, LOAD_SECONDS, WARMUP_SECONDS, self._directory)
            rates[path] = load.per_second
            print(f"        {path} with {self._keys:,} keys: {load.per_second:,.0f}/s", flush=True)
        return rates

    def report_memory(self, label: str, versions: int) -> None:
        """Report each node's current resident memory and its overhead per key."""
        for node, resident in enumerate(self.resident_mib()):
            overhead_bytes = (resident - self._idle_mib[node]) * MIB / self._keys - versions * (
                len(make_key(0)) + VALUE_BYTES
            )
            target = KEY_TARGET_BYTES if versions == 1 else None
            self._report.add(Metric(node, f"{label}, resident", resident, "MiB"))
            self._report.add(Metric(node, f"{label}: overhead per key", overhead_bytes, "bytes", target))

    def compact(self) -> None:
        with translate_rpc_errors(), UnaryClient(self.leader()) as calls:
            revision = get_status(self.leader()).header.revision
            calls.call(COMPACT, pb.CompactionRequest(revision=revision, physical=True), pb.CompactionResponse)

        def is_compacted() -> bool:
            stores = [self.group_status(node)["store"] for node in self._nodes]
            return all(store["versions"] == store["keys"] for store in stores)

        self.wait_until(is_compacted, "compaction has removed all but one version of each key")
        self.settle()

    def load(self) -> None:
        time.sleep(SETTLE_SECONDS)
        self._idle_mib = self.resident_mib()
        self.put_all(b"a")


def compare_throughput(large: LoadedCluster, small: LoadedCluster) -> None:
    ratios: dict[str, list[float]] = {PUT: [], RANGE: []}
    for number in range(ROUNDS):
        # Alternate which cluster runs first.
        if number % 2:
            large_rates, small_rates = large.measure_throughput(), small.measure_throughput()
        else:
            small_rates, large_rates = small.measure_throughput(), large.measure_throughput()
        for path, path_ratios in ratios.items():
            path_ratios.append(large_rates[path] / small_rates[path])
    for path, path_ratios in ratios.items():
        ratio = statistics.median(path_ratios)
        verdict = "met" if ratio >= MIN_RATIO else "MISSED"
        print(
            f"        {path}: {ratio:.2f}x of that with few keys ({min(path_ratios):.2f} to {max(path_ratios):.2f})"
            f"  target >= {MIN_RATIO:g}: {verdict}"
        )


def measure(
    large_cluster: QuorateCluster, small_cluster: QuorateCluster, report: Report, keys: int, directory: Path
) -> None:
    with translate_rpc_errors():
        large = LoadedCluster(large_cluster, report, keys, directory)
        large.load()
        large.report_memory(f"{keys:,} keys of one version", 1)
        large.compact()
        large.put_all(b"b")
        large.report_memory("two versions of each", 2)
        large.compact()
        large.report_memory("compacted", 1)
        large.put_all(b"c")
        large.report_memory("two versions of each again", 2)
        large.compact()
        small = LoadedCluster(small_cluster, report, min(FEW_KEYS, keys), directory)
        small.load()
        compare_throughput(large, small)
