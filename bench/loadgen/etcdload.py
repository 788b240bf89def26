"""Compiles and runs `etcdload.c`, the load generator for etcd's KV service over many keys."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import msgspec

from harness.cluster import BENCH_DIR, CA_ENV_VAR, BenchmarkError, MissingSoftwareError

VALUE_BYTES = 1024
KEY_BYTES = len("/registry/pods/ns-000/pod-000000000")


class EtcdLoadResult(msgspec.Struct, frozen=True):
    """The throughput, latencies and failures that `etcdload` reports."""

    succeeded: int
    failed: int
    per_second: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    watched_bytes: int


class EtcdLoadGenerator:
    """Runs `etcdload` on a fixed number of keys, with TLS if `CA_ENV_VAR` is set."""

    def __init__(self, directory: Path, keys: int) -> None:
        compiler = shutil.which("cc")
        if compiler is None:
            raise MissingSoftwareError("no C compiler: the load generator needs `cc` (Debian: apt install gcc)")
        self._program = directory / "etcdload"
        self.options: dict[str, object] = {"keys": keys, "size": VALUE_BYTES}
        """The command-line options of every run, without the leading dashes."""
        tls_flags = ["-DWITH_TLS", "-lssl"] if CA_ENV_VAR in os.environ else []
        command = [compiler, "-O2", "-o", str(self._program), str(BENCH_DIR / "loadgen" / "etcdload.c"), *tls_flags]
        if subprocess.run(command, check=False).returncode:
            raise MissingSoftwareError("cannot compile the load generator (Debian: apt install libc6-dev libssl-dev)")

    def start(self, endpoint: str, **options: object) -> subprocess.Popen[str]:
        arguments = [text for name, value in (self.options | options).items() for text in (f"--{name}", str(value))]
        port = endpoint.rpartition(":")[2]
        return subprocess.Popen([self._program, *arguments, port], stdout=subprocess.PIPE, text=True)

    def finish(self, process: subprocess.Popen[str]) -> EtcdLoadResult:
        """Wait for the generator and return its result. If it fails, it prints why and this raises `BenchmarkError`."""
        output, _ = process.communicate()
        if process.returncode != 0:
            raise BenchmarkError("the load generator failed")
        return msgspec.json.decode(output, type=EtcdLoadResult)

    def run(self, endpoint: str, **options: object) -> EtcdLoadResult:
        return self.finish(self.start(endpoint, **options))
