"""Tests for `ClusterStore`: which membership changes it accepts, which it rejects, and its error messages."""

from __future__ import annotations

import pytest

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.runtime.format_version import UnknownFormatError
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
    decode,
    encode,
)
from quorate.services.membership.store import MAX_MEMBERS, ClusterStore
from tests.support.membership_store import GROUPS, Story, address, folder, voter


def configuration(version: int, voters: list[int], learners: list[int] | None = None) -> Configuration:
    return Configuration.make(version, {n: folder(n) for n in voters}, {n: folder(n) for n in learners or []})


def test_cluster_store_implements_the_store_protocol() -> None:
    store: Store = ClusterStore()
    assert store.stats() == {"version": 0, "voters": 0, "learners": 0, "leaving": 0, "pending_groups": 0}


# --- cluster formation -----------------------------------------------------------------------


def test_form_cluster_sets_the_membership_and_is_idempotent() -> None:
    harness = Story(3)
    assert harness.store.target_configuration() == configuration(1, [1, 2, 3])
    assert harness.store.pending_groups() == {} and harness.store.groups == GROUPS
    assert harness.tell(FormCluster("c" * 32, [voter(9)], [7])).problem is None, (
        "forming the same cluster again must be a no-op"
    )
    assert harness.store.target_configuration() == configuration(1, [1, 2, 3])
    assert harness.refused(FormCluster("d" * 32, [voter(1)], [0])) == f"this is cluster {'c' * 32}, not {'d' * 32}"


def test_commands_are_rejected_before_the_cluster_is_formed() -> None:
    harness = Story(0)
    assert harness.store.target_configuration() == NO_CONFIGURATION and harness.store.next_automatic_command() is None
    for command in (Add(0, 4, address(4)), Remove(0, 1), VersionReached(0, 1), BindIncarnation(1, "x", address(1), "")):
        assert harness.refused(command) == "the cluster has not been formed yet: its founding members have not all met"


@pytest.mark.parametrize(
    ("members", "groups", "problem"),
    [
        ([], [0], "including at least one voter"),
        ([voter(n) for n in range(1, MAX_MEMBERS + 2)], [0], "needs 1 to 9 members"),
        ([voter(1)], [], "at least one group"),
        ([voter(1), voter(1)], [0], "two members have the same id"),
        ([voter(1), Member(2, "10.0.0.1:03181", "", "b", True)], [0], "two members have the same address"),
        ([voter(1), Member(2, address(2), "", folder(1), True)], [0], "two members have the same incarnation"),
        ([voter(1), Member(2, address(2), "", "", True)], [0], "nodes 2 have no incarnation"),
        ([voter(1), Member(2, "nowhere", "", "b", True)], [0], "'nowhere' is not \"host:port\""),
        ([Member(-1, address(2), "", "b", True)], [0], "not -1"),
        ([Member(1, address(1), "", "a", False)], [0], "including at least one voter"),
    ],
)
def test_invalid_form_cluster_is_rejected(members: list[Member], groups: list[int], problem: str) -> None:
    assert problem in Story(0).refused(FormCluster("c" * 32, members, groups))


# --- single changes --------------------------------------------------------------------------


def test_added_node_joins_as_learner_and_can_be_promoted() -> None:
    harness = Story(3)
    assert harness.do(Add(1, 4, address(4))) == 2
    assert harness.store.target_configuration() == configuration(2, [1, 2, 3]), "the new node has no incarnation yet"
    assert harness.come(4) == 3, "a learner may join while a change is pending"
    assert harness.store.target_configuration() == configuration(3, [1, 2, 3], [4])
    assert harness.store.pending_groups() == {0: 1, 1: 1}
    harness.settle()
    assert harness.store.next_automatic_command() is None, "a plain learner must not be promoted automatically"
    assert harness.do(Promote(3, 4)) == 4
    assert harness.store.target_configuration() == configuration(4, [1, 2, 3, 4])


def test_removed_node_is_leaving_until_all_groups_reach_the_version() -> None:
    harness = Story(3)
    harness.do(Remove(1, 3))
    assert harness.store.target_configuration() == configuration(2, [1, 2])
    assert list(harness.store.leaving) == [3] and harness.store.removal_reason(folder(3)) is None, (
        "a leaving member may still be needed for a quorum"
    )
    harness.do(VersionReached(0, 2))
    assert harness.store.pending_groups() == {1: 1} and list(harness.store.leaving) == [3]
    harness.do(VersionReached(1, 2))
    assert not harness.store.leaving
    assert "node 3 was removed from the cluster" in str(harness.store.removal_reason(folder(3)))
    harness.do(Add(0, 3, address(3)))
    assert "was removed" in harness.refused(BindIncarnation(3, folder(3), address(3), ""))
    harness.come(3, number=2)


def test_removal_reason_reflects_whether_the_node_was_added_again() -> None:
    harness = Story(3)
    harness.do(Remove(0, 3))
    harness.settle()
    assert str(harness.store.removal_reason(folder(3))) == (
        "node 3 was removed from the cluster; to rejoin, it must be added again with an empty data directory"
    )
    harness.do(Add(0, 3, address(3)))
    assert str(harness.store.removal_reason(folder(3))) == (
        "this data directory belongs to an earlier membership of node 3, which was removed from the cluster and "
        "added again: start it with an empty data directory"
    )
    harness.come(3, number=2)
    assert "the node has since joined with a different one" in str(harness.store.removal_reason(folder(3)))
    assert harness.store.removal_reason(folder(3, 2)) is None


def test_previous_incarnation_of_a_learner_is_permanently_rejected() -> None:
    harness = Story(3)
    harness.do(Add(0, 4, address(4)))
    harness.come(4)
    assert not harness.store.removed, "a first join must not retire an incarnation"
    assert not harness.tell(BindIncarnation(4, folder(4), address(4), voter(4).admin)).changed
    harness.come(4, number=2)
    assert harness.store.removed == {folder(4): 4}
    assert harness.store.removal_reason(folder(4)) == (
        "this data directory of node 4 is obsolete: the node has since joined with a different one"
    )
    assert "start it with an empty one" in harness.refused(BindIncarnation(4, folder(4), address(4), ""))
    assert harness.store.removal_reason(folder(4, 2)) is None
    harness.settle()
    harness.do(Promote(0, 4))
    assert harness.store.target_configuration().voters[4] == folder(4, 2)


def test_replacement_proceeds_automatically() -> None:
    harness = Story(3)
    harness.do(Add(0, 4, address(4), replaces=3))
    harness.settle()
    assert harness.store.next_automatic_command() is None
    harness.come(4)
    assert harness.store.next_automatic_command() is None, "the swap must wait for the pending change"
    harness.settle()
    assert harness.step() == Swap(3, 4)
    assert (
        harness.store.target_configuration() == configuration(4, [1, 2, 4])
        and harness.store.next_automatic_command() is None
    )
    assert harness.store.members[4].replaces == -1 and not harness.store.leaving


def test_the_only_voter_can_be_replaced() -> None:
    harness = Story(1)
    harness.do(Add(0, 2, address(2), replaces=1))
    harness.come(2)
    harness.settle()
    harness.step()
    assert harness.store.target_configuration() == configuration(4, [2])


def test_wiped_voter_is_resynced_and_promoted_again() -> None:
    harness = Story(3)
    harness.do(Resync(2, folder(2, 2), address(2), ""))
    assert harness.store.target_configuration() == Configuration.make(
        2, {1: folder(1), 3: folder(3)}, {2: folder(2, 2)}
    )
    assert "is obsolete" in str(harness.store.removal_reason(folder(2)))
    assert not harness.tell(UpdateAddresses(2, folder(2, 2), address(2), "")).changed
    assert harness.store.next_automatic_command() is None
    harness.settle()
    assert harness.step() == Promote(2, 2)
    assert harness.store.target_configuration() == Configuration.make(3, {1: folder(1), 2: folder(2, 2), 3: folder(3)})


def test_node_wiped_again_during_resync_restarts_the_resync() -> None:
    harness = Story(3)
    harness.do(Resync(2, folder(2, 2), address(2), ""))
    harness.come(2, number=3)
    harness.settle()
    harness.do(Promote(0, 2))
    # The resync must be accepted, because the pending promotion would wait forever for the lost data directory.
    harness.do(Resync(2, folder(2, 4), address(2), ""))
    assert harness.store.target_configuration() == Configuration.make(
        5, {1: folder(1), 3: folder(3)}, {2: folder(2, 4)}
    )
    harness.settle()
    assert harness.step() == Promote(5, 2)


def test_command_with_stale_previous_incarnation_is_rejected() -> None:
    harness = Story(3)
    harness.do(Resync(2, folder(2, 3), address(2), "", previous_incarnation=folder(2)))
    problem = harness.refused(BindIncarnation(2, folder(2, 2), address(2), "", previous_incarnation=folder(2)))
    assert problem == "node 2 has since joined with a different data directory: it must reconnect"
    assert not harness.tell(BindIncarnation(2, folder(2, 3), address(2), "", previous_incarnation=folder(2))).changed
    harness.do(BindIncarnation(2, folder(2, 4), address(2), "", previous_incarnation=folder(2, 3)))
    harness.settle()
    harness.do(Promote(0, 2))
    assert harness.refused(Resync(2, folder(2, 2), address(2), "", previous_incarnation=folder(2))) == problem


def test_automatic_commands_start_with_the_lowest_node_id() -> None:
    harness = Story(5)
    harness.do(Add(0, 6, address(6), replaces=1))
    harness.come(6)
    harness.settle()
    harness.do(Resync(2, folder(2, 2), address(2), ""))
    harness.settle()
    assert [harness.step(), harness.step()] == [Promote(4, 2), Swap(5, 6)]


def test_updating_addresses_keeps_the_version() -> None:
    harness = Story(3)
    assert harness.do(UpdateAddresses(2, folder(2), "node-2:3181", "node-2:4181")) == 1
    member = harness.store.member(2)
    assert member is not None and (member.address, member.admin) == ("node-2:3181", "node-2:4181")
    assert harness.store.pending_groups() == {}
    assert not harness.tell(UpdateAddresses(2, folder(2), "node-2:3181", "node-2:4181")).changed
    assert "registered with a different data directory" in harness.refused(
        UpdateAddresses(2, folder(2, 2), address(2), "")
    )
    assert "is already the address of node 1" in harness.refused(UpdateAddresses(2, folder(2), address(1), ""))


# --- cancelled changes -----------------------------------------------------------------------


def test_pending_promotion_can_be_cancelled() -> None:
    harness = Story(3)
    harness.do(Add(0, 4, address(4)))
    harness.come(4)
    harness.settle()
    harness.do(Promote(0, 4))
    harness.do(VersionReached(0, harness.store.version))
    assert harness.store.is_promotion_pending(4) and not harness.store.is_promotion_pending(3)
    assert "another membership change is in progress" in harness.refused(Remove(0, 3))
    harness.do(Remove(0, 4))
    assert harness.store.target_configuration() == configuration(5, [1, 2, 3])


def test_learner_can_be_removed_while_a_change_is_pending() -> None:
    harness = Story(3)
    harness.do(Add(0, 4, address(4)))
    harness.do(Remove(2, 4))
    assert harness.store.target_configuration() == configuration(3, [1, 2, 3]) and not harness.store.leaving


@pytest.mark.parametrize("voters", [1, 3])
def test_cancelling_a_swap_reinstates_the_replaced_voter(voters: int) -> None:
    harness = Story(voters)
    harness.do(Add(0, 4, address(4), replaces=1))
    harness.come(4)
    harness.settle()
    harness.do(Swap(0, 4))
    harness.do(VersionReached(0, harness.store.version))
    assert 1 not in harness.store.target_configuration().voters
    harness.do(Remove(0, 4))
    assert harness.store.target_configuration() == configuration(5, list(range(1, voters + 1)))
    assert list(harness.store.leaving) == [4] and folder(1) not in harness.store.removed
    harness.settle()
    assert not harness.store.leaving and harness.store.removal_reason(folder(1)) is None


@pytest.mark.parametrize("voters", [1, 3])
def test_swap_restarts_if_the_new_node_loses_its_data_directory(voters: int) -> None:
    harness = Story(voters)
    harness.do(Add(0, 4, address(4), replaces=1))
    harness.come(4)
    harness.settle()
    harness.do(Swap(0, 4))
    harness.do(Resync(4, folder(4, 2), address(4), "10.0.0.4:4181"))
    # The replaced voter is reinstated, because it may be needed for a quorum.
    assert set(harness.store.target_configuration().voters) == set(range(1, voters + 1)) and not harness.store.leaving
    assert (
        harness.store.target_configuration().learners == {4: folder(4, 2)}
        and harness.store.removal_reason(folder(1)) is None
    )
    harness.settle()
    step = harness.store.next_automatic_command()
    assert step == Swap(harness.store.version, 4)
    harness.do(step)
    harness.settle()
    assert set(harness.store.target_configuration().voters) == {*range(2, voters + 1), 4}


# --- rejected changes ------------------------------------------------------------------------


def test_invalid_add_is_rejected() -> None:
    harness = Story(3)
    assert harness.refused(Add(0, 3, address(7))) == "node 3 is already a member, at 10.0.0.3:3181"
    assert harness.refused(Add(0, 4, "10.0.0.3:03181")) == "10.0.0.3:03181 is already the address of node 3"
    assert "can connect to" in harness.refused(Add(0, 4, "0.0.0.0:3181"))
    assert 'is not "host:port"' in harness.refused(Add(0, 4, "here"))
    assert "from 0 to 999999999, not -4" in harness.refused(Add(0, -4, address(4)))
    assert harness.refused(Add(0, 4, address(4), replaces=8)) == "there is no node 8; the members are 1, 2, 3"
    assert "the membership has changed" in harness.refused(Add(7, 4, address(4)))
    harness.do(Remove(0, 3))
    assert "node 3 is still leaving: group 0 is at version 1" in harness.refused(Add(0, 3, address(3)))
    assert "is already the address of node 3" in harness.refused(Add(0, 4, address(3)))
    assert harness.refused(Add(0, 4, address(4))) == (
        "another membership change is in progress: group 0 is at version 1, group 1 is at version 1, and the "
        "membership is at version 2"
    )


def test_member_count_is_limited() -> None:
    harness = Story(MAX_MEMBERS)
    assert "the maximum is 9" in harness.refused(Add(0, 10, address(10)))
    harness.do(Add(0, 10, address(10), replaces=9))
    harness.settle()
    assert "the maximum is 9" in harness.refused(Add(0, 11, address(11)))
    assert "node 9 is already being replaced" in harness.refused(Add(0, 11, address(11), replaces=9))
    assert "is not a voter" in harness.refused(Add(0, 11, address(11), replaces=10))


def test_invalid_promote_or_swap_is_rejected() -> None:
    harness = Story(3)
    harness.do(Add(0, 4, address(4)))
    harness.settle()
    assert harness.refused(Promote(0, 7)) == "there is no node 7; the members are 1, 2, 3, 4"
    assert harness.refused(Promote(0, 1)) == "node 1 is already a voter"
    assert harness.refused(Promote(0, 4)) == "node 4 has not joined yet: start it at 10.0.0.4:3181 first"
    harness.come(4)
    assert "another membership change is in progress" in harness.refused(Promote(0, 4))
    harness.settle()
    assert "the membership has changed: it is at version 3, not 2" in harness.refused(Promote(2, 4))
    assert harness.refused(Swap(0, 4)) == "node 4 does not replace another member: promote it instead"
    harness.do(Add(0, 5, address(5), replaces=1))
    harness.come(5)
    assert "another membership change is in progress" in harness.refused(Swap(0, 5)), (
        "the swap must wait for the pending change"
    )
    assert harness.store.target_configuration() == configuration(5, [1, 2, 3], [4, 5])


def test_invalid_remove_is_rejected() -> None:
    harness = Story(2)
    assert harness.refused(Remove(0, 7)) == "there is no node 7; the members are 1, 2"
    harness.do(Remove(0, 2))
    assert "node 2 is already leaving" in harness.refused(Remove(0, 2))
    harness.settle()
    assert "node 1 is the last voter" in harness.refused(Remove(0, 1))


def test_invalid_resync_or_bind_is_rejected() -> None:
    harness = Story(3)
    assert "there is no node 7" in harness.refused(Resync(7, "x", address(7), ""))
    assert not harness.tell(Resync(2, folder(2), address(2), "")).changed
    assert harness.refused(BindIncarnation(2, folder(2, 2), address(2), "")) == (
        "node 2 is a voter: it must be resynced before it can use a different data directory"
    )
    assert harness.refused(Resync(2, folder(1), address(2), "")) == "node 2 is using the data directory of node 1"
    assert "has no incarnation" in harness.refused(Resync(2, "", address(2), ""))
    harness.do(Resync(2, folder(2, 2), address(2), ""))
    assert "another membership change is in progress" in harness.refused(Resync(3, folder(3, 2), address(3), ""))
    assert "was removed" in harness.refused(BindIncarnation(2, folder(2), address(2), ""))
    assert "is not a voter" in harness.refused(Resync(2, folder(2, 3), address(2), ""))
    single_voter = Story(1)
    assert "node 1 is the last voter" in single_voter.refused(Resync(1, folder(1, 2), address(1), ""))


def test_invalid_version_reached_is_rejected_and_stale_one_is_ignored() -> None:
    harness = Story(3)
    assert harness.refused(VersionReached(7, 1)) == "there is no group 7; the groups are 0, 1"
    assert (
        harness.refused(VersionReached(0, 2)) == "group 0 cannot have reached version 2: the membership is at version 1"
    )
    harness.do(Remove(0, 3))
    harness.do(VersionReached(0, 2))
    assert not harness.tell(VersionReached(0, 1)).changed, "a group's version must not decrease"


def test_replacement_for_a_manually_removed_node_stays_a_learner() -> None:
    """Otherwise it would replace the next node that is added with the same ID."""
    harness = Story(3)
    harness.do(Add(0, 4, address(4), replaces=3))
    harness.settle()
    harness.do(Remove(0, 3))
    harness.settle()
    harness.come(4)
    harness.settle()
    assert harness.store.next_automatic_command() is None
    harness.do(Add(0, 3, address(3)))
    harness.settle()
    assert harness.store.next_automatic_command() is None


# --- recovery --------------------------------------------------------------------------------


def test_recover_keeps_only_the_survivor_under_a_new_cluster_id() -> None:
    harness = Story(3)
    harness.do(Remove(0, 3))
    survivor = Member(1, address(1), "", folder(1, 2), voter=False)
    assert "needs a new id" in harness.refused(Recover("c" * 32, survivor, GROUPS))
    stale = Member(1, address(1), "", folder(3), voter=True)
    assert "was removed" in harness.refused(Recover("d" * 32, stale, GROUPS))
    assert harness.do(Recover("d" * 32, survivor, [0, 1, 2])) == 3
    store = harness.store
    assert store.target_configuration() == Configuration.make(3, {1: folder(1, 2)}) and store.cluster_id == "d" * 32
    assert store.pending_groups() == {} and store.groups == [0, 1, 2] and not store.leaving
    assert store.removed == {folder(1): 1, folder(2): 2, folder(3): 3}
    harness.do(Add(0, 2, address(2)))
    assert "was removed" in harness.refused(BindIncarnation(2, folder(2), address(2), ""))
    harness.come(2, number=2)


# --- encoding and addresses ------------------------------------------------------------------


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91\xa3Foo", encode(Remove(0, 1))[:-1], encode(Remove(0, 1)) + b"x"])
def test_malformed_command_returns_an_error_result(data: bytes) -> None:
    with pytest.raises(ValueError, match="invalid membership command"):
        decode(data)
    harness = Story(3)
    before = harness.store.serialize()
    first, second = harness.store.apply([data, encode(Remove(0, 3))], 0)
    assert first.version == 1 and "invalid membership command" in str(first.problem) and not first.changed
    assert second.version == 2 and harness.store.serialize() != before


def test_invalid_snapshot_is_rejected_and_leaves_store_unchanged() -> None:
    harness = Story(3)
    before = harness.store.serialize()
    with pytest.raises(ValueError, match="but it has none"):
        harness.store.restore().finish()
    loader = harness.store.restore()
    loader.feed(before[:-1])
    with pytest.raises(ValueError, match="but it has more"):
        loader.feed(before)
    with pytest.raises(ValueError, match="invalid membership state"):
        loader.finish()
    other = harness.store.restore()
    other.feed(before.replace(b"\x01", b"\x09", 1))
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
