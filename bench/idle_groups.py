"""Measures the CPU time and resident memory of real node processes that host many idle etcd groups.

    python bench/idle_groups.py [--groups 256] [--seconds 20] [--protocol raft]

The memory per group is the difference to a cluster with one group. The exit status is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any, NamedTuple

from harness.cluster import ADMIN_PORT_OFFSET, BenchmarkError, QuorateNodes, cpu_seconds, exit_on_error
from harness.etcd_cluster import etcd_mode

MAX_CPU_FRACTION = 0.1
MAX_BYTES_PER_GROUP = 1 << 20
SLEEP_TIMEOUT_S = 120.0
NODE_PROGRAM = Path(__file__).parent / "harness" / "many_groups_node.py"


class Usage(NamedTuple):
    """The highest CPU use, as a fraction of one core, and the highest resident memory among a cluster's nodes."""

    cpu_fraction: float
    resident_bytes: int


def get_groups(endpoint: str) -> list[dict[str, Any]]:
    host, _, port = endpoint.rpartition(":")
    with urllib.request.urlopen(f"http://{host}:{int(port) + ADMIN_PORT_OFFSET}/status", timeout=30) as response:
        groups: list[dict[str, Any]] = json.load(response)["groups"]
    return groups


def wait_until_asleep(cluster: QuorateNodes, groups: int) -> None:
    """Wait until each node hosts `groups` groups besides the cluster group, and all of them sleep."""
    deadline_s = time.monotonic() + SLEEP_TIMEOUT_S
    while True:
        asleep = [sum(group["asleep"] for group in get_groups(endpoint)) for endpoint in cluster.endpoints]
        if min(asleep) == groups + 1:
            return
        if time.monotonic() > deadline_s:
            raise BenchmarkError(f"after {SLEEP_TIMEOUT_S:g} s, only {asleep} of {groups + 1} groups sleep")
        time.sleep(2)


def resident_bytes(process_id: int) -> int:
    return int(Path(f"/proc/{process_id}/status").read_text().partition("VmRSS:")[2].split()[0]) << 10


def measure(groups: int, protocol: str, seconds: float) -> Usage:
    with tempfile.TemporaryDirectory(prefix="bench-idle-") as directory:
        cluster = QuorateNodes(Path(directory), 3, "etcd", etcd_mode)
        cluster.program = [str(NODE_PROGRAM), str(groups), protocol]
        with cluster:
            wait_until_asleep(cluster, groups)
            process_ids = [process.pid for process in cluster.processes]
            before_s = [*map(cpu_seconds, process_ids)]
            time.sleep(seconds)
            used_s = [cpu_seconds(pid) - start_s for pid, start_s in zip(process_ids, before_s, strict=True)]
            usage = Usage(max(used_s) / seconds, max(map(resident_bytes, process_ids)))
    print(f"{groups:>5} groups: {usage.cpu_fraction:.1%} of a core, {usage.resident_bytes >> 20} MiB", flush=True)
    return usage


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, default=256, help="number of idle groups, at least 2 (default 256)")
    parser.add_argument("--seconds", type=float, default=20, help="length of each measurement (default 20)")
    parser.add_argument("--protocol", choices=("raft", "paxos", "zab"), default="raft")
    arguments = parser.parse_args()
    if arguments.groups < 2:
        parser.error("--groups must be at least 2")
    baseline = measure(1, arguments.protocol, arguments.seconds)
    usage = measure(arguments.groups, arguments.protocol, arguments.seconds)
    bytes_per_group = (usage.resident_bytes - baseline.resident_bytes) // (arguments.groups - 1)
    is_met = usage.cpu_fraction <= MAX_CPU_FRACTION and bytes_per_group <= MAX_BYTES_PER_GROUP
    print(
        f"{bytes_per_group >> 10} KiB per group; the targets of {MAX_CPU_FRACTION:.0%} of a core and "
        f"{MAX_BYTES_PER_GROUP >> 10} KiB per group are {'met' if is_met else 'MISSED'}"
    )
    sys.exit(0 if is_met else 1)


if __name__ == "__main__":
    with exit_on_error():
        main()
