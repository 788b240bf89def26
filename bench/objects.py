"""Compares the throughput of Quorate's replicated objects with PostgreSQL under the same load.

Quorate runs three nodes, and PostgreSQL runs a primary and one synchronous standby, all on loopback with default
settings. Both therefore have a change on two disks before they respond. An object method that adds to a number is
compared with a prepared `UPDATE ... RETURNING`, and a transfer between two objects with a transaction of two such
statements.

Each caller has one request in flight. The load generator competes with the servers for CPU, so each case runs
twice: with minimal clients, which show the capacity of the servers, and with the libraries that applications use
(`quorate.AsyncObjects` and asyncpg). `--clients blocking` uses threads that each have their own client.

`--indexes` instead measures queries, and writes to a class with two indexes. It needs no PostgreSQL.
`--workflows` instead compares completed workflows per second with DBOS on that PostgreSQL. See `bank.workflows`.

Exit code: 0 if all ratios meet their targets, 1 if one does not, 2 if PostgreSQL or DBOS is not installed.
"""

from __future__ import annotations

import argparse
import importlib.util
import inspect
import json
import os
import tempfile
import urllib.request
from pathlib import Path
from typing import Any

import uvloop

from bank import blocking_clients, classes, indexes, library_clients, orders, raw_clients, workflow_classes, workflows
from bank.cases import ACCOUNTS, CASES, LatencyStats
from harness.cluster import (
    ADMIN_PORT_OFFSET,
    BenchmarkError,
    MissingSoftwareError,
    QuorateNodes,
    cpu_seconds,
    exit_on_error,
    worker_cpu_seconds,
)
from harness.postgres import PostgresCluster

CLIENTS: dict[str, tuple[Any, Any]] = {
    "bare": (raw_clients.load_quorate, raw_clients.load_postgres),
    "libraries": (library_clients.load_quorate, library_clients.load_postgres),
    "blocking": (blocking_clients.load_quorate, blocking_clients.load_postgres),
}
MIN_RATIOS = {
    "bare": {"one": 2.0, "all": 1.5, "transfer": 1.5, "transfer from one": 1.0, "read strong": 1.0},
    "libraries": {"one": 2.0, "all": 1.2, "transfer": 1.5, "transfer from one": 1.0, "read strong": 1.0},
    "blocking": {"all": 0.9, "read strong": 0.6},
}
WARMUP_S = 1.0


def objects_mode(endpoint: str) -> str | None:
    """Return a node's role in the objects group, or None if it is not serving."""
    host, _, port = endpoint.rpartition(":")
    try:
        with urllib.request.urlopen(f"http://{host}:{int(port) + ADMIN_PORT_OFFSET}/status", timeout=5) as response:
            groups = json.load(response)["groups"]
    except OSError:
        return None
    group = next((group for group in groups if group["service"] == "objects"), None)
    return group["role"] if group is not None and group["serving"] else None


def cpu_by_role(nodes: QuorateNodes, modes: dict[str, str]) -> dict[str, float]:
    """Return the CPU seconds that this process, the leader, the workers and the followers have used so far."""
    seconds = {"client": cpu_seconds(os.getpid()), "leader": 0.0, "workers": 0.0, "followers": 0.0}
    for endpoint, process in zip(nodes.endpoints, nodes.processes, strict=True):
        seconds["leader" if modes[endpoint] == "leader" else "followers"] += cpu_seconds(process.pid)
        seconds["workers"] += worker_cpu_seconds(process.pid)
    return seconds


def run_case(load: Any, case: str, ports: list[int], options: argparse.Namespace) -> LatencyStats:
    result = load(case, ports, options.connections, options.seconds)
    stats: LatencyStats = uvloop.run(result) if inspect.iscoroutine(result) else result
    return stats


def measure_quorate(case: str, clients: str, nodes: QuorateNodes, options: argparse.Namespace) -> LatencyStats:
    load_quorate, _ = CLIENTS[clients]
    modes = {int(endpoint.rpartition(":")[2]): mode for endpoint, mode in nodes.modes().items()}
    quorate_ports = [port for port, mode in modes.items() if options.spread or mode == "leader"]
    uvloop.run(raw_clients.load_quorate("all", quorate_ports, options.connections, WARMUP_S))
    before = cpu_by_role(nodes, nodes.modes()) if options.cpu else {}
    quorate_stats = run_case(load_quorate, case, quorate_ports, options)
    if options.cpu:
        after, count = cpu_by_role(nodes, nodes.modes()), len(quorate_stats.latencies_s)
        times = [f"{role} {(after[role] - before[role]) / count * 1e6:.0f}" for role in before]
        print(f"{case:17} CPU µs per call: {', '.join(times)}")
    return quorate_stats


def measure_postgres(case: str, clients: str, postgres: PostgresCluster, options: argparse.Namespace) -> LatencyStats:
    _, load_postgres = CLIENTS[clients]
    allows_stale_reads = case.startswith("read") and case != "read strong"
    postgres_ports = [postgres.port, postgres.port + 1] if options.spread and allows_stale_reads else [postgres.port]
    return run_case(load_postgres, case, postgres_ports, options)


def compare(options: argparse.Namespace, directory: Path) -> bool:
    """Print a row for each case and client type, and return whether all ratios meet their targets."""
    targets_met = True
    rates: dict[str, dict[str, float]] = {"Quorate": {}, "PostgreSQL": {}}
    settings = f'[objects]\ncode = "{classes.__file__}"\n'
    with (
        PostgresCluster(directory) as postgres,
        QuorateNodes(directory, service="objects", get_mode=objects_mode, settings=lambda _: settings) as nodes,
    ):
        postgres.query("CREATE TABLE account (key text PRIMARY KEY, money bigint NOT NULL)")
        postgres.query(f"INSERT INTO account SELECT 'a' || number, 0 FROM generate_series(0, {ACCOUNTS - 1}) number")
        print(f"{'case':17} {'clients':9} {'Quorate':>11}{'':32}{'PostgreSQL':>12}{'':33}ratio")
        for case in options.only:
            for clients in options.clients:
                quorate_stats = measure_quorate(case, clients, nodes, options)
                rates["Quorate"][f"{case}, {clients}"] = round(quorate_stats.per_second())
                if options.skip_peer:
                    print(f"{case:17} {clients:9} {quorate_stats}", flush=True)
                    continue
                postgres_stats = measure_postgres(case, clients, postgres, options)
                ratio = quorate_stats.per_second() / postgres_stats.per_second()
                min_ratio = MIN_RATIOS[clients].get(case, 0.0)
                targets_met = targets_met and ratio >= min_ratio
                verdict = f", target {min_ratio:g}" if min_ratio else ""
                print(f"{case:17} {clients:9} {quorate_stats} {postgres_stats} {ratio:5.2f}{verdict}", flush=True)
                rates["PostgreSQL"][f"{case}, {clients}"] = round(postgres_stats.per_second())
    if options.json is not None:
        options.json.write_text(json.dumps(rates, indent=2))
    return targets_met


def compare_workflows(options: argparse.Namespace, directory: Path) -> None:
    """Print the completed workflows per second of Quorate and DBOS. Only one system runs at a time."""
    results = {}
    if not options.skip_peer:
        if importlib.util.find_spec("dbos") is None:
            raise MissingSoftwareError("DBOS is not installed: pip install -e '.[bench]'")
        with PostgresCluster(directory) as postgres:
            results["DBOS"] = workflows.load_dbos(postgres.url, options.connections, options.seconds)
    settings = f'[objects]\ncode = "{workflow_classes.__file__}"\n'
    with QuorateNodes(directory, service="objects", get_mode=objects_mode, settings=lambda _: settings) as nodes:
        leader = next(endpoint for endpoint, mode in nodes.modes().items() if mode == "leader")
        results["Quorate"] = uvloop.run(workflows.load_quorate(leader, options.connections, options.seconds))
    for system, stats in results.items():
        print(f"completed workflows, {system:8}{stats}")
    if options.json is not None:
        rates = {system: {"workflow": round(stats.per_second())} for system, stats in results.items()}
        options.json.write_text(json.dumps(rates, indent=2))


def measure_indexes(options: argparse.Namespace, directory: Path) -> bool:
    """Run the cases for indexes, and return whether both meet their targets."""
    settings = f'[objects]\ncode = "{orders.__file__}"\n'
    with QuorateNodes(directory, service="objects", get_mode=objects_mode, settings=lambda _: settings) as nodes:
        port = next(int(endpoint.rpartition(":")[2]) for endpoint, mode in nodes.modes().items() if mode == "leader")
        are_writes_fast = uvloop.run(indexes.measure_writes(port, options.connections, options.seconds))
        return uvloop.run(indexes.measure_queries(port, options.indexes)) and are_writes_fast


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=5.0, help="seconds per case and server")
    parser.add_argument("--spread", action="store_true", help="spread requests over all nodes that can serve them")
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=["bare", "libraries"])
    parser.add_argument("--cpu", action="store_true", help="also print Quorate's CPU time per call, by process")
    parser.add_argument("--skip-peer", action="store_true", help="measure only Quorate")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the calls per second to this file")
    parser.add_argument("--indexes", type=int, nargs="?", const=1_000_000, metavar="OBJECTS", help="measure indexes")
    parser.add_argument("--workflows", action="store_true", help="compare workflows with DBOS")
    options = parser.parse_args()
    with exit_on_error(), tempfile.TemporaryDirectory(prefix="quorate-objects-") as directory:
        if options.workflows:
            compare_workflows(options, Path(directory))
        elif not (measure_indexes if options.indexes else compare)(options, Path(directory)):
            raise BenchmarkError("a ratio is below its target")


if __name__ == "__main__":
    main()
