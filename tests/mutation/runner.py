"""Searches for mutants in parallel worker processes, each of which applies one mutant and runs a few seeds.

Chunks of seeds are scheduled round-robin across the mutants, so most mutants are found early and all workers stay busy
until the end. The reported seed is the lowest one that finds the mutant, regardless of which worker finished first.
"""

from __future__ import annotations

import asyncio
import json
import tempfile
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, zip_longest

from tests.mutation.campaign import Finding

HANG = "hang"
STDERR_TAIL_BYTES = 2000
MAX_REPORTED_CHARS = 120


@dataclass(frozen=True, slots=True)
class Chunk:
    """A range of consecutive seeds that one worker process runs."""

    first: int
    count: int


@dataclass(slots=True)
class Target:
    """The state of the search for one mutant."""

    name: str
    chunks: Sequence[Chunk]
    finding: Finding | None = None
    """The finding with the lowest seed so far."""
    worker_error: str | None = None
    """The error message if a worker exited before it finished its chunk."""
    runs: int = 0

    def is_settled_before(self, seed: int) -> bool:
        """Return whether the outcome can no longer be changed by `seed` or any later seed."""
        return self.worker_error is not None or (self.finding is not None and self.finding.seed < seed)

    def record_finding(self, finding: Finding) -> None:
        if self.finding is None or finding.seed < self.finding.seed:
            self.finding = finding


@dataclass(slots=True)
class MutantSearch:
    """Runs worker processes until every target has been found or has run out of seeds.

    `command` builds a worker's command line, and `seed_timeout_s` is the wall-clock limit for one seed.
    """

    targets: Sequence[Target]
    command: Callable[[str, Chunk], Sequence[str]]
    seed_timeout_s: float
    report: Callable[[str], None]
    _tasks: deque[tuple[Target, Chunk]] = field(default_factory=deque)
    _running: list[tuple[Target, Chunk, Process]] = field(default_factory=list)

    async def run(self, jobs: int) -> None:
        rounds: Iterable[tuple[tuple[Target, Chunk] | None, ...]] = zip_longest(
            *([(target, chunk) for chunk in target.chunks] for target in self.targets)
        )
        self._tasks.extend(task for task in chain.from_iterable(rounds) if task is not None)
        async with asyncio.TaskGroup() as group:
            for _ in range(jobs):
                group.create_task(self._work())

    async def _work(self) -> None:
        while self._tasks:
            target, chunk = self._tasks.popleft()
            if not target.is_settled_before(chunk.first):
                await self._run_chunk(target, chunk)

    async def _run_chunk(self, target: Target, chunk: Chunk) -> None:
        with tempfile.TemporaryFile() as stderr_file:
            process = await asyncio.create_subprocess_exec(
                *self.command(target.name, chunk), stdin=DEVNULL, stdout=PIPE, stderr=stderr_file
            )
            entry = (target, chunk, process)
            self._running.append(entry)
            try:
                complete = await self._read_results(target, chunk, process)
                exit_code = await process.wait()
            finally:
                self._running.remove(entry)
                if process.returncode is None:
                    process.kill()
                    await process.wait()
            if not complete and not target.is_settled_before(chunk.first):
                stderr_file.seek(0)
                target.worker_error = (
                    f"worker exited with status {exit_code}: {stderr_file.read()[-STDERR_TAIL_BYTES:].decode().strip()}"
                )
                self.report(f"{target.name}: {target.worker_error}")
        if complete and target.finding is None:
            self.report(f"{target.name}: {target.runs} seeds without a finding")

    async def _read_results(self, target: Target, chunk: Chunk, process: Process) -> bool:
        """Record the worker's result for each seed. Return `False` if the worker exited prematurely."""
        assert process.stdout is not None
        for seed in range(chunk.first, chunk.first + chunk.count):
            try:
                async with asyncio.timeout(self.seed_timeout_s):
                    line = await process.stdout.readline()
            except TimeoutError:
                process.kill()
                self._on_finding(
                    target, Finding(seed, HANG, f"did not finish within {self.seed_timeout_s:.0f} s of real time")
                )
                return True
            if not line:
                return False
            result = json.loads(line)
            assert result["seed"] == seed, (target.name, seed, result)
            target.runs += 1
            if "check" in result:
                self._on_finding(target, Finding(seed, result["check"], result["text"]))
                return True
        return True

    def _on_finding(self, target: Target, finding: Finding) -> None:
        target.record_finding(finding)
        self.report(
            f"{target.name}: found by seed {finding.seed}, {finding.check}: {finding.text[:MAX_REPORTED_CHARS]}"
        )
        for other, chunk, process in self._running:
            if other is target and chunk.first > finding.seed and process.returncode is None:
                process.kill()
