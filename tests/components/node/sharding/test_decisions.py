"""Tests for the sharding commands of the cluster store, and for the decisions that produce them."""

from __future__ import annotations

import pytest

from quorate.node.sharding.decisions import MAX_CONCURRENT_MOVES, Move, Reshard
from quorate.node.sharding.description import describe_placement
from quorate.services.membership.commands import (
    Add,
    CreateGroup,
    Drain,
    DropGroup,
    JoinDataNode,
    MarkBalanced,
    NodeLabels,
    PlaceShard,
    Promote,
    Rebalance,
    Remove,
    Resync,
    SetLabels,
    SetLeaderZone,
    StartReshard,
    UpdateAddresses,
)
from quorate.services.membership.safety_check import assess_change
from quorate.services.membership.sharding import STALE_PLAN
from quorate.services.membership.store import ClusterStore
from tests.support.membership_store import address, incarnation_of
from tests.support.shard_planning import HEALTHY, RefusedError, Sharded, View

ONE_SMALL_QUOTA = dict.fromkeys(range(2, 7), 1000) | {1: 100}


def settle(cluster: Sharded, health: View) -> list[tuple[int, ...]]:
    """Run the automatic moves to their end, and return the nodes of each shard."""
    for _ in range(3):
        while command := cluster.command(health):
            cluster.apply_ok(command)
        cluster.finish()
    return cluster.nodes()


def test_reshard_grows_and_shrinks_one_at_a_time() -> None:
    cluster = Sharded(5)
    stale = cluster.reshard(2)
    cluster.apply_ok(cluster.reshard(4))
    assert "to 4 shards is already in progress" in cluster.apply_rejected(stale)
    with pytest.raises(RefusedError, match="quorate shard list"):
        cluster.reshard(8)
    cluster.finish()
    assert cluster.apply_rejected(stale) == STALE_PLAN
    for count, shards in ((2, [0, 1]), (3, [0, 1, 4])):
        cluster.apply_ok(cluster.reshard(count))
        cluster.finish()
        assert [shard.shard for shard in describe_placement(cluster.store, 1).shards] == shards
        assert len(cluster.store.groups) == count + 1
    assert ClusterStore.deserialize(cluster.store.serialize()).sharding == cluster.store.sharding
    assert "is a shard" in cluster.apply_rejected(DropGroup(100))


def test_leader_zone_of_the_other_services_outlasts_the_sharded_service() -> None:
    cluster = Sharded(3, {0: (1, 2, 3), 1: (1, 2, 3)})
    cluster.apply_ok(CreateGroup("etcd", "raft"))
    cluster.apply_ok(SetLabels(1, incarnation_of(1), NodeLabels(zone="a")))
    cluster.apply_ok(SetLeaderZone("a"))
    cluster.apply_ok(DropGroup(1))
    assert cluster.store.shard_map is None and cluster.store.sharding.leader_zone == "a"


def test_shards_of_a_small_cluster_gain_replicas_as_it_grows() -> None:
    cluster = Sharded(1)
    cluster.apply_ok(cluster.reshard(2))
    cluster.apply_ok(Add(0, 2, address(2), auto_promote=True))
    cluster.bind_incarnation(2)
    cluster.finish()
    cluster.apply_automatic_command()
    while (command := cluster.command(HEALTHY)) is not None:
        cluster.apply_ok(command)
    assert cluster.nodes() == [(1, 2)] * 2


@pytest.mark.parametrize(
    ("health", "message"),
    [
        (HEALTHY._replace(full=frozenset([4])), "node 4, which is full"),
        (HEALTHY._replace(quota_bytes={4: 99}, shard_bytes={0: 100}), "node 4, which has no room"),
        (View(frozenset([1, 2, 3])), "node 4, which cannot be reached"),
        (View(frozenset([1, 4, 5])), "shard 0 needs a quorum"),
    ],
)
def test_unsafe_move_is_refused(health: View, message: str) -> None:
    with pytest.raises(RefusedError, match=message):
        Sharded(5, {0: (1, 2, 3)}).command(health, Move(0, 1, 4))


def test_drain_moves_few_replicas_at_a_time_and_avoids_full_nodes() -> None:
    cluster = Sharded(5, dict.fromkeys(range(4), (1, 2, 3)))
    assert "must be drained first" in cluster.apply_rejected(Remove(0, 1))
    cluster.apply_ok(Drain(1))
    while command := cluster.command(HEALTHY._replace(full=frozenset([4]))):
        cluster.apply_ok(command)
    assert cluster.nodes() == [(2, 3, 5)] * MAX_CONCURRENT_MOVES + [(1, 2, 3)] * (4 - MAX_CONCURRENT_MOVES)


@pytest.mark.parametrize("is_draining", [True, False])
def test_automatic_moves_fit_into_the_quota_of_their_target(is_draining: bool) -> None:
    cluster = Sharded(4, dict.fromkeys(range(4), (1, 2, 3)))
    quota_bytes = dict.fromkeys(range(1, 5), 100)
    health = HEALTHY._replace(quota_bytes=quota_bytes, shard_bytes={0: 101, 1: 60, 2: 60, 3: 30})
    with pytest.raises(RefusedError, match="node 4 has no room"):
        cluster.command(health, Drain(1))
    cluster.apply_ok(Drain(1) if is_draining else Rebalance())
    assert cluster.command(HEALTHY._replace(awaited=frozenset([4]))) is None
    assert [4 in nodes for nodes in settle(cluster, health)] == [False, True, False, True]


def test_only_the_replicas_of_a_lost_node_may_use_the_headroom() -> None:
    cluster = Sharded(4, dict.fromkeys(range(2), (1, 2, 3)))
    health = HEALTHY._replace(quota_bytes={4: 100}, shard_bytes={0: 51, 1: 51})
    with pytest.raises(RefusedError, match="node 4 has no room"):
        cluster.command(health, Drain(1))
    assert {move.shard for move in cluster.plan(health._replace(lost=frozenset([1]))).moves} == {0, 1}


@pytest.mark.parametrize(
    ("quota_bytes", "full", "moved"),
    [
        pytest.param({1: 100, 4: 100}, [1], [1], id="the largest replica suffices"),
        pytest.param({1: 100, 4: 59}, [1], [2], id="the largest replica does not fit"),
        pytest.param({1: 50, 4: 200}, [1], [2], id="the smallest quota limits the target"),
        pytest.param({1: 20, 4: 200}, [1], [0], id="the move does not suffice"),
        pytest.param({1: 100, 4: 9}, [1], [], id="only an empty replica fits"),
        pytest.param({1: 110, 4: 100}, [1], [], id="within the headroom"),
        pytest.param({1: 100, 4: 100}, [], [], id="the sizes are outdated"),
    ],
)
def test_node_beyond_its_hard_limit_gives_up_replicas(
    quota_bytes: dict[int, int], full: list[int], moved: list[int]
) -> None:
    cluster = Sharded(4, dict.fromkeys(range(4), (1, 2, 3)))
    cluster.apply_ok(MarkBalanced(cluster.store.sharding.version, (1, 2, 3, 4)))
    health = HEALTHY._replace(full=frozenset(full), quota_bytes=quota_bytes, shard_bytes={0: 10, 1: 60, 2: 50, 3: 0})
    assert settle(cluster, health) == [(2, 3, 4) if shard in moved else (1, 2, 3) for shard in range(4)]


def test_replica_without_a_quorum_does_not_keep_a_node_overfilled() -> None:
    cluster = Sharded(6, {0: (1, 5, 6), 1: (1, 2, 3)})
    health = View(frozenset([1, 2, 3, 4]), frozenset([1]), quota_bytes={1: 100}, shard_bytes={0: 70, 1: 50})
    assert settle(cluster, health) == [(1, 5, 6), (2, 3, 4)]


@pytest.mark.parametrize(
    ("placements", "shard_bytes"),
    [
        pytest.param([(1, 2, 3), (4, 5, 6)], [10, 500], id="the target would adopt the small quota"),
        pytest.param([(2, 3, 5), (1, 4, 6)], [60, 60], id="the target has adopted the small quota"),
    ],
)
def test_replica_must_fit_into_the_smallest_quota_among_the_peers_of_its_target(
    placements: list[tuple[int, ...]], shard_bytes: list[int]
) -> None:
    cluster = Sharded(6, dict(enumerate(placements)))
    health = HEALTHY._replace(quota_bytes=ONE_SMALL_QUOTA, shard_bytes=dict(enumerate(shard_bytes)))
    with pytest.raises(RefusedError, match="node 4, which has no room"):
        cluster.command(health, Move(0, 2, 4))
    cluster.apply_ok(Drain(1))  # The quota of a node that is being drained is no obstacle.
    assert cluster.command(health, Move(0, 2, 4))


@pytest.mark.parametrize(("large_shard_bytes", "gets_replicas"), [(90, True), (500, False)])
def test_balance_does_not_overfill_the_peers_of_a_node_with_a_small_quota(
    large_shard_bytes: int, gets_replicas: bool
) -> None:
    cluster = Sharded(4, dict.fromkeys(range(3), (2, 3, 4)))
    cluster.apply_ok(Rebalance())
    health = HEALTHY._replace(quota_bytes=ONE_SMALL_QUOTA, shard_bytes={0: 10, 1: 10, 2: large_shard_bytes})
    assert any(1 in nodes for nodes in settle(cluster, health)) == gets_replicas


def test_usage_of_a_leaving_node_does_not_keep_its_replicas_from_smaller_nodes() -> None:
    cluster = Sharded(7, {0: (1, 2, 3), 1: (1, 4, 5)})
    quota_bytes = dict.fromkeys(range(1, 6), 1000) | {6: 500, 7: 500}
    health = HEALTHY._replace(quota_bytes=quota_bytes, shard_bytes={0: 300, 1: 300}, full=frozenset([2, 3, 4, 5]))
    cluster.command(health, Drain(1))
    assert settle(cluster, health._replace(lost=frozenset([1]))) == [(2, 3, 6), (4, 5, 7)]


def test_small_quota_of_a_surviving_replica_does_not_prevent_a_rebuild() -> None:
    health = HEALTHY._replace(lost=frozenset([2]), quota_bytes=ONE_SMALL_QUOTA, shard_bytes={0: 500})
    assert settle(Sharded(4, {0: (1, 2, 3)}), health) == [(1, 3, 4)]


def test_move_of_a_surviving_replica_is_not_exempt_like_a_rebuild() -> None:
    cluster = Sharded(5, {0: (2, 3, 4), 1: (2, 3, 5)})
    health = HEALTHY._replace(lost=frozenset([4]), quota_bytes=ONE_SMALL_QUOTA, shard_bytes={0: 10, 1: 500})
    with pytest.raises(RefusedError, match="node 1, which has no room"):
        cluster.command(health, Move(0, 3, 1))
    cluster.command(health, Move(0, 4, 1))


def test_drain_is_checked_with_the_targets_that_the_controller_will_choose() -> None:
    cluster = Sharded(5, {0: (1, 2, 3), 1: (2, 3, 4), 2: (1, 2, 4), 3: (3, 4, 5)})
    health = HEALTHY._replace(
        quota_bytes={1: 1000, 2: 500, 3: 2000, 4: 500, 5: 500}, shard_bytes={0: 150, 1: 240, 2: 80, 3: 100}
    )
    cluster.command(health, Drain(2))
    cluster.apply_ok(Drain(2))
    assert not any(2 in nodes for nodes in settle(cluster, health))


def test_postponed_move_of_a_shard_without_a_quorum_does_not_prevent_a_rebuild() -> None:
    cluster = Sharded(6, {0: (1, 2, 3), 1: (2, 4, 5)})
    health = View(frozenset([1, 4, 5, 6]), full=frozenset([4, 5]), lost=frozenset([2, 3]))
    health = health._replace(quota_bytes=ONE_SMALL_QUOTA, shard_bytes={0: 10, 1: 500})
    assert settle(cluster, health) == [(1, 2, 3), (4, 5, 6)]


def test_full_node_can_be_drained_onto_a_node_with_a_larger_quota() -> None:
    cluster = Sharded(4, dict.fromkeys(range(2), (1, 2, 3)))
    quota_bytes = dict.fromkeys(range(1, 4), 1000) | {4: 8000}
    health = HEALTHY._replace(quota_bytes=quota_bytes, shard_bytes={0: 510, 1: 510}, full=frozenset([1, 2, 3]))
    cluster.command(health, Drain(1))
    cluster.apply_ok(Drain(1))
    assert settle(cluster, health) == [(2, 3, 4)] * 2


def test_node_beyond_the_hard_limit_of_a_peer_gives_up_a_replica() -> None:
    cluster = Sharded(6, {0: (1, 2, 3), 1: (2, 4, 5)})
    health = HEALTHY._replace(full=frozenset([2]), quota_bytes=ONE_SMALL_QUOTA, shard_bytes={0: 10, 1: 500})
    assert settle(cluster, health) == [(1, 2, 3), (4, 5, 6)]


def test_small_node_that_shares_no_shard_does_not_keep_a_node_overfilled() -> None:
    cluster = Sharded(5, dict.fromkeys(range(2), (2, 3, 4)))
    health = HEALTHY._replace(full=frozenset([2]), quota_bytes=ONE_SMALL_QUOTA, shard_bytes={0: 700, 1: 500})
    assert settle(cluster, health) == [(3, 4, 5), (2, 3, 4)]


@pytest.mark.parametrize(("zone_of_node_5", "target"), [("a", 5), ("e", 4)])
def test_overfilled_node_gives_up_its_replica_even_in_the_leader_zone(zone_of_node_5: str, target: int) -> None:
    cluster = Sharded(5, dict.fromkeys(range(2), (1, 2, 3)))
    for node, zone in enumerate([*"abcd", zone_of_node_5], 1):
        cluster.apply_ok(SetLabels(node, incarnation_of(node), NodeLabels(zone=zone)))
    cluster.apply_ok(SetLeaderZone("a"))
    health = HEALTHY._replace(quota_bytes={1: 100}, shard_bytes={0: 70, 1: 50})
    for full in ([1], []):  # The replica does not return once the node has stopped reporting a full quota.
        cluster.apply_ok(MarkBalanced(cluster.store.sharding.version, (1, 2, 3, 4, 5)))
        while command := cluster.command(health._replace(full=frozenset(full))):
            cluster.apply_ok(command)
        cluster.finish()
        assert cluster.nodes() == [(2, 3, target), (1, 2, 3)]


def test_running_move_counts_against_its_target() -> None:
    cluster = Sharded(4, dict.fromkeys(range(2), (1, 2, 3)))
    health = HEALTHY._replace(quota_bytes={4: 100}, shard_bytes={0: 55, 1: 55})
    cluster.apply_ok(cluster.command(health, Move(0, 1, 4)))
    with pytest.raises(RefusedError, match="node 4, which has no room"):
        cluster.command(health, Move(1, 1, 4))


def test_drain_does_not_count_on_a_target_that_an_earlier_move_fills() -> None:
    cluster = Sharded(4, dict.fromkeys(range(2), (1, 2, 3)))
    health = HEALTHY._replace(quota_bytes={2: 100, 4: 1000}, shard_bytes={0: 100, 1: 1}, full=frozenset([1, 2, 3]))
    with pytest.raises(RefusedError, match=r"shard 1 .*node 4 has no room"):
        cluster.command(health, Drain(1))


def test_drain_of_a_lost_node_does_not_count_on_a_target_that_an_earlier_rebuild_fills() -> None:
    cluster = Sharded(4, {0: (1, 2, 3), 1: (1, 2, 3)})
    health = HEALTHY._replace(lost=frozenset([1]), quota_bytes={4: 100}, shard_bytes={0: 100, 1: 10})
    with pytest.raises(RefusedError, match=r"shard 1 from node 1 now: node 4 has no room"):
        cluster.command(health, Drain(1))


@pytest.mark.parametrize("is_lost", [False, True])
def test_node_that_is_full_only_by_the_quota_of_a_leaving_node_takes_its_replicas(is_lost: bool) -> None:
    cluster, full = Sharded(4, {0: (1, 2, 3), 1: (1, 3, 4)}), frozenset([1, 2, 3, 4])
    health = HEALTHY._replace(full=full, quota_bytes=ONE_SMALL_QUOTA, shard_bytes={0: 100, 1: 100})
    with pytest.raises(RefusedError, match="node 4 is full"):  # Its disk is.
        cluster.command(health, Drain(1))
    health = health._replace(at_quota=full, lost=frozenset([1] if is_lost else []))
    if not is_lost:
        cluster.apply_ok(cluster.command(health, Drain(1)))
    assert settle(cluster, health) == [(2, 3, 4)] * 2


def test_node_that_is_full_by_the_quota_of_a_leaving_node_takes_no_other_replica() -> None:
    cluster = Sharded(5, {0: (1, 2), 1: (3, 4), 2: (3, 4), 3: (4, 5)})  # Without a quorum, shard 0 stays on node 1.
    lost, full, sizes = frozenset([1]), frozenset([2]), {0: 100, 1: 500, 2: 500, 3: 500}
    health = View(frozenset([2, 3, 4, 5]), full, lost, lost, {1: 100}, sizes, at_quota=full)
    with pytest.raises(RefusedError, match="no room"):
        cluster.command(health, Move(1, 4, 2))
    assert 2 not in {move.target for move in cluster.plan(health, Rebalance()).moves}


def test_node_that_is_full_by_the_quota_of_a_leaving_node_takes_no_new_shard() -> None:
    cluster, full = Sharded(6, {0: (1, 2, 3), 1: (4, 5, 6), 2: (4, 5, 6)}), frozenset([1, 2, 3])
    cluster.apply_ok(Drain(1))
    health = View(frozenset(range(1, 7)), full, quota_bytes={1: 100}, shard_bytes={0: 100}, at_quota=full)
    command = cluster.command(health, Reshard(4))
    assert isinstance(command, StartReshard) and command.placements == {3: (4, 5, 6)}


def test_node_gets_its_share_once_it_no_longer_reports_the_quota_of_a_drained_node() -> None:
    cluster = Sharded(5, {0: (2, 3, 5)} | dict.fromkeys(range(1, 4), (2, 3, 4)))
    cluster.apply_ok(MarkBalanced(cluster.store.sharding.version, (2, 3, 4)))
    cluster.apply_ok(Drain(1))
    health, full = View(frozenset(range(1, 6)), quota_bytes=ONE_SMALL_QUOTA, shard_bytes={0: 100}), frozenset([5])
    settle(cluster, health._replace(full=full, at_quota=full))
    assert sum(5 in nodes for nodes in settle(cluster, health)) == 3


def test_node_that_never_heard_the_quota_of_a_lost_node_rebuilds_on_the_peers_that_it_fills() -> None:
    cluster, live, lost = Sharded(4, {0: (1, 2, 3), 1: (1, 3, 4)}), frozenset([2, 3, 4]), frozenset([1])
    health = View(live, live, lost, lost, shard_bytes={0: 100, 1: 100}, at_quota=live)
    assert settle(cluster, health) == [(2, 3, 4)] * 2


def test_surplus_replicas_are_dropped_if_the_one_in_the_leader_zone_is_on_a_full_node() -> None:
    cluster = Sharded(4)
    cluster.apply_ok(StartReshard(0, 1, "objects", 2, 1, {0: (1, 2, 3), 1: (4,)}))
    cluster.finish()
    for node in range(1, 5):
        cluster.apply_ok(
            SetLabels(node, incarnation_of(node), NodeLabels("h", "a") if node > 2 else NodeLabels("", "b"))
        )
    cluster.apply_ok(SetLeaderZone("a"))
    assert settle(cluster, HEALTHY._replace(full=frozenset([3]))) == [(3,), (4,)]


def test_rebuild_uses_a_node_that_only_rounded_sizes_make_seem_full() -> None:
    cluster = Sharded(4, {0: (2, 3, 4), 1: (1, 2, 3)})
    health = HEALTHY._replace(lost=frozenset([1]), quota_bytes={4: 100}, shard_bytes={0: 100, 1: 10})
    assert settle(cluster, health) == [(2, 3, 4)] * 2


def test_rebuild_gets_the_room_before_a_drain() -> None:
    cluster = Sharded(6, {0: (1, 2, 3), 1: (2, 3, 4)})
    cluster.apply_ok(Drain(1))
    health = HEALTHY._replace(
        lost=frozenset([4]), full=frozenset([6]), quota_bytes={5: 100}, shard_bytes={0: 60, 1: 60}
    )
    assert settle(cluster, health) == [(1, 2, 3), (2, 3, 5)]


def test_drain_of_a_surviving_replica_is_not_exempt_like_a_rebuild() -> None:
    cluster = Sharded(5, {0: (1, 2, 3)})
    health = HEALTHY._replace(lost=frozenset([2]), quota_bytes={4: 100, 5: 100}, shard_bytes={0: 110})
    with pytest.raises(RefusedError, match="node 5 has no room"):
        cluster.command(health, Drain(1))
    assert settle(cluster, health) == [(1, 3, 4)]


def test_move_does_not_overfill_a_node_that_a_running_move_relieves() -> None:
    cluster = Sharded(7, {0: (1, 2, 3), 1: (2, 4, 5), 2: (2, 4, 5)})
    health = HEALTHY._replace(quota_bytes={1: 100, 7: 100}, shard_bytes={0: 10, 1: 10, 2: 500})
    cluster.apply_ok(cluster.command(health, Move(0, 2, 6)))
    cluster.apply_ok(Drain(4))
    cluster.apply_ok(Drain(5))
    with pytest.raises(RefusedError, match="node 7, which has no room"):
        cluster.command(health, Move(1, 4, 7))


def test_quota_of_an_unreachable_node_limits_the_moves_of_its_shard() -> None:
    cluster = Sharded(6, {0: (1, 2, 3), 1: (4, 5, 6)})
    health = View(frozenset(range(2, 7)), quota_bytes=ONE_SMALL_QUOTA, shard_bytes={0: 10, 1: 500})
    with pytest.raises(RefusedError, match="node 4, which has no room"):
        cluster.command(health, Move(0, 2, 4))
    assert cluster.command(health._replace(lost=frozenset([1])), Move(0, 2, 4))


def test_unreachable_node_keeps_its_replicas_although_it_was_full() -> None:
    health = View(frozenset([2, 3, 4]), full=frozenset([1]), quota_bytes={1: 100}, shard_bytes={0: 70, 1: 50})
    assert settle(Sharded(4, dict.fromkeys(range(2), (1, 2, 3))), health) == [(1, 2, 3)] * 2


def test_shard_without_a_quorum_blocks_only_the_changes_that_affect_it() -> None:
    cluster, reachable = Sharded(7, {0: (1, 2, 3)}), range(3, 8)
    assert assess_change(cluster.store, Add(0, 8, address(8)), reachable, {}).danger is None
    assert assess_change(cluster.store, Add(0, 8, address(8), replaces=1), reachable, {}).danger is not None
    cluster.apply_ok(Remove(0, 7))
    assert [*cluster.store.pending_groups()] == [0]
    cluster.finish()
    cluster.apply_ok(Resync(3, incarnation_of(3, 2), address(3), ""))
    assert [*cluster.store.pending_groups()] == [0, 1]


def test_cancelled_replacement_returns_the_replicas() -> None:
    cluster = Sharded(3, {0: (1, 2, 3)})
    cluster.apply_ok(Add(0, 4, address(4), replaces=3))
    cluster.bind_incarnation(4)
    cluster.finish()
    swap = cluster.store.next_automatic_command()
    assert swap is not None and cluster.apply_ok(swap) and cluster.nodes() == [(1, 2, 4)]
    cluster.apply_ok(Remove(0, 4))
    assert cluster.nodes() == [(1, 2, 3)]


def test_stuck_move_is_reverted_although_another_replica_is_being_replaced() -> None:
    cluster = Sharded(4, {0: (1, 2, 3)})
    cluster.apply_ok(Add(0, 5, address(5), replaces=3))
    cluster.bind_incarnation(5)
    cluster.finish()
    cluster.apply_ok(PlaceShard(cluster.store.directory.version, 0, (1, 3, 4)))
    swap = cluster.store.next_automatic_command()
    assert swap is not None and cluster.apply_ok(swap) and cluster.nodes() == [(1, 4, 5)]

    command = cluster.command(View(frozenset({1, 2, 5}), stuck=frozenset({4})))

    assert command is not None and cluster.apply_ok(command) and cluster.nodes() == [(1, 2, 5)]


def test_wiped_node_cannot_take_over_or_cost_a_shard_its_quorum() -> None:
    cluster = Sharded(3, {0: (1,)})
    cluster.apply_ok(PlaceShard(cluster.store.directory.version, 0, (2,)))
    assert "shard 0 has no quorum" in cluster.apply_rejected(Resync(1, incarnation_of(1, 2), address(1), ""))
    cluster.apply_ok(Resync(2, incarnation_of(2, 2), address(2), ""))
    assert cluster.nodes() == [(1,)]


def join_command(node: int) -> JoinDataNode:
    return JoinDataNode(node, incarnation_of(node), address(node), "")


def with_data_nodes(size: int, shards: int) -> Sharded:
    cluster = Sharded(3, dict.fromkeys(range(shards), (1, 2, 3)))
    for node in range(4, size + 1):
        cluster.apply_ok(join_command(node))
        cluster.apply_ok(UpdateAddresses(node, incarnation_of(node), address(node), "", f"node-{node}"))
    cluster.finish()
    return cluster


def test_cluster_has_up_to_100_nodes_of_which_only_core_nodes_vote() -> None:
    cluster = with_data_nodes(100, 1)
    assert not cluster.apply(join_command(100)).changed
    for command in (join_command(101), Add(0, 101, address(101))):
        assert "the maximum is 100" in cluster.apply_rejected(command)
    assert "is a data node" in cluster.apply_rejected(Add(0, 101, address(101), replaces=4))
    configuration = cluster.store.group_configuration(0)
    assert ([*configuration.voters], [*configuration.learners]) == ([1, 2, 3], [*range(4, 101)])
    cluster.apply_ok(Add(0, 101, address(101), replaces=1))


def test_large_cluster_moves_replicas_in_parallel_although_a_data_node_is_down() -> None:
    cluster, health = with_data_nodes(15, 20), View(frozenset(range(15)), stuck=frozenset([15]))
    while command := cluster.command(health):
        cluster.apply_ok(command)
    assert sum(nodes != (1, 2, 3) for nodes in cluster.nodes()) == 5


def test_node_receives_few_replicas_at_a_time() -> None:
    cluster, health = with_data_nodes(15, 20), View(frozenset(range(16)), full=frozenset(range(5, 16)))
    cluster.apply_ok(Drain(1))
    while command := cluster.command(health):
        cluster.apply_ok(command)
    assert sum(4 in nodes for nodes in cluster.nodes()) == MAX_CONCURRENT_MOVES


def test_no_membership_change_waits_for_a_data_node_that_lost_its_disk() -> None:
    cluster = with_data_nodes(4, 1)
    cluster.apply_ok(PlaceShard(cluster.store.directory.version, 0, (1, 2, 4)))
    cluster.finish()
    cluster.apply_ok(Resync(4, incarnation_of(4, 2), address(4), ""))
    cluster.finish()
    cluster.apply_ok(Promote(0, 4))
    assert [*cluster.store.pending_groups()] == [0]
    assert (cluster.store.voters, cluster.nodes()) == ([1, 2, 3], [(1, 2)])


@pytest.mark.parametrize("initial_shards", [1, 20])
def test_shards_of_a_large_cluster_do_not_depend_on_the_core_nodes(initial_shards: int) -> None:
    cluster, health = with_data_nodes(15, initial_shards), View(frozenset(range(16)))
    for change in (cluster.command(health, Reshard(20)), Drain(15)):
        cluster.apply_ok(change)
        cluster.finish()
        while command := cluster.command(health):
            cluster.apply_ok(command)
            cluster.finish()
        assert max(len({1, 2, 3}.intersection(nodes)) for nodes in cluster.nodes()[1:]) == 1
