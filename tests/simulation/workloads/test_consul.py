"""Tests that the Consul workload passes under faults and that its checker detects inconsistent histories."""

from __future__ import annotations

import pytest

from quorate.services.consul.api.request import _Read
from quorate.simulation.runner.run import PlanOptions
from quorate.simulation.workloads.consul.checker import ConsulHistory, Hold, IndexedRead, SessionRecord
from tests.support.marks import integration
from tests.support.simulation.seeds import run_seed


@pytest.mark.parametrize("protocol", ["raft", *integration("paxos", "zab")])
def test_consul_workload_passes_under_all_faults(protocol: str) -> None:
    result = run_seed(3, PlanOptions(service="consul", protocol=protocol, duration_s=5.0))
    assert result.violation is None
    assert all(result.coverage[name] for name in ("get", "put", "sessions destroyed"))


def test_exception_in_a_handler_is_not_taken_for_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_Read, "evaluate", lambda _: 1 / 0)
    violation = run_seed(3, PlanOptions(service="consul", duration_s=2.0, faults=())).violation
    assert violation is not None and violation.check == "unexpected response"


def failed_checks(history: ConsulHistory) -> list[str]:
    return [violation.check for violation in history.violations()]


def session(**fields: float) -> SessionRecord:
    """Return a session that lasts until about 20 s, with a lock delay of 5 s."""
    return SessionRecord("id", "client-0", 10, 5, 0, False, **fields)


@pytest.mark.parametrize(
    ("record", "checks"),
    [
        (session(seen_ended_s=20), []),
        (session(seen_ended_s=15), ["session lifetime"]),
        (session(seen_ended_s=15, destroyed_s=14), []),
    ],
)
def test_session_lasts_for_twice_its_ttl(record: SessionRecord, checks: list[str]) -> None:
    assert failed_checks(ConsulHistory(sessions=[record])) == checks


@pytest.mark.parametrize(
    ("first", "acquired_s", "checks"),
    [
        (Hold("a", session(), 1, 1), 10, ["mutual exclusion"]),
        (Hold("b", session(), 1, 1), 10, []),
        (Hold("a", session(), 1, 1), 22, ["lock delay"]),
        (Hold("a", session(), 1, 1), 25, []),
        (Hold("a", session(), 1, confirmed_s=30), 25, ["mutual exclusion"]),
        (Hold("a", session(), 1, 1, released_s=9), 10, []),
        (Hold("a", session(destroyed_s=9), 1, 1), 10, ["lock delay"]),
    ],
)
def test_lock_has_one_holder_and_a_delay(first: Hold, acquired_s: float, checks: list[str]) -> None:
    assert failed_checks(ConsulHistory(holds=[first, Hold("a", session(), acquired_s, acquired_s)])) == checks


@pytest.mark.parametrize(
    ("second", "checks"),
    [
        (IndexedRead("client-1", 3, 4, 8, b"new", True), []),
        (IndexedRead("client-1", 3, 4, 7, b"new", False), ["missed change"]),
        (IndexedRead("client-1", 3, 4, 6, b"older", True), ["index order"]),
        (IndexedRead("client-1", 3, 4, 6, b"older", False), []),
        (IndexedRead("client-1", 1, 4, 6, b"older", True), []),
    ],
)
def test_index_follows_the_result(second: IndexedRead, checks: list[str]) -> None:
    history = ConsulHistory()
    history.reads["kv/a"] += [IndexedRead("client-0", 1, 2, 7, b"old", True), second]
    assert failed_checks(history) == checks
