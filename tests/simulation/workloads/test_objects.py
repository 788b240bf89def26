"""Objects under faults: the runs pass, and what contradicts their promises is seen."""

from __future__ import annotations

import pytest

from quorate.simulation.runner.run import Options, run_seed
from quorate.simulation.workloads.objects.checker import Arena, Request
from quorate.simulation.workloads.objects.journals import JournalHistory


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_objects_keep_their_promises_under_all_faults(protocol: str) -> None:
    outcome = run_seed(3, Options(service="objects", protocol=protocol, duration_s=5.0))
    assert outcome.violation is None
    assert all(outcome.coverage[name] for name in ("calls answered", "transactions answered", "strong reads"))
    assert all(outcome.coverage[name] for name in ("journal writes", "journal revisions", "journal timers fired"))


def touch(name: str, version: int | None, *, key: str = "a", began_s: float = 0, ended_s: float | None = 9) -> Request:
    """One that was told that it made this version."""
    made = {} if version is None else {key: version}
    return Request(name, began_s, ended_s, {key: version - 1} if version else {}, made, (key,))


def refused(name: str, saw: int) -> Request:
    return Request(name, 0, 9, {"a": saw}, {}, ("a",), was_refused=True)


def asking(name: str, then: str) -> Request:
    return Request(name, 0, 9, {"a": 0}, {"a": 1}, ("a",), then=then, then_key="b")


@pytest.mark.parametrize(
    ("requests", "logs", "check"),
    [
        ([touch("1", 1), touch("2", 2)], {"a": ["1", "2"]}, None),
        ([touch("1", 1), touch("lost", None, ended_s=None)], {"a": ["1"]}, None),
        ([touch("1", 1), touch("unheard", None, ended_s=None)], {"a": ["1", "unheard"]}, None),
        ([asking("1", "later")], {"a": ["1"], "b": ["later"]}, None),
        ([touch("1", 1)], {"a": ["1", "1"]}, "once"),
        ([touch("1", 1)], {"a": []}, "answers"),
        ([touch("1", 1), touch("2", 1)], {"a": ["2", "1"]}, "answers"),
        ([refused("1", 0)], {"a": ["1"]}, "refusals"),
        ([Request("1", 0, None, touches=("a", "b"))], {"a": ["1"], "b": []}, "atomicity"),
        ([touch("1", 1)], {"a": ["1", "nobody's"]}, "tasks"),
        ([touch("1", 1, ended_s=1), refused("late", 0), touch("2", 2)], {"a": ["1", "2"]}, None),
        (
            [touch("1", 1, ended_s=1), Request("late", 2, 3, {"a": 0}, was_refused=True)],
            {"a": ["1"]},
            "strict serializability",
        ),
    ],
)
def test_a_contradiction_is_seen(requests: list[Request], logs: dict[str, list[str]], check: str | None) -> None:
    arena = Arena()
    arena.requests = requests
    assert {found for found, _ in arena.contradictions(logs)} >= ({check} if check else set())
    assert check is not None or not [*arena.contradictions(logs)]


def test_a_task_that_is_still_to_come_is_missing() -> None:
    arena = Arena()
    arena.requests = [asking("1", "later"), Request("never done", 0, then="nor this")]
    assert arena.missing({"a": ["1"], "b": []}) == ["later"]
    assert arena.missing({"a": ["1"], "b": ["later"]}) == []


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
