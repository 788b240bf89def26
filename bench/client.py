"""Compares `quorate.Client` with popular Python clients for etcd, ZooKeeper and Redis, each on its own server.

It measures puts, linearizable gets and lock acquire/release cycles, with 1 and with 64 callers. Callers are threads, or
tasks if the library is asynchronous, and each has its own key and lock. All servers run at the same time on loopback,
with three nodes each except for Redis. The clients take turns in every round of every case. Redis runs twice: with
`appendfsync everysec`, where a crash loses up to a second of writes, and with `appendfsync always`, which syncs like
the other servers.

python-etcd3 needs protobuf 3, so it has its own virtual environment, and the other third-party clients share a second
one. Both are created in a cache directory on the first run.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import msgspec

from harness.cluster import (
    BENCH_DIR,
    BenchmarkError,
    Cluster,
    MissingSoftwareError,
    QuorateNodes,
    ZooKeeperCluster,
    exit_on_error,
    stop_process,
    wait_for_modes,
)
from harness.etcd_cluster import EtcdCluster, etcd_mode
from quorate.net.port_reservation import PortReservation

VENV_CACHE_DIR = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "quorate-bench-clients"
ENVIRONMENTS = {
    "python-etcd3": ("etcd3==0.12.0", "protobuf<3.21", "tenacity<7"),
    "others": ("aetcd==1.0.0", "kazoo>=2.10", "redis>=5"),
}
OPERATIONS = ("put", "get", "lock")
CALLERS = (1, 64)
COMPARABLE_CLIENTS = ("python-etcd3", "aetcd", "kazoo")
"""Clients whose servers give the same guarantees as Quorate. Redis is shown only for reference."""
MIN_RATIOS = {1: 1.0, 64: 3.0}
"""The target ratio of Quorate's throughput to that of the fastest comparable client, by number of callers."""


class LoadResult(msgspec.Struct, frozen=True):
    """The throughput and median latency reported by `client_load.py`."""

    calls_per_second: float
    median_us: float


class RedisServer:
    """A single Redis server from Debian's package, managed as a context manager."""

    def __init__(self, directory: Path, sync: str) -> None:
        self.name = f"redis-{sync}"
        program = shutil.which("redis-server")
        if program is None:
            raise MissingSoftwareError("Redis is not installed: scripts/install-peers.sh installs it")
        self._reservation = PortReservation()
        port = self._reservation.take_block(1)
        self.endpoints = [f"127.0.0.1:{port}"]
        data_dir = directory / self.name
        data_dir.mkdir()
        self._command = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(data_dir), "--save", ""]
        self._command += ["--appendonly", "yes", "--appendfsync", sync]
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> RedisServer:
        self._process = subprocess.Popen(self._command, stdout=subprocess.DEVNULL)
        self.modes()
        return self

    def modes(self) -> dict[str, str]:
        def mode(endpoint: str) -> str | None:
            command = ["redis-cli", "-p", endpoint.split(":")[1], "ping"]
            return "leader" if subprocess.run(command, capture_output=True).stdout == b"PONG\n" else None

        return wait_for_modes(self.endpoints, lambda: None, mode)

    def __exit__(self, *exc_info: object) -> None:
        if self._process is not None:
            stop_process(self._process)


@dataclass(frozen=True)
class ClientSetup:
    """A client library to benchmark, with its Python interpreter and its server."""

    name: str
    library: str
    python: str
    server: Cluster

    def run(self, operation: str, callers: int, seconds: float) -> LoadResult:
        """Run one measurement in a subprocess. Raise `BenchmarkError` if it fails."""
        leader = next(endpoint for endpoint, mode in self.server.modes().items() if mode in ("leader", "standalone"))
        command = [self.python, str(BENCH_DIR / "loadgen" / "client_load.py"), self.library, leader, operation]
        command += ["--callers", str(callers), "--seconds", str(seconds)]
        process = subprocess.run(command, capture_output=True, text=True)
        if process.returncode != 0:
            raise BenchmarkError(f"{self.name}, {operation}:\n{process.stderr[-2000:]}")
        return msgspec.json.decode(process.stdout, type=LoadResult)


def ensure_venv(environment: str) -> str:
    """Return the interpreter of a virtual environment, creating the environment if necessary."""
    python = VENV_CACHE_DIR / environment / "bin" / "python"
    if not python.exists():
        print(f"Installing {', '.join(ENVIRONMENTS[environment])} ...", file=sys.stderr)
        subprocess.run([sys.executable, "-m", "venv", python.parents[1]], check=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", *ENVIRONMENTS[environment]], check=True)
    return str(python)


def start_client_setups(directory: Path, stack: contextlib.ExitStack) -> list[ClientSetup]:
    """Start all servers, which run until `stack` is closed, and return the client setups."""
    etcd3_python, others_python = ensure_venv("python-etcd3"), ensure_venv("others")
    quorate = stack.enter_context(QuorateNodes(directory, service="etcd", get_mode=etcd_mode))
    etcd = stack.enter_context(EtcdCluster(directory))
    zookeeper = stack.enter_context(ZooKeeperCluster(directory))
    relaxed, strict = (stack.enter_context(RedisServer(directory, sync)) for sync in ("everysec", "always"))
    return [
        ClientSetup("quorate", "quorate", sys.executable, quorate),
        ClientSetup("quorate, async", "quorate-async", sys.executable, quorate),
        ClientSetup("python-etcd3", "python-etcd3", etcd3_python, etcd),
        ClientSetup("aetcd", "aetcd", others_python, etcd),
        ClientSetup("kazoo", "kazoo", others_python, zookeeper),
        ClientSetup("redis-py, synced", "redis-py", others_python, strict),
        ClientSetup("redis-py, everysec", "redis-py", others_python, relaxed),
    ]


def print_report(case: str, callers: int, results: dict[str, list[LoadResult]]) -> None:
    """Print each client's median results, and Quorate's ratio to the fastest comparable client."""
    rates = {name: median(load.calls_per_second for load in runs) for name, runs in results.items()}
    print(f"\n{case}, {callers} caller{'s' if callers > 1 else ''}")
    for name, runs in results.items():
        latency_us = median(load.median_us for load in runs)
        print(f"  {name:<24}{rates[name]:>10,.0f} /s {latency_us:>12,.0f} us")
    quorate_rate = max(rate for name, rate in rates.items() if name.startswith("quorate"))
    best = max(COMPARABLE_CLIENTS, key=lambda name: rates[name])
    ratio, min_ratio = quorate_rate / rates[best], MIN_RATIOS[callers]
    verdict = "met" if ratio >= min_ratio else "MISSED"
    print(f"  {ratio:.2f} times {best}, the fastest of the others; target {min_ratio:g}: {verdict}", flush=True)


def measure_import_ms(rounds: int) -> float:
    """Return the median CPU time of importing `quorate` and its client, in milliseconds."""
    program = "import time; b = time.process_time(); import quorate; quorate.Client; print(time.process_time() - b)"
    runs = [subprocess.run([sys.executable, "-c", program], capture_output=True, text=True) for _ in range(rounds)]
    return median(float(run.stdout) for run in runs) * 1000


def parse_arguments(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="runs per case; medians are shown (default: 3)")
    parser.add_argument("--seconds", type=float, default=3.0, help="length of a measurement (default: 3)")
    parser.add_argument("--only", default=",".join(OPERATIONS), help="operations, separated by commas")
    parser.add_argument(
        "--data", type=Path, help="directory for the servers' data (default: the system's temporary directory)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the calls per second to this file")
    return parser.parse_args(arguments)


def main() -> None:
    arguments = parse_arguments()
    rates: dict[str, dict[str, float]] = {}
    with (
        tempfile.TemporaryDirectory(prefix="bench-client-", dir=arguments.data) as directory,
        contextlib.ExitStack() as stack,
    ):
        print(f"import quorate and its client: {measure_import_ms(9):.0f} ms of CPU time; target at most 100")
        setups = start_client_setups(Path(directory), stack)
        for operation in arguments.only.split(","):
            for callers in CALLERS:
                results: dict[str, list[LoadResult]] = {setup.name: [] for setup in setups}
                for _ in range(arguments.rounds):
                    for setup in setups:
                        results[setup.name].append(setup.run(operation, callers, arguments.seconds))
                print_report(operation, callers, results)
                for name, runs in results.items():
                    rate = median(load.calls_per_second for load in runs)
                    rates.setdefault(name, {})[f"{operation}-{callers}"] = round(rate)
    if arguments.json is not None:
        arguments.json.write_text(json.dumps(rates, indent=2))


if __name__ == "__main__":
    with exit_on_error():
        main()
