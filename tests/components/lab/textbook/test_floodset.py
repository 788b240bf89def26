"""Tests for FloodSet under every possible crash schedule of a small group."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, combinations, product

import pytest

from quorate.lab.textbook.floodset.floodset import FloodSetResult, run_floodset
from quorate.lab.textbook.floodset.late_message import run_late_message_scenario
from quorate.lab.textbook.floodset.rounds import Crash, LateMessage

GROUPS = [(processes, faults) for processes in range(1, 5) for faults in range(min(processes, 2) + 1)]


def has_agreement(result: FloodSetResult) -> bool:
    return len(set(result.decisions.values())) <= 1


def distinct_values(processes: int) -> dict[int, str]:
    """Give each process a different value, so that the values seen show whose messages arrived.

    Equal values could hide differences.
    """
    return dict(zip(range(1, processes + 1), "abcd", strict=False))


def subsets(nodes: Sequence[int], max_size: int) -> Iterator[tuple[int, ...]]:
    return chain.from_iterable(combinations(nodes, size) for size in range(max_size + 1))


def schedules(processes: int, faults: int, rounds: int) -> Iterator[tuple[Crash, ...]]:
    """Yield every schedule in which at most `faults` processes crash."""
    nodes = range(1, processes + 1)
    for crashing in subsets(nodes, faults):
        crash_options = [
            [
                Crash(node, round_, frozenset(reached))
                for round_ in range(1, rounds + 1)
                for reached in subsets([other for other in nodes if other != node], processes - 1)
            ]
            for node in crashing
        ]
        yield from product(*crash_options)


@pytest.mark.parametrize(("processes", "faults"), GROUPS)
def test_f_plus_one_rounds_reach_agreement_under_every_crash_schedule(processes: int, faults: int) -> None:
    values = distinct_values(processes)
    for crashes in schedules(processes, faults, faults + 1):
        result = run_floodset(values, faults + 1, crashes)
        assert result.decisions.keys() == values.keys() - {crash.process for crash in crashes}
        assert len(set(result.seen.values())) <= 1, crashes
        assert has_agreement(result)


@pytest.mark.parametrize(("processes", "faults"), GROUPS)
def test_unanimous_initial_value_is_decided(processes: int, faults: int) -> None:
    for crashes in schedules(processes, faults, faults + 1):
        result = run_floodset(dict.fromkeys(range(1, processes + 1), "v"), faults + 1, crashes)
        assert set(result.decisions.values()) <= {"v"}


def test_number_of_schedules_matches_the_formula() -> None:
    # Each of the four processes can crash in one of three rounds and reach one of eight subsets, which gives 24
    # options.
    assert len(set(schedules(4, 2, 3))) == 1 + 4 * 24 + 6 * 24 * 24


@pytest.mark.parametrize(("processes", "faults"), [(3, 1), (4, 1), (4, 2)])
def test_f_rounds_are_not_enough_for_f_crashes(processes: int, faults: int) -> None:
    """Each crashing process reaches only the next one, so just one surviving process learns the value of the first."""
    crashes = tuple(Crash(node, node, frozenset({node + 1})) for node in range(1, faults + 1))
    assert crashes in set(schedules(processes, faults, faults))
    result = run_floodset(distinct_values(processes), faults, crashes)
    alive = range(faults + 1, processes + 1)
    assert result.decisions == {node: "a" if node == faults + 1 else "b" for node in alive}


@pytest.mark.parametrize("processes", [2, 3])
def test_f_rounds_are_enough_if_all_but_one_process_may_crash(processes: int) -> None:
    """The lower bound of f + 1 rounds applies only if there are at least f + 2 processes."""
    for crashes in schedules(processes, processes - 1, processes - 1):
        assert has_agreement(run_floodset(distinct_values(processes), processes - 1, crashes))


# --- late messages ---------------------------------------------------------------------------


def test_one_late_message_breaks_agreement() -> None:
    on_time, late = run_late_message_scenario()
    assert on_time.decisions == {2: "a", 3: "a"}
    assert late.decisions == {2: "a", 3: "b"}
    # Process 3 still receives the value, but only after it has decided.
    assert late.seen[3] == on_time.seen[3] == {"a", "b", "c"}


def late_messages(processes: int, rounds: int) -> list[LateMessage]:
    nodes = range(1, processes + 1)
    return [
        LateMessage(sender, receiver, round_)
        for sender in nodes
        for receiver in nodes
        if sender != receiver
        for round_ in range(1, rounds + 1)
    ]


@pytest.mark.parametrize(("processes", "faults"), [(3, 1), (4, 1), (3, 2)])
def test_late_message_instead_of_a_crash_preserves_agreement(processes: int, faults: int) -> None:
    for late in late_messages(processes, faults + 1):
        for crashes in schedules(processes, faults - 1, faults + 1):
            assert has_agreement(run_floodset(distinct_values(processes), faults + 1, crashes, [late]))


def test_late_message_plus_a_crash_breaks_agreement_in_4_of_300_runs() -> None:
    """Agreement fails if process 1 crashes in round 1 after reaching one peer, and a message is late.

    The late message is either the one to that peer or its relay.
    """
    runs = list(product(late_messages(3, 2), schedules(3, 1, 2)))
    broken = [
        (late, crashes)
        for late, crashes in runs
        if not has_agreement(run_floodset(distinct_values(3), 2, crashes, [late]))
    ]
    only_2, only_3 = (Crash(1, 1, frozenset({2})),), (Crash(1, 1, frozenset({3})),)
    assert len(runs) == 300
    assert broken == [
        (LateMessage(1, 2, 1), only_2),
        (LateMessage(1, 3, 1), only_3),
        (LateMessage(2, 3, 2), only_2),
        (LateMessage(3, 2, 2), only_3),
    ]
