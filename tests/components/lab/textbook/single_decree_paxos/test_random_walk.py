"""Seeded random tests that single-decree Paxos chooses exactly one value under faults, and that all mutants fail."""

from __future__ import annotations

import pytest

from quorate.simulation.runtime.violation import Violation
from tests.support.marks import soak
from tests.support.single_decree_paxos.environment import Roles
from tests.support.single_decree_paxos.mutants import MUTANTS
from tests.support.single_decree_paxos.random_walk import walk

pytestmark = pytest.mark.integration

MAX_MUTANT_SEEDS = 1500
"""Each mutant must be detected within this many seeds. Almost all are detected within 100."""


@pytest.mark.parametrize("seeds", [150, *soak(600)])
def test_one_proposed_value_is_chosen_and_learned_on_every_walk(seeds: int) -> None:
    envs = [walk(seed) for seed in range(seeds)]
    assert all(len(env.checker.chosen) == 1 for env in envs)
    # Walks without competing proposals would check nothing.
    contended = [env for env in envs if len({proposal.value for proposal in env.checker.accepted}) > 1]
    many_ballots = [env for env in envs if len(env.checker.accepted) > 4]
    restarted = [env for env in envs if sum(host.starts for host in env.hosts.values()) > 20]
    for subset in (contended, many_ballots, restarted):
        assert len(subset) > seeds // 20


@pytest.mark.parametrize("name", MUTANTS)
def test_walks_detect_mutant(name: str) -> None:
    assert is_detected(MUTANTS[name]), f"{MAX_MUTANT_SEEDS} seeds did not detect the mutant that {name}"


def is_detected(roles: Roles) -> bool:
    for seed in range(MAX_MUTANT_SEEDS):
        try:
            walk(seed, roles)
        except Violation:
            return True
    return False
