"""Tests for the benchmark that compares strong and eventually consistent objects."""

from __future__ import annotations

import pytest

from quorate.lab.comparison.objects import OBJECT_PARTITIONS, ObjectsResult, measure_objects
from quorate.lab.comparison.profiles import PROFILES, STEPS, VARIANTS
from quorate.lab.comparison.testbed import BenchmarkConfig

pytestmark = pytest.mark.integration


WRITES = 4
LEADER_CUT_OFF, MINORITY_CUT_OFF = OBJECT_PARTITIONS


def acknowledged(result: ObjectsResult) -> list[dict[str, int]]:
    return [{name: level.acknowledged for name, level in side.levels.items()} for side in result.sides]


def test_minority_accepts_only_level_one_and_replicas_converge() -> None:
    result = measure_objects(BenchmarkConfig(VARIANTS["raft"], 3, PROFILES["zones"], "0"), MINORITY_CUT_OFF, WRITES)
    assert acknowledged(result) == [
        {"strong": WRITES, "one": WRITES, "quorum": WRITES, "all": 0},
        {"strong": 0, "one": WRITES, "quorum": 0, "all": 0},
    ]
    assert result.sides[1].levels["strong"].latency is None
    assert result.strong_converged_s is not None and 0 < result.strong_converged_s < 10
    assert result.eventual_converged_s is not None and 0 < result.eventual_converged_s < 10


def test_level_one_takes_no_round_trip() -> None:
    result = measure_objects(BenchmarkConfig(VARIANTS["raft"], 3, STEPS, "0"), None, WRITES)
    round_trips = [
        {name: level.latency and round(level.latency.p50_ms / 100) for name, level in side.levels.items()}
        for side in result.sides
    ]
    assert round_trips[0] == {"strong": 1, "one": 0, "quorum": 2, "all": 2}
    assert result.eventual_converged_s is None


@pytest.mark.parametrize("variant", VARIANTS)
def test_isolated_leader_accepts_level_one_with_every_protocol_reproducibly(variant: str) -> None:
    config = BenchmarkConfig(VARIANTS[variant], 5, PROFILES["lossy"], "0")
    result = measure_objects(config, LEADER_CUT_OFF, WRITES)
    assert acknowledged(result)[0] == {"strong": 0, "one": WRITES, "quorum": 0, "all": 0}
    assert measure_objects(config, LEADER_CUT_OFF, WRITES) == result
