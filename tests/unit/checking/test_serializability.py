"""Histories that a person can judge."""

from __future__ import annotations

import pytest

from quorate.checking.serializability import RecordedTransaction, TwoMakers, find_cycle


def test_what_can_be_put_in_one_order_is_right() -> None:
    assert not find_cycle(
        [
            RecordedTransaction("a", 0, 1, {"x": 0}, {"x": 1}),
            RecordedTransaction("b", 0, 1, {"x": 1, "y": 0}, {"y": 1}),
            RecordedTransaction("nobody heard", 0, None, {"x": 1}, {"x": 2}),
            RecordedTransaction("c", 2, 3, {"x": 2, "y": 1}),
        ]
    )
    assert not find_cycle([])


def test_write_skew_is_found() -> None:
    cycle = find_cycle(
        [
            RecordedTransaction("a", 0, 9, {"x": 0, "y": 0}, {"x": 1}),
            RecordedTransaction("b", 0, 9, {"x": 0, "y": 0}, {"y": 1}),
        ]
    )
    assert sorted(cycle) == [
        "a saw version 0 of y, and the other one made version 1",
        "b saw version 0 of x, and the other one made version 1",
    ]


def test_a_read_of_the_past_is_found_by_time_alone() -> None:
    write, read = RecordedTransaction("write", 0, 1, {"x": 0}, {"x": 1}), RecordedTransaction("read", 2, 3, {"x": 0})
    assert sorted(find_cycle([write, read])) == [
        "read saw version 0 of x, and the other one made version 1",
        "write was answered before the other one began",
    ]
    assert not find_cycle([write, RecordedTransaction("read", 0.5, 3, {"x": 0})])


def test_two_moments_in_one_read_are_found() -> None:
    history = [
        RecordedTransaction("both", 0, 9, {}, {"x": 1, "y": 1}),
        RecordedTransaction("read", 0, 9, {"x": 1, "y": 0}),
    ]
    assert len(find_cycle(history)) == 2


def test_a_lost_update_is_found() -> None:
    with pytest.raises(TwoMakers, match="a and b both made version 1 of x"):
        find_cycle([RecordedTransaction("a", 0, 1, {}, {"x": 1}), RecordedTransaction("b", 0, 1, {}, {"x": 1})])
