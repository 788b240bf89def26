"""Tests for the mutation runner, using fake workers that print canned results."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping

from tests.mutation.report import result_rows
from tests.mutation.runner import HANG, Chunk, MutantSearch, Target

FAKE_WORKER = """
import json, select, sys
at, first, count = map(int, sys.argv[1:])
for seed in range(first, first + count):
    if seed == at - 1000:
        select.select([], [], [])  # for ever
    if seed == at - 2000:
        sys.exit("no such module")
    if seed >= at:
        print(json.dumps({"seed": seed, "check": "election safety", "text": "two leaders"}))
        break
    print(json.dumps({"seed": seed}), flush=True)
"""
"""The first argument is the lowest seed with a finding. Add 1000 to hang at that seed, or 2000 to exit with an
error.
"""
NEVER = 900


def search(
    found_at: Mapping[str, int], chunks: list[Chunk], jobs: int, seed_timeout_s: float = 60.0
) -> dict[str, Target]:
    def command(name: str, chunk: Chunk) -> list[str]:
        return [sys.executable, "-I", "-c", FAKE_WORKER, str(found_at[name]), str(chunk.first), str(chunk.count)]

    targets = [Target(name, chunks) for name in found_at]
    asyncio.run(MutantSearch(targets, command, seed_timeout_s, lambda _: None).run(jobs))
    return {target.name: target for target in targets}


def test_lowest_seed_is_reported_for_any_number_of_workers() -> None:
    chunks = [Chunk(0, 3), Chunk(3, 3), Chunk(6, 2)]
    for jobs in (1, 4):
        targets = search({"soon": 0, "late": 4, "last": 7, "never": NEVER}, chunks, jobs)
        assert [row[1:] for row in result_rows(list(targets.values()))] == [
            ("1", "election safety"),
            ("5", "election safety"),
            ("8", "election safety"),
            ("> 8", "survived"),
        ]


def test_search_stops_once_mutant_is_found() -> None:
    target = search({"soon": 1}, [Chunk(0, 2), Chunk(2, 2), Chunk(4, 2)], 1)["soon"]
    assert target.runs == 2


def test_hanging_run_is_a_finding() -> None:
    finding = search({"stuck": 1000}, [Chunk(0, 2)], 1, seed_timeout_s=0.2)["stuck"].finding
    assert finding is not None and (finding.seed, finding.check) == (0, HANG)


def test_worker_failure_is_not_a_finding() -> None:
    target = search({"bad": 2001}, [Chunk(0, 2), Chunk(2, 2)], 1)["bad"]
    assert target.finding is None
    assert target.worker_error is not None and "no such module" in target.worker_error
    assert result_rows([target]) == [("bad", "-", "worker failed")]
