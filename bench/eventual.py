"""Measures the cost of eventually consistent objects, with three real nodes on loopback.

    throughput   writes per second to one object and to 1,000, against strong objects on the same nodes and connections
    latency      one client's writes and reads at each level, with 50 ms between nodes in each direction
    repair       bytes between the nodes while one of them catches up on 100 objects out of a million
    size         the size of one object during a million add and remove operations
    map          the CPU time of a write to a map of 5,000 keys, against a map of 10, in all nodes and workers
    outage       the time until all replicas agree, after one node has accepted writes alone

The `latency` and `repair` parts route the nodes' traffic through a proxy. It counts every byte, including heartbeats
and consensus messages, so the figure for `repair` is an upper bound. Loading a million objects over HTTP would take
minutes, so that part writes them to the data directories as a snapshot.

Exit code: 0 if all figures meet their targets, and 1 otherwise.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import statistics
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import uvloop

from bank import eventual_classes
from bank.cases import LatencyStats, pick_accounts
from bank.raw_clients import Exchange, HttpClient, post, run_load
from harness.cluster import (
    ADMIN_PORT_OFFSET,
    BenchmarkError,
    QuorateNodes,
    cpu_seconds,
    exit_on_error,
    stop_process,
    wait_idle,
    worker_cpu_seconds,
)
from harness.eventual_data import preload_counters
from harness.peer_proxy import PeerProxy
from objects import WARMUP_S, objects_mode

NODES = range(3)
DELAY_MS = 50
DIFFERING_OBJECTS = 100
MAX_REPAIR_BYTES = 1_000_000
BASKET_ITEMS = 100
MAX_SIZE_GROWTH = 1.5
"""Dots and elements are integers, whose encoding grows by a few bytes during the run."""
MAP_KEYS = (10, 5_000)
MAX_MAP_COST_RATIO = 3
OUTAGE_OBJECTS = 20
MAX_CONVERGENCE_S = 2.0
WAIT_TIMEOUT_S = 120.0


class Results:
    """Prints each figure with its target and verdict, and keeps the figures for JSON output."""

    def __init__(self) -> None:
        self.figures: dict[str, float] = {}
        self.missed: list[str] = []

    def add(self, name: str, value: float, unit: str, target: str = "", is_met: bool = True) -> None:
        self.figures[name] = round(value, 3)
        if not is_met:
            self.missed.append(name)
        verdict = f"target {target}: {'met' if is_met else 'MISSED'}" if target else ""
        print(f"{name:58} {value:12,.{0 if isinstance(value, int) else 2}f} {unit:6}{verdict}".rstrip(), flush=True)


# --- The cluster -------------------------------------------------------------------------------


def request(nodes: QuorateNodes, node: int, path: str, arguments: object = None, level: str = "") -> Any:
    """Call a method, or read an object if there are no arguments. Return the JSON response, which must be a success."""
    headers = {"content-type": "application/json", **({"quorate-consistency": level} if level else {})}
    method, body = ("GET", None) if arguments is None else ("POST", json.dumps(arguments).encode())
    try:
        with contextlib.closing(HTTPConnection(nodes.endpoints[node], timeout=30)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            content = response.read()
    except (OSError, HTTPException) as error:
        raise BenchmarkError(f"{method} {path} on node {node}: {error}") from error
    if response.status != 200:
        raise BenchmarkError(f"{method} {path} on node {node}: status {response.status}: {content[:500]!r}")
    return json.loads(content)


def port_of(endpoint: str) -> int:
    return int(endpoint.rpartition(":")[2])


def status(nodes: QuorateNodes, node: int) -> Any:
    url = f"http://127.0.0.1:{port_of(nodes.endpoints[node]) + ADMIN_PORT_OFFSET}/status"
    with urllib.request.urlopen(url, timeout=30) as response:
        return json.load(response)


def statistic(nodes: QuorateNodes, node: int, name: str) -> int:
    """Return one of a node's `eventual_*` statistics."""
    return sum(router["frontend"].get(f"eventual_{name}", 0) for router in status(nodes, node)["routers"])


def wait_until(check: Callable[[], object], description: str) -> None:
    """Poll `check` until it returns a true value. A node that does not respond yet counts as false."""
    deadline_s, reason = time.monotonic() + WAIT_TIMEOUT_S, ""
    while time.monotonic() < deadline_s:
        try:
            if check():
                return
        except (OSError, BenchmarkError) as error:
            reason = f"; last error: {error}"
        time.sleep(0.01)
    raise BenchmarkError(f"timed out after {WAIT_TIMEOUT_S:g} s waiting until {description}{reason}")


def wait_for_balances(nodes: QuorateNodes, numbers: Iterable[int], balances: Mapping[str, int]) -> None:
    """Wait until these nodes have the balances. The reads use one replica, so they repair nothing."""

    def has_balance(node: int, key: str) -> bool:
        return bool(request(nodes, node, f"/wallet/{key}")["money"] == balances[key])

    for node in numbers:
        for key in balances:
            wait_until(partial(has_balance, node, key), f"node {node} has the right balance of {key}")


def restart(nodes: QuorateNodes, *numbers: int) -> None:
    """Start stopped nodes, and wait until all of them serve reads."""
    for node in numbers:
        nodes.start_node(node)
    wait_for_balances(nodes, numbers, {"unused": 0})


@contextlib.contextmanager
def start_cluster(*, is_proxied: bool = False) -> Iterator[tuple[QuorateNodes, PeerProxy]]:
    settings = f'[objects]\ncode = "{eventual_classes.__file__}"\n'
    with tempfile.TemporaryDirectory(prefix="quorate-eventual-") as directory:
        nodes = QuorateNodes(Path(directory), len(NODES), "objects", objects_mode, lambda _: settings, is_proxied)
        with PeerProxy(nodes.proxy_routes if is_proxied else {}) as proxy, nodes:
            wait_until(lambda: all(status(nodes, n)["state"] == "member" for n in NODES), "the cluster forms")
            yield nodes, proxy


# --- The parts ---------------------------------------------------------------------------------


def measure_throughput(options: argparse.Namespace, results: Results) -> None:
    def load(class_name: str, case: str, seconds: float) -> LatencyStats:
        def build_request() -> list[Exchange]:
            return [(post(f"/{class_name}/{pick_accounts(case)[0]}/add", '{"amount":1}'), b"HTTP/1.1 200 OK")]

        ports = [port_of(endpoint) for endpoint in nodes.endpoints]
        return uvloop.run(run_load(HttpClient, ports, build_request, [], options.connections, seconds))

    with start_cluster() as (nodes, _):
        for class_name in ("account", "wallet"):
            load(class_name, "all", min(WARMUP_S, options.seconds))
        for case, label in (("one", "one object"), ("all", "1,000 objects")):
            rates: dict[str, list[float]] = {"account": [], "wallet": []}
            for _ in range(options.rounds):
                for class_name, samples in rates.items():
                    samples.append(load(class_name, case, options.seconds).per_second())
                    wait_until(lambda: not any(statistic(nodes, n, "lag_ms") for n in NODES), "replication is done")
            strong, eventual = (statistics.median(samples) for samples in rates.values())
            results.add(f"throughput, {label}, strong", round(strong), "/s")
            results.add(f"throughput, {label}, eventual", round(eventual), "/s")
            results.add(f"throughput, {label}, ratio", eventual / strong, "", "at least 1", eventual >= strong)


def measure_latency(options: argparse.Namespace, results: Results) -> None:
    def median_ms(node: int, path: str, arguments: object, level: str) -> float:
        durations_s = []
        for _ in range(options.samples):
            started_s = time.perf_counter()
            request(nodes, node, path, arguments, level)
            durations_s.append(time.perf_counter() - started_s)
        return statistics.median(durations_s) * 1000

    with start_cluster(is_proxied=True) as (nodes, proxy):
        proxy.delay_s = DELAY_MS / 1000
        leader = [*nodes.modes().values()].index("leader")
        follower = (leader + 1) % len(NODES)
        for operation, suffix, arguments in (("write", "/add", {"amount": 1}), ("read", "", None)):
            for level in ("one", "quorum", "all"):
                latency_ms = median_ms(follower, f"/wallet/a0{suffix}", arguments, level)
                target = f"under {DELAY_MS}, so no round trip" if level == "one" else ""
                is_met = not target or latency_ms < DELAY_MS
                results.add(f"latency, eventual {operation}, {level}", latency_ms, "ms", target, is_met)
            for role, node in (("leader", leader), ("follower", follower)):
                latency_ms = median_ms(node, f"/account/a0{suffix}", arguments, "")
                results.add(f"latency, strong {operation} at the {role}", latency_ms, "ms")


def measure_repair(options: argparse.Namespace, results: Results) -> None:
    keys = [f"a{number}" for number in range(options.objects)]
    changed = random.Random(0).sample(keys, DIFFERING_OBJECTS)
    with start_cluster(is_proxied=True) as (nodes, proxy):
        for process in nodes.processes:
            stop_process(process)
        preload_counters([nodes.data_dir(node) for node in NODES], "wallet", "money", keys)
        restart(nodes, 0, 1)
        for key in changed:
            request(nodes, 0, f"/wallet/{key}/add", {"amount": 1}, "quorum")
        # A restart empties the send queues, so that only anti-entropy can deliver the changes.
        for node in (0, 1):
            stop_process(nodes.processes[node])
        restart(nodes, 0, 1)
        wait_idle()

        bytes_before = proxy.forwarded_bytes
        restart(nodes, 2)
        started_s = time.monotonic()
        wait_for_balances(nodes, [2], dict.fromkeys(changed, 2))
        duration_s = time.monotonic() - started_s
        wait_until(lambda: not any(statistic(nodes, n, "divergent_slots") for n in NODES), "no slot is divergent")
        total_bytes = proxy.forwarded_bytes - bytes_before
        if (counts := [statistic(nodes, node, "objects") for node in NODES]) != [len(keys)] * len(NODES):
            raise BenchmarkError(f"expected {len(keys)} objects on every node, found {counts}")
        name, target = f"repair, {len(changed)} of {len(keys):,} objects", f"under {MAX_REPAIR_BYTES:,}"
        results.add(f"{name}, all peer traffic", total_bytes, "bytes", target, total_bytes < MAX_REPAIR_BYTES)
        results.add(f"{name}, repaired by anti-entropy", statistic(nodes, 2, "repaired_objects"), "")
        results.add(f"{name}, duration", duration_s, "s")


def measure_size(options: argparse.Namespace, results: Results) -> None:
    """Refill one basket through all nodes in turn. Each call sees the previous one, so the contents keep their size."""
    sizes: list[int] = []
    operations = calls = 0
    with start_cluster() as (nodes, _):
        for tenth in range(1, 11):
            while operations < options.operations * tenth // 10:
                arguments = {"first": calls * BASKET_ITEMS, "count": BASKET_ITEMS}
                operations += request(nodes, calls % len(NODES), "/basket/a0/refill", arguments, "all")
                calls += 1
            sizes.append(max(statistic(nodes, node, "bytes") for node in NODES))
            if tenth in (1, 5, 10):
                results.add(f"size, {BASKET_ITEMS} elements after {operations:,} operations", sizes[-1], "bytes")
    growth = max(sizes) / sizes[0]
    results.add("size, largest against first", growth, "", f"at most {MAX_SIZE_GROWTH}", growth <= MAX_SIZE_GROWTH)


def measure_map(options: argparse.Namespace, results: Results) -> None:
    """Write random keys one at a time, so that no two writes share a batch."""

    def used_s() -> float:
        return sum(cpu_seconds(process.pid) + worker_cpu_seconds(process.pid) for process in nodes.processes)

    def cost_ms(keys: int) -> float:
        def build_request() -> list[Exchange]:
            return [(post(f"/catalog/{keys}/rename", f'{{"first":{random.randrange(keys)}}}'), b"HTTP/1.1 200 OK")]

        before_s = used_s()
        stats = uvloop.run(run_load(HttpClient, [port_of(nodes.endpoints[0])], build_request, [], 1, options.seconds))
        return (used_s() - before_s) * 1000 / len(stats.latencies_s)

    with start_cluster() as (nodes, _):
        for keys in MAP_KEYS:
            request(nodes, 0, f"/catalog/{keys}/rename", {"first": 0, "count": keys}, "all")
        wait_idle()
        rounds = [[cost_ms(keys) for keys in MAP_KEYS] for _ in range(options.rounds)]
    costs_ms = [statistics.median(samples) for samples in zip(*rounds, strict=True)]
    for keys, median_ms in zip(MAP_KEYS, costs_ms, strict=True):
        results.add(f"map, CPU time of a write with {keys:,} keys", median_ms, "ms")
    ratio = costs_ms[1] / costs_ms[0]
    results.add("map, ratio", ratio, "", f"at most {MAX_MAP_COST_RATIO}", ratio <= MAX_MAP_COST_RATIO)


def measure_outage(options: argparse.Namespace, results: Results) -> None:
    """Kill two nodes, write to the third before and after its own crash, and let the others return.

    The time includes reading each object from both nodes, so it is an upper bound, and the objects must be few.
    """
    keys = [f"a{number}" for number in range(OUTAGE_OBJECTS)]
    durations_s = []
    with start_cluster() as (nodes, _):
        for round_number in range(1, options.rounds + 1):
            survivor = round_number % len(NODES)
            others = [node for node in NODES if node != survivor]
            for node in others:
                nodes.processes[node].kill()
            for key in keys:
                request(nodes, survivor, f"/wallet/{key}/add", {"amount": 1})
            nodes.processes[survivor].kill()
            restart(nodes, survivor)
            for key in keys:
                request(nodes, survivor, f"/wallet/{key}/add", {"amount": 1})
            launched_s = time.monotonic()
            restart(nodes, *others)
            serving_s = time.monotonic()
            wait_for_balances(nodes, others, dict.fromkeys(keys, 2 * round_number))
            durations_s.append((time.monotonic() - serving_s, time.monotonic() - launched_s))
    after_serving_s, after_launch_s = map(max, zip(*durations_s, strict=True))
    target, is_met = f"at most {MAX_CONVERGENCE_S:g}", after_serving_s <= MAX_CONVERGENCE_S
    results.add("outage, slowest agreement after the nodes serve again", after_serving_s, "s", target, is_met)
    results.add("outage, slowest agreement including process startup", after_launch_s, "s")


PARTS = {
    "throughput": measure_throughput,
    "latency": measure_latency,
    "repair": measure_repair,
    "size": measure_size,
    "map": measure_map,
    "outage": measure_outage,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=2.0, help="seconds per throughput measurement")
    parser.add_argument("--rounds", type=int, default=3, help="repetitions of the throughput and outage measurements")
    parser.add_argument("--samples", type=int, default=11, help="requests per latency measurement")
    parser.add_argument("--objects", type=int, default=1_000_000, help="objects for the repair measurement")
    parser.add_argument("--operations", type=int, default=1_000_000, help="operations for the size measurement")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures to this file")
    options = parser.parse_args()
    if options.objects < DIFFERING_OBJECTS:
        parser.error(f"--objects must be at least {DIFFERING_OBJECTS}")
    results = Results()
    with exit_on_error():
        for part in options.only:
            PARTS[part](options, results)
        if options.json is not None:
            options.json.write_text(json.dumps(results.figures, indent=2))
        if results.missed:
            raise BenchmarkError(f"missed targets: {'; '.join(results.missed)}")


if __name__ == "__main__":
    main()
