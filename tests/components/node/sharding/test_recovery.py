"""Tests the recovery of shards that have lost their quorum, on simulated nodes."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Callable, Collection, Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from quorate.consensus.api.replica import SendSnapshot
from quorate.node.config.config import DEFAULT_REVISION_BUMP, StorageConfig
from quorate.node.membership.peer_admission import RemovedFromClusterError
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.sharding.recovery import RecoveryPlan, Reports, plan_recovery
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.session_token import SessionToken, parse_token
from quorate.objects.protocol.slots import SLOT_COUNT, key_slot
from quorate.services.api import ConsistencyLevel
from quorate.services.cluster_admin import ClusterChangeError
from quorate.services.membership.commands import (
    Add,
    BindIncarnation,
    FenceNodes,
    InvalidChangeError,
    Remove,
    SetReplicas,
    Swap,
)
from quorate.services.membership.sharding import ShardRecovery, replica_sets
from quorate.services.membership.store import ClusterStore
from quorate.services.objects.eventual.requests import Replicas
from quorate.services.objects.execution.result import STRONG_READ, ObjectReadOptions, RequestResult
from quorate.services.objects.routing.listing import ScanFailed
from quorate.services.objects.routing.messages import ScanKeys
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.invariants.shards import find_leftover
from tests.support.eventual_cluster import EventualCluster
from tests.support.objects_cluster import ObjectsCluster, sharded_cluster

pytestmark = pytest.mark.integration

BUMP = 1_000_000
CELLS = [ObjectName("cell", f"c{number}") for number in range(40)]


def store_of(cluster: ObjectsCluster) -> ClusterStore:
    stores = [cluster.nodes.nodes[node].members for node in cluster.routers()]
    return max(stores, key=lambda store: (store.directory.version, store.sharding.version))


def wait_until_placed(cluster: ObjectsCluster, replica_count: int = 3) -> None:
    def is_placed() -> bool:
        store = store_of(cluster)
        sets = replica_sets(store).values()
        is_moving = store.shard_map is None or store.shard_map.target or store.pending_groups()
        return not is_moving and all(len(each.nodes) == replica_count and not each.is_changing for each in sets)

    cluster.wait_until(is_placed)


def filled_cluster(node_count: int, shard_count: int, replica_count: int = 3, **options: Any) -> ObjectsCluster:
    cluster = sharded_cluster(node_count, shard_count, replica_count, **options)
    wait_until_placed(cluster, replica_count)
    for cell in CELLS:
        assert cluster.add(0, cell, 1).problem is None
    cluster.sleep(0.5)
    return cluster


def nodes_of(cluster: ObjectsCluster, shard: int) -> tuple[int, ...]:
    return replica_sets(store_of(cluster))[shard].nodes


def cells_of(cluster: ObjectsCluster, shard: int) -> list[ObjectName]:
    shard_map = store_of(cluster).shard_map
    assert shard_map is not None
    return [cell for cell in CELLS if shard_map.owner(key_slot(cell.key)) == shard]


def kill(cluster: ObjectsCluster, nodes: Collection[int]) -> None:
    for node in nodes:
        cluster.nodes.kill(node)


def boot(cluster: ObjectsCluster, node: int) -> None:
    cluster.boot(node)
    cluster.wait_until(lambda: node not in cluster.nodes.starting)


def start_recovery(cluster: ObjectsCluster, lost: Sequence[int], bump: int = BUMP) -> RecoveryPlan:
    cluster.wait_until(lambda: cluster.nodes.leader(0) is not None)
    node = cluster.nodes.leader(0)
    assert node is not None
    return cluster.run(node, cluster.nodes.nodes[node].shard_operations.recover(lost, bump))


def finish_recovery(cluster: ObjectsCluster, replica_count: int = 3) -> ShardRecovery:
    cluster.wait_until(lambda: store_of(cluster).sharding.active_recovery is None)
    wait_until_placed(cluster, replica_count)
    cluster.sleep(2)
    store = store_of(cluster)
    assert store.shard_map is not None and store.sharding.recovery is not None
    for router in cluster.routers().values():
        assert [find_leftover(shard.store, store.shard_map) for shard in router.shards.values()] == [""] * len(
            router.shards
        )
    return store.sharding.recovery


def recover(cluster: ObjectsCluster, lost: Sequence[int], replica_count: int = 3) -> ShardRecovery:
    start_recovery(cluster, lost)
    return finish_recovery(cluster, replica_count)


def read(cluster: ObjectsCluster, cell: ObjectName, options: ObjectReadOptions = STRONG_READ) -> RequestResult:
    node = min(cluster.routers())
    return cluster.run(node, cluster.frontend(node).read(cell, options))


def is_lost(cluster: ObjectsCluster, cell: ObjectName, token: SessionToken) -> bool:
    problem = read(cluster, cell, ObjectReadOptions(ConsistencyLevel.SESSION, token=parse_token(str(token)))).problem
    assert problem is None or problem.code == "session_lost"
    return problem is not None


def counts(cluster: ObjectsCluster, cells: Sequence[ObjectName] = CELLS) -> list[int]:
    return [json.loads(read(cluster, cell).value)["n"] or 0 for cell in cells]


def test_writes_that_the_survivor_missed_are_lost_and_clients_can_tell() -> None:
    cluster = filled_cluster(5, 5)
    survivor, *lost = nodes_of(cluster, 0)
    cell = cells_of(cluster, 0)[0]
    kill(cluster, [survivor])
    cluster.sleep(3)
    token = cluster.add(lost[0], cell, 1).token
    revision = read(cluster, cell).revision
    kill(cluster, lost)
    boot(cluster, survivor)

    recovery = recover(cluster, lost)

    assert 0 in recovery.shards and len(recovery.shards) < 5 and not recovery.lost_slots
    assert counts(cluster) == [1] * len(CELLS)
    assert read(cluster, cell).revision > revision
    session = ObjectReadOptions(ConsistencyLevel.SESSION, token=token)
    listings = [
        cluster.run(survivor, cluster.frontend(survivor).list("cell", read_options=options)).result
        for options in (session, session.as_strong())  # A node repeats a listing like this while slots are frozen.
    ]
    for result in (read(cluster, cell, session), *listings):
        assert result.problem is not None and result.problem.code == "session_lost"
        assert not is_lost(cluster, cell, token.renewed(result.token.era))
    # No other response renews the session. A new one can begin on any shard, and the other shards serve the old one.
    for shard in range(5):
        other = cells_of(cluster, shard)[0]
        fresh = read(cluster, other).token
        assert is_lost(cluster, cell, token.merge(fresh)) and is_lost(cluster, cell, fresh.merge(token))
        assert not is_lost(cluster, cell, fresh)
        assert is_lost(cluster, other, token) == (shard in recovery.shards)
    # A strong count whose first scan preceded the recovery has no session to lose, and is retried.
    lister, scan = cluster.frontend(survivor).lister, ScanKeys(b"cell", b"celm", 10, STRONG_READ, None)
    with pytest.raises(ScanFailed, match="recovered during the request"):
        cluster.run(survivor, lister._scan_after([RequestResult(token=token)], scan, 1e9))
    for shard in range(5):
        assert {r.store.outbound_paused for r in cluster.replicas(shard).values()} == {shard in recovery.shards}
    # The loss follows the slots to other shards.
    affected = cells_of(cluster, 0)
    cluster.reshard(9)
    wait_until_placed(cluster)
    assert cells_of(cluster, 0) != affected
    for each in affected:
        fresh = read(cluster, each).token
        assert is_lost(cluster, each, token.merge(fresh)) and not is_lost(cluster, cell, fresh)


def test_most_up_to_date_survivor_is_chosen_and_every_survivor_must_respond() -> None:
    cluster = filled_cluster(9, 1, 5)
    behind, ahead, *lost = nodes_of(cluster, 0)
    kill(cluster, [behind])
    cluster.sleep(3)
    assert cluster.add(ahead, CELLS[0], 1).problem is None
    cluster.sleep(0.5)
    kill(cluster, [ahead, *lost])
    boot(cluster, behind)
    with pytest.raises(ClusterChangeError, match=f"node {ahead} may have its most recent data"):
        start_recovery(cluster, lost)

    boot(cluster, ahead)
    recover(cluster, lost, 5)

    assert counts(cluster, CELLS[:2]) == [2, 1]


def test_shard_without_a_survivor_starts_empty_and_its_slots_are_reported() -> None:
    cluster = filled_cluster(3, 3, 1)
    lost, cells = nodes_of(cluster, 0), cells_of(cluster, 0)
    kill(cluster, lost)

    recovery = recover(cluster, lost, 1)

    assert sum(end - start for start, end in recovery.lost_slots) in (SLOT_COUNT // 3, SLOT_COUNT // 3 + 1)
    assert counts(cluster) == [cell not in cells for cell in CELLS]
    assert cluster.add(min(cluster.routers()), cells[0], 1).value == b"1"


def test_revisions_exceed_those_of_a_shard_that_was_recovered_and_then_dropped() -> None:
    cluster = filled_cluster(5, 2, 1)
    cell = cells_of(cluster, 1)[0]

    def revision_after_losing(shard: int) -> int:
        lost = nodes_of(cluster, shard)
        kill(cluster, lost)
        recover(cluster, lost, 1)
        assert cluster.add(min(cluster.routers()), cell, 1).problem is None
        return read(cluster, cell).revision

    first = revision_after_losing(1)
    cluster.reshard(1, 1)
    wait_until_placed(cluster, 1)
    assert revision_after_losing(0) > first + BUMP // 2


def test_revisions_follow_the_clock_so_that_a_later_restore_exceeds_them() -> None:
    cluster = filled_cluster(5, 2, 1)
    cell, revision = cells_of(cluster, 1)[0], 0
    for _ in range(2):
        lost = nodes_of(cluster, 1)
        kill(cluster, lost)
        start_recovery(cluster, lost, DEFAULT_REVISION_BUMP)
        finish_recovery(cluster, 1)
        assert cluster.add(min(cluster.routers()), cell, 1).problem is None
        previous, revision = revision, read(cluster, cell).revision
        clocks_ms = [cluster.nodes.machine(node).wall_ms() for node in cluster.routers()]
        assert max(previous, (min(clocks_ms) - 100_000) * 1000) < revision < max(clocks_ms) * 1000


@pytest.mark.parametrize(("before", "after"), [(2, 4), (4, 2)])
def test_survivor_that_missed_a_reshard_gets_the_slots_of_the_map(before: int, after: int) -> None:
    cluster = filled_cluster(7, before)
    survivor, *lost = nodes_of(cluster, 0)
    kill(cluster, [survivor])
    cluster.sleep(3)
    cluster.reshard(after)
    kill(cluster, lost)
    boot(cluster, survivor)

    recovery = recover(cluster, lost)

    assert bool(recovery.lost_slots) == (after < before)
    assert counts(cluster) == [
        not any(start <= key_slot(cell.key) < end for start, end in recovery.lost_slots) for cell in CELLS
    ]


@pytest.mark.parametrize("role", ["source", "target"])
@pytest.mark.parametrize("step", ["released", "partly adopted", "adopted"])
def test_slot_move_in_progress_loses_nothing(role: str, step: str) -> None:
    """The survivor has missed the move, and the map has not recorded it."""
    cluster = filled_cluster(7, 2)
    survivor, *lost = nodes_of(cluster, 1 if role == "source" else 0)
    for shard in (0, 1):
        for replica in cluster.replicas(shard).values():
            replica.store.move_size_divisor = 200
    kill(cluster, [survivor])
    cluster.sleep(3)
    source, target = (cluster.shard(cluster.leader_of(shard), shard).store for shard in (1, 0))
    object_count, slot_count = len(target.objects), target.ownership.slot_count
    conditions: dict[str, Callable[[], bool]] = {
        "released": lambda: source.ownership.released is not None,
        "partly adopted": lambda: len(target.objects) > object_count,
        "adopted": lambda: target.ownership.slot_count > slot_count,
    }
    node = cluster.nodes.leader(0)
    assert node is not None
    cluster.simulation.start(cluster.nodes.machine(node), cluster.nodes.nodes[node].shard_operations.reshard(1), "")
    cluster.simulation.step_while(lambda: not conditions[step]())
    kill(cluster, lost)
    if step == "adopted":
        # The source's leader must not report the move before the recovery begins.
        restarted = [node for node in nodes_of(cluster, 1) if node in cluster.routers()]
        kill(cluster, restarted)
        for node in restarted:
            boot(cluster, node)
    boot(cluster, survivor)

    assert not recover(cluster, lost).lost_slots
    assert counts(cluster) == [1] * len(CELLS)


def test_object_gets_a_new_revision_if_its_slot_returns_from_a_target_that_has_served_it() -> None:
    cluster = filled_cluster(7, 2)
    cell = cells_of(cluster, 1)[0]
    set_replicas(cluster, 0, [0, 1, 2])
    set_replicas(cluster, 1, [4, 5, 6])
    kill(cluster, [0])
    cluster.sleep(3)
    target = cluster.shard(cluster.leader_of(0), 0).store
    cluster.simulation.start(cluster.nodes.machine(3), cluster.nodes.nodes[3].shard_operations.reshard(1), "")
    cluster.simulation.step_while(lambda: not target.ownership.owns(key_slot(cell.key)))
    for pair in itertools.product((1, 2), (4, 5, 6)):  # The source never learns that the move is complete.
        for link in itertools.permutations(map(node_host, pair)):
            cluster.simulation.network.cut(*link)
    assert cluster.add(3, cell, 1).value == b"2"
    lost_revision = cluster.run(3, cluster.frontend(3).read(cell, STRONG_READ)).revision
    kill(cluster, [1, 2])
    boot(cluster, 0)
    cluster.sleep(3)

    recover(cluster, [1, 2])

    assert counts(cluster, [cell]) == [1]
    assert read(cluster, cell).revision > lost_revision > 0


@pytest.mark.parametrize("delay_s", [0.0, 0.26])
def test_recovery_continues_after_a_power_loss_and_rejects_the_lost_nodes_at_once(delay_s: float) -> None:
    cluster = filled_cluster(5, 3)
    _, *lost = nodes_of(cluster, 0)
    kill(cluster, lost)
    start_recovery(cluster, lost)
    cluster.sleep(delay_s)
    survivors = [*cluster.routers()]
    for node in survivors:
        cluster.nodes.kill(node, power_loss=True)
    for node in survivors:
        boot(cluster, node)
    cluster.sleep(5)
    assert start_recovery(cluster, lost).command is None
    finish_recovery(cluster)

    # A survivor that has just restarted, and has no quorum, knows of the recovery only from its WAL.
    exits: dict[int, BaseException] = {}
    cluster.nodes.on_exit = lambda node, error, _: exits.update({node: error})
    kill(cluster, survivors)
    for node in (survivors[0], *lost):
        cluster.boot(node)
    cluster.wait_until(lambda: len(exits) == 2)
    assert all(isinstance(exits[node], RemovedFromClusterError) for node in lost)
    for node in survivors[1:]:
        boot(cluster, node)
    assert counts(cluster) == [1] * len(CELLS)


def test_other_survivor_takes_over_if_the_chosen_one_is_lost_too() -> None:
    cluster = filled_cluster(9, 1, 5)
    lost = [*nodes_of(cluster, 0)[2:]]
    kill(cluster, lost)
    start_recovery(cluster, lost)
    cluster.simulation.step_while(lambda: replica_sets(store_of(cluster))[0].epoch is None)
    epoch = replica_sets(store_of(cluster))[0].epoch
    assert epoch is not None
    kill(cluster, [epoch.source])

    assert not recover(cluster, [*lost, epoch.source], 5).lost_slots
    assert counts(cluster) == [1] * len(CELLS)


def test_lost_node_that_still_reaches_a_survivor_is_disconnected() -> None:
    cluster = filled_cluster(5, 5)
    survivor, running, dead = nodes_of(cluster, 0)
    operator = next(node for node in cluster.routers() if node not in (survivor, running, dead))
    exits: list[int] = []
    cluster.nodes.on_exit = lambda node, error, _: exits.append(node)
    kill(cluster, [dead])
    cluster.simulation.network.cut(node_host(running), node_host(operator))
    cluster.simulation.network.cut(node_host(operator), node_host(running))
    cluster.sleep(10)

    cluster.run(operator, cluster.nodes.nodes[operator].shard_operations.recover([running, dead], BUMP))
    finish_recovery(cluster)

    assert exits == [running]
    assert counts(cluster) == [1] * len(CELLS)


def test_eventually_consistent_objects_are_merged_from_every_survivor() -> None:
    cluster = EventualCluster(9)
    cluster.reshard(1, 5)
    wait_until_placed(cluster, 5)
    cluster.sleep(3)
    first, second, *lost = nodes_of(cluster, 0)
    kill(cluster, lost)
    for node in (first, second):
        cluster.isolate(node)
        cluster.write(node, "ann", "add", item=f"from {node}")
    cluster.heal()
    cluster.simulation.network.cut(node_host(first), node_host(second))
    cluster.sleep(3)
    start_recovery(cluster, lost)
    cluster.wait_until(lambda: replica_sets(store_of(cluster))[0].first_replica_id)
    cluster.heal()
    finish_recovery(cluster, 5)

    def items_on(node: int) -> set[str]:
        return {*cluster.read(node, "ann")["items"]}

    cluster.wait_until(lambda: all(items_on(n) == {f"from {first}", f"from {second}"} for n in nodes_of(cluster, 0)))
    assert len(cluster.read(first, "ann", replicas=Replicas.ALL)["items"]) == 2


def test_nothing_changes_unless_a_shard_has_lost_its_quorum() -> None:
    cluster = filled_cluster(5, 2)
    kill(cluster, [4])
    assert start_recovery(cluster, [4]).command is None
    for nodes, problem in (([0, 4], "node 0 is running"), ([7], "there is no node 7")):
        with pytest.raises(ClusterChangeError, match=problem):
            start_recovery(cluster, nodes)
    assert store_of(cluster).sharding.recovery is None


def test_shard_that_moves_while_the_reports_are_collected_is_not_recovered(monkeypatch: pytest.MonkeyPatch) -> None:
    """The target reports while it is a learner, and the source only once it has given up its vote."""
    cluster = filled_cluster(5, 4, 1)
    leader = cluster.nodes.leader(0)
    assert leader is not None
    node, network = cluster.nodes.nodes[leader], cluster.simulation.network
    broken, moving, other = [shard for shard in range(4) if leader not in nodes_of(cluster, shard)][:3]
    [source], [target], lost = nodes_of(cluster, moving), nodes_of(cluster, other), nodes_of(cluster, broken)
    kill(cluster, lost)
    network.cut(node_host(source), node_host(target))
    cluster.run(leader, node.shard_operations.move(moving, source, target))
    cluster.wait_until(lambda: target in cluster.replicas(moving))
    group, collect = cluster.shard(source, moving).group, node._recovery._collect_reports
    assert isinstance(group, ReplicatedGroup)

    async def collect_with_slow_source(version: int) -> Reports:
        reports = await collect(version)
        if all(report is None or report.replicas is not None for report in reports.values()):
            monkeypatch.undo()
            network.heal(node_host(source), node_host(target))
            while source in (current := group.replica.configuration()).voters or current.is_joint:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            return {**reports, source: (await collect(version))[source]}
        return reports

    monkeypatch.setattr(node._recovery, "_collect_reports", collect_with_slow_source)

    assert recover(cluster, lost, 1).shards == (broken,)
    assert nodes_of(cluster, moving) == (target,)


def test_node_that_has_just_been_admitted_with_an_empty_disk_is_not_fenced() -> None:
    cluster = filled_cluster(5, 1, 1)
    [dead] = nodes_of(cluster, 0)
    wiped = (dead + 1) % 5
    kill(cluster, [wiped, dead])
    cluster.nodes.wipe(wiped)
    cluster.boot(wiped)
    cluster.wait_until(lambda: not store_of(cluster).members[wiped].voter)

    assert recover(cluster, [wiped, dead], 1).nodes == (dead,)
    assert store_of(cluster).members[wiped].voter


def test_node_of_an_earlier_recovery_can_be_declared_lost_while_it_is_resynced() -> None:
    cluster = filled_cluster(5, 1)
    store = ClusterStore.deserialize(store_of(cluster).serialize())
    _, learner, dead = nodes_of(cluster, 0)
    store.members[learner] = replace(store.members[learner], voter=False, auto_promote=True)
    store.sharding = replace(store.sharding, lost_incarnations={"earlier": learner})
    operations = cluster.nodes.nodes[0]._service_operations
    reports = cluster.run(0, operations.collect_replica_reports(store.directory.version))

    plan = plan_recovery(store, {**reports, learner: None, dead: None}, [learner, dead], BUMP)

    assert plan.command is not None and plan.command.incarnations.keys() == {learner, dead}


def start_shrinking() -> tuple[ObjectsCluster, list[int]]:
    """Return a cluster whose only shard is moving from five nodes to three, and two of those three."""
    cluster = ObjectsCluster(node_count=5)
    cluster.start_reshard(1, 3)
    lost = [node for node in nodes_of(cluster, 0) if node != cluster.leader][:2]
    return cluster, lost


def test_shard_is_recovered_if_most_of_the_replicas_that_stay_are_lost_during_a_move() -> None:
    cluster, lost = start_shrinking()
    kill(cluster, lost)
    cluster.sleep(3)
    assert recover(cluster, lost).shards == (0,)


def test_fence_does_not_reduce_a_moving_shard_to_one_replica() -> None:
    cluster, lost = start_shrinking()
    store = ClusterStore.deserialize(store_of(cluster).serialize())
    assert store.execute(FenceNodes({node: store.members[node].incarnation for node in lost}, BUMP)).problem is None
    assert {*replica_sets(store)[0].nodes} == {*cluster.routers()} - {*lost}


def test_full_disk_of_another_shard_does_not_block_the_recovery() -> None:
    """That shard must log a `Reconcile`, and its node would otherwise be the first choice for the empty shard."""
    cluster = filled_cluster(5, 5, 1, storage=StorageConfig(segment_bytes=1 << 17))
    lost = nodes_of(cluster, 0)
    node = min({*range(5)} - {*lost})
    [cell, *_] = cells_of(cluster, next(shard for shard in range(5) if node in nodes_of(cluster, shard)))
    cluster.nodes.disks[node].capacity_bytes = cluster.nodes.disks[node].used_bytes()
    for size in itertools.count(20_000):
        if cluster.run(node, cluster.frontend(node).call(cell, "grow", b'{"bytes": %d}' % size)).problem is not None:
            break
    kill(cluster, lost)

    start_recovery(cluster, lost)

    cluster.wait_until(lambda: store_of(cluster).sharding.active_recovery is None, 20)
    cluster.sleep(0.1)  # If the test ended before the resulting tasks start, Python would warn about their coroutines.


def test_survivor_reports_that_it_has_no_space_to_save_its_evicted_entries(caplog: pytest.LogCaptureFixture) -> None:
    cluster = filled_cluster(5, 1, storage=StorageConfig(segment_bytes=1 << 17))
    survivor, *lost = nodes_of(cluster, 0)
    group, disk = cluster.replicas(0)[survivor].group, cluster.nodes.disks[survivor]
    assert isinstance(group, ReplicatedGroup) and group.replica.status().first_index - 1 > group.snapshot_index
    disk.capacity_bytes = disk.used_bytes()
    kill(cluster, lost)

    start_recovery(cluster, lost)

    cluster.wait_until(lambda: any("shard 0:" in text and "no space left" in text for text in caplog.messages), 10)
    disk.capacity_bytes = None
    finish_recovery(cluster)
    assert counts(cluster) == [1] * len(CELLS)


@pytest.mark.parametrize("role", ["leaving", "learner"])
def test_only_survivor_is_in_the_middle_of_a_replica_move(role: str) -> None:
    """https://github.com/cockroachdb/cockroach/issues/91271: a pending replica change crashed the recovered node.

    https://github.com/tikv/pd/issues/5044: a recovery did nothing for a region whose only survivor was a learner.
    """
    cluster = filled_cluster(7, 1)
    voters, node = nodes_of(cluster, 0), cluster.nodes.leader(0)
    assert node is not None
    source, target = max({*voters} - {cluster.leader_of(0)}), max({*range(7)} - {*voters})
    survivor = source if role == "leaving" else target

    def is_reached() -> bool:
        replica = cluster.replicas(0).get(survivor)
        if replica is None:
            return False
        assert isinstance(replica.group, ReplicatedGroup)
        configuration = replica.group.replica.configuration()
        if role == "leaving":
            return configuration.is_joint
        return len(replica.store.objects) == len(CELLS) and target not in configuration.voters

    move = cluster.nodes.nodes[node].shard_operations.move(0, source, target)
    cluster.simulation.start(cluster.nodes.machine(node), move, "")
    cluster.simulation.step_while(lambda: not is_reached())
    lost = sorted({*voters, target} - {survivor})
    kill(cluster, lost)

    assert not recover(cluster, lost).lost_slots
    assert counts(cluster) == [1] * len(CELLS)


def test_survivor_that_is_being_replaced_is_used_once_the_replacement_is_cancelled() -> None:
    cluster = filled_cluster(5, 1)
    survivor, *lost = nodes_of(cluster, 0)
    store = ClusterStore.deserialize(store_of(cluster).serialize())
    operations = cluster.nodes.nodes[0]._service_operations
    reports = cluster.run(0, operations.collect_replica_reports(store.directory.version)) | dict.fromkeys(lost)
    reports[5] = next(report for node, report in reports.items() if node not in nodes_of(cluster, 0))
    assert store.execute(Add(0, 5, "10.0.0.6:3181", replaces=survivor)).problem is None
    assert store.execute(BindIncarnation(5, "new", "10.0.0.6:3181", "")).problem is None
    for report in filter(None, map(store.progress_report, store.groups)):
        store.execute(report)
    assert store.execute(Swap(0, 5)).problem is None

    with pytest.raises(InvalidChangeError, match="being replaced"):
        plan_recovery(store, reports, lost, BUMP)
    assert "ALL ITS OBJECTS" in plan_recovery(store, reports, [*lost, survivor], BUMP).lines[0]
    assert store.execute(Remove(0, 5)).problem is None
    assert f"replica on node {survivor}" in plan_recovery(store, reports, lost, BUMP).lines[0]


def set_replicas(cluster: ObjectsCluster, shard: int, nodes: Collection[int]) -> None:
    node = min(cluster.routers())
    frontend, shard_map = cluster.nodes.nodes[node].cluster_frontend, store_of(cluster).shard_map
    assert frontend is not None and shard_map is not None

    async def submit() -> None:
        assert (await frontend.submit(SetReplicas(shard_map.groups[shard], tuple(sorted(nodes))))).problem is None

    cluster.sleep(2)
    cluster.run(node, submit())
    cluster.sleep(2)


@pytest.mark.parametrize("has_moved_back", [False, True])
def test_replica_that_waits_for_a_comparison_does_not_delay_a_recovery(has_moved_back: bool) -> None:
    cluster = filled_cluster(5, 2)
    away, *lost = nodes_of(cluster, 1)
    spare = min({*range(5)} - {away, *lost})
    kill(cluster, [away])
    set_replicas(cluster, 1, [spare, *lost])
    if has_moved_back:
        set_replicas(cluster, 1, [away, *lost])
    assert cluster.add(spare, cells_of(cluster, 1)[0], 1).problem is None
    cluster.sleep(1)
    kill(cluster, lost)
    boot(cluster, away)
    cluster.sleep(4)
    kept = cluster.shard(away, 1).group
    assert isinstance(kept, ReplicatedGroup) and kept.applied_index > 0
    recover(cluster, lost)
    assert cluster.shard(away, 1).group is not kept
    assert counts(cluster, cells_of(cluster, 1)[:2]) == [2, 1]


def test_former_replica_is_the_source_if_all_current_ones_are_lost() -> None:
    cluster = filled_cluster(9, 2)
    set_replicas(cluster, 0, [0, 1, 2])
    set_replicas(cluster, 1, [3, 4, 5])
    kill(cluster, [3])
    set_replicas(cluster, 1, [4, 5, 6])
    kill(cluster, [4, 5, 6])
    boot(cluster, 3)
    cluster.sleep(4)
    assert "continue from the replica on node 3" in start_recovery(cluster, [4, 5, 6]).lines[0]
    kill(cluster, [3])
    cluster.sleep(3)
    boot(cluster, 3)
    finish_recovery(cluster)
    assert {*counts(cluster)} == {1}


def test_earlier_replica_ignores_a_snapshot_for_its_successor(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled_cluster(4, 2)
    set_replicas(cluster, 1, [1, 2, 3])
    cluster.sleep(2)
    stale = max({1, 2, 3} - {cluster.leader_of(1)})  # A leader that ignores the directory would never be replaced.
    old = cluster.shard(stale, 1).group
    assert isinstance(old, ReplicatedGroup)
    monkeypatch.setattr(cluster.nodes.nodes[stale]._group_manager, "on_directory_changed", lambda: None)
    set_replicas(cluster, 1, {0, 1, 2, 3} - {stale})
    assert cluster.add(0, cells_of(cluster, 1)[0], 1).problem is None
    set_replicas(cluster, 1, [1, 2, 3])
    leader, index = cluster.leader_of(1), old.applied_index
    node, current = cluster.nodes.nodes[leader], cluster.shard(leader, 1).group
    assert isinstance(current, ReplicatedGroup)

    async def send() -> None:
        node.start_snapshots()
        await asyncio.sleep(1)
        await node.snapshot_transfers.send(old.group_id, SendSnapshot(stale, current.leadership.term))

    cluster.run(leader, send())
    cluster.sleep(1)
    assert old.applied_index == index < current.snapshot_index
