"""The format of the results that `make soak` records. Each commit has its own file, and no run is ever removed."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

RESULTS_DIR = "tests/soak-results"


class Outcome(msgspec.Struct, omit_defaults=True):
    """The totals of a step's journal."""

    is_complete: bool = False
    counts: dict[str, int] = {}
    failures: dict[str, str] = {}
    """The reason for each seed, test or mutant that failed."""
    details: dict[str, dict[str, int]] = {}
    """Further counts: those of each test file, or a campaign's under the key "faults"."""


class Run(msgspec.Struct):
    """One execution of a step, which may have been resumed several times."""

    step: str
    command: str
    date: str
    directory: str
    """Holds the journal, the log and the files of failed seeds. It is not committed."""
    machines: list[str] = []
    duration_s: float = 0
    exit_codes: list[int | None] = []
    """One for each start of the command. `None` means that its end was not observed."""
    source_changed: bool = False
    outcome: Outcome = msgspec.field(default_factory=Outcome)

    @property
    def is_complete(self) -> bool:
        return self.outcome.is_complete and not self.source_changed

    @property
    def status(self) -> str:
        if self.source_changed:
            return "invalid, because the source changed"
        if not self.is_complete:
            return "incomplete, with failures" if self.outcome.failures else "incomplete"
        return "failed" if self.outcome.failures or self.exit_codes[-1] else "passed"


class Results(msgspec.Struct):
    """All runs on one commit, oldest first."""

    commit: str
    runs: list[Run] = []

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
