"""Tests that the workload of eventually consistent objects passes under faults, and that its checks can fail."""

from __future__ import annotations

from collections import Counter

import pytest

from quorate.services.objects.eventual.requests import Replicas
from quorate.simulation.runner.run import PlanOptions
from quorate.simulation.workloads.eventual.fixtures import Receipt, View
from quorate.simulation.workloads.eventual.history import (
    DataDirectory,
    EventualHistory,
    Execution,
    Outcome,
    RequestRecord,
)
from tests.support.marks import soak
from tests.support.simulation.seeds import run_seed


@pytest.mark.integration
@pytest.mark.parametrize(("nodes", "shards", "duration_s"), [(3, 1, 4.0), (5, 3, 8.0), *soak((5, 3, 20.0))])
def test_eventual_workload_passes_under_all_faults(nodes: int, shards: int, duration_s: float) -> None:
    options = PlanOptions(service="eventual", nodes=nodes, shards=shards, duration_s=duration_s, operations_per_s=50)
    missing = {"writes at level one", "overlapping quorums", "boards deleted"}
    for seed in range(5):  # The faults of a single seed may leave no quorum for the whole run.
        result = run_seed(seed, options)
        assert result.violation is None
        if not (missing := {name for name in missing if not result.coverage[name]}):
            return
    pytest.fail(f"no seed covered {sorted(missing)}")


class Script:
    """Builds the history of one board on three nodes, with one request per second."""

    def __init__(self) -> None:
        self.history = EventualHistory(Counter())
        self.key = self.history.current_key("a")
        self.history.directories.update({str(node): DataDirectory(node, last_seen_s=99) for node in range(3)})

    def call(
        self, node: int, before: int, after: int, replicas: Replicas = Replicas.ONE, *, has_token: bool = False
    ) -> RequestRecord:
        """Add a request that finds and leaves these marks in the set `items`."""
        board, number = self.history.boards[self.key], len(self.history.requests)
        request = RequestRecord(number, self.key, 0, replicas, has_token, number, "items" * (before != after))
        if after > before:
            request.mark = len(board.places)
            board.places.append("items")
        request.ended_s, request.outcome, request.receipt = number + 0.5, Outcome.DONE, Receipt(View(before), after)
        request.executions.append(Execution(number, self.history.directories[str(node)], 3, request.receipt))
        self.history.requests.append(request)
        board.requests.append(request)
        return request

    def failed_checks(self, final_marks: int) -> list[str]:
        return [check for check, _ in self.history.violations({self.key: final_marks})]


def test_removal_affects_exactly_the_writes_that_it_observed() -> None:
    script = Script()
    script.call(0, 0b00, 0b01)
    script.call(1, 0b00, 0b10)
    script.call(0, 0b01, 0b00)
    assert script.failed_checks(0b10) == []
    assert script.failed_checks(0b00) == ["durability"]
    assert script.failed_checks(0b11) == ["deleted data"]
    assert script.failed_checks(0b110) == ["rejected requests"]


@pytest.mark.parametrize(
    ("replicas", "lost_nodes", "checks"),
    [
        (Replicas.ONE, "0", []),
        (Replicas.ONE, "12", ["durability"]),
        (Replicas.QUORUM, "0", ["durability"]),
        (Replicas.QUORUM, "01", []),
    ],
)
def test_write_may_be_lost_only_with_its_replicas(replicas: Replicas, lost_nodes: str, checks: list[str]) -> None:
    script = Script()
    script.call(0, 0, 1, replicas)
    for node in lost_nodes:
        script.history.directories[node].is_lost = True
    assert script.failed_checks(0) == checks


@pytest.mark.parametrize(
    ("node", "replicas", "has_token", "checks"),
    [
        (1, Replicas.ONE, False, []),
        (0, Replicas.ONE, False, ["local durability"]),
        (1, Replicas.ONE, True, ["session"]),
        (1, Replicas.QUORUM, False, ["quorum"]),
    ],
)
def test_stale_read_is_detected(node: int, replicas: Replicas, has_token: bool, checks: list[str]) -> None:
    script = Script()
    script.call(0, 0, 1, Replicas.QUORUM)
    script.call(node, 0, 0, replicas, has_token=has_token)
    assert script.failed_checks(1) == checks


def test_session_may_be_lost_only_after_a_loss() -> None:
    script = Script()
    writer = script.history.directories["0"]
    writer.replica_ids.add("r")
    script.history.lost_sessions.append((script.call(1, 0, 0), {"r"}))
    assert script.failed_checks(0) == ["session lost"]
    writer.is_lost = True
    assert script.failed_checks(0) == []
