"""Tests for the strict serializability checker, using small handwritten histories."""

from __future__ import annotations

import pytest

from quorate.checking.serializability import DuplicateVersionError, RecordedTransaction, find_cycle


def test_serializable_history_has_no_cycle() -> None:
    assert not find_cycle(
        [
            RecordedTransaction("a", 0, 1, {"x": 0}, {"x": 1}),
            RecordedTransaction("b", 0, 1, {"x": 1, "y": 0}, {"y": 1}),
            RecordedTransaction("unknown outcome", 0, None, {"x": 1}, {"x": 2}),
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
        "a read version 0 of y, and the next transaction wrote version 1",
        "b read version 0 of x, and the next transaction wrote version 1",
    ]


def test_stale_read_is_found_by_real_time_order() -> None:
    write, read = RecordedTransaction("write", 0, 1, {"x": 0}, {"x": 1}), RecordedTransaction("read", 2, 3, {"x": 0})
    assert sorted(find_cycle([write, read])) == [
        "read read version 0 of x, and the next transaction wrote version 1",
        "write returned before the next transaction began",
    ]
    assert not find_cycle([write, RecordedTransaction("read", 0.5, 3, {"x": 0})])


def test_read_skew_is_found() -> None:
    history = [
        RecordedTransaction("both", 0, 9, {}, {"x": 1, "y": 1}),
        RecordedTransaction("read", 0, 9, {"x": 1, "y": 0}),
    ]
    assert len(find_cycle(history)) == 2


def test_a_lost_update_is_found() -> None:
    with pytest.raises(DuplicateVersionError, match="a and b both wrote version 1 of x"):
        find_cycle([RecordedTransaction("a", 0, 1, {}, {"x": 1}), RecordedTransaction("b", 0, 1, {}, {"x": 1})])
