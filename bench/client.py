"""quorate.Client beside the clients that people use today, each on its own server: `python bench/client.py --help`.

Puts, linearizable gets, and locks taken and released, with one caller and with 64.  Callers are threads, or tasks where
the library is asynchronous; each has a key and a lock of its own.  All servers run at the same time on loopback, with
three nodes each but for Redis, and are used in turn, case by case and round after round.  Redis runs twice: as it
comes, when a crash loses up to a second of writes, and with `appendfsync always`, when it syncs as the others do.

python-etcd3 needs protobuf 3, so it has an environment of its own, and so have the others.  They are made on the first
run, in a cache folder.
"""

from __future__ import annotations

import argparse
import contextlib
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
    MissingPeer,
    QuorateNodes,
    ZooKeeperCluster,
    free_ports,
    reported_errors,
    stop_process,
    wait_for_modes,
)
from harness.etcd_cluster import EtcdCluster, etcd_mode

CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "quorate-bench-clients"
ENVIRONMENTS = {
    "python-etcd3": ("etcd3==0.12.0", "protobuf<3.21", "tenacity<7"),
    "others": ("aetcd==1.0.0", "kazoo>=2.10", "redis>=5"),
}
OPERATIONS = ("put", "get", "lock")
CALLERS = (1, 64)
RIVALS = ("python-etcd3", "aetcd", "kazoo")
"""Clients of servers that promise the same.  Redis is shown beside them."""
LEAST_RATIOS = {1: 1.0, 64: 3.0}
"""By callers: of Quorate's calls a second to those of the fastest rival."""


class Load(msgspec.Struct, frozen=True):
    """What `client_load.py` printed."""

    calls_per_second: float
    median_us: float


class Redis:
    """One server of Debian's package."""

    def __init__(self, folder: Path, sync: str) -> None:
        self.name = f"redis-{sync}"
        program = shutil.which("redis-server")
        if program is None:
            raise MissingPeer("Redis is not installed: scripts/install-peers.sh installs it")
        port = free_ports(1)
        self.endpoints = [f"127.0.0.1:{port}"]
        data = folder / self.name
        data.mkdir()
        self._command = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(data), "--save", ""]
        self._command += ["--appendonly", "yes", "--appendfsync", sync]
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Redis:
        self._process = subprocess.Popen(self._command, stdout=subprocess.DEVNULL)
        self.modes()
        return self

    def modes(self) -> dict[str, str]:
        def mode(endpoint: str) -> str | None:
            ask = ["redis-cli", "-p", endpoint.split(":")[1], "ping"]
            return "leader" if subprocess.run(ask, capture_output=True).stdout == b"PONG\n" else None

        return wait_for_modes(self.endpoints, lambda: None, mode)

    def __exit__(self, *reason: object) -> None:
        if self._process is not None:
            stop_process(self._process)


@dataclass(frozen=True)
class Contestant:
    """A library, the Python that has it, and its server."""

    name: str
    library: str
    python: str
    server: Cluster

    def run(self, operation: str, callers: int, seconds: float) -> Load:
        """Raises BenchmarkError."""
        leader = next(at for at, mode in self.server.modes().items() if mode in ("leader", "standalone"))
        command = [self.python, str(BENCH_DIR / "loadgen" / "client_load.py"), self.library, leader, operation]
        command += ["--callers", str(callers), "--seconds", str(seconds)]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode != 0:
            raise BenchmarkError(f"{self.name}, {operation}:\n{done.stderr[-2000:]}")
        return msgspec.json.decode(done.stdout, type=Load)


def python_of(environment: str) -> str:
    """Its interpreter; the environment is made if it is not there."""
    python = CACHE / environment / "bin" / "python"
    if not python.exists():
        print(f"Installing {', '.join(ENVIRONMENTS[environment])} ...", flush=True)
        subprocess.run([sys.executable, "-m", "venv", python.parents[1]], check=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", *ENVIRONMENTS[environment]], check=True)
    return str(python)


def contestants(folder: Path, stack: contextlib.ExitStack) -> list[Contestant]:
    """Their servers run until `stack` is closed."""
    old, others = python_of("python-etcd3"), python_of("others")
    quorate = stack.enter_context(QuorateNodes(folder, service="etcd", ask=etcd_mode))
    etcd = stack.enter_context(EtcdCluster(folder))
    zookeeper = stack.enter_context(ZooKeeperCluster(folder))
    relaxed, strict = (stack.enter_context(Redis(folder, sync)) for sync in ("everysec", "always"))
    return [
        Contestant("quorate", "quorate", sys.executable, quorate),
        Contestant("quorate, async", "quorate-async", sys.executable, quorate),
        Contestant("python-etcd3", "python-etcd3", old, etcd),
        Contestant("aetcd", "aetcd", others, etcd),
        Contestant("kazoo", "kazoo", others, zookeeper),
        Contestant("redis-py, synced", "redis-py", others, strict),
        Contestant("redis-py, as it comes", "redis-py", others, relaxed),
    ]


def report(case: str, callers: int, loads: dict[str, list[Load]]) -> None:
    """A table of medians, and the ratio that counts."""
    rates = {name: median(load.calls_per_second for load in runs) for name, runs in loads.items()}
    print(f"\n{case}, {callers} caller{'s' if callers > 1 else ''}")
    for name, runs in loads.items():
        latency_us = median(load.median_us for load in runs)
        print(f"  {name:<24}{rates[name]:>10,.0f} /s {latency_us:>12,.0f} us")
    ours = max(rate for name, rate in rates.items() if name.startswith("quorate"))
    best = max(RIVALS, key=lambda name: rates[name])
    ratio, least = ours / rates[best], LEAST_RATIOS[callers]
    verdict = "met" if ratio >= least else "MISSED"
    print(f"  {ratio:.2f} times {best}, the fastest of the others; wanted {least:g}: {verdict}", flush=True)


def start_up_ms(rounds: int) -> float:
    """Processor time of importing quorate and its client, in milliseconds."""
    program = "import time; b = time.process_time(); import quorate; quorate.Client; print(time.process_time() - b)"
    runs = [subprocess.run([sys.executable, "-c", program], capture_output=True, text=True) for _ in range(rounds)]
    return median(float(run.stdout) for run in runs) * 1000


def parse_arguments(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="each case so often; medians are shown (default: 3)")
    parser.add_argument("--seconds", type=float, default=3.0, help="length of a measurement (default: 3)")
    parser.add_argument("--only", default=",".join(OPERATIONS), help="operations, separated by commas")
    parser.add_argument("--data", type=Path, help="folder for the servers' data (default: the system's for such files)")
    return parser.parse_args(arguments)


def main() -> None:
    arguments = parse_arguments()
    with (
        tempfile.TemporaryDirectory(prefix="bench-client-", dir=arguments.data) as folder,
        contextlib.ExitStack() as stack,
    ):
        print(f"import quorate, and its client: {start_up_ms(9):.0f} ms of processor time; wanted 100 at most")
        everybody = contestants(Path(folder), stack)
        for operation in arguments.only.split(","):
            for callers in CALLERS:
                loads: dict[str, list[Load]] = {one.name: [] for one in everybody}
                for _ in range(arguments.rounds):
                    for one in everybody:
                        loads[one.name].append(one.run(operation, callers, arguments.seconds))
                report(operation, callers, loads)


if __name__ == "__main__":
    with reported_errors():
        main()
