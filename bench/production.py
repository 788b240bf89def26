"""Compares Quorate with etcd, ZooKeeper or Consul on a production-sized data set, by default with values of 1 KiB.

    python bench/production.py etcd                       # 500,000 keys; about five minutes per round
    python bench/production.py etcd --keys 5000 --only list
    python bench/production.py etcd --keys 150000 --value-bytes 3500
    python bench/production.py etcd --secure --only txn   # with TLS, authentication and a lease
    python bench/production.py zookeeper                  # 500,000 znodes
    python bench/production.py consul                     # 100,000 keys and 10,000 service instances

Each round fills a new cluster of three nodes, kills and restarts all of them, and then runs the cases one after another
without a pause. Snapshots and garbage collection therefore slow the cases down, as they would in production. The
results are medians of the rounds. Memory is the anonymous resident memory of the largest node after the fill, because
the kernel can reclaim file-backed pages. The total is reported too.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import TypeAlias

import uvloop

from bank.cases import LatencyStats
from bank.raw_clients import Exchange, HttpClient, run_load
from etcd import etcd_version, tls_settings
from etcd_auth import create_users, set_auth
from harness import consul_cluster
from harness.cluster import (
    BenchmarkError,
    QuorateNodes,
    ZkLoadGenerator,
    ZooKeeperCluster,
    exit_on_error,
    make_certificates,
    wait_idle,
)
from harness.consul_cluster import ConsulCluster, consul_mode
from harness.etcd_cluster import EtcdCluster, UnaryClient, etcd_mode, get_status, translate_rpc_errors
from harness.report import memory_mib
from loadgen.etcdload import VALUE_BYTES, EtcdLoadGenerator
from quorate.net.wire.etcd import etcd_pb2 as pb

QUOTA_BYTES = 8 << 30
QUOTA_SETTINGS = f"[limits]\nquota_bytes = {QUOTA_BYTES}\n"
ETCD_OPTIONS = (f"--quota-backend-bytes={QUOTA_BYTES}", "--snapshot-count=10000")
"""That snapshot count is the default since etcd 3.6."""
ETCD_CASES: dict[str, dict[str, object]] = {
    "get": {"op": "get", "connections": 8, "streams": 32},
    "list": {"op": "list", "connections": 4},
    "list-uncached": {"op": "list", "connections": 4},
    "put-500x1": {"op": "put", "connections": 500},
    "txn": {"op": "txn", "connections": 8, "streams": 32, "watchers": 3},
    "txn-follower": {"op": "txn", "connections": 8, "streams": 32, "watchers": 3},
    "watch-200": {"op": "put", "connections": 8, "streams": 4, "watchers": 200},
    "put-1x1": {"op": "put"},
}
ZOOKEEPER_CASES: dict[str, dict[str, object]] = {
    "getData": {"op": "getData", "connections": 64, "window": 8},
    "setData": {"op": "setData", "connections": 64, "window": 8},
    "multi": {"op": "multi", "connections": 64, "window": 4},
    "watch": {"op": "watch", "connections": 64, "window": 4, "nodes": 1_000},
    "setData-1x1": {"op": "setData"},
}
CONSUL_SERVICES = 500
INSTANCES_PER_HOST = 10

Nodes: TypeAlias = QuorateNodes | EtcdCluster | ZooKeeperCluster | ConsulCluster
Figures: TypeAlias = dict[str, dict[str, float]]
"""The measurements of each case by unit. The first one is compared between the systems."""


class Round:
    """One run of all cases on one cluster, which prints and collects the measurements."""

    def __init__(self, nodes: Nodes, directory: Path, options: argparse.Namespace) -> None:
        self.nodes = nodes
        self.directory = directory
        self.options = options
        self.figures: Figures = {}

    def endpoint(self, mode: str = "leader") -> str:
        return next(endpoint for endpoint, actual in self.nodes.modes().items() if actual == mode)

    def wants(self, case: str) -> bool:
        return self.options.only is None or case in self.options.only

    def record(self, case: str, **figures: float) -> None:
        self.figures[case] = figures
        print(
            f"{self.nodes.name:<10}{case:<16}", *(f"{unit}={value:,.1f}" for unit, value in figures.items()), flush=True
        )

    def record_latencies(self, case: str, per_second: float, latencies_s: list[float]) -> None:
        percentiles_ms = [1000 * latency_s for latency_s in statistics.quantiles(latencies_s, n=100)]
        self.record(case, per_second=per_second, p50_ms=percentiles_ms[49], p99_ms=percentiles_ms[98])

    def measure_memory_and_restart(self) -> None:
        process_ids = [process.pid for process in self.nodes.processes]
        anonymous_mib = max(memory_mib(process_id, "RssAnon") for process_id in process_ids)
        self.record("memory", anonymous_mib=anonymous_mib, total_mib=max(map(memory_mib, process_ids)))
        if self.wants("restart"):
            for process in self.nodes.processes:
                process.kill()
            for process in self.nodes.processes:
                process.wait()
            start_s = time.monotonic()
            for index in range(len(process_ids)):
                self.nodes.start_node(index)
            self.nodes.modes()
            self.record("restart", seconds=time.monotonic() - start_s)


def measure_etcd(run: Round) -> None:
    generator = EtcdLoadGenerator(run.directory, run.options.keys or 500_000)

    def measure(case: str, endpoint: str, **options: object) -> None:
        result = generator.run(endpoint, seconds=run.options.seconds, size=run.options.value_bytes, **options)
        run.record(case, per_second=result.per_second, p50_ms=result.p50_ms, p99_ms=result.p99_ms, failed=result.failed)
        watched_bytes = int(str(options.get("watchers", 0))) * result.succeeded * run.options.value_bytes
        if result.watched_bytes < 0.9 * watched_bytes:
            print(f"{'':26}the watchers had received only {result.watched_bytes / watched_bytes:.0%} of the events")

    measure("fill", run.endpoint(), op="fill", connections=8, streams=32)
    run.measure_memory_and_restart()
    for case, options in ETCD_CASES.items():
        if run.wants(case):
            endpoint = run.endpoint("follower" if case.endswith("follower") else "leader")
            # Quorate caches only the current revision. Kubernetes reads an earlier one when it continues a list.
            revision = get_status(endpoint).header.revision - 1 if case == "list-uncached" else 0
            with etcd_credentials(endpoint, run.options.secure) as credentials:
                measure(case, endpoint, revision=revision, **options, **credentials)


@contextmanager
def etcd_credentials(endpoint: str, is_secure: bool) -> Iterator[dict[str, object]]:
    """If `is_secure`, enable authentication within the block, and provide the options for a user with a lease."""
    if not is_secure:
        yield {}
        return
    with translate_rpc_errors(), UnaryClient(endpoint) as calls:
        if not calls.call("/etcdserverpb.Auth/UserList", pb.AuthUserListRequest(), pb.AuthUserListResponse).users:
            create_users(calls, b"/registry/", b"/registry0")
        lease = calls.call("/etcdserverpb.Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=3_600), pb.LeaseGrantResponse)
    (header,) = set_auth(endpoint, True)
    yield {"token": header.removeprefix("token: "), "lease": lease.ID}
    set_auth(endpoint, False)


def measure_zookeeper(run: Round) -> None:
    generator, znodes = ZkLoadGenerator(run.directory), run.options.keys or 500_000
    value_bytes = run.options.value_bytes
    start_s = time.monotonic()
    generator.run([run.endpoint()], op="getData", connections=8, nodes=znodes, size=value_bytes, count=1)
    run.record("fill", per_second=znodes / (time.monotonic() - start_s))
    run.measure_memory_and_restart()
    common = {"nodes": znodes, "existing": 1, "size": value_bytes, "seconds": run.options.seconds, "warmup": 2}
    for case, options in ZOOKEEPER_CASES.items():
        if run.wants(case):
            result = generator.run([run.endpoint()], **common | options)
            latencies = {"p50_ms": result.p50_us / 1000, "p99_ms": result.p99_us / 1000}
            failed = sum(result.errors.values()) + result.unanswered
            run.record(case, per_second=result.ops_per_second, **latencies, failed=failed)


def consul_instance(number: int, port: int) -> dict[str, object]:
    service = {"ID": f"instance-{number}", "Service": f"service-{number % CONSUL_SERVICES}", "Port": port}
    check = {"CheckID": f"check-{number}", "Name": "alive", "Status": "passing", "ServiceID": service["ID"]}
    return {"Node": f"host-{number // INSTANCES_PER_HOST}", "Address": "192.0.2.1", "Service": service, "Check": check}


def http_exchange(method: str, path: str, body: str = "", expected: str = "HTTP/1.1 200") -> list[Exchange]:
    request = f"{method} /v1/{path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n\r\n{body}"
    return [(request.encode(), expected.encode())]


def measure_consul(run: Round) -> None:
    keys, leader, sequence = run.options.keys or 100_000, run.endpoint(), itertools.count()
    value = "eHh4" * (run.options.value_bytes // 3)  # in base64

    def set_keys(start: int) -> None:
        numbers = range(start, min(start + 50, keys))
        consul_cluster.call(leader, "txn", [{"KV": {"Verb": "set", "Key": f"k/{n}", "Value": value}} for n in numbers])

    def register(number: int) -> None:
        consul_cluster.call(leader, "catalog/register", consul_instance(number, 1))

    start_s = time.monotonic()
    with ThreadPoolExecutor(16) as pool:
        _ = [*pool.map(set_keys, range(0, keys, 50)), *pool.map(register, range(run.options.instances))]
    run.record("fill", per_second=(keys + run.options.instances) / (time.monotonic() - start_s))
    run.measure_memory_and_restart()

    def put() -> list[Exchange]:
        return http_exchange("PUT", f"kv/k/{random.randrange(keys)}", f"{next(sequence):0{run.options.value_bytes}}")

    def health(query: str = "") -> list[Exchange]:
        return http_exchange("GET", f"health/service/service-{random.randrange(CONSUL_SERVICES)}{query}")

    def update_instance() -> list[Exchange]:
        instance = consul_instance(random.randrange(run.options.instances), 2 + next(sequence) % 60_000)
        return http_exchange("PUT", "catalog/register", json.dumps(instance))

    cases: dict[str, tuple[int, Callable[[], list[Exchange]]]] = {
        "get": (64, lambda: http_exchange("GET", f"kv/k/{random.randrange(keys)}?consistent")),
        "health": (64, health),
        # Both systems ignore the parameter, but it makes Quorate assemble each response from its cached instances.
        "health-cold": (64, lambda: health(f"?unique={next(sequence)}")),
        "put": (64, put),
        "register": (64, update_instance),
        "put-1x1": (1, put),
    }
    for case, (connections, build_request) in cases.items():
        if run.wants(case):
            ports = [int(run.endpoint().rpartition(":")[2])]
            stats = uvloop.run(run_load(HttpClient, ports, build_request, [], connections, run.options.seconds))
            run.record_latencies(case, stats.per_second(), stats.latencies_s)
    if run.wants("health-uncached"):
        measure_uncached_health(run)


def measure_uncached_health(run: Round) -> None:
    """Change the address of every host, then time one health query for each service, and repeat.

    The address is a part of each instance's JSON, so Quorate can reuse neither a response nor an instance.
    """

    def send_once(requests: Iterator[list[Exchange]]) -> LatencyStats:
        ports = [int(run.endpoint().rpartition(":")[2])]
        return uvloop.run(run_load(HttpClient, ports, lambda: next(requests, []), [], 64, math.inf))

    hosts = range(math.ceil(run.options.instances / INSTANCES_PER_HOST))
    services = range(min(CONSUL_SERVICES, run.options.instances))
    address, elapsed_s, latencies_s = IPv4Address("198.18.0.0"), 0.0, list[float]()
    while elapsed_s < run.options.seconds:
        address += 1
        nodes = (json.dumps({"Node": f"host-{host}", "Address": str(address)}) for host in hosts)
        send_once(http_exchange("PUT", "catalog/register", node) for node in nodes)
        wait_idle()
        stats = send_once(http_exchange("GET", f"health/service/service-{n}", "", f'"{address}"') for n in services)
        elapsed_s += stats.last_response_s - stats.started_s
        latencies_s += stats.latencies_s
    run.record_latencies("health-uncached", len(latencies_s) / elapsed_s, latencies_s)


def cluster_factories(service: str, certificates: Path | None) -> list[Callable[[Path], Nodes]]:
    """Return the constructors of the peer's cluster and of Quorate's."""

    def settings(node: int) -> str:
        return QUOTA_SETTINGS + tls_settings(certificates, node)

    quorate = partial(QuorateNodes, service=service, settings=settings)
    if service == "etcd":
        print(etcd_version())
        etcd = partial(EtcdCluster, certificates=certificates, options=ETCD_OPTIONS)
        return [etcd, partial(quorate, get_mode=etcd_mode)]
    return (
        [ZooKeeperCluster, quorate]
        if service == "zookeeper"
        else [ConsulCluster, partial(quorate, get_mode=consul_mode)]
    )


def medians(rounds: list[Figures]) -> Figures:
    """Return the median of each measurement, but the total of the failed requests."""

    def combine(case: str, unit: str) -> float:
        values = [figures[case][unit] for figures in rounds]
        return sum(values) if unit == "failed" else round(statistics.median(values), 2)

    return {case: {unit: combine(case, unit) for unit in units} for case, units in rounds[0].items()}


def print_comparison(results: dict[str, Figures]) -> None:
    (peer_name, peer), (_, quorate) = results.items()
    print(f"\n{'case':<16}{'unit':<15}{'Quorate':>10}{peer_name:>11}{'ratio':>8}")
    for case, figures in quorate.items():
        unit, value = next(iter(figures.items()))
        if not peer[case][unit]:
            raise BenchmarkError(f"{peer_name} completed no operation in the case {case}: run the benchmark again")
        print(f"{case:<16}{unit:<15}{value:>10,.1f}{peer[case][unit]:>11,.1f}{value / peer[case][unit]:>8.2f}")


MEASURES = {"etcd": measure_etcd, "zookeeper": measure_zookeeper, "consul": measure_consul}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("service", choices=MEASURES)
    parser.add_argument("--keys", type=int, help="the number of keys or znodes")
    parser.add_argument("--instances", type=int, default=10_000, help="of Consul services (default %(default)s)")
    parser.add_argument("--value-bytes", type=int, default=VALUE_BYTES, help="size of each value (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=10, help="length of each case (default 10)")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each system (default 3)")
    parser.add_argument("--only", nargs="+", metavar="CASE", help="the cases to run after the fill")
    parser.add_argument("--secure", action="store_true", help="for etcd: use TLS, authentication and a lease")
    parser.add_argument("--skip-peer", action="store_true", help="only Quorate")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the medians to this file")
    options = parser.parse_args()
    if options.secure and options.service != "etcd":
        raise BenchmarkError("--secure is only available for etcd")
    rounds: dict[str, list[Figures]] = {}
    with tempfile.TemporaryDirectory(prefix="quorate-bench-") as parent:
        certificates = Path(parent, "certificates") if options.secure else None
        if certificates is not None:
            make_certificates(certificates, 3)
        for create in cluster_factories(options.service, certificates)[options.skip_peer :] * options.rounds:
            wait_idle()
            with tempfile.TemporaryDirectory(dir=parent) as name, create(Path(name)) as nodes:
                run = Round(nodes, Path(name), options)
                MEASURES[options.service](run)
                rounds.setdefault(nodes.name, []).append(run.figures)
                for process in nodes.processes:
                    process.kill()  # The data is discarded, and a graceful shutdown can take many seconds.
    results = {system: medians(figures) for system, figures in rounds.items()}
    if not options.skip_peer:
        print_comparison(results)
    if options.json is not None:
        options.json.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    with exit_on_error():
        main()
