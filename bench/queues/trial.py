"""Runs the producers and workers of one measurement, checks its journal, and accounts for the CPU time."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import replace

from harness.cluster import BENCH_DIR, BenchmarkError, cpu_seconds, stop_process
from queues.systems import Deployment
from queues.workload import CORRUPT, RECORD, SETTINGS_ENV_VAR, Request, Run, Settings

TIMEOUT_S = 600
STALL_TIMEOUT_S = 60
"""The time without any progress after which the missing jobs count as lost."""


@dataclass
class Process:
    """A producer or a worker. It prints "ready" when it has started, and a producer does so after each request too."""

    role: str
    popen: subprocess.Popen[bytes]
    log: Path
    requests: int = 0

    def is_ready(self) -> bool:
        return len(re.findall(rb"\bready\b", self.log.read_bytes())) > self.requests


def descendants(process_id: int) -> Iterator[int]:
    for children in Path(f"/proc/{process_id}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # The thread has ended.
            for child in map(int, children.read_text().split()):
                yield child
                yield from descendants(child)


def check_runs(runs: Sequence[Run], jobs: int) -> None:
    """Raise `BenchmarkError` unless each job ran exactly once, and intact."""
    counts = Counter(run.number for run in runs)
    if counts != Counter(range(jobs)):
        corrupt = counts.pop(CORRUPT, 0)
        missing, repeated = len(set(range(jobs)) - counts.keys()), sum(count > 1 for count in counts.values())
        raise BenchmarkError(f"of {jobs} jobs, {missing} are missing, {repeated} ran again, and {corrupt} were corrupt")


class Trial(contextlib.ExitStack):
    """The processes and the journal of one case on one system. Leaving the context stops the processes."""

    def __init__(self, directory: Path, deployment: Deployment, job_bytes: int, is_async: bool, slots: int | None):
        super().__init__()
        self.deployment = deployment
        self._directory = directory
        self._journal = directory / "journal"
        self._journal.touch()
        self._settings = Settings(
            deployment.endpoint, str(self._journal), job_bytes, is_async, slots, deployment.batch_size
        )
        self._processes: list[Process] = []
        self._jobs = 0
        self.callback(self._stop)

    def _start(self, role: str, count: int, arguments: list[str], callers: int = 1) -> list[Process]:
        environment = os.environ | {
            SETTINGS_ENV_VAR: msgspec.json.encode(replace(self._settings, callers=callers)).decode(),
            "PYTHONPATH": f"{self.deployment.source_dir}{os.pathsep}{BENCH_DIR}",
            "QUORATE_URL": self.deployment.endpoint,
        }
        for _ in range(count):
            log = self._directory / f"process-{len(self._processes)}.log"
            with log.open("wb") as file:
                command = [sys.executable, *arguments]
                popen = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, stderr=file, env=environment)
            self._processes.append(Process(role, popen, log))
        self._wait_ready()
        return self._processes[-count:]

    def _stop(self) -> None:
        for process in self._processes:
            process.popen.terminate()
        for process in self._processes:
            stop_process(process.popen)

    def _wait_until(self, is_done: Callable[[], bool], timeout_s: float, interval_s: float = 0.005) -> bool:
        """Return whether the condition became true in time. Raise `BenchmarkError` if a process exits."""
        deadline_s = time.monotonic() + timeout_s
        while not is_done():
            for process in self._processes:
                if (code := process.popen.poll()) is not None:
                    raise BenchmarkError(
                        f"a {process.role} exited with code {code}:\n{process.log.read_text()[-3000:]}"
                    )
            if time.monotonic() > deadline_s:
                return False
            time.sleep(interval_s)
        return True

    def _wait_ready(self) -> None:
        for process in self._processes:
            if not self._wait_until(process.is_ready, TIMEOUT_S):
                raise BenchmarkError(f"a {process.role} is not ready:\n{process.log.read_text()[-3000:]}")

    def start_producers(self, count: int, callers: int = 1, command: str = "produce") -> list[Process]:
        return self._start("producer", count, ["-m", self.deployment.app, command], callers)

    def start_workers(self, count: int) -> None:
        self._start("worker", count, self.deployment.worker_arguments(self._settings.slots))

    def send(self, producers: Sequence[Process], request: Request) -> float:
        """Divide a request among the producers, and return the seconds that they took."""
        start_s = time.monotonic()
        for index, producer in enumerate(producers):
            assert producer.popen.stdin is not None
            share = replace(request, numbers=request.numbers[index :: len(producers)])
            producer.popen.stdin.write(msgspec.json.encode(share) + b"\n")
            producer.popen.stdin.flush()
            producer.requests += 1
        self._wait_ready()
        return time.monotonic() - start_s

    def new_numbers(self, count: int) -> list[int]:
        """Return the numbers for more jobs, which the checks then expect."""
        self._jobs += count
        return list(range(self._jobs - count, self._jobs))

    def count_runs(self) -> int:
        return self._journal.stat().st_size // RECORD.size

    def wait_for_runs(self) -> None:
        """Wait until there are as many runs as jobs, or the workers have stalled."""
        while (before := self.count_runs()) < self._jobs:
            self._wait_until(lambda: self.count_runs() >= self._jobs, STALL_TIMEOUT_S, 0.02)
            if self.count_runs() == before:
                return

    def finish(self) -> list[Run]:
        """Stop the processes, and return the runs. Raise `BenchmarkError` unless each job ran once and is gone."""
        is_empty = self._wait_until(lambda: self.deployment.count_jobs() == 0, STALL_TIMEOUT_S, 0.1)
        self._stop()
        runs = [Run(*fields) for fields in RECORD.iter_unpack(self._journal.read_bytes())]
        check_runs(runs, self._jobs)
        if not is_empty:
            raise BenchmarkError(f"{self.deployment.count_jobs()} jobs ran, but were not acknowledged")
        return runs

    def check_stored(self) -> None:
        if (stored := self.deployment.count_jobs()) != self._jobs:
            raise BenchmarkError(f"the queue has {stored} jobs, expected {self._jobs}")

    def cpu_by_role(self) -> dict[str, float]:
        """Return the CPU seconds so far of each server, the producers, the workers, and the workers' children."""
        roles = {process.popen.pid: f"{process.role}s" for process in self._processes}
        roles |= {child: f"{role}' children" for parent, role in roles.items() for child in descendants(parent)}
        for name, parent in self.deployment.process_ids.items():
            roles |= dict.fromkeys([parent, *descendants(parent)], name)
        seconds: dict[str, float] = {}
        for process_id, role in roles.items():
            with contextlib.suppress(OSError):  # The process has ended.
                seconds[role] = seconds.get(role, 0) + cpu_seconds(process_id)
        return seconds

    def print_cpu(self, phase: str, before: dict[str, float], jobs: int) -> None:
        """Print the CPU time per job since `cpu_by_role` returned `before`."""
        used_us = {role: 1e6 * (now - before.get(role, 0)) / jobs for role, now in self.cpu_by_role().items()}
        parts = ", ".join(f"{role} {time_us:,.0f}" for role, time_us in used_us.items())
        print(f"    CPU µs per job, {phase}: {sum(used_us.values()):,.0f} = {parts}", flush=True)
