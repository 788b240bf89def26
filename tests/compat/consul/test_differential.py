"""Sends random and malformed requests to Quorate and to a real Consul, and compares the responses."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.consul.differential import Comparison
from tests.support.consul.random_requests import MALFORMED, RequestGenerator
from tests.support.consul.servers import quorate_server, reference_server
from tests.support.marks import thorough

KV_STATE = ("kv/?recurse", "session/list")
CATALOG_STATE = ("catalog/nodes", "health/state/any", "health/service/web", "health/service/db")
AGENT_STATE = ("agent/services", "agent/checks", *CATALOG_STATE)

pytestmark = pytest.mark.processes


@pytest.fixture
def comparison(tmp_path: Path) -> Iterator[Comparison]:
    with reference_server(tmp_path / "consul") as reference, quorate_server(tmp_path / "quorate") as quorate:
        yield Comparison(reference, quorate)


@pytest.mark.parametrize(
    ("area", "seed", "steps"),
    [("all", 0, 60), *thorough(*((area, seed, 400) for area in ("kv", "catalog", "agent", "all") for seed in (1, 2)))],
)
def test_random_requests_get_the_same_responses(comparison: Comparison, area: str, seed: int, steps: int) -> None:
    make = RequestGenerator(seed)
    kv_writes = [make.kv_write, make.kv_write, make.transaction, make.session_write]
    kv_reads = [make.kv_read, make.kv_read, make.session_read]
    writes, reads, state = {
        "kv": (kv_writes, kv_reads, KV_STATE),
        "catalog": ([make.catalog_write], [make.catalog_read], CATALOG_STATE),
        "agent": ([make.agent_write], [make.agent_read], AGENT_STATE),
        "all": ([*kv_writes, make.catalog_write], [*kv_reads, make.catalog_read], KV_STATE + CATALOG_STATE),
    }[area]
    for _ in range(steps):
        comparison.write(make.random.choice(writes)(), make.random.choice(reads)(), state)
        comparison.send(make.random.choice(reads)())
        if comparison.mismatches:
            pytest.fail("\n".join(map(str, [*comparison.writes[-8:], "", *comparison.mismatches])), pytrace=False)
        make.sessions = len(comparison.sides[0].sessions)


@pytest.mark.thorough
def test_malformed_requests_get_the_same_errors(comparison: Comparison) -> None:
    for request in MALFORMED:
        comparison.send(request)
    if comparison.mismatches:
        pytest.fail("\n".join(comparison.mismatches), pytrace=False)
