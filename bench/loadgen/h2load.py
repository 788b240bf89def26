"""Generates gRPC load with nghttp2's `h2load` (Debian package `nghttp2-client`), which repeats one request.

h2load counts every response with HTTP status 200 as a success and ignores the gRPC status in the trailers. The caller
must therefore verify the requests in another way, for example with `H2LoadResult.response_bytes`.

Logging latencies costs h2load one system call per response, which takes more CPU away from a faster server. Throughput
is therefore measured without the log, and latencies in a second run with the same load.

One h2load process sends one body and thus writes one key. `run` starts one process per body and splits the connections
among them.
"""

from __future__ import annotations

import os
import re
import shutil
import statistics
import struct
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from harness.cluster import CA_ENV_VAR, BenchmarkError, MissingSoftwareError

UNITS = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30}


class H2LoadResult(msgspec.Struct, frozen=True):
    """The throughput, latencies and failures of one h2load measurement."""

    requests: int
    """The number of successful requests in the throughput run, excluding the warm-up and the latency run."""
    per_second: float
    p50_us: float
    p99_us: float
    response_bytes: float
    """The average number of DATA bytes per response."""
    failed: int


@dataclass(frozen=True)
class Concurrency:
    """The number of connections, and of concurrent streams per connection, that h2load uses."""

    connections: int
    streams: int
    """Concurrent streams per connection."""

    def __str__(self) -> str:
        return f"{self.connections}x{self.streams}"


def grpc_frame(message: bytes) -> bytes:
    """Return `message` with the gRPC length prefix, uncompressed."""
    return struct.pack(">BI", 0, len(message)) + message


def run(
    endpoint: str,
    path: str,
    bodies: Sequence[bytes],
    shape: Concurrency,
    seconds: int,
    warmup_seconds: int,
    directory: Path,
) -> H2LoadResult:
    """Measure throughput and then latency, with one process per request body. Raise `BenchmarkError` on failure."""
    program = shutil.which("h2load")
    if program is None:
        raise MissingSoftwareError("h2load is not installed: scripts/install-peers.sh installs it")
    if shape.connections % len(bodies):
        raise BenchmarkError(f"{shape.connections} connections cannot be split among {len(bodies)} keys")
    scheme = "https" if CA_ENV_VAR in os.environ else "http"
    commands = []
    for i, body in enumerate(bodies):
        data = directory / f"body-{i}"
        data.write_bytes(grpc_frame(body))
        commands.append(
            [
                program, "-d", str(data), "--warm-up-time", str(warmup_seconds),
                "-c", str(shape.connections // len(bodies)), "-m", str(shape.streams),
                "-H", "content-type: application/grpc", "-H", "te: trailers", f"{scheme}://{endpoint}{path}",
            ]
        )  # fmt: skip
    outputs = run_in_parallel([[*command, "-D", str(seconds)] for command in commands])
    logs = [directory / f"h2load-{i}.log" for i in range(len(commands))]
    for log in logs:
        log.unlink(missing_ok=True)
    latency_run_seconds = max(1, seconds // 2)
    run_in_parallel(
        [
            [*command, "-D", str(latency_run_seconds), "--log-file", str(log)]
            for command, log in zip(commands, logs, strict=True)
        ]
    )
    return parse_results(outputs, [int(line.split(b"\t")[2]) for log in logs for line in log.read_bytes().splitlines()])


def send(endpoint: str, path: str, body: bytes, shape: Concurrency, requests: int, headers: Sequence[str]) -> None:
    """Send a fixed number of requests, however long that takes. Raise `BenchmarkError` on failure."""
    program = shutil.which("h2load")
    if program is None:
        raise MissingSoftwareError("h2load is not installed: scripts/install-peers.sh installs it")
    with tempfile.NamedTemporaryFile() as data:
        data.write(grpc_frame(body))
        data.flush()
        all_headers = ["content-type: application/grpc", "te: trailers", *headers]
        options = ["-d", data.name, "-n", str(requests), "-c", str(shape.connections), "-m", str(shape.streams)]
        run_in_parallel([[program, *options, *(p for h in all_headers for p in ("-H", h)), f"http://{endpoint}{path}"]])


def run_in_parallel(commands: Sequence[Sequence[str]]) -> list[str]:
    """Run the commands concurrently and return their outputs. Raise `BenchmarkError` if one fails."""
    processes = [
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) for command in commands
    ]
    outputs = [process.communicate()[0] for process in processes]
    for process, output in zip(processes, outputs, strict=True):
        if process.returncode:
            raise BenchmarkError(f"h2load exited with code {process.returncode}:\n{output}")
    return outputs


def parse_results(outputs: Sequence[str], latencies_us: list[int]) -> H2LoadResult:
    """Combine the outputs of concurrent h2load processes into one result."""
    succeeded = failed = 0
    per_second = data_bytes = 0.0
    for output in outputs:
        rate = re.search(r"finished in .*?, ([0-9.]+) req/s", output)
        counts = re.search(
            r"requests: .* (\d+) done, (\d+) succeeded, (\d+) failed, (\d+) errored, (\d+) timeout", output
        )
        data = re.search(r"traffic: .* ([0-9.]+)([KMG]?)B \(\d+\) data", output)
        if rate is None or counts is None or data is None:
            raise BenchmarkError(f"cannot parse the output of h2load:\n{output}")
        per_second += float(rate[1])
        succeeded += int(counts[2])
        failed += sum(map(int, counts.group(3, 4, 5)))
        data_bytes += float(data[1]) * UNITS[data[2]]
    if not succeeded or not latencies_us:
        raise BenchmarkError(f"no request succeeded:\n{outputs[0]}")
    latencies_us.sort()
    return H2LoadResult(
        requests=succeeded,
        per_second=per_second,
        p50_us=statistics.median(latencies_us),
        p99_us=latencies_us[len(latencies_us) * 99 // 100],
        response_bytes=data_bytes / succeeded,
        failed=failed,
    )
