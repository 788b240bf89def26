"""Tests for `ClusterStore`: which membership changes it accepts, which it rejects, and its error messages."""

from __future__ import annotations

import pytest

from quorate.common.runtime.format_version import UndecodableCommandError, UnknownFormatError
from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.services.api import Store
from quorate.services.membership.addresses import normalize_address
from quorate.services.membership.commands import (
    Add,
    BindIncarnation,
    FormCluster,
    Member,
    Promote,
    Recover,
    Remove,
    Resync,
    Swap,
    UpdateAddresses,
    VersionReached,
    encode,
)
from quorate.services.membership.store import MAX_CORE_NODES, ClusterStore
from tests.support.membership_store import GROUPS, RECORDS, MembershipHarness, address, incarnation_of, voter


def configuration(version: int, voters: list[int], learners: list[int] | None = None) -> Configuration:
    return Configuration.make(
        version, {n: incarnation_of(n) for n in voters}, {n: incarnation_of(n) for n in learners or []}
    )


def test_cluster_store_implements_the_store_protocol() -> None:
    store: Store = ClusterStore()
    assert store.stats() == {"version": 0, "voters": 0, "learners": 0, "leaving": 0, "pending_groups": 0}


# --- cluster formation -----------------------------------------------------------------------


def test_form_cluster_sets_the_membership_and_is_idempotent() -> None:
    harness = MembershipHarness(3)
    assert harness.store.target_configuration() == configuration(1, [1, 2, 3])
    assert harness.store.pending_groups() == {} and harness.store.groups == GROUPS
    assert harness.apply(FormCluster("c" * 32, [voter(9)], RECORDS[:1])).problem is None, (
        "forming the same cluster again must be a no-op"
    )
    assert harness.store.target_configuration() == configuration(1, [1, 2, 3])
    assert (
        harness.apply_rejected(FormCluster("d" * 32, [voter(1)], RECORDS))
        == f"this is cluster {'c' * 32}, not {'d' * 32}"
    )


def test_commands_are_rejected_before_the_cluster_is_formed() -> None:
    harness = MembershipHarness(0)
    assert harness.store.target_configuration() == NO_CONFIGURATION and harness.store.next_automatic_command() is None
    for command in (Add(0, 4, address(4)), Remove(0, 1), VersionReached(0, 1), BindIncarnation(1, "x", address(1), "")):
        assert (
            harness.apply_rejected(command)
            == "the cluster has not been formed yet: its founding members have not all met"
        )


@pytest.mark.parametrize(
    ("members", "groups", "problem"),
    [
        ([], [0], "including at least one voter"),
        ([voter(n) for n in range(1, MAX_CORE_NODES + 2)], [0], "needs 1 to 9 members"),
        ([voter(1)], [], "at least one group"),
        ([voter(1), voter(1)], [0], "two members have the same id"),
        ([voter(1), Member(2, "10.0.0.1:03181", "", "b", True)], [0], "two members have the same address"),
        ([voter(1), Member(2, address(2), "", incarnation_of(1), True)], [0], "two members have the same incarnation"),
        ([voter(1), Member(2, address(2), "", "", True)], [0], "nodes 2 have no incarnation"),
        ([voter(1), Member(2, "nowhere", "", "b", True)], [0], "'nowhere' is not \"host:port\""),
        ([Member(-1, address(2), "", "b", True)], [0], "not -1"),
        ([Member(1, address(1), "", "a", False)], [0], "including at least one voter"),
    ],
)
def test_invalid_form_cluster_is_rejected(members: list[Member], groups: list[int], problem: str) -> None:
    assert problem in MembershipHarness(0).apply_rejected(
        FormCluster("c" * 32, members, [RECORDS[group] for group in groups])
    )


# --- single changes --------------------------------------------------------------------------


def test_added_node_joins_as_learner_and_can_be_promoted() -> None:
    harness = MembershipHarness(3)
    assert harness.apply_ok(Add(1, 4, address(4))) == 2
    assert harness.store.target_configuration() == configuration(2, [1, 2, 3]), "the new node has no incarnation yet"
    assert harness.bind_incarnation(4) == 3, "a learner may join while a change is pending"
    assert harness.store.target_configuration() == configuration(3, [1, 2, 3], [4])
    assert harness.store.pending_groups() == {0: 1, 1: 1}
    harness.settle()
    assert harness.store.next_automatic_command() is None, "a plain learner must not be promoted automatically"
    assert harness.apply_ok(Promote(3, 4)) == 4
    assert harness.store.target_configuration() == configuration(4, [1, 2, 3, 4])


def test_removed_node_is_leaving_until_all_groups_reach_the_version() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Remove(1, 3))
    assert harness.store.target_configuration() == configuration(2, [1, 2])
    assert list(harness.store.leaving) == [3] and harness.store.removal_reason(incarnation_of(3)) is None, (
        "a leaving member may still be needed for a quorum"
    )
    harness.apply_ok(VersionReached(0, 2))
    assert harness.store.pending_groups() == {1: 1} and list(harness.store.leaving) == [3]
    harness.apply_ok(VersionReached(1, 2))
    assert not harness.store.leaving
    assert "node 3 was removed from the cluster" in str(harness.store.removal_reason(incarnation_of(3)))
    harness.apply_ok(Add(0, 3, address(3)))
    assert "was removed" in harness.apply_rejected(BindIncarnation(3, incarnation_of(3), address(3), ""))
    harness.bind_incarnation(3, number=2)


def test_removal_reason_reflects_whether_the_node_was_added_again() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Remove(0, 3))
    harness.settle()
    assert str(harness.store.removal_reason(incarnation_of(3))) == (
        "node 3 was removed from the cluster; to rejoin, it must be added again with an empty data directory"
    )
    harness.apply_ok(Add(0, 3, address(3)))
    assert str(harness.store.removal_reason(incarnation_of(3))) == (
        "this data directory belongs to an earlier membership of node 3, which was removed from the cluster and "
        "added again: start it with an empty data directory"
    )
    harness.bind_incarnation(3, number=2)
    assert "the node has since joined with a different one" in str(harness.store.removal_reason(incarnation_of(3)))
    assert harness.store.removal_reason(incarnation_of(3, 2)) is None


def test_previous_incarnation_of_a_learner_is_permanently_rejected() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Add(0, 4, address(4)))
    harness.bind_incarnation(4)
    assert not harness.store.removed, "a first join must not retire an incarnation"
    assert not harness.apply(BindIncarnation(4, incarnation_of(4), address(4), voter(4).admin)).changed
    harness.bind_incarnation(4, number=2)
    assert harness.store.removed == {incarnation_of(4): 4}
    assert harness.store.removal_reason(incarnation_of(4)) == (
        "this data directory of node 4 is obsolete: the node has since joined with a different one"
    )
    assert "start it with an empty one" in harness.apply_rejected(BindIncarnation(4, incarnation_of(4), address(4), ""))
    assert harness.store.removal_reason(incarnation_of(4, 2)) is None
    harness.settle()
    harness.apply_ok(Promote(0, 4))
    assert harness.store.target_configuration().voters[4] == incarnation_of(4, 2)


def test_replacement_proceeds_automatically() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Add(0, 4, address(4), replaces=3))
    harness.settle()
    assert harness.store.next_automatic_command() is None
    harness.bind_incarnation(4)
    assert harness.store.next_automatic_command() is None, "the swap must wait for the pending change"
    harness.settle()
    assert harness.apply_automatic_command() == Swap(3, 4)
    assert (
        harness.store.target_configuration() == configuration(4, [1, 2, 4])
        and harness.store.next_automatic_command() is None
    )
    assert harness.store.members[4].replaces == -1 and not harness.store.leaving


def test_the_only_voter_can_be_replaced() -> None:
    harness = MembershipHarness(1)
    harness.apply_ok(Add(0, 2, address(2), replaces=1))
    harness.bind_incarnation(2)
    harness.settle()
    harness.apply_automatic_command()
    assert harness.store.target_configuration() == configuration(4, [2])


def test_wiped_voter_is_resynced_and_promoted_again() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Resync(2, incarnation_of(2, 2), address(2), ""))
    assert harness.store.target_configuration() == Configuration.make(
        2, {1: incarnation_of(1), 3: incarnation_of(3)}, {2: incarnation_of(2, 2)}
    )
    assert "is obsolete" in str(harness.store.removal_reason(incarnation_of(2)))
    assert not harness.apply(UpdateAddresses(2, incarnation_of(2, 2), address(2), "")).changed
    assert harness.store.next_automatic_command() is None
    harness.settle()
    assert harness.apply_automatic_command() == Promote(2, 2)
    assert harness.store.target_configuration() == Configuration.make(
        3, {1: incarnation_of(1), 2: incarnation_of(2, 2), 3: incarnation_of(3)}
    )


def test_node_wiped_again_during_resync_restarts_the_resync() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Resync(2, incarnation_of(2, 2), address(2), ""))
    harness.bind_incarnation(2, number=3)
    harness.settle()
    harness.apply_ok(Promote(0, 2))
    # The resync must be accepted, because the pending promotion would wait forever for the lost data directory.
    harness.apply_ok(Resync(2, incarnation_of(2, 4), address(2), ""))
    assert harness.store.target_configuration() == Configuration.make(
        5, {1: incarnation_of(1), 3: incarnation_of(3)}, {2: incarnation_of(2, 4)}
    )
    harness.settle()
    assert harness.apply_automatic_command() == Promote(5, 2)


def test_command_with_stale_previous_incarnation_is_rejected() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Resync(2, incarnation_of(2, 3), address(2), "", previous_incarnation=incarnation_of(2)))
    problem = harness.apply_rejected(
        BindIncarnation(2, incarnation_of(2, 2), address(2), "", previous_incarnation=incarnation_of(2))
    )
    assert problem == "node 2 has since joined with a different data directory: it must reconnect"
    assert not harness.apply(
        BindIncarnation(2, incarnation_of(2, 3), address(2), "", previous_incarnation=incarnation_of(2))
    ).changed
    harness.apply_ok(
        BindIncarnation(2, incarnation_of(2, 4), address(2), "", previous_incarnation=incarnation_of(2, 3))
    )
    harness.settle()
    harness.apply_ok(Promote(0, 2))
    assert (
        harness.apply_rejected(Resync(2, incarnation_of(2, 2), address(2), "", previous_incarnation=incarnation_of(2)))
        == problem
    )


def test_automatic_commands_start_with_the_lowest_node_id() -> None:
    harness = MembershipHarness(5)
    harness.apply_ok(Add(0, 6, address(6), replaces=1))
    harness.bind_incarnation(6)
    harness.settle()
    harness.apply_ok(Resync(2, incarnation_of(2, 2), address(2), ""))
    harness.settle()
    assert [harness.apply_automatic_command(), harness.apply_automatic_command()] == [Promote(4, 2), Swap(5, 6)]


def test_updating_addresses_keeps_the_version() -> None:
    harness = MembershipHarness(3)
    assert harness.apply_ok(UpdateAddresses(2, incarnation_of(2), "node-2:3181", "node-2:4181")) == 1
    member = harness.store.member(2)
    assert member is not None and (member.address, member.admin) == ("node-2:3181", "node-2:4181")
    assert harness.store.pending_groups() == {}
    assert not harness.apply(UpdateAddresses(2, incarnation_of(2), "node-2:3181", "node-2:4181")).changed
    assert harness.apply(UpdateAddresses(2, "", address(2), "")).problem, "an operator cannot move a joined member"
    assert "registered with a different data directory" in harness.apply_rejected(
        UpdateAddresses(2, incarnation_of(2, 2), address(2), "")
    )
    assert "is already the address of node 1" in harness.apply_rejected(
        UpdateAddresses(2, incarnation_of(2), address(1), "")
    )


# --- cancelled changes -----------------------------------------------------------------------


def test_pending_promotion_can_be_cancelled() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Add(0, 4, address(4)))
    harness.bind_incarnation(4)
    harness.settle()
    harness.apply_ok(Promote(0, 4))
    harness.apply_ok(VersionReached(0, harness.store.version))
    assert harness.store.is_promotion_pending(4) and not harness.store.is_promotion_pending(3)
    assert "another membership change is in progress" in harness.apply_rejected(Remove(0, 3))
    harness.apply_ok(Remove(0, 4))
    assert harness.store.target_configuration() == configuration(5, [1, 2, 3])


def test_learner_can_be_removed_while_a_change_is_pending() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Add(0, 4, address(4)))
    harness.apply_ok(Remove(2, 4))
    assert harness.store.target_configuration() == configuration(3, [1, 2, 3]) and not harness.store.leaving


@pytest.mark.parametrize("voters", [1, 3])
def test_cancelling_a_swap_reinstates_the_replaced_voter(voters: int) -> None:
    harness = MembershipHarness(voters)
    harness.apply_ok(Add(0, 4, address(4), replaces=1))
    harness.bind_incarnation(4)
    harness.settle()
    harness.apply_ok(Swap(0, 4))
    harness.apply_ok(VersionReached(0, harness.store.version))
    assert 1 not in harness.store.target_configuration().voters
    harness.apply_ok(Remove(0, 4))
    assert harness.store.target_configuration() == configuration(5, list(range(1, voters + 1)))
    assert list(harness.store.leaving) == [4] and incarnation_of(1) not in harness.store.removed
    harness.settle()
    assert not harness.store.leaving and harness.store.removal_reason(incarnation_of(1)) is None


@pytest.mark.parametrize("voters", [1, 3])
def test_swap_restarts_if_the_new_node_loses_its_data_directory(voters: int) -> None:
    harness = MembershipHarness(voters)
    harness.apply_ok(Add(0, 4, address(4), replaces=1))
    harness.bind_incarnation(4)
    harness.settle()
    harness.apply_ok(Swap(0, 4))
    harness.apply_ok(Resync(4, incarnation_of(4, 2), address(4), "10.0.0.4:4181"))
    # The replaced voter is reinstated, because it may be needed for a quorum.
    assert set(harness.store.target_configuration().voters) == set(range(1, voters + 1)) and not harness.store.leaving
    assert (
        harness.store.target_configuration().learners == {4: incarnation_of(4, 2)}
        and harness.store.removal_reason(incarnation_of(1)) is None
    )
    harness.settle()
    step = harness.store.next_automatic_command()
    assert step == Swap(harness.store.version, 4)
    harness.apply_ok(step)
    harness.settle()
    assert set(harness.store.target_configuration().voters) == {*range(2, voters + 1), 4}


# --- rejected changes ------------------------------------------------------------------------


def test_invalid_add_is_rejected() -> None:
    harness = MembershipHarness(3)
    assert harness.apply_rejected(Add(0, 3, address(7))) == "node 3 is already a member, at 10.0.0.3:3181"
    assert harness.apply_rejected(Add(0, 4, "10.0.0.3:03181")) == "10.0.0.3:03181 is already the address of node 3"
    assert "can connect to" in harness.apply_rejected(Add(0, 4, "0.0.0.0:3181"))
    assert 'is not "host:port"' in harness.apply_rejected(Add(0, 4, "here"))
    assert "from 0 to 999999999, not -4" in harness.apply_rejected(Add(0, -4, address(4)))
    assert harness.apply_rejected(Add(0, 4, address(4), replaces=8)) == "there is no node 8; the members are 1, 2, 3"
    assert "the membership has changed" in harness.apply_rejected(Add(7, 4, address(4)))
    harness.apply_ok(Remove(0, 3))
    assert "node 3 is still leaving: group 0 is at version 1" in harness.apply_rejected(Add(0, 3, address(3)))
    assert "is already the address of node 3" in harness.apply_rejected(Add(0, 4, address(3)))
    assert harness.apply_rejected(Add(0, 4, address(4))) == (
        "another membership change is in progress: group 0 is at version 1, group 1 is at version 1, and the "
        "membership is at version 2"
    )


def test_member_count_is_limited() -> None:
    harness = MembershipHarness(MAX_CORE_NODES)
    assert "the maximum is 9" in harness.apply_rejected(Add(0, 10, address(10)))
    harness.apply_ok(Add(0, 10, address(10), replaces=9))
    harness.settle()
    assert "the maximum is 9" in harness.apply_rejected(Add(0, 11, address(11)))
    assert "node 9 is already being replaced" in harness.apply_rejected(Add(0, 11, address(11), replaces=9))
    assert "is not a voter" in harness.apply_rejected(Add(0, 11, address(11), replaces=10))


def test_invalid_promote_or_swap_is_rejected() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Add(0, 4, address(4)))
    harness.settle()
    assert harness.apply_rejected(Promote(0, 7)) == "there is no node 7; the members are 1, 2, 3, 4"
    assert harness.apply_rejected(Promote(0, 1)) == "node 1 is already a voter"
    assert harness.apply_rejected(Promote(0, 4)) == "node 4 has not joined yet: start it at 10.0.0.4:3181 first"
    harness.bind_incarnation(4)
    assert "another membership change is in progress" in harness.apply_rejected(Promote(0, 4))
    harness.settle()
    assert "the membership has changed: it is at version 3, not 2" in harness.apply_rejected(Promote(2, 4))
    assert harness.apply_rejected(Swap(0, 4)) == "node 4 does not replace another member: promote it instead"
    harness.apply_ok(Add(0, 5, address(5), replaces=1))
    harness.bind_incarnation(5)
    assert "another membership change is in progress" in harness.apply_rejected(Swap(0, 5)), (
        "the swap must wait for the pending change"
    )
    assert harness.store.target_configuration() == configuration(5, [1, 2, 3], [4, 5])


def test_invalid_remove_is_rejected() -> None:
    harness = MembershipHarness(2)
    assert harness.apply_rejected(Remove(0, 7)) == "there is no node 7; the members are 1, 2"
    harness.apply_ok(Remove(0, 2))
    assert "node 2 is already leaving" in harness.apply_rejected(Remove(0, 2))
    harness.settle()
    assert "node 1 is the last voter" in harness.apply_rejected(Remove(0, 1))


def test_invalid_resync_or_bind_is_rejected() -> None:
    harness = MembershipHarness(3)
    assert "there is no node 7" in harness.apply_rejected(Resync(7, "x", address(7), ""))
    assert not harness.apply(Resync(2, incarnation_of(2), address(2), "")).changed
    assert harness.apply_rejected(BindIncarnation(2, incarnation_of(2, 2), address(2), "")) == (
        "node 2 is a voter: it must be resynced before it can use a different data directory"
    )
    assert (
        harness.apply_rejected(Resync(2, incarnation_of(1), address(2), ""))
        == "node 2 is using the data directory of node 1"
    )
    assert "has no incarnation" in harness.apply_rejected(Resync(2, "", address(2), ""))
    harness.apply_ok(Resync(2, incarnation_of(2, 2), address(2), ""))
    assert "another membership change is in progress" in harness.apply_rejected(
        Resync(3, incarnation_of(3, 2), address(3), "")
    )
    assert "was removed" in harness.apply_rejected(BindIncarnation(2, incarnation_of(2), address(2), ""))
    assert "is not a voter" in harness.apply_rejected(Resync(2, incarnation_of(2, 3), address(2), ""))
    single_voter = MembershipHarness(1)
    assert "node 1 is the last voter" in single_voter.apply_rejected(Resync(1, incarnation_of(1, 2), address(1), ""))


def test_invalid_version_reached_is_rejected_and_stale_one_is_ignored() -> None:
    harness = MembershipHarness(3)
    assert harness.apply_rejected(VersionReached(107, 1)) == "there is no group 107; the groups are 0, 1"
    assert (
        harness.apply_rejected(VersionReached(0, 2))
        == "group 0 cannot have reached version 2: the membership is at version 1"
    )
    harness.apply_ok(Remove(0, 3))
    harness.apply_ok(VersionReached(0, 2))
    assert not harness.apply(VersionReached(0, 1)).changed, "a group's version must not decrease"


def test_replacement_for_a_manually_removed_node_stays_a_learner() -> None:
    """Otherwise it would replace the next node that is added with the same ID."""
    harness = MembershipHarness(3)
    harness.apply_ok(Add(0, 4, address(4), replaces=3))
    harness.settle()
    harness.apply_ok(Remove(0, 3))
    harness.settle()
    harness.bind_incarnation(4)
    harness.settle()
    assert harness.store.next_automatic_command() is None
    harness.apply_ok(Add(0, 3, address(3)))
    harness.settle()
    assert harness.store.next_automatic_command() is None


# --- recovery --------------------------------------------------------------------------------


def test_recover_keeps_only_the_survivor_under_a_new_cluster_id() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(Remove(0, 3))
    survivor = Member(1, address(1), "", incarnation_of(1, 2), voter=False)
    assert "needs a new id" in harness.apply_rejected(Recover("c" * 32, survivor, []))
    stale = Member(1, address(1), "", incarnation_of(3), voter=True)
    assert "was removed" in harness.apply_rejected(Recover("d" * 32, stale, []))
    assert harness.apply_ok(Recover("d" * 32, survivor, [])) == 3
    store = harness.store
    assert (
        store.target_configuration() == Configuration.make(3, {1: incarnation_of(1, 2)})
        and store.cluster_id == "d" * 32
    )
    assert store.pending_groups() == {} and store.groups == GROUPS and not store.leaving
    assert store.removed == {incarnation_of(1): 1, incarnation_of(2): 2, incarnation_of(3): 3}
    harness.apply_ok(Add(0, 2, address(2)))
    assert "was removed" in harness.apply_rejected(BindIncarnation(2, incarnation_of(2), address(2), ""))
    harness.bind_incarnation(2, number=2)


# --- encoding and addresses ------------------------------------------------------------------


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91\xa3Foo", encode(Remove(0, 1))[:-1], encode(Remove(0, 1)) + b"x"])
def test_malformed_command_is_not_skipped(data: bytes) -> None:
    store = MembershipHarness(3).store
    before = store.serialize()
    with pytest.raises(UndecodableCommandError, match="invalid membership command"):
        store.apply([data, encode(Remove(0, 3))], 0)
    assert store.serialize() == before


def test_invalid_snapshot_is_rejected_and_leaves_store_unchanged() -> None:
    harness = MembershipHarness(3)
    before = harness.store.serialize()
    for chunks in ([], [before[:-1]], [before, before]):
        loader = harness.store.restore()
        for chunk in chunks:
            loader.feed(chunk)
        with pytest.raises(ValueError, match="invalid membership state"):
            loader.finish()
    other = harness.store.restore()
    other.feed(before.replace(bytes([ClusterStore.format]), b"\x09", 1))
    with pytest.raises(UnknownFormatError, match="the list of members has format 9"):
        other.finish()
    assert harness.store.serialize() == before


@pytest.mark.parametrize(
    ("text", "normalized"),
    [
        ("Node-1:03181", "node-1:3181"),
        ("10.0.0.1:1", "10.0.0.1:1"),
        ("[::1]:80", "[::1]:80"),
        ("[0:0:0:0:0:0:0:1]:080", "[::1]:80"),
    ],
)
def test_addresses_are_normalized(text: str, normalized: str) -> None:
    assert normalize_address(text) == normalized


@pytest.mark.parametrize(
    "text", ["", "a", "a:", ":1", "a:0", "a:65536", "a b:1", "1.2.3:1", "[::]:1", "0.0.0.0:1", "::1:80", "a:١"]
)
def test_invalid_addresses_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not"):
        normalize_address(text)
