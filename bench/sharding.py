"""Measures what sharding costs and how it divides the work, with real nodes on loopback.

    throughput   calls and transactions per second with 1, 4 and 16 shards on three nodes
    latency      one client's transactions over one and two shards, against those of an unsharded cluster
    nodes        CPU time per call and memory on the busiest of 3, 6 and 9 nodes, with one shard and with two per node

A machine with fewer cores than nodes cannot show throughput scaling. The `nodes` part therefore measures each node's
share of the work, which is what limits a cluster whose nodes have their own machines. A node's figures include its
worker processes. Like the Python client, the load generator sends each request to the leader of its shard.

Exit code: 0 if all ratios meet their targets, and 1 otherwise.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from bank import classes
from bank.cases import LatencyStats
from bank.raw_clients import Exchange, HttpClient, post, run_load
from harness.cluster import ADMIN_PORT_OFFSET, BenchmarkError, QuorateNodes, cpu_seconds, exit_on_error
from quorate.objects.protocol.slots import SLOT_COUNT, key_slot

ACCOUNTS = 10_000
STATEMENT_BYTES = 2_000
MAX_LATENCY_RATIO = 3.0
MAX_MEMORY_RATIO = 0.45
TARGET_CPU_RATIO = 0.5
LATENCY_ROUNDS = 10
"""The latency cases take turns, so that a change in the machine's speed affects them equally."""
SETTLE_S = 3.0
"""The leaders count as balanced once none has changed for this long."""

RequestBuilder = Callable[[int], bytes]
"""Returns the next request for the node with a given ID."""


class ShardedCluster:
    """Running nodes with a known leader for every slot."""

    def __init__(self, nodes: QuorateNodes, shard_count: int) -> None:
        self.nodes = nodes
        self.ports = [int(endpoint.rpartition(":")[2]) for endpoint in nodes.endpoints]
        if shard_count > 1:
            self._run_cli("reshard", "--shards", str(shard_count))
        self.shard_of_slot, self.leader_of_shard = self._wait_for_stable_leaders()

    def _run_cli(self, *arguments: str) -> str:
        endpoint = f"127.0.0.1:{self.ports[0] + ADMIN_PORT_OFFSET}"
        command = [sys.executable, "-m", "quorate", "shard", *arguments, "--endpoint", endpoint]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise BenchmarkError(f"quorate shard {arguments[0]} failed: {result.stderr}")
        return result.stdout

    def _wait_for_stable_leaders(self) -> tuple[list[int], dict[int, int]]:
        previous = None
        while True:
            shards = json.loads(self._run_cli("list", "--json"))["shards"]
            leaders = {shard["shard"]: shard["leader"] for shard in shards}
            if None not in leaders.values() and (len(shards) == 1 or leaders == previous):
                break
            previous = leaders
            time.sleep(SETTLE_S)
        shard_of_slot = [0] * SLOT_COUNT
        for shard in shards:
            for first, last in shard["slots"]:
                shard_of_slot[first : last + 1] = [shard["shard"]] * (last + 1 - first)
        return shard_of_slot, leaders

    def shard_of(self, key: str) -> int:
        return self.shard_of_slot[key_slot(key)]

    def keys_by_leader(self, keys: Sequence[str]) -> dict[int, list[str]]:
        by_leader = defaultdict(list)
        for key in keys:
            by_leader[self.leader_of_shard[self.shard_of(key)]].append(key)
        return by_leader

    def load(self, build: RequestBuilder, connections: dict[int, int], seconds: float) -> list[LatencyStats]:
        """Run the given number of connections to each node, and return the statistics of each node."""

        def exchange(node: int) -> list[Exchange]:
            return [(build(node), b"HTTP/1.1 200 OK")]

        async def run() -> list[LatencyStats]:
            return await asyncio.gather(
                *(
                    run_load(HttpClient, [self.ports[node]], partial(exchange, node), [], count, seconds)
                    for node, count in connections.items()
                )
            )

        return uvloop.run(run())

    def per_node(self, measure: Callable[[int], float]) -> list[float]:
        """Apply `measure` to the ID of each node's process and of its workers, and return the sum for each node."""
        return [sum(map(measure, _with_children(process.pid))) for process in self.nodes.processes]


def _with_children(process_id: int) -> list[int]:
    files = Path(f"/proc/{process_id}/task").glob("*/children")
    return [process_id, *(int(child) for children in files for child in children.read_text().split())]


def _resident_mib(process_id: int) -> float:
    return int(Path(f"/proc/{process_id}/statm").read_text().split()[1]) / 256


def _serving_mode(endpoint: str) -> str | None:
    """Report every node that responds as the leader. `ShardedCluster` waits for the actual leaders."""
    try:
        with urllib.request.urlopen(f"http://{endpoint}/-/nodes", timeout=5):
            return "leader"
    except OSError:
        return None


@contextmanager
def start_cluster(node_count: int, shard_count: int) -> Iterator[ShardedCluster]:
    settings = f'[objects]\ncode = "{classes.__file__}"\n'
    with (
        tempfile.TemporaryDirectory(prefix="quorate-sharding-") as directory,
        QuorateNodes(Path(directory), node_count, "objects", _serving_mode, lambda _: settings) as nodes,
    ):
        yield ShardedCluster(nodes, shard_count)


def transfer(source: str, target: str) -> bytes:
    return post("/transfer", f'{{"source":"{source}","target":"{target}","amount":1}}')


def run_bank(cluster: ShardedCluster, case: str, connections: int, seconds: float) -> list[LatencyStats]:
    """Run calls, transfers within one shard, or transfers between any two accounts."""
    accounts = [f"{{{number}}}a" for number in range(ACCOUNTS)]
    local = cluster.keys_by_leader(accounts)

    def build(node: int) -> bytes:
        source = random.choice(local[node])
        if case == "calls":
            return post(f"/account/{source}/add", '{"amount":1}')
        return transfer(source, source[:-1] + "b" if case == "local transfers" else random.choice(accounts))

    shares = {node: max(connections * len(keys) // ACCOUNTS, 1) for node, keys in local.items()}
    return cluster.load(build, shares, seconds)


def measure_throughput(options: argparse.Namespace, results: dict[str, Any]) -> bool:
    cases = ("calls", "local transfers", "any transfers")
    print(f"{'shards':>6}", *(f"{case:>26}" for case in cases))
    for shard_count in (1, 4, 16):
        with start_cluster(3, shard_count) as cluster:
            run_bank(cluster, "calls", options.connections, 1.0)
            rates = {
                case: round(sum(s.per_second() for s in run_bank(cluster, case, options.connections, options.seconds)))
                for case in cases
            }
        unsharded = results.setdefault("1 shard", rates)
        results[f"{shard_count} shard{'s' * (shard_count > 1)}"] = rates
        print(f"{shard_count:6}", *(f"{rates[c]:16,}/s ({rates[c] / unsharded[c]:4.2f}x)" for c in cases), flush=True)
    return True


def measure_latency(options: argparse.Namespace, results: dict[str, Any]) -> bool:
    def account(tag: str) -> str:
        return f"{{{tag}}}{random.randrange(ACCOUNTS)}"

    with start_cluster(3, 1) as unsharded, start_cluster(3, 4) as sharded:
        # Use shards with different leaders, which is the slower case.
        first, second, *_ = (keys[0] for keys in sharded.keys_by_leader([str(n) for n in range(100)]).values())
        cases: dict[str, tuple[ShardedCluster, RequestBuilder]] = {
            "unsharded": (unsharded, lambda _: transfer(account(first), account(first))),
            "one shard": (sharded, lambda _: transfer(account(first), account(first))),
            "two shards": (sharded, lambda _: transfer(account(first), account(second))),
            # Each transfer has to wait until the previous one has released its lock.
            "two shards, same objects": (sharded, lambda _: transfer(f"{{{first}}}", f"{{{second}}}")),
            # The primary is then a random shard, which is often a third one.
            "two shards, no hash tag": (sharded, lambda _: transfer(first, second)),
        }
        latencies_s: dict[str, list[float]] = defaultdict(list)
        for _, (case, (cluster, build)) in itertools.product(range(LATENCY_ROUNDS), cases.items()):
            leader = cluster.leader_of_shard[cluster.shard_of(first)]
            [stats] = cluster.load(build, {leader: 1}, options.seconds / LATENCY_ROUNDS)
            latencies_s[case] += stats.latencies_s
    results.update({case: round(statistics.median(values) * 1000, 2) for case, values in latencies_s.items()})
    for case, latency_ms in results.items():
        print(f"{case:24} p50 {latency_ms:6.2f} ms ({latency_ms / results['one shard']:4.2f}x)")
    print(f"target for two shards: at most {MAX_LATENCY_RATIO:g}x")
    return bool(results["two shards"] <= MAX_LATENCY_RATIO * results["one shard"])


def measure_busiest_node(node_count: int, shard_count: int, options: argparse.Namespace) -> dict[str, float]:
    """Return the CPU time per call of the whole cluster, and the memory above idle, on the node that needs most."""
    with start_cluster(node_count, shard_count) as cluster:
        idle_mib = cluster.per_node(_resident_mib)
        missing = cluster.keys_by_leader([f"s{number}" for number in range(options.objects)])
        repeated = {node: itertools.repeat(keys[0]) for node, keys in missing.items()}

        def fill(node: int) -> bytes:
            key = missing[node].pop() if missing[node] else next(repeated[node])
            return post(f"/statement/{key}/fill", f'{{"size_bytes":{STATEMENT_BYTES}}}')

        while unfinished := [node for node, keys in missing.items() if keys]:
            cluster.load(fill, dict.fromkeys(unfinished, options.connections // len(unfinished)), 0.5)
        time.sleep(SETTLE_S)
        memory_mib = max(after - idle for after, idle in zip(cluster.per_node(_resident_mib), idle_mib, strict=True))
        before_s = cluster.per_node(cpu_seconds)
        stats = run_bank(cluster, "calls", options.connections * node_count, options.seconds)
        cpu_s = max(after - before for after, before in zip(cluster.per_node(cpu_seconds), before_s, strict=True))
    return {"cpu_us": round(cpu_s * 1e6 / sum(len(s.latencies_s) for s in stats), 1), "memory_mib": round(memory_mib)}


def measure_nodes(options: argparse.Namespace, results: dict[str, Any]) -> bool:
    print(f"{'nodes':>5} {'shards':>6} {'CPU per call':>22} {'memory above idle':>22}")
    for node_count in (3, 6, 9):
        for shard_count in (1, 2 * node_count):
            row = results[f"{node_count} nodes, {shard_count}"] = measure_busiest_node(node_count, shard_count, options)
            unsharded = results[f"{node_count} nodes, 1"]
            cpu_ratio, memory_ratio = (row[name] / unsharded[name] for name in ("cpu_us", "memory_mib"))
            print(
                f"{node_count:5} {shard_count:6} {row['cpu_us']:11.1f} us ({cpu_ratio:4.2f}x) "
                f"{row['memory_mib']:10} MiB ({memory_ratio:4.2f}x)",
                flush=True,
            )
    print(f"targets for 9 nodes: CPU {TARGET_CPU_RATIO:g}x, memory at most {MAX_MEMORY_RATIO:g}x")
    return bool(cpu_ratio <= TARGET_CPU_RATIO and memory_ratio <= MAX_MEMORY_RATIO)


PARTS = {"throughput": measure_throughput, "latency": measure_latency, "nodes": measure_nodes}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=4.0, help="seconds per measurement")
    parser.add_argument("--objects", type=int, default=100_000, help="objects of 2 kB for the memory measurement")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to this file")
    options = parser.parse_args()
    results: dict[str, dict[str, Any]] = {}
    with exit_on_error():
        targets_met = [PARTS[part](options, results.setdefault(part, {})) for part in options.only]
        if options.json is not None:
            options.json.write_text(json.dumps(results, indent=2))
        if not all(targets_met):
            raise BenchmarkError("a ratio misses its target")


if __name__ == "__main__":
    main()
