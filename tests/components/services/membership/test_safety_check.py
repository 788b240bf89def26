"""Tests for `assess_change`, the dry run that reports a membership change's effect on the quorum and its safety."""

from __future__ import annotations

import pytest

from quorate.net.wire.admin import QuorumSummary
from quorate.services.membership.commands import Add, Promote, Remove, Swap
from quorate.services.membership.safety_check import MAX_LAG_ENTRIES, Change, ChangeAssessment, Transfer, assess_change
from tests.support.membership_store import MembershipHarness, address


def assess(
    harness: MembershipHarness, change: Change, *, down: tuple[int, ...] = (), lag: dict[int, int | None] | None = None
) -> ChangeAssessment:
    """Assess `change`, assuming that members are reachable unless in `down` and caught up unless in `lag`."""
    before = harness.store.serialize()
    alive = {*harness.store.members} - {*down}
    assessment = assess_change(harness.store, change, alive, dict.fromkeys(alive, 0) | (lag or {}))
    assert harness.store.serialize() == before, "a dry run must not change the store"
    assert assessment.rejection_reason(forced=True) == assessment.problem
    assert assessment.rejection_reason(forced=False) == (assessment.problem or assessment.danger)
    return assessment


def with_learner(voters: int) -> MembershipHarness:
    harness = MembershipHarness(voters)
    harness.apply_ok(Add(0, 9, address(9)))
    harness.bind_incarnation(9)
    harness.settle()
    return harness


def test_adding_a_learner_does_not_change_the_quorum() -> None:
    assessment = assess(MembershipHarness(3), Add(0, 4, address(4)))
    assert assessment.before == QuorumSummary([1, 2, 3], [], 2, 1, [], 1)
    assert assessment.after == QuorumSummary([1, 2, 3], [4], 2, 1, [], 1)
    assert assessment.problem is assessment.danger is None
    assert assessment.lines == [
        "node 4 at 10.0.0.4:3181 would join as a learner, and would not vote until it is promoted",
        "before: voters 1, 2, 3; quorum 2 of 3; tolerates 1 failure",
        "after: voters 1, 2, 3; learners 4; quorum 2 of 3; tolerates 1 failure",
    ]


def test_change_rejected_by_the_store_cannot_be_forced() -> None:
    assessment = assess(MembershipHarness(3), Add(0, 3, address(3)))
    assert assessment.problem == "node 3 is already a member, at 10.0.0.3:3181"
    assert assessment.lines == [f"refused: {assessment.problem}"] and assessment.after == assessment.before


@pytest.mark.parametrize(("voters", "spare"), [(1, 0), (2, 1), (3, 1), (4, 2)])
def test_promoting_a_caught_up_learner_is_safe(voters: int, spare: int) -> None:
    assessment = assess(with_learner(voters), Promote(0, 9))
    assert assessment.problem is assessment.danger is None
    assert assessment.after.voters == [*range(1, voters + 1), 9] and assessment.after.spare == spare
    has_note = any("tolerate no more failures" in line for line in assessment.lines)
    assert has_note is (voters in (1, 3))


def test_promoting_an_unreachable_or_lagging_learner_is_dangerous() -> None:
    harness = with_learner(2)
    assert "node 9 cannot be reached: its promotion would wait" in str(assess(harness, Promote(0, 9), down=(9,)).danger)
    for lag_entries, expected_text in ((MAX_LAG_ENTRIES + 1, "1,001 entries behind"), (None, "its lag is unknown")):
        danger = assess(harness, Promote(0, 9), lag={9: lag_entries}).danger
        assert "has not caught up" in str(danger) and expected_text in str(danger)
    assert assess(harness, Promote(0, 9), lag={9: MAX_LAG_ENTRIES}).danger is None


def test_promoting_an_unreachable_learner_can_lose_the_quorum() -> None:
    assessment = assess(with_learner(3), Promote(0, 9), down=(3, 9))
    assert assessment.after == QuorumSummary([1, 2, 3, 9], [], 3, 1, [3, 9], -1)
    assert "the quorum would be lost: of the voters 1, 2, 3, 9, only 1, 2 can be reached" in str(assessment.danger)


def test_removing_an_unreachable_voter_is_safe() -> None:
    assessment = assess(MembershipHarness(3), Remove(0, 3), down=(3,))
    assert assessment.problem is assessment.danger is None
    assert assessment.after == QuorumSummary([1, 2], [], 2, 0, [], 0)


def test_removing_a_reachable_voter_while_another_is_down_loses_the_quorum() -> None:
    assessment = assess(MembershipHarness(3), Remove(0, 2), down=(3,))
    assert assessment.after.spare == -1 and assessment.problem is None
    assert assessment.danger == (
        "the quorum would be lost: of the voters 1, 3, only 1 can be reached, and 2 are needed. Writes, session "
        "keep-alives and membership changes would fail until node 3 came back, and this change itself could not "
        "complete"
    )
    assert assessment.lines[-1] == f"DANGER: {assessment.danger}"
    assert "not reachable: 3" in assessment.lines[1]


def test_removal_that_leaves_no_fault_tolerance_is_dangerous() -> None:
    assert "no further failure would be tolerated" in str(assess(MembershipHarness(3), Remove(0, 3)).danger)
    for voters in (5, 4, 2):
        assert assess(MembershipHarness(voters), Remove(0, 2)).danger is None
    assert "no further failure would be tolerated" in str(assess(MembershipHarness(5), Remove(0, 2), down=(5,)).danger)
    assert assess(MembershipHarness(5), Remove(0, 2), down=(4, 5)).after.spare == -1


def test_every_change_is_rejected_without_a_quorum() -> None:
    for change in (Remove(0, 3), Add(0, 4, address(4)), Transfer(1)):
        assessment = assess(MembershipHarness(3), change, down=(2, 3))
        assert "nodes 2, 3 cannot be reached, and nothing can be committed without 2 of 3 voters" in str(
            assessment.problem
        )
        assert "quorate recover" in str(assessment.problem)


@pytest.mark.parametrize(("voters", "down"), [(1, ()), (3, ()), (3, (3,)), (3, (2,))])
def test_replacement_is_assessed_by_its_final_membership(voters: int, down: tuple[int, ...]) -> None:
    old = 3 if voters == 3 else 1
    assessment = assess(MembershipHarness(voters), Add(0, 9, address(9), replaces=old), down=down)
    assert assessment.problem is assessment.danger is None
    assert assessment.after.voters == [node for node in range(1, voters + 1) if node != old] + [9]
    assert assessment.after.learners == [] and assessment.after.quorum == assessment.before.quorum
    assert (
        assessment.lines[1]
        == f"once it has caught up, it would become a voter and node {old} would leave, in a single change"
    )


def test_removing_the_new_node_cancels_a_replacement() -> None:
    harness = MembershipHarness(1)
    harness.apply_ok(Add(0, 9, address(9), replaces=1))
    harness.bind_incarnation(9)
    harness.settle()
    assert "would be removed: it is a learner" in assess(harness, Remove(0, 9), down=(9,)).lines[0]
    harness.apply_ok(Swap(0, 9))
    assessment = assess_change(harness.store, Remove(0, 9), {1, 9}, {})
    assert assessment.problem is assessment.danger is None and assessment.after.voters == [1]
    assert assessment.lines[:2] == [
        "node 9 would be removed, which cancels its promotion in progress",
        "node 1, which it was going to replace, would remain a voter",
    ]


def test_leadership_transfer_requires_a_reachable_caught_up_voter() -> None:
    harness = with_learner(3)
    assessment = assess(harness, Transfer(2))
    assert assessment.rejection_reason(forced=False) is None and assessment.before == assessment.after
    assert assessment.lines[0] == "node 2 would become the leader; the membership would not change"
    assert assess(harness, Transfer(7)).problem == "there is no node 7; the members are 1, 2, 3, 9"
    assert assess(harness, Transfer(9)).problem == "node 9 is a learner: only a voter can lead"
    assert assess(harness, Transfer(3), down=(3,)).problem == "node 3 cannot be reached"
    assert "1,001 entries behind" in str(assess(harness, Transfer(3), lag={3: MAX_LAG_ENTRIES + 1}).problem)
    assert "its lag is unknown" in str(assess(harness, Transfer(3), lag={3: None}).problem)
