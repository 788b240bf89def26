"""Tests for replica moves, drains, rebuilds and leader balance on simulated nodes."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Coroutine
from copy import deepcopy
from random import Random
from typing import Any, TypeVar

import pytest

from quorate.net.wire.admin import HealthCheck
from quorate.node.config.config import NodeConfig, PlacementConfig, ReplicationConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.groups.catalog import HostedService
from quorate.node.leaders import policy
from quorate.node.membership.reconciler import MembershipReconciler
from quorate.node.sharding.operations import ShardOperations
from quorate.services.cluster_admin import ClusterChangeError
from quorate.services.membership.commands import (
    Add,
    CreateGroup,
    FinishSlotMove,
    PlaceShard,
    Remove,
    SetReplicas,
    VersionReached,
)
from quorate.services.membership.directory import ReplicaSet
from quorate.services.membership.sharding import replica_sets
from quorate.services.membership.store import ClusterStore
from quorate.services.sharded import SHARDED_SERVICE, ShardedService
from quorate.simulation.harness.cluster import node_host
from tests.support.node.multi_group_cluster import MultiGroupCluster
from tests.support.node.sharded_service import RecordingRouter, ShardJournal

pytestmark = pytest.mark.integration


T = TypeVar("T")
SERVICE = ShardedService(SHARDED_SERVICE, ShardJournal, RecordingRouter)


class PlacedCluster(MultiGroupCluster):
    """A cluster that has been resharded. The test records the slot moves itself, because the shards hold no slots."""

    def __init__(
        self,
        nodes: int,
        shards: int,
        *,
        spares: int = 0,
        zones: str = "",
        rebuild_delay_s: int = 300,
        replicas: int | None = None,
    ) -> None:
        self.zones, self.rebuild_delay_s = zones, rebuild_delay_s
        super().__init__(nodes, spares=spares)
        self.find_service = lambda node, name: HostedService(0, SERVICE)
        self.execute(CreateGroup(SHARDED_SERVICE, "raft"))
        self.wait_for(lambda: len(self.store.sharding.labels) == min(nodes, len(zones)) or None)
        self.request(lambda operations: operations.reshard(shards, replicas))
        while self.store.shard_map is not None and (move := self.store.shard_map.next_move()) is not None:
            self.execute(FinishSlotMove(move))
        for group in self.shard_groups():
            self.append(group, b"data")
        self.settle()

    def config(self, node: int) -> NodeConfig:
        placement = PlacementConfig(zone=self.zones[node : node + 1], rebuild_delay_s=self.rebuild_delay_s)
        return dataclasses.replace(super().config(node), placement=placement)

    @property
    def store(self) -> ClusterStore:
        return self.nodes[self.wait_for(lambda: self.leader(CLUSTER_GROUP))].members

    def request(self, call: Callable[[ShardOperations], Coroutine[Any, Any, T]]) -> T:
        node = self.wait_for(lambda: self.leader(CLUSTER_GROUP))
        return self.simulation.run(self.machine(node), call(self.nodes[node].shard_operations))

    def remove(self, node: int) -> None:
        """Remove a member as etcd's MemberRemove does."""
        self.wait_for(lambda: self.leader(CLUSTER_GROUP))
        other = self.nodes[min(self.nodes.keys() - {node})]
        api = other._admin.create_cluster_api("zookeeper")
        self.simulation.run(self.machine(other.config.node), api.remove(node))

    def shard_groups(self) -> list[int]:
        assert self.store.shard_map is not None
        return [*self.store.shard_map.groups.values()]

    def shard(self, shard: int) -> ReplicaSet:
        return replica_sets(self.store)[shard]

    def loads(self) -> Counter[int]:
        return Counter(node for replicas in replica_sets(self.store).values() for node in replicas.replica_ids)

    def leaders(self) -> Counter[int | None]:
        return Counter(map(self.leader, self.shard_groups()))

    def settle(self, condition: Callable[[], bool] = lambda: True) -> None:
        """Wait until the condition holds and nothing moves, and check that every live replica has the data."""

        def is_settled() -> bool:
            is_moving = any(replicas.is_changing for replicas in replica_sets(self.store).values())
            return condition() and not is_moving and not self.store.pending_groups()

        self.wait_for(lambda: is_settled() or None, 60)
        for shard, group in zip(replica_sets(self.store), self.shard_groups(), strict=True):
            self.wait_for_data(group, [node for node in self.shard(shard).nodes if node in self.nodes], b"data")


def test_new_voter_gets_its_share_and_is_drained_before_its_removal() -> None:
    cluster = PlacedCluster(3, 4, spares=1)
    with pytest.raises(ClusterChangeError, match="too few nodes would remain without node 2"):
        cluster.remove(2)
    cluster.execute(Add(0, 3, cluster.peer_address(3), auto_promote=True))
    cluster.start_and_wait(3)
    cluster.settle(lambda: 3 in cluster.store.sharding.balanced)
    assert cluster.loads() == dict.fromkeys(range(4), 3)
    cluster.remove(3)
    cluster.settle(lambda: 3 in cluster.exit_errors)
    assert cluster.loads() == dict.fromkeys(range(3), 4)


def test_move_of_an_operator_is_undone_only_by_a_rebalance() -> None:
    cluster = PlacedCluster(4, 4)
    nodes = cluster.shard(1).nodes
    [target] = {*range(4)} - {*nodes}
    cluster.request(lambda operations: operations.move(1, nodes[0], target))
    cluster.pass_time(3)
    assert len(cluster.request(lambda operations: operations.rebalance(dry_run=True))) == 1
    cluster.pass_time(1)
    assert cluster.loads()[target] == 4
    cluster.request(lambda operations: operations.rebalance())
    cluster.settle(lambda: {*cluster.loads().values()} == {3})


def test_replicas_of_a_lost_node_are_rebuilt_and_return_with_it() -> None:
    cluster = PlacedCluster(4, 4, rebuild_delay_s=3)
    cluster.kill(3)
    cluster.pass_time(2)
    assert cluster.loads() == dict.fromkeys(range(4), 3)
    cluster.settle(lambda: 3 not in cluster.loads())
    cluster.start_and_wait(3)
    cluster.settle(lambda: cluster.loads() == dict.fromkeys(range(4), 3))


def test_dead_node_is_removed_or_replaced() -> None:
    cluster = PlacedCluster(4, 4, spares=1)
    cluster.kill(3)
    cluster.pass_time(1)
    cluster.remove(3)
    cluster.settle(lambda: cluster.loads() == dict.fromkeys(range(3), 4))
    cluster.kill(2)
    cluster.execute(Add(0, 4, cluster.peer_address(4), replaces=2))
    cluster.start_and_wait(4)
    cluster.settle(lambda: cluster.loads() == dict.fromkeys((0, 1, 4), 4))
    assert cluster.store.voters == [0, 1, 4]


def test_node_that_was_down_during_its_replacement_hands_over_the_only_replica_of_a_shard() -> None:
    cluster = PlacedCluster(3, 3, spares=1, replicas=1)
    cluster.kill(2)
    cluster.execute(Add(0, 3, cluster.peer_address(3), replaces=2))
    cluster.start_and_wait(3)
    cluster.wait_for(lambda: 2 in cluster.store.leaving or None)
    cluster.pass_time(5)
    cluster.start(2)
    cluster.settle(lambda: 2 in cluster.exit_errors)
    assert cluster.loads() == dict.fromkeys((0, 1, 3), 1)


def test_replaced_node_hands_over_an_only_replica_whose_arrival_it_never_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = PlacedCluster(3, 3, spares=1, replicas=1)
    shard_on = {cluster.shard(shard).nodes[0]: shard for shard in range(3)}
    cluster.request(lambda operations: operations.move(shard_on[2], 2, 0))
    cluster.settle()
    submit = MembershipReconciler._submit

    def drop_reports(self: MembershipReconciler, command: Any, now_ms: int) -> None:
        if not isinstance(command, VersionReached):
            submit(self, command, now_ms)

    with monkeypatch.context() as patch:
        patch.setattr(MembershipReconciler, "_submit", drop_reports)
        cluster.execute(PlaceShard(cluster.store.directory.version, shard_on[1], (2,), is_pinned=True))
        cluster.wait_for(lambda: cluster.leader(cluster.shard_groups()[shard_on[1]]) == 2 or None)
        cluster.pass_time(0.5)
        cluster.kill(2)
        cluster.pass_time(0.5)
    cluster.pass_time(1)
    assert cluster.shard(shard_on[1]).reached_nodes == (1,)
    cluster.execute(Add(0, 3, cluster.peer_address(3), replaces=2))
    cluster.start_and_wait(3)
    cluster.wait_for(lambda: 2 in cluster.store.leaving or None)
    cluster.pass_time(5)
    cluster.start(2)
    cluster.settle(lambda: 2 in cluster.exit_errors)
    assert cluster.loads().total() == 3 and 2 not in cluster.loads()


@pytest.mark.parametrize("is_wiped", [False, True])
def test_move_is_reverted_if_its_target_dies(is_wiped: bool) -> None:
    cluster = PlacedCluster(5, 4)
    nodes = cluster.shard(1).nodes
    target = max({*range(5)} - {*nodes, cluster.leader(CLUSTER_GROUP)}, key=lambda node: node or 0)
    assert target is not None
    cluster.request(lambda operations: operations.move(1, nodes[0], target))
    cluster.kill(target)
    if is_wiped:
        cluster.wipe(target)
        cluster.start(target)
    cluster.settle()
    assert cluster.shard(1).nodes == nodes
    if is_wiped:
        cluster.settle(lambda: target in cluster.store.voters and bool(cluster.store.removed))


@pytest.mark.parametrize("cache_bytes", [1 << 20, 1], ids=["log", "snapshot"])
def test_move_is_reverted_if_the_disk_of_its_target_is_too_small(cache_bytes: int) -> None:
    class CachingCluster(PlacedCluster):
        def config(self, node: int) -> NodeConfig:
            return dataclasses.replace(
                super().config(node), replication=ReplicationConfig(max_log_cache_bytes=cache_bytes)
            )

    cluster = CachingCluster(4, 2)
    nodes, group = cluster.shard(1).nodes, cluster.shard_groups()[1]
    [target] = {*range(4)} - {*nodes}
    for number in range(10):
        cluster.append(group, Random(number).randbytes(20_000) + b"data")
    disk = cluster.disks[target]
    disk.capacity_bytes = disk.used_bytes() + 50_000
    cluster.request(lambda operations: operations.move(1, nodes[0], target))
    cluster.settle()
    assert cluster.shard(1).nodes == nodes
    if cache_bytes == 1:  # The node remembers the size of a snapshot. Without one, it is no longer full by now.
        with pytest.raises(ClusterChangeError, match=f"node {target}, which is full"):
            cluster.request(lambda operations: operations.move(1, nodes[0], target))
    disk.capacity_bytes = None
    cluster.pass_time(2)
    cluster.request(lambda operations: operations.move(1, nodes[0], target))
    cluster.settle(lambda: target in cluster.shard(1).nodes)
    cluster.pass_time(0.1)  # Start the tasks that the change has created, or Python warns about them later.


def test_rebalance_backs_off_from_a_disk_that_is_too_small(caplog: pytest.LogCaptureFixture) -> None:
    cluster = PlacedCluster(3, 2, spares=1)
    for group in cluster.shard_groups():
        for number in range(10):
            cluster.append(group, Random(number).randbytes(20_000) + b"data")
    cluster.execute(Add(0, 3, cluster.peer_address(3), auto_promote=True))
    cluster.start_and_wait(3)
    disk = cluster.disks[3]
    disk.capacity_bytes = disk.used_bytes() + 50_000
    with caplog.at_level("INFO", "quorate.node.sharding.controller"):
        cluster.pass_time(25)
    assert caplog.text.count("moving from nodes [0, 1, 2]") == 2
    disk.capacity_bytes = None
    cluster.settle(lambda: 3 in cluster.store.sharding.balanced)
    cluster.pass_time(0.1)
    assert cluster.loads()[3] == 1


def test_data_directory_is_not_retired_while_a_shard_needs_it_for_its_quorum() -> None:
    """A node may start with an empty directory only because its volume was not mounted."""
    cluster = PlacedCluster(5, 2)
    wiped, down, _ = cluster.shard(1).nodes
    for node in (wiped, down):
        cluster.kill(node)
    cluster.wipe(wiped)
    cluster.start(wiped)
    cluster.pass_time(15)
    assert not cluster.store.removed
    cluster.start(down)
    cluster.settle(lambda: wiped in cluster.store.voters and bool(cluster.store.removed))


def test_every_shard_gets_a_replica_in_the_leader_zone() -> None:
    cluster = PlacedCluster(5, 4, zones="abcde")
    cluster.request(lambda operations: operations.set_leader_zone("e"))
    cluster.wait_for(lambda: cluster.leaders() == {4: 4} or None)
    cluster.settle(lambda: cluster.loads() == {0: 2, 1: 2, 2: 2, 3: 2, 4: 4})
    target = min({*range(5)} - {*cluster.shard(1).nodes})
    with pytest.raises(ClusterChangeError, match="only replica in the leader zone"):
        cluster.request(lambda operations: operations.move(1, 4, target))


def test_leaders_are_balanced_after_a_failure_and_then_left_asleep() -> None:
    cluster = PlacedCluster(3, 6, zones="abc")
    cluster.wait_for(lambda: cluster.leaders() == dict.fromkeys(range(3), 2) or None)
    cluster.kill(1)
    cluster.wait_for(lambda: cluster.leaders() == {0: 3, 2: 3} or None)
    cluster.start_and_wait(1)
    cluster.wait_for(lambda: cluster.leaders() == dict.fromkeys(range(3), 2) or None)
    # A corruption check that overlaps a transfer keeps its group awake until it times out.
    checkers = [group.corruption_checker for node in cluster.nodes.values() for group in node.groups()]
    cluster.wait_for(lambda: not any(checker.is_checking() for checker in checkers) or None)
    cluster.pass_time(3)
    groups = [cluster.replica(0, group) for group in cluster.shard_groups()]
    terms = [group.leadership.term for group in groups]
    for _ in range(20):
        cluster.pass_time(0.5)
        assert all(group.is_asleep for group in groups)
    assert terms == [group.leadership.term for group in groups]
    cluster.request(lambda operations: operations.set_leader_zone("c"))
    cluster.wait_for(lambda: cluster.leaders() == {2: 6} or None)


class SlowNodeCluster(PlacedCluster):
    """A cluster in which node 1 has lost its leaderships, and has restarted with packet delays in the given range."""

    def __init__(self, delay_s: tuple[float, float]) -> None:
        super().__init__(5, 6)
        self.pass_time(8)
        self.kill(1)
        self.pass_time(5)
        self.set_delay(delay_s)
        self.start(1)

    def set_delay(self, delay_s: tuple[float, float]) -> None:
        for peer in (0, 2, 3, 4):
            for link in (1, peer), (peer, 1):
                self.simulation.network.link(*map(node_host, link)).delay_s = delay_s

    def terms_after(self, duration_s: float, *, has_writes: bool = False) -> list[int]:
        end_s = self.simulation.now_s + duration_s
        while self.simulation.now_s < end_s:
            self.pass_time(0.3)
            if has_writes:
                for group in self.shard_groups():
                    self.append(group, b"data")
        return [group.leadership.term for node in (0, 2, 3, 4) for group in self.nodes[node].groups()]


@pytest.mark.parametrize("has_writes", [False, True], ids=["loses the elections", "is never caught up"])
def test_leaders_stop_moving_while_a_slow_node_cannot_take_its_share(has_writes: bool) -> None:
    cluster = SlowNodeCluster((0.72, 0.8))
    terms = cluster.terms_after(25, has_writes=has_writes)
    assert cluster.terms_after(30, has_writes=has_writes) == terms
    assert 1 not in cluster.leaders()
    cluster.set_delay((0.001, 0.001))
    cluster.wait_for(lambda: 1 in cluster.leaders() or None, 60)


def test_declined_transfers_delay_a_node_by_at_most_a_minute() -> None:
    cluster = SlowNodeCluster((0.72, 0.8))
    cluster.terms_after(100, has_writes=True)
    cluster.set_delay((0.001, 0.001))
    cluster.wait_for(lambda: 1 in cluster.leaders() or None, 65)


def test_leaders_avoid_a_node_with_heavy_jitter_until_it_restarts() -> None:
    """The node's heartbeats are often late, so it seldom counts as stable at the moment at which a transfer fails."""
    cluster = SlowNodeCluster((0.09, 0.45))
    terms = cluster.terms_after(130)
    assert cluster.terms_after(60) == terms
    cluster.kill(1)
    cluster.set_delay((0.001, 0.001))
    cluster.start_and_wait(1)
    cluster.wait_for(lambda: 1 in cluster.leaders() or None, 10)


def test_leaders_stop_moving_if_transfers_between_two_zones_are_declined(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under steady writes, a replica in a distant zone is never caught up. The patch saves simulating those writes."""
    cluster, zone, accepts = PlacedCluster(7, 7), {2, 3, 4}, policy.accepts_request
    cluster.pass_time(8)
    cluster.kill(2)
    cluster.pass_time(5)
    monkeypatch.setattr(
        policy,
        "accepts_request",
        lambda view, group, node: (view.node in zone) == (node in zone) and accepts(view, group, node),
    )
    cluster.start(2)
    cluster.pass_time(45)
    leaders = cluster.leaders()
    assert len(leaders) < 7
    for _ in range(60):
        cluster.pass_time(1)
        assert cluster.leaders() == leaders


def test_learner_without_a_replica_is_not_promoted_automatically() -> None:
    cluster = MultiGroupCluster(spares=1)
    cluster.append(cluster.create(), b"data")
    cluster.find_service = lambda node, name: None
    cluster.execute(Add(0, 3, cluster.peer_address(3), auto_promote=True))
    cluster.start_and_wait(3)
    cluster.pass_time(2)
    members = cluster.nodes[0].members
    assert members.members[3].incarnation and members.voters == [0, 1, 2] and not members.pending_groups()
    cluster.execute(Remove(0, 3))


def test_data_node_gets_its_share_if_it_publishes_its_name_late(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = PlacedCluster(3, 4, spares=1)
    config = dataclasses.replace(cluster.config(3), role="data")
    with monkeypatch.context() as patch:
        patch.setattr(cluster, "config", lambda _: config)
        patch.setattr(MembershipReconciler, "_publish_own_record", lambda *_: None)
        cluster.start(3)
        cluster.wait_for(lambda: cluster.store.member(3))
        cluster.pass_time(3)
    cluster.wait_for(lambda: len(cluster.store.shards_to_drain(3)) == 3 or None)


def roll_back_shard(cluster: PlacedCluster) -> tuple[int, int, int]:
    """Let shard 1 continue without a write. Return the stopped node with its only copy, and the other two voters."""
    cluster.on_lost_history = lambda report: None
    group, (survivor, absent, restored) = cluster.shard_groups()[1], cluster.shard(1).nodes
    cluster.kill(restored)
    old_disk = deepcopy(cluster.disks[restored])
    cluster.start_and_wait(restored)
    cluster.pass_time(1)
    cluster.kill(absent)
    cluster.pass_time(0.6)
    cluster.append(group, b"lost")
    cluster.pass_time(1.1)
    cluster.kill(survivor)
    cluster.kill(restored)
    cluster.disks[restored] = old_disk
    cluster.start_and_wait(absent)
    cluster.start_and_wait(restored)
    cluster.pass_time(2)
    cluster.append(group, b"new")
    return survivor, absent, restored


@pytest.mark.parametrize("has_leader", [True, False])
def test_returning_node_keeps_the_only_copy_of_a_write_although_its_shard_was_rebuilt(has_leader: bool) -> None:
    cluster = PlacedCluster(5, 2, rebuild_delay_s=3)
    group, (survivor, *others) = cluster.shard_groups()[1], roll_back_shard(cluster)
    cluster.pass_time(8)
    assert survivor not in cluster.shard(1).nodes
    stopped = [] if has_leader else others
    for _ in range(2):
        for node in stopped:
            cluster.kill(node)
        cluster.start_and_wait(survivor)
        for node in stopped:
            cluster.pass_time(5)
            cluster.start_and_wait(node)
        cluster.pass_time(5)
        assert cluster.nodes[survivor].status().has_condition("history_conflict")
        cluster.wait_for_data(group, [survivor], b"lost")
        cluster.kill(survivor)


def test_replica_on_the_majoritys_side_is_not_mistaken_for_the_survivor() -> None:
    cluster = PlacedCluster(6, 2)
    group, (survivor, moved, other) = cluster.shard_groups()[1], roll_back_shard(cluster)
    cluster.start_and_wait(survivor)
    cluster.pass_time(3)
    cluster.request(lambda operations: operations.reshard(2, 5))
    cluster.wait_for(lambda: (len(cluster.shard(1).nodes) == 5 and not cluster.shard(1).is_changing) or None)
    assert cluster.nodes[moved].status().has_condition("history_conflict")
    with pytest.raises(ClusterChangeError, match="could delete the only copy"):
        cluster.request(lambda operations: operations.reshard(1))

    leader = cluster.wait_for(lambda: cluster.leader(group))
    follower = moved if leader == other else other
    cluster.kill(leader)
    cluster.wait_for(lambda: cluster.replica(follower, group).leadership.leader is None or None)
    assert not cluster.nodes[follower].status().failing(HealthCheck.READY)
    cluster.start_and_wait(leader)
    cluster.pass_time(2)

    peers = tuple(sorted({*range(6)} - {moved}))
    for node in peers:
        cluster.partition(moved, node)
    cluster.pass_time(2)
    cluster.execute(SetReplicas(group, peers))
    cluster.wait_for(lambda: moved not in cluster.shard(1).replica_ids or None)
    cluster.pass_time(15)  # The connections time out, so that no delayed message names a leader.
    for node in peers:
        cluster.heal(moved, node)
    cluster.wait_for(lambda: group not in cluster.stored_groups(moved) or None)
    assert group in cluster.stored_groups(survivor)
