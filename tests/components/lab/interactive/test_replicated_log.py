"""Tests the laboratory's driver and client on the production replicas of Raft, Multi-Paxos and ZAB."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from quorate.lab.demos.api import load_demo
from quorate.lab.interactive.actions import STEP, Action
from quorate.lab.interactive.run import Run
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.lab.interactive.systems.replicated_log import ReplicatedLog


def step_until(run: Run, condition: Callable[[], object]) -> None:
    while not condition():
        assert run.now_ms < 20_000, "the run makes no progress"
        run.apply(STEP)
        assert run.violation is None


@pytest.fixture(params=["raft", "multi-paxos", "zab"])
def log(request: pytest.FixtureRequest) -> ReplicatedLog:
    system = Run(PROTOCOLS[request.param], 3, seed=1).system
    assert isinstance(system, ReplicatedLog)
    return system


def elect(log: ReplicatedLog) -> int:
    step_until(log.run, lambda: log.leader() and not log.run.in_flight)
    leader = log.leader()
    assert leader is not None
    return leader


def test_acknowledged_index_in_labels_never_decreases(log: ReplicatedLog) -> None:
    run = log.run
    elect(log)
    for _ in range(3):  # The heartbeat leaves before the leader knows that the entry has arrived.
        run.apply(Action("write"))
        run.apply(Action("timeout", (log.leader() or 0,)))
        elect(log)
    for node in set(run.nodes) - {log.leader()}:
        labels = [str(each.label) for each in run.sent if each.sender == node]
        indexes = [int(each.split()[-1]) for each in labels if each.startswith(("stored up to ", "Accepted ", "ACK "))]
        assert indexes == sorted(indexes) and indexes[-1] == 4
        assert "heartbeat reply" in labels


@pytest.mark.parametrize("log", ["raft"], indirect=True)
def test_response_to_a_repeated_entry_names_no_lower_index(log: ReplicatedLog) -> None:
    run = log.run
    elect(log)
    run.apply(Action("write"))
    append = run.sent[-1]
    run.apply(Action("duplicate", (append.id,)))
    run.apply(Action("write"))
    elect(log)
    labels = [str(each.label) for each in run.sent if each.sender == append.receiver and each.kind == "response"]
    assert labels[-3:] == ["stored up to 2", "stored up to 3", "already received"]


def test_follower_does_not_redirect_a_client_across_a_partition(log: ReplicatedLog) -> None:
    follower = (elect(log) % 3 + 1,)
    for name in ("partition", "write", "heal", "write"):
        log.run.apply(Action(name, () if name == "heal" else follower))
    step_until(log.run, lambda: log.acknowledged_by)
    assert [*log.acknowledged_by] == ["B"]


def test_entry_is_volatile_then_durable_then_committed(log: ReplicatedLog) -> None:
    leader = elect(log)
    log.run.apply(Action("write"))
    assert log.view(leader).log[-1].state == "volatile"
    step_until(log.run, lambda: log.view(leader).log[-1].state == "durable")
    assert not log.acknowledged_by
    step_until(log.run, lambda: log.view(leader).log[-1].state == "committed")
    assert log.acknowledged_by == {"A": leader}


@pytest.mark.parametrize("copies_arrive", [False, True])
def test_writes_around_a_leader_crash_are_applied_once(log: ReplicatedLog, copies_arrive: bool) -> None:
    run, leader = log.run, elect(log)
    run.apply(Action("write"))
    if not copies_arrive:
        for message_id in [*run.in_flight]:
            run.apply(Action("drop", (message_id,)))
    run.apply(Action("crash", (leader,)))
    assert [entry.label for entry in log.view(leader).log] == ["no-op"]
    run.apply(Action("write"))
    run.apply(Action("restart", (leader,)))
    step_until(run, lambda: run.now_ms > 5_000)
    assert [process.applied_values for process in log.processes.values()] == [["A", "B"]] * 3
    statistics = run.frame().statistics
    assert statistics is not None and statistics.commits == 2


def test_follower_redirects_a_write_only_if_it_has_a_leader(log: ReplicatedLog) -> None:
    log.run.apply(Action("write", (1,)))
    assert "refuses A" in str(log.run.sentence)
    leader = elect(log)
    log.run.apply(Action("write", (leader % 3 + 1,)))
    step_until(log.run, lambda: log.acknowledged_by)
    assert log.acknowledged_by == {"B": leader}


@pytest.mark.parametrize("name", ["raft", "figure-8"])
def test_broken_run_continues_until_the_committed_entry_is_overwritten(name: str) -> None:
    entries = [node.state.log[1] for node in load_demo(name).run(True).frames[-1].nodes]
    assert [entry.label for entry in entries] == ["x=1", "no-op", "no-op"]
    assert entries[0].state == "committed"


def test_broken_split_vote_ends_with_two_leaders_of_one_term() -> None:
    states = [node.state for node in load_demo("split-vote").run(True).frames[-1].nodes]
    assert [str(state.term) for state in states if state.emphasis == "leader"] == ["term 1", "term 1"]


def test_restarted_node_forgets_which_entries_are_committed(log: ReplicatedLog) -> None:
    """See https://github.com/ongardie/raftscope/issues/12."""
    run, follower = log.run, elect(log) % 3 + 1
    run.apply(Action("write"))
    step_until(run, lambda: log.processes[follower].applied_values and not run.has_disk_writes)
    for name in ("crash", "restart"):
        run.apply(Action(name, (follower,)))
    assert log.view(follower).log[-1].state == "durable"
    step_until(run, lambda: log.view(follower).log[-1].state == "committed")


def test_partition_right_after_a_commit_keeps_the_write_and_raises_the_term(log: ReplicatedLog) -> None:
    """See issues 1 and 17 of https://github.com/benbjohnson/thesecretlivesofdata."""
    run, old = log.run, elect(log)
    term, shown_term = log.processes[old].status.term, str(log.view(old).term)
    run.apply(Action("write"))
    step_until(run, lambda: log.acknowledged_by)
    for name in ("partition", "write"):
        run.apply(Action(name, (old,)))
    step_until(run, lambda: log.leader() not in (None, old))
    new = elect(log)
    assert log.processes[new].status.term > term
    assert str(log.view(new).term) != shown_term
    assert [entry.state for entry in log.view(old).log[-2:]] == ["committed", "durable"]
    for name in ("heal", "write"):
        run.apply(Action(name))
    step_until(run, lambda: all(process.applied_values == ["A", "C"] for process in log.processes.values()))
