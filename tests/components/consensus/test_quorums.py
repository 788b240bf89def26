"""Tests for majority, joint, flexible and empty quorums."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.consensus.api.quorums import EmptyQuorum, FlexibleQuorum, Joint, Majority

MEMBERS = st.lists(st.integers(0, 20), min_size=1, max_size=7, unique=True).map(tuple)


@given(MEMBERS, st.sets(st.integers(0, 20)), st.sets(st.integers(0, 20)))
def test_any_two_majorities_intersect(members: tuple[int, ...], first: set[int], second: set[int]) -> None:
    majority = Majority(members)
    if majority.is_quorum(first) and majority.is_quorum(second):
        assert first & second & set(members)


@given(MEMBERS, st.data())
def test_majority_finds_the_highest_value_reached_by_a_quorum(members: tuple[int, ...], data: st.DataObject) -> None:
    values = {member: data.draw(st.integers(0, 9)) for member in members}
    majority = Majority(members)
    highest = majority.highest_quorum_value(values)
    assert majority.is_quorum([member for member in members if values[member] >= highest])
    assert not majority.is_quorum([member for member in members if values[member] > highest])


def test_non_members_and_duplicate_votes_do_not_count() -> None:
    majority = Majority((1, 2, 3))
    assert not majority.is_quorum([1, 1, 7, 8])
    assert majority.is_quorum([1, 3])
    assert Majority((1, 2, 3, 4)).is_quorum([1, 2, 3]) and not Majority((1, 2, 3, 4)).is_quorum([1, 2])


@pytest.mark.parametrize("members", [(), (1, 1)])
def test_empty_or_duplicate_members_are_rejected(members: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match="distinct"):
        Majority(members)


@given(MEMBERS, MEMBERS, st.sets(st.integers(0, 20)), st.sets(st.integers(0, 20)))
def test_joint_quorum_intersects_every_old_and_new_quorum(
    old: tuple[int, ...], new: tuple[int, ...], first: set[int], second: set[int]
) -> None:
    joint = Joint(Majority(old), Majority(new))
    if joint.is_quorum(first):
        assert not Majority(old).is_quorum(second) or first & second & set(old)
        assert not Majority(new).is_quorum(second) or first & second & set(new)


@given(MEMBERS, MEMBERS, st.data())
def test_joint_quorum_finds_the_highest_value_reached_by_both_majorities(
    old: tuple[int, ...], new: tuple[int, ...], data: st.DataObject
) -> None:
    joint = Joint(Majority(old), Majority(new))
    values = {member: data.draw(st.integers(0, 9)) for member in joint.members}
    highest = joint.highest_quorum_value(values)
    assert joint.is_quorum([member for member in joint.members if values[member] >= highest])
    assert not joint.is_quorum([member for member in joint.members if values[member] > highest])


def test_empty_quorum_is_never_satisfied() -> None:
    assert not EmptyQuorum().is_quorum([]) and not EmptyQuorum().is_quorum([1, 2, 3])
    with pytest.raises(ValueError, match="without voters"):
        EmptyQuorum().highest_quorum_value({1: 1})


@given(st.integers(1, 7), st.data())
def test_flexible_quorums_of_different_phases_intersect(total: int, data: st.DataObject) -> None:
    phase_1_size = data.draw(st.integers(1, total))
    flexible = FlexibleQuorum(
        tuple(range(total)), phase_1_size, data.draw(st.integers(total + 1 - phase_1_size, total))
    )
    first, second = (data.draw(st.sets(st.integers(0, 9))) for _ in range(2))
    if flexible.phase_1.is_quorum(first) and flexible.phase_2.is_quorum(second):
        assert first & second & set(flexible.members)


@given(st.integers(1, 7), st.data())
def test_flexible_quorum_finds_the_highest_value_reached_by_enough_members(total: int, data: st.DataObject) -> None:
    size = data.draw(st.integers(1, total))
    phase_2 = FlexibleQuorum(tuple(range(total)), total, size).phase_2
    values = {member: data.draw(st.integers(0, 9)) for member in range(total)}
    highest = phase_2.highest_quorum_value(values)
    assert phase_2.is_quorum([member for member in values if values[member] >= highest])
    assert not phase_2.is_quorum([member for member in values if values[member] > highest])


@pytest.mark.parametrize(
    ("members", "phase_1_size", "phase_2_size", "reason"),
    [
        ((1, 2, 3, 4), 2, 2, "may not intersect among 4 voters.*more than 4"),
        ((1, 2, 3), 1, 2, "may not intersect"),
        ((1, 2, 3), 4, 1, "phase 1 of 4 nodes is impossible with 3 voters"),
        ((1, 2, 3), 3, 0, "phase 2 of 0 nodes is impossible"),
        ((1, 1), 2, 1, "distinct"),
        ((), 1, 1, "distinct"),
    ],
)
def test_invalid_flexible_quorums_are_rejected_with_a_reason(
    members: tuple[int, ...], phase_1_size: int, phase_2_size: int, reason: str
) -> None:
    with pytest.raises(ValueError, match=reason):
        FlexibleQuorum(members, phase_1_size, phase_2_size)


def test_non_flexible_quorums_are_the_same_in_both_phases() -> None:
    for quorum in (Majority((1, 2, 3)), Joint(Majority((1,)), Majority((2,))), EmptyQuorum()):
        assert quorum.phase_1 is quorum.phase_2 is quorum
