"""Tests for the group directory in the cluster group's store."""

from __future__ import annotations

import pytest

from quorate.services.membership.commands import (
    Add,
    AnyCommand,
    CreateGroup,
    DropGroup,
    FormCluster,
    Promote,
    Recover,
    Remove,
    Resync,
    SetReplicas,
    VersionReached,
)
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.safety_check import assess_change
from quorate.services.membership.store import ClusterStore
from tests.support.membership_store import RECORDS, MembershipHarness, address, incarnation_of, voter


def create(harness: MembershipHarness, nodes: tuple[int, ...] | None = None) -> int:
    group = harness.apply(CreateGroup("shard", "raft", nodes, is_exclusive=False)).group
    assert group is not None
    return group


def reach(harness: MembershipHarness, group: int) -> None:
    report = harness.store.progress_report(group)
    assert report is not None
    harness.apply_ok(report)
    assert harness.store.progress_report(group) is None


def test_form_cluster_creates_the_directory_once() -> None:
    harness, form = MembershipHarness(0), FormCluster("c" * 32, [voter(1)], RECORDS[::-1])
    assert "not been formed" in harness.apply_rejected(CreateGroup("etcd", "raft"))
    harness.apply_ok(form)
    assert [*harness.store.directory.groups.values()] == RECORDS
    create(harness)
    harness.apply_ok(DropGroup(1))
    assert not harness.apply(form).changed, "a late duplicate must not bring the group back"


def test_recovery_creates_the_directory_of_a_cluster_that_was_never_formed() -> None:
    harness = MembershipHarness(0)
    assert "at least one group" in harness.apply_rejected(Recover("d" * 32, voter(1), []))
    harness.apply_ok(Recover("d" * 32, voter(1), RECORDS, 5))
    assert [*harness.store.directory.groups.values()] == RECORDS
    assert harness.store.group_versions == {0: 5, 1: 5}


def test_concurrent_drops_leave_one_service() -> None:
    """Both commands were proposed while the cluster had two services, so only the store can reject the second."""
    harness = MembershipHarness()
    other = create(harness)
    harness.apply_ok(DropGroup(1))
    assert "shard is the cluster's last service" in harness.apply_rejected(DropGroup(other))


def test_group_ids_are_never_reused() -> None:
    harness = MembershipHarness()
    first = create(harness)
    harness.apply_ok(DropGroup(first))
    harness.store = ClusterStore.deserialize(harness.store.serialize())
    assert harness.store.directory.is_dropped(first) and not harness.store.directory.is_dropped(first + 1)
    assert create(harness) == first + 1


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        (CreateGroup("zookeeper", "zab"), "already enabled"),
        (CreateGroup("cluster", "raft", is_exclusive=False), "not a valid name"),
        (CreateGroup("../x", "raft"), "not a valid name"),
        (CreateGroup("etcd", "paxos:2+2"), "must use raft"),
        (CreateGroup("etcd", "raft", ()), "at least one voter"),
        (CreateGroup("etcd", "raft", (1, 7)), "there is no node 7"),
        (DropGroup(0), "cannot be dropped"),
        (DropGroup(7), "there is no group 7"),
        (SetReplicas(1, (1,)), "runs on all members"),
    ],
)
def test_invalid_command_is_rejected(command: AnyCommand, problem: str) -> None:
    assert problem in MembershipHarness().apply_rejected(command)


def test_dropping_a_group_completes_the_membership_change_that_waits_for_it() -> None:
    harness = MembershipHarness()
    group = create(harness)
    version = harness.apply_ok(Remove(0, 3))
    for other in (0, 1):
        harness.apply_ok(VersionReached(other, version))
    assert "in progress" in harness.apply_rejected(CreateGroup("etcd", "raft"))
    harness.apply_ok(DropGroup(group))
    assert not harness.store.pending_groups() and not harness.store.leaving
    assert not harness.apply(VersionReached(group, version)).changed


def test_initial_configuration_does_not_follow_the_membership() -> None:
    harness = MembershipHarness()
    group, initial = create(harness), harness.store.target_configuration()
    harness.apply_ok(Remove(0, 3))
    assert harness.store.directory.groups[group].initial_configuration == initial


def test_returning_node_gets_a_new_replica_id_only_if_it_has_left() -> None:
    harness = MembershipHarness()
    store, group = harness.store, create(harness, (1, 2))
    harness.apply_ok(SetReplicas(group, (1,)))
    stale_report = store.progress_report(group)
    assert stale_report is not None
    harness.apply_ok(SetReplicas(group, (1, 2)))
    assert store.group_configuration(group).voters[2] == incarnation_of(2)
    harness.apply_ok(SetReplicas(group, (1,)))
    harness.apply_ok(stale_report)
    assert store.directory.groups[group].replica_id(2) == 0, "the group may still need the replica"
    reach(harness, group)
    assert store.directory.groups[group].replica_id(2) is None
    harness.apply_ok(SetReplicas(group, (1, 2)))
    assert store.group_configuration(group).voters[2] == f"{incarnation_of(2)}/4"
    assert (store.version, store.pending_groups()) == (1, {})


def test_member_in_a_replica_set_cannot_leave_but_can_be_resynced() -> None:
    harness = MembershipHarness()
    group = create(harness, (1, 2, 3))
    for command in (Remove(0, 3), Add(0, 4, address(4), replaces=3)):
        assert "must first submit SetReplicas without node 3" in harness.apply_rejected(command)
    harness.apply_ok(Resync(3, incarnation_of(3, 2), address(3), ""))
    assert harness.store.group_configuration(group).learners == {3: incarnation_of(3, 2)}
    harness.apply_ok(SetReplicas(group, (1, 2)))
    assert "not a voter yet" in harness.apply_rejected(SetReplicas(group, (1, 2, 3)))
    harness.apply_ok(Remove(0, 3))


def test_membership_change_is_dangerous_while_a_replica_set_has_no_quorum() -> None:
    harness = MembershipHarness(5)
    group, change = create(harness, (3, 4, 5)), Promote(0, 3)
    assert assess_change(harness.store, Add(0, 6, address(6)), [1, 2, 3], {}).danger is None, "the group is unaffected"
    harness.apply_ok(Resync(3, incarnation_of(3, 2), address(3), ""))
    for pending in harness.store.pending_groups():
        reach(harness, pending)
    assert f"group {group} has no quorum" in str(assess_change(harness.store, change, [1, 2, 3, 4], {3: 0}).danger)
    assert assess_change(harness.store, change, [2, 3, 4, 5], {3: 0}).danger is None


def test_change_is_refused_if_a_quorum_needs_a_node_that_holds_no_replica() -> None:
    store, missing = MembershipHarness().store, {"journal": [3]}
    assert "journal is unknown to node 3" in str(assess_change(store, Remove(0, 2), [1, 2, 3], {}, missing).problem)
    assert assess_change(store, Remove(0, 3), [1, 2, 3], {}, missing).problem is None
    assert assess_change(store, Add(0, 4, address(4)), [1, 2, 3], {}, missing).problem is None


def test_recovery_keeps_the_directory_and_moves_replica_sets_to_the_survivor() -> None:
    harness = MembershipHarness()
    kept, dropped = create(harness, (2, 3)), create(harness)
    harness.apply_ok(DropGroup(dropped))
    harness.apply_ok(Recover("d" * 32, voter(1), [GroupRecord(dropped, "shard", "raft")]))
    assert harness.store.groups == [*harness.store.directory.groups] == [0, 1, kept]
    assert harness.store.group_configuration(kept) == harness.store.target_configuration()
    assert create(harness) > dropped
