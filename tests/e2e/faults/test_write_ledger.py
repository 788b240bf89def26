"""Tests that the write ledger detects lost, duplicated and reordered writes."""

from __future__ import annotations

import pytest

from tests.support.e2e.write_ledger import Attempt, CreateHistory, FinalState, SetHistory

A, B, C = Attempt(1, 1, 11), Attempt(2, 2, 12), Attempt(3, 3, 13)
LOST = Attempt(2)


def problems(attempts: list[Attempt], final_state: FinalState) -> list[str]:
    return list(SetHistory("/x", attempts).problems(final_state))


@pytest.mark.parametrize(
    ("attempts", "final_state"),
    [
        ([], FinalState(0, 0, 5)),
        ([A, B, C], FinalState(3, 3, 13)),
        ([A, LOST], FinalState(1, 1, 11)),
        ([A, LOST], FinalState(2, 2, 12)),
        ([A, LOST, Attempt(3, 2, 12)], FinalState(3, 2, 12)),
        ([A, LOST, Attempt(3, 3, 13)], FinalState(3, 3, 13)),
        ([A, LOST, Attempt(3)], FinalState(3, 2, 12)),
    ],
)
def test_consistent_history_is_accepted(attempts: list[Attempt], final_state: FinalState) -> None:
    assert problems(attempts, final_state) == []


@pytest.mark.parametrize(
    ("attempts", "final_state", "expected_message"),
    [
        ([A, B], FinalState(1, 1, 11), "is lost"),
        ([A, LOST, C], FinalState(2, 4, 14), "is lost"),  # A set with an unknown outcome took effect after a later one.
        ([A, B], FinalState(2, 3, 13), "found version 3"),  # A set was applied twice.
        ([A, LOST], FinalState(2, 3, 12), "found version 3"),
        ([A], FinalState(2, 2, 12), "never issued"),
        ([A, Attempt(2, 3, 12)], FinalState(2, 3, 12), "acknowledged as version 3"),
        ([A, Attempt(2, 2, 11)], FinalState(2, 2, 11), "zxid"),
    ],
)
def test_inconsistent_history_is_reported(
    attempts: list[Attempt], final_state: FinalState, expected_message: str
) -> None:
    assert expected_message in "".join(problems(attempts, final_state))


def test_lost_duplicate_and_unexpected_creates_are_reported() -> None:
    history = CreateHistory("/p", attempts=3, acknowledged={"/p/0": 1, "/p/1": 2})
    assert list(history.problems({"/p/0": 1, "/p/1": 2})) == []
    assert list(history.problems({"/p/0": 1, "/p/1": 2, "/p/2": 3})) == []
    assert "is lost" in "".join(history.problems({"/p/0": 1}))
    assert "more than one" in "".join(history.problems({"/p/0": 1, "/p/1": 2, "/p/2": 2}))
    assert "never written" in "".join(history.problems({"/p/0": 1, "/p/1": 2, "/p/2": 9}))
    assert "holds 3" in "".join(history.problems({"/p/0": 1, "/p/1": 3}))
