"""The files that outlast a mutation run: the committed seed file, and a local journal for resuming."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from tests.mutation.campaign import Finding

SEEDS_FILE: Final = Path(__file__).with_name("seeds.json")
"""Maps each mutant to the seed that last found it. A seed is only a hint, because changes to the code alter its run."""


def read_seeds(path: Path) -> dict[str, int]:
    return msgspec.json.decode(path.read_bytes(), type=dict[str, int])


def save_seed(path: Path, name: str, seed: int) -> None:
    """Update one entry of the seed file atomically."""
    seeds = read_seeds(path)
    if seeds.get(name) != seed:
        temporary = path.with_suffix(".tmp")
        temporary.write_text(json.dumps(seeds | {name: seed}, indent=2, sort_keys=True) + "\n", encoding="utf-8")
        temporary.replace(path)


@dataclass(frozen=True, slots=True)
class SeedResult:
    """The result of running one seed with a mutant or with the unmutated code."""

    name: str
    seed: int
    cpu_s: float
    """For a worker's first seed, this includes the start of the process."""
    finding: Finding | None = None


class Journal:
    """An append-only file with the result of every seed that finished on one version of the code."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.results: defaultdict[str, dict[int, SeedResult]] = defaultdict(dict)
        """The results by name and seed."""
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a+b") as file:
            file.seek(0)
            *lines, torn_line = file.read().split(b"\n")
            file.truncate(file.tell() - len(torn_line))
        for line in lines:
            result = msgspec.json.decode(line, type=SeedResult)
            self.results[result.name][result.seed] = result

    def append(self, result: SeedResult) -> None:
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(result) + b"\n")
        self.results[result.name][result.seed] = result

    def cpu_s(self, name: str) -> float:
        return sum(result.cpu_s for result in self.results[name].values())
