"""Compares the throughput of Raft, Multi-Paxos and ZAB under the same load on this machine.

Each protocol runs three nodes on loopback. All clusters of a service run at the same time and are loaded one after
another over several rounds, so changes in the machine's speed affect all of them. Each rate is shown with the median of
its per-round ratios to Raft.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

import etcd
import zookeeper
from harness.cluster import BenchmarkError, QuorateCluster, ZkLoadGenerator, exit_on_error, zookeeper_mode
from harness.etcd_cluster import etcd_mode

PROTOCOLS = ("raft", "paxos", "zab")
MIN_RATIO = 0.85
"""The target ratio of each other protocol's throughput to Raft's."""
WARMUP_SECONDS = 1
ETCD_CASES = ("put-100-1x1", "put-100-8x32", "range-100-8x32")
ZOOKEEPER_CASES = ("setData-1x1", "setData-64x8", "getData-64x8", "create-64x8")

Measurement = Callable[[QuorateCluster], float]
"""Runs a load once against a cluster and returns the requests per second."""


class ProtocolResult(msgspec.Struct, frozen=True):
    """The throughput of one protocol under one load. `ratio` is the median of its per-round ratios to Raft."""

    case: str
    protocol: str
    per_second: float
    ratio: float
    rounds: list[float]


def etcd_measurements(names: Sequence[str], seconds: int, directory: Path) -> Mapping[str, Measurement]:
    options = argparse.Namespace(keys=1, target="leader", seconds=seconds, warmup=WARMUP_SECONDS)
    measurements: dict[str, Measurement] = {}
    for case in etcd.select_cases(",".join(names), False):

        def measure(cluster: QuorateCluster, case: etcd.Case = case) -> float:
            # The h2load wrapper also measures latencies, which are not needed here.
            return etcd.run_case(cluster, case, options, directory).per_second

        measurements[f"etcd {case}"] = measure
    return measurements


def zookeeper_measurements(names: Sequence[str], seconds: int, directory: Path) -> Mapping[str, Measurement]:
    generator = ZkLoadGenerator(directory)
    rounds = iter(range(1 << 30))
    measurements: dict[str, Measurement] = {}
    for case in zookeeper.select_cases(",".join(names), False):

        def measure(cluster: QuorateCluster, case: zookeeper.Case = case) -> float:
            load = generator.run(
                [zookeeper.find_endpoint(cluster, "leader")],
                op=case.operation,
                connections=case.connections,
                window=case.window,
                size=zookeeper.VALUE_BYTES,
                prefix=f"/zkload-{next(rounds)}",
                seconds=seconds,
                warmup=WARMUP_SECONDS,
            )
            if load.failures():
                raise BenchmarkError(f"{cluster.name}, {case}: {load.failures()}")
            return load.ops_per_second

        measurements[f"zookeeper {case}"] = measure
    return measurements


def compare(
    clusters: Mapping[str, QuorateCluster], measurements: Mapping[str, Measurement], rounds: int
) -> list[ProtocolResult]:
    results = []
    for case, measure in measurements.items():
        by_protocol: dict[str, list[float]] = {protocol: [] for protocol in clusters}
        for number in range(rounds):
            # Rotate the order, so that no protocol always runs first.
            shift = number % len(clusters)
            order = [*clusters][shift:] + [*clusters][:shift]
            for protocol in order:
                by_protocol[protocol].append(measure(clusters[protocol]))
        raft_rates = by_protocol[PROTOCOLS[0]]
        for protocol, rates in by_protocol.items():
            ratio = statistics.median(rate / raft_rate for rate, raft_rate in zip(rates, raft_rates, strict=True))
            result = ProtocolResult(case, protocol, statistics.median(rates), ratio, rates)
            results.append(result)
            verdict = "" if protocol == PROTOCOLS[0] else f"  target >= {MIN_RATIO:g}: "
            verdict += "" if not verdict else "met" if ratio >= MIN_RATIO else "MISSED"
            print(f"{case:<24} {protocol:<6} {result.per_second:>9,.0f}/s  {ratio:>5.2f}x of Raft{verdict}", flush=True)
    return results


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=4, help="length of each measurement (default 4)")
    parser.add_argument("--rounds", type=int, default=5, help="runs per protocol and load (default 5)")
    parser.add_argument("--nodes", type=int, default=3, help="nodes per cluster (default 3)")
    parser.add_argument("--service", choices=("etcd", "zookeeper"), help="benchmark only this service (default: both)")
    parser.add_argument("--only", metavar="WORDS", help="cases whose name contains a word: put-100-8x32,getData")
    parser.add_argument(
        "--data", type=Path, help="parent of the data directories, to choose the disk (default: temporary)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all results to this file")
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    services = (
        ("etcd", ETCD_CASES, etcd_measurements, etcd_mode),
        ("zookeeper", ZOOKEEPER_CASES, zookeeper_measurements, zookeeper_mode),
    )
    results = []
    for service, cases, build, get_mode in services:
        words = [""] if arguments.only is None else arguments.only.split(",")
        names = [name for name in cases if any(word in name for word in words)]
        if not names or arguments.service not in (None, service):
            continue
        with contextlib.ExitStack() as stack:
            prefix = "bench-protocols-"
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=prefix, dir=arguments.data)))
            clusters = {}
            for protocol in PROTOCOLS:
                protocol_dir = directory / protocol
                protocol_dir.mkdir()
                cluster = QuorateCluster(protocol_dir, arguments.nodes, ("--protocol", protocol), service, get_mode)
                clusters[protocol] = stack.enter_context(cluster)
            results += compare(clusters, build(names, arguments.seconds, directory), arguments.rounds)
    if not results:
        raise BenchmarkError(
            f"--only {arguments.only}: no such case; they are {', '.join(ETCD_CASES + ZOOKEEPER_CASES)}"
        )
    if arguments.json is not None:
        arguments.json.write_bytes(msgspec.json.format(msgspec.json.encode(results)))


if __name__ == "__main__":
    with exit_on_error():
        main()
