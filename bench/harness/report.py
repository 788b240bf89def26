"""Reports benchmark measurements against their targets, and reads the memory use of processes."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from harness.cluster import BenchmarkError

MIB = 1 << 20


@dataclass(frozen=True)
class Metric:
    """One measured value for one node, with an optional upper limit as its target."""

    node: int
    what: str
    value: float
    unit: str
    target: float | None = None

    def __str__(self) -> str:
        verdict = ""
        if self.target is not None:
            verdict = f"  target {self.target:g}: {'met' if self.value <= self.target else 'MISSED'}"
        return f"node {self.node}  {self.what:<58} {self.value:>10,.1f} {self.unit:<6}{verdict}"


class Report:
    """Prints each measurement as it is added, and keeps all of them for JSON output."""

    def __init__(self) -> None:
        self.metrics: list[Metric] = []

    def add(self, metric: Metric) -> None:
        self.metrics.append(metric)
        print(metric, flush=True)


def written_bytes(process_id: int) -> int:
    """Return the bytes that a process has caused to be written to disk."""
    fields = dict(line.split(": ") for line in Path(f"/proc/{process_id}/io").read_text().splitlines())
    return int(fields["write_bytes"])


def memory_mib(process_id: int, field: str = "VmRSS") -> float:
    """Return a field of /proc/PID/status in MiB. VmRSS is the current resident size, and VmHWM is its peak."""
    for line in Path(f"/proc/{process_id}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) / 1024
    raise BenchmarkError(f"/proc/{process_id}/status has no {field}")
