"""Searches for mutants in parallel worker processes, each of which applies one mutant and runs a few seeds.

The search is breadth-first: the mutant that has used the least CPU time gets the next time slice. A mutant has at most
one worker, so no seed is still running when another one finds it.

A finding counts only if it comes from the check that the mutant names, and if the unmutated code passes the same seed.
This *control run* takes priority over the search, and all mutants of a campaign share it. Decisions derive from the
journal, so a later search resumes where this one stopped.
"""

from __future__ import annotations

import asyncio
import enum
import signal
import tempfile
from asyncio.subprocess import DEVNULL, PIPE
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from tests.mutation.campaign import Finding
from tests.mutation.mutant import Mutant, is_test
from tests.mutation.records import Journal, SeedResult, read_seeds, save_seed
from tests.mutation.worker import CONTROL_PREFIX, seed_cpu_limit_s

HANG: Final = "hang"
STDERR_TAIL_BYTES: Final = 2000
MAX_REPORTED_CHARS: Final = 120
MIN_TIME_SLICE_S: Final = 1.0
MAX_TIME_SLICE_S: Final = 30.0
"""A slice is half of the CPU time that the mutant has used, within these bounds, which amortizes process starts."""
MAX_FAILED_CONTROLS: Final = 3
"""The search abandons a campaign after the unmutated code has failed this many of its seeds."""
MAX_OTHER_FINDINGS: Final = 10
"""The search abandons a mutant after this many seeds have failed in another way than through the mutant's check."""


class Status(enum.Enum):
    FOUND = "found"
    SURVIVED = "survived"
    WRONG_CHECK = "wrong check"
    NOT_FINISHED = "not finished"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The state of the search for one mutant."""

    mutant: Mutant
    status: Status
    runs: int
    finding: Finding | None
    """The failure of the mutant's check. Unless the status is `FOUND`, it still needs its control run."""
    other_checks: Sequence[str]
    """The check of each seed that failed in another way."""


@dataclass(frozen=True, slots=True)
class Job:
    """The arguments of one worker process."""

    name: str
    seeds: Sequence[int]
    time_slice_s: float = MIN_TIME_SLICE_S


class MutantSearch:
    """Runs the workers that `command` describes until every mutant has been found or has passed `max_seeds` seeds."""

    def __init__(
        self,
        mutants: Sequence[Mutant],
        max_seeds: int,
        seeds_file: Path,
        journal: Journal,
        command: Callable[[Job], Sequence[str]],
        log: Callable[[str], None],
    ) -> None:
        self.mutants = mutants
        self.journal = journal
        self.worker_errors: dict[str, str] = {}
        self._max_seeds = max_seeds
        self._seeds_file = seeds_file
        self._command = command
        self._log = log
        self._running: dict[str, asyncio.Task[None]] = {}
        self._saved: set[str] = set()

    async def run(self, workers: int) -> None:
        """Run the search. Cancelling it kills the workers, and loses only the seeds that they were running."""
        self._save_new_findings()
        async with asyncio.TaskGroup() as group:
            while True:
                while len(self._running) < workers and (job := self._next_job()) is not None:
                    self._running[job.name] = group.create_task(self._run_job(job))
                if not self._running:
                    return
                await asyncio.wait(self._running.values(), return_when=asyncio.FIRST_COMPLETED)
                self._running = {name: task for name, task in self._running.items() if not task.done()}

    def outcome(self, mutant: Mutant) -> Outcome:
        failed = self.failed_controls(mutant.campaign)
        results = [result for seed, result in self.journal.results[mutant.name].items() if seed not in failed]
        findings = [result.finding for result in results if result.finding is not None]
        finding = next((each for each in findings if each.check in mutant.checks), None)
        other_checks = [each.check for each in findings if each.check not in mutant.checks]
        status = Status.NOT_FINISHED
        if finding is not None and finding.seed in self.journal.results[CONTROL_PREFIX + mutant.campaign]:
            status = Status.FOUND
        elif finding is None and (len(results) >= self._seed_limit(mutant) or len(other_checks) >= MAX_OTHER_FINDINGS):
            status = Status.WRONG_CHECK if other_checks else Status.SURVIVED
        return Outcome(mutant, status, len(results), finding, other_checks)

    def _seed_limit(self, mutant: Mutant) -> int:
        return 1 if is_test(mutant.campaign) else self._max_seeds

    def failed_controls(self, campaign: str) -> dict[int, Finding]:
        """Return the failures of the unmutated code, by seed. These seeds prove nothing about a mutant."""
        controls = self.journal.results[CONTROL_PREFIX + campaign]
        return {seed: result.finding for seed, result in controls.items() if result.finding is not None}

    def _next_job(self) -> Job | None:
        candidates = []
        for mutant in self.mutants:
            outcome, control = self.outcome(mutant), CONTROL_PREFIX + mutant.campaign
            if (
                outcome.status is not Status.NOT_FINISHED
                or self.worker_errors.keys() & {mutant.name, control}
                or len(self.failed_controls(mutant.campaign)) >= MAX_FAILED_CONTROLS
            ):
                continue
            if outcome.finding is not None and control not in self._running:
                return Job(control, [outcome.finding.seed])
            if outcome.finding is None and mutant.name not in self._running:
                candidates.append(mutant)
        if not candidates:
            return None
        mutant = min(candidates, key=lambda candidate: self.journal.cpu_s(candidate.name))
        time_slice_s = min(max(MIN_TIME_SLICE_S, self.journal.cpu_s(mutant.name) / 2), MAX_TIME_SLICE_S)
        return Job(mutant.name, self._remaining_seeds(mutant), time_slice_s)

    def _remaining_seeds(self, mutant: Mutant) -> list[int]:
        """Return the seeds to try: the recorded one, those of the campaign's other mutants, and then all others.

        A seed that found many mutants has effective faults, and usually needs no further control run.
        """
        recorded = read_seeds(self._seeds_file)
        own = [recorded[mutant.name]] if mutant.name in recorded else []
        counts = Counter(recorded.get(other.name) for other in self.mutants if other.campaign == mutant.campaign)
        failed = self.failed_controls(mutant.campaign)
        others = sorted(range(self._max_seeds + len(failed)), key=lambda seed: -counts[seed])
        skipped = {*self.journal.results[mutant.name], *failed}
        seeds = [seed for seed in dict.fromkeys(own + others) if seed not in skipped]
        return seeds[: self._seed_limit(mutant) - self.outcome(mutant).runs]

    async def _run_job(self, job: Job) -> None:
        pending = deque(job.seeds)
        with tempfile.TemporaryFile() as stderr_file:
            # In its own process group, the worker does not receive Ctrl-C, which would look like a failure.
            process = await asyncio.create_subprocess_exec(
                *self._command(job), stdin=DEVNULL, stdout=PIPE, stderr=stderr_file, process_group=0
            )
            assert process.stdout is not None
            try:
                async for line in process.stdout:
                    result, seed = msgspec.json.decode(line, type=SeedResult), pending.popleft()
                    assert (result.name, result.seed) == (job.name, seed), (job, result)
                    self._on_result(result)
                await process.wait()
            finally:
                if process.returncode is None:
                    with suppress(ProcessLookupError):
                        process.kill()
                    await process.communicate()
            if process.returncode == -signal.SIGPROF:
                limit_s = seed_cpu_limit_s(job.name)
                finding = Finding(pending[0], HANG, f"did not finish within {limit_s:.0f} s of CPU time")
                self._on_result(SeedResult(job.name, finding.seed, limit_s, finding))
            elif process.returncode != 0 or len(pending) == len(job.seeds):
                stderr_file.seek(0)
                stderr = stderr_file.read()[-STDERR_TAIL_BYTES:].decode(errors="replace").strip()
                self.worker_errors[job.name] = f"worker exited with status {process.returncode}: {stderr}"
                self._log(f"{job.name}: {self.worker_errors[job.name]}")
            elif not any(each.finding for each in self.journal.results[job.name].values()):
                self._log(f"{job.name}: {len(self.journal.results[job.name])} seeds without a finding")

    def _on_result(self, result: SeedResult) -> None:
        self.journal.append(result)
        if (finding := result.finding) is not None:
            self._log(f"{result.name}: seed {result.seed} fails, {finding.check}: {finding.text[:MAX_REPORTED_CHARS]}")
        if finding is not None or result.name.startswith(CONTROL_PREFIX):
            self._save_new_findings()

    def _save_new_findings(self) -> None:
        for mutant in self.mutants:
            if mutant.name in self._saved or is_test(mutant.campaign):
                continue
            if (outcome := self.outcome(mutant)).status is Status.FOUND:
                assert outcome.finding is not None
                save_seed(self._seeds_file, mutant.name, outcome.finding.seed)
                self._saved.add(mutant.name)
