"""Measures how three Quorate nodes behave under a lasting etcd load, over several snapshots and compactions.

    python bench/endurance.py writes --keys 100000   # bytes written to disk per client byte, and the slowest restart
    python bench/endurance.py mixed                  # 30 minutes of mixed load, during which one node loses its disk
    python bench/endurance.py queue                  # 15 minutes of jobs, then a backlog that fills the quota

The first two use many keys of 1 KiB and a raised quota. The queue has the default quota of the Helm chart.

Exit code: 0 if all targets are met, 1 if one is not.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Awaitable
from contextlib import ExitStack
from pathlib import Path

from harness.cluster import BenchmarkError, QuorateNodes, exit_on_error
from harness.etcd_cluster import COMPACT, UnaryClient, etcd_mode, get_status, translate_rpc_errors
from harness.report import MIB, Metric, Report, memory_mib, written_bytes
from loadgen.etcdload import KEY_BYTES, VALUE_BYTES, EtcdLoadGenerator
from loadgen.queueload import QueueLoad
from production import QUOTA_SETTINGS
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.storage.wal.log import DEFAULT_SEGMENT_BYTES

MAX_WRITTEN_PER_CLIENT_BYTE = 4.0
SNAPSHOT_CYCLES = 2
POLL_S = 0.2
REVISIONS_PER_COMPACTION = 50_000
"""At full speed, the history must be compacted every few seconds, or it would soon be larger than the data."""
MIXED_LOADS: dict[str, dict[str, object]] = {
    "txn": {"op": "txn", "rate": 1_500, "connections": 8, "streams": 32, "watchers": 3},
    "put": {"op": "put", "rate": 500, "connections": 50, "streams": 4},
    "get": {"op": "get", "rate": 1_000, "connections": 8, "streams": 32},
    "list": {"op": "list", "rate": 5, "connections": 2},
}
COMPACTION_INTERVAL_S = 300
MAX_MEMORY_GROWTH = 1.1
"""The peak memory in the last compaction interval, relative to that in the interval before it."""
CHART_QUOTA_MIB = 256
"""The default quota with the chart's memory limit of 4 GiB."""
MIN_QUOTAS_OF_HISTORY = 5


class LargeCluster:
    """A filled cluster, with a load generator and a report."""

    def __init__(self, nodes: QuorateNodes, generator: EtcdLoadGenerator) -> None:
        self.nodes = nodes
        self.generator = generator
        self.report = Report()
        self.leader = next(endpoint for endpoint, mode in nodes.modes().items() if mode == "leader")
        self._loads = ExitStack()

    def start_load(self, seconds: float, **options: object) -> subprocess.Popen[str]:
        load = self.generator.start(self.leader, seconds=seconds, **options)
        self._loads.callback(load.terminate)
        return load

    def stop_loads(self) -> None:
        self._loads.close()

    def revision(self) -> int:
        return get_status(self.leader).header.revision

    def compact(self, revision: int) -> None:
        with UnaryClient(self.leader) as calls:
            calls.call(COMPACT, pb.CompactionRequest(revision=revision), pb.CompactionResponse)

    def newest_snapshot(self, node: int) -> str:
        return max((path.name for path in self.nodes.data_dir(node).glob("snapshots/*-etcd.snapshot")), default="")

    def wal_mib(self, node: int) -> float:
        return DEFAULT_SEGMENT_BYTES / MIB * len([*self.nodes.data_dir(node).glob("log/*.segment")])

    def print_stalls(self) -> None:
        """Print the log lines about stalls and about the leader changes of any group, which explain a missed target."""
        logs = [self.nodes.data_dir(node).with_name("node.log").read_text() for node in range(3)]
        print(
            *sorted(re.findall(r"(?m)^.*(?:stalled|WAL fsync|leadership|node is leader).*$", "".join(logs))), sep="\n"
        )

    def memory_mib(self, node: int) -> float:
        return memory_mib(self.nodes.processes[node].pid, "RssAnon")


def measure_writes(cluster: LargeCluster) -> None:
    """Update keys at full speed until every node has completed the cycles, then restart during the next snapshot."""
    nodes, report = cluster.nodes, cluster.report
    load = cluster.start_load(86_400, op="put", connections=8, streams=32)
    snapshots = [cluster.newest_snapshot(node) for node in range(3)]
    samples: list[list[tuple[int, int]]] = [[], [], []]
    """For each node, the revision and the bytes written at the end of each snapshot."""
    compacted_revision, max_wal_mib = 0, [0.0] * 3
    while min(map(len, samples)) <= SNAPSHOT_CYCLES or not any(nodes.data_dir(0).glob("snapshots/*-etcd.*.partial")):
        time.sleep(POLL_S)
        revision = cluster.revision()
        if revision > compacted_revision + REVISIONS_PER_COMPACTION:
            cluster.compact(compacted_revision := revision)
        for node in range(3):
            max_wal_mib[node] = max(max_wal_mib[node], cluster.wal_mib(node))
            if snapshots[node] != (newest := cluster.newest_snapshot(node)):
                snapshots[node] = newest
                samples[node].append((revision, written_bytes(nodes.processes[node].pid)))
    load.terminate()
    time.sleep(POLL_S / 10)
    peaks_mib = [memory_mib(process.pid, "VmHWM") for process in nodes.processes]
    nodes.processes[0].kill()
    print(cluster.generator.finish(load))
    for node, ((first_revision, first_bytes), *_, (last_revision, last_bytes)) in enumerate(samples):
        ratio = (last_bytes - first_bytes) / ((last_revision - first_revision) * (KEY_BYTES + VALUE_BYTES))
        report.add(Metric(node, "bytes written per client byte", ratio, "", MAX_WRITTEN_PER_CLIENT_BYTE))
        report.add(Metric(node, "largest WAL", max_wal_mib[node], "MiB"))
        report.add(Metric(node, "peak memory", peaks_mib[node], "MiB"))
    start_s = time.monotonic()
    nodes.start_node(0)
    nodes.modes()
    report.add(Metric(0, "restart with the longest log", time.monotonic() - start_s, "s"))
    report.add(Metric(0, "peak memory of that restart", memory_mib(nodes.processes[0].pid, "VmHWM"), "MiB"))


def measure_mixed_load(cluster: LargeCluster, minutes: float) -> None:
    """Run the mixed load, compact as Kubernetes does, and wipe a follower after a third of the time."""
    nodes, report = cluster.nodes, cluster.report
    leader = nodes.endpoints.index(cluster.leader)
    victim, first_term = (leader + 1) % 3, get_status(cluster.leader).raftTerm
    loads = {name: cluster.start_load(60 * minutes, **options) for name, options in MIXED_LOADS.items()}
    start_s, wiped_s, caught_up_s = time.monotonic(), 0.0, 0.0
    previous_revision, peaks_mib = cluster.revision(), [0.0]
    while (elapsed_s := time.monotonic() - start_s) < 60 * minutes - 1:
        time.sleep(1)
        peaks_mib[-1] = max(peaks_mib[-1], cluster.memory_mib(leader))
        if elapsed_s > COMPACTION_INTERVAL_S * len(peaks_mib):
            print(f"{elapsed_s / 60:.0f} min: the leader's memory peaked at {peaks_mib[-1]:,.0f} MiB", flush=True)
            cluster.compact(previous_revision)
            previous_revision = cluster.revision()
            peaks_mib.append(0.0)
        if not wiped_s and elapsed_s > 20 * minutes:
            nodes.processes[victim].kill()
            nodes.processes[victim].wait()
            shutil.rmtree(nodes.data_dir(victim))
            nodes.start_node(victim)
            wiped_s = elapsed_s
        elif wiped_s and not caught_up_s and etcd_mode(nodes.endpoints[victim]) is not None:
            caught_up_s = time.monotonic() - start_s
    for name, load in loads.items():
        result = cluster.generator.finish(load)
        print(f"{name}: {result}")
        report.add(Metric(leader, f"failed {name} requests", result.failed, "", 0))
        shortfall = 100 * (1 - result.per_second / float(str(MIXED_LOADS[name]["rate"])))
        report.add(Metric(leader, f"shortfall of the {name} rate", shortfall, "%", 5))
    report.add(Metric(leader, "elections", get_status(cluster.leader).raftTerm - first_term, "", 0))
    catch_up_s = caught_up_s - wiped_s if caught_up_s else float("inf")
    report.add(Metric(victim, "catch-up after losing the disk", catch_up_s, "s", 40 * minutes))
    if len(peaks_mib) > 3:
        growth = peaks_mib[-1] / peaks_mib[-2]
        report.add(
            Metric(leader, f"last memory peak ({peaks_mib[-1]:,.0f} MiB), relative", growth, "", MAX_MEMORY_GROWTH)
        )


def measure_queue(minutes: float, job_bytes: int, quota_bytes: int) -> Report:
    """Run a queue at full speed, then fill the quota and drain it. Any failed job or lock ends the benchmark."""
    settings, report = f"[limits]\nquota_bytes = {quota_bytes}\n", Report()
    with (
        tempfile.TemporaryDirectory(prefix="quorate-bench-") as name,
        QuorateNodes(Path(name), 3, "etcd", etcd_mode, lambda _: settings) as nodes,
    ):
        load, first_term = QueueLoad(nodes.endpoints, job_bytes), get_status(nodes.endpoints[0]).raftTerm
        peaks_mib = []
        for third in (1, 2, 3):
            peaks_mib.append(asyncio.run(_peak_memory_mib(nodes, load.run_steadily(20 * minutes))))
            peaks = ", ".join(f"{peak:,.0f}" for peak in peaks_mib[-1])
            print(f"{third * minutes / 3:g} min: {load.added_count:,} jobs; peak memory {peaks} MiB", flush=True)
        history_quotas = 2 * load.added_count * job_bytes / quota_bytes  # Adding and taking a job each write it.
        report.add(Metric(0, "jobs per second", load.added_count / (60 * minutes), ""))
        report.add(Metric(0, "history written", history_quotas, "quotas"))
        report.add(Metric(0, "shortfall of the history", max(0, MIN_QUOTAS_OF_HISTORY - history_quotas), "quotas", 0))
        for node in range(3):
            growth = 100 * peaks_mib[2][node] / peaks_mib[1][node]
            report.add(Metric(node, "last memory peak, relative", growth, "%", 100 * MAX_MEMORY_GROWTH))
        asyncio.run(load.fill())
        backlog, start_s = len(load.pending), time.monotonic()
        asyncio.run(load.drain())
        report.add(Metric(0, f"draining a full quota of {backlog:,} jobs", time.monotonic() - start_s, "s"))
        report.add(Metric(0, "elections", get_status(nodes.endpoints[0]).raftTerm - first_term, ""))
        for node, process in enumerate(nodes.processes):
            report.add(Metric(node, "peak memory", memory_mib(process.pid, "VmHWM"), "MiB"))
        print(f"no job failed, and none of {load.lock_count:,} locks")
    return report


async def _peak_memory_mib(nodes: QuorateNodes, work: Awaitable[None]) -> list[float]:
    """Run `work`, and return the peak memory of each node meanwhile."""
    task, samples = asyncio.ensure_future(work), []
    while not task.done():
        await asyncio.wait([task], timeout=POLL_S)
        samples.append([memory_mib(process.pid, "RssAnon") for process in nodes.processes])
    task.result()
    return [max(column) for column in zip(*samples, strict=True)]


def measure_large_cluster(options: argparse.Namespace) -> Report:
    with (
        tempfile.TemporaryDirectory(prefix="quorate-bench-") as name,
        QuorateNodes(Path(name), 3, "etcd", etcd_mode, lambda _: QUOTA_SETTINGS) as nodes,
        translate_rpc_errors(),
    ):
        cluster = LargeCluster(nodes, EtcdLoadGenerator(Path(name), options.keys))
        print("fill:", cluster.generator.run(cluster.leader, op="fill", connections=8, streams=32), flush=True)
        print(
            f"data: {options.keys * (KEY_BYTES + VALUE_BYTES) / MIB:,.0f} MiB; memory: {cluster.memory_mib(0):,.0f} MiB"
        )
        try:
            if options.load == "writes":
                measure_writes(cluster)
            else:
                measure_mixed_load(cluster, options.minutes or 30)
        finally:
            cluster.stop_loads()
            cluster.print_stalls()
    return cluster.report


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("load", choices=("writes", "mixed", "queue"))
    parser.add_argument("--keys", type=int, default=1_500_000, help="default 1500000")
    parser.add_argument("--minutes", type=float, help="length of the load (default 30 for mixed, 15 for queue)")
    parser.add_argument("--job-bytes", type=int, default=10_000, help="size of the queue's jobs (default 10000)")
    parser.add_argument("--quota-mib", type=int, default=CHART_QUOTA_MIB, help="the queue's quota (default 256)")
    options = parser.parse_args()
    if options.load == "queue":
        report = measure_queue(options.minutes or 15, options.job_bytes, options.quota_mib * MIB)
    else:
        report = measure_large_cluster(options)
    if any(metric.target is not None and metric.value > metric.target for metric in report.metrics):
        raise BenchmarkError("a target was missed")


if __name__ == "__main__":
    with exit_on_error():
        main()
