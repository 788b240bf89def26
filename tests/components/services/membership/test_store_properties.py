"""Property tests for invariants of `ClusterStore` that hold for any sequence of commands."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.services.membership.commands import (
    NO_NODE,
    Add,
    AnyCommand,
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
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.store import MAX_CORE_NODES, ClusterStore
from tests.support.membership_store import MembershipHarness, address, incarnation_of

nodes = st.integers(1, 5)
incarnations = st.builds(incarnation_of, nodes, st.integers(1, 3))
addresses = st.one_of(nodes.map(address), st.sampled_from(["Name:1", "name:01", "nowhere", ""]))
expected_versions = st.sampled_from([0, 0, 0, 1, 2])
members = st.builds(
    Member,
    nodes,
    addresses,
    st.just(""),
    st.one_of(incarnations, st.just("")),
    st.booleans(),
    st.booleans(),
    st.one_of(st.just(NO_NODE), nodes),
)
groups = st.lists(st.builds(GroupRecord, st.integers(0, 2), st.just("service"), st.just("raft")), max_size=3)
node_arguments = (nodes, incarnations, addresses, st.just("admin:1"))


def realistic_node_command(
    command: type[BindIncarnation] | type[Resync] | type[UpdateAddresses],
) -> st.SearchStrategy[AnyCommand]:
    """Return a strategy for commands in which a node uses its own address and one of its own incarnations."""
    return st.tuples(nodes, st.integers(1, 3)).map(
        lambda pair: command(pair[0], incarnation_of(*pair), address(pair[0]), "")
    )


commands: st.SearchStrategy[AnyCommand] = st.one_of(
    st.builds(Add, expected_versions, nodes, addresses, st.one_of(st.just(NO_NODE), nodes)),
    nodes.flatmap(lambda node: st.builds(Add, st.just(0), st.just(node), st.just(address(node)), nodes)),
    st.builds(Promote, expected_versions, nodes),
    st.builds(Remove, expected_versions, nodes),
    st.builds(Swap, expected_versions, nodes),
    st.builds(BindIncarnation, *node_arguments),
    realistic_node_command(BindIncarnation),
    st.builds(Resync, *node_arguments),
    realistic_node_command(Resync),
    realistic_node_command(UpdateAddresses),
    st.builds(UpdateAddresses, *node_arguments),
    st.builds(VersionReached, st.integers(0, 3), st.integers(0, 12)),
    st.builds(FormCluster, st.sampled_from(["c", "d", ""]), st.lists(members, max_size=3), groups),
    st.builds(Recover, st.sampled_from(["c", "e", "f", ""]), members, groups),
)
SETTLE, STEP, CANCEL_PROMOTION = "settle", "step", "cancel promotion"


def join_actions(node: int, replaces: int, number: int) -> list[AnyCommand | str]:
    bind = BindIncarnation(node, incarnation_of(node, number), address(node), "")
    return [SETTLE, Add(0, node, address(node), replaces), bind, SETTLE, STEP]


def as_list(action: AnyCommand | str) -> list[AnyCommand | str]:
    return [action]


# Almost all purely random commands are rejected, so mix in sequences that operators and nodes would really send.
action_lists: st.SearchStrategy[list[AnyCommand | str]] = st.lists(
    st.one_of(
        st.builds(join_actions, nodes, st.one_of(st.just(NO_NODE), nodes), st.integers(1, 2)),
        st.builds(join_actions, nodes, nodes, st.integers(1, 2)),
        realistic_node_command(Resync).map(as_list),
        st.builds(Remove, st.just(0), nodes).map(as_list),
        st.builds(Promote, st.just(0), nodes).map(as_list),
        st.sampled_from([SETTLE, STEP, CANCEL_PROMOTION]).map(as_list),
        st.just(CANCEL_PROMOTION).map(as_list),
        st.builds(VersionReached, st.just(0), st.integers(1, 12)).map(as_list),
        commands.map(as_list),
        commands.map(as_list),
    ),
    min_size=6,
    max_size=25,
).map(lambda parts: [action for part in parts for action in part])


def check_invariants(store: ClusterStore) -> None:
    """Assert the invariants that hold in every state."""
    all_members = [*store.members.values(), *store.leaving.values()]
    if store.version:
        assert store.voters and store.groups
    assert not store.members.keys() & store.leaving.keys()
    assert len(store.members) <= 2 * MAX_CORE_NODES
    assert all(member.incarnation for member in all_members if member.voter)
    bound_incarnations = [member.incarnation for member in all_members if member.incarnation]
    assert len(set(bound_incarnations)) == len(bound_incarnations), "each incarnation must belong to one member"
    assert len({member.address.lower() for member in all_members}) == len(all_members)
    assert not any(member.incarnation in store.removed for member in store.members.values())
    assert all(member.incarnation in store.removed for member in store.leaving.values())
    assert all(reached <= store.version for reached in store.group_versions.values())
    assert store.pending_groups() or not store.leaving
    assert set(store.target_configuration().voters) == set(store.voters)
    replaced = [member.replaces for member in store.members.values() if member.replaces != NO_NODE]
    assert len(set(replaced)) == len(replaced)
    for member in store.members.values():
        if member.replaces != NO_NODE:
            assert member.replaces in (store.leaving if member.voter else store.members)


def expand_action(store: ClusterStore, action: AnyCommand | str) -> list[AnyCommand]:
    """Return the commands that `action` stands for in the store's current state."""
    if action == SETTLE:
        return [VersionReached(group, store.version) for group in store.groups]
    if action == STEP:
        step = store.next_automatic_command()
        return [step] if step else []
    if action == CANCEL_PROMOTION:
        promoted = [node for node in store.voters if store.is_promotion_pending(node)]
        return [Remove(0, promoted[-1])] if promoted and len(store.voters) > 1 else []
    assert not isinstance(action, str)
    return [action]


def retired_incarnations(before: ClusterStore, after: ClusterStore, command: AnyCommand) -> set[str]:
    """Return the incarnations that `command` removed from the configuration and that must never be admitted again."""
    if isinstance(command, BindIncarnation):
        return {*before.target_configuration().learners.values()} - {*after.target_configuration().learners.values()}
    if isinstance(command, Recover | Resync | Remove | Swap):
        return {*before.target_configuration().voters.values()} - {*after.target_configuration().voters.values()}
    return set()


@pytest.mark.integration
@settings(deadline=None)
@given(st.integers(0, 4), action_lists)
def test_invariants_hold_for_any_command_sequence(voters: int, actions: list[AnyCommand | str]) -> None:
    harness, replica = MembershipHarness(voters), MembershipHarness(voters).store
    store = harness.store
    for action in actions:
        for command in expand_action(store, action):
            before = ClusterStore.deserialize(store.serialize())
            result = harness.apply(command)
            assert not (isinstance(action, str) and result.problem), (
                "a command derived from the current state must not be rejected"
            )
            assert replica.apply([encode(command)], 0) == [result]
            check_invariants(store)
            assert before.version <= store.version <= before.version + 1
            if store.target_configuration() != before.target_configuration():
                assert store.version == before.version + 1, "a new configuration must have a new version"
            if isinstance(command, Recover | FormCluster):
                assert not result.changed or store.cluster_id != before.cluster_id
            else:
                assert store.groups == before.groups
                assert all(store.group_versions[group] >= before.group_versions[group] for group in store.groups)
            assert retired_incarnations(before, store, command) <= store.removed.keys()
            reinstated = before.removed.keys() - store.removed.keys()
            assert all(store.members[before.removed[incarnation]].voter for incarnation in reinstated)
            assert not reinstated or action == CANCEL_PROMOTION or isinstance(command, Remove | Resync)
        # Continue with a replica restored from a snapshot, to detect any state that snapshots omit.
        chunks = replica.snapshot()
        loader = (replica := ClusterStore()).restore()
        for chunk in chunks:
            loader.feed(chunk)
        loader.finish()
        chunks.close()
        assert replica.serialize() == store.serialize()
        assert (
            replica.target_configuration() == store.target_configuration()
            and replica.next_automatic_command() == store.next_automatic_command()
        )


@pytest.mark.integration
@settings(deadline=None)
@given(st.integers(1, 3), action_lists)
def test_automatic_commands_always_terminate(voters: int, actions: list[AnyCommand | str]) -> None:
    """Once the groups keep up, the leader runs out of automatic commands, and every resynced node is a voter again."""
    harness = MembershipHarness(voters)
    for action in actions:
        for command in expand_action(harness.store, action):
            harness.apply(command)
    harness.settle()
    for _ in range(2 * MAX_CORE_NODES):
        if harness.store.next_automatic_command() is None:
            break
        harness.apply_automatic_command()
    assert harness.store.next_automatic_command() is None and not harness.store.leaving
    for member in harness.store.members.values():
        assert member.voter or not member.incarnation or not (member.auto_promote or member.replaces != NO_NODE)


@given(commands)
def test_commands_round_trip_through_encoding(command: AnyCommand) -> None:
    assert decode(encode(command)) == command


@given(commands, st.data())
def test_corrupt_commands_leave_a_valid_state(command: AnyCommand, data: st.DataObject) -> None:
    corrupt = bytearray(encode(command))
    corrupt[data.draw(st.integers(0, len(corrupt) - 1))] = data.draw(st.integers(0, 255))
    store = MembershipHarness(3).store
    with suppress(UndecodableCommandError):
        store.apply([bytes(corrupt)], 0)
    assert store.voters and store.groups
    assert ClusterStore.deserialize(store.serialize()).serialize() == store.serialize()
