"""Tests that the objects workload passes under faults and that its checkers detect inconsistent histories."""

from __future__ import annotations

import pytest

from quorate.simulation.runner.run import PlanOptions
from quorate.simulation.runtime import machine
from quorate.simulation.workloads.objects.checker import ObjectsHistory, RequestRecord
from quorate.simulation.workloads.objects.deletion_checker import DeletionHistory
from quorate.simulation.workloads.objects.journals import JournalHistory
from tests.support.simulation.seeds import run_seed


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_objects_workload_passes_under_all_faults(protocol: str) -> None:
    result = run_seed(2, PlanOptions(service="objects", protocol=protocol, duration_s=5.0))
    assert result.violation is None
    assert all(result.coverage[name] for name in ("calls completed", "transactions completed", "strong reads"))
    assert result.coverage["watched states"]
    assert all(result.coverage[name] for name in ("journal writes", "journal revisions", "journal timers fired"))
    assert any(count for name, count in result.coverage.items() if "callbacks after" in name)


@pytest.mark.integration
def test_unsharded_run_passes_if_every_clock_is_behind_the_true_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """User code dates its tasks by the true time, so they fall due only after the clocks are synchronized."""
    monkeypatch.setattr(machine, "EPOCH_MS", machine.EPOCH_MS - 20 * 60_000)
    assert run_seed(3, PlanOptions(service="objects", duration_s=2.0, faults=())).violation is None


def write_request(
    name: str, version: int | None, *, key: str = "a", started_s: float = 0, ended_s: float | None = 9
) -> RequestRecord:
    """Return a request whose response reported that it wrote `version`."""
    written = {} if version is None else {key: version}
    return RequestRecord(name, started_s, ended_s, {key: version - 1} if version else {}, written, (key,))


def rejected_request(name: str, read_version: int) -> RequestRecord:
    return RequestRecord(name, 0, 9, {"a": read_version}, {}, ("a",), was_rejected=True)


def request_with_follow_up(name: str, follow_up_id: str) -> RequestRecord:
    return RequestRecord(name, 0, 9, {"a": 0}, {"a": 1}, ("a",), follow_up_id=follow_up_id, follow_up_key="b")


@pytest.mark.parametrize(
    ("requests", "logs", "check"),
    [
        ([write_request("1", 1), write_request("2", 2)], {"a": ["1", "2"]}, None),
        ([write_request("1", 1), write_request("lost", None, ended_s=None)], {"a": ["1"]}, None),
        ([write_request("1", 1), write_request("unheard", None, ended_s=None)], {"a": ["1", "unheard"]}, None),
        ([request_with_follow_up("1", "later")], {"a": ["1"], "b": ["later"]}, None),
        ([write_request("1", 1)], {"a": ["1", "1"]}, "exactly once"),
        ([write_request("1", 1)], {"a": []}, "responses"),
        ([write_request("1", 1), write_request("2", 1)], {"a": ["2", "1"]}, "responses"),
        ([rejected_request("1", 0)], {"a": ["1"]}, "rejected requests"),
        ([RequestRecord("1", 0, None, write_keys=("a", "b"))], {"a": ["1"], "b": []}, "atomicity"),
        ([write_request("1", 1)], {"a": ["1", "nobody's"]}, "tasks"),
        (
            [write_request("1", 1, ended_s=1), rejected_request("late", 0), write_request("2", 2)],
            {"a": ["1", "2"]},
            None,
        ),
        (
            [write_request("1", 1, ended_s=1), RequestRecord("late", 2, 3, {"a": 0}, was_rejected=True)],
            {"a": ["1"]},
            "strict serializability",
        ),
    ],
)
def test_inconsistent_history_is_detected(
    requests: list[RequestRecord], logs: dict[str, list[str]], check: str | None
) -> None:
    history = ObjectsHistory()
    history.requests = requests
    assert {failed_check for failed_check, _ in history.violations(logs)} >= ({check} if check else set())
    assert check is not None or not [*history.violations(logs)]


@pytest.mark.parametrize(("deletions", "unknown", "is_valid"), [(1, 0, True), (0, 1, True), (0, 0, False)])
def test_object_may_disappear_only_through_a_deletion(deletions: int, unknown: int, is_valid: bool) -> None:
    history = DeletionHistory(scratch_creations=1, scratch_deletions=deletions, scratch_unknown_outcomes=unknown)
    assert any(history.violations([], [], [])) != is_valid


def test_follow_up_is_pending_until_it_runs() -> None:
    history = ObjectsHistory()
    history.requests = [request_with_follow_up("1", "later"), RequestRecord("never done", 0, follow_up_id="nor this")]
    assert history.pending_follow_ups({"a": ["1"], "b": []}) == ["later"]
    assert history.pending_follow_ups({"a": ["1"], "b": ["later"]}) == []


@pytest.mark.parametrize(
    ("reads", "log", "checks"),
    [
        ([(["start 1 7"], 3), (["start 1 7", "fire 1 7"], 9)], ["start 1 7", "fire 1 7"], []),
        ([(["append 1 7"], 3)], ["append 1 8"], ["stored state"]),
        ([(["append 1 7"], 3)], [], ["stored state"]),
        ([(["append 1 7"], 3), (["append 1 7"], 4)], ["append 1 7"], ["revisions"]),
        ([(["append 1 7"], 0)], ["append 1 7"], ["revisions"]),
        ([], ["start 1 7", "cancel 2 7", "fire 1 7"], ["cancelled tasks"]),
        ([], ["start 1 7", "start 2 7", "fire 1 7"], ["cancelled tasks"]),
    ],
)
def test_journal_checks(reads: list[tuple[list[str], int]], log: list[str], checks: list[str]) -> None:
    history = JournalHistory()
    for entries, revision in reads:
        history.record_read("a", entries, revision)
    assert [check for check, _ in history.violations("a", log)] == checks
