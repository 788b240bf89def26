"""The format of the results that `make bench` records."""

from __future__ import annotations

from pathlib import Path
from typing import Literal, TypeAlias

import msgspec

ROOT = Path(__file__).resolve().parents[2]
RESULTS_FILE = ROOT / "bench" / "results" / "comparison.json"

Build: TypeAlias = Literal["compiled", "uncompiled"]


class Setup(msgspec.Struct, frozen=True):
    """Everything that all measurements of one step must have in common."""

    commit: str
    machine: str
    host_digest: str
    """Distinguishes machines of the same model without publishing their names."""
    versions: dict[str, str]


class Measurement(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of one case on one system. The case's row in the catalog gives the unit of `value`."""

    value: float
    p99_ms: float | None = None
    failed_requests: int = 0


Measurements: TypeAlias = dict[str, dict[str, Measurement]]
"""Measurements by system and case."""


class Round(msgspec.Struct, frozen=True):
    """One execution of a step's command."""

    build: Build
    command: str
    duration_s: int
    measurements: Measurements


class StepRecord(msgspec.Struct):
    """The completed rounds of one step, with the commit and the machine on which they ran."""

    setup: Setup
    date: str
    rounds: list[Round] = []


class Results(msgspec.Struct):
    """The latest record of each step."""

    steps: dict[str, StepRecord] = {}

    @classmethod
    def load(cls, path: Path) -> Results:
        if not path.exists():
            return cls()
        return msgspec.json.decode(path.read_bytes(), type=cls)

    def save(self, path: Path) -> None:
        """Replace the file atomically, so that an interruption cannot destroy earlier rounds."""
        path.parent.mkdir(exist_ok=True)
        temporary = path.with_suffix(".tmp")
        temporary.write_bytes(msgspec.json.format(msgspec.json.encode(self)) + b"\n")
        temporary.replace(path)

    def rounds_of(self, step: str, build: Build) -> list[Round]:
        return [done for done in self.steps[step].rounds if done.build == build] if step in self.steps else []

    def samples(self, step: str, system: str, case: str, build: Build = "compiled") -> list[Measurement]:
        """Return the measurement of a case in each round that has one."""
        rounds = [done.measurements.get(system, {}) for done in self.rounds_of(step, build)]
        return [cases[case] for cases in rounds if case in cases]
