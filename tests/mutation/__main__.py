"""Check that the default campaigns find every mutant (`make mutants`).

The unmutated code must pass a few seeds before the search. Afterwards it must pass every seed that found a mutant,
because otherwise the finding may have another cause. The exit status is 1 if a mutant survived, a worker failed, or the
unmutated code failed.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from tests.mutation.catalog import MUTANTS
from tests.mutation.report import markdown_table, text_table
from tests.mutation.runner import Chunk, MutantSearch, Target
from tests.mutation.worker import CONTROL_PREFIX

CHUNK_SEEDS: Final = 10
CONTROL_SEEDS: Final = 4
SEED_TIMEOUT_S: Final = 180.0
"""Wall-clock limit for one seed. A seed normally takes a few seconds, so reaching it indicates an infinite loop."""


def split_seeds(seeds: int) -> list[Chunk]:
    return [Chunk(first, min(CHUNK_SEEDS, seeds - first)) for first in range(0, seeds, CHUNK_SEEDS)]


def report(line: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {line}", file=sys.stderr, flush=True)


def search(targets: Sequence[Target], jobs: int, duration_s: float | None) -> None:
    def command(name: str, chunk: Chunk) -> list[str]:
        duration = [] if duration_s is None else [str(duration_s)]
        return [sys.executable, "-m", "tests.mutation.worker", name, str(chunk.first), str(chunk.count), *duration]

    asyncio.run(MutantSearch(targets, command, SEED_TIMEOUT_S, report).run(jobs))


def passes_unmutated(seeds: Mapping[str, Iterable[int]], jobs: int, duration_s: float | None) -> bool:
    """Return whether the unmutated code passes the given seeds of each campaign.

    Each seed runs separately, so that every failing seed is reported.
    """
    targets = [
        Target(CONTROL_PREFIX + campaign, [Chunk(seed, 1)])
        for campaign, campaign_seeds in seeds.items()
        for seed in campaign_seeds
    ]
    search(targets, jobs, duration_s)
    return all(target.finding is None and target.worker_error is None for target in targets)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seeds", type=int, default=300, help="maximum number of seeds per mutant (default: 300)")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="number of worker processes (default: one per core)"
    )
    parser.add_argument("--only", nargs="+", metavar="NAME", choices=list(MUTANTS), help="run only these mutants")
    parser.add_argument("--duration", type=float, metavar="S", help="simulated seconds per run")
    parser.add_argument("--markdown", action="store_true", help="print the table as Markdown")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    jobs, duration_s = options.jobs, options.duration
    names = options.only or list(MUTANTS)
    campaigns = dict.fromkeys(MUTANTS[name].campaign for name in names)
    control_seeds = range(min(CONTROL_SEEDS, options.seeds))
    if not passes_unmutated(dict.fromkeys(campaigns, control_seeds), jobs, duration_s):
        report("the unmutated code fails: fix that first")
        return 1
    targets = [Target(name, split_seeds(options.seeds)) for name in names]
    search(targets, jobs, duration_s)
    catching_seeds: dict[str, set[int]] = {campaign: set() for campaign in campaigns}
    for target in targets:
        if target.finding is not None:
            catching_seeds[MUTANTS[target.name].campaign].add(target.finding.seed)
    control_passed = passes_unmutated(
        {campaign: sorted(seeds) for campaign, seeds in catching_seeds.items()}, jobs, duration_s
    )
    print(markdown_table(targets) if options.markdown else text_table(targets))
    survivors = [target.name for target in targets if target.finding is None]
    print(f"\n{len(targets) - len(survivors)} of {len(targets)} mutants found")
    if survivors:
        print(f"not found: {', '.join(survivors)}")
    if not control_passed:
        print("the unmutated code fails on seeds that found mutants, so those findings may have another cause")
    return 1 if survivors or not control_passed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
