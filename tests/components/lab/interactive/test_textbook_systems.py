"""Tests for single-decree Paxos, FloodSet, two-phase commit and CRDT replication in the laboratory."""

from __future__ import annotations

import pytest

from quorate.lab.interactive.actions import parse_actions
from quorate.lab.interactive.run import Run
from quorate.lab.interactive.systems import PROTOCOLS


def play(protocol: str, actions: str, size: int = 3, off: tuple[str, ...] = ()) -> Run:
    run = Run(PROTOCOLS[protocol], size, 0, off)
    for action in parse_actions(actions, size):
        if run.violation is None:
            run.apply(action)
    return run


def committed(run: Run) -> list[str]:
    assert run.violation is None
    return ["".join(each.label for each in node.state.log if each.state == "committed") for node in run.frame().nodes]


@pytest.mark.parametrize("size", [3, 7])
@pytest.mark.parametrize("protocol", ["paxos", "floodset", "two-phase-commit", "crdt"])
def test_one_write_commits_on_every_node(protocol: str, size: int) -> None:
    run = play(protocol, "write,step:300", size)
    assert committed(run) == ["A"] * size
    statistics = run.frame().statistics
    assert statistics is not None and statistics.commits == 1


def test_paxos_keeps_its_value_when_all_nodes_restart() -> None:
    run = play("paxos", "write,step:40,crash:1,crash:2,crash:3,restart:1,restart:2,restart:3,write:3,step:40")
    assert committed(run) == ["A"] * 3


def test_repeated_order_commits_until_the_balance_is_used_up() -> None:
    run = play("two-phase-commit", ",".join(["write:apple=10,step:30"] * 3))
    assert [entry.label for entry in run.system.view(2).log] == ["apple=10", "apple=10", "✗apple=10"]


def test_transaction_aborts_if_a_participant_is_down() -> None:
    run = play("two-phase-commit", "crash:3,write,step:40")
    assert [entry.label for entry in run.system.view(2).log] == ["✗A"]
    assert run.next_event() is None


def test_coordinator_crash_before_the_decision_counts_as_an_abort() -> None:
    actions = "write,drop:2,step:2,crash:1,step:40"
    assert committed(play("two-phase-commit", actions)) == [""] * 3
    assert play("two-phase-commit", actions, off=("await-decision",)).violation is not None


def test_floodset_survives_a_crash_but_not_a_late_message_as_well() -> None:
    second_round = "write,deliver:1,crash:1,restart:1,step:5"
    assert committed(play("floodset", f"{second_round},step:10")) == ["", "A", "A"]
    violation = play("floodset", f"{second_round},delay:8,step:10").frame().violation
    assert violation is not None and "late message" in str(violation.explanation)


def test_anti_entropy_spreads_exactly_the_durable_writes() -> None:
    run = play("crdt", "partition:1,write:1:A,write:2:B,step:20,write:1:C,crash:1,restart:1,write:1:D,heal,step:60")
    assert committed(run) == ["ABD"] * 3
