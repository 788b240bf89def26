"""Compares the throughput and latency of ZooKeeper 3.8 and Quorate under the same load on this machine.

Each cluster has three nodes on loopback and syncs before it acknowledges. Values are 100 bytes. The load generator is
`zkload.c`. Its own CPU use is printed, because on a small machine it competes with the servers. Each operation first
runs under the heaviest load without being measured, to warm up ZooKeeper's JIT compiler.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from harness.cluster import (
    BenchmarkError,
    Cluster,
    QuorateCluster,
    ZkLoadGenerator,
    ZkLoadResult,
    ZooKeeperCluster,
    exit_on_error,
)

VALUE_BYTES = 100
OPERATIONS = ("setData", "getData", "create")
LOADS = ((1, 1), (16, 1), (64, 1), (64, 8))
"""Pairs of the number of connections and the requests in flight per connection."""
HEAVIEST_LOAD = LOADS[-1]
CASE_WARMUP_SECONDS = 1.0
MIN_RATIOS = {("setData", 64, 8): 3.0, ("getData", 64, 8): 2.0, ("setData", 1, 1): 1.0, ("getData", 1, 1): 1.0}
"""Targets for the ratio of Quorate's throughput to ZooKeeper's, with requests sent to the leader."""


@dataclass(frozen=True)
class Case:
    """One ZooKeeper benchmark case: an operation, a number of connections and a window size."""

    operation: str
    connections: int
    window: int

    def __str__(self) -> str:
        return f"{self.operation}-{self.connections}x{self.window}"


def select_cases(only: str | None, quick: bool) -> list[Case]:
    """Return the cases that match a comma-separated word in `only`, those with targets if `quick`, or all cases."""
    cases = [Case(operation, *load) for operation in OPERATIONS for load in LOADS]
    if only is not None:
        cases = [case for case in cases if any(word in str(case) for word in only.split(","))]
    elif quick:
        cases = [case for case in cases if (case.operation, case.connections, case.window) in MIN_RATIOS]
    if not cases:
        raise BenchmarkError(f"--only {only}: no such case; cases are named like setData-64x8")
    return cases


def find_endpoint(cluster: Cluster, target: str) -> str:
    """Return a node that currently has the given role. Call this before each case, because leaders can change."""
    roles = {"leader", "standalone"} if target == "leader" else {"follower"}
    for endpoint, mode in cluster.modes().items():
        if mode in roles:
            return endpoint
    raise BenchmarkError(f"{cluster.name} has no {target}")


def run_case(
    cluster: Cluster, generator: ZkLoadGenerator, case: Case, target: str, acl: str, **times: float
) -> ZkLoadResult:
    return generator.run(
        [find_endpoint(cluster, target)],
        op=case.operation,
        connections=case.connections,
        window=case.window,
        size=VALUE_BYTES,
        acl=acl,
        prefix=f"/zkload-{case}{'-warm-up' if 'warmup' not in times else ''}",
        **times,
    )


def measure(
    cluster: Cluster,
    generator: ZkLoadGenerator,
    cases: Sequence[Case],
    target: str,
    acl: str,
    seconds: float,
    warmup_seconds: float,
) -> dict[Case, ZkLoadResult]:
    """Warm up each operation under the heaviest load, then run its cases with one second of warm-up each.

    Dirty pages are flushed before each case, so that it does not pay for the writes of earlier cases.
    """
    results = {}
    for operation in dict.fromkeys(case.operation for case in cases):
        run_case(cluster, generator, Case(operation, *HEAVIEST_LOAD), target, acl, seconds=warmup_seconds)
        for case in [case for case in cases if case.operation == operation]:
            os.sync()
            load = run_case(cluster, generator, case, target, acl, seconds=seconds, warmup=CASE_WARMUP_SECONDS)
            print(f"{cluster.name:>9}  {case!s:<14} {format_result(load)}", flush=True)
            results[case] = load
    return results


def format_result(load: ZkLoadResult) -> str:
    text = f"{load.ops_per_second:>9,.0f}/s  p50 {load.p50_us:>7,.0f} µs  p99 {load.p99_us:>8,.0f} µs"
    text += f"  generator {load.cpu_share:>4.0%}"
    return f"{text}  FAILURES: {load.failures()}" if load.failures() else text


def format_verdict(ratio: float, min_ratio: float) -> str:
    if math.isnan(ratio):
        return "unknown"
    return "met" if ratio >= min_ratio else "MISSED"


def format_table(zookeeper: dict[Case, ZkLoadResult], quorate: dict[Case, ZkLoadResult], target: str) -> str:
    """Format the comparison table, with a verdict for each case that has a target."""
    lines = [
        f"against the {target}; {VALUE_BYTES}-byte values; latencies in µs; generator: its share of one core",
        "",
        "                       ZooKeeper 3.8              Quorate                             generator",
        "operation  load      ops/s    p50      p99     ops/s    p50      p99   ratio  target    zk    quorate",
    ]
    for case, quorate_result in quorate.items():
        zookeeper_result = zookeeper[case]
        # If ZooKeeper completed no requests, the measurement failed and must not count as meeting a target.
        ratio = (
            quorate_result.ops_per_second / zookeeper_result.ops_per_second
            if zookeeper_result.ops_per_second
            else float("nan")
        )
        min_ratio = MIN_RATIOS.get((case.operation, case.connections, case.window)) if target == "leader" else None
        verdict = "" if min_ratio is None else f"{min_ratio:g} {format_verdict(ratio, min_ratio)}"
        lines.append(
            f"{case.operation:<9} {case.connections:>3}x{case.window}"
            f" {zookeeper_result.ops_per_second:>9,.0f} {zookeeper_result.p50_us:>6,.0f} "
            f"{zookeeper_result.p99_us:>8,.0f}"
            f" {quorate_result.ops_per_second:>9,.0f} {quorate_result.p50_us:>6,.0f} {quorate_result.p99_us:>8,.0f}"
            f" {ratio:>6.2f}x {verdict:<9} {zookeeper_result.cpu_share:>4.0%} {quorate_result.cpu_share:>6.0%}"
        )
    return "\n".join(lines)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5.0, help="length of each measurement (default 5)")
    parser.add_argument("--warmup", type=float, default=5.0, help="seconds of warm-up per operation (default 5)")
    parser.add_argument("--only", metavar="WORDS", help="cases whose name contains a word: setData,getData-64x8")
    parser.add_argument("--quick", action="store_true", help="only the cases that have a target")
    parser.add_argument("--target", choices=("leader", "follower"), default="leader", help="node to load")
    parser.add_argument(
        "--acl", choices=("open", "digest"), default="open", help="digest: only the authenticated clients have access"
    )
    parser.add_argument("--nodes", type=int, default=3, help="nodes per cluster (default 3)")
    parser.add_argument(
        "--data", type=Path, help="parent of the data directories, to choose the disk (default: temporary)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all results to this file")
    skip_group = parser.add_mutually_exclusive_group()
    skip_group.add_argument("--skip-zookeeper", action="store_true", help="only Quorate")
    skip_group.add_argument("--skip-quorate", action="store_true", help="only ZooKeeper")
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    cases = select_cases(arguments.only, arguments.quick)
    builders: list[Callable[[Path, int], Cluster]] = []
    if not arguments.skip_zookeeper:
        builders.append(ZooKeeperCluster)
    if not arguments.skip_quorate:
        builders.append(QuorateCluster)
    results: dict[str, dict[Case, ZkLoadResult]] = {}
    with contextlib.ExitStack() as stack:
        directory = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-zookeeper-", dir=arguments.data))
        )
        generator = ZkLoadGenerator(directory)
        for build in builders:
            with build(directory, arguments.nodes) as cluster:
                results[cluster.name] = measure(
                    cluster, generator, cases, arguments.target, arguments.acl, arguments.seconds, arguments.warmup
                )
    if len(results) == 2:
        print(f"\n{format_table(results['ZooKeeper'], results['Quorate'], arguments.target)}")
    if arguments.json is not None:
        json_results = {name: {str(case): load for case, load in loads.items()} for name, loads in results.items()}
        arguments.json.write_bytes(msgspec.json.format(msgspec.json.encode(json_results)))
    failures = [load.failures() for loads in results.values() for load in loads.values() if load.failures()]
    if failures:
        raise BenchmarkError("requests failed, so these results are invalid: " + "; ".join(failures))


if __name__ == "__main__":
    with exit_on_error():
        main()
