"""The format of the results that `make soak` records. Each commit has its own file, and no run is ever removed."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

import msgspec

from scripts.soak.catalog import FIRST_SEED, Step

RESULTS_DIR = "tests/soak-results"


class Outcome(msgspec.Struct, omit_defaults=True):
    """The totals of a step's journal."""

    is_complete: bool = False
    counts: dict[str, int] = {}
    failures: dict[str, str] = {}
    """The reason for each seed, test or mutant that failed."""
    details: dict[str, dict[str, int]] = {}
    """Further counts: those of each test file, or a campaign's faults and routine operations under the key "faults"."""


class Run(msgspec.Struct):
    """One execution of a step, which may have been resumed several times."""

    step: str
    command: str
    date: str
    """When the command was last started or resumed, in UTC."""
    directory: str
    """Holds the journal, the log and the files of failed seeds. It is not committed."""
    machines: list[str] = []
    duration_s: float = 0
    exit_codes: list[int | None] = []
    """One for each start of the command. `None` means that its end was not observed."""
    source_changed: bool = False
    outcome: Outcome = msgspec.field(default_factory=Outcome)
    journal: list[str] = []
    """The lines of an unfinished campaign's journal, from which another clone resumes it."""

    @property
    def has_failed(self) -> bool:
        """Whether a check or the command failed, even in an incomplete run. An end by a signal is no failure."""
        return bool(self.outcome.failures) or 0 < (self.exit_codes[-1] or 0) < 128

    @property
    def is_complete(self) -> bool:
        return self.outcome.is_complete and not self.source_changed

    @property
    def status(self) -> str:
        if self.source_changed:
            return "invalid, because the source changed"
        if not self.is_complete:
            return "incomplete, with failures" if self.has_failed else "incomplete"
        return "failed" if self.outcome.failures or self.exit_codes[-1] else "passed"


class Results(msgspec.Struct):
    """All runs on one commit, oldest first."""

    commit: str
    runs: list[Run] = []
    first_seed: int | None = None
    """The commit's `FIRST_SEED`, which identifies its release candidate."""

    def latest(self, step: str) -> Run | None:
        return next((run for run in reversed(self.runs) if run.step == step), None)

    def save(self, root: Path) -> None:
        """Replace the file atomically, so that an interruption cannot destroy earlier runs."""
        path = root / RESULTS_DIR / f"{self.commit[:12]}.json"
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.with_suffix(".tmp").open("wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(self)) + b"\n")
            file.flush()
            os.fsync(file)
        path.with_suffix(".tmp").replace(path)


def load_results(root: Path) -> dict[str, Results]:
    """Return the results in a checkout, by commit."""
    files = [msgspec.json.decode(path.read_bytes(), type=Results) for path in (root / RESULTS_DIR).glob("*.json")]
    return {results.commit: results for results in files}


def runs_by_date(history: Iterable[Results]) -> list[tuple[str, Run]]:
    """Return all runs with their commits, oldest first."""
    return sorted(((each.commit, run) for each in history for run in each.runs), key=lambda pair: pair[1].date)


def current_runs(history: Iterable[Results], steps: Iterable[Step]) -> dict[str, tuple[str, Run]]:
    """Return the commit and the run that count for each step: this candidate's latest complete or failed one."""
    commands = {step.name: step.command for step in steps}
    return {
        run.step: (commit, run)
        for commit, run in runs_by_date(each for each in history if each.first_seed == FIRST_SEED)
        if run.command == commands.get(run.step) and (run.is_complete or run.has_failed)
    }
