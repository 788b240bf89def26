"""Seeded random tests of two-phase commit with the shop workload, whose seeds must also detect every mutant."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter

import pytest

from tests.mutation.consensus_mutants.two_phase_commit import MUTANTS
from tests.mutation.mutant import Mutant
from tests.mutation.records import SEEDS_FILE, read_seeds
from tests.support.paths import ROOT
from tests.support.two_phase_commit.shop import FAULT_PROFILES, FaultProfile, run

pytestmark = pytest.mark.integration

SEEDS = 200

ALWAYS_EXPECTED = ("in doubt for long", "committed", "aborted after prepare", "begun", "outcomes", "audits", "rejected")


@pytest.mark.parametrize("profile", FAULT_PROFILES, ids=lambda profile: profile.name)
def test_transactions_are_atomic_under_every_fault_profile(profile: FaultProfile) -> None:
    counts: Counter[str] = Counter()
    for seed in range(FAULT_PROFILES.index(profile), SEEDS + len(FAULT_PROFILES), len(FAULT_PROFILES)):
        counts += run(seed).counts
    # Make sure that the runs exercised each case, because otherwise they would check nothing.
    expected = {*ALWAYS_EXPECTED}
    expected |= {"lost"} if profile.loss else set()
    expected |= {"repeated"} if profile.duplication else set()
    expected |= {"late"} if profile.lateness else set()
    if profile.crash:
        expected |= {"crashed with unsynced records", "restarted in doubt", "restarted with commits"}
    expected |= {"taken over", "fenced"} if profile.take_over else set()
    assert {name for name in expected if counts[name] < 5} == set()


def test_run_is_deterministic() -> None:
    for seed in range(len(FAULT_PROFILES)):
        first, second = run(seed), run(seed)
        assert first.counts == second.counts
        assert [host.log for host in first.env.hosts.values()] == [host.log for host in second.env.hosts.values()]


def test_there_are_enough_mutants_and_their_names_are_unique() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS) >= 8


@pytest.mark.soak
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_seeds_detect_mutant(mutant: Mutant) -> None:
    first_seed = read_seeds(SEEDS_FILE).get(mutant.name, 0)  # The worker stops at the first failure of any check.
    process = subprocess.run(
        [sys.executable, "-m", "tests.mutation.worker", mutant.name, *map(str, range(first_seed, SEEDS))],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    assert any(f'"check":"{check}"' in process.stdout for check in mutant.checks), (
        f"{SEEDS} seeds did not detect the mutant: {mutant.description}"
    )
