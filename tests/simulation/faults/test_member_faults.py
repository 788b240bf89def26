"""Tests that membership faults change the members and that the cluster settles afterwards."""

from __future__ import annotations

import pytest

from quorate.services.membership.commands import Remove
from quorate.simulation.faults import members
from tests.support.simulation.fault_cluster import FaultHarness

pytestmark = pytest.mark.integration


def _start_harness(seed: str = "members") -> FaultHarness:
    harness = FaultHarness(seed=seed, spares=2)
    harness.start_writer(0)
    harness.wait_for(
        lambda: (latest := harness.world.operator.latest_members()) is not None and not latest.pending_groups()
    )
    return harness


def _voters(harness: FaultHarness) -> list[int]:
    latest = harness.world.operator.latest_members()
    assert latest is not None
    return latest.voters


def _settle(harness: FaultHarness) -> None:
    harness.world.heal()
    harness.wait_for(lambda: not harness.world.operator.unsettled_reason(), within_s=40.0)
    assert harness.writes_within(2.0) > 10
    assert not harness.violations


@pytest.mark.parametrize("has_wrong_address", [False, True])
def test_spare_is_added_and_promoted(has_wrong_address: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(members, "WRONG_ADDRESS_PROBABILITY", float(has_wrong_address))
    harness = _start_harness()
    harness.inject("add-member", amount=1.0)
    harness.wait_for(lambda: len(_voters(harness)) == 4)
    _settle(harness)
    assert harness.count("add-member") == 1
    assert bool(harness.count("address updates requested")) == has_wrong_address
    assert harness.observer.coverage()["learners_promoted"] == 2


def test_replaced_leader_exits() -> None:
    harness = _start_harness()
    leader = harness.wait_for_leader()
    harness.inject("replace-member", "leader")
    harness.wait_for(lambda: harness.count("removed nodes exited") == 1)
    assert leader not in harness.world.in_service and leader not in _voters(harness)
    _settle(harness)


def test_removing_an_unfinished_replacement_reinstates_the_replaced_voter() -> None:
    harness = _start_harness()
    operator, replaced = harness.world.operator, harness.follower()
    harness.inject("replace-member", str(replaced))
    while replaced in _voters(harness):
        harness.advance(0.001)
    replacement = max(_voters(harness))
    for _ in range(20):  # A request goes to a random node, which may not know of the promotion yet.
        operator.request_change(Remove(0, replacement), forced=True)
    harness.wait_for(lambda: _voters(harness) == [0, 1, 2])
    _settle(harness)


def test_removed_node_can_rejoin_with_empty_data_dir() -> None:
    harness = _start_harness()
    for added in (1, 2, 3):
        # Still active during the removal, but must not add the node again.
        harness.inject("add-member", amount=1.0, for_s=6.0)
        while harness.count("add-member") < added or len(_voters(harness)) == 3:
            harness.advance(0.1)
        harness.inject("remove-member", "follower", for_s=6.0)
        harness.wait_for(lambda: len(_voters(harness)) == 3)
        harness.advance(7.0)
    _settle(harness)


def test_removal_that_loses_fault_tolerance_requires_force() -> None:
    harness = _start_harness()
    harness.inject("remove-member", "follower", for_s=3.0)
    harness.advance(4.0)
    assert _voters(harness) == [0, 1, 2] and harness.count("changes rejected") > 2
    harness.inject("remove-member", "follower", 1.0, for_s=3.0)
    harness.advance(4.0)
    assert len(_voters(harness)) == 2
    _settle(harness)


@pytest.mark.parametrize("target", ["leader", "follower"])
def test_node_crashes_during_reconfiguration(target: str) -> None:
    harness = _start_harness()
    harness.inject("crash-during-reconfig", target, 0.0, for_s=8.0)
    harness.inject("replace-member", "0", for_s=8.0)
    harness.advance(8.5)
    assert harness.count("crash-during-reconfig") >= 1
    assert not harness.observer.on_configuration
    _settle(harness)


def test_voter_stays_down_until_newer_voter_is_resynced() -> None:
    harness = _start_harness()
    down_voter = harness.follower()
    harness.inject("crash-during-reconfig", str(down_voter), for_s=30.0)
    harness.inject("add-member", "", 1.0, for_s=6.0)
    harness.inject("add-member", "", 1.0, for_s=6.0)
    harness.wait_for(lambda: len(_voters(harness)) == 5)
    # Until all groups have switched, the old voters still count, and the crashed node is one of them.
    harness.wait_for(
        lambda: (latest := harness.world.operator.latest_members()) is not None and not latest.pending_groups()
    )
    assert not harness.cluster.is_up(down_voter)
    harness.inject("wipe", "3", for_s=0.05)
    harness.wait_for(lambda: harness.count("crash-during-reconfig") == 1)
    assert harness.cluster.is_up(down_voter) and not harness.observer.on_configuration
    harness.advance(14.0)
    _settle(harness)
    assert _voters(harness) == [0, 1, 2, 3, 4]


def test_leader_transfer_fault_transfers_leadership() -> None:
    harness = _start_harness()
    harness.inject("leader-transfer", "all", 0.3, for_s=5.0)
    harness.advance(6.0)
    assert harness.count("transfers completed") > 3
    _settle(harness)


def test_wiped_leader_is_resynced_and_votes_again() -> None:
    harness = _start_harness()
    leader = harness.wait_for_leader()
    harness.inject("wipe", "leader", 1.0, for_s=0.5)
    assert not any(harness.world.operator.can_lose_data(node) for node in range(3) if node != leader)
    harness.wait_for(lambda: all(harness.world.operator.can_lose_data(node) for node in range(3)))
    _settle(harness)
    assert _voters(harness) == [0, 1, 2]


def test_wiped_node_can_be_removed_before_it_serves_again() -> None:
    harness = _start_harness()
    node = harness.follower()
    before = harness.world.operator.latest_members()
    assert before is not None
    harness.inject("wipe", str(node), 1.0, for_s=0.5)
    harness.wait_for(
        lambda: (
            (latest := harness.world.operator.latest_members()) is not None
            and latest.members[node].incarnation != before.members[node].incarnation
        )
    )
    harness.inject("partition-isolation", str(node), for_s=1.0)
    harness.inject("remove-member", str(node), 1.0, for_s=1.0)
    harness.wait_for(lambda: harness.count("removed nodes exited") == 1)
    _settle(harness)
    assert node not in _voters(harness)
