"""The accidents lead to the places for which they were made, and nothing goes wrong there."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from quorate.simulation.faults import FAULTS, Setting
from quorate.simulation.faults.scenarios.rare_paths import ACCIDENTS
from quorate.simulation.runner.run import ACCIDENTAL_COVERAGE, TAILS, run
from quorate.simulation.runtime.plan import Injection, Plan
from tests.support.marks import thorough

BEGIN_S = 2.0
QUIET_S = 1.0
SEEDS = 12
"""Two or three are enough as a rule."""


@pytest.mark.parametrize(
    ("protocol", "places"),
    [
        ("raft", (*ACCIDENTAL_COVERAGE, TAILS)),
        *thorough(("paxos", ("members told by a promise",))),
    ],
)
def test_accidents_lead_where_they_should(protocol: str, places: tuple[str, ...]) -> None:
    passed: Counter[str] = Counter()
    for seed in range(SEEDS):
        outcome = run(_one_after_the_other(protocol, seed))
        assert outcome.violation is None, outcome.violation
        passed += outcome.coverage
        if all(passed[place] for place in places):
            return
    raise AssertionError(f"{SEEDS} seeds did not lead to {[place for place in places if not passed[place]]}")


def _one_after_the_other(protocol: str, seed: int) -> Plan:
    random, at_s = Random(seed), BEGIN_S
    injections: list[Injection] = []
    for accident in ACCIDENTS:
        if accident.protocol == protocol or (accident.protocol is None and protocol == "raft"):
            length_s = accident.length_s[0]
            injections += accident.draw(random, Setting(3, 10, at_s, at_s + length_s, frozenset({protocol})))
            at_s += length_s + QUIET_S
    in_order = tuple(sorted(injections, key=lambda injection: injection.at_s))
    return Plan(
        seed=seed, protocol=protocol, operations_per_s=50.0, duration_s=at_s, faults=tuple(FAULTS), injections=in_order
    )
