"""Tests for the invariant on transitions between committed configurations."""

from __future__ import annotations

import pytest

from quorate.consensus.api.membership import Configuration
from quorate.simulation.invariants.membership import ConfigurationHistory, MembershipChangeCounts
from quorate.simulation.runtime.violation import Violation

INITIAL = Configuration.make(1, {0: "a", 1: "b", 2: "c"})
WITH_LEARNER = Configuration.make(1, INITIAL.voters, {3: "d"})
JOINT = Configuration.make(2, {0: "a", 1: "b", 3: "d"}, {}, INITIAL.voters)
FINAL = Configuration.make(2, JOINT.voters)


def history(*committed: Configuration) -> ConfigurationHistory:
    configurations = ConfigurationHistory()
    configurations.set_initial(INITIAL)
    for offset, configuration in enumerate(committed):
        configurations.commit(10 + offset, configuration, leader=2)
    return configurations


def test_replacement_by_joint_consensus_is_valid() -> None:
    configurations = history(WITH_LEARNER, JOINT, FINAL)
    assert configurations.latest == FINAL and configurations.index == 12
    assert configurations.counts == MembershipChangeCounts(
        configuration_changes=3, joint_configurations=1, learners_promoted=1, members_removed=1, leaders_removed=1
    )


def test_resync_with_new_incarnation_is_valid() -> None:
    demoted = Configuration.make(2, {0: "a", 1: "b"}, {2: "new"}, INITIAL.voters)
    settled = Configuration.make(2, demoted.voters, demoted.learners)
    promoted = Configuration.make(3, {0: "a", 1: "b", 2: "new"}, {}, demoted.voters)
    configurations = history(demoted, settled, promoted, Configuration.make(3, promoted.voters))
    assert (
        configurations.counts.resyncs,
        configurations.counts.members_removed,
        configurations.counts.learners_promoted,
    ) == (1, 0, 1)


@pytest.mark.parametrize(
    "committed",
    [
        (WITH_LEARNER, JOINT, FINAL, WITH_LEARNER),
        (WITH_LEARNER, JOINT, WITH_LEARNER),
        (WITH_LEARNER, JOINT, JOINT),
        (WITH_LEARNER, FINAL),
        (Configuration.make(2, {0: "a", 1: "b"}),),
        (JOINT,),
        (Configuration.make(1, INITIAL.voters, {3: "other"}), JOINT),
        (WITH_LEARNER, Configuration.make(1, JOINT.voters, {}, INITIAL.voters)),
        (WITH_LEARNER, Configuration.make(2, JOINT.voters, {}, {0: "a", 1: "b"})),
        (Configuration.make(2, {0: "a", 1: "b", 2: "new"}),),
    ],
    ids=[
        "version decreases",
        "joint abandoned",
        "joint twice",
        "joint skipped",
        "removed without joint",
        "voter was never a learner",
        "learner of another incarnation",
        "joint without a new version",
        "joint with wrong old voters",
        "incarnation changed without joint",
    ],
)
def test_invalid_configuration_transition_is_detected(committed: tuple[Configuration, ...]) -> None:
    history(*committed[:-1])
    with pytest.raises(Violation, match="configuration transition"):
        history(*committed)
